//! The reaper: removes data that no record names any more, so that nothing is left behind.
//!
//! Seven things come to it, and one worker does all, so that nobody else removes what it looks at:
//!
//! - **Deleted images** whose data was kept for a while (`keep_deleted`): once that is over.
//! - **Deleted data**: the registry's queue. A location that cannot be removed now is tried again
//!   with a growing pause; the queue is in the registry, so restarts lose nothing.
//! - **Dead uploads**: rows whose process is gone, or whose lease is over and whose task does not run
//!   in this process. Uploads in parts outlive their process, not their image.
//! - **Orphans**: objects under the id of an image that was deleted or has no data. They are removed
//!   only when seen twice with the grace between. What the registry never knew (another service's
//!   images, an operator's file) is not its to remove; nor is what a store found in its directory
//!   when it took it; nor is anything under the id of an image with data, whatever its locations
//!   say: stores are renamed and moved.
//! - **Leftovers** that an upload met under its key: orphans of an image that has no data, removed at
//!   once, since they keep every upload to it out.
//! - **Manifests** that no image names any more and that are older than the grace.
//! - **Cached chunks** that only deleted images had.
//!
//! In a cluster one node does this for all, by a lease in the registry; each looks after its own leftovers,
//! manifests, cache and files.
//!
//! Each of them, and each object and store, fails for itself: what cannot be done now keeps nothing
//! else waiting. Only a registry that gives no answer ends a part early.

mod cached;
pub(crate) mod decide;
mod manifests;
mod sweep;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use glimpse_registry::image::{ImageId, PendingDelete, Timestamp, UploadId};
use glimpse_store::StoreError;
use tokio::time::Instant;

use self::{
    decide::{Fate, Removal, Upload},
    sweep::Part,
};
use super::{Progress, StepError, Worker, backoff, duty::Duty};
use crate::{
    app::App,
    config::ReaperConfig,
    data::{
        objects,
        upload::resolve::{Dead, Unresolved, resolve},
    },
    outbound::shown,
    stores::elsewhere::HOLDER,
};

/// A delayed deletion comes so much too late at most.
const MOST_LATE: Duration = Duration::from_secs(60);

/// The worker.
pub struct Reaper {
    app: Arc<App>,
    config: ReaperConfig,
    /// What one node does for all.
    duty: Duty,
    /// Removals that failed, by queue position.
    failed: BTreeMap<u64, Failed>,
    /// Where the next pass through the queue begins: behind the last failure that is not remembered.
    resume: u64,
    /// Objects that look like orphans, by store and key, since when.
    suspects: BTreeMap<(String, String), Instant>,
    /// Where the next look at the manifests begins.
    manifests_after: Option<glimpse_cache::ManifestName>,
    /// When each store is to be searched again; those that are not in it: now.
    next_sweep: BTreeMap<String, Instant>,
    next_manifests: Instant,
    /// When it is looked for deleted images whose time is over.
    next_deleted: Instant,
}

struct Failed {
    failures: u32,
    not_before: Instant,
}

impl Reaper {
    /// A reaper that has done nothing yet.
    pub fn new(app: Arc<App>, config: ReaperConfig) -> Self {
        let cluster = &app.config.cluster;
        let lease = (!cluster.listen.is_empty()).then_some(app.config.workers.duty_lease);
        Self {
            duty: Duty::new(Self::NAME, lease),
            app,
            config,
            failed: BTreeMap::new(),
            resume: 0,
            suspects: BTreeMap::new(),
            manifests_after: None,
            next_sweep: BTreeMap::new(),
            next_manifests: Instant::now(),
            next_deleted: Instant::now(),
        }
    }

    /// Carries out deletions that were delayed. Whoever restores an image in time moves its version.
    async fn delayed(&mut self) -> Result<(), StepError> {
        if self.next_deleted > Instant::now() {
            return Ok(());
        }
        let registry = &self.app.registry;
        let keep = u64::try_from(self.config.keep_deleted.as_micros()).unwrap_or(u64::MAX);
        let until = Timestamp(registry.clock().0.saturating_sub(keep));
        loop {
            let due = registry.read_local();
            let due = due.pending_delete_images(until, self.config.batch)?;
            for image in &due {
                match registry.delete_image(image.id, Some(image.version)).await {
                    Ok(()) => {
                        tracing::info!(image.id = %image.id, "a deleted image's time is over")
                    }
                    Err(glimpse_registry::Error::Rejected(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            if due.len() < self.config.batch {
                break;
            }
        }
        // They are looked through one by one. Where none are kept, some may be left from when they were.
        let pause = match self.config.keep_deleted.is_zero() {
            true => MOST_LATE,
            false => (self.config.keep_deleted / 16).min(MOST_LATE),
        };
        self.next_deleted = Instant::now() + pause;
        Ok(())
    }

    /// Resolves dead uploads.
    ///
    /// A lease ends by the time in the log, which only commands move: where nothing else happens, a
    /// command without effect lets the next step see that a lease is over.
    async fn uploads(&mut self) -> Result<(), StepError> {
        let (dead, overdue) = self.dead_uploads().await?;
        if overdue {
            self.app.registry.data_reaped(Vec::new()).await?;
        }
        let mut outcome = Ok(());
        for dead in dead {
            match resolve(&self.app, &dead, self.duty.until()).await {
                Ok(resolved) => {
                    if resolved {
                        self.app.data.counters.uploads_reaped.add(1);
                        tracing::info!(image.id = %dead.image, dead.store, "resolved a dead upload");
                    }
                }
                Err(Unresolved::Registry(error)) => return Err(error.into()),
                Err(Unresolved::Store(error)) => {
                    outcome = outcome.and(Err(StepError::store(&dead.store, error)));
                }
            }
        }
        outcome
    }

    /// Which uploads are dead, and whether others are only for want of a command to move the time.
    async fn dead_uploads(&self) -> Result<(Vec<Dead>, bool), StepError> {
        let local = self.app.registry.read_local();
        if local.uploads(None, 1)?.is_empty() {
            return Ok((Vec::new(), false));
        }
        drop(local);
        let me = self.node();
        let view = self.app.registry.read().await?;
        let (now, clock) = (view.time(), self.app.registry.clock());
        let mut overdue = false;
        let mut dead = Vec::new();
        let mut after = None;
        loop {
            let rows = view.uploads(after, self.config.batch)?;
            let Some(last) = rows.last() else {
                return Ok((dead, overdue));
            };
            after = Some(last.image_id);
            for row in rows {
                let image = match row.image_exists {
                    true => view.image(row.image_id)?,
                    false => None,
                };
                let upload = &row.upload;
                let live = self.app.data.is_live(upload.id);
                let parts = self.app.staging.parts.holds(row.image_id, upload.id);
                let of_this_node = me == Some(upload.node);
                let fate = decide::upload(&Upload {
                    of_this_node,
                    of_this_process: upload.incarnation == self.app.registry.incarnation(),
                    live,
                    in_parts: parts.is_some(),
                    // Without its image none can finish, whether its parts were swept up already or not.
                    over: parts == Some(true) || of_this_node && !row.image_exists,
                    lease_over: now > upload.lease_until,
                    image_has_data: image.is_some_and(|image| !image.locations.is_empty()),
                });
                match fate {
                    Fate::Alive => overdue |= !live && clock > upload.lease_until,
                    Fate::Dead(removal) => {
                        dead.push(Dead::of(&row, removal == Removal::Object));
                    }
                }
            }
        }
    }

    /// This node's raft id, where it leads; a follower leaves dead uploads to their leases.
    fn node(&self) -> Option<u64> {
        let status = self.app.registry.status();
        status.leads.then_some(status.leader)
    }

    /// Removes what uploads met under their keys. An upload of the reaper's own keeps everybody else
    /// from the key meanwhile, and is refused where the image has data or another upload.
    async fn leftovers(&mut self) -> Result<(), StepError> {
        let mut outcome = Ok(());
        let mut left = self.app.data.take_leftovers();
        while let Some((name, id)) = left.pop_first() {
            match self.leftover(&name, id).await {
                Err(error @ StepError::Registry(_)) => {
                    left.insert((name, id));
                    self.app.data.return_leftovers(left);
                    return Err(error);
                }
                result => outcome = outcome.and(result),
            }
        }
        outcome
    }

    pub(super) async fn leftover(&self, name: &str, id: ImageId) -> Result<(), StepError> {
        let Some(named) = self.app.stores.get(name) else {
            return Ok(());
        };
        let upload = UploadId(rand::random());
        let registry = &self.app.registry;
        let begun = registry.begin_upload(id, upload, name.to_owned(), 0, None);
        match begun.await {
            Ok(_) => {}
            Err(glimpse_registry::Error::Rejected(_)) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        // After an error the removal may still happen: then the upload stays until its lease is
        // over, and is resolved as any dead one.
        let removed = objects::remove_key(named, &id.to_string())
            .await
            .map_err(|error| StepError::store(name, error))?;
        if removed {
            self.app.data.counters.orphans_reaped.add(1);
            tracing::warn!(image.id = %id, store = name, "removed what kept an upload out");
        }
        match registry.abort_upload(id, upload).await {
            Ok(()) | Err(glimpse_registry::Error::Rejected(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Goes through the queue of deleted data once. Failures past what can be remembered have no
    /// pause of their own: after a batch of them the pass ends, and the next one begins behind
    /// them, so that what can be removed has its turn whatever cannot.
    async fn deletes(&mut self) -> Result<(), StepError> {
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
                // Once another node has the duty and has done this, what lies there may be a new copy.
                let removing = Self::remove(&self.app, pending);
                let Some(removed) = self.duty.during(&self.app.registry, removing).await else {
                    return self.reaped(&mut done).await;
                };
                match removed {
                    Ok(()) => done.push(pending.sequence),
                    Err(error) => {
                        if matches!(error, StoreError::Unavailable(_) | StoreError::Denied(_)) {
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

    async fn remove(app: &App, pending: &PendingDelete) -> Result<(), StoreError> {
        let location = &pending.location;
        let named = app.place(&location.store).ok_or_else(|| {
            StoreError::Unavailable(format!("store {:?} is not configured", location.store))
        })?;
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

impl Worker for Reaper {
    const NAME: &'static str = "reaper";

    async fn step(&mut self) -> Result<Progress, StepError> {
        // Each part has its turn, whatever became of the one before.
        let mut results = vec![
            self.leftovers().await,
            self.free_cache().await,
            self.sweep_manifests().await,
            self.sweep(Part::Own).await,
        ];
        match self.duty.take(&self.app.registry).await {
            Ok(false) => {}
            Ok(true) => results.extend([
                self.delayed().await,
                self.uploads().await,
                self.deletes().await,
                self.sweep(Part::All).await,
            ]),
            Err(error) => results.push(Err(error)),
        }
        results.into_iter().collect::<Result<(), _>>()?;
        Ok(Progress::Idle)
    }

    async fn wait(&mut self) {
        tokio::select! {
            () = tokio::time::sleep(self.config.interval) => {}
            () = self.woken() => {}
        }
    }

    async fn woken(&mut self) {
        self.app.data.reaper_wake.notified().await;
    }
}
