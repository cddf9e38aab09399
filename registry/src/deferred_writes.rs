//! Lets a checkpoint survive a disk that fills up while it is written.
//!
//! After one failed write, redb refuses all work, including reads. This backend hides a lack of space from redb: it
//! queues the failed operation and all later ones, and performs them later in the same order. Until then, the file is
//! as a killed process would have left it, and the caller must not count the checkpoint as durable.

use std::{
    collections::VecDeque,
    io,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use glimpse_replication::is_disk_full;
use parking_lot::RwLock;
use redb::{BackendError, StorageBackend};

#[derive(Debug, Clone)]
enum Operation {
    Write { offset: u64, data: Arc<[u8]> },
    SetLength(u64),
    Sync,
}

/// A redb storage backend that can keep writes in memory while the disk is full. Clones share the file and the queue.
#[derive(Debug, Clone)]
pub(crate) struct DeferringBackend {
    file: Arc<dyn StorageBackend>,
    queue: Arc<RwLock<VecDeque<Operation>>>,
    may_defer: Arc<AtomicBool>,
}

impl DeferringBackend {
    pub(crate) fn new(file: impl StorageBackend) -> Self {
        Self {
            file: Arc::new(file),
            queue: Arc::default(),
            may_defer: Arc::default(),
        }
    }

    /// Runs `write`, and defers what does not fit on the disk. At any other time, a full disk is an error.
    pub(crate) fn defer_if_full<T>(&self, write: impl FnOnce() -> T) -> T {
        self.may_defer.store(true, Ordering::Relaxed);
        let result = write();
        self.may_defer.store(false, Ordering::Relaxed);
        result
    }

    pub(crate) fn has_deferred_writes(&self) -> bool {
        !self.queue.read().is_empty()
    }

    /// Performs the deferred operations. Returns false if the disk is still full. Only one thread may call this at a
    /// time, and never again after an error.
    pub(crate) fn retry_deferred_writes(&self) -> io::Result<bool> {
        loop {
            // The operation stays in the queue until it is done, so that reads see it.
            let Some(operation) = self.queue.read().front().cloned() else {
                return Ok(true);
            };
            let done = match operation {
                Operation::Write { offset, data } => self.file.write(offset, &data),
                Operation::SetLength(length) => self.file.set_len(length),
                Operation::Sync => {
                    // A failed sync may have discarded the written pages, so it cannot be retried.
                    self.file.sync_data()?;
                    Ok(())
                }
            };
            if done.as_ref().is_err_and(lacks_space) {
                return Ok(false);
            }
            done?;
            self.queue.write().pop_front();
        }
    }

    fn perform_or_defer(
        &self,
        perform: impl FnOnce() -> Result<(), BackendError>,
        operation: impl FnOnce() -> Operation,
    ) -> Result<(), BackendError> {
        if !self.has_deferred_writes() {
            match perform() {
                Err(error) if lacks_space(&error) && self.may_defer.load(Ordering::Relaxed) => {}
                done => return done,
            }
        }
        self.queue.write().push_back(operation());
        Ok(())
    }
}

fn lacks_space(error: &BackendError) -> bool {
    matches!(error, BackendError::Io(error) if is_disk_full(error))
}

/// Returns how many of `length` bytes, which begin at `start`, lie before `position`.
fn bytes_before(position: u64, start: u64, length: usize) -> usize {
    usize::try_from(position.saturating_sub(start)).map_or(length, |bytes| bytes.min(length))
}

impl StorageBackend for DeferringBackend {
    fn len(&self) -> Result<u64, BackendError> {
        for operation in self.queue.read().iter().rev() {
            if let Operation::SetLength(length) = operation {
                return Ok(*length);
            }
        }
        self.file.len()
    }

    fn read(&self, start: u64, out: &mut [u8]) -> Result<(), BackendError> {
        if !self.has_deferred_writes() {
            return self.file.read(start, out);
        }
        let queue = self.queue.read();
        let length = out.len();
        let (stored, missing) = out.split_at_mut(bytes_before(self.file.len()?, start, length));
        if !stored.is_empty() {
            self.file.read(start, stored)?;
        }
        missing.fill(0);
        for operation in queue.iter() {
            match operation {
                Operation::Write { offset, data } => {
                    let source = &data[bytes_before(start, *offset, data.len())..];
                    let target = &mut out[bytes_before(*offset, start, length)..];
                    let overlap = source.len().min(target.len());
                    target[..overlap].copy_from_slice(&source[..overlap]);
                }
                Operation::SetLength(end) => out[bytes_before(*end, start, length)..].fill(0),
                Operation::Sync => {}
            }
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        self.perform_or_defer(
            || self.file.set_len(length),
            || Operation::SetLength(length),
        )
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        if !self.has_deferred_writes() {
            return self.file.sync_data();
        }
        self.queue.write().push_back(Operation::Sync);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let operation = || Operation::Write {
            offset,
            data: data.into(),
        };
        self.perform_or_defer(|| self.file.write(offset, data), operation)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }
}
