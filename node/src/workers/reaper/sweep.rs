//! The reaper's search for orphans: first all of a store is counted (`census`), then what was seen before goes.

use std::sync::Arc;

use glimpse_registry::image::ImageId;
use glimpse_store::Listed;
use tokio::time::Instant;

use super::{
    Collector,
    census::{Census, Suspect, Thing},
    decide::{self, Object, OrphanFate},
    quarantined,
};
use crate::{
    app::{App, NamedStore},
    data::{objects, references::References, staging},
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
            if theirs || !self.sees_to(name) || !named.store.capabilities().writable {
                continue;
            }
            if self
                .next_sweep
                .get(name)
                .is_none_or(|due| *due <= Instant::now())
            {
                let result = self.search(named).await;
                let pause = match result {
                    Ok(()) => self.config.sweep_interval,
                    Err(_) => self.config.sweep_interval.min(self.config.max_backoff),
                };
                self.next_sweep.insert(name.clone(), Instant::now() + pause);
                outcome = outcome.and(result);
            }
            if let Some(mut census) = self.censuses.remove(name) {
                outcome = outcome.and(self.remove_orphans(named, &mut census).await);
                self.censuses.insert(name.clone(), census);
            }
        }
        outcome
    }

    /// Removes what unfinished puts left where the store itself knows that their writer is gone, and counts the rest.
    async fn search(&mut self, named: &NamedStore) -> Result<(), StepError> {
        let name = &named.name;
        let failed = |error| StepError::store(name, error);
        named.health.check().map_err(failed)?;
        if !self.is_held_back() {
            let removed = named.own().remove_unfinished().await.map_err(failed)?;
            if removed > 0 {
                tracing::info!(store = name, removed, "removed unfinished uploads");
            }
        }
        // What it knew before is forgotten only when the whole store has been seen.
        let before = self.censuses.get(name);
        let mut census = Census::take(&self.holdings, named, before, &self.config).await?;
        let is_new =
            |thing: &&Thing| before.is_none_or(|before| !before.suspects.contains_key(*thing));
        self.totals.found += census.suspects.keys().filter(is_new).count() as u64;
        self.raise_alarm(name, &census);
        let expired = self.delete_expired(named, &mut census.quarantined).await;
        self.censuses.insert(name.clone(), census);
        self.totals.passes += 1;
        self.totals.last_pass = Some(self.holdings.registry.clock());
        expired
    }

    /// If too much looks orphaned; else it ends.
    fn raise_alarm(&self, store: &str, census: &Census) {
        let mut alarms = self.holdings.tidings.alarms.lock();
        if !census.is_too_much(&self.config) {
            alarms.remove(store);
            return;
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
    }

    /// Tries each that is ripe once, over as many steps as that takes.
    async fn remove_orphans(
        &mut self,
        named: &NamedStore,
        census: &mut Census,
    ) -> Result<(), StepError> {
        let alarm = self
            .holdings
            .tidings
            .alarms
            .lock()
            .get(&named.name)
            .copied();
        let is_released =
            |one: &Suspect| alarm.is_none_or(|confirmed| Some(one.since) <= confirmed);
        let (mut gone, mut outcome) = (Vec::new(), Ok(()));
        for (thing, suspect) in &mut census.suspects {
            if !suspect.is_ripe || !is_released(suspect) {
                continue;
            }
            if !self.may_remove() || named.health.check().is_err() {
                break;
            }
            suspect.is_ripe = false;
            self.spent += 1;
            match self.remove_orphan(named, thing, *suspect).await {
                Ok(is_gone) => gone.extend(is_gone.then(|| thing.clone())),
                Err(error) => {
                    outcome = Err(error);
                    break;
                }
            }
        }
        self.totals.healed += gone.len() as u64;
        gone.iter().for_each(|thing| census.strike(thing));
        outcome
    }

    /// Whether it is dealt with.
    async fn remove_orphan(
        &self,
        named: &NamedStore,
        thing: &Thing,
        suspect: Suspect,
    ) -> Result<bool, StepError> {
        let (name, store, key) = (&named.name, named.own(), thing.key());
        // The last look asks the group, not only this node.
        let view = self.holdings.registry.read().await?;
        let about = thing.about(&view, &self.holdings.roster(&view)?, name)?;
        let fate = decide::orphan(
            &about,
            Some(suspect.since.elapsed()),
            self.config.orphan_grace,
        );
        let (Ok(id), OrphanFate::Remove, false) =
            (key.parse::<ImageId>(), fate, self.is_held_back())
        else {
            return Ok(false);
        };
        let url = match thing {
            Thing::Object { url, .. } => url,
            Thing::Attempt(attempt) => {
                tracing::info!(
                    image.id = key,
                    store = name,
                    "removing an unfinished upload"
                );
                let discarded = store.discard(attempt).await.inspect_err(|error| {
                    tracing::warn!(image.id = key, store = name, %error, "an unfinished upload stays");
                });
                return Ok(discarded.is_ok());
            }
        };
        if about == Object::Stray {
            // The replicator reads the other copies first.
            let mut strays = self.holdings.tidings.strays.lock();
            let has_room = strays.len() < self.config.max_failures;
            strays.extend(has_room.then(|| ((id, name.clone()), url.clone())));
            return Ok(has_room);
        }
        let references = References::scan(&view, named).await?;
        if let Some(other) = references.other_image(&view, named, url, id)? {
            tracing::warn!(image.id = key, %other, store = name, "an object stays, because another image has it");
            return Ok(false);
        }
        // Another node may search the same directory, and an image without data may get some meanwhile: an upload of
        // its own keeps both out.
        if view.image(id)?.is_some() {
            drop(view);
            // Anybody can put one into his own account: that is not in the image's way, and waits for its end.
            let urls = store
                .urls(key)
                .map_err(|error| StepError::store(name, error));
            let is_in_the_way = store.projects().is_none() || urls?.contains(url);
            return Ok(is_in_the_way && self.leftover(name, id).await?);
        }
        drop(view);
        // Where it was found: the place of a key may go by an owner, and it has none any more.
        match objects::remove_put(named, url).await {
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

/// One look at all that the stores and staging have, as far as this node reaches it, and at what is overdue for removal.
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
    for collector in Collector::all(&holdings) {
        findings.extend(collector.waiting()?);
    }
    let in_staging = quarantined::in_staging(&holdings.staging)
        .await
        .unwrap_or_default();
    findings.extend(
        in_staging
            .iter()
            .filter_map(|object| quarantined::finding(&holdings.staging.name, object, config)),
    );
    let staged = staging::unwanted(app.staging.named.store.as_ref(), || {
        app.registry.read_local()
    });
    let staged = staged.await?.into_iter().map(|Listed { key, .. }| {
        Finding::new(
            format!("staged file {key}"),
            "no image needs it",
            "the importer removes it",
        )
    });
    findings.extend(staged);
    Ok(findings)
}
