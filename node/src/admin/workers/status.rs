//! Collects a worker's status and settings for `/workers` and the console.

use glimpse_base::{Timestamp, timestamp};
use glimpse_protocol::reports::operations::{WorkDone, WorkerProgress, WorkerStatus};
use glimpse_registry::Registry;
use glimpse_workers::{Report, Work, WorkerControl, framework::notes};
use serde_json::json;

pub(in crate::admin) fn collect(registry: &Registry, worker: &WorkerControl) -> WorkerStatus {
    let now = registry.clock();
    let status = worker.status();
    let activity = json!(status.activity);
    let settings = notes::settings(registry, worker.name);
    let pace = worker.pace.with(&settings);

    WorkerStatus {
        name: worker.name.to_owned(),
        description: description(worker.name).map(str::to_owned),
        store: worker.store.clone(),
        activity: activity.as_str().unwrap_or_default().to_owned(),
        paused: notes::is_paused(registry, worker.name),
        can_pause: worker.can_pause,
        dry_run: settings.dry_run,
        steps: status.steps,
        failures: status.failures,
        failures_in_a_row: status.failures_in_a_row,
        last_error: status.last_error,
        done: work_done(status.done),
        per_second: work_done(status.per_second),
        pace: json!(pace),
        configured_pace: json!(worker.pace),
        window_opens: pace.window.opens(now).map(timestamp::text),
        report: progress(status.report, now),
    }
}

fn work_done(Work { bytes, items }: Work) -> WorkDone {
    WorkDone { bytes, items }
}

fn progress(report: Report, now: Timestamp) -> WorkerProgress {
    let backlog_age_seconds = report.backlog_age(now).as_secs();
    WorkerProgress {
        passes: report.passes,
        last_pass: report.last_pass.map(timestamp::text),
        next_pass: report.next_pass.map(timestamp::text),
        cursor: report.cursor,
        found: report.found,
        healed: report.healed,
        backlog: report.backlog,
        backlog_since: report.backlog_since.map(timestamp::text),
        backlog_age_seconds,
        quarantined: report.quarantined,
        findings: Some(report.findings),
        details: report.details,
    }
}

fn description(worker: &str) -> Option<&'static str> {
    Some(match worker {
        "cache-auditor" => "Verifies cached chunks and drops corrupt ones.",
        "cleaner" => "Cleans and prunes the cache on a schedule.",
        "importer" => "Starts imports, and removes staged data and finished tasks.",
        "notifier" => "Delivers notifications.",
        "policy" => "Reloads the policy when its files change.",
        "prefetcher" => "Fetches queued and pinned images into the cache.",
        "presence" => "Sends heartbeats for this node and its disks.",
        "purger" => "Deletes the encryption keys of deleted images, and can free their IDs.",
        "raw-copier" => "Audits, evicts and removes the raw copies of qcow2 images in Ceph.",
        "reaper" => "Deletes the data of deleted images, abandoned uploads and orphans.",
        "registry-auditor" => "Checks the registry, and repairs indexes and counters.",
        "replicator" => "Rebuilds missing and defective copies, and applies placement rules.",
        "sharer" => "Maintains the ACLs of multi-tenant Swift.",
        "site-replicator" => "Replicates images to another site.",
        "snapshotter" => "Saves snapshots of the registry on a schedule.",
        "store-auditor" => "Verifies every byte of the stored copies.",
        "store-scanner" => "Verifies the size of the stored copies.",
        "updater" => "Adds missing hashes, manifests and store IDs to records.",
        _ => return None,
    })
}
