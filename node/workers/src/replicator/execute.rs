//! Executes one replication job, from its first read to the registry command that records the result.
//!
//! A job never deletes a recorded copy itself. It adds the copy to the reaper's queue in the same command that updates
//! the record, and that command succeeds only if the copies are unchanged since the job began. A copy is recorded only
//! after it has been read back from its store.

use std::sync::Arc;

use glimpse_data::{
    copies::{proof::Unproven, roster::Roster},
    manifests::ManifestError,
    stores::named::NamedStore,
};
use glimpse_model::image::{Image, Location};
use glimpse_registry::{Error, outcome::Rejection};
use glimpse_replication::planted::is_planted;
use glimpse_store::StoreError;

use super::{decide::ReplicationJob, stepped_task::StepMeter};
use crate::{copies::storage_context::StorageContext, reaper::REDUNDANT};

/// Maximum number of attempts to write a job's result to an image record that clients keep changing.
const RECORD_ATTEMPTS: usize = 5;

/// The outcome of a replication job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicationOutcome {
    /// A copy was created, repaired or dropped.
    Repaired,
    /// An intermediate step was completed, or the record has changed, so the image must be examined again.
    Recheck,
    /// The copies are unchanged.
    Unchanged,
}

/// The reason why a replication job failed and must be retried later.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplicationError {
    #[error(transparent)]
    Registry(#[from] Error),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the spool: {0}")]
    Spool(StoreError),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("the image's manifest is not recorded")]
    ManifestNotRecorded,
    #[error("no copy or cache has the chunk at byte {0}, among those that are reachable")]
    NoSource(u64),
    #[error("no healthy copy is reachable")]
    NoCopy,
    #[error("the copy {0} failed verification: {1}")]
    Unhealthy(String, String),
    #[error("the copy {0} cannot be read now: {1}")]
    Unreadable(String, String),
    #[error(transparent)]
    Unproven(#[from] Unproven),
    #[error("an object of another service or store already exists under the image's key")]
    KeyOccupied,
    #[error("the transfer is slower than workers.replicator.min_rate")]
    TooSlow,
}

/// The result of a replication job.
pub(super) type JobResult = Result<ReplicationOutcome, ReplicationError>;

/// The context of a running replication job.
pub(super) struct JobExecution {
    pub(super) storage: Arc<StorageContext>,
    pub(super) roster: Roster,
    /// The image's record at the version for which the job was decided.
    pub(super) image: Arc<Image>,
    pub(super) store: NamedStore,
    pub(super) meter: StepMeter,
    /// A defective object under the image's key that the image's record does not list. It may contain good chunks that
    /// no recorded copy has.
    pub(super) unrecorded_object: Option<Location>,
}

impl JobExecution {
    pub(super) async fn run(self, job: ReplicationJob) -> JobResult {
        self.store.health.check()?;
        match job {
            ReplicationJob::Forget(copy) => self.update_locations(Some(&copy), None, None).await,
            ReplicationJob::Unspool => self.release_spooled_image().await,
            ReplicationJob::Claim(copy) if copy.holder().is_some() => {
                self.claim_former_members_copy(&copy).await
            }
            ReplicationJob::Claim(copy) => match self.store.own().stat(&copy.url).await {
                Ok(_) => {
                    self.record_own_copy(Some(&copy), &copy.url).await?;
                    Ok(ReplicationOutcome::Recheck)
                }
                Err(StoreError::NotFound | StoreError::BadLocation) => {
                    Ok(ReplicationOutcome::Unchanged)
                }
                Err(error) => Err(error.into()),
            },
            // Build the manifest first, because chunks cannot be verified without it.
            ReplicationJob::MakeCopy(_) | ReplicationJob::Drop { .. }
                if self.image.manifest.is_none() =>
            {
                self.build_manifest().await
            }
            ReplicationJob::MakeCopy(defective) => {
                self.create_or_repair_copy(defective.as_ref()).await
            }
            ReplicationJob::Drop { own, kept } => {
                for copy in kept {
                    if !is_planted("other copies are trusted unread") {
                        self.verify_remaining_copy(copy, &own).await?;
                    }
                }
                let discarded = own.clone().with_defect(own.defect().and(Some(REDUNDANT)));
                self.update_locations(Some(&own), None, Some(discarded))
                    .await
            }
        }
    }

    /// Records this node's object in place of `copy`, whose holder has left the cluster, if the object is healthy.
    async fn claim_former_members_copy(&self, copy: &Location) -> JobResult {
        let own = self.store.own();
        let mut urls = own.urls(&self.image.id.to_string())?;
        urls.retain(|url| *url != copy.url);
        urls.insert(0, copy.url.clone());
        for url in urls {
            let found = self.restrict_location_to_its_node(self.store.location(url));
            if self.is_copy_healthy(&found, Arc::clone(own)).await? != Some(true) {
                continue;
            }
            if found.url != copy.url && self.probe_for_aliased_store().await? {
                return Err(ReplicationError::KeyOccupied);
            }
            self.record_own_copy(Some(copy), &found.url).await?;
            return Ok(ReplicationOutcome::Recheck);
        }
        Ok(ReplicationOutcome::Unchanged)
    }

    async fn build_manifest(&self) -> JobResult {
        self.storage.machine.manifest(&self.image).await?;
        self.meter
            .end_step_with_bytes(self.image.size.unwrap_or(0))
            .await;
        match self.storage.registry.image_local(self.image.id)? {
            Some(now) if now.manifest.is_none() => Err(ReplicationError::ManifestNotRecorded),
            Some(_) | None => Ok(ReplicationOutcome::Recheck),
        }
    }

    async fn create_or_repair_copy(mut self, defective: Option<&Location>) -> JobResult {
        if let Some(copy) = defective {
            let pinned = self.restrict_location_to_its_node(copy.clone());
            let store = self.store.driver_for(&pinned);
            match self.is_copy_healthy(&pinned, store).await? {
                Some(true) => {
                    let healthy = Some(copy.clone());
                    return self.update_locations(defective, healthy, None).await;
                }
                Some(false) => return self.queue_defective_copy_for_deletion(pinned).await,
                None => {}
            }
        }

        // Check for an object that an earlier attempt wrote or that was moved here.
        let own = &Arc::clone(self.store.own());
        let key = self.image.id.to_string();
        // After a restore, every object on a node's disk predates the new cluster and so counts as foreign. A healthy
        // one is still a copy if the image's record lists this store.
        let name = &self.store.name;
        let expects_object =
            defective.is_some() || self.roster.is_per_node_store(name) && self.image.is_in(name);
        for url in own.urls(&key)? {
            let found = self.restrict_location_to_its_node(self.store.location(url));
            let Some(is_intact) = self.is_copy_healthy(&found, Arc::clone(own)).await? else {
                continue;
            };
            let is_foreign = own.stat(&found.url).await?.foreign;
            if is_foreign && !(is_intact && expects_object)
                || self.probe_for_aliased_store().await?
            {
                return Err(ReplicationError::KeyOccupied);
            }
            return if is_intact {
                self.record_own_copy(defective, &found.url).await
            } else {
                self.unrecorded_object = Some(found.clone().with_defect(Some("corrupt")));
                self.queue_defective_copy_for_deletion(found).await
            };
        }

        let attempts = match own.attempts(Some(&key)).await {
            // The permission to list unfinished uploads may be missing permanently.
            Err(StoreError::Denied(_)) => Vec::new(),
            listed => listed?,
        };
        // Make sure that the image exists elsewhere before discarding its unfinished uploads. Swift segments without
        // their manifest, or an RBD image without its snapshot, look like unfinished uploads but may be all that is
        // left of the image.
        if !attempts.is_empty() && defective.is_some() {
            self.spool_unless_healthy_copy_exists().await?;
        }
        for attempt in &attempts {
            own.discard(attempt).await?;
        }

        let made = self
            .store
            .location(self.copy_image_to_store(own.as_ref()).await?);
        if !is_planted("a new copy is not read back") {
            // Do not count the read-back against the rate limit; the bytes were counted when they were written.
            self.meter
                .exempt_from_rate_limit(self.image.size.unwrap_or(0));
            self.require_healthy_copy(&made, Arc::clone(own)).await?;
        }
        self.record_own_copy(defective, &made.url).await
    }

    /// Restricts a location to the node that holds the copy, if each node has its own directories for the store, so
    /// that no other node's copy is read instead.
    pub(super) fn restrict_location_to_its_node(&self, copy: Location) -> Location {
        if self.roster.is_per_node_store(&copy.store) && copy.holder().is_some() {
            copy.exact()
        } else {
            copy
        }
    }

    /// Queues a defective object for the reaper, so that a healthy copy can take its key. The object may hold the only
    /// good version of some chunks, so this first ensures that a healthy copy or the spool has the whole image.
    async fn queue_defective_copy_for_deletion(&self, defective: Location) -> JobResult {
        if self.store.store.has_clones(&defective.url).await? {
            return Err(StoreError::InUse.into());
        }
        // The mark tells the reaper whether it must find a whole copy before it deletes the object.
        let defect = if self.spool_unless_healthy_copy_exists().await? {
            defective.defect().unwrap_or("corrupt").to_owned()
        } else {
            REDUNDANT.to_owned()
        };
        let defective = defective.with_defect(Some(&defect));
        self.update_locations(None, None, Some(defective)).await?;
        Ok(ReplicationOutcome::Recheck)
    }

    /// Records the object at `url` as this node's copy, keeping the metadata that clients set on the copy it replaces.
    async fn record_own_copy(&self, replaced: Option<&Location>, url: &str) -> JobResult {
        let mut copy = self.store.location(url.to_owned());
        for (key, value) in replaced.iter().flat_map(|replaced| &replaced.metadata) {
            copy.metadata
                .entry(key.clone())
                .or_insert_with(|| value.clone());
        }
        self.update_locations(replaced, Some(copy), None).await
    }

    /// Updates the image's locations in the registry: removes `removed`, adds `healthy` as a healthy copy, and queues
    /// `discarded` for deletion by the reaper.
    async fn update_locations(
        &self,
        removed: Option<&Location>,
        healthy: Option<Location>,
        discarded: Option<Location>,
    ) -> JobResult {
        let registry = &self.storage.registry;
        let original = &self.image;
        let locations =
            original.locations_with(removed, healthy.map(|copy| copy.with_defect(None)));
        let mut image = Arc::clone(original);
        for _ in 0..RECORD_ATTEMPTS {
            let update = registry.set_copies(&image, locations.clone(), discarded.clone());
            match update.await {
                Ok(()) => return Ok(ReplicationOutcome::Repaired),
                Err(Error::Rejected(
                    Rejection::VersionConflict { .. } | Rejection::ImageNotFound,
                )) => {}
                Err(error) => return Err(error.into()),
            }
            // Retry if only attributes such as the name or tags have changed, so that the data need not be read again.
            let view = registry.read().await?;
            let is_unchanged = |now: &Arc<Image>| {
                (&now.locations, now.manifest) == (&original.locations, original.manifest)
                    // Do not retry if an import into other stores is under way: it may have removed this job's object.
                    && (now.import.is_none() || now.is_in(&self.store.name))
            };
            match view.image(original.id)?.filter(is_unchanged) {
                Some(now) if view.copies_pending_deletion(now.id)?.is_empty() => image = now,
                Some(_) | None => break,
            }
        }
        Ok(ReplicationOutcome::Recheck)
    }
}
