//! The checks that a replication job makes, by reading the stores, before it relies on a copy.

use std::sync::Arc;

use glimpse_data::{stores::objects, worker_state::Doubt};
use glimpse_registry::image::{ImageId, Location};
use glimpse_store::{Store, StoreError};

use super::execute::{Act, Failure};
use crate::copies::copy_verifier::{Defect, Look, Seen};

impl Act {
    /// Returns true if this store and another store of the image are the same storage under two names. The object under
    /// the image's key is then the other store's copy, not a second one.
    ///
    /// The test writes a temporary probe object to this store and looks for it in the others.
    pub(super) async fn is_another_store(&self) -> Result<bool, StoreError> {
        let (own, others) = (self.named.own(), self.image.locations.iter());
        let others = others.filter(|at| at.store != self.named.name);
        let mut others = Vec::from_iter(others.filter_map(|at| self.holdings.writable(&at.store)));
        // A store with per-project accounts can hold only images, so it cannot take a probe.
        if others.is_empty() || own.projects().is_some() {
            return Ok(false);
        }
        let key = ImageId(u128::from(self.holdings.registry.node()).to_be_bytes()).to_string();
        // Remove any probe left by an earlier test, which would be mistaken for this one.
        others.retain(|other| other.store.projects().is_none());
        for named in others.iter().chain([&&self.named]) {
            objects::remove_key(named, &key).await?;
        }
        let mut writer = own.put(&key, Some(1)).await?;
        writer.write("?".into()).await?;
        let probe = writer.finish().await?;
        let mut is_seen = Ok(false);
        for other in others {
            for url in other.store.urls(&key)? {
                match other.own().stat(&url).await {
                    Err(StoreError::NotFound) => {}
                    seen => is_seen = seen.map(|_| true),
                }
            }
        }
        objects::remove(own.as_ref(), &probe.url).await?;
        is_seen
    }

    /// Reads the copies that are not marked as defective until one is verified as healthy. Fails if none is.
    pub(super) async fn prove_any(&self) -> Result<(), Failure> {
        let mut outcome = Err(Failure::NoCopy);
        for (copy, store) in self.sources() {
            if outcome.is_err() && copy.defect().is_none() {
                outcome = self.prove(&copy, store).await;
            }
        }
        outcome
    }

    async fn look(&self, copy: &Location, store: Arc<dyn Store>) -> Seen {
        let mut look = Look::new(Arc::clone(&self.image), copy.clone(), store);
        loop {
            let before = look.offset;
            let seen = look
                .advance(&self.holdings, self.holdings.config.replicator.slice)
                .await;
            self.tally.spend(look.offset - before).await;
            if let Some(seen) = seen {
                return seen;
            }
        }
    }

    /// Reads a copy and returns whether it is healthy, or `None` if the object does not exist.
    pub(super) async fn is_sound(
        &self,
        copy: &Location,
        store: Arc<dyn Store>,
    ) -> Result<Option<bool>, Failure> {
        match self.look(copy, store).await {
            Seen::Sound => Ok(Some(true)),
            Seen::Defect(Defect::Missing, _) => Ok(None),
            Seen::Defect(Defect::WrongSize | Defect::Corrupt, _) => Ok(Some(false)),
            Seen::Defect(Defect::Unreadable, cause) => Err(unsound(copy, cause)),
        }
    }

    pub(super) async fn prove(
        &self,
        copy: &Location,
        store: Arc<dyn Store>,
    ) -> Result<(), Failure> {
        match self.look(copy, store).await {
            Seen::Sound => Ok(()),
            Seen::Defect(Defect::Unreadable, cause) => Err(unsound(copy, cause)),
            Seen::Defect(_, cause) => {
                let doubt = Doubt {
                    image: self.image.id,
                    store: copy.store.clone(),
                    holder: copy.holder().map(str::to_owned),
                };
                let most = self.holdings.config.store_auditor.max_findings;
                self.holdings.tidings.doubt(doubt, most);
                Err(unsound(copy, cause))
            }
        }
    }
}

fn unsound(copy: &Location, cause: String) -> Failure {
    let place = match copy.holder() {
        Some(node) => format!("on {node}"),
        None => format!("in {}", copy.store),
    };
    Failure::Unsound(place, cause)
}
