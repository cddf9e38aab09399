//! The write path that all jobs use to put data into a store or into staging.

use std::{path::PathBuf, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use glimpse_auth::signatures::Signature;
use glimpse_data::{
    copies::{handover::require_task, protocol::CopyRequest, sender::PeerCopies, writer},
    inspection::warn_if_mislabeled,
    pipeline::{self, QuotaReservation, Received, TransferError, UploadLimits},
    stores::{named::NamedStore, objects},
};
use glimpse_format::Inspector;
use glimpse_model::import::STAGING;
use glimpse_protocol::hashes::Algorithm;
use glimpse_registry::command::UploadedData;
use glimpse_store::{StoreError, Write};
use http_body::Frame;
use http_body_util::StreamBody;

use super::{ImportJob, JobFailure, job_failure};

/// The destination, limits and checks for writing one object to a store or to staging.
pub(super) struct WriteSpec<'a> {
    pub(super) to: &'a NamedStore,
    /// The object's key, which only this task may use.
    pub(super) key: &'a str,
    /// Size in bytes, if known.
    pub(super) size: Option<u64>,
    /// The file in staging that the data is read from, unchanged. The store may link to it.
    pub(super) staged_file: Option<PathBuf>,
    /// Maximum size in bytes.
    pub(super) max_size: u64,
    /// Maximum time to wait for the next piece of data.
    pub(super) idle_timeout: Duration,
    /// Validates the format of the data.
    pub(super) inspector: Inspector,
    /// The hash algorithm to apply to the data, if any. Passed on in [`UploadLimits`].
    pub(super) algorithm: Option<Algorithm>,
    /// The signature that the data must match, if any. Passed on in [`UploadLimits`].
    pub(super) signature: Option<&'a Arc<Signature>>,
}

impl ImportJob {
    /// Writes all of `data` durably, provided that it passes `check` at the end. Otherwise the partial object is
    /// discarded.
    pub(super) async fn write_object<E: std::fmt::Display>(
        &self,
        spec: WriteSpec<'_>,
        data: impl Stream<Item = Result<Bytes, E>>,
        quota: &impl QuotaReservation,
        check: impl FnOnce(&Received) -> Result<(), TransferError>,
    ) -> Result<UploadedData, TransferError> {
        let WriteSpec { to, key, size, .. } = spec;
        let _lock = writer::lock(&self.services, to, self.image).await?;
        // Quarantine and remove any object that an earlier attempt wrote under this key but did not record.
        if to.name != STAGING {
            if !self.services.quarantine(to, self.image).await? {
                return Err(StoreError::Exists.into());
            }
            // If another node has taken over the task, the object may be one that it has recorded.
            let check = || require_task(&self.services.registry, self.id);
            self.retry_while_registry_unavailable(check).await?;
        }
        objects::remove_key(to, key).await?;

        let (writer, copies) = if to.name == STAGING {
            (to.store.put(key, size).await?, None)
        } else {
            let image = self.services.registry.image_local(self.image)?;
            let image = image.ok_or(TransferError::Lost)?;
            let id = CopyRequest::import_writer(self.id, self.services.registry.incarnation());
            let file = spec.staged_file.as_deref();
            writer::open(&self.services, to, &image, id, size, file).await?
        };
        self.write_to_open_object(spec, writer, copies, data, quota, check)
            .await
    }

    /// Like [`Self::write_object`], for an object that the caller has opened.
    pub(super) async fn write_to_open_object<E: std::fmt::Display>(
        &self,
        spec: WriteSpec<'_>,
        mut writer: Box<dyn Write>,
        copies: Option<PeerCopies>,
        data: impl Stream<Item = Result<Bytes, E>>,
        quota: &impl QuotaReservation,
        check: impl FnOnce(&Received) -> Result<(), TransferError>,
    ) -> Result<UploadedData, TransferError> {
        let WriteSpec { to, key, size, .. } = spec;
        let limits = UploadLimits {
            declared: size,
            cap: spec.max_size,
            idle: spec.idle_timeout,
            min_rate: 0,
            window: self.services.config.limits.upload_window,
            algorithm: spec.algorithm,
            signature: spec.signature,
        };
        let frames = data.map(|piece| piece.map(Frame::data));
        let received = pipeline::receive(
            &mut pin!(StreamBody::new(frames)),
            writer.as_mut(),
            spec.inspector,
            limits,
            quota,
            &self.lost,
        )
        .await;
        let received = match received.and_then(|received| check(&received).map(|()| received)) {
            Ok(received) => received,
            Err(failure) => {
                if let Err(error) = writer.abort().await {
                    tracing::warn!(image.id = key, store = to.name, %error, "removing unfinished data failed");
                }
                return Err(failure);
            }
        };

        if to.name != STAGING
            && let Ok(image) = self.image()
        {
            warn_if_mislabeled(&image, &received.verdict);
        }
        let finished = writer::finish(&self.services, to, writer, copies, received).await;
        let (data, _) = finished.map_err(|unfinished| unfinished.broken)?;
        if to.name == STAGING {
            self.keep_hashes(spec.algorithm, &data);
        }
        Ok(data)
    }
}

/// Converts a failed write to staging into a message for the user.
pub(super) fn staging_error_to_job_failure(error: TransferError) -> JobFailure {
    if let TransferError::Store(StoreError::Full) = error {
        return job_failure("The disk of the staging area is full.");
    }
    transfer_error_to_job_failure(error)
}

/// Converts a failed transfer into a job failure. If the source stopped sending data, the source's own error message is
/// used, because it says more than the upload pipeline's.
pub(super) fn transfer_error_to_job_failure(error: TransferError) -> JobFailure {
    if let TransferError::Cut { cause, .. } = error {
        return JobFailure::Failed(cause);
    }
    error.into()
}
