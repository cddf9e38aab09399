//! The importer of a simulated node. Its jobs take the steps of `crate::jobs` in the same order.
//!
//! An import writes to the nodes' own directories, and often to a slow store on a server too. Its rollback removes only
//! this node's copy, so a repeated import finds the other copies of the failed one.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_data::{
    copies::{
        handover::{confirm_copies, require_task},
        locks::lock_key,
        protocol::CopyRequest,
    },
    pipeline::TransferError,
    stores::{named::NamedStore, objects},
    testing::named_store,
};
use glimpse_model::import::TaskId;
use glimpse_registry::{
    Error,
    command::UploadedData,
    task::{Step as TaskStep, Task},
};
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::time::sleep;

use super::{
    disk::DiskStore,
    node::{CopyNode, STORE},
    state::{Step, Violation},
    uploads::{describe_data, random_data},
};
use crate::{
    importer::may_claim_task,
    jobs::JobFailure,
    simulation::{host::LEASE, world::pause},
};

/// The name of the store on a server.
pub(super) const SERVER_STORE: &str = "server";
/// The number under which the state keeps that server's disk. No node has this Raft ID.
const SERVER_DISK: u64 = u64::MAX;
/// The pause between two searches for tasks, and between two attempts to reach the registry.
const POLL: Duration = Duration::from_millis(20);

impl CopyNode {
    /// Runs one job after another.
    pub(super) async fn run_importer(self) {
        let mut rng = StdRng::seed_from_u64(self.disks.lock().rng.next_u64());
        loop {
            sleep(POLL).await;
            let Some(id) = self.find_claimable_task() else {
                continue;
            };
            let _busy = Arc::clone(&self.disks.lock().busy);
            let Ok(task) = self.registry.claim_task(id).await else {
                continue;
            };
            tokio::select! {
                biased;
                () = self.run_job(task, &mut rng) => {}
                () = self.renew_task_lease(id) => {}
            }
        }
    }

    fn find_claimable_task(&self) -> Option<TaskId> {
        let view = self.registry.read_local();
        let mut open = view.open_tasks().unwrap().into_iter();
        let task = open.find(|task| may_claim_task(task, self.registry.node(), view.time().0))?;
        Some(task.id)
    }

    /// Renews the task's lease forever. A job whose task is lost goes on until the registry rejects one of its steps.
    async fn renew_task_lease(&self, id: TaskId) {
        loop {
            sleep(LEASE / 4).await;
            let step = TaskStep::Progress {
                message: String::new(),
            };
            drop(self.registry.step_task(id, step).await);
        }
    }

    async fn run_job(&self, task: Task, rng: &mut StdRng) {
        self.begin_attempt(task.image, writer_of(&task), &data_of(&task));
        if let Err(JobFailure::Failed(_)) = self.run_steps(task.clone(), rng).await {
            // Ignore a failure, after which the task is another process's or is claimed again.
            drop(self.roll_back(&task).await);
        }
    }

    async fn run_steps(&self, mut task: Task, rng: &mut StdRng) -> Result<(), JobFailure> {
        let failure = || JobFailure::Failed("a store has failed".to_owned());
        let must_succeed = task.made.plan.must_succeed;
        self.report_import_step(Step::Claimed, &task).await;
        if must_succeed && !task.run.failed.is_empty() {
            return Err(failure());
        }
        let inherited = task.run.held.clone();
        self.sometimes_lose_copy(&task, rng);

        let remaining: Vec<String> = task.remaining().cloned().collect();
        for store in remaining {
            let written = if store == STORE {
                self.write_to_directories(&task, rng).await
            } else {
                Ok(self.write_to_server(&task, rng).await)
            };
            self.report_import_step(Step::StoreWritten, &task).await;
            let step = match written {
                Ok(data) => TaskStep::Stored {
                    data: Box::new(data),
                },
                Err(TransferError::Registry(error)) => return Err(error.into()),
                Err(_) => TaskStep::StoreFailed { store },
            };
            task = self.record_step(task.id, step).await?;
            self.report_import_step(Step::StoreRecorded, &task).await;
            if must_succeed && !task.run.failed.is_empty() {
                return Err(failure());
            }
        }
        if task.run.done.is_empty() {
            return Err(failure());
        }

        for data in &inherited {
            if !self.confirm(&task, data).await {
                let store = data.location.store.clone();
                self.record_step(task.id, TaskStep::StoreFailed { store })
                    .await?;
                return Err(failure());
            }
        }
        self.report_import_step(Step::BeforeCommit, &task).await;
        self.end_task(task.id, true).await?;
        self.report_import_step(Step::Committed, &task).await;
        Ok(())
    }

    async fn write_to_directories(
        &self,
        task: &Task,
        rng: &mut StdRng,
    ) -> Result<UploadedData, TransferError> {
        let _lock = lock_key(&self.locks, STORE, task.image).await?;
        until_available(|| require_task(&self.registry, task.id)).await?;
        objects::remove_key(&self.store, &task.image.to_string()).await?;

        let image = self.registry.image_local(task.image)?;
        let image = image.ok_or(TransferError::Lost)?;
        let data = data_of(task);
        let stored = self.store_data(&image, writer_of(task), &data, rng).await;
        stored.map_err(|failure| failure.broken)
    }

    async fn write_to_server(&self, task: &Task, rng: &mut StdRng) -> UploadedData {
        pause(rng, 300).await;
        let data = data_of(task);
        let server = self.server_store();
        let url = server
            .store
            .urls(&task.image.to_string())
            .unwrap()
            .remove(0);
        let mut state = self.disks.lock();
        let objects = &mut state.disk(SERVER_DISK).objects;
        objects.insert(task.image, data.clone());
        describe_data(&data, server.location(url))
    }

    fn server_store(&self) -> NamedStore {
        let disk = DiskStore {
            disks: self.disks.clone(),
            node: SERVER_DISK,
        };
        named_store(SERVER_STORE, Arc::new(disk))
    }

    /// Sometimes removes a copy that an earlier process has recorded, as a failing disk does. An import
    /// cannot notice a loss after its confirmation, so this happens only before the first one.
    fn sometimes_lose_copy(&self, task: &Task, rng: &mut StdRng) {
        let mut held = task.run.held.iter();
        let Some(data) = held.find(|data| data.location.store == STORE) else {
            return;
        };
        let mut state = self.disks.lock();
        if state.checked_tasks.contains(&task.id) || !rng.random_bool(0.3) {
            return;
        }
        let holders = state.holders(&state.uploads[&writer_of(task)], &data.location);
        if let Some(node) = holders.choose(rng) {
            state.disk(*node).objects.remove(&task.image);
            state.disturbed_tasks.insert(task.id);
        }
    }

    /// Returns true if the copies that an earlier process has recorded are confirmed.
    async fn confirm(&self, task: &Task, data: &UploadedData) -> bool {
        if data.location.store != STORE {
            let server = self.server_store();
            return confirm_copies(&server, task, data, LEASE).await.is_ok();
        }

        // The confirmation replaces a peer's missing copy, which would hide that the peer has removed it.
        {
            let mut state = self.disks.lock();
            state.checked_tasks.insert(task.id);
            let holders = state.holders(&state.uploads[&writer_of(task)], &data.location);
            if holders.len() < 2 && !state.disturbed_tasks.contains(&task.id) {
                state.violations.push((Violation::RemovedEarly, task.image));
            }
        }
        let confirmed = confirm_copies(&self.store, task, data, 2 * LEASE).await;
        self.disks.lock().confirmations += usize::from(confirmed.is_ok());
        confirmed.is_ok()
    }

    async fn roll_back(&self, task: &Task) -> Result<(), TransferError> {
        self.disks.lock().disturbed_tasks.insert(task.id);
        {
            let _lock = lock_key(&self.locks, STORE, task.image).await?;
            require_task(&self.registry, task.id).await?;
            let image = self.registry.image_local(task.image)?;
            if !image.is_some_and(|image| image.is_in(STORE)) {
                objects::remove_key(&self.store, &task.image.to_string()).await?;
            }
        }
        self.report_import_step(Step::RolledBack, task).await;
        self.end_task(task.id, false).await?;
        Ok(())
    }

    async fn record_step(&self, id: TaskId, step: TaskStep) -> Result<Task, Error> {
        until_available(|| self.registry.step_task(id, step.clone())).await
    }

    async fn end_task(&self, id: TaskId, success: bool) -> Result<Task, Error> {
        until_available(|| self.registry.end_task(id, success, String::new())).await
    }

    async fn report_import_step(&self, step: Step, task: &Task) {
        self.disks.report_upload_step(step, writer_of(task)).await;
    }
}

/// Repeats a call for as long as the registry is unavailable.
async fn until_available<F>(mut call: impl FnMut() -> F) -> Result<Task, Error>
where
    F: Future<Output = Result<Task, Error>>,
{
    loop {
        let result = call().await;
        if !matches!(result, Err(Error::Unavailable(_))) {
            return result;
        }
        sleep(POLL).await;
    }
}

fn writer_of(task: &Task) -> u128 {
    CopyRequest::import_writer(task.id, task.run.incarnation)
}

/// Returns the data that a task imports. It is the same for each of its processes, and differs from any other task's.
fn data_of(task: &Task) -> Bytes {
    let seed = u128::from_be_bytes(task.id.0) as u64;
    random_data(&mut StdRng::seed_from_u64(seed))
}
