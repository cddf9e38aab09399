//! The task that runs the steps of one upload, as numbered in the parent module, and cleans up if one of them fails.

use std::{
    fmt::Display,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use futures_util::future::BoxFuture;
use glimpse_auth::quotas::OwnerQuota;
use glimpse_cache::{Manifest, ManifestName};
use glimpse_format::Inspector;
use glimpse_http::slots::Slot;
use glimpse_model::{image::UploadId, import::STAGING};
use glimpse_registry::{
    Error as RegistryError, command::UploadedData, events::Report, outcome::Rejection,
};
use glimpse_store::StoreError;
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::{
    UploadError, UploadJob,
    commit_outcome::{CommitOutcome, classify_rejection},
    expected_disk,
    lease::UploadLease,
    state::RunningUploadGuard,
    warm::WarmUpload,
};
use crate::{
    copies::writer,
    inspection,
    pipeline::{self, TransferError, UploadLimits},
    plane::DataPlane,
    stores::objects::{CommitFailure, CommitLeftover},
};

/// If the registry has not confirmed or rejected an upload's commit after this long, the client is told that the
/// outcome is unknown, while the task keeps trying. The limit allows a few attempts (`registry.timeout`) and is shorter
/// than clients' own timeouts.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(30);

/// Initial backoff between attempts to reach the registry or the store. It doubles after each attempt.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum backoff between attempts to reach the registry or the store.
pub(super) const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns the endless sequence of delays between attempts to reach the registry or the store.
pub(super) fn retry_delays() -> impl Iterator<Item = Duration> {
    ExponentialBuilder::new()
        .with_min_delay(INITIAL_RETRY_DELAY)
        .with_max_delay(MAX_RETRY_DELAY)
        .without_max_times()
        .build()
}

pub(super) type ResultSender = oneshot::Sender<Result<(), UploadError>>;

/// The state of one upload task.
pub(super) struct UploadTask {
    _running: RunningUploadGuard,
    pub(super) plane: Arc<DataPlane>,
    pub(super) job: UploadJob,
    pub(super) lease: Arc<UploadLease>,
    result_sender: Option<ResultSender>,
    /// Whether removing the data failed. If so, the upload must stay in the registry so that the removal is retried.
    pub(super) removal_failed: bool,
    /// The lock from [`writer::lock`], which is held until the task ends.
    key_lock: Option<OwnedMutexGuard<()>>,
}

impl UploadTask {
    pub(super) fn new(plane: Arc<DataPlane>, job: UploadJob, sender: ResultSender) -> Self {
        let begun = if job.in_parts {
            job.image.upload.as_ref()
        } else {
            None
        };
        let upload = begun.map_or_else(|| UploadId(rand::random()), |upload| upload.id);
        let lease = UploadLease::new(&plane, &job.image, upload, job.declared.unwrap_or(0));
        Self {
            _running: RunningUploadGuard::new(
                &plane.data.uploads,
                lease.id,
                upload,
                lease.lost.clone(),
            ),
            plane,
            job,
            lease: Arc::new(lease),
            result_sender: Some(sender),
            removal_failed: false,
            key_lock: None,
        }
    }

    /// Runs the upload, holding `slot` until the outcome is known.
    /// The future is boxed so that only this crate compiles it.
    pub(super) fn run(self, slot: Slot) -> BoxFuture<'static, ()> {
        Box::pin(self.upload_and_report(slot))
    }

    async fn upload_and_report(mut self, mut slot: Slot) {
        let result = match self.begin_upload_in_registry().await {
            Ok(()) => {
                let lease = Arc::clone(&self.lease);
                let health = Arc::clone(&self.job.store.health);
                // Renew the lease alongside the work. Renewal never completes, so the work is never cancelled
                // part-way.
                tokio::select! {
                    result = self.store_and_commit() => result,
                    never = lease.keep_alive() => match never {},
                    never = health.pause_slot_while_hung(&mut slot) => match never {},
                }
            }
            Err(error) => Err(error),
        };
        let metrics = &self.plane.data.metrics;
        match &result {
            Ok(()) => {
                metrics.upload_finished.inc();
                self.job.store.health.record_accepted_upload();
            }
            Err(error) => {
                metrics.upload_failed.inc();
                if let UploadError::Broken(TransferError::Store(refusal)) = error {
                    self.job.store.health.record_refused_upload(refusal);
                }
                let id = self.lease.id;
                let store = &self.job.store.name;
                if let UploadError::Broken(TransferError::Store(
                    StoreError::Full | StoreError::KeptFree | StoreError::StagingFull,
                )) = error
                {
                    tracing::warn!(image.id = %id, store, %error, "upload failed");
                } else {
                    tracing::info!(image.id = %id, store, %error, "upload failed");
                }
            }
        }
        self.send_result(result);
        drop(slot);
        self.retry_removing_failed_upload_data().await;
    }

    /// Sends the result to the client. Only the first call has an effect.
    fn send_result(&mut self, result: Result<(), UploadError>) {
        if let Some(sender) = self.result_sender.take() {
            // Ignore a failure to send: the client may have disconnected.
            drop(sender.send(result));
        }
    }

    /// Begins the upload in the registry (step 1).
    async fn begin_upload_in_registry(&mut self) -> Result<(), UploadError> {
        let owner = self.job.image.attributes.owner.clone();
        let allowed = match self.plane.allowed(owner.as_deref()).await {
            Ok(allowed) => allowed,
            Err(error) => {
                self.discard_body();
                return Err(UploadError::Quota(error));
            }
        };

        if self.job.in_parts {
            let image = &self.job.image;
            self.lease = Arc::new(self.lease.with_owner_limits(image, allowed.bytes, None));
            return Ok(self.lease.renew().await?);
        }

        let begun = self
            .job
            .registry
            .within(allowed.bounds)
            .begin_upload(
                self.lease.id,
                self.lease.upload,
                self.job.store.name.clone(),
                self.lease.reserved.load(Ordering::Relaxed),
                allowed.bytes,
            )
            .await;
        match begun {
            // Use the formats and owner from the record that `begin_upload` returned, since they can no longer change.
            // A PATCH may have changed them since the handler read the image.
            Ok(image) => {
                let of_owner = if image.attributes.owner == owner {
                    Ok(allowed)
                } else {
                    self.plane.allowed(image.attributes.owner.as_deref()).await
                };
                let OwnerQuota { bytes, bounds } = of_owner.as_ref().copied().unwrap_or_default();
                let is_staged = self.job.store.name == STAGING;
                let staged = if is_staged { bounds.staged } else { None };
                self.lease = Arc::new(self.lease.with_owner_limits(&image, bytes, staged));
                self.job.image = Arc::new(image);

                if let Err(error) = of_owner {
                    self.discard_body();
                    self.abort_upload().await;
                    return Err(UploadError::Quota(error));
                }
                Ok(())
            }
            Err(error @ RegistryError::Rejected(_)) => {
                self.discard_body();
                Err(UploadError::Begin(error))
            }
            // The command may still be applied, so abort the upload explicitly.
            Err(error @ (RegistryError::Unavailable(_) | RegistryError::Fault(_))) => {
                self.discard_body();
                self.send_result(Err(UploadError::Begin(error)));
                self.abort_upload().await;
                Err(UploadError::Unknown)
            }
        }
    }

    async fn store_and_commit(&mut self) -> Result<(), UploadError> {
        let warm = WarmUpload::start(&self.plane, &self.job);
        match self.store_data(warm.as_ref()).await {
            Ok((data, manifest)) => self.commit(data, manifest, warm).await,
            Err(broken) => {
                drop(warm);
                self.emit_failure_event(redacted_failure_cause(&broken));
                self.discard_body();
                self.abort_upload().await;
                if let TransferError::Store(StoreError::Exists) = broken {
                    let store = self.job.store.name.clone();
                    self.plane
                        .data
                        .workers
                        .report_leftover(store, self.lease.id);
                }
                Err(broken.into())
            }
        }
    }

    /// Reports the error event `image.upload`. As in Glance, a failure to stage data has none.
    fn emit_failure_event(&self, cause: &dyn Display) {
        let registry = &self.plane.registry;
        let id = self.lease.id;
        if self.job.store.name != STAGING && registry.records_event("image.upload") {
            let message = format!("Failed to upload image data for image {id}: {cause}");
            registry.report(Report::failed_upload(id, &message));
        }
    }

    /// Receives the data and makes it durable (steps 2 and 3). After an error, either nothing is left in the store or
    /// `removal_failed` is set.
    async fn store_data(
        &mut self,
        warm: Option<&WarmUpload>,
    ) -> Result<(UploadedData, Manifest), TransferError> {
        self.key_lock = writer::lock(&self.plane, &self.job.store, self.lease.id).await?;
        let key = self.job.image.id.to_string();

        let config = &self.plane.config;
        // Staged data is inspected and hashed later, during the import.
        let staging = self.job.store.name == STAGING;
        let bounds = UploadLimits {
            algorithm: (!staging).then_some(config.api.hashing_algorithm),
            signature: self.job.signature.as_ref(),
            ..UploadLimits::for_node(&self.plane, self.job.declared)
        };
        let inspector = self.create_inspector(staging)?;

        let store = &self.job.store;
        let image = &self.job.image;
        let size = self.job.declared;
        let parts = &self.plane.staging.parts;
        let file = self.job.in_parts.then(|| parts.data_path(image.id));
        let upload = self.lease.upload.0;
        let (mut writer, copies) =
            writer::open(&self.plane, store, image, upload, size, file.as_deref()).await?;
        if let Some(warm) = warm {
            writer = warm.tee_writer_into_cache(&self.plane, size, writer);
        }
        if !self.job.in_parts {
            // Reading the body sends `100 Continue`, so from here on a refused client must be drained like any other.
            self.job.expects_continue = false;
        }

        let received = pipeline::receive(
            &mut self.job.body,
            writer.as_mut(),
            inspector,
            bounds,
            self.lease.as_ref(),
            &self.lease.lost,
        )
        .await;
        let received = received.and_then(|received| match &self.job.expected {
            Some(expected)
                if !expected.matches(&received.digests, config.api.hashing_algorithm) =>
            {
                Err(TransferError::NotExpected)
            }
            Some(_) | None => Ok(received),
        });
        let received = match received {
            Ok(received) => received,
            Err(broken) => {
                if let Err(error) = writer.abort().await {
                    tracing::warn!(image.id = key, %error, "cannot remove the data of an interrupted upload");
                }
                return Err(broken);
            }
        };

        inspection::warn_if_mislabeled(&self.job.image, &received.verdict);
        self.plane.data.metrics.upload_bytes.inc_by(received.size);

        let finished = writer::finish(&self.plane, &self.job.store, writer, copies, received).await;
        if let Err(CommitFailure { left, .. }) = &finished {
            match left {
                CommitLeftover::Nothing => {}
                CommitLeftover::Perhaps => self.remove_uploaded_object(None).await,
                CommitLeftover::Object(url) => self.remove_uploaded_object(Some(url)).await,
            }
        }
        if staging && finished.is_ok() {
            self.plane.share_staged_file(self.lease.id).await;
        }
        finished.map_err(|failure| failure.broken)
    }

    /// Returns the inspector for the body. Staged data is only checked for a lost start, because the import no longer
    /// knows how it was sent.
    fn create_inspector(&self, is_staged: bool) -> Result<Inspector, RegistryError> {
        let image = &self.job.image;
        let mut inspector = if is_staged {
            Inspector::idle()
        } else {
            inspection::inspector(image, &self.plane.config)
        };

        if let Some(upload) = &self.job.unsized_upload {
            let view = self.plane.registry.read_local();
            if let Some(expected) = expected_disk::from_upload(image, &view, upload)? {
                inspector = inspector.require_start(expected, is_staged);
            }
        }
        Ok(inspector)
    }

    /// Commits the upload (step 4), retrying until the registry reports a definite outcome.
    async fn commit(
        &mut self,
        data: UploadedData,
        manifest: Manifest,
        warm: Option<WarmUpload>,
    ) -> Result<(), UploadError> {
        let id = self.lease.id;
        let upload = self.lease.upload;
        let since = tokio::time::Instant::now();
        let mut delays = retry_delays();
        let mut renewed = false;

        loop {
            let finished = self
                .lease
                .registry_with_upload_limits()
                .finish_upload(id, upload, data.clone(), self.lease.quota)
                .await;
            let rejection = match finished {
                Ok(_) => break,
                Err(RegistryError::Rejected(Rejection::UploadLost)) if !renewed => {
                    renewed = true;
                    if self.lease.renew().await.is_ok() {
                        continue;
                    }
                    Some(Rejection::UploadLost)
                }
                Err(RegistryError::Rejected(rejection)) => Some(rejection),
                Err(RegistryError::Unavailable(error)) => {
                    tracing::warn!(image.id = %id, %error, "the outcome of an upload is not known");
                    None
                }
                // The node is stopping, so remove nothing. The next process finds the upload or the active image.
                Err(RegistryError::Fault(_)) => return Err(UploadError::Unknown),
            };

            if let Some(rejection) = rejection
                && let Some(settled) = self.resolve_rejected_commit(rejection, &data).await
            {
                match settled {
                    CommitOutcome::Applied => break,
                    CommitOutcome::Failed(error) => {
                        self.emit_failure_event(&error);
                        self.remove_uploaded_object(Some(&data.location.url)).await;
                        self.abort_upload().await;
                        return Err(error);
                    }
                    CommitOutcome::AbortedElsewhere(error) => {
                        self.emit_failure_event(&error);
                        return Err(error);
                    }
                }
            }

            if self.plane.registry.status().stopped.is_some() {
                return Err(UploadError::Unknown);
            }
            if since.elapsed() > OUTCOME_TIMEOUT {
                self.send_result(Err(UploadError::Unknown));
            }
            tokio::time::sleep(delays.next().unwrap_or(MAX_RETRY_DELAY)).await;
        }

        let name = ManifestName(data.manifest.name);
        if let Some(warm) = warm {
            warm.publish_cached_chunks(&self.plane, id, name, &manifest)
                .await;
        }
        self.plane.data.manifests.insert(name, manifest);
        Ok(())
    }

    /// Determines what a rejected commit means. Returns `None` if the registry could not be read and the caller should
    /// retry.
    async fn resolve_rejected_commit(
        &mut self,
        rejection: Rejection,
        data: &UploadedData,
    ) -> Option<CommitOutcome> {
        let view = self.plane.registry.read().await.ok()?;
        let image = view.image(self.lease.id).ok()?;
        let image = image.as_deref();
        let upload = self.lease.upload;
        Some(classify_rejection(rejection, image, upload, data))
    }
}

/// Returns the cause of a failed transfer for an event. The messages of stores and peers are left out, because they may
/// contain locations.
fn redacted_failure_cause(error: &TransferError) -> &dyn Display {
    match error {
        TransferError::Store(StoreError::Full | StoreError::KeptFree) => &"the store is full",
        TransferError::Store(StoreError::StagingFull) => error,
        TransferError::Store(StoreError::Denied(_)) => &"the store denied access",
        TransferError::Store(_) => &"the store failed",
        TransferError::Fault(_) => &"internal error",
        TransferError::TooFewCopies { .. } => &"too few nodes could store a copy",
        TransferError::Registry(RegistryError::Unavailable(_) | RegistryError::Fault(_)) => {
            &"the registry is unavailable"
        }
        TransferError::Registry(RegistryError::Rejected(_))
        | TransferError::WrongSize { .. }
        | TransferError::TooLarge { .. }
        | TransferError::Refused(_)
        | TransferError::NotSigned
        | TransferError::NotExpected
        | TransferError::Cut { .. }
        | TransferError::Idle(_)
        | TransferError::Lost => error,
    }
}
