//! Judges a store's directory by the progress of its calls.
//!
//! A periodic check waits for a thread like any other call. The directory is hung if neither the check nor any call of
//! the same kind returns. So a long queue or one long fsync is no fault, as long as work gets done.
//! The work of other processes counts too, because a conversion can keep a healthy disk busy for minutes.

use std::{
    fs, io,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use glimpse_base::concurrency::disk_wait::{Device, MAX_TIME_PER_MIB};
use parking_lot::Mutex;
use rustix::{
    fs::{Access, OFlags},
    io::Errno,
};
use tokio::time::{sleep, timeout};

use super::{Config, Owner, TEMP_PREFIX, in_use};
use crate::{Result, StoreError, blocking_limiter::BlockingLimiter};

/// The pause between checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// A directory is hung after this many intervals without progress. They are counted, so that a pause of the whole
/// process is only one.
const HUNG_INTERVALS: u32 = 10;
/// The time between test writes to a directory that shows no sign of a fault.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// The size of a test write that only shows whether writes work.
const SMALL_WRITE_BYTES: usize = 4 << 10;
/// The size of a test write that measures the disk's speed.
const LARGE_WRITE_BYTES: usize = 1 << 20;
/// A device that writes this much in one interval is busy rather than hung.
const BUSY_BYTES: u64 = 4 << 20;
/// For how long all measurements must agree before a disk counts as slow, or as fast again.
const SPEED_PERIOD: Duration = Duration::from_secs(8);

/// What is wrong with a directory. The messages follow the name of its store.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DirectoryFault {
    /// Calls do not return.
    #[error("is not responding: its disk or share hangs")]
    Hung,
    /// The directory is missing, or belongs to another store.
    #[error("is closed: {0}")]
    Closed(String),
    /// The directory is mounted read-only, or its permissions forbid writes.
    #[error("cannot be written: {0}")]
    ReadOnly(String),
    /// Writes fail.
    #[error("cannot be written: {0}")]
    Unwritable(String),
    /// The disk works, but very slowly.
    #[error("is slow: its disk moves less than 4 MiB/s")]
    Slow,
}

impl DirectoryFault {
    /// Returns true if the objects in the directory cannot be relied on.
    pub fn prevents_reads(&self) -> bool {
        matches!(self, Self::Hung | Self::Closed(_))
    }
}

/// The threads of one directory, and what their work shows about it. It has no fault unless [`Self::watch`] runs.
#[derive(Debug)]
pub struct DirectoryHealth {
    pub(super) reads: BlockingLimiter,
    /// Writes cannot take all threads, so that a disk that has stopped writing can still be read.
    pub(super) writes: BlockingLimiter,
    path: PathBuf,
    owner: Option<Owner>,
    moved_bytes: AtomicU64,
    slow_calls: AtomicU64,
    pub(super) fault: Mutex<Option<DirectoryFault>>,
    is_checked: AtomicBool,
    /// Shows other processes that a node uses the directory.
    in_use: OnceLock<Option<fs::File>>,
}

impl DirectoryHealth {
    pub(super) fn new(config: &Config, path: &Path) -> Self {
        let reads = BlockingLimiter::new(config.threads, config.timeout);
        Self {
            writes: reads.with_share(config.threads - config.threads.div_ceil(5)),
            reads,
            path: path.to_owned(),
            owner: config.owner.clone(),
            moved_bytes: AtomicU64::new(0),
            slow_calls: AtomicU64::new(0),
            fault: Mutex::default(),
            is_checked: AtomicBool::new(false),
            in_use: OnceLock::new(),
        }
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the result of the last check.
    pub fn fault(&self) -> Option<DirectoryFault> {
        self.fault.lock().clone()
    }

    /// Returns true once [`Self::fault`] says something about the directory.
    pub fn is_checked(&self) -> bool {
        self.is_checked.load(Ordering::Acquire) || self.fault().is_some()
    }

    /// Returns true if a call on the directory would probably not return.
    pub fn is_hung(&self) -> bool {
        *self.fault.lock() == Some(DirectoryFault::Hung)
    }

    pub(super) fn set_hung(&self) {
        *self.fault.lock() = Some(DirectoryFault::Hung);
    }

    /// Runs a blocking call that reads or writes `bytes`, and records its speed.
    pub(super) fn measure<T>(&self, bytes: usize, call: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = call();
        if began.elapsed() > MAX_TIME_PER_MIB {
            self.slow_calls.fetch_add(1, Ordering::Relaxed);
        }
        self.moved_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        result
    }

    /// Checks the directory forever. With `tests_when_idle`, it finds a disk that cannot write before an upload does.
    /// Otherwise a healthy, unused disk gets no test writes.
    pub async fn watch(self: Arc<Self>, tests_when_idle: bool) {
        let mut speed = Speed::default();
        let mut last_write = Instant::now();
        loop {
            let is_suspect = self.slow_calls.swap(0, Ordering::Relaxed) > 0;
            let is_due = last_write.elapsed() >= WRITE_INTERVAL;
            let bytes = if is_suspect || speed.needs_measurement() {
                LARGE_WRITE_BYTES
            } else if self.fault().is_some() || is_due && (tests_when_idle || self.writes.is_busy())
            {
                SMALL_WRITE_BYTES
            } else {
                0
            };

            let fault = self.check(bytes, &mut speed).await.err();
            *self.fault.lock() = fault.or(speed.is_slow.then_some(DirectoryFault::Slow));
            self.is_checked.store(true, Ordering::Release);
            if bytes > 0 {
                last_write = Instant::now();
            }
            sleep(INTERVAL).await;
        }
    }

    /// Reads the directory's marker, and then writes `bytes` unless that is 0.
    async fn check(
        self: &Arc<Self>,
        bytes: usize,
        speed: &mut Speed,
    ) -> Result<(), DirectoryFault> {
        let this = Arc::clone(self);
        let read = move || this.find_lasting_fault();
        if let Ok(Some(fault)) = self.run_watched(&self.reads, None, read).await {
            return Err(fault);
        }
        if bytes == 0 {
            return Ok(());
        }

        // Another file system may have been mounted since the last check.
        let path = self.path.clone();
        let device = match self
            .run_watched(&self.reads, None, move || fs::metadata(path))
            .await
        {
            Ok(Ok(metadata)) => Device::of(&metadata),
            Ok(Err(error)) => return Err(DirectoryFault::Unwritable(error.to_string())),
            Err(_) => return Ok(()),
        };

        let (this, measured) = (Arc::clone(self), device.clone());
        let write = move || this.is_write_slow(&measured, bytes);
        match self.run_watched(&self.writes, Some(&device), write).await {
            Ok(Err(error)) => return Err(DirectoryFault::Unwritable(error.to_string())),
            Ok(Ok(is_slow)) if bytes == LARGE_WRITE_BYTES => speed.record(is_slow, Instant::now()),
            Ok(Ok(_)) | Err(_) => {}
        }
        Ok(())
    }

    /// Returns a fault that shows without a write.
    fn find_lasting_fault(&self) -> Option<DirectoryFault> {
        if let Some(Err(problem)) = self.owner.as_ref().map(|owner| owner.check(&self.path)) {
            return Some(DirectoryFault::Closed(problem.to_string()));
        }
        // Only now is the directory known to be the store's, and not an empty mount point.
        self.in_use.get_or_init(|| in_use::lock(&self.path));

        let error = rustix::fs::access(&self.path, Access::WRITE_OK | Access::EXEC_OK).err()?;
        let cause = format!("{error}, {}", self.path.display());
        (error != Errno::NOENT).then_some(DirectoryFault::ReadOnly(cause))
    }

    /// Runs `call`, and marks the directory as hung if none of the limiter's calls returns in the meantime. A
    /// write may be queued behind others on its `device`, so the time in which that is busy writing does not count.
    async fn run_watched<T: Send + 'static>(
        &self,
        limiter: &BlockingLimiter,
        device: Option<&Device>,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let limiter = limiter.without_timeout();
        let mut running = pin!(limiter.run(move || Ok(call())));
        let mut stalled: u32 = 0;
        loop {
            let before = limiter.completed();
            let written_before = device.map_or(0, Device::written_bytes);
            if let Ok(result) = timeout(INTERVAL, &mut running).await {
                return result;
            }

            let written = device.map_or(0, Device::written_bytes);
            if limiter.completed() != before {
                stalled = 0;
            } else if written.saturating_sub(written_before) < BUSY_BYTES {
                stalled = stalled.saturating_add(1);
            }
            if stalled >= HUNG_INTERVALS {
                self.set_hung();
            }
        }
    }

    /// Writes and syncs `bytes`. Returns true if the disk did too little in that time, including its other work.
    fn is_write_slow(&self, device: &Device, bytes: usize) -> io::Result<bool> {
        let data = vec![0xa5; bytes];
        let before = self.moved_bytes.load(Ordering::Relaxed);
        let (written, wait) =
            device.measure(|| self.measure(bytes, || write_test_file(&self.path, &data)));
        written?;
        let moved = self
            .moved_bytes
            .load(Ordering::Relaxed)
            .wrapping_sub(before);
        Ok(wait.is_slow(moved))
    }
}

/// Writes and syncs a file that leaves nothing behind.
fn write_test_file(directory: &Path, data: &[u8]) -> io::Result<()> {
    let write = |file: fs::File| file.write_all_at(data, 0).and_then(|()| file.sync_data());
    let mut options = fs::OpenOptions::new();
    options.write(true).mode(0o600);
    let flags = OFlags::TMPFILE.bits().cast_signed();
    if let Ok(file) = options.clone().custom_flags(flags).open(directory) {
        return write(file);
    }

    // NFS has no unnamed files. The cleanup of unfinished uploads may remove this one first, or does so after a crash.
    let path = directory.join(format!("{TEMP_PREFIX}test-{:016x}", rand::random::<u64>()));
    let written = write(options.create_new(true).open(&path)?);
    drop(fs::remove_file(path));
    written
}

/// Whether a disk counts as slow.
#[derive(Default)]
struct Speed {
    is_slow: bool,
    /// Since when all measurements have said otherwise.
    contradicted_since: Option<Instant>,
}

impl Speed {
    fn needs_measurement(&self) -> bool {
        self.is_slow || self.contradicted_since.is_some()
    }

    fn record(&mut self, is_slow: bool, now: Instant) {
        let since = *self.contradicted_since.get_or_insert(now);
        if is_slow == self.is_slow || now.duration_since(since) >= SPEED_PERIOD {
            self.is_slow = is_slow;
            self.contradicted_since = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_change_of_speed_counts() {
        let start = Instant::now();
        let mut speed = Speed::default();
        for (second, measured, expected) in [
            (0, true, false),
            (7, false, false),
            (9, true, false),
            (17, true, true),
            (18, false, true),
            (26, false, false),
        ] {
            speed.record(measured, start + Duration::from_secs(second));
            assert_eq!(speed.is_slow, expected, "at {second} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn write_behind_other_work_of_the_disk_is_not_hung() {
        let temp = tempfile::tempdir().unwrap();
        let health = DirectoryHealth::new(&Config::new(temp.path()), temp.path());
        let statistics = temp.path().join("stat");
        let device = Device::with_statistics(statistics.clone());
        let (_release, blocked) = std::sync::mpsc::channel::<()>();
        let mut write =
            pin!(health.run_watched(&health.writes, Some(&device), move || blocked.recv()));

        let mut sectors = 0;
        for (sectors_per_interval, is_hung) in [(100_000, false), (100, true)] {
            for _ in 0..3 * HUNG_INTERVALS {
                sectors += sectors_per_interval;
                fs::write(&statistics, format!("0 0 0 0 0 0 {sectors}")).unwrap();
                assert!(futures_util::FutureExt::now_or_never(&mut write).is_none());
                tokio::time::advance(2 * INTERVAL).await;
            }
            assert_eq!(health.is_hung(), is_hung);
        }
    }

    #[tokio::test]
    async fn test_write_finds_fault_and_leaves_no_file() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("images");
        let health = Arc::new(DirectoryHealth::new(&Config::new(&path), &path));
        let mut speed = Speed::default();
        let missing = health.check(SMALL_WRITE_BYTES, &mut speed).await;
        assert!(matches!(missing, Err(DirectoryFault::Unwritable(_))));

        fs::create_dir(&path).unwrap();
        assert_eq!(health.check(SMALL_WRITE_BYTES, &mut speed).await, Ok(()));
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
    }
}
