//! Background workers: the trait they implement, the runner that drives them, and one module per worker.
//!
//! A worker does a bounded piece of work in each step and reports the outcome. The runner provides what all workers
//! need: rate limits, retries with backoff, pausing, status and shutdown. A step is cancelled only if its worker allows
//! that, or if it outlasts the shutdown's deadline. Decisions that could lose data are made by pure functions
//! (`decide.rs`).
//!
//! `framework` holds the [`Worker`] trait, the runner and the helpers that any worker may use. `copies` holds what the
//! workers that maintain stored copies share. [`spawn_all`] starts all workers, and [`jobs`] carries out imports.

mod abandoned_imports;
pub(crate) mod cache_auditor;
pub mod cleaner;
pub mod copies;
pub mod framework;
pub mod importer;
pub mod jobs;
pub mod metrics;
pub mod notifier;
pub mod policy;
pub mod prefetcher;
pub mod purger;
pub mod raw_copier;
pub mod reaper;
pub mod records;
pub mod registry_auditor;
pub mod replicator;
pub mod sharer;
#[cfg(test)]
mod simulation;
pub mod site_replicator;
pub mod snapshotter;
mod spawn;
pub mod store_auditor;
#[cfg(test)]
mod tests;
mod unattended;
pub mod updater;

pub use glimpse_base::Finding;

pub use self::unattended::diagnose_unattended_work;
pub use self::{
    framework::{
        findings::Report,
        member_faults::has_other_node_lease,
        notes::Settings,
        rate_limit::{RateLimit, Work},
        retries::RetryTable,
        status::{Activity, Status, WorkerControl},
        worker::{Progress, StepError, Worker},
    },
    spawn::{WorkersHandle, release_leases, spawn_all},
};
