//! Encodes and sends the answers to FUSE requests. `linux/fuse.h` defines their layout.

use std::{
    fs::File,
    io::{self, IoSlice},
    time::SystemTime,
};

use bytes::BufMut as _;
use fuser::{FileHandle, FileType, INodeNo};
use glimpse_cache::CHUNK_SIZE;
use rustix::io::Errno;

use crate::mount::source::Attributes;

const HEADER_BYTES: usize = 16;
/// How many seconds the kernel may cache names and attributes.
const TTL_SECONDS: u64 = 1;
/// The inode number in directory entries. It is libfuse's value for "unknown".
const UNKNOWN_INODE: u64 = 0xffff_ffff;
/// `FOPEN_KEEP_CACHE`: an open leaves the file's pages in the page cache.
const KEEP_CACHE: u32 = 1 << 1;

/// Answers the request `id` with a body, or with an error. An error without a number becomes `EIO`, so that no reader
/// takes a failure for a missing file or for a request to repeat the call.
pub(crate) fn send(connection: &File, id: u64, result: io::Result<impl AsRef<[u8]>>) {
    let (error, body) = match &result {
        Ok(body) => (0, body.as_ref()),
        Err(error) => {
            let number = error.raw_os_error().unwrap_or(Errno::IO.raw_os_error());
            (-number, [].as_slice())
        }
    };
    let mut header = [0; HEADER_BYTES];
    let mut fields = header.as_mut_slice();
    fields.put_u32_ne((HEADER_BYTES + body.len()) as u32);
    fields.put_i32_ne(error);
    fields.put_u64_ne(id);

    match rustix::io::writev(connection, &[IoSlice::new(&header), IoSlice::new(body)]) {
        // An earlier process has answered the request, or the connection has ended.
        Ok(_) | Err(Errno::NOENT | Errno::NODEV) => {}
        Err(cause) => tracing::error!(%cause, "cannot answer a FUSE request"),
    }
}

/// Encodes `fuse_entry_out`.
pub(crate) fn entry(inode: INodeNo, attributes: &Attributes) -> Vec<u8> {
    let head = [inode.0, 0, TTL_SECONDS, TTL_SECONDS, 0];
    with_attributes(&head, inode, attributes)
}

/// Encodes `fuse_attr_out`.
pub(crate) fn attributes(inode: INodeNo, attributes: &Attributes) -> Vec<u8> {
    with_attributes(&[TTL_SECONDS, 0], inode, attributes)
}

/// Encodes `head`, followed by `fuse_attr`.
fn with_attributes(head: &[u64], inode: INodeNo, attributes: &Attributes) -> Vec<u8> {
    let time = attributes.modified.duration_since(SystemTime::UNIX_EPOCH);
    let time = time.unwrap_or_default();
    let (permissions, block_bytes) = if attributes.kind == FileType::RegularFile {
        (0o444, CHUNK_SIZE)
    } else {
        (0o555, 4096)
    };
    let mode = type_bits(attributes.kind) | permissions;

    let mut body = Vec::new();
    let sizes = [inode.0, attributes.size, attributes.blocks];
    for number in [head, &sizes, &[time.as_secs(); 3]].concat() {
        body.put_u64_ne(number);
    }
    let (links, device, flags) = (1, 0, 0);
    let (uid, gid) = (attributes.uid, attributes.gid);
    let rest = [mode, links, uid, gid, device, block_bytes, flags];
    for number in [time.subsec_nanos(); 3].into_iter().chain(rest) {
        body.put_u32_ne(number);
    }
    body
}

fn type_bits(kind: FileType) -> u32 {
    let kind = if kind == FileType::Directory {
        rustix::fs::FileType::Directory
    } else if kind == FileType::Symlink {
        rustix::fs::FileType::Symlink
    } else {
        rustix::fs::FileType::RegularFile
    };
    kind.as_raw_mode()
}

/// Encodes `fuse_open_out`. The kernel uses no cache for directories.
pub(crate) fn opened(handle: FileHandle) -> Vec<u8> {
    let mut body = handle.0.to_ne_bytes().to_vec();
    body.put_u32_ne(KEEP_CACHE);
    body.put_u32_ne(0);
    body
}

/// Encodes the value of an extended attribute, or its size if `max_bytes` is zero.
pub(crate) fn extended_attribute(value: Vec<u8>, max_bytes: usize) -> io::Result<Vec<u8>> {
    match max_bytes {
        0 => Ok([value.len() as u32, 0].map(u32::to_ne_bytes).concat()),
        _ if value.len() > max_bytes => Err(Errno::RANGE.into()),
        _ => Ok(value),
    }
}

/// Encodes the entries from number `offset` on as `fuse_dirent`, as many as fit into `max_bytes`.
pub(crate) fn directory(entries: &[(String, FileType)], offset: u64, max_bytes: usize) -> Vec<u8> {
    let mut body = Vec::new();
    for (next_offset, (name, kind)) in (1..).zip(entries).skip(offset as usize) {
        let start = body.len();
        body.put_u64_ne(UNKNOWN_INODE);
        body.put_u64_ne(next_offset);
        body.put_u32_ne(name.len() as u32);
        body.put_u32_ne(type_bits(*kind) >> 12);
        body.put_slice(name.as_bytes());
        body.resize(body.len().next_multiple_of(8), 0);
        if body.len() > max_bytes {
            body.truncate(start);
            break;
        }
    }
    body
}

/// Encodes `fuse_statfs_out` for a file system without free space.
pub(crate) fn filesystem_statistics() -> Vec<u8> {
    let (block_bytes, max_name_bytes) = (512, 255);
    let mut body = vec![0; 40];
    body.put_u32_ne(block_bytes);
    body.put_u32_ne(max_name_bytes);
    body.resize(80, 0);
    body
}
