//! The storage interface of the Raft log. The real implementation is a directory; the one for tests can lose unsynced
//! writes.

use std::{
    fs, io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::JoinHandle,
};

use parking_lot::Mutex;
use rustix::{fs::FallocateFlags, io::Errno};

use crate::Syncs;

/// A directory of files, without subdirectories.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file for reading and writing. With `create`, creates it if it is missing.
    fn open(&self, name: &str, create: bool) -> io::Result<Box<dyn File>>;
    /// Returns the names of all files.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Removes a file. The removal is durable after [`Disk::sync_dir`].
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Renames a file, replacing any file called `to`. The rename is durable after [`Disk::sync_dir`].
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Makes creations, removals and renames durable.
    fn sync_dir(&self) -> io::Result<()>;
    /// Returns the free space in bytes.
    fn available(&self) -> io::Result<u64>;
}

/// An open file.
#[expect(
    clippy::len_without_is_empty,
    reason = "the length is a fact of the disk, not of a collection"
)]
pub trait File: Send {
    /// Returns the file's length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Reads exactly `buffer.len()` bytes at `offset`.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Writes all of `data` at `offset`.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;
    /// Preallocates the file up to `len` bytes. The new space reads as zeros.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Starts writing `len` zeros over preallocated space in the background. The next write stops it.
    ///
    /// Later writes then change only data, so the file system need not update its allocation metadata, which would take
    /// a third of each fsync. A disk without that cost does nothing.
    fn prefill(&self, _len: u64) {}
    /// Truncates or extends the file to `len` bytes.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Makes the written data durable, like `fdatasync`.
    fn sync_data(&self) -> io::Result<()>;
}

/// A log directory in the real file system.
#[derive(Debug)]
pub struct RealDisk {
    root: PathBuf,
    directory: fs::File,
    syncs: Arc<Syncs>,
}

impl RealDisk {
    /// Opens the directory. If it is missing, creates it and its parents durably.
    pub fn new(root: impl AsRef<Path>) -> io::Result<Self> {
        let root = std::path::absolute(root)?;
        create_dir_all_durably(&root)?;
        Ok(Self {
            directory: fs::File::open(&root)?,
            root,
            syncs: Arc::default(),
        })
    }

    /// Returns the fsync latency statistics of this directory's files.
    pub fn syncs(&self) -> Arc<Syncs> {
        Arc::clone(&self.syncs)
    }
}

/// Like `create_dir_all`, but syncs the parent of each new directory.
fn create_dir_all_durably(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else {
        return Ok(());
    };
    if path.is_dir() {
        return Ok(());
    }
    create_dir_all_durably(parent)?;
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        other => other?,
    }
    fs::File::open(parent)?.sync_all()
}

impl Disk for RealDisk {
    fn open(&self, name: &str, create: bool) -> io::Result<Box<dyn File>> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(create)
            .truncate(false)
            .open(self.root.join(name))?;
        Ok(Box::new(RealFile {
            file: Arc::new(file),
            syncs: self.syncs(),
            zero_filler: Mutex::default(),
        }))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.root)? {
            // The log never creates a name that is not UTF-8.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.root.join(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.root.join(from), self.root.join(to))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.directory.sync_all()
    }

    fn available(&self) -> io::Result<u64> {
        let disk = rustix::fs::fstatvfs(&self.directory)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}

struct RealFile {
    file: Arc<fs::File>,
    syncs: Arc<Syncs>,
    zero_filler: Mutex<Option<ZeroFiller>>,
}

/// The background thread that writes zeros into a preallocated file.
struct ZeroFiller {
    thread: JoinHandle<io::Result<()>>,
    should_stop: Arc<AtomicBool>,
}

/// The block of zeros that the background thread writes and syncs in one step. It is small, so that a step only briefly
/// delays the sync of another file, or a caller that is waiting for the thread to stop.
const ZEROS: &[u8] = &[0; 256 << 10];

/// Magic numbers of ext4 and XFS, which overwrite data in place. Only there is it useful to fill a file with zeros in
/// advance: other file systems would allocate new space for the data anyway.
const IN_PLACE_FS_MAGICS: [u64; 2] = [0xef53, 0x5846_5342];

fn write_zeros(file: &fs::File, len: u64, should_stop: &AtomicBool) -> io::Result<()> {
    let mut at = 0;
    while at < len && !should_stop.load(Relaxed) {
        let piece = usize::try_from(len - at).unwrap_or(usize::MAX);
        let piece = ZEROS.get(..piece).unwrap_or(ZEROS);
        file.write_all_at(piece, at)?;
        file.sync_data()?;
        at += piece.len() as u64;
    }
    Ok(())
}

impl RealFile {
    /// Stops the thread that writes zeros. The space that it did not reach is still usable, only slower to sync.
    fn stop_zero_filler(&self) -> io::Result<()> {
        let Some(filler) = self.zero_filler.lock().take() else {
            return Ok(());
        };
        filler.should_stop.store(true, Relaxed);
        let filled = filler.thread.join();
        filled.map_err(|_| io::Error::other("the preallocation thread panicked"))?
    }
}

impl Drop for RealFile {
    fn drop(&mut self) {
        // Stop the thread, so that removing the file frees its space at once.
        let _ = self.stop_zero_filler();
    }
}

impl File for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.stop_zero_filler()?;
        self.file.write_all_at(data, offset)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.file, FallocateFlags::empty(), 0, len) {
            // Not every file system supports fallocate. Space is then allocated as it is written.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) if len > self.len()? => self.set_len(len),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            other => Ok(other?),
        }
    }

    fn prefill(&self, len: u64) {
        let kind = rustix::fs::fstatfs(&self.file).map(|found| found.f_type as u64);
        if !kind.is_ok_and(|kind| IN_PLACE_FS_MAGICS.contains(&kind)) {
            return;
        }
        let file = Arc::clone(&self.file);
        let should_stop = Arc::new(AtomicBool::new(false));
        let stop_flag = Arc::clone(&should_stop);
        let thread = std::thread::Builder::new().name("prefill".to_owned());
        let thread = thread.spawn(move || write_zeros(&file, len, &stop_flag));
        // Ignore a failure to start the thread. Without the zeros, syncs are merely slower.
        *self.zero_filler.lock() = thread.ok().map(|thread| ZeroFiller {
            thread,
            should_stop,
        });
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.syncs.measure_sync(&self.file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_prefill_never_overwrites_data() {
        let folder = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(folder.path()).unwrap();
        let file = disk.open("segment", true).unwrap();
        let len = 4 << 20;
        file.allocate(len).unwrap();
        file.prefill(len);
        for at in [0, len - 4] {
            file.write_at(at, b"here").unwrap();
        }
        let mut all = vec![1; len as usize];
        file.read_at(0, &mut all).unwrap();
        assert!(all.starts_with(b"here") && all.ends_with(b"here"));
        assert_eq!(all.iter().filter(|byte| **byte != 0).count(), 8);
    }
}
