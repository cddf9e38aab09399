//! Rolls back an import and then marks its task as failed.
//!
//! The task stays open until the cleanup is complete, so the rollback is resumed if the process dies.

use backon::Retryable as _;
use glimpse_data::{
    copies::{handover::require_task, writer},
    stores::{named::NamedStore, objects},
};
use glimpse_registry::Error as RegistryError;
use glimpse_store::StoreError;
use tokio::time::{Instant, timeout_at};

use super::{ImportJob, RETRY_BACKOFF};

impl ImportJob {
    /// Removes the data that the task wrote and the image does not use, then marks the task as failed.
    pub(super) async fn roll_back(&self, message: &str) {
        glimpse_data::manifests::forget_passes(&self.services, self.image);
        let remove = || async move {
            self.remove_written_data().await.inspect_err(|error| {
                tracing::warn!(
                    task.id = %self.id,
                    image.id = %self.image,
                    %error,
                    "rolling back an import failed and will be retried"
                );
            })
        };
        let removing = remove.retry(RETRY_BACKOFF);
        if removing.when(|_| self.is_registry_running()).await.is_ok() {
            drop(self.end_task(false, message).await);
        }
    }

    async fn remove_written_data(&self) -> Result<(), StoreError> {
        let unavailable = |error: RegistryError| StoreError::unavailable(error);
        // Use a linearizable read. It fails if the registry has moved to another backend, so nothing is deleted then.
        let view = self
            .services
            .registry
            .read_from_primary()
            .await
            .map_err(unavailable)?;
        let task = view.task(self.id).map_err(unavailable)?;
        let image = view.image(self.image).map_err(unavailable)?;
        drop(view);
        // Stop if this process has lost the task: another job may hold the image and use the same key.
        let Some(task) = task.filter(|task| self.owns_task(task)) else {
            return Ok(());
        };

        let key = self.image.to_string();
        for store in &task.made.plan.stores {
            if image
                .as_ref()
                .is_some_and(|image| self.services.stores.has_location_in(image, store))
            {
                continue;
            }
            // A store that is no longer configured has no data to remove.
            let Some(named) = self.services.stores.get(store) else {
                continue;
            };
            let is_on_server = named.store.capabilities().one_server;
            // Quarantine an object that this task has not recorded, because it may predate the task.
            if !task.run.done.contains(store) {
                match self.services.quarantine(named, self.image).await {
                    Ok(true) => {}
                    // If quarantining failed in a directory, retry the rollback, which keeps the image locked. If it
                    // failed on a remote server, leave the object there, so that the image does not wait for the
                    // server.
                    Err(error) if !is_on_server => return Err(error),
                    Ok(false) | Err(_) => continue,
                }
            }

            if is_on_server {
                match self.remove_from_shared_store(named, &key).await {
                    // Another process has taken over the task, so leave the rest of the cleanup to it.
                    Err(RegistryError::Rejected(_)) => return Ok(()),
                    removed => removed.map_err(unavailable)?,
                }
            } else {
                // The directory may have hung for so long that another node has taken over and written the object.
                // If it takes over after this check, the lock keeps its copy out until the removal is over.
                let _lock = writer::lock(&self.services, named, self.image).await?;
                match require_task(&self.services.registry, self.id).await {
                    Ok(_) => {}
                    Err(RegistryError::Rejected(_)) => return Ok(()),
                    Err(error) => return Err(unavailable(error)),
                }
                objects::remove_key_everywhere(named, &key).await?;
            }
        }

        for number in 0..=self.services.config.import.plugins.len() {
            let key = super::work::staged_file_key(self.image, number);
            objects::remove_key(&self.services.staging.named, &key).await?;
        }
        Ok(())
    }

    /// Removes the task's object from a store that all nodes share through one server.
    ///
    /// This node may have been partitioned and lost the task, so it renews its lease on the task first and only deletes
    /// within that lease. An object that cannot be deleted in time is left as an orphan for the reaper or the next
    /// import, so that the image does not have to wait for the server.
    async fn remove_from_shared_store(
        &self,
        named: &NamedStore,
        key: &str,
    ) -> Result<(), RegistryError> {
        let until = Instant::now() + self.services.config.limits.upload_lease / 2;
        self.services.registry.claim_task(self.id).await?;
        let image = self.services.registry.read_local().image(self.image)?;
        if image.is_some_and(|image| image.is_in(&named.name)) {
            return Ok(());
        }
        let removed = timeout_at(until, objects::remove_key(named, key)).await;
        if !matches!(removed, Ok(Ok(_))) {
            tracing::warn!(
                image.id = key,
                store = named.name,
                ?removed,
                "cannot remove the data of a failed import yet"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::stream;
    use glimpse_base::Timestamp;
    use glimpse_data::{
        pipeline::{PreReservedQuota, TransferError},
        testing::Fixture,
    };
    use glimpse_format::Inspector;
    use glimpse_model::import::TaskId;
    use glimpse_registry::{
        command::Command,
        task::{NewTask, Plan, Source, TaskCommand, TaskKind},
    };
    use glimpse_store::testing::put;

    use super::*;
    use crate::jobs::put::WriteSpec;

    /// Returns the job for a new import into the store `local`, whose task another process on `node` has claimed.
    async fn job_with_claimed_task(rig: &Fixture, node: u64) -> ImportJob {
        let registry = &rig.services.registry;
        let id = TaskId::from_random(rand::random());
        let image = rig.image().await;
        let task = NewTask {
            kind: TaskKind::ApiImageImport,
            owner: None,
            user: None,
            request: None,
            input: String::new(),
            plan: Plan {
                source: Source::Web { uri: String::new() },
                stores: vec!["local".to_owned()],
                must_succeed: true,
                inject: false,
                keep: 0,
            },
        };
        let task = registry.begin_task(id, image, task, None, Duration::ZERO, 9);
        let job = ImportJob::new(&rig.services, &task.await.unwrap()).unwrap();
        let command = TaskCommand::Claim {
            node,
            incarnation: 99,
            lease_until: Timestamp(u64::MAX),
        };
        registry
            .propose(Command::Task { id, command })
            .await
            .unwrap();
        job
    }

    #[tokio::test]
    async fn write_keeps_data_after_task_takeover() {
        let rig = Fixture::open();
        let named = rig.services.stores.get("local").unwrap();
        let job = job_with_claimed_task(&rig, 2).await;
        let key = job.image.to_string();
        let stored = put(&*named.store, &key, None, &"data".into(), 4).await;

        let spec = WriteSpec {
            to: named,
            key: &key,
            size: None,
            staged_file: None,
            max_size: 100,
            idle_timeout: Duration::from_secs(60),
            inspector: Inspector::idle(),
            algorithm: None,
            signature: None,
        };
        let data = stream::iter([Ok::<_, String>(Bytes::from("other data"))]);
        let written = job.write_object(spec, data, &PreReservedQuota, |_| Ok(()));
        assert!(matches!(
            written.await,
            Err(TransferError::Registry(RegistryError::Rejected(_)))
        ));
        let found = named.store.stat(&stored.unwrap().url).await;
        assert_eq!(found.unwrap().size, 4);
    }

    #[tokio::test]
    async fn rollback_keeps_data_after_task_takeover() {
        let rig = Fixture::open();
        let named = rig.services.stores.get("local").unwrap();
        for (node, stays) in [(1, false), (2, true)] {
            let job = job_with_claimed_task(&rig, node).await;
            let key = job.image.to_string();
            let stored = put(&*named.store, &key, None, &"data".into(), 4).await;
            assert_eq!(
                job.remove_from_shared_store(named, &key).await.is_err(),
                stays
            );
            assert_eq!(named.store.stat(&stored.unwrap().url).await.is_ok(), stays);
        }
    }
}
