//! The file `CLOCK`, which carries the trusted time across a restart. Until the machine reboots, its uptime tells how
//! long ago the file was written.

use std::{fs, path::Path, time::Duration};

use glimpse_base::data_dir::{DataDirError, read_checksummed_toml, write_checksummed_toml};
use glimpse_registry::clock::{SavedTime, TrustedClock};
use serde::{Deserialize, Serialize};

const NAME: &str = "CLOCK";

#[derive(Serialize, Deserialize)]
struct ClockFile {
    trusted: SavedTime,
    uptime: Option<Uptime>,
}

#[derive(Serialize, Deserialize)]
struct Uptime {
    boot_id: String,
    seconds: f64,
}

impl Uptime {
    fn read() -> Option<Self> {
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let uptime = fs::read_to_string("/proc/uptime").ok()?;
        Some(Self {
            boot_id: boot_id.trim().to_owned(),
            seconds: uptime.split(' ').next()?.parse().ok()?,
        })
    }

    fn elapsed(self) -> Option<Duration> {
        let now = Self::read().filter(|now| now.boot_id == self.boot_id)?;
        Duration::try_from_secs_f64(now.seconds - self.seconds).ok()
    }
}

/// Makes `clock` continue from the file, if there is one. Blocks.
pub(super) fn load(root: &Path, clock: &TrustedClock) -> Result<(), DataDirError> {
    if let Some(file) = read_checksummed_toml::<ClockFile>(root, NAME)? {
        clock.resume(file.trusted, file.uptime.and_then(Uptime::elapsed));
    }
    Ok(())
}

/// Writes the file, if `clock` has a trusted time. Blocks.
pub(super) fn save(root: &Path, clock: &TrustedClock) -> Result<(), DataDirError> {
    let Some(trusted) = clock.save() else {
        return Ok(());
    };
    let uptime = Uptime::read();
    write_checksummed_toml(root, NAME, &ClockFile { trusted, uptime })
}

#[cfg(test)]
mod tests {
    use glimpse_registry::clock::Reading;

    use super::*;

    #[test]
    fn clock_file_of_an_earlier_boot_keeps_its_gaps() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("CLOCK");
        fs::write(&path, include_str!("../../fixtures/clock-1/CLOCK")).unwrap();
        let clock = TrustedClock::new(
            std::sync::Arc::new(glimpse_base::clock::SystemClock::default()),
            false,
        );
        load(temp.path(), &clock).unwrap();
        assert!(!clock.is_set());

        let later = Duration::from_secs(1_900_000_000);
        clock.compare(&[Reading::new(later, Some(later))], 5);
        save(temp.path(), &clock).unwrap();
        let text = fs::read_to_string(path).unwrap();
        let gaps =
            "gaps = [[1700000000000000, 1700000060000000], [1800000000000000, 1900000000000000]]";
        assert!(text.contains(gaps), "{text}");
    }
}
