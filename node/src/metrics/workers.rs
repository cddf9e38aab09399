//! Per-worker metrics.

use std::sync::{Arc, atomic::Ordering};

use glimpse_registry::Registry;
use prometheus_client::encoding::EncodeLabelSet;

use super::Metrics;
use crate::workers::{Control, notes};

/// The labels of per-worker metrics.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct WorkerLabels {
    worker: &'static str,
    /// The store's name for a per-store worker, and empty otherwise.
    store: String,
}

impl Metrics {
    pub(crate) fn observe_workers(&self, workers: &[Arc<Control>], registry: &Registry) {
        for worker in workers {
            let labels = WorkerLabels {
                worker: worker.name,
                store: worker.store.clone().unwrap_or_default(),
            };
            let status = worker.status();
            let report = &status.report;
            for (family, value) in [
                (&self.worker_steps, status.steps),
                (&self.worker_failures, status.failures),
                (&self.worker_bytes, status.done.bytes),
                (&self.worker_items, status.done.items),
                (&self.worker_passes, report.passes),
                (&self.worker_found, report.found),
                (&self.worker_healed, report.healed),
            ] {
                let counter = family.get_or_create(&labels);
                counter.inner().store(value, Ordering::Relaxed);
            }
            let is_paused = notes::is_paused(registry, worker.name);
            let is_dry = notes::settings(registry, worker.name).dry_run;
            let age = report.backlog_age(registry.clock());
            let last_pass = report.last_pass.unwrap_or_default();
            for (family, value) in [
                (&self.worker_backlog, report.backlog),
                (&self.worker_backlog_age, age.as_secs()),
                (&self.worker_quarantined, report.quarantined),
                (&self.worker_last_pass, last_pass.0 / 1_000_000),
                (&self.worker_dry_run, is_dry.into()),
                (&self.worker_paused, is_paused.into()),
            ] {
                let gauge = family.get_or_create(&labels);
                gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
            }
        }
    }
}
