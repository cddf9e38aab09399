//! Enforces a minimum transfer rate on clients and remote sources, so that a slow sender cannot hold a permit forever,
//! and says how much longer a timeout lasts for more data.

use std::time::Duration;

/// The slowest rate, in bytes per second, at which work on a large image is expected to proceed.
const SLOWEST_EXPECTED_RATE: u64 = 4 << 20;

/// Returns the time that a default timeout adds for reading, writing or converting `bytes`.
pub fn time_allowed_for(bytes: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / SLOWEST_EXPECTED_RATE as f64)
}

/// The bytes received from a sender and the time spent waiting for them. Time spent on anything else does not count
/// against the sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MinRateMeter {
    /// The number of bytes received.
    pub bytes: u64,
    /// The time spent waiting for the sender.
    pub time: Duration,
}

impl MinRateMeter {
    /// Records that `bytes` arrived after a wait of `waited`. Each time the waits add up to `window`, checks the
    /// average rate, and fails with the measured totals if it is below `min_rate` bytes per second.
    pub fn add(
        &mut self,
        waited: Duration,
        bytes: usize,
        window: Duration,
        min_rate: u64,
    ) -> Result<(), Self> {
        self.bytes = self.bytes.saturating_add(bytes as u64);
        self.time = self.time.saturating_add(waited);
        if self.time < window {
            return Ok(());
        }
        let measured = std::mem::take(self);
        if u128::from(measured.bytes) * 1000 < u128::from(min_rate) * measured.time.as_millis() {
            Err(measured)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_transfer_rate_ignores_earlier_burst() {
        let window = Duration::from_secs(10);
        let wait = Duration::from_secs(6);
        let mut meter = MinRateMeter::default();
        assert_eq!(meter.add(wait, 1_000_000, window, 100), Ok(()));
        assert_eq!(meter.add(wait, 0, window, 100), Ok(()));
        assert_eq!(meter.add(wait, 1199, window, 100), Ok(()));
        let measured = MinRateMeter {
            bytes: 1199,
            time: wait * 2,
        };
        assert_eq!(meter.add(wait, 0, window, 100), Err(measured));
        // A minimum of 0 accepts any rate.
        assert_eq!(meter.add(wait * 2, 0, window, 0), Ok(()));
    }
}
