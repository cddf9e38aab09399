//! What all workers have in common: the `Worker` trait, the runner that drives it, and helpers for rate limits,
//! retries, leases, schedules and status. Nothing here depends on a particular worker.

pub(crate) mod breaks;
pub(crate) mod checkpoint;
pub(crate) mod duty;
pub(crate) mod findings;
pub mod notes;
pub(crate) mod pace;
pub(crate) mod retries;
pub(crate) mod runner;
pub(crate) mod status;
pub(crate) mod timetable;
pub(crate) mod worker;
