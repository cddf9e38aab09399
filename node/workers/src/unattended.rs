//! Finds work that is due, but that no member is doing. It reads only the registry, so every member finds the same.

use glimpse_data::services::Services;
use glimpse_registry::{Error, task::Task};

use crate::{Finding, Report, Worker as _, framework::notes, importer::Importer, reaper::Reaper};

const REMEDY: &str =
    "run `glimpse doctor node workers` on each node, and repair the faults that it names";

/// Reports the imports, abandoned uploads and deletions that another member should have taken over by now. The work of
/// a paused worker is left out, because the pause itself is reported.
pub fn diagnose_unattended_work(services: &Services) -> Result<Vec<Finding>, Error> {
    let registry = &services.registry;
    let workers = &services.config.workers;
    let allowed = workers
        .singleton_lease
        .saturating_mul(2)
        .saturating_add(workers.reaper.interval);
    let now = registry.clock();
    let view = registry.read_local();
    let mut found = Vec::new();

    if !notes::is_paused(registry, Importer::NAME) {
        let mut tasks = view.open_tasks()?;
        tasks.retain(Task::is_ours_to_do);
        // A task may just be waiting for a slot while others run.
        let is_any_running = tasks.iter().any(|task| task.run.lease_until >= now);
        if !is_any_running {
            for task in tasks.iter() {
                if now.since(task.updated_at.max(task.run.lease_until)) > allowed {
                    let problem = "has an import that no node is running";
                    found.push(Finding::for_image(task.image, problem, REMEDY));
                }
            }
        }
    }
    if notes::is_paused_or_dry_run(registry, Reaper::NAME) {
        return Ok(found);
    }

    for row in view.uploads(None, Report::MOST_FINDINGS)? {
        if now.since(row.upload.lease_until) > allowed {
            let problem = "has an abandoned upload that no node has cleaned up";
            found.push(Finding::for_image(row.image_id, problem, REMEDY));
        }
    }

    let leases = view.cluster()?.duties;
    let lease = leases.iter().find(|lease| lease.name == Reaper::NAME);
    if !services.config.is_alone()
        && let Some(oldest) = view.pending_deletes(0, 1)?.first()
        && now.since(oldest.queued_at) > allowed
        && lease.is_none_or(|lease| now.since(lease.lease_until) > allowed)
    {
        let problem = "is waiting to be removed, but no node runs the reaper";
        found.push(Finding::new("deleted data", problem, REMEDY));
    }
    Ok(found)
}
