//! Warns when the wall clock falls behind the registry's timestamps.

use std::time::Duration;

use glimpse_base::Timestamp;
use glimpse_registry::Registry;

/// How often the registry's time is compared with the clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The node warns if its clock is this far behind the registry's latest timestamp. Normal clock adjustments and the
/// skew between nodes are smaller.
const MAX_CLOCK_LAG: Duration = Duration::from_secs(60);

/// Returns how far the wall clock is behind the latest timestamp in the replicated log. Timestamps never go backwards,
/// so all image changes get the same timestamp until the clock catches up.
pub(crate) fn clock_lag(registry: &Registry) -> Duration {
    clock_lag_behind_log_timestamp(registry.time(), registry.clock())
}

fn clock_lag_behind_log_timestamp(log: Timestamp, clock: Timestamp) -> Duration {
    log.since(clock)
}

/// Periodically logs a warning while the clock is more than a minute behind the registry.
pub(crate) async fn watch(registry: Registry) {
    let mut interval = tokio::time::interval(CHECK_INTERVAL);
    loop {
        interval.tick().await;
        let behind = clock_lag(&registry);
        if behind > MAX_CLOCK_LAG {
            tracing::warn!(
                seconds = behind.as_secs(),
                "the clock is behind the registry's latest timestamp, so it is wrong now or was ahead earlier; \
                 created_at and updated_at do not advance until it catches up; check time synchronization"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_zero_unless_clock_is_behind() {
        let minute = Timestamp(60_000_000);
        assert_eq!(
            clock_lag_behind_log_timestamp(minute, Timestamp(0)),
            Duration::from_secs(60)
        );
        assert_eq!(
            clock_lag_behind_log_timestamp(minute, minute),
            Duration::ZERO
        );
        assert_eq!(
            clock_lag_behind_log_timestamp(Timestamp(0), minute),
            Duration::ZERO
        );
    }
}
