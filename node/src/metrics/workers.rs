//! What is told of each worker.

use std::sync::{Arc, atomic::Ordering};

use glimpse_registry::Registry;
use prometheus_client::encoding::EncodeLabelSet;

use super::Metrics;
use crate::workers::{Control, notes};

/// Labels of what is told of each worker.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct WorkerLabels {
    worker: &'static str,
    /// Empty unless it sees to one store alone.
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
            for (family, value) in [
                (&self.worker_steps, status.steps),
                (&self.worker_failures, status.failures),
            ] {
                let counter = family.get_or_create(&labels);
                counter.inner().store(value, Ordering::Relaxed);
            }
            let is_paused = notes::is_paused(registry, worker.name);
            self.worker_paused
                .get_or_create(&labels)
                .set(is_paused.into());
        }
    }
}
