//! What all workers have in common: the `Worker` trait, the runner that drives it, and helpers for rate limits,
//! retries, leases, schedules and status. Nothing here depends on a particular worker.

pub(crate) mod checkpoint;
pub(crate) mod confirmation;
pub(crate) mod cpu_throttle;
pub(crate) mod findings;
pub(crate) mod handover;
pub(crate) mod member_faults;
pub mod notes;
pub(crate) mod pass_schedule;
pub(crate) mod rate_limit;
pub(crate) mod retries;
pub(crate) mod runner;
pub(crate) mod singleton_lease;
pub(crate) mod status;
pub(crate) mod worker;
