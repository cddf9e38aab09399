//! Background workers: the trait they implement, the runner that drives them, and one module per worker.
//!
//! A worker does a bounded piece of work in each step and reports the outcome. The runner provides what all workers
//! need: rate limits, retries with backoff, pausing, status and shutdown. A step is cancelled only if its worker allows
//! that. Decisions that could lose data are made by pure functions (`decide.rs`).
//!
//! `framework` holds the [`Worker`] trait, the runner and the helpers that any worker may use. `copies` holds what the
//! workers that maintain stored copies share. [`spawn_all`] starts all workers, and [`jobs`] carries out imports.

mod breaks;
pub mod cache_auditor;
mod checkpoint;
pub mod cleaner;
mod compat;
pub mod draining;
pub(crate) mod duty;
mod findings;
pub mod holdings;
pub mod importer;
pub mod jobs;
mod look;
pub(crate) mod machine;
pub mod notes;
mod pace;
pub mod policy;
pub mod prefetcher;
pub mod purger;
pub mod reaper;
pub mod registry_auditor;
pub mod replicator;
mod retries;
pub mod roster;
mod runner;
pub mod sharer;
#[cfg(test)]
mod simulation;
pub mod site_replicator;
mod spawn;
mod status;
pub mod store_auditor;
mod timetable;
pub mod updater;
pub(crate) mod wants;
mod worker;

pub use self::{
    findings::{Finding, Report},
    notes::Settings,
    pace::{Pace, Work},
    retries::Retries,
    spawn::{WorkersHandle, leave, spawn_all},
    status::{Activity, Control, Status},
    worker::{Progress, StepError, Worker},
};
