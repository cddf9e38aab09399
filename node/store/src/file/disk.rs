//! The file system abstraction under the `file` driver: one flat directory of files.
//!
//! This module has the real implementation. The tests use a simulated one that can lose unsynced writes and run out of
//! space on demand.

use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use glimpse_base::durable;
use rustix::{
    fs::{AtFlags, CWD, FallocateFlags, OFlags, RenameFlags},
    io::Errno,
};

use super::{link::make_like_new_file, owner::is_link_from_before_claim};
use crate::{
    Stat,
    buffer::{Block, DIRECT_ALIGNMENT},
};

/// A directory of files without subdirectories.
pub trait Disk: Send + Sync + 'static {
    /// Creates a file that must not exist yet, and locks it against [`File::try_lock`] if the file system supports
    /// locks. Fails with `EAGAIN` if the cleanup of unfinished uploads locked the file first and may remove it.
    /// `direct` requests that writes bypass the page cache, if the file system supports that.
    fn create(&self, name: &str, direct: bool) -> io::Result<Arc<dyn File>>;
    /// Opens a regular file for reading. A symbolic link fails with `ELOOP`. `direct` requests that reads bypass the
    /// page cache.
    fn open(&self, name: &str, direct: bool) -> io::Result<Arc<dyn File>>;
    /// Renames a file, failing with `EEXIST` if the new name exists. Durable after [`Disk::sync`].
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Creates a hard link, whose name must not exist yet. Durable after [`Disk::sync`].
    fn link(&self, _from: &str, _to: &str) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }
    /// Links the file `source` of another directory as `name`, and locks it like [`Disk::create`]. It gets the group and
    /// mode of the new file `model`. Fails if it cannot become like that file, or already has a second name.
    fn link_from(&self, _source: &Path, _name: &str, _model: &str) -> io::Result<Arc<dyn File>> {
        Err(ErrorKind::Unsupported.into())
    }
    /// Removes a file; durable after [`Disk::sync`].
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Lists all regular files.
    fn list(&self) -> io::Result<Entries>;
    /// Makes renames and removals durable.
    fn sync(&self) -> io::Result<()>;
    /// Returns the number of bytes available on the file system.
    fn free(&self) -> io::Result<u64>;
}

/// An iterator over a directory listing.
pub type Entries = Box<dyn Iterator<Item = io::Result<Entry>> + Send>;

/// One file in a directory listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The file name.
    pub name: String,
    /// The file size in bytes.
    pub size: u64,
}

/// An open file.
pub trait File: Send + Sync + 'static {
    /// Returns the file size in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Returns the size, and what else the file system tells about the file.
    fn stat(&self) -> io::Result<Stat> {
        Ok(Stat {
            size: self.size()?,
            ..Stat::default()
        })
    }
    /// Reads `len` bytes at `offset`, fewer only at the end of the file.
    fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes>;
    /// Writes at `offset`.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;
    /// Reserves space for `len` bytes at `offset` without changing the file size.
    fn allocate(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Truncates or extends the file to `len` bytes. Added bytes read as zeros.
    fn set_size(&self, len: u64) -> io::Result<()>;
    /// Sets the permission bits.
    fn set_mode(&self, mode: u32) -> io::Result<()>;
    /// Tries to take a lock that conflicts with the one from [`Disk::create`]. The lock is held until the file is
    /// dropped.
    fn try_lock(&self) -> io::Result<Lock>;
    /// Makes data and size durable.
    fn sync(&self) -> io::Result<()>;
}

/// The result of trying to lock a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lock {
    /// The caller has acquired the lock.
    Taken,
    /// A live writer holds the lock.
    Held,
    /// The file system has no locks, so it is unknown whether a writer is still alive.
    Unsupported,
}

/// A directory on the real file system.
pub(super) struct RealDisk {
    pub(super) root: PathBuf,
    /// The mode with which files are created, subject to the umask.
    pub(super) file_mode: u32,
}

impl RealDisk {
    /// Opens the directory, resolving symbolic links once. If it does not exist yet, its absolute path is used
    /// unresolved.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let root = path.canonicalize();
        Ok(Self {
            root: root.or_else(|_| std::path::absolute(path))?,
            file_mode: 0o666,
        })
    }
}

/// Durably creates a directory and any missing parents, as Glance does for a store. `mode` is subject to the umask.
pub(super) fn create_dir_all_durably(path: &Path, mode: u32) -> io::Result<()> {
    let is_missing = |level: &&Path| !level.as_os_str().is_empty() && !level.exists();
    let parents: Vec<&Path> = path.ancestors().skip(1).take_while(is_missing).collect();
    for parent in parents.iter().rev() {
        durable::create_directory(parent, mode)?;
    }
    if let Some(top) = parents.last() {
        tracing::warn!(
            directory = %path.display(),
            first_missing = %top.display(),
            "created the missing parents of a new directory; check whether a disk should be mounted there"
        );
    }
    durable::create_directory(path, mode)
}

impl Disk for RealDisk {
    fn free(&self) -> io::Result<u64> {
        let stats = rustix::fs::statvfs(&self.root)?;
        // Some file systems report a size of 0. Treat their free space as unlimited.
        if stats.f_blocks == 0 {
            return Ok(u64::MAX);
        }
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    fn create(&self, name: &str, direct: bool) -> io::Result<Arc<dyn File>> {
        let path = self.root.join(name);
        let open = |flags: OFlags| {
            fs::OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(self.file_mode)
                .custom_flags(flags.bits().cast_signed())
                .open(&path)
        };
        let file = open_direct_or_buffered(direct, open, || match fs::remove_file(&path) {
            // Remove the file before the retry without `O_DIRECT`: some file systems reject that flag after creating
            // it.
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        })?;
        match file.try_lock()? {
            // The cleanup of unfinished uploads deleted the new file before it was locked, so the caller must retry.
            Lock::Taken if file.file.metadata()?.nlink() == 0 => Err(Errno::AGAIN.into()),
            Lock::Held => Err(Errno::AGAIN.into()),
            Lock::Taken | Lock::Unsupported => Ok(Arc::new(file)),
        }
    }

    fn open(&self, name: &str, direct: bool) -> io::Result<Arc<dyn File>> {
        let path = self.root.join(name);
        let open = |flags: OFlags| {
            // `NONBLOCK` keeps a FIFO from hanging the call.
            let flags = flags | OFlags::NONBLOCK;
            fs::OpenOptions::new()
                .read(true)
                .custom_flags(flags.bits().cast_signed())
                .open(&path)
        };
        let opened =
            open_direct_or_buffered(direct, |flags| open(flags | OFlags::NOFOLLOW), || Ok(()));
        let file = match opened {
            // An operator has moved one of Glance's files and left a link, which Glance followed.
            Err(error)
                if Errno::from_io_error(&error) == Some(Errno::LOOP)
                    && is_link_from_before_claim(&self.root, name) =>
            {
                open_direct_or_buffered(direct, open, || Ok(()))?
            }
            other => other?,
        };
        if !file.file.metadata()?.is_file() {
            return Err(Errno::LOOP.into());
        }
        Ok(Arc::new(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let from = self.root.join(from);
        let to = self.root.join(to);
        match rustix::fs::renameat_with(CWD, &from, CWD, &to, RenameFlags::NOREPLACE) {
            // Not every file system supports `NOREPLACE`. A hard link never replaces its target either.
            Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
                rustix::fs::linkat(CWD, &from, CWD, &to, AtFlags::empty())?;
                fs::remove_file(from)
            }
            other => Ok(other?),
        }
    }

    fn link(&self, from: &str, to: &str) -> io::Result<()> {
        fs::hard_link(self.root.join(from), self.root.join(to))
    }

    fn link_from(&self, source: &Path, name: &str, model: &str) -> io::Result<Arc<dyn File>> {
        let file = fs::OpenOptions::new()
            .write(true)
            .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed())
            .open(source)?;
        let file = RealFile::new(file, false);

        // The lock comes first, so that the cleanup of unfinished uploads never finds the new name without it.
        if file.try_lock()? == Lock::Held {
            return Err(Errno::AGAIN.into());
        }
        make_like_new_file(&file.file, &fs::File::open(self.root.join(model))?)?;
        fs::hard_link(source, self.root.join(name))?;
        Ok(Arc::new(file))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.root.join(name))
    }

    fn list(&self) -> io::Result<Entries> {
        let entries = fs::read_dir(&self.root)?.filter_map(|entry| {
            let read = entry.and_then(|entry| Ok((entry.file_name(), entry.metadata()?)));
            match read {
                Ok((_, metadata)) if !metadata.is_file() => None,
                Ok((name, metadata)) => Some(Ok(Entry {
                    // A name that is not UTF-8 cannot be an object key.
                    name: name.into_string().ok()?,
                    size: metadata.len(),
                })),
                // The file was removed during the listing.
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                Err(error) => Some(Err(error)),
            }
        });
        Ok(Box::new(entries))
    }

    fn sync(&self) -> io::Result<()> {
        fs::File::open(&self.root)?.sync_all()
    }
}

/// Opens a file for direct I/O if `direct` is set. If the file system rejects that, calls `undo` and falls back to
/// buffered I/O.
fn open_direct_or_buffered(
    direct: bool,
    open: impl Fn(OFlags) -> io::Result<fs::File>,
    undo: impl Fn() -> io::Result<()>,
) -> io::Result<RealFile> {
    if direct {
        match open(OFlags::DIRECT) {
            Ok(file) => return Ok(RealFile::new(file, true)),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => undo()?,
            Err(error) => return Err(error),
        }
    }
    Ok(RealFile::new(open(OFlags::empty())?, false))
}

struct RealFile {
    file: fs::File,
    direct: AtomicBool,
}

impl RealFile {
    fn new(file: fs::File, direct: bool) -> Self {
        let direct = AtomicBool::new(direct);
        Self { file, direct }
    }

    fn is_direct(&self) -> bool {
        self.direct.load(Ordering::Relaxed)
    }

    /// Reads with direct I/O into an aligned buffer.
    fn read_direct(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let mut block = Block::reuse_or_create_read_buffer(len.next_multiple_of(DIRECT_ALIGNMENT));
        let unfilled = block.unfilled_mut();
        let mut read = 0;
        while let Some(rest) = unfilled.get_mut(read..).filter(|rest| !rest.is_empty()) {
            match self.file.read_at(rest, offset + read as u64) {
                Ok(0) => break,
                Ok(count) => read += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
            // A direct read returns an unaligned length only at the end of the file.
            if !read.is_multiple_of(DIRECT_ALIGNMENT) {
                break;
            }
        }
        Ok(block.into_pooled_bytes(read.min(len)))
    }

    fn disable_direct_io(&self) -> io::Result<()> {
        let flags = rustix::fs::fcntl_getfl(&self.file)?;
        rustix::fs::fcntl_setfl(&self.file, flags - OFlags::DIRECT)?;
        self.direct.store(false, Ordering::Relaxed);
        Ok(())
    }
}

impl File for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn stat(&self) -> io::Result<Stat> {
        let metadata = self.file.metadata()?;
        Ok(Stat {
            size: metadata.len(),
            // These blocks have 512 bytes on every file system.
            disk_bytes: Some(metadata.blocks().saturating_mul(512)),
            changed_at: Some((metadata.ctime(), metadata.ctime_nsec())),
            ..Stat::default()
        })
    }

    fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        if self.is_direct() && offset.is_multiple_of(DIRECT_ALIGNMENT as u64) {
            match self.read_direct(offset, len) {
                // The device needs stricter alignment than ours, so fall back to buffered I/O.
                Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => {}
                other => return other,
            }
        }
        if self.is_direct() {
            self.disable_direct_io()?;
        }
        let mut at = offset;
        let mut data = Vec::with_capacity(len);
        while data.len() < len {
            let unfilled = rustix::buffer::spare_capacity(&mut data);
            match rustix::io::pread(&self.file, unfilled, at) {
                Ok(0) => break,
                Ok(read) => at += read as u64,
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // The allocator may have provided more capacity than requested.
        data.truncate(len);
        Ok(data.into())
    }

    fn write_at(&self, mut offset: u64, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let aligned = data.as_ptr().addr().is_multiple_of(DIRECT_ALIGNMENT)
                && data.len().is_multiple_of(DIRECT_ALIGNMENT)
                && offset.is_multiple_of(DIRECT_ALIGNMENT as u64);
            if self.is_direct() && !aligned {
                self.disable_direct_io()?;
            }
            match self.file.write_at(data, offset) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => {
                    offset += written as u64;
                    data = data.get(written..).unwrap_or_default();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The device needs stricter alignment than ours, so fall back to buffered I/O.
                Err(error)
                    if self.is_direct() && Errno::from_io_error(&error) == Some(Errno::INVAL) =>
                {
                    self.disable_direct_io()?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.file, FallocateFlags::KEEP_SIZE, offset, len) {
            // Preallocation is only an optimization. Without it, the file grows as it is written.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            other => Ok(other?),
        }
    }

    fn set_size(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn set_mode(&self, mode: u32) -> io::Result<()> {
        self.file.set_permissions(fs::Permissions::from_mode(mode))
    }

    fn try_lock(&self) -> io::Result<Lock> {
        // Take a shared lock on a read-only file, because NFS grants exclusive locks only on files open for writing. A
        // shared lock still conflicts with the writer's exclusive one.
        let locked = if rustix::fs::fcntl_getfl(&self.file)?.contains(OFlags::WRONLY) {
            self.file.try_lock()
        } else {
            self.file.try_lock_shared()
        };
        match locked {
            Ok(()) => Ok(Lock::Taken),
            Err(fs::TryLockError::WouldBlock) => Ok(Lock::Held),
            Err(fs::TryLockError::Error(error)) => match Errno::from_io_error(&error) {
                Some(Errno::NOLCK | Errno::OPNOTSUPP | Errno::NOSYS) => Ok(Lock::Unsupported),
                _ => Err(error),
            },
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleanup_lock_conflicts_with_writer_lock() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).unwrap();
        let writer = disk.create("file", false).unwrap();
        let cleaners = [(); 2].map(|()| disk.open("file", false).unwrap());
        assert_eq!(cleaners[0].try_lock().unwrap(), Lock::Held);
        drop(writer);
        // NFS refuses an exclusive lock on a file that is open only for reading.
        for cleaner in &cleaners {
            assert_eq!(cleaner.try_lock().unwrap(), Lock::Taken);
        }
        let exclusive = fs::File::open(dir.path().join("file")).unwrap().try_lock();
        assert!(matches!(exclusive, Err(fs::TryLockError::WouldBlock)));
    }
}
