//! Free space checks for a store's disk, and a rate-limited warning to the operator when it is full.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::concurrency::log_throttle::LogThrottle;
use parking_lot::Mutex;
use rustix::io::Errno;

use super::{Config, disk::Disk};
use crate::{StoreError, errors::SpaceReserved};

/// Minimum interval between repetitions of a log message.
pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Free space that a store without a reserve tries to leave for the writes that run beside one.
const CONCURRENT_WRITE_BYTES: u64 = 4 << 20;

/// The function behind [`reclaim_space`].
type Reclaimer = Arc<dyn Fn(&Path, u64) -> u64 + Send + Sync>;

/// Disk space is shared by the whole process, whose stores are opened before its cache.
static RECLAIMER: Mutex<Option<Reclaimer>> = Mutex::new(None);

/// Sets the function that [`reclaim_space`] calls.
pub fn set_space_reclaimer(reclaimer: impl Fn(&Path, u64) -> u64 + Send + Sync + 'static) {
    *RECLAIMER.lock() = Some(Arc::new(reclaimer));
}

/// Asks the process to give up expendable data until the file system of `directory` has `bytes` free. Returns how
/// much more it could give up. Blocks.
pub fn reclaim_space(directory: &Path, bytes: u64) -> u64 {
    let reclaimer = RECLAIMER.lock().clone();
    reclaimer.map_or(0, |reclaim| reclaim(directory, bytes))
}

/// Checks the free space on the disk of one store.
pub(super) struct FreeSpace {
    disk: Arc<dyn Disk>,
    keep_free: u64,
    store: String,
    path: PathBuf,
    full_log: Mutex<LogThrottle>,
}

impl FreeSpace {
    pub(super) fn new(config: &Config, disk: Arc<dyn Disk>) -> Self {
        let owner = config.owner.as_ref();
        Self {
            disk,
            keep_free: config.keep_free,
            store: owner.map(|owner| owner.store.clone()).unwrap_or_default(),
            path: config.path.clone(),
            full_log: Mutex::new(LogThrottle::new(LOG_INTERVAL)),
        }
    }

    /// Returns true if some space is configured to stay free.
    pub(super) fn has_reserve(&self) -> bool {
        self.keep_free > 0
    }

    /// Like [`Self::require_space_for`] for data that a client has only announced. The cache keeps its space until the
    /// data arrives.
    pub(super) fn check_declared_size_fits(&self, size: u64) -> io::Result<()> {
        let needed = self.keep_free.saturating_add(size);
        let lacking = needed.saturating_sub(self.disk.free()?);
        if lacking == 0 || lacking <= reclaim_space(&self.path, 0) {
            return Ok(());
        }
        self.require_space_for(size)
    }

    /// Takes space from the cache for a write of `more` bytes, and fails if the write would use the reserve. Without a
    /// reserve the write itself decides, because holes and compressed data need less space than their length.
    pub(super) fn reclaim_space_for_write(&self, more: u64) -> io::Result<()> {
        if self.has_reserve() {
            return self.require_space_for(more);
        }
        let wanted = more.saturating_add(CONCURRENT_WRITE_BYTES);
        if self.disk.free().is_ok_and(|free| free < wanted) {
            reclaim_space(&self.path, more);
        }
        Ok(())
    }

    /// Fails if `more` bytes do not fit, or would use the space that must stay free.
    pub(super) fn require_space_for(&self, more: u64) -> io::Result<()> {
        let needed = self.keep_free.saturating_add(more);
        let mut free = self.disk.free()?;
        if free < needed {
            reclaim_space(&self.path, needed);
            free = self.disk.free()?;
        }
        if free >= needed {
            return Ok(());
        }
        if free < more || !self.has_reserve() {
            Err(Errno::NOSPC.into())
        } else {
            Err(io::Error::other(SpaceReserved))
        }
    }

    /// Logs a rate-limited warning if `written` failed for lack of space, and returns it unchanged.
    pub(super) fn warn_if_full<T>(&self, written: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &written
            && matches!(
                StoreError::from_io(error),
                StoreError::Full | StoreError::KeptFree
            )
            && self.full_log.lock().record(Instant::now()).is_some()
        {
            tracing::warn!(
                store = self.store,
                path = %self.path.display(),
                free = self.disk.free().ok(),
                node.keep_free = self.keep_free,
                "the store is full and rejects uploads; free disk space or lower node.keep_free"
            );
        }
        written
    }
}
