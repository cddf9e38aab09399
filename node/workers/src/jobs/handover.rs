//! Leaves imports to other members while this one has a fault that hinders them (`framework::member_faults`).

use std::{collections::HashMap, sync::atomic::Ordering};

use glimpse_data::services::Services;
use glimpse_model::import::TaskId;
use glimpse_registry::task::{Source, Task};
use tokio::time::{Instant, sleep};

use super::ImportJob;
use crate::framework::member_faults::{MemberFaults, Needs};

/// Returns true if another member could run the task, and this one should leave it to them.
fn should_leave_task(services: &Services, faults: &MemberFaults, task: &Task) -> bool {
    if task.run.cancelled || faults.own.is_empty() {
        return false;
    }
    let Ok(Some(image)) = services.registry.image_local(task.image) else {
        return false;
    };
    if image
        .import
        .as_ref()
        .is_some_and(|import| import.staged.is_some())
    {
        return false;
    }

    let plan = &task.made.plan;
    let sources = match plan.origin() {
        Source::Web { .. } => Vec::new(),
        Source::Store => Vec::from_iter(&image.locations),
        Source::Location { location, .. } => vec![location],
        // The data or the caller's token is on one node only.
        Source::Staged | Source::Region { .. } | Source::Signed { .. } => return false,
    };
    // A fault of another store does not count, because the healthy peer may be a site without the task's stores.
    let mut stores = plan.stores.clone();
    for location in sources {
        let named = services.stores.for_location(task.image, location);
        stores.extend(named.map(|named| named.name.clone()));
    }
    stores
        .iter()
        .any(|store| faults.should_leave(Needs::Store(store)))
}

/// The tasks that this node leaves to the others, each with the time since which no other node has run any task.
#[derive(Default)]
pub(crate) struct LeftTasks(HashMap<TaskId, Instant>);

impl LeftTasks {
    /// Removes the tasks that this node should not claim from `open`, which has the open tasks of all nodes.
    ///
    /// A task is kept once the other nodes have been idle for `workers.singleton_lease` without claiming it. They
    /// evidently cannot run it either, and its owner is better served by a failure than by waiting for ever.
    pub(crate) fn remove_from(&mut self, services: &Services, open: &mut Vec<Task>) {
        let faults = MemberFaults::read(services);
        let registry = &services.registry;
        let now = registry.clock();
        let is_leased = |task: &Task| task.is_ours_to_do() && task.run.lease_until >= now;
        let are_others_busy = open
            .iter()
            .any(|task| is_leased(task) && task.run.node != registry.node());

        let before = std::mem::take(&mut self.0);
        open.retain(|task| {
            if !should_leave_task(services, &faults, task) {
                return true;
            }
            let since = if !are_others_busy && !is_leased(task) {
                before.get(&task.id)
            } else {
                None
            };
            let since = since.copied().unwrap_or_else(Instant::now);
            self.0.insert(task.id, since);
            since.elapsed() >= services.config.workers.singleton_lease
        });
    }
}

impl ImportJob {
    /// Returns true if a peer is known to be better at this job. The job is then dropped without a rollback, as if the
    /// process had ended, and a peer resumes it when its lease expires.
    pub(super) fn has_better_peer(&self) -> bool {
        let faults = MemberFaults::read(&self.services);
        let task = self.services.registry.read_local().task(self.id);
        let task = task.ok().flatten();
        !faults.has_unknown_peers
            && task.is_some_and(|task| should_leave_task(&self.services, &faults, &task))
    }

    /// Resolves once the job has stopped moving data, and a peer is better at it.
    pub(super) async fn wait_until_stalled(&self) {
        let period = self.services.config.workers.singleton_lease / 2;
        loop {
            let before = self.job_bytes.load(Ordering::Relaxed);
            sleep(period).await;
            if self.transfers_data
                && self.job_bytes.load(Ordering::Relaxed) == before
                && self.has_better_peer()
            {
                return;
            }
        }
    }
}
