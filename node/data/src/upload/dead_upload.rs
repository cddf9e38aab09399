//! Cleans up an upload that will never finish, by removing first its data and then its registry row.
//!
//! The uploading process might still be alive and renew its lease, so the upload is first marked as condemned, after
//! which the registry refuses to renew or finish it. A crash part-way leaves the row in place, and the image accepts no
//! new upload until the cleanup is complete.

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::image::{UploadId, UploadRow};
use glimpse_registry::{Error as RegistryError, Registry};
use glimpse_replication::planted::is_planted;
use glimpse_store::StoreError;
use tokio::time::Instant;

use crate::{plane::DataPlane, stores::objects};

/// An upload that will never finish.
pub struct DeadUpload {
    /// The image being uploaded.
    pub image: ImageId,
    /// The ID of the upload attempt.
    pub upload: UploadId,
    /// The lease expiry when the upload was found dead. If the lease has been renewed since, the upload is alive.
    pub lease_until: Timestamp,
    /// The destination store.
    pub store: String,
    /// Whether an object under the image's key in the destination store belongs to this upload.
    pub has_object: bool,
}

impl DeadUpload {
    /// Builds the description from an upload's registry row.
    pub fn from_row(row: &UploadRow, has_object: bool) -> Self {
        Self {
            image: row.image_id,
            upload: row.upload.id,
            lease_until: row.upload.lease_until,
            store: row.upload.store.clone(),
            has_object,
        }
    }

    /// Saves a quarantine copy of a complete object under the image's key, since the registry may have lost the commit
    /// of this or an earlier upload. If the store rejects the copy, clears `has_object` so that the object is left in
    /// place.
    pub async fn quarantine(&mut self, plane: &DataPlane) -> Result<(), StoreError> {
        if let Some(named) = plane.place(&self.store)
            && self.has_object
        {
            self.has_object = plane.quarantine(named, self.image).await?;
        }
        Ok(())
    }
}

/// Why an upload could not be cleaned up. It remains until a later attempt succeeds.
#[derive(Debug, thiserror::Error)]
pub enum CleanupError {
    /// The registry did not respond.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The store or the staging area failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Cleans up a dead upload and returns whether it did. Does nothing if the upload turns out to be alive or has already
/// ended. After `until`, the cleanup is another node's responsibility.
pub async fn clean_up_upload(
    plane: &DataPlane,
    dead: &DeadUpload,
    until: Option<Instant>,
) -> Result<bool, CleanupError> {
    // Lock the image: of two concurrent cleanups, the slower could delete what the next upload writes under the key.
    // The lock is per image, so that a hung store does not delay other cleanups.
    let _guard = plane.data.uploads.cleanup_locks.lock(dead.image).await;
    let remove = remove_upload_data(plane, dead);
    condemn_and_abort(&plane.registry, dead, until, remove).await
}

async fn remove_upload_data(plane: &DataPlane, dead: &DeadUpload) -> Result<(), StoreError> {
    let (id, store) = (dead.image, &dead.store);
    plane.staging.parts.forget(id, dead.upload).await?;
    match plane.place(store) {
        _ if !dead.has_object => {}
        // The store is no longer configured, so the data cannot be removed. Do not keep the image blocked for it.
        None => {
            tracing::warn!(image.id = %id, store, "the store of an abandoned upload is no longer configured")
        }
        Some(named) => {
            let removed = objects::remove_key_everywhere(named, &id.to_string()).await;
            let removed = removed.inspect_err(|error| {
                tracing::warn!(
                    image.id = %id,
                    store,
                    %error,
                    "cannot remove the data of an abandoned upload; the upload stays open"
                );
            })?;
            let metrics = &plane.data.metrics;
            metrics.reaper_objects.inc_by(u64::from(removed));
        }
    }
    Ok(())
}

/// Marks the upload in the registry so that it can no longer finish, runs `remove` to delete its data, and aborts it.
/// `remove` is not run past `until`, because another node is then responsible and the object under the key may belong
/// to the next upload.
pub async fn condemn_and_abort(
    registry: &Registry,
    dead: &DeadUpload,
    until: Option<Instant>,
    remove: impl Future<Output = Result<(), StoreError>>,
) -> Result<bool, CleanupError> {
    let (id, upload) = (dead.image, dead.upload);
    if !is_planted("data is removed before its upload is condemned") {
        match registry.condemn_upload(id, upload, dead.lease_until).await {
            Ok(()) => {}
            Err(RegistryError::Rejected(_)) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
    }
    match until {
        None => remove.await?,
        Some(until) if Instant::now() >= until => return Ok(false),
        Some(until) => match tokio::time::timeout_at(until, remove).await {
            Ok(removed) => removed?,
            Err(_) => return Ok(false),
        },
    }
    match registry.abort_upload(id, upload).await {
        Ok(()) | Err(RegistryError::Rejected(_)) => Ok(true),
        Err(error) => Err(error.into()),
    }
}
