//! Decodes the FUSE requests that a read-only file system answers. `linux/fuse.h` defines their layout.

use std::{
    io,
    time::{Duration, SystemTime},
};

use fuser::{FileHandle, INodeNo, TimeOrNow};
use rustix::{fs::OFlags, io::Errno};

const HEADER_BYTES: usize = 40;

/// The bits in `fuse_setattr_in.valid`.
const SETS_SIZE: u32 = 1 << 3;
const SETS_MTIME: u32 = 1 << 5;
const SETS_MTIME_TO_NOW: u32 = 1 << 8;

const SEEK_HOLE: u32 = 4;

/// A request of the kernel.
pub(crate) struct Request<'a> {
    /// The request as the kernel sent it.
    pub(crate) message: &'a [u8],
    /// No other request on the connection has this ID.
    pub(crate) id: u64,
    pub(crate) inode: INodeNo,
    pub(crate) user: u32,
    pub(crate) thread: u32,
}

/// What a request asks for.
pub(crate) enum Operation<'a> {
    Lookup(&'a str),
    /// Inodes, each with the number of lookups that the kernel no longer counts.
    Forget(Vec<(INodeNo, u64)>),
    GetAttributes,
    SetAttributes {
        truncates: bool,
        modified: Option<TimeOrNow>,
    },
    GetExtendedAttribute {
        name: &'a str,
        max_bytes: usize,
    },
    ReadLink,
    Open(OFlags),
    Read(Read),
    Seek {
        handle: FileHandle,
        offset: u64,
        wants_hole: bool,
    },
    Release(FileHandle),
    OpenDirectory,
    ReadDirectory(Read),
    ReleaseDirectory(FileHandle),
    GetFilesystemStatistics,
    Unsupported,
}

/// A read of a file or of a directory.
pub(crate) struct Read {
    pub(crate) handle: FileHandle,
    pub(crate) offset: u64,
    pub(crate) size: u32,
    pub(crate) flags: OFlags,
}

impl<'a> Request<'a> {
    pub(crate) fn decode(message: &'a [u8]) -> io::Result<Self> {
        Ok(Self {
            message,
            id: u64_at(message, 8)?,
            inode: INodeNo(u64_at(message, 16)?),
            user: u32_at(message, 24)?,
            thread: u32_at(message, 32)?,
        })
    }

    /// Fails with the error that the request should get.
    pub(crate) fn operation(&self) -> io::Result<Operation<'a>> {
        let body = self.message.get(HEADER_BYTES..).ok_or(Errno::INVAL)?;
        let handle = || u64_at(body, 0).map(FileHandle);
        Ok(match u32_at(self.message, 4)? {
            1 => Operation::Lookup(name_at(body, 0).ok_or(Errno::NOENT)?),
            2 => Operation::Forget(vec![(self.inode, u64_at(body, 0)?)]),
            3 => Operation::GetAttributes,
            4 => decode_set_attributes(body)?,
            5 => Operation::ReadLink,
            14 => Operation::Open(OFlags::from_bits_retain(u32_at(body, 0)?)),
            15 => Operation::Read(decode_read(body)?),
            17 => Operation::GetFilesystemStatistics,
            18 => Operation::Release(handle()?),
            22 => Operation::GetExtendedAttribute {
                name: name_at(body, 8).ok_or(Errno::OPNOTSUPP)?,
                max_bytes: u32_at(body, 0)? as usize,
            },
            27 => Operation::OpenDirectory,
            28 => Operation::ReadDirectory(decode_read(body)?),
            29 => Operation::ReleaseDirectory(handle()?),
            42 => decode_batch_forget(body)?,
            46 => Operation::Seek {
                handle: handle()?,
                offset: u64_at(body, 8)?,
                wants_hole: u32_at(body, 16)? == SEEK_HOLE,
            },
            _ => Operation::Unsupported,
        })
    }
}

fn decode_read(body: &[u8]) -> io::Result<Read> {
    Ok(Read {
        handle: FileHandle(u64_at(body, 0)?),
        offset: u64_at(body, 8)?,
        size: u32_at(body, 16)?,
        flags: OFlags::from_bits_retain(u32_at(body, 32)?),
    })
}

fn decode_set_attributes(body: &[u8]) -> io::Result<Operation<'_>> {
    let changes = u32_at(body, 0)?;
    let modified = if changes & SETS_MTIME_TO_NOW != 0 {
        Some(TimeOrNow::Now)
    } else if changes & SETS_MTIME != 0 {
        // A time before 1970 is negative, and overflows here.
        let seconds = Duration::from_secs(u64_at(body, 40)?);
        let time = seconds.saturating_add(Duration::from_nanos(u32_at(body, 60)?.into()));
        let time = SystemTime::UNIX_EPOCH.checked_add(time);
        Some(TimeOrNow::SpecificTime(
            time.unwrap_or(SystemTime::UNIX_EPOCH),
        ))
    } else {
        None
    };
    Ok(Operation::SetAttributes {
        truncates: changes & SETS_SIZE != 0,
        modified,
    })
}

fn decode_batch_forget(body: &[u8]) -> io::Result<Operation<'_>> {
    let mut inodes = Vec::new();
    for offset in (8..body.len()).step_by(16) {
        inodes.push((INodeNo(u64_at(body, offset)?), u64_at(body, offset + 8)?));
    }
    Ok(Operation::Forget(inodes))
}

/// Returns `None` for a name that is not UTF-8, which no file or attribute has.
fn name_at(bytes: &[u8], offset: usize) -> Option<&str> {
    let name = std::ffi::CStr::from_bytes_until_nul(bytes.get(offset..)?).ok()?;
    name.to_str().ok()
}

fn u32_at(bytes: &[u8], offset: usize) -> io::Result<u32> {
    bytes_at(bytes, offset).map(u32::from_ne_bytes)
}

fn u64_at(bytes: &[u8], offset: usize) -> io::Result<u64> {
    bytes_at(bytes, offset).map(u64::from_ne_bytes)
}

fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> io::Result<[u8; N]> {
    let found = bytes.get(offset..).and_then(<[u8]>::first_chunk);
    Ok(*found.ok_or(Errno::INVAL)?)
}
