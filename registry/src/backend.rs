//! Storage backends for redb: one that paces writes to a real file, and one for simulated disks.

use std::{
    collections::BTreeSet,
    fs::File,
    ops::Bound,
    os::fd::AsRawFd as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use glimpse_replication::disk;
use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};

/// Number of bytes flushed to disk at once. It is small so that an fsync of the Raft log barely waits behind a flush.
const FLUSH_BYTES: u64 = 256 << 10;

/// Number of unflushed bytes that triggers a flush.
const MAX_UNFLUSHED_BYTES: usize = 32 << 20;

/// Length of the pause after each flush of `FLUSH_BYTES`, as a multiple of the time that the flush took. The pauses
/// leave the disk free for the Raft log.
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_millis(50);

/// A backend that flushes dirty pages in file order, in small pieces with pauses between them. File order lets adjacent
/// pages be written together. Flushing everything at once would block the log's syncs until the flush ends.
///
/// redb's own write order follows its internal locks, and never puts adjacent pages one after the other.
#[derive(Debug)]
pub(crate) struct PacedBackend<B> {
    backend: B,
    /// A separately opened handle to the same file, used for the paced flushes. The kernel reports a write error once
    /// per open file. A flush through `backend`'s handle would consume the error, and redb's sync would not see it.
    file: File,
    unflushed: Mutex<Unflushed>,
    pacing: Arc<Pacing>,
}

/// Tells a [`PacedBackend`] how much of the disk's time it may take.
#[derive(Debug, Default)]
pub(crate) struct Pacing {
    /// Set while a thread is waiting for writes to the tables, so that they are flushed without pauses. Clear while
    /// only a background checkpoint is writing.
    pub(crate) is_urgent: AtomicBool,
    /// Disables throttling of checkpoint writes. An import sets this, because it has no Raft log writes to delay.
    pub(crate) is_off: AtomicBool,
}

#[derive(Debug, Default)]
struct Unflushed {
    bytes: usize,
    pieces: BTreeSet<u64>,
}

impl<B> PacedBackend<B> {
    /// Wraps `backend`. `file` is a second handle to the backend's file.
    pub(crate) fn new(backend: B, file: File, pacing: Arc<Pacing>) -> Self {
        Self {
            backend,
            file,
            unflushed: Mutex::default(),
            pacing,
        }
    }

    fn flush_paced(&self) {
        let pieces = std::mem::take(&mut *self.unflushed.lock()).pieces;
        if self.pacing.is_off.load(Ordering::Relaxed) {
            return;
        }
        for piece in pieces {
            let begun = Instant::now();
            sync_file_range(&self.file, piece * FLUSH_BYTES, FLUSH_BYTES);
            if !self.pacing.is_urgent.load(Ordering::Relaxed) {
                std::thread::sleep((begun.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE));
            }
        }
    }
}

impl<B: StorageBackend> StorageBackend for PacedBackend<B> {
    fn len(&self) -> Result<u64, BackendError> {
        self.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.backend.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.backend.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.flush_paced();
        self.backend.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.backend.write(offset, data)?;
        let mut unflushed = self.unflushed.lock();
        let end = offset + data.len() as u64;
        unflushed
            .pieces
            .extend(offset / FLUSH_BYTES..end.div_ceil(FLUSH_BYTES));
        unflushed.bytes += data.len();
        let should_flush = unflushed.bytes >= MAX_UNFLUSHED_BYTES;
        drop(unflushed);
        if should_flush {
            self.flush_paced();
        }
        Ok(())
    }

    fn close(&self) -> Result<(), BackendError> {
        self.backend.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.unlock_range(start, end)
    }
}

/// Starts writeback of a range of the file and waits for it. Only a later sync guarantees that the range is durable.
///
/// That sync must use a separately opened handle, because each handle is told of a failed write only once.
#[expect(unsafe_code, reason = "one system call that rustix does not have")]
pub fn sync_file_range(file: &File, offset: u64, bytes: u64) {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    let offset = offset.cast_signed();
    let bytes = bytes.cast_signed();
    // SAFETY: the descriptor is open, and the system call accesses none of our memory.
    unsafe { libc::sync_file_range(file.as_raw_fd(), offset, bytes, flags) };
}

/// A backend on a [`glimpse_replication::disk`] file, so that one simulated disk holds both the log and the tables and
/// a power cut affects both. Reads are serialized.
pub(crate) struct SimulatedBackend(Mutex<Box<dyn disk::File>>);

impl SimulatedBackend {
    pub(crate) fn new(file: Box<dyn disk::File>) -> Self {
        Self(Mutex::new(file))
    }
}

impl std::fmt::Debug for SimulatedBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OnFile").finish_non_exhaustive()
    }
}

impl StorageBackend for SimulatedBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.lock().read_at(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.lock().set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.lock().sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.lock().write_at(offset, data)?)
    }
}
