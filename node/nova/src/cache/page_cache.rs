//! Keeps the data that no guest has asked for from filling the host's page cache, and from occupying its disk.
//!
//! The kernel would collect gigabytes of written pages, evict what guests use to make room for them, and then write them
//! all at once. Such chunks are therefore synced and dropped in small batches, and read back with direct I/O.

use std::{
    fs::File,
    io,
    num::NonZeroU64,
    os::{fd::AsRawFd as _, unix::fs::FileExt as _},
    time::Duration,
};

use bytes::Bytes;
use glimpse_cache::{chunk_len, chunk_offset};
use parking_lot::Mutex;
use rustix::fs::{Advice, Mode, OFlags, fadvise};
use tokio::time::{Instant, sleep_until};

use super::blocking;

/// The number of chunks that are synced together. A guest's disk I/O waits for at most one batch.
pub(super) const BATCH_CHUNKS: usize = 32;

/// The disk rests after each batch for as long as that took, up to this time.
const MAX_REST: Duration = Duration::from_secs(1);

/// What direct I/O needs of a buffer's address on all usual disks.
const ALIGNMENT: usize = 4096;

/// When the next batch of any file may begin. All of the edge's files are on one disk.
static NEXT_BATCH: tokio::sync::Mutex<Option<Instant>> = tokio::sync::Mutex::const_new(None);

/// The chunks of one file that have been written but not synced.
#[derive(Default)]
pub(super) struct Unsynced(Mutex<Vec<u32>>);

impl Unsynced {
    /// Adds a chunk that has been written. If that fills a batch, waits for the disk's turn and passes the batch to
    /// `write_back` on a blocking thread.
    pub(super) async fn add(
        &self,
        index: u32,
        write_back: impl FnOnce(Vec<u32>) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        self.0.lock().push(index);
        if !self.is_full() {
            return Ok(());
        }

        // All writers wait here while the batch is full, which bounds the dirty pages. The first one takes it.
        let mut next_batch = NEXT_BATCH.lock().await;
        if !self.is_full() {
            return Ok(());
        }
        if let Some(due) = *next_batch {
            sleep_until(due).await;
        }
        let chunks = self.take();
        let began = Instant::now();
        let written = blocking(move || write_back(chunks)).await;
        *next_batch = Some(Instant::now() + began.elapsed().min(MAX_REST));
        written
    }

    /// Removes and returns all chunks.
    pub(super) fn take(&self) -> Vec<u32> {
        std::mem::take(&mut self.0.lock())
    }

    fn is_full(&self) -> bool {
        self.0.lock().len() >= BATCH_CHUNKS
    }
}

/// Drops the pages of chunks that have been synced. This is only advice, so it cannot fail. Blocks.
pub(super) fn drop_chunks(file: &File, mut chunks: Vec<u32>) {
    chunks.sort_unstable();
    for run in chunks.chunk_by(|index, next| index + 1 == *next) {
        let length = NonZeroU64::new(chunk_offset(run.len() as u32));
        let _ = fadvise(file, chunk_offset(run[0]), length, Advice::DontNeed);
    }
}

/// Reads a chunk of a file of `size` bytes through the page cache. Blocks.
pub(super) fn read_cached(file: &File, size: u64, index: u32) -> io::Result<Bytes> {
    let mut bytes = vec![0; chunk_len(size, index) as usize];
    file.read_exact_at(&mut bytes, chunk_offset(index))?;
    Ok(bytes.into())
}

/// Reads a chunk of a file of `size` bytes from the disk, and neither adds pages to the page cache nor drops any. Blocks.
pub(super) fn read_uncached(file: &File, size: u64, index: u32) -> io::Result<Bytes> {
    // Some file systems have no direct I/O, and it refuses a last chunk of an odd length.
    read_direct(file, size, index).or_else(|_| read_cached(file, size, index))
}

fn read_direct(file: &File, size: u64, index: u32) -> io::Result<Bytes> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let direct = File::from(rustix::fs::open(path, flags, Mode::empty())?);

    let length = chunk_len(size, index) as usize;
    let mut buffer = vec![0_u8; length + ALIGNMENT];
    let address = buffer.as_ptr().addr();
    let start = address.next_multiple_of(ALIGNMENT) - address;
    direct.read_exact_at(&mut buffer[start..start + length], chunk_offset(index))?;
    Ok(Bytes::from(buffer).slice(start..start + length))
}
