//! The reaper's way through the registry's queue of deleted data.

use std::{collections::BTreeSet, sync::Arc};

use glimpse_registry::image::{Location, PendingDelete};
use glimpse_store::StoreError;
use tokio::time::Instant;

use super::Reaper;
use crate::{
    app::{App, NamedStore},
    data::objects,
    outbound::shown,
    stores::{elsewhere::HOLDER, healing},
    workers::{StepError, backoff},
};

/// A removal that is put off.
pub(super) struct Failed {
    failures: u32,
    not_before: Instant,
}

/// What is to be done about an entry of the queue.
enum Errand<'a> {
    Remove(&'a NamedStore),
    /// It leaves the queue, and the data stays.
    Forget,
    /// Its store may be configured again.
    Wait,
}

impl<'a> Errand<'a> {
    fn of(app: &'a App, pending: &PendingDelete) -> Result<Self, StepError> {
        let Location {
            url,
            store,
            metadata,
        } = &pending.location;
        let image = app.registry.image_local(pending.image_id)?;
        let mut kept = image.iter().flat_map(|image| &image.locations);
        // Without its credentials, or under another name of its store.
        let (same, holder) = (healing::cleaned(url), metadata.get(HOLDER));
        let same = same.as_ref().unwrap_or(url);
        let is_kept = kept.any(|at| at.url == *same && at.metadata.get(HOLDER) == holder);
        if is_kept || healing::has_no_driver(url) {
            return Ok(Self::Forget);
        }
        // An image that is still there may have got a new copy under the store's new name.
        let renamed = || healing::store_at(&app.stores, url).filter(|_| image.is_none());
        Ok(app
            .place(store)
            .or_else(renamed)
            .map_or(Self::Wait, Self::Remove))
    }
}

impl Reaper {
    /// Goes through the queue of deleted data once. Failures past what can be remembered have no
    /// pause of their own: after a batch of them the pass ends, and the next one begins behind
    /// them, so that what can be removed has its turn whatever cannot.
    pub(super) async fn deletes(&mut self) -> Result<(), StepError> {
        let app = Arc::clone(&self.app);
        let mut after = std::mem::take(&mut self.resume);
        let mut unremembered = 0;
        let mut done = Vec::new();
        // A store, or a node's part of it, that cannot be reached is left alone for the rest of the pass.
        let mut down = BTreeSet::new();
        while self.duty.is_held() {
            let view = self.app.registry.read_local();
            let queue = view.pending_deletes(after, self.config.batch)?;
            drop(view);
            let Some(last) = queue.last() else {
                return self.reaped(&mut done).await;
            };
            after = last.sequence;
            for pending in &queue {
                let waiting = self
                    .failed
                    .get(&pending.sequence)
                    .is_some_and(|failed| failed.not_before > Instant::now());
                let location = &pending.location;
                let place = (
                    location.store.clone(),
                    location.metadata.get(HOLDER).cloned(),
                );
                if waiting || down.contains(&place) {
                    continue;
                }
                let errand = Errand::of(&app, pending)?;
                let store = match errand {
                    Errand::Remove(named) => &named.name,
                    Errand::Forget | Errand::Wait => &location.store,
                };
                if !self.sees_to(store) {
                    continue;
                }
                if self.is_paused() {
                    return self.reaped(&mut done).await;
                }
                // How the account of one project is says nothing of the others.
                let is_one =
                    (app.place(store)).is_none_or(|named| named.store.projects().is_none());
                // Once another node has the duty and has done this, what lies there may be a new copy.
                let removing = Self::remove(&app, pending, errand);
                let Some(removed) = self.duty.during(&self.app.registry, removing).await else {
                    return self.reaped(&mut done).await;
                };
                match removed {
                    Ok(()) => done.push(pending.sequence),
                    Err(error) => {
                        if is_one
                            && matches!(error, StoreError::Unavailable(_) | StoreError::Denied(_))
                        {
                            down.insert(place);
                        }
                        if self.put_off(pending, &error) {
                            continue;
                        }
                        self.resume = pending.sequence;
                        unremembered += 1;
                        if unremembered >= self.config.batch {
                            return self.reaped(&mut done).await;
                        }
                    }
                }
            }
            self.reaped(&mut done).await?;
        }
        Ok(())
    }

    async fn remove(
        app: &App,
        pending: &PendingDelete,
        errand: Errand<'_>,
    ) -> Result<(), StoreError> {
        let location = &pending.location;
        let named = match errand {
            Errand::Remove(named) => named,
            Errand::Forget => {
                tracing::info!(image.id = %pending.image_id, url = shown(&location.url), "a location is given up, and its data stays");
                return Ok(());
            }
            Errand::Wait => {
                let why = format!("store {:?} is not configured", location.store);
                return Err(StoreError::Unavailable(why));
            }
        };
        named.health.check()?;
        match objects::remove(named.of(location).as_ref(), &location.url).await {
            Ok(removed) => {
                app.data.counters.objects_reaped.add(u64::from(removed));
                Ok(())
            }
            // A store that cannot remove (http): the data is not ours (image-api 7.3).
            Err(StoreError::Unsupported(_)) if !named.store.capabilities().writable => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Remembers a failure, so that it is not tried again before a pause. `false`: there is no
    /// room for another.
    fn put_off(&mut self, pending: &PendingDelete, error: &StoreError) -> bool {
        let config = &self.config;
        let room = self.failed.len() < config.max_failures;
        if !room && !self.failed.contains_key(&pending.sequence) {
            tracing::debug!(image.id = %pending.image_id, %error, "deleted data could not be removed");
            return false;
        }
        let failed = self.failed.entry(pending.sequence).or_insert(Failed {
            failures: 0,
            not_before: Instant::now(),
        });
        let pause = backoff(failed.failures, config.first_backoff, config.max_backoff);
        failed.failures = failed.failures.saturating_add(1);
        failed.not_before = Instant::now() + pause;
        tracing::warn!(
            image.id = %pending.image_id,
            store = pending.location.store,
            url = shown(&pending.location.url),
            %error,
            again_in = ?pause,
            "deleted data could not be removed"
        );
        true
    }

    /// Tells the registry what is gone.
    async fn reaped(&mut self, done: &mut Vec<u64>) -> Result<(), StepError> {
        if done.is_empty() {
            return Ok(());
        }
        let sequences = std::mem::take(done);
        self.app.registry.data_reaped(sequences.clone()).await?;
        for sequence in sequences {
            self.failed.remove(&sequence);
        }
        Ok(())
    }
}
