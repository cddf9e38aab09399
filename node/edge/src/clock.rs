//! The edge's wall clock.

use glimpse_host::clock::SystemClock;
use glimpse_registry::image::Timestamp;
use glimpse_replication::Clock as _;

/// Returns the wall-clock time. Only time windows and the age of saved state depend on it.
pub(crate) fn now() -> Timestamp {
    Timestamp(SystemClock::default().wall().as_micros() as u64)
}
