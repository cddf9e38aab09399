//! The reaper's search for orphans, and what the registry knows of an object.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::StreamExt;
use glimpse_registry::image::ImageId;
use glimpse_store::Listed;
use tokio::time::Instant;

use super::{
    Reaper,
    decide::{self, Object, OrphanFate},
};
use crate::{app::NamedStore, data::objects, workers::StepError};

/// Which stores one node searches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    /// Those of which each node may have a part: every node its own.
    Own,
    /// Those that are the same for all: one node for all.
    All,
}

impl Reaper {
    /// Searches the stores whose turn it is, each for itself.
    pub(super) async fn sweep(&mut self, part: Part) -> Result<(), StepError> {
        let mut outcome = Ok(());
        let app = Arc::clone(&self.app);
        for (name, named) in &app.stores.by_name {
            let theirs = named.elsewhere.is_some() != (part == Part::Own);
            let due = self.next_sweep.get(name);
            if theirs
                || !self.sees_to(name)
                || !named.store.capabilities().writable
                || due.is_some_and(|due| *due > Instant::now())
                || self.is_paused()
            {
                continue;
            }
            let result = match named.health.check() {
                Ok(()) => (self.sweep_attempts(named).await).and(self.sweep_store(named).await),
                Err(error) => Err(StepError::store(name, error)),
            };
            let pause = match result {
                Ok(()) => self.config.sweep_interval,
                Err(_) => self.config.sweep_interval.min(self.config.max_backoff),
            };
            self.next_sweep.insert(name.clone(), Instant::now() + pause);
            outcome = outcome.and(result);
        }
        outcome
    }

    /// Removes what uploads left on a server that was away when they failed.
    async fn sweep_attempts(&mut self, named: &NamedStore) -> Result<(), StepError> {
        if self.next_attempts > Instant::now() {
            return Ok(());
        }
        let (name, store) = (&named.name, named.own());
        let failed = |error| StepError::store(name, error);
        let attempts = store.attempts(None).await.map_err(failed)?;
        if !attempts.is_empty() {
            self.next_attempts =
                Instant::now() + self.config.sweep_interval.min(self.config.max_backoff);
            // After the listing: an upload is recorded before it begins, so one that is not any more has ended.
            drop(self.app.registry.read().await?);
        }
        let mut outcome = Ok(());
        // Only what two searches have seen: the clone that Nova is just making for an image looks the same for a moment.
        let before = std::mem::replace(&mut self.attempts, attempts.into_iter().collect());
        for attempt in self.attempts.intersection(&before) {
            // Beside an image's data nothing is touched: a server that is behind may not know that they belong together.
            if matches!(self.object(&attempt.key)?, Object::Leftover) && !self.is_paused() {
                tracing::info!(
                    image.id = attempt.key,
                    store = name,
                    "removing an unfinished upload"
                );
                outcome = outcome.and(store.discard(attempt).await);
            }
        }
        outcome.map_err(failed)
    }

    /// Removes what unfinished puts left in one store, those of earlier processes and those that
    /// failed to clean up after themselves; then its orphans.
    async fn sweep_store(&mut self, named: &NamedStore) -> Result<(), StepError> {
        let name = &named.name;
        let failed = |error| StepError::store(name, error);
        let removed = named.own().remove_unfinished().await.map_err(failed)?;
        if removed > 0 {
            tracing::info!(store = name, removed, "removed unfinished uploads");
        }
        let mut listing = named.own().list().await.map_err(failed)?;
        // What it knew before is forgotten only when the whole store has been seen.
        let others = self.suspects.keys().filter(|(store, _)| store != name);
        let room = self.config.max_suspects.saturating_sub(others.count());
        let mut suspects = BTreeMap::new();
        while let Some(object) = listing.next().await {
            let Listed { key, url, .. } = object.map_err(failed)?;
            let place = (name.clone(), key);
            let since = self.suspects.get(&place).copied();
            let seen = since.map(|since| since.elapsed());
            let about = self.object(&place.1)?;
            match decide::orphan(&about, seen, self.config.orphan_grace) {
                OrphanFate::Keep => {}
                OrphanFate::Suspect if suspects.len() >= room => {}
                OrphanFate::Suspect => {
                    suspects.insert(place, since.unwrap_or_else(Instant::now));
                }
                OrphanFate::Remove => {
                    // The second look asks the group, not only this node.
                    drop(self.app.registry.read().await?);
                    if self.is_paused() {
                        return Ok(());
                    }
                    let about = self.object(&place.1)?;
                    let fate = decide::orphan(&about, seen, self.config.orphan_grace);
                    if fate != OrphanFate::Remove {
                        continue;
                    }
                    // Another node may search the same directory, and an image without data may get some meanwhile:
                    // an upload of its own keeps both out.
                    if let Ok(id) = place.1.parse::<ImageId>()
                        && self.app.registry.read_local().image(id)?.is_some()
                    {
                        // Anybody can put one into his own account: that is not in the image's way, and waits for its end.
                        let store = named.own();
                        if store.projects().is_none()
                            || store.urls(&place.1).map_err(failed)?.contains(&url)
                        {
                            self.leftover(name, id).await?;
                        }
                        continue;
                    }
                    // Where it was found: the place of a key may go by an owner, and it has none any more.
                    match objects::remove_put(named, &url).await {
                        Ok(true) => {
                            self.app.data.counters.orphans_reaped.add(1);
                            tracing::warn!(image.id = place.1, store = name, "removed an orphan");
                        }
                        Ok(false) => {}
                        Err(error) => {
                            tracing::warn!(image.id = place.1, store = name, %error, "an orphan stays");
                            suspects.extend(since.map(|since| (place, since)));
                        }
                    }
                }
            }
        }
        self.suspects.retain(|(store, _), _| store != name);
        self.suspects.extend(suspects);
        Ok(())
    }

    /// What the registry knows of an object.
    fn object(&self, key: &str) -> Result<Object, StepError> {
        let Ok(id) = key.parse::<ImageId>() else {
            return Ok(Object::Unknown);
        };
        let view = self.app.registry.read_local();
        let uploading = || {
            let before = ImageId((u128::from_be_bytes(id.0).wrapping_sub(1)).to_be_bytes());
            let after = (id.0 != [0; 16]).then_some(before);
            view.uploads(after, 1)
                .map(|rows| rows.first().is_some_and(|row| row.image_id == id))
        };
        Ok(match view.image(id)? {
            _ if uploading()? => Object::Uploading,
            // What it has put is not the image's yet.
            Some(image) if image.import.as_ref().is_some_and(|i| i.task.is_some()) => {
                Object::Uploading
            }
            // Any location: its store may have been renamed or moved since, and then the object is
            // the only copy under an old name.
            Some(image) if !image.locations.is_empty() => Object::OfData,
            Some(_) => Object::Leftover,
            None if view.id_taken(id)? => Object::Leftover,
            None => Object::Unknown,
        })
    }
}
