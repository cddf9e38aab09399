//! Executes one replication job, from its first read to the registry command that records the result.
//!
//! A job never deletes a recorded copy itself. It adds the copy to the reaper's queue in the same command that updates
//! the record, and that command succeeds only if the copies are unchanged since the job began. A copy is recorded only
//! after it has been read back from its store.

use std::sync::Arc;

use glimpse_data::stores::named::NamedStore;
use glimpse_registry::{
    Error,
    image::{Image, Location},
    outcome::Rejection,
};
use glimpse_replication::planted::is_planted;
use glimpse_store::StoreError;

use super::{decide::Errand, stepped_task::Tally};
use crate::copies::{roster::Roster, storage_context::Holdings};

/// Maximum number of attempts to record a result when the image's attributes keep changing.
const RECORD_ATTEMPTS: usize = 5;

/// The outcome of a replication job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Done {
    /// A copy was created, repaired or dropped.
    Healed,
    /// An intermediate step was completed, or the record has changed, so the image must be examined again.
    Again,
    /// The copies are unchanged.
    Nothing,
}

/// The reason why a replication job failed and must be retried later.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Registry(#[from] Error),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the spool: {0}")]
    Spool(StoreError),
    #[error("{0}")]
    Manifest(String),
    #[error("no copy and no cache gives the chunk at byte {0}")]
    NoSource(u64),
    #[error("no copy that counts as sound can be reached")]
    NoCopy,
    #[error("the copy {0} is not found sound: {1}")]
    Unsound(String, String),
    #[error(
        "an object under the image's key is in the way: it is another service's, or another store's"
    )]
    InTheWay,
    #[error("it is slower than workers.replicator.min_rate")]
    TooSlow,
}

/// The context of a running replication job.
pub(super) struct Act {
    pub(super) holdings: Arc<Holdings>,
    pub(super) roster: Roster,
    /// The image's record at the version for which the job was decided.
    pub(super) image: Arc<Image>,
    pub(super) named: NamedStore,
    pub(super) tally: Tally,
    /// A defective object under the image's key that the record does not list. It may contain chunks that no recorded
    /// copy has.
    pub(super) remains: Option<Location>,
}

impl Act {
    pub(super) async fn run(self, errand: Errand) -> Result<Done, Failure> {
        self.named.health.check()?;
        match errand {
            Errand::Forget(copy) => self.record(Some(&copy), None, None).await,
            Errand::Unspool => self.unspool().await,
            Errand::Claim(copy) => match self.named.own().stat(&copy.url).await {
                Ok(_) => self
                    .adopt(Some(&copy), &copy.url)
                    .await
                    .map(|_| Done::Again),
                Err(StoreError::NotFound | StoreError::BadLocation) => Ok(Done::Nothing),
                Err(error) => Err(error.into()),
            },
            // Build the manifest first, because chunks cannot be verified without it.
            Errand::Make(_) | Errand::Drop { .. } if self.image.manifest.is_none() => {
                self.learn().await
            }
            Errand::Make(defective) => self.make(defective.as_ref()).await,
            Errand::Drop { own, kept } => {
                for copy in kept
                    .iter()
                    .filter(|_| !is_planted("other copies are trusted unread"))
                {
                    self.prove(copy, self.named.of(copy)).await?;
                }
                self.record(Some(&own), None, Some(own.clone())).await
            }
        }
    }

    async fn learn(&self) -> Result<Done, Failure> {
        let learned = self.holdings.machine.manifest(&self.image).await;
        learned.map_err(Failure::Manifest)?;
        self.tally.spend(self.image.size.unwrap_or(0)).await;
        match self.holdings.registry.image_local(self.image.id)? {
            Some(now) if now.manifest.is_none() => {
                Err(Failure::Manifest("its manifest is not recorded".to_owned()))
            }
            Some(_) | None => Ok(Done::Again),
        }
    }

    async fn make(mut self, defective: Option<&Location>) -> Result<Done, Failure> {
        if let Some(copy) = defective {
            let aimed = self.aimed(copy.clone());
            match self.is_sound(&aimed, self.named.of(&aimed)).await? {
                Some(true) => return self.record(defective, Some(copy.clone()), None).await,
                Some(false) => return self.clear(aimed).await,
                None => {}
            }
        }
        // Check for an object that an earlier attempt wrote or that was moved here.
        let (own, key) = (&Arc::clone(self.named.own()), self.image.id.to_string());
        for url in own.urls(&key)? {
            let found = self.aimed(self.named.location(url));
            let Some(is_sound) = self.is_sound(&found, Arc::clone(own)).await? else {
                continue;
            };
            let is_foreign = own.stat(&found.url).await?.foreign;
            if is_foreign && !(is_sound && defective.is_some()) || self.is_another_store().await? {
                return Err(Failure::InTheWay);
            }
            return match is_sound {
                true => self.adopt(defective, &found.url).await,
                false => {
                    self.remains = Some(found.clone().with_defect(Some("corrupt")));
                    self.clear(found).await
                }
            };
        }
        let attempts = match own.attempts(Some(&key)).await {
            // The permission to list unfinished uploads may be missing permanently.
            Err(StoreError::Denied(_)) => Vec::new(),
            listed => listed?,
        };
        // Secure the data first. Segments without their manifest, or an RBD image without its snapshot, look like
        // unfinished uploads but may be all that is left of the image.
        if !attempts.is_empty() && defective.is_some() {
            self.secure().await?;
        }
        for attempt in &attempts {
            own.discard(attempt).await?;
        }
        let made = self.named.location(self.fetch_into(own.as_ref()).await?);
        if !is_planted("a new copy is not read back") {
            // Do not count the read-back against the rate limit; the bytes were counted when they were written.
            self.tally.credit(self.image.size.unwrap_or(0));
            self.prove(&made, Arc::clone(own)).await?;
        }
        self.adopt(defective, &made.url).await
    }

    /// Pins a location to its holder if each node has its own part of the store, so that no other node's copy is read
    /// instead.
    pub(super) fn aimed(&self, copy: Location) -> Location {
        match self.roster.has_parts(&copy.store) && copy.holder().is_some() {
            true => copy.exact(),
            false => copy,
        }
    }

    /// Queues a defective object for the reaper, so that a healthy copy can take its key. The object may hold the only
    /// good version of some chunks, so the whole image is first secured elsewhere.
    async fn clear(&self, defective: Location) -> Result<Done, Failure> {
        if self.named.store.has_clones(&defective.url).await? {
            return Err(StoreError::InUse.into());
        }
        self.secure().await?;
        self.record(None, None, Some(defective)).await?;
        Ok(Done::Again)
    }

    /// Records the object at `url` as this node's copy, keeping the metadata that clients set on the copy it replaces.
    async fn adopt(&self, replaced: Option<&Location>, url: &str) -> Result<Done, Failure> {
        let mut copy = self.named.location(url.to_owned());
        for (key, value) in replaced.iter().flat_map(|replaced| &replaced.metadata) {
            copy.metadata
                .entry(key.clone())
                .or_insert_with(|| value.clone());
        }
        self.record(replaced, Some(copy), None).await
    }

    /// Updates the record: `sound` replaces `struck`, and `discarded` is queued for the reaper.
    async fn record(
        &self,
        struck: Option<&Location>,
        sound: Option<Location>,
        discarded: Option<Location>,
    ) -> Result<Done, Failure> {
        let (registry, began) = (&self.holdings.registry, &self.image);
        let locations = began.locations_with(struck, sound.map(|copy| copy.with_defect(None)));
        let mut image = Arc::clone(began);
        for _ in 0..RECORD_ATTEMPTS {
            match registry
                .set_copies(&image, locations.clone(), discarded.clone())
                .await
            {
                Ok(()) => return Ok(Done::Healed),
                Err(Error::Rejected(
                    Rejection::VersionConflict { .. } | Rejection::ImageNotFound,
                )) => {}
                Err(error) => return Err(error.into()),
            }
            // Retry if only attributes such as the name or tags have changed, so that the data need not be read again.
            let view = registry.read().await?;
            let is_as_before = |now: &Arc<Image>| {
                (&now.locations, now.manifest) == (&began.locations, began.manifest)
                    // An import that ran meanwhile may have removed the object under the key.
                    && (now.import.is_none() || now.is_in(&self.named.name))
            };
            match view.image(began.id)?.filter(is_as_before) {
                Some(now) if view.leaving(now.id)?.is_empty() => image = now,
                Some(_) | None => break,
            }
        }
        Ok(Done::Again)
    }
}
