//! Measures a blocking disk call so that a busy machine does not look like a slow disk.
//!
//! A call also takes long if its thread waits for a CPU, or if the disk is busy with other work, such as the output of
//! a conversion. Linux reports both. Where it does not, as for a network share, the whole time counts against the disk.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// A disk is slow if it needs longer than this for each MiB, counting all reads and writes together.
pub const MAX_TIME_PER_MIB: Duration = Duration::from_millis(250);

/// Begins with the nanoseconds for which the calling thread has run, and for which it has waited for a CPU.
const THREAD_STATISTICS: &str = "/proc/thread-self/schedstat";

/// The columns of a block device's statistics that count sectors, and the size of such a sector on every device.
const SECTORS_READ: usize = 2;
const SECTORS_WRITTEN: usize = 6;
const SECTOR_BYTES: u64 = 512;

/// The block device below a file system.
#[derive(Debug, Clone)]
pub struct Device {
    statistics: PathBuf,
}

/// What a call shows about the disk.
#[derive(Debug, Clone, Copy)]
pub struct DiskWait {
    /// The duration of the call, without the time in which its thread ran or waited for a CPU.
    pub time: Duration,
    /// The bytes that the device read and wrote meanwhile, for any process.
    device_bytes: u64,
}

impl DiskWait {
    /// Returns true if the disk did too little in that time. `known_bytes` is what the caller saw it read and write.
    pub fn is_slow(self, known_bytes: u64) -> bool {
        let mebibytes = self.device_bytes.max(known_bytes) >> 20;
        self.time > MAX_TIME_PER_MIB.saturating_mul(u32::try_from(mebibytes).unwrap_or(u32::MAX))
    }
}

impl Device {
    /// Returns the device that holds the file or directory with this metadata.
    pub fn of(metadata: &fs::Metadata) -> Self {
        let major = rustix::fs::major(metadata.dev());
        let minor = rustix::fs::minor(metadata.dev());
        Self::with_statistics(format!("/sys/dev/block/{major}:{minor}/stat").into())
    }

    /// Returns the device whose statistics are in the file `statistics`.
    pub fn with_statistics(statistics: PathBuf) -> Self {
        Self { statistics }
    }

    /// Returns the bytes that the device has written so far, or 0 if that is unknown. Does not wait for the device.
    pub fn written_bytes(&self) -> u64 {
        let sectors = sum_columns(&self.statistics, &[SECTORS_WRITTEN]);
        sectors.unwrap_or(0).saturating_mul(SECTOR_BYTES)
    }

    /// Runs a blocking call on this device, and measures it.
    pub fn measure<T>(&self, call: impl FnOnce() -> T) -> (T, DiskWait) {
        self.measure_on_thread(Path::new(THREAD_STATISTICS), call)
    }

    fn measure_on_thread<T>(&self, thread: &Path, call: impl FnOnce() -> T) -> (T, DiskWait) {
        let read_sectors = || sum_columns(&self.statistics, &[SECTORS_READ, SECTORS_WRITTEN]);
        let read_cpu_nanos = || sum_columns(thread, &[0, 1]);

        let (sectors, cpu_nanos) = (read_sectors(), read_cpu_nanos());
        let began = Instant::now();
        let result = call();
        let elapsed = began.elapsed();

        let cpu_time = Duration::from_nanos(increase(cpu_nanos, read_cpu_nanos()));
        let wait = DiskWait {
            time: elapsed.saturating_sub(cpu_time),
            device_bytes: increase(sectors, read_sectors()).saturating_mul(SECTOR_BYTES),
        };
        (result, wait)
    }
}

/// Adds up some columns of a file that has one line of numbers.
fn sum_columns(path: &Path, columns: &[usize]) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let mut sum: u64 = 0;
    for column in columns {
        let number: u64 = text.split_whitespace().nth(*column)?.parse().ok()?;
        sum = sum.saturating_add(number);
    }
    Some(sum)
}

/// Returns by how much a counter has grown, or 0 if it could not be read.
fn increase(before: Option<u64>, after: Option<u64>) -> u64 {
    before
        .zip(after)
        .map_or(0, |(before, after)| after.saturating_sub(before))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_of_other_processes_counts_for_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("stat");
        let device = Device::with_statistics(path.clone());
        // The first call finds no statistics, as on a network share.
        for (read, written, known_bytes, is_slow) in [
            (100_000, 100_000, 1 << 20, true),
            (100_000, 100_000, 8 << 20, false),
            (100_000, 102_048, 1 << 20, true),
            (100_000, 200_000, 1 << 20, false),
            (200_000, 200_000, 1 << 20, false),
        ] {
            let line = format!("   7 0 {read} 3   9 0 {written} 4 0 5 6\n");
            let ((), mut wait) = device.measure(|| fs::write(&path, line).unwrap());
            wait.time = Duration::from_secs(1);
            assert_eq!(wait.is_slow(known_bytes), is_slow, "{read} {written}");
        }
        assert_eq!(device.written_bytes(), 200_000 * 512);
    }

    #[test]
    fn waiting_for_a_cpu_does_not_count_against_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let thread = dir.path().join("schedstat");
        let device = Device::with_statistics(dir.path().join("missing"));
        fs::write(&thread, "5 5 1\n").unwrap();
        for (line, is_slow) in [("5 5 2\n", true), ("5 3600000000000 3\n", false)] {
            let ((), wait) =
                device.measure_on_thread(&thread, || fs::write(&thread, line).unwrap());
            assert_eq!(wait.is_slow(0), is_slow, "{line}");
        }
    }
}
