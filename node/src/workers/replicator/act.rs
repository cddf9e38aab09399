//! One errand, from its first read to the command that records it.
//!
//! It deletes no copy itself. What is to go it puts into the reaper's queue, in the command that changes the record, and
//! that holds only while the copies are those that the errand began with. Nothing is recorded that was not read back from its store.

use std::sync::Arc;

use glimpse_registry::{
    Error,
    image::{Image, Location},
    outcome::Rejection,
};
use glimpse_replication::planted::is_planted;
use glimpse_store::StoreError;

use super::{decide::Errand, job::Tally};
use crate::{
    app::NamedStore,
    workers::{holdings::Holdings, roster::Roster},
};

/// How often a result is offered to a record whose attributes keep changing.
const RECORD_ATTEMPTS: usize = 5;

/// How an errand has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Done {
    /// A copy is made, mended or given up.
    Healed,
    /// A step on the way is taken, or the record has changed: the image is to be looked at again.
    Again,
    /// The copies are as they were.
    Nothing,
}

/// Why an errand is to be tried again later.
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

/// An errand at work.
pub(super) struct Act {
    pub(super) holdings: Arc<Holdings>,
    pub(super) roster: Roster,
    /// At the version that was decided on.
    pub(super) image: Arc<Image>,
    pub(super) named: NamedStore,
    pub(super) tally: Tally,
    /// A defective object under the image's key that the record does not name. It may have chunks that no copy has.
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
            // Nothing else proves a chunk.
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
        // What an earlier attempt has put, or what was moved there.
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
            // The right to list them may be missing for good.
            Err(StoreError::Denied(_)) => Vec::new(),
            listed => listed?,
        };
        // Segments without their manifest, or an image without its snapshot, look the same, and may be all that is left.
        if !attempts.is_empty() && defective.is_some() {
            self.secure().await?;
        }
        for attempt in &attempts {
            own.discard(attempt).await?;
        }
        let made = self.named.location(self.fetch_into(own.as_ref()).await?);
        if !is_planted("a new copy is not read back") {
            // Its bytes were counted on their way there.
            self.tally.credit(self.image.size.unwrap_or(0));
            self.prove(&made, Arc::clone(own)).await?;
        }
        self.adopt(defective, &made.url).await
    }

    /// The same copy; where each node has its own, no other will do for it.
    pub(super) fn aimed(&self, copy: Location) -> Location {
        match self.roster.has_parts(&copy.store) && copy.holder().is_some() {
            true => copy.exact(),
            false => copy,
        }
    }

    /// Has the reaper remove a defective object, so that a sound one can take its name. Its good chunks may be the only
    /// ones, so all of the image has to be somewhere else first.
    async fn clear(&self, defective: Location) -> Result<Done, Failure> {
        if self.named.store.has_clones(&defective.url).await? {
            return Err(StoreError::InUse.into());
        }
        self.secure().await?;
        self.record(None, None, Some(defective)).await?;
        Ok(Done::Again)
    }

    /// Records what lies at that URL as this node's copy. What clients have noted on the one that it replaces stays.
    async fn adopt(&self, replaced: Option<&Location>, url: &str) -> Result<Done, Failure> {
        let mut copy = self.named.location(url.to_owned());
        for (key, value) in replaced.iter().flat_map(|replaced| &replaced.metadata) {
            copy.metadata
                .entry(key.clone())
                .or_insert_with(|| value.clone());
        }
        self.record(replaced, Some(copy), None).await
    }

    /// Changes the record: `sound` takes the place of `struck`, and `discarded` is for the reaper.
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
            // A new name or tag is no reason to read it all again.
            let view = registry.read().await?;
            let is_as_before = |now: &Arc<Image>| {
                (&now.locations, now.manifest) == (&began.locations, began.manifest)
                    // An import that has come and gone may have removed what lay under the key.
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
