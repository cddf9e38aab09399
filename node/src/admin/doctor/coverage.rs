//! Says what a check could not examine, so that "OK" never stands for "unknown".

use glimpse_workers::{
    Finding, Worker as _, framework::notes, purger::Purger, snapshotter,
    store_auditor::StoreAuditor, updater::Updater,
};

use crate::admin::Admin;

/// Returns a problem for each store that `check` must skip because the store is unavailable.
pub(super) fn unavailable_store_findings(admin: &Admin, check: &str) -> Vec<Finding> {
    if !matches!(check, "objects" | "orphans") {
        return Vec::new();
    }
    let remedy = "make the store available, and run this check again";
    let skipped = admin.app.stores.by_name.iter().filter_map(|(name, named)| {
        let problem = format!("was not checked: {}", named.health.check().err()?);
        Some(Finding::new(format!("store {name}"), problem, remedy))
    });
    skipped.collect()
}

/// Returns the warnings that `check` gives if it has found no problem.
pub(super) fn incomplete_check_warnings(admin: &Admin, check: &str) -> Vec<Finding> {
    match check {
        "snapshots" => Vec::from_iter(missing_snapshot_finding(admin)),
        "audit" => {
            let name = StoreAuditor::NAME;
            let problem = "has not finished a pass, so it is unknown whether the data is intact";
            Vec::from_iter(paused_worker_finding(admin, name).or_else(|| {
                let warning = warn_if_worker_never_finished(admin, name, problem)?;
                if is_first_audit_on_schedule(admin) {
                    None
                } else {
                    Some(warning)
                }
            }))
        }
        "upkeep" => [Updater::NAME, Purger::NAME]
            .into_iter()
            .filter_map(|name| paused_worker_finding(admin, name))
            .collect(),
        "objects" | "orphans" => unreachable_node_findings(admin),
        _ => Vec::new(),
    }
}

/// Returns true until the first audit is overdue. It begins one interval after the oldest image was created, and has
/// another interval to finish.
fn is_first_audit_on_schedule(admin: &Admin) -> bool {
    let registry = &admin.app.registry;
    let interval = admin.app.config.workers.store_auditor.interval;
    let Ok(oldest) = registry.read_local().images_from(0, 1) else {
        return false;
    };
    let age = oldest
        .first()
        .map(|image| registry.clock().since(image.created_at));
    age.unwrap_or_default() < interval.saturating_mul(2)
}

fn missing_snapshot_finding(admin: &Admin) -> Option<Finding> {
    let config = &admin.app.config;
    if config.workers.snapshotter.is_enabled() {
        return warn_if_worker_never_finished(admin, snapshotter::NAME, "knows of no snapshot yet");
    }
    Some(Finding::new(
        "workers.snapshotter.schedule",
        "is not set, so it is unknown whether the metadata has a backup",
        "schedule snapshots, unless you back up in another way (docs/backup.md)",
    ))
}

fn warn_if_worker_never_finished(admin: &Admin, name: &str, problem: &str) -> Option<Finding> {
    let mut workers = admin.workers.iter().filter(|worker| worker.name == name);
    let has_passed = workers.any(|worker| worker.status().report.last_pass.is_some());
    let remedy = format!("glimpse worker run {name}");
    (!has_passed).then(|| Finding::new(format!("worker {name}"), problem, remedy))
}

fn paused_worker_finding(admin: &Admin, name: &str) -> Option<Finding> {
    let problem = "is paused, so its results may be out of date";
    let remedy = format!("glimpse worker resume {name}");
    notes::is_paused(&admin.app.registry, name)
        .then(|| Finding::new(format!("worker {name}"), problem, remedy))
}

fn unreachable_node_findings(admin: &Admin) -> Vec<Finding> {
    let problem = "is unreachable, so the state of its objects is unknown";
    let remedy = "bring the node back, and run this check on it";
    let names = admin
        .app
        .cluster
        .iter()
        .flat_map(|cluster| cluster.unreachable_peers());
    names
        .map(|name| Finding::new(format!("node {name}"), problem, remedy))
        .collect()
}
