//! Reads a completed image with direct I/O, as QEMU would read the plain file.
//!
//! The guest caches what it reads, so a copy in the host's page cache would only cost memory and CPU time. Small
//! scattered reads still use that cache, where it makes up for the delay that FUSE adds.
//!
//! The kernel does not read ahead for direct I/O, so this module does, into one buffer for each image. No read
//! waits for another: while one fills the buffer, the others go to the disk themselves.

use std::{
    fs::File,
    io,
    ops::Range,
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

use bytes::Bytes;
use glimpse_cache::CHUNK_SIZE;
use parking_lot::Mutex;
use rustix::fs::{Advice, Mode, OFlags, fadvise};

use crate::mount::buffer::Buffer;

/// A read of this size is direct even if it does not continue the previous one.
const LARGE_READ_BYTES: usize = 128 << 10;

/// Chooses between direct and cached reads of one backing file.
#[derive(Default)]
pub(super) struct DirectReader {
    /// Set once the image is complete. Holds `None` if the file system has no direct I/O.
    file: OnceLock<Option<File>>,
    /// Where the previous read ended.
    position: AtomicU64,
    /// Where the sequential reads began that have led to `position`.
    sequence_start: AtomicU64,
    ahead: Mutex<ReadAhead>,
}

/// The bytes of the file from `start` on.
#[derive(Default)]
struct ReadAhead {
    start: u64,
    data: Bytes,
    /// Whether a thread is reading the bytes that will replace these.
    is_being_replaced: bool,
}

impl ReadAhead {
    fn get(&self, range: &Range<u64>) -> Option<Bytes> {
        let start = usize::try_from(range.start.checked_sub(self.start)?).ok()?;
        let end = start + (range.end - range.start) as usize;
        (end <= self.data.len()).then(|| self.data.slice(start..end))
    }
}

impl DirectReader {
    /// Fills `buffer` from `backing`, which must be the same file in every call.
    pub(super) fn read(&self, backing: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let end = offset + buffer.len() as u64;
        let is_sequential = self.position.swap(end, Ordering::Relaxed) == offset;
        if !is_sequential {
            self.sequence_start.store(offset, Ordering::Relaxed);
        }

        // A direct read fails if it is not aligned as the disk requires.
        if (is_sequential || buffer.len() >= LARGE_READ_BYTES)
            && let Some(file) = self.direct_file(backing)
            && file.read_exact_at(buffer, offset).is_ok()
        {
            return Ok(());
        }
        backing.read_exact_at(buffer, offset)
    }

    /// Returns true if the image is complete, and `range` is less than a chunk and continues the previous read.
    pub(super) fn should_read_ahead(&self, range: &Range<u64>) -> bool {
        matches!(self.file.get(), Some(Some(_)))
            && self.position.load(Ordering::Relaxed) == range.start
            && range.end - range.start < u64::from(CHUNK_SIZE)
    }

    /// Returns the bytes of `range` of a file of `size` bytes, or `None` if the caller must use [`Self::read`].
    ///
    /// It reads only from the chunks of `range`, which the caller has found in the map. It reads no further ahead than
    /// the sequence is long, so that at most half of the disk's work is wasted.
    pub(super) fn read_ahead(&self, range: &Range<u64>, size: u64) -> Option<Bytes> {
        let file = self.file.get()?.as_ref()?;
        {
            let mut ahead = self.ahead.lock();
            let found = ahead.get(range);
            if found.is_none() && ahead.is_being_replaced {
                return None;
            }
            self.position.store(range.end, Ordering::Relaxed);
            if found.is_some() {
                return found;
            }
            ahead.is_being_replaced = true;
        }

        let sequence_start = self.sequence_start.load(Ordering::Relaxed);
        let wanted_end = range.end + range.start.saturating_sub(sequence_start);
        let chunk_end = range.end.next_multiple_of(u64::from(CHUNK_SIZE));
        let end = wanted_end.min(chunk_end).min(size);
        let data = read_into_new_buffer(file, range.start..end);

        let mut ahead = self.ahead.lock();
        *ahead = ReadAhead {
            start: range.start,
            data: data.unwrap_or_default(),
            is_being_replaced: false,
        };
        ahead.get(range)
    }

    fn direct_file(&self, backing: &File) -> Option<&File> {
        // The file gets its second name, in Nova's cache, when it is complete and synced.
        if self.file.get().is_none() && backing.metadata().ok()?.nlink() < 2 {
            return None;
        }
        self.file.get_or_init(|| reopen(backing).ok()).as_ref()
    }
}

fn read_into_new_buffer(file: &File, range: Range<u64>) -> Option<Bytes> {
    let mut buffer = Buffer::new((range.end - range.start) as usize)?;
    file.read_exact_at(buffer.as_mut(), range.start).ok()?;
    Some(Bytes::from_owner(buffer))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_ahead_stays_within_requested_chunks() {
        let chunk = u64::from(CHUNK_SIZE);
        let size = 2 * chunk + 100;
        let data: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
        for length in [4096, 100_000, chunk / 2] {
            let file = tempfile::tempfile().unwrap();
            file.set_len(size).unwrap();
            let reader = DirectReader::default();
            reader.file.set(file.try_clone().ok()).unwrap();

            let mut filled = 0;
            for start in (0..size).step_by(length as usize) {
                let range = start..size.min(start + length);
                // Each chunk is a hole until a read needs it.
                let needed = range.end.next_multiple_of(chunk).min(size) as usize;
                file.write_all_at(&data[filled..needed], filled as u64)
                    .unwrap();
                filled = needed;

                assert!(reader.should_read_ahead(&range));
                let found = reader.read_ahead(&range, size).unwrap().to_vec();
                assert!(
                    found == data[start as usize..range.end as usize],
                    "{range:?}"
                );
            }
            assert!(!reader.should_read_ahead(&(0..length)));
        }
    }
}
