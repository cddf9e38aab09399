//! Leaves imports to other members while this one has a fault that hinders them (`framework::member_faults`).

use std::{collections::HashMap, sync::atomic::Ordering};

use glimpse_data::services::Services;
use glimpse_registry::task::{Source, Task, TaskId};
use tokio::time::{Instant, sleep};

use super::ImportJob;
use crate::framework::member_faults::{MemberFaults, Needs};

/// Returns true if another member could run the task, and this one should leave it to them.
fn should_leave_task(services: &Services, faults: &MemberFaults, task: &Task) -> bool {
    let plan = &task.made.plan;
    let is_unfit = match plan.origin() {
        Source::Web { .. } => {
            let mut stores = plan.stores.iter();
            stores.any(|store| faults.should_leave(Needs::Store(store)))
        }
        Source::Store | Source::Location { .. } => faults.should_leave(Needs::AllStores),
        // The data or the caller's token is on one node only.
        Source::Staged | Source::Region { .. } | Source::Signed { .. } => false,
    };
    if !is_unfit || task.run.cancelled {
        return false;
    }
    let image = services.registry.image_local(task.image).ok().flatten();
    image.is_some_and(|image| image.import.as_ref().is_none_or(|it| it.staged.is_none()))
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
            let since = before
                .get(&task.id)
                .filter(|_| !are_others_busy && !is_leased(task));
            let since = since.copied().unwrap_or_else(Instant::now);
            self.0.insert(task.id, since);
            since.elapsed() >= services.config.workers.duty_lease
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
        let period = self.services.config.workers.duty_lease / 2;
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
