//! Runs the steps of an import in order: fetch the data, run the plugins, write to the stores, and commit.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_util::{StreamExt, stream};
use glimpse_auth::signatures::Signature;
use glimpse_base::ImageId;
use glimpse_data::{
    copies::handover::confirm_copies,
    manifests::{get_or_build_uncached, recorded_length},
    stores::{named::NamedStore, objects},
};
use glimpse_model::image::Image;
use glimpse_registry::{
    Error as RegistryError,
    command::UploadedData,
    outcome::Rejection,
    task::{ImageChange, Source, Step, Task},
};

use super::{
    ImportJob, JobFailure, checksums::requested_checksums, fetch::ExpectedData, fill::DataOrigin,
    job_failure,
};

impl ImportJob {
    /// Resumes the task from its last recorded step and runs it to completion.
    pub(super) async fn run_steps(&self, task: Task) -> Result<(), JobFailure> {
        if task.run.cancelled {
            return Err(Rejection::TaskCancelled.into());
        }
        if let Source::Location { location, hash } = &task.made.plan.source {
            let import = self.import_location(&task, location, hash.as_ref());
            return self.unless_cancelled(import).await?;
        }
        // A required store has failed, so an earlier process was rolling this task back. Fail again to resume that.
        if task.made.plan.must_succeed
            && let Some(store) = task.run.failed.first()
        {
            return Err(job_failure(format!(
                "The import into store {store} failed."
            )));
        }

        let inherited = task.run.held.clone();
        let mut causes = BTreeMap::new();
        let task = if task.remaining().next().is_none() {
            task
        } else if let Some((store, uri)) = self.target_if_staging_unneeded(&task)? {
            self.download_into_store(store, &task, uri).await?
        } else {
            let (task, origin) = self.prepare_source_data(task).await?;
            self.write_to_stores(task, &origin, &mut causes).await?
        };
        if task.run.done.is_empty() {
            let stores = task.run.failed.join(", ");
            return Err(job_failure(format!(
                "The import failed in all stores: {stores}"
            )));
        }

        // This comes last, because the other stores may have taken hours.
        for data in &inherited {
            self.confirm_inherited_data(&task, data).await?;
        }
        self.remove_staged_data().await;
        let mut message = format!(
            "{} to {}",
            self.progress_message(),
            task.run.done.join(", ")
        );
        for store in &task.run.failed {
            message += &format!("; the import into store {store} failed");
            // The cause is lost if the store failed in an earlier process.
            if let Some(cause) = causes.get(store) {
                message += &format!(": {}", cause.trim_end_matches('.'));
            }
        }
        self.commit_import(&message).await
    }

    /// Returns the current record of the image.
    pub(super) fn image(&self) -> Result<Arc<Image>, JobFailure> {
        match self.services.registry.read_local().image(self.image) {
            Ok(Some(image)) => Ok(image),
            Ok(None) => Err(Rejection::ImageNotFound.into()),
            Err(_) => Err(JobFailure::OwnershipLost),
        }
    }

    /// Returns the store with this name, or fails if it is not configured on this node.
    pub(super) fn require_store(&self, name: &str) -> Result<&NamedStore, JobFailure> {
        let store = self.services.stores.get(name);
        store.ok_or_else(|| job_failure(format!("store {name:?} is not configured on this node")))
    }

    /// Returns the target store and source URI if the task can skip staging: it is a web download to a single store,
    /// with no plugin to run and no checksum to verify.
    fn target_if_staging_unneeded<'a>(
        &self,
        task: &'a Task,
    ) -> Result<Option<(&'a str, &'a str)>, JobFailure> {
        let plan = &task.made.plan;
        let ([store], Source::Web { uri }) = (plan.stores.as_slice(), plan.origin()) else {
            return Ok(None);
        };
        let image = self.image()?;
        // An earlier process with plugins configured may have staged the data already.
        let is_staged = image.import.as_ref().is_some_and(|i| i.staged.is_some());
        let plugins = &self.services.config.import.plugins;
        let idle = plugins.iter().all(|plugin| plugin == "no_op");
        let has_checksum = !requested_checksums(task).is_empty();
        Ok((idle && !is_staged && !has_checksum).then_some((store, uri)))
    }

    /// Determines where to read the data for the stores. Data from an external source is first fetched into staging,
    /// and staged data is run through the plugins.
    async fn prepare_source_data(&self, task: Task) -> Result<(Task, DataOrigin), JobFailure> {
        let image = self.image()?;
        let staged = image.import.as_ref().and_then(|i| i.staged.clone());
        let node = self.services.registry.node();
        let source = task.made.plan.origin();
        let (task, staged) = match (source, staged) {
            (Source::Store, _) => {
                let image = self.ensure_manifest(image).await?;
                self.verify_stored_data(&task, &image).await?;
                return Ok((task, DataOrigin::Image(image)));
            }
            (Source::Staged, Some(staged)) if staged.node == node => {
                (self.verify_staged_data(task, &staged).await?, staged)
            }
            (_, Some(staged)) if staged.node == node => (task, staged),
            (Source::Web { uri }, None) => {
                let fetch = self.open_download(&task, uri).await?;
                let expected = ExpectedData::from_request(&task, ImageChange::default());
                self.stage_download(&task, fetch, expected).await?
            }
            (
                Source::Region {
                    region,
                    image,
                    interface,
                },
                None,
            ) => {
                self.download_from_region(&task, region, image, interface)
                    .await?
            }
            _ => {
                return Err(job_failure(
                    "The staged data of the image is not on this node.",
                ));
            }
        };
        let (task, staged) = self.run_plugins(task, staged).await?;
        Ok((task, DataOrigin::Staged(self.image()?, staged)))
    }

    /// Makes sure that the image's data has been read and checked once, and returns the updated image. Data from Glance
    /// or at an added location may never have been read.
    async fn ensure_manifest(&self, image: Arc<Image>) -> Result<Arc<Image>, JobFailure> {
        if image.manifest.is_some() {
            return Ok(image);
        }
        let read = get_or_build_uncached(&self.services, &image);
        self.unless_cancelled(read).await?.map_err(job_failure)?;
        self.image()
    }

    /// Writes the data to the remaining stores: in parallel from staging, or one at a time from another store. Adds
    /// to `causes` why each store has failed that the import can do without.
    async fn write_to_stores(
        &self,
        mut task: Task,
        origin: &DataOrigin,
        causes: &mut BTreeMap<String, String>,
    ) -> Result<Task, JobFailure> {
        // Reset the byte count, so that the task's progress message does not include the download into staging.
        self.job_bytes.store(0, Ordering::Relaxed);
        let concurrency = match origin {
            DataOrigin::Image(_) => 1,
            DataOrigin::Staged(..) => self.services.config.import.max_parallel_stores,
        };
        let signature = expected_image_signature(&task)?;
        let signature = signature.as_ref();
        let stores: Vec<String> = task.remaining().cloned().collect();
        let size = match origin {
            DataOrigin::Image(image) => recorded_length(image).unwrap_or(0),
            DataOrigin::Staged(_, staged) => staged.manifest.length,
        };
        let expected = size.saturating_mul(stores.len() as u64);
        self.expected_bytes.store(expected, Ordering::Relaxed);

        let has_hashes = matches!(origin, DataOrigin::Image(_)) || !task.run.done.is_empty();
        let hashed = &AtomicBool::new(has_hashes);
        let mut filled = stream::iter(stores)
            .map(|store| async move {
                let hashed = hashed.load(Ordering::Relaxed);
                // Verify the signature of staged data only until one store has accepted the data. Always verify it when
                // copying from another store, because the image may have been signed after its upload.
                let must_verify = !hashed || matches!(origin, DataOrigin::Image(_));
                let signature = if must_verify { signature } else { None };
                let filled = self.write_to_store(&store, origin, hashed, signature).await;
                (store, filled)
            })
            .buffer_unordered(concurrency);

        while let Some((store, filled)) = filled.next().await {
            task = match filled {
                Ok(data) => {
                    let data = Box::new(data);
                    let task = self.record_step(Step::Stored { data }).await?;
                    hashed.store(true, Ordering::Relaxed);
                    task
                }
                Err(failure @ (JobFailure::Failed(_) | JobFailure::Rejected(_))) => {
                    let message = failure.to_string();
                    tracing::warn!(
                        task.id = %self.id,
                        image.id = %self.image,
                        store,
                        message,
                        "the import into a store failed"
                    );
                    let step = Step::StoreFailed {
                        store: store.clone(),
                    };
                    let task = self.record_step(step).await?;
                    if task.made.plan.must_succeed || matches!(failure, JobFailure::Rejected(_)) {
                        return Err(job_failure(format!("Store {store}: {message}")));
                    }
                    causes.insert(store, message);
                    task
                }
                Err(failure) => return Err(failure),
            };
        }
        Ok(task)
    }

    /// Fails unless all copies exist that an earlier process has written to one store and recorded in the task.
    async fn confirm_inherited_data(
        &self,
        task: &Task,
        data: &UploadedData,
    ) -> Result<(), JobFailure> {
        let store = self.require_store(&data.location.store)?;
        let timeout = self.services.config.limits.upload_lease;
        let confirming = confirm_copies(store, task, data, timeout);
        let Err(error) = self.unless_cancelled(confirming).await? else {
            return Ok(());
        };
        // Record the failure, so that a later process finishes the rollback instead of the import.
        let step = Step::StoreFailed {
            store: store.name.clone(),
        };
        self.record_step(step).await?;
        Err(job_failure(format!("Store {}: {error}", store.name)))
    }

    /// Removes the staged data. This runs before the task ends, while the image cannot be staged again. If it fails,
    /// the sweep of staging removes the data later.
    async fn remove_staged_data(&self) {
        let store = self.services.staging.named.store.as_ref();
        if let Ok(image) = self.image()
            && let Some(staged) = image.import.as_ref().and_then(|i| i.staged.as_ref())
            && let Err(error) = objects::remove(store, &staged.location.url).await
        {
            tracing::warn!(image.id = %self.image, %error, "cannot remove staged data yet");
        }
    }

    /// Commits the import by marking the task as successful. Retries while the registry is unavailable.
    pub(super) async fn commit_import(&self, message: &str) -> Result<(), JobFailure> {
        match self.end_task(true, message).await {
            Ok(_) => {}
            // The task has already ended or been taken over. An earlier attempt of this command may have ended it, with
            // the response lost, so do not report a failure.
            Err(RegistryError::Rejected(Rejection::TaskLost)) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        tracing::info!(task.id = %self.id, image.id = %self.image, "a task finished");
        Ok(())
    }
}

/// Returns the signature that the data must match, if the image is signed.
pub(super) fn expected_image_signature(task: &Task) -> Result<Option<Arc<Signature>>, JobFailure> {
    let signature = task.made.plan.signed().map(Signature::new).transpose();
    Ok(signature.map_err(job_failure)?.map(Arc::new))
}

/// Returns the key of a staged file: the image ID, followed by the number of plugins applied, if any.
pub(super) fn staged_file_key(image: ImageId, plugins: usize) -> String {
    match plugins {
        0 => image.to_string(),
        number => format!("{image}-{number}"),
    }
}
