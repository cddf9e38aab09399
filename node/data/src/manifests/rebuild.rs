//! Computes a manifest from the image's data when no node has it, either because it was lost or corrupted or because
//! the data comes from Glance or was added by location, and never had one.
//!
//! One read of the data (`pass`) serves all clients waiting for the manifest, and continues if they disconnect. In
//! `[cache]`, `manifest_rebuilds` limits the concurrent reads, `manifest_rebuild_queue` limits the queue, and
//! `manifest_retry_delay` is the delay before a failed read is retried, unless a node joins meanwhile.

use std::sync::Arc;

use glimpse_base::ImageId;
use glimpse_http::delivery::MAX_VERIFICATION_WAIT;
use glimpse_model::image::Image;
use tokio::time::{Instant, timeout};

use super::{
    LoadedManifest, ManifestCache, ManifestError,
    checks::{find_length, strongest_hash},
    early::may_serve_early,
    pass::ManifestPass,
    pass_progress::{ChunkDigests, Demand, PassProgress},
    rebuild_table::{Rebuild, RebuildKey, Rebuilds},
};
use crate::plane::DataPlane;

/// Maximum number of concurrent passes for which nobody waits.
const MAX_BACKGROUND_PASSES: usize = 2;

impl Rebuilds {
    /// Starts computing the image's manifest, unless that is under way or in backoff, and returns the progress.
    pub(super) fn join_or_start_manifest_rebuild(
        &self,
        plane: &Arc<DataPlane>,
        image: &Arc<Image>,
        length: u64,
        demand: Demand,
    ) -> Result<Arc<PassProgress>, ManifestError> {
        let reference = image.manifest;
        let max_queued = plane.config.cache.manifest_rebuild_queue;
        let pause = plane.config.cache.manifest_retry_delay;
        let key = (reference.map(|reference| reference.name), image.id);
        let cluster = plane.cluster.as_ref();
        let peers = cluster.map_or_else(Vec::new, |cluster| cluster.others(None));

        let mut table = self.table.lock();
        let is_in_backoff = |failed: Instant| failed.elapsed() < pause;
        // Share a computation only if the image's locations, size and hash are unchanged, or the data may differ.
        let same = |began: &Image| {
            (&began.locations, began.size) == (&image.locations, image.size)
                && strongest_hash(began) == strongest_hash(image)
        };
        // A failure says nothing about a node that joined later, which may have the manifest or the data.
        let knew_all_peers =
            |rebuild: &Rebuild| peers.iter().all(|peer| rebuild.peers.contains(peer));
        if let Some(rebuild) = table.get(&key)
            && rebuild
                .failed_at
                .is_none_or(|failed| is_in_backoff(failed) && knew_all_peers(rebuild))
            && same(&rebuild.image)
        {
            rebuild.progress.raise_demand(demand);
            return Ok(Arc::clone(&rebuild.progress));
        }

        // Background passes are slow, so they must not fill the table.
        let in_background = table.values().filter(|rebuild| {
            rebuild.failed_at.is_none() && rebuild.progress.demand() == Demand::Background
        });
        if demand == Demand::Background && in_background.count() >= MAX_BACKGROUND_PASSES {
            return Err(ManifestError::Busy);
        }

        table.retain(|_, rebuild| rebuild.failed_at.is_none_or(is_in_backoff));
        if table.len() >= max_queued {
            // The table is full, so drop the failed computations, which ends their backoff early.
            table.retain(|_, rebuild| rebuild.failed_at.is_none());
            if table.len() >= max_queued {
                return Err(ManifestError::Busy);
            }
        }

        // The first read of new data usually goes to a user's URL, which can be as slow as the user likes.
        let is_own_first_read = |rebuild: &&Rebuild| {
            rebuild.failed_at.is_none()
                && rebuild.image.manifest.is_none()
                && rebuild.image.attributes.owner == image.attributes.owner
        };
        if reference.is_none()
            && demand != Demand::Download
            && plane.config.auth.enables_per_project_resource_limits()
            && table.values().filter(is_own_first_read).count() >= max_queued.div_ceil(2)
        {
            return Err(ManifestError::Busy);
        }

        let reading = Arc::new(PassProgress::new(length));
        reading.raise_demand(demand);
        let rebuild = Rebuild {
            progress: Arc::clone(&reading),
            image: Arc::clone(image),
            peers,
            failed_at: None,
        };
        table.insert(key, rebuild);

        let pass = ManifestPass {
            plane: Arc::clone(plane),
            image: Arc::clone(image),
            reference,
            progress: Arc::clone(&reading),
        };
        glimpse_base::concurrency::spawn(glimpse_base::trace::propagate(async move {
            // The guard marks the computation as failed even if it panics.
            let done = PassGuard { pass: &pass, key };
            let result = pass.fetch_or_compute().await;
            // Remove the computation from the table, so that the next request is not delayed by a backoff. Do so for an
            // unreachable store too: nothing was read, so a retry is cheap, and the store may be back.
            // If the registry could not record the manifest, the result stays for the time of a backoff, or each range
            // would read the whole image again.
            let is_unrecorded = result.is_ok()
                && pass.progress.demand() == Demand::Download
                && matches!(
                    pass.plane.registry.image_local(pass.image.id),
                    Ok(Some(current)) if current.manifest.is_none()
                );
            if matches!(result, Ok(_) | Err(ManifestError::Away)) && !is_unrecorded {
                done.unregister_manifest_rebuild();
            }
            pass.progress.publish_outcome(result);
        }));
        Ok(reading)
    }
}

/// When dropped, starts the backoff of a manifest computation that is still in the table, and fails any waiters.
struct PassGuard<'a> {
    pass: &'a ManifestPass,
    key: RebuildKey,
}

impl PassGuard<'_> {
    fn unregister_manifest_rebuild(&self) {
        let rebuilds = &self.pass.plane.data.manifests.rebuilds;
        let mut table = rebuilds.table.lock();
        if table
            .get(&self.key)
            .is_some_and(|row| self.owns_rebuild_entry(row))
        {
            table.remove(&self.key);
        }
    }

    /// Returns whether `row` is the entry of this guard's computation, since a later one may have replaced it.
    fn owns_rebuild_entry(&self, row: &Rebuild) -> bool {
        Arc::ptr_eq(&row.progress, &self.pass.progress)
    }
}

impl Drop for PassGuard<'_> {
    fn drop(&mut self) {
        let rebuilds = &self.pass.plane.data.manifests.rebuilds;
        if let Some(row) = rebuilds.table.lock().get_mut(&self.key)
            && self.owns_rebuild_entry(row)
        {
            row.failed_at = Some(Instant::now());
        }
        let died =
            ManifestError::Task("the task that computes the manifest ended unexpectedly".into());
        self.pass.progress.publish_outcome(Err(died));
        rebuilds.pass_ended.notify_waiters();
    }
}

impl ManifestCache {
    /// Forgets all running and failed manifest computations of an image, because its data is being replaced.
    pub fn forget(&self, id: ImageId) {
        let mut table = self.rebuilds.table.lock();
        table.retain(|(_, image), _| *image != id);
    }

    /// Returns the image's manifest from memory or disk, or else computes it from the data, which it caches.
    pub async fn get_or_build(
        &self,
        image: &Arc<Image>,
        plane: &Arc<DataPlane>,
    ) -> Result<Arc<LoadedManifest>, ManifestError> {
        self.get_or_build_for(Demand::Data, image, plane).await
    }

    /// Like [`Self::get_or_build`], for a caller that will not read the data through the cache.
    pub async fn get_or_build_uncached(
        &self,
        image: &Arc<Image>,
        plane: &Arc<DataPlane>,
    ) -> Result<Arc<LoadedManifest>, ManifestError> {
        self.get_or_build_for(Demand::Hashes, image, plane).await
    }

    async fn get_or_build_for(
        &self,
        demand: Demand,
        image: &Arc<Image>,
        plane: &Arc<DataPlane>,
    ) -> Result<Arc<LoadedManifest>, ManifestError> {
        if let Some(stored) = self.get_stored(image, plane).await {
            return stored;
        }
        let length = find_length(plane, image).await?;
        let rebuilds = &self.rebuilds;
        let reading = rebuilds.join_or_start_manifest_rebuild(plane, image, length, demand)?;
        reading.outcome().await
    }

    /// Returns the image's manifest from memory, disk or the registry, or `None` if it has to be computed.
    pub(crate) async fn get_stored(
        &self,
        image: &Image,
        plane: &DataPlane,
    ) -> Option<Result<Arc<LoadedManifest>, ManifestError>> {
        match self.get(image.manifest.as_ref()?, plane).await {
            Err(ManifestError::Missing | ManifestError::Damaged) => None,
            other => Some(other),
        }
    }

    /// Returns the manifest for a request that cannot follow the pass, such as a range. The pass runs as fast as for a
    /// full download, and continues if the wait times out.
    pub(crate) async fn wait_for_manifest(
        &self,
        image: &Arc<Image>,
        plane: &Arc<DataPlane>,
    ) -> Result<Arc<LoadedManifest>, ManifestError> {
        let manifest = async {
            match self.digests_for_full_download(image, plane).await? {
                ChunkDigests::Known(known) => Ok(known),
                ChunkDigests::Coming(pass) => pass.outcome().await,
            }
        };
        let manifest = timeout(MAX_VERIFICATION_WAIT, manifest).await;
        manifest.unwrap_or(Err(ManifestError::Pending))
    }

    /// Returns the image's chunk digests for a full download. They are streamed during the first read if Glance has
    /// accepted the data, or if the image has neither a manifest nor a hash that the data could fail to match.
    pub(crate) async fn digests_for_full_download(
        &self,
        image: &Arc<Image>,
        plane: &Arc<DataPlane>,
    ) -> Result<ChunkDigests, ManifestError> {
        if let Some(stored) = self.get_stored(image, plane).await {
            return stored.map(ChunkDigests::Known);
        }

        let is_early = may_serve_early(image, plane);
        let demand = if is_early {
            Demand::Download
        } else {
            Demand::Data
        };
        let length = find_length(plane, image).await?;
        let rebuilds = &self.rebuilds;
        let reading = loop {
            // Register before trying, so that a pass that ends in between is not missed.
            let pass_ended = rebuilds.pass_ended.notified();
            match rebuilds.join_or_start_manifest_rebuild(plane, image, length, demand) {
                // Glance would serve this image, so the download waits for its turn. It already has a permit, which
                // bounds the number of such waits.
                Err(ManifestError::Busy) if is_early => pass_ended.await,
                started => break started?,
            }
        };

        let hashed = image.checksum.is_some() || image.os_hash_value.is_some();
        if !is_early && (image.manifest.is_some() || hashed) {
            return reading.outcome().await.map(ChunkDigests::Known);
        }

        // Wait for the first chunk, so that an immediate failure can still be reported with an HTTP status.
        match reading.chunk(0).await {
            // Two locations returned different data, so stream nothing and wait for the final manifest.
            Err(ManifestError::Differs) => return reading.outcome().await.map(ChunkDigests::Known),
            first => drop(first?),
        }
        Ok(match reading.ended() {
            Some(known) => ChunkDigests::Known(known?),
            None => ChunkDigests::Coming(reading),
        })
    }
}
