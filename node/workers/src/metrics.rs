//! The metrics of the workers and of the tasks that they run.

use std::sync::Arc;

use glimpse_base::metrics::{Counter, Family, Gauge, OutcomeLabel, set_counter, set_gauge};
use glimpse_data::services::Services;
use glimpse_registry::{Registry, restoring, task::TaskKind};
use prometheus_client::encoding::EncodeLabelSet;

use crate::{Activity, WorkerControl, framework::notes, notifier, snapshotter};

/// The most pending deletions that a scrape counts. A larger backlog is reported as this value.
const MAX_PENDING: usize = 10_000;

glimpse_base::metrics! {
    /// The metrics of a node's workers.
    pub struct WorkerMetrics {
        worker_steps: Family<WorkerLabels, Counter> = "worker_steps_total",
            "Successful steps of a worker";
        worker_failures: Family<WorkerLabels, Counter> = "worker_failures_total",
            "Failed steps of a worker";
        worker_bytes: Family<WorkerLabels, Counter> = "worker_bytes_total",
            "Bytes that a worker has read or moved";
        worker_items: Family<WorkerLabels, Counter> = "worker_items_total",
            "Items that a worker has processed";
        worker_passes: Family<WorkerLabels, Counter> = "worker_passes_total",
            "Passes that a worker has completed";
        worker_found: Family<WorkerLabels, Counter> = "worker_found_total",
            "Problems and work items that a worker has found";
        worker_healed: Family<WorkerLabels, Counter> = "worker_healed_total",
            "Findings that a worker has resolved";
        worker_backlog: Family<WorkerLabels, Gauge> = "worker_backlog_items",
            "Items waiting for a worker";
        worker_backlog_age: Family<WorkerLabels, Gauge> = "worker_backlog_age_seconds",
            "How long the oldest item in a worker's backlog has waited";
        worker_quarantined: Family<WorkerLabels, Gauge> = "worker_quarantined_items",
            "Items that have failed workers.quarantine_after times in a row";
        worker_last_pass: Family<WorkerLabels, Gauge> = "worker_last_pass_timestamp_seconds",
            "Time at which a worker's last pass ended, in seconds since the Unix epoch, or 0 if none has";
        worker_dry_run: Family<WorkerLabels, Gauge> = "worker_dry_run",
            "1 if an operator has put the worker in dry-run mode";
        worker_paused: Family<WorkerLabels, Gauge> = "worker_paused",
            "1 if an operator has paused the worker";

        task_running: Gauge = "task_running",
            "Tasks running on this node";
        task_ended: Family<OutcomeLabel, Counter> = "task_ended_total",
            "Tasks that ended on this node, by outcome: success, failure or cancelled",
            zero: ["success", "failure", "cancelled"].map(|outcome| OutcomeLabel { outcome });
        task_bytes: Counter = "task_bytes_total",
            "Bytes of image data that tasks wrote to staging and to stores";
        task_oldest: Gauge = "task_oldest_seconds",
            "Age of the oldest unfinished task, or 0 if there is none";

        reaper_pending_deletes: Gauge = "reaper_pending_deletes",
            "Deleted images and failed uploads whose data is waiting for deletion. The count is capped at 10000";
        reaper_uploads: Counter = "reaper_uploads_total",
            "Uploads that were rolled back because their process had died";
        reaper_orphans: Counter = "reaper_orphans_total",
            "Orphans (objects that belong to no image) that the reaper removed from stores";
        reaper_manifests: Counter = "reaper_manifests_total",
            "Manifests removed because no image refers to them any more";

        audit_bytes: Counter = "audit_bytes_total",
            "Bytes that the store auditor has read";
        audit_suspected: Gauge = "audit_suspected_copies",
            "Stored copies that failed one check and are waiting for their recheck";
        audit_defective: Gauge = "audit_defective_copies",
            "Stored copies that a recheck confirmed as missing, of the wrong size, corrupt or unreadable";
        audit_unchecked: Gauge = "audit_unchecked_copies",
            "Copies that the last scrub pass skipped because their store stayed unavailable or is not configured";
        audit_last_pass: Gauge = "audit_last_pass_timestamp_seconds",
            "Time at which this node's last scrub pass ended, in seconds since the Unix epoch, or 0 if none has";

        images_lost: Gauge = "images_lost",
            "Images whose copies are all defective or on removed nodes";
        images_unavailable: Gauge = "images_unavailable",
            "Images that this node cannot download now, unless they are cached: each copy is defective, on an \
             unreachable node, or in a store that is unavailable or not configured";
        images_short: Gauge = "images_short_of_copies",
            "Images that have fewer healthy copies than required, excluding lost images";
        images_short_reachable: Gauge = "images_short_of_reachable_copies",
            "Images that have fewer healthy copies than required on the nodes that are reachable now, excluding lost \
             images. Unlike images_short_of_copies, it does not wait for workers.node_down_timeout";
        images_with_one_copy: Gauge = "images_with_one_copy",
            "Images that exist only on the disk of one node, in a cluster of several nodes";

        notifications_backlog: Family<DestinationLabel, Gauge> = "notifications_backlog",
            "Events that wait for delivery to a destination. Every node reports the same value";
        notifications_backlog_age: Family<DestinationLabel, Gauge> = "notifications_backlog_age_seconds",
            "Age of the oldest event that waits for delivery to a destination. Every node reports the same value";
        notifications_dropped: Family<DestinationLabel, Counter> = "notifications_dropped_total",
            "Events that a destination will never get because the backlog was full. Every node reports the same \
             value";
        notifications_oversized: Family<DestinationLabel, Counter> = "notifications_oversized_total",
            "Events that this node has dropped because a destination refused their size";
        notifications_sent: Family<DestinationLabel, Counter> = "notifications_sent_total",
            "Events that this node has delivered to a destination";
        notifications_failures: Family<DestinationLabel, Counter> = "notifications_failures_total",
            "Failed attempts of this node to deliver events to a destination";

        cache_prefetched_images: Counter = "cache_prefetched_images_total",
            "Prefetched images that are now in the cache or on one of this node's disks";
        cache_prefetch_failures: Counter = "cache_prefetch_failures_total",
            "Images whose prefetch was abandoned";
        snapshot_age: Gauge = "snapshot_age_seconds",
            "Age of the newest scheduled snapshot that this node has verified. It is 0 if no snapshots are \
             scheduled, and the time since the Unix epoch if there is none yet";
    }
}

/// The labels of per-worker metrics.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct WorkerLabels {
    /// The name of the worker.
    pub worker: &'static str,
    /// The store's name for a per-store worker, and empty otherwise.
    pub store: String,
}

/// The label of metrics about notifications.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DestinationLabel {
    /// `amqp`, or the name of a webhook.
    pub destination: String,
}

impl WorkerMetrics {
    /// Reads the status of the workers and the work that waits for them, for a scrape. Blocks.
    pub fn observe(&self, services: &Services, workers: &[Arc<WorkerControl>]) {
        let registry = &services.registry;
        for worker in workers {
            self.observe_worker(worker, registry);
        }
        notifier::observe_backlog(services);

        let kinds = [TaskKind::Import, TaskKind::LocationImport];
        let running = kinds.map(|kind| services.data.workers.imports.running(kind));
        set_gauge(&self.task_running, running.iter().sum::<usize>());

        let now = registry.clock();
        let view = registry.read_local();
        let open = view.open_tasks().unwrap_or_default();
        let oldest = open.first().map_or(now, |task| task.created_at);
        set_gauge(&self.task_oldest, now.since(oldest).as_secs());
        let pending = view
            .pending_deletes(0, MAX_PENDING)
            .map_or(0, |pending| pending.len());
        set_gauge(&self.reaper_pending_deletes, pending);
    }

    fn observe_worker(&self, worker: &WorkerControl, registry: &Registry) {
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
            set_counter(&family.get_or_create(&labels), value);
        }

        let awaits_confirmation = worker.status.lock().activity == Activity::Paused
            && restoring::is_unconfirmed(registry);
        let is_paused = awaits_confirmation || notes::is_paused(registry, worker.name);
        let is_dry = notes::settings(registry, worker.name).dry_run;
        let age = report.backlog_age(registry.clock());
        let last_pass = report.last_pass.unwrap_or_default();
        if worker.name == snapshotter::NAME {
            set_gauge(
                &self.snapshot_age,
                registry.clock().since(last_pass).as_secs(),
            );
        }
        for (family, value) in [
            (&self.worker_backlog, report.backlog),
            (&self.worker_backlog_age, age.as_secs()),
            (&self.worker_quarantined, report.quarantined),
            (&self.worker_last_pass, last_pass.0 / 1_000_000),
            (&self.worker_dry_run, is_dry.into()),
            (&self.worker_paused, is_paused.into()),
        ] {
            set_gauge(&family.get_or_create(&labels), value);
        }
    }

    /// Counts a finished task with the given outcome.
    pub(crate) fn count_task(&self, outcome: &'static str) {
        self.task_ended
            .get_or_create(&OutcomeLabel { outcome })
            .inc();
    }
}
