//! The spool is a directory in which a node keeps a complete copy of an image while the replicator replaces defective
//! objects, which may hold the only good version of some chunks.
//!
//! An image stays in the spool for `keep_spooled` after its copies are repaired, because a server may carry out a
//! delete long after the request timed out, and so remove the new copy. The image then leaves the spool once a copy has
//! been verified again (`ReplicationJob::Unspool`).

use std::sync::Arc;

use futures_util::TryStreamExt as _;
use glimpse_base::ImageId;
use glimpse_data::stores::objects;
use glimpse_model::image::Location;
use glimpse_replication::planted::is_planted;
use glimpse_store::{Store, StoreError};
use tokio::time::Instant;

use super::execute::{JobExecution, JobResult, ReplicationError, ReplicationOutcome};
use crate::copies::storage_context::StorageContext;

impl StorageContext {
    /// Discovers the images that an earlier process spooled, and removes unfinished spool files.
    pub(super) async fn recover_spool(&self) -> Result<(), StoreError> {
        let Some(spool) = self.machine.spool(false).await? else {
            return Ok(());
        };
        spool.remove_unfinished().await?;
        let mut listing = spool.list().await?;
        while let Some(object) = listing.try_next().await? {
            if let Ok(id) = object.key.parse() {
                let mut spooled = self.worker_state.spooled.lock();
                spooled.entry(id).or_insert_with(Instant::now);
            }
        }
        Ok(())
    }

    /// Records that the image is in the spool or about to be, and restarts its retention time.
    pub(super) fn mark_spooled(&self, id: ImageId) {
        self.worker_state.spooled.lock().insert(id, Instant::now());
    }

    /// Returns true if the image may be in the spool.
    pub(super) fn is_spooled(&self, id: ImageId) -> bool {
        self.worker_state.spooled.lock().contains_key(&id)
    }

    /// Returns true if the image is in the spool and was last needed there at least `keep_spooled` ago.
    pub(super) fn is_spooled_too_long(&self, id: ImageId) -> bool {
        let needed = self.worker_state.spooled.lock().get(&id).copied();
        needed.is_some_and(|at| {
            at.elapsed() >= self.config.replicator.keep_spooled
                || is_planted("the spool is not kept")
        })
    }

    pub(super) async fn remove_from_spool(&self, id: ImageId) -> Result<(), StoreError> {
        if let Some((spool, copies)) = self.locate_in_spool(id).await? {
            for copy in copies {
                objects::remove(spool.as_ref(), &copy.url).await?;
            }
        }
        self.worker_state.spooled.lock().remove(&id);
        Ok(())
    }

    /// Returns the spool, if it exists, and the locations at which it would hold the image.
    pub(super) async fn locate_in_spool(
        &self,
        id: ImageId,
    ) -> Result<Option<(Arc<dyn Store>, Vec<Location>)>, StoreError> {
        let Some(spool) = self.machine.spool(false).await? else {
            return Ok(None);
        };
        let copies = spool.urls(&id.to_string())?.into_iter().map(spool_location);
        Ok(Some((spool, copies.collect())))
    }
}

impl JobExecution {
    /// Ensures that the whole image exists outside its defective copies, either in a healthy copy or in the spool.
    /// Returns true if it is in the spool.
    pub(super) async fn spool_unless_healthy_copy_exists(&self) -> Result<bool, ReplicationError> {
        if is_planted("a defective copy goes before its chunks are saved") {
            return Ok(true);
        }
        if self.verify_any_copy().await.is_ok() {
            return Ok(false);
        }
        match self.write_to_spool().await {
            Err(ReplicationError::Store(error)) => Err(ReplicationError::Spool(error)),
            outcome => outcome.map(|()| true),
        }
    }

    async fn write_to_spool(&self) -> Result<(), ReplicationError> {
        let storage = &self.storage;
        let id = self.image.id;
        if let Some((spool, copies)) = storage.locate_in_spool(id).await? {
            for copy in copies {
                let mut is_healthy = self.is_copy_healthy(&copy, Arc::clone(&spool)).await?;
                if is_healthy == Some(false) {
                    // One wrong read must not remove the file, because writing it again can fail.
                    is_healthy = self.is_copy_healthy(&copy, Arc::clone(&spool)).await?;
                }
                match is_healthy {
                    Some(true) => {
                        storage.mark_spooled(id);
                        return Ok(());
                    }
                    // The spooled file is damaged, but may be the last to hold some chunks. Remove it only after
                    // checking that every chunk is available elsewhere.
                    Some(false) => {
                        self.verify_all_chunks_are_readable().await?;
                        objects::remove(spool.as_ref(), &copy.url).await?;
                    }
                    None => {}
                }
            }
        }
        let spool = storage.machine.spool(true).await?;
        let spool = spool.ok_or(StoreError::Unsupported("there is no spool"))?;
        // Mark the image as spooled before writing, because a write that reports failure may still leave a file.
        storage.mark_spooled(id);
        let fetched = self.copy_image_to_store(spool.as_ref()).await;
        if let Err(ReplicationError::NoSource(_) | ReplicationError::Manifest(_)) = fetched {
            storage.worker_state.spooled.lock().remove(&id);
        }
        self.require_healthy_copy(&spool_location(fetched?), spool)
            .await
    }

    /// Removes the image from the spool after verifying a copy. It is not enough that no copy is marked as defective,
    /// because the auditor may not have checked the copies yet.
    pub(super) async fn release_spooled_image(&self) -> JobResult {
        self.verify_any_copy().await?;
        let removed = self.storage.remove_from_spool(self.image.id).await;
        removed.map_err(ReplicationError::Spool)?;
        Ok(ReplicationOutcome::Unchanged)
    }
}

fn spool_location(url: String) -> Location {
    Location {
        url,
        store: "spool".to_owned(),
        metadata: [].into(),
    }
}
