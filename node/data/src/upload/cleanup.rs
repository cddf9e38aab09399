//! Cleans up after a failed upload: removes its object, aborts its registry row and drains its request body.

use glimpse_registry::Error as RegistryError;
use glimpse_store::StoreError;

use super::{
    drain_for_project,
    task::{MAX_RETRY_DELAY, UploadTask, retry_delays},
};
use crate::stores::objects;

// The reaper finishes what these retries leave undone.

/// Number of attempts to remove an object before responding to the client.
const REMOVE_ATTEMPTS: usize = 5;
/// Number of attempts to abort an upload before leaving it to the reaper.
const ABORT_ATTEMPTS: usize = 20;

impl UploadTask {
    /// Removes the object that this upload wrote, by URL if known and otherwise by key.
    pub(super) async fn remove_uploaded_object(&mut self, url: Option<&str>) {
        for delay in retry_delays().take(REMOVE_ATTEMPTS) {
            match self.still_owns_key().await {
                Ok(true) => {}
                // If the object is this upload's after all, the reaper finds it as an orphan.
                Ok(false) => return,
                Err(_) => break,
            }
            let named = &self.job.store;
            let removed = match url {
                Some(url) => objects::remove(named.own().as_ref(), url).await.map(drop),
                None => self.remove_object_by_key().await,
            };
            let Err(error) = removed else { return };
            tracing::warn!(image.id = %self.lease.id, %error, "removing uploaded data failed");
            tokio::time::sleep(delay).await;
        }
        self.removal_failed = true;
    }

    /// Returns false if the object under the image's key may belong to a later upload. A call to the store can fail
    /// after it has stalled for longer than the lease.
    async fn still_owns_key(&mut self) -> Result<bool, RegistryError> {
        if self.lease.renew().await.is_ok() {
            return Ok(true);
        }
        // The renewal also fails if the image is deleted, or if the registry's disk is full.
        let view = self.plane.registry.read_from_primary().await?;
        let Some(image) = view.image(self.lease.id)? else {
            return Ok(true);
        };
        Ok(image
            .upload
            .as_ref()
            .is_some_and(|upload| upload.id == self.lease.upload && !upload.is_revoked()))
    }

    async fn remove_object_by_key(&mut self) -> Result<(), StoreError> {
        let key = self.lease.id.to_string();
        objects::remove_key(&self.job.store, &key).await.map(drop)
    }

    /// Keeps trying to remove a failed upload's object until the store is back, so that the image stays `saving` no
    /// longer than the outage.
    ///
    /// The lease is renewed before each attempt, which guarantees that no other upload has started under the key. At
    /// shutdown the rest is left to the reaper.
    pub(super) async fn retry_removing_failed_upload_data(&mut self) {
        while self.removal_failed
            && !self.job.in_parts
            && !self.plane.data.uploads.tasks.is_closed()
        {
            tokio::time::sleep(MAX_RETRY_DELAY).await;
            if self.lease.renew().await.is_err() {
                return;
            }
            match self.remove_object_by_key().await {
                Ok(()) => {
                    self.removal_failed = false;
                    tracing::info!(image.id = %self.lease.id, "removed uploaded data after a delay");
                    self.abort_upload().await;
                }
                Err(StoreError::Unavailable(_)) => {}
                Err(error) => {
                    tracing::warn!(
                        image.id = %self.lease.id,
                        %error,
                        "cannot remove uploaded data; the reaper will remove it"
                    );
                    return;
                }
            }
        }
    }

    /// Aborts the upload, which returns the image to `queued` and releases its reserved quota. If the registry rejects
    /// the abort, the upload has already ended. Resumable uploads are aborted by `resumable` instead.
    pub(super) async fn abort_upload(&mut self) {
        if self.removal_failed || self.job.in_parts {
            return;
        }
        for delay in retry_delays().take(ABORT_ATTEMPTS) {
            let id = self.lease.id;
            let upload = self.lease.upload;
            match self.plane.registry.abort_upload(id, upload).await {
                Ok(()) | Err(RegistryError::Rejected(_)) => return,
                Err(RegistryError::Fault(_)) => break,
                Err(RegistryError::Unavailable(_)) => {}
            }
            if self.plane.registry.status().stopped.is_some() {
                break;
            }
            tokio::time::sleep(delay).await;
        }
        tracing::warn!(image.id = %self.lease.id, "cannot abort an upload; the reaper will abort it");
    }

    /// Discards the rest of the request body, draining it unless the client sent `Expect: 100-continue`.
    pub(super) fn discard_body(&mut self) {
        let body = std::mem::take(&mut self.job.body);
        if !self.job.expects_continue {
            let owner = self.job.image.attributes.owner.as_deref();
            drain_for_project(&self.plane, owner, body);
        }
    }
}
