//! Reads a completed image with direct I/O, as QEMU would read the plain file.
//!
//! The guest caches what it reads, so a copy in the host's page cache would only cost memory and CPU time. Small
//! scattered reads still use that cache, where it makes up for the delay that FUSE adds.

use std::{
    fs::File,
    io,
    os::{
        fd::AsRawFd as _,
        unix::fs::{FileExt as _, MetadataExt as _},
    },
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use rustix::fs::{Advice, Mode, OFlags, fadvise};

/// A read of this size is direct even if it does not continue the previous one.
const LARGE_READ_BYTES: usize = 128 << 10;

/// Chooses between direct and cached reads of one backing file.
#[derive(Default)]
pub(super) struct DirectReader {
    /// Set once the image is complete. Holds `None` if the file system has no direct I/O.
    file: OnceLock<Option<File>>,
    /// Where the previous read ended.
    position: AtomicU64,
}

impl DirectReader {
    /// Fills `buffer` from `backing`, which must be the same file in every call.
    pub(super) fn read(&self, backing: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let end = offset + buffer.len() as u64;
        let is_sequential = self.position.swap(end, Ordering::Relaxed) == offset;
        // A direct read fails if it is not aligned as the disk requires.
        if (is_sequential || buffer.len() >= LARGE_READ_BYTES)
            && let Some(file) = self.direct_file(backing)
            && file.read_exact_at(buffer, offset).is_ok()
        {
            return Ok(());
        }
        backing.read_exact_at(buffer, offset)
    }

    fn direct_file(&self, backing: &File) -> Option<&File> {
        // The file gets its second name, in Nova's cache, when it is complete and synced.
        if self.file.get().is_none() && backing.metadata().ok()?.nlink() < 2 {
            return None;
        }
        self.file.get_or_init(|| reopen(backing).ok()).as_ref()
    }
}

/// Opens the file for direct I/O, and drops the pages that filling it has left in the page cache.
fn reopen(backing: &File) -> io::Result<File> {
    let path = format!("/proc/self/fd/{}", backing.as_raw_fd());
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);

    // For a large image this takes seconds, for which no guest should wait.
    let cached = file.try_clone()?;
    thread::Builder::new().spawn(move || fadvise(cached, 0, None, Advice::DontNeed))?;
    Ok(file)
}
