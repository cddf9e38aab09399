//! The reaper's search for orphans: first all of a store is counted (`census`), then what was seen before goes.

use std::sync::Arc;

use glimpse_registry::image::ImageId;
use tokio::time::Instant;

use super::{
    Collector,
    census::{Census, Suspect, object},
    decide::{self, Object, OrphanFate},
};
use crate::{
    app::{App, NamedStore},
    data::objects,
    workers::{Finding, StepError, holdings::Holdings},
};

/// Which stores one node searches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    /// Those of which each node may have a part: every node its own.
    Own,
    /// Those that are the same for all: one node for all.
    All,
}

impl Collector {
    /// Searches the stores whose turn it is, each for itself.
    pub(crate) async fn sweep(&mut self, part: Part) -> Result<(), StepError> {
        let mut outcome = Ok(());
        let holdings = Arc::clone(&self.holdings);
        for (name, named) in &holdings.stores.by_name {
            let theirs = named.elsewhere.is_some() != (part == Part::Own);
            let due = self.next_sweep.get(name);
            if theirs
                || !self.sees_to(name)
                || !named.store.capabilities().writable
                || due.is_some_and(|due| *due > Instant::now())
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
            drop(self.holdings.registry.read().await?);
        }
        let mut outcome = Ok(());
        // Only what two searches have seen: the clone that Nova is just making for an image looks the same for a moment.
        let before = std::mem::replace(&mut self.attempts, attempts.into_iter().collect());
        for attempt in self.attempts.intersection(&before) {
            // Beside an image's data nothing is touched: a server that is behind may not know that they belong together.
            let about = object(
                &self.holdings.registry.read_local(),
                None,
                name,
                &attempt.key,
            )?;
            if about == Object::Leftover && self.may_remove() {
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
        if self.may_remove() {
            let removed = named.own().remove_unfinished().await.map_err(failed)?;
            if removed > 0 {
                tracing::info!(store = name, removed, "removed unfinished uploads");
            }
        }
        // What it knew before is forgotten only when the whole store has been seen.
        let before = self.censuses.get(name);
        let mut census = Census::take(&self.holdings, named, before, &self.config).await?;
        let is_new =
            |key: &&String| before.is_none_or(|before| !before.suspects.contains_key(*key));
        self.totals.found += census.suspects.keys().filter(is_new).count() as u64;
        let outcome = self.remove_orphans(named, &mut census).await;
        self.censuses.insert(name.clone(), census);
        self.totals.passes += 1;
        self.totals.last_pass = Some(self.holdings.registry.clock());
        outcome
    }

    /// Up to when suspects have to have been seen first to be removed; `None`: none may be.
    fn released(&self, store: &str, census: &Census) -> Option<Instant> {
        let mut alarms = self.holdings.tidings.alarms.lock();
        if !census.is_too_much(&self.config) {
            alarms.remove(store);
            return Some(Instant::now());
        }
        let confirmed = *alarms.entry(store.to_owned()).or_default();
        let is_covered = |one: &Suspect| confirmed.is_some_and(|at| one.since <= at);
        if !census.suspects.values().all(is_covered) {
            let Census {
                orphans, objects, ..
            } = census;
            tracing::error!(
                store,
                orphans,
                objects,
                "too much looks orphaned: it stays until `glimpse worker confirm reaper`"
            );
        }
        confirmed
    }

    async fn remove_orphans(
        &mut self,
        named: &NamedStore,
        census: &mut Census,
    ) -> Result<(), StepError> {
        let Some(released) = self.released(&named.name, census) else {
            return Ok(());
        };
        let ripe = census
            .suspects
            .iter()
            .filter(|(_, one)| one.is_ripe && one.since <= released);
        for (key, suspect) in Vec::from_iter(ripe.map(|(key, one)| (key.clone(), one.clone()))) {
            if self.remove_orphan(named, &key, suspect).await? {
                census.strike(&key);
                self.totals.healed += 1;
            }
        }
        Ok(())
    }

    /// Whether it is dealt with.
    async fn remove_orphan(
        &self,
        named: &NamedStore,
        key: &str,
        suspect: Suspect,
    ) -> Result<bool, StepError> {
        let (name, store) = (&named.name, named.own());
        // The last look asks the group, not only this node.
        let view = self.holdings.registry.read().await?;
        let about = object(&view, Some(&self.holdings.roster(&view)?), name, key)?;
        let fate = decide::orphan(
            &about,
            Some(suspect.since.elapsed()),
            self.config.orphan_grace,
        );
        let (Ok(id), OrphanFate::Remove, true) = (key.parse::<ImageId>(), fate, self.may_remove())
        else {
            return Ok(false);
        };
        if about == Object::Stray {
            // The replicator reads the other copies first.
            let mut strays = self.holdings.tidings.strays.lock();
            let has_room = strays.len() < self.config.max_failures;
            strays.extend(has_room.then(|| ((id, name.clone()), suspect.url)));
            return Ok(has_room);
        }
        // Another node may search the same directory, and an image without data may get some meanwhile: an upload of
        // its own keeps both out.
        if view.image(id)?.is_some() {
            drop(view);
            // Anybody can put one into his own account: that is not in the image's way, and waits for its end.
            let urls = store
                .urls(key)
                .map_err(|error| StepError::store(name, error));
            let is_in_the_way = store.projects().is_none() || urls?.contains(&suspect.url);
            return Ok(is_in_the_way && self.leftover(name, id).await?);
        }
        drop(view);
        // Where it was found: the place of a key may go by an owner, and it has none any more.
        match objects::remove_put(named, &suspect.url).await {
            Ok(removed) => {
                if removed {
                    self.holdings.counters.orphans_reaped.add(1);
                    tracing::warn!(image.id = key, store = name, "removed an orphan");
                }
                Ok(removed)
            }
            Err(error) => {
                tracing::warn!(image.id = key, store = name, %error, "an orphan stays");
                Ok(false)
            }
        }
    }
}

/// One look at all that the stores have, as far as this node reaches it.
pub(crate) async fn examine(app: &Arc<App>) -> Result<Vec<Finding>, StepError> {
    let (holdings, config, mut findings) =
        (Holdings::of(app), &app.config.workers.reaper, Vec::new());
    drop(app.registry.read().await?);
    for (name, named) in &holdings.stores.by_name {
        if named.store.capabilities().writable && named.health.check().is_ok() {
            let census = Census::take(&holdings, named, None, config).await?;
            findings.extend(census.findings(name, config));
        }
    }
    Ok(findings)
}
