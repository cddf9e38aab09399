//! Keeps the tables of a replicated registry from running into a full disk.
//!
//! The log makes every change durable, so a checkpoint that may not fit can wait. `deferred_writes` handles
//! a disk that fills up after a checkpoint has begun.

use std::{
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
};

use glimpse_replication::Fault;
use redb::Database;

use crate::{checkpoint, encoding::fault};

/// The size of a table page in bytes. A change rewrites at least one.
const PAGE_BYTES: u64 = 4 << 10;

/// Disk space for what every commit writes, such as redb's allocator state, in bytes.
const COMMIT_BYTES: u64 = 512 << 10;

/// The unused space of the tables is measured when they are opened with less than this free. That reads all of them.
const MEASURE_BELOW_BYTES: u64 = 1 << 30;

/// The disk space that one registry's tables may use.
pub(crate) struct DiskBudget {
    path: PathBuf,
    /// The size of a log segment, which is the unit of the margin.
    segment_bytes: u64,
    /// A lower bound on the bytes that deletions have freed inside the file. redb reuses them, but keeps the file's
    /// size.
    reusable: AtomicU64,
    /// The size of the file after the last checkpoint.
    file_bytes: AtomicU64,
}

impl DiskBudget {
    pub(crate) fn new(path: PathBuf, segment_bytes: u64, database: &Database) -> Self {
        let budget = Self {
            path,
            segment_bytes,
            reusable: AtomicU64::new(0),
            file_bytes: AtomicU64::new(0),
        };
        budget.record_checkpoint(0);
        if !budget.has_free_space(MEASURE_BELOW_BYTES) {
            let unused = budget.measure_unused_file_bytes(database).unwrap_or(0);
            budget.reusable.store(unused, Ordering::Relaxed);
        }
        budget
    }

    fn measure_unused_file_bytes(&self, database: &Database) -> Result<u64, Fault> {
        const WHAT: &str = "measuring the tables";
        let on_disk = self.path.metadata().map_err(fault(WHAT))?.blocks() * 512;
        let stats = checkpoint::begin_write_transaction(database)?
            .stats()
            .map_err(fault(WHAT))?;
        Ok(on_disk.saturating_sub(stats.allocated_pages() * stats.page_size() as u64))
    }

    /// Returns false if the disk is known to have less than `bytes` free.
    pub(crate) fn has_free_space(&self, bytes: u64) -> bool {
        let disk = rustix::fs::statvfs(&self.path);
        !disk.is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) < bytes)
    }

    /// Returns the free space below which the registry must stop growing. Half of it is for the commands that are in
    /// flight. The other half lets writes resume after deletions, whose space the disk does not show.
    pub(crate) fn required_free_bytes(&self) -> u64 {
        let half = self.segment_bytes.saturating_mul(2);
        half.saturating_add(half.saturating_sub(self.reusable.load(Ordering::Relaxed)))
    }

    /// Returns the disk space that a checkpoint of `count` changes, which hold `bytes`, may need.
    pub(crate) fn estimate_checkpoint_bytes(&self, bytes: usize, count: usize) -> u64 {
        // The old pages stay allocated until the commit, and redb rounds a large value up to a power of two.
        let rewritten = (count as u64 * PAGE_BYTES).min(self.file_bytes.load(Ordering::Relaxed));
        rewritten + 2 * bytes as u64 + COMMIT_BYTES
    }

    /// Records a checkpoint that has changed the size of the stored values by `growth` bytes.
    pub(crate) fn record_checkpoint(&self, growth: i64) {
        let reusable = self.reusable.load(Ordering::Relaxed);
        self.reusable
            .store(reusable.saturating_add_signed(-growth), Ordering::Relaxed);
        let size = self.path.metadata().map_or(u64::MAX, |file| file.len());
        self.file_bytes.store(size, Ordering::Relaxed);
    }
}
