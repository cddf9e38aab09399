//! The spool: where an image lies while objects that may have its only good chunks are replaced.
//!
//! It stays there for `keep_spooled` after its copies were put right, since a server may carry out a delete long after
//! it has timed out; and then until a copy was read once more (`Errand::Unspool`).

use std::sync::Arc;

use futures_util::TryStreamExt as _;
use glimpse_registry::image::{ImageId, Location};
use glimpse_replication::planted::is_planted;
use glimpse_store::{Store, StoreError};
use tokio::time::Instant;

use super::act::{Act, Done, Failure};
use crate::{data::objects, workers::holdings::Holdings};

impl Holdings {
    /// Learns what an earlier process has spooled, and clears away what was not finished.
    pub(super) async fn list_spool(&self) -> Result<(), StoreError> {
        let Some(spool) = self.machine.spool(false).await? else {
            return Ok(());
        };
        spool.remove_unfinished().await?;
        let mut listing = spool.list().await?;
        while let Some(object) = listing.try_next().await? {
            if let Ok(id) = object.key.parse() {
                let mut spooled = self.tidings.spooled.lock();
                spooled.entry(id).or_insert_with(Instant::now);
            }
        }
        Ok(())
    }

    /// The image is in the spool, or about to be, and its time there begins anew.
    pub(super) fn needs_spool(&self, id: ImageId) {
        self.tidings.spooled.lock().insert(id, Instant::now());
    }

    /// Whether it may be there.
    pub(super) fn is_spooled(&self, id: ImageId) -> bool {
        self.tidings.spooled.lock().contains_key(&id)
    }

    /// Whether the image is in the spool, and has not needed that for long enough.
    pub(super) fn is_spooled_too_long(&self, id: ImageId) -> bool {
        let needed = self.tidings.spooled.lock().get(&id).copied();
        needed.is_some_and(|at| {
            at.elapsed() >= self.config.replicator.keep_spooled
                || is_planted("the spool is not kept")
        })
    }

    pub(super) async fn unspool(&self, id: ImageId) -> Result<(), StoreError> {
        if let Some((spool, copies)) = self.spooled(id).await? {
            for copy in copies {
                objects::remove(spool.as_ref(), &copy.url).await?;
            }
        }
        self.tidings.spooled.lock().remove(&id);
        Ok(())
    }

    /// The spool if there is one, and where it would have the image.
    pub(super) async fn spooled(
        &self,
        id: ImageId,
    ) -> Result<Option<(Arc<dyn Store>, Vec<Location>)>, StoreError> {
        let Some(spool) = self.machine.spool(false).await? else {
            return Ok(None);
        };
        let copies = spool.urls(&id.to_string())?.into_iter().map(in_spool);
        Ok(Some((spool, copies.collect())))
    }
}

impl Act {
    /// Makes sure that all of the image is somewhere else than in its defective copies: in a sound one, or in the spool.
    pub(super) async fn secure(&self) -> Result<(), Failure> {
        if is_planted("a defective copy goes before its chunks are saved")
            || self.prove_any().await.is_ok()
        {
            return Ok(());
        }
        match self.spool().await {
            Err(Failure::Store(error)) => Err(Failure::Spool(error)),
            outcome => outcome,
        }
    }

    async fn spool(&self) -> Result<(), Failure> {
        let (holdings, id) = (&self.holdings, self.image.id);
        if let Some((spool, copies)) = holdings.spooled(id).await? {
            for copy in copies {
                match self.is_sound(&copy, Arc::clone(&spool)).await? {
                    Some(true) => {
                        holdings.needs_spool(id);
                        return Ok(());
                    }
                    // It may be all that is left of its other chunks.
                    Some(false) => {
                        self.prove_sources().await?;
                        objects::remove(spool.as_ref(), &copy.url).await?;
                    }
                    None => {}
                }
            }
        }
        let spool = holdings.machine.spool(true).await?;
        let spool = spool.ok_or(StoreError::Unsupported("there is no spool"))?;
        // Before: a put that fails may have taken effect.
        holdings.needs_spool(id);
        let fetched = self.fetch_into(spool.as_ref()).await;
        if let Err(Failure::NoSource(_) | Failure::Manifest(_)) = fetched {
            holdings.tidings.spooled.lock().remove(&id);
        }
        self.prove(&in_spool(fetched?), spool).await
    }

    /// That no copy is marked says only that no auditor has come by.
    pub(super) async fn unspool(&self) -> Result<Done, Failure> {
        self.prove_any().await?;
        self.holdings
            .unspool(self.image.id)
            .await
            .map_err(Failure::Spool)?;
        Ok(Done::Nothing)
    }
}

fn in_spool(url: String) -> Location {
    Location {
        url,
        store: "spool".to_owned(),
        metadata: [].into(),
    }
}
