//! The edge's wall clock.

use glimpse_base::{
    Timestamp,
    clock::{Clock as _, SystemClock},
};

/// Returns the wall-clock time. The edge uses it only for configured times of day and for the age of saved state.
pub fn now() -> Timestamp {
    Timestamp(SystemClock::default().wall().as_micros() as u64)
}

/// Returns the wall-clock time in Unix seconds.
pub fn unix_seconds() -> u64 {
    now().0 / 1_000_000
}
