//! What an errand makes sure of, by reading, before it relies on it.

use std::sync::Arc;

use glimpse_registry::image::{ImageId, Location};
use glimpse_replication::planted::is_planted;
use glimpse_store::{Store, StoreError};

use super::act::{Act, Failure};
use crate::{
    data::objects,
    workers::look::{Defect, Look, Seen},
};

impl Act {
    /// Whether this store and another one of the image are one place under two names, as an object shows that is put
    /// here for a moment. What lies under the image's key is then that store's copy, and no second one.
    pub(super) async fn is_another_store(&self) -> Result<bool, StoreError> {
        let (own, others) = (self.named.own(), self.image.locations.iter());
        let others = others.filter(|at| at.store != self.named.name);
        let mut others = Vec::from_iter(others.filter_map(|at| self.holdings.writable(&at.store)));
        // There only images have a place.
        if others.is_empty() || own.projects().is_some() {
            return Ok(false);
        }
        let key = ImageId(u128::from(self.holdings.registry.node()).to_be_bytes()).to_string();
        // What an earlier one has left anywhere would be taken for this one.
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

    /// Makes sure that all of the image is somewhere else than in its defective copies: in a sound one, or in the spool.
    pub(super) async fn secure(&self) -> Result<(), Failure> {
        if is_planted("a defective copy goes before its chunks are saved") {
            return Ok(());
        }
        for (copy, store) in self.sources() {
            if copy.defect().is_none() && self.prove(&copy, store).await.is_ok() {
                return Ok(());
            }
        }
        let spool = self.holdings.machine.spool(true).await?;
        let spool = spool.ok_or(StoreError::Unsupported("there is no spool"))?;
        for copy in self.spooled(spool.as_ref())? {
            match self.is_sound(&copy, Arc::clone(&spool)).await? {
                Some(true) => return Ok(()),
                Some(false) => drop(objects::remove(spool.as_ref(), &copy.url).await?),
                None => {}
            }
        }
        let url = self.fetch_into(spool.as_ref()).await?;
        self.prove(&in_spool(url), spool).await
    }

    /// Where the spool would have the image.
    pub(super) fn spooled(&self, spool: &dyn Store) -> Result<Vec<Location>, StoreError> {
        let urls = spool.urls(&self.image.id.to_string())?;
        Ok(urls.into_iter().map(in_spool).collect())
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

    /// `None`: there is no such object.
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
            Seen::Defect(_, cause) => Err(unsound(copy, cause)),
        }
    }
}

fn in_spool(url: String) -> Location {
    Location {
        url,
        store: "spool".to_owned(),
        metadata: [].into(),
    }
}

fn unsound(copy: &Location, cause: String) -> Failure {
    let place = match copy.holder() {
        Some(node) => format!("on {node}"),
        None => format!("in {}", copy.store),
    };
    Failure::Unsound(place, cause)
}
