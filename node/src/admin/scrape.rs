//! Copies the counters of a node's components into the metrics when `/metrics` is requested.

use std::sync::{Arc, atomic::Ordering};

use glimpse_auth::tokens::TokenValidator;
use glimpse_data::stores::named::Stores;
use glimpse_host::{
    clock::clock_lag,
    metrics::{BuildLabel, CallLabels, Metrics, MetricsSource, StoreLabel, WorkerLabels, millis},
};
use glimpse_registry::{Registry, task::TaskKind};
use glimpse_workers::{WorkerControl, framework::notes};
use parking_lot::Mutex;

use crate::app::App;

/// The most pending deletions that a scrape counts. A larger backlog is reported as this value.
const MAX_PENDING: usize = 10_000;

/// Held during a scrape. A scrape removes the series of all peers and adds those of the current ones, and another
/// scrape must not see the gap.
pub(super) static SCRAPING: Mutex<()> = Mutex::new(());

impl MetricsSource for App {
    fn report(&self, metrics: &Metrics) {
        let data = &self.data.counters;
        let syncs = self.registry.syncs();
        let now = self.registry.clock();
        let unsaved = self.data.cached.unsaved_since().unwrap_or(now);
        let seconds = now.since(unsaved).as_secs();
        metrics.cache_unsaved_reads_age.set(seconds.cast_signed());

        for (counter, value) in [
            (&metrics.cache_from_nodes, data.bytes_from_nodes.get()),
            (&metrics.cache_to_nodes, data.bytes_to_nodes.get()),
            (&metrics.upload_finished, data.uploads_finished.get()),
            (&metrics.upload_failed, data.uploads_failed.get()),
            (&metrics.upload_bytes, data.upload_bytes.get()),
            (&metrics.download_begun, data.downloads.get()),
            (&metrics.download_bytes, data.download_bytes.get()),
            (&metrics.download_broken, data.downloads_broken.get()),
            (&metrics.download_left, data.downloads_left.get()),
            (&metrics.reaper_objects, data.objects_reaped.get()),
            (&metrics.reaper_uploads, data.uploads_reaped.get()),
            (&metrics.reaper_orphans, data.orphans_reaped.get()),
            (&metrics.reaper_manifests, data.manifests_reaped.get()),
            (&metrics.http_refused_memory, self.memory.refused()),
            (&metrics.registry_syncs, syncs.count()),
            (&metrics.registry_sync_time, millis(syncs.total())),
        ] {
            counter.inner().store(value, Ordering::Relaxed);
        }

        let faults = self.faults().list();
        for kind in glimpse_host::faults::FaultKind::ALL {
            let count = faults.iter().filter(|fault| fault.kind == *kind).count();
            let label = vec![("kind", kind.label().to_owned())];
            metrics.node_faults.get_or_create(&label).set(count as i64);
        }

        let status = self.registry.status();
        let own = self.registry.node();
        let mut members = status.members.iter();
        let votes = members.any(|member| member.raft_id == own && member.votes);
        let view = self.registry.read_local();
        let images = view.image_count();
        let pending = view
            .pending_deletes(0, MAX_PENDING)
            .map_or(0, |pending| pending.len() as u64);
        let open = view.open_tasks().unwrap_or_default();
        let oldest = open.first().map_or(now, |task| task.created_at);
        drop(view);
        let kinds = [TaskKind::Import, TaskKind::LocationImport];
        let running: usize = kinds.map(|kind| self.data.jobs.running(kind)).iter().sum();
        let tokens = self
            .auth
            .tokens()
            .map_or(0, TokenValidator::cached_token_count);
        let uploads = self.upload_slots.running();
        let downloads = self.download_slots.running();
        let torn_writes = self.torn_writes().map_or(0, |files| files.len() as u64);
        let clock_behind = clock_lag(&self.registry).as_secs();
        for (gauge, value) in [
            (&metrics.http_held, self.memory.held()),
            (&metrics.auth_cached_tokens, tokens as u64),
            (&metrics.upload_transfers, uploads as u64),
            (&metrics.upload_open, self.staging.parts.count() as u64),
            (&metrics.download_transfers, downloads as u64),
            (&metrics.task_running, running as u64),
            (&metrics.task_oldest, now.since(oldest).as_secs()),
            (&metrics.registry_term, status.term),
            (&metrics.registry_leader, u64::from(status.leads)),
            (&metrics.registry_committed, status.committed),
            (&metrics.registry_applied, status.applied),
            (&metrics.registry_durable, status.durable),
            (&metrics.registry_first, status.first),
            (&metrics.registry_voter, u64::from(votes)),
            (&metrics.registry_waiting, status.waiting as u64),
            (&metrics.registry_snapshots, status.snapshots as u64),
            (&metrics.registry_slowest_sync, millis(syncs.slowest())),
            (&metrics.registry_clock_behind, clock_behind),
            (&metrics.registry_torn_writes, torn_writes),
            (&metrics.registry_images, images),
            (&metrics.reaper_pending_deletes, pending),
        ] {
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }

        let expiry = self
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.certificate_expiry());
        metrics
            .cluster_certificate_expiry
            .set(expiry.unwrap_or(0).cast_signed());

        if let Ok(seconds) = super::catalog::longest_sync_age(&self.registry) {
            metrics.catalog_sync_age.set(seconds);
        }

        metrics.observe_cache(&self.cache);
        metrics.observe_process(&self.overload);
        metrics.set_waiting_transfers(
            self.upload_slots.waiting(),
            self.download_slots.waiting(),
            self.data.overload_queue.waiting(),
        );
        update_store_metrics(metrics, &self.stores);
        super::cluster::update_cluster_metrics(self);
        glimpse_workers::notifier::observe_backlog(self);

        let label = BuildLabel {
            version: glimpse_host::build::VERSION,
            name: self.config.node.name.clone(),
            raft_id: own,
        };
        metrics.node_build.get_or_create(&label).set(1);
    }
}

fn update_store_metrics(metrics: &Metrics, stores: &Stores) {
    for (name, named) in &stores.by_name {
        let label = StoreLabel {
            store: name.clone(),
        };
        let (permits, taken) = named.reads.usage();
        for (family, value) in [
            (&metrics.store_read_places, permits),
            (&metrics.store_reads, taken),
        ] {
            let value = i64::try_from(value).unwrap_or(i64::MAX);
            family.get_or_create(&label).set(value);
        }
        if named.store.capabilities().one_server {
            let is_up = named.health.check().is_ok();
            metrics.store_up.get_or_create(&label).set(is_up.into());
        }
        for (operation, reading) in named.meter.readings() {
            let store = name.clone();
            let labels = CallLabels { store, operation };
            for (family, value) in [
                (&metrics.store_calls, reading.calls),
                (&metrics.store_failures, reading.failures),
                (&metrics.store_bytes, reading.bytes),
            ] {
                let counter = family.get_or_create(&labels);
                counter.inner().store(value, Ordering::Relaxed);
            }
            let seconds = reading.time.as_secs_f64().to_bits();
            let counter = metrics.store_seconds.get_or_create(&labels);
            counter.inner().store(seconds, Ordering::Relaxed);
        }
    }
}

pub(super) fn update_worker_metrics(
    metrics: &Metrics,
    workers: &[Arc<WorkerControl>],
    registry: &Registry,
) {
    for worker in workers {
        let labels = WorkerLabels {
            worker: worker.name,
            store: worker.store.clone().unwrap_or_default(),
        };
        let status = worker.status();
        let report = &status.report;
        for (family, value) in [
            (&metrics.worker_steps, status.steps),
            (&metrics.worker_failures, status.failures),
            (&metrics.worker_bytes, status.done.bytes),
            (&metrics.worker_items, status.done.items),
            (&metrics.worker_passes, report.passes),
            (&metrics.worker_found, report.found),
            (&metrics.worker_healed, report.healed),
        ] {
            let counter = family.get_or_create(&labels);
            counter.inner().store(value, Ordering::Relaxed);
        }

        let awaits_confirmation = worker.status.lock().activity
            == glimpse_workers::Activity::Paused
            && glimpse_registry::restoring::is_unconfirmed(registry);
        let is_paused = awaits_confirmation || notes::is_paused(registry, worker.name);
        let is_dry = notes::settings(registry, worker.name).dry_run;
        let age = report.backlog_age(registry.clock());
        let last_pass = report.last_pass.unwrap_or_default();
        if worker.name == glimpse_workers::snapshotter::NAME {
            let seconds = registry.clock().since(last_pass).as_secs();
            metrics.snapshot_age.set(seconds.cast_signed());
        }

        for (family, value) in [
            (&metrics.worker_backlog, report.backlog),
            (&metrics.worker_backlog_age, age.as_secs()),
            (&metrics.worker_quarantined, report.quarantined),
            (&metrics.worker_last_pass, last_pass.0 / 1_000_000),
            (&metrics.worker_dry_run, is_dry.into()),
            (&metrics.worker_paused, is_paused.into()),
        ] {
            let gauge = family.get_or_create(&labels);
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
    }
}
