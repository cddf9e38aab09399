//! The reaper: removes data that no record names any more, so that nothing is left behind.
//!
//! Seven things come to it, and one worker does all of a store, so that nobody else removes what it looks at:
//!
//! - **Deleted images** whose data was kept for a while (`keep_deleted`): once that is over.
//! - **Deleted data**: the registry's queue. A location that cannot be removed now is tried again
//!   with a growing pause; the queue is in the registry, so restarts lose nothing.
//! - **Dead uploads**: rows whose process is gone, or whose lease is over and whose task does not run
//!   in this process. Uploads in parts outlive their process, not their image.
//! - **Orphans**: objects and unfinished uploads under the id of an image that was deleted or has no data. They are removed
//!   only when seen twice with the grace between. What the registry never knew (another service's
//!   images, an operator's file) is not its to remove; nor is what a store found in its directory
//!   when it took it; nor is anything under the id of an image with data, whatever its locations
//!   say: stores are renamed and moved. Where too much looks orphaned at once, nothing goes until an operator confirms it.
//! - **Leftovers** that an upload met under its key: orphans of an image that has no data, removed at
//!   once, since they keep every upload to it out.
//! - **Manifests** that no image names any more and that are older than the grace.
//! - **Cached chunks** that only deleted images had.
//!
//! Only the deletion of its image proves that a complete object is not needed. Any other is quarantined before its key is
//! freed (`data::quarantine`), and deleted when that time is over.
//!
//! In a cluster one node does this for all, by a lease in the registry; each looks after its own leftovers,
//! manifests, cache and files.
//!
//! Each of them, and each object and store, fails for itself: what cannot be done now keeps nothing
//! else waiting. Only a registry that gives no answer ends a part early. A store may also hang instead of
//! failing, so each has a reaper of its own (`is_apart`); those of a node share its lease.

mod cached;
mod census;
mod collector;
pub(crate) mod decide;
mod deletes;
mod manifests;
mod quarantined;
mod sweep;

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::Instant};

use self::decide::{Fate, Removal, Upload};
pub(crate) use self::{
    collector::Collector,
    sweep::{Part, examine},
};
use super::{Pace, Progress, Report, StepError, Worker, holdings::Holdings};
use crate::{
    app::App,
    config::ReaperConfig,
    data::upload::resolve::{Dead, Unresolved, resolve},
    stores::late_deletes,
};

/// A delayed deletion comes so much too late at most.
const MOST_LATE: Duration = Duration::from_secs(60);

/// The worker.
pub struct Reaper {
    app: Arc<App>,
    config: ReaperConfig,
    collector: Collector,
    wake: watch::Receiver<()>,
    /// Where the next look at the manifests begins.
    manifests_after: Option<glimpse_cache::ManifestName>,
    next_manifests: Instant,
    /// When it is looked for deleted images whose time is over.
    next_deleted: Instant,
    /// When staging is next searched for quarantined objects whose time is over.
    next_staging: Instant,
}

impl Reaper {
    /// Those of a node.
    pub fn all(app: &Arc<App>) -> impl Iterator<Item = Self> {
        let collectors = Collector::all(&Holdings::of(app)).into_iter();
        collectors.map(|collector| Self::with(Arc::clone(app), collector))
    }

    /// The one for all that no other does.
    pub fn new(app: Arc<App>, config: ReaperConfig) -> Self {
        let collector = Collector::new(Holdings::of(&app), config);
        Self::with(app, collector)
    }

    fn with(app: Arc<App>, collector: Collector) -> Self {
        Self {
            config: collector.config.clone(),
            collector,
            wake: app.data.reaper_wake.subscribe(),
            app,
            manifests_after: None,
            next_manifests: Instant::now(),
            next_deleted: Instant::now(),
            next_staging: Instant::now(),
        }
    }

    /// Carries out deletions that were delayed. Whoever restores an image in time moves its version.
    async fn delayed(&mut self) -> Result<(), StepError> {
        // They are Glance's, whose scrubber knows how long they are to stay.
        let are_others =
            self.config.keep_deleted.is_zero() && self.app.config.registry.is_database();
        if are_others || self.store().is_some() || self.next_deleted > Instant::now() {
            return Ok(());
        }
        let registry = &self.app.registry;
        let until = registry.clock().minus(self.config.keep_deleted);
        loop {
            let due = registry.read_local();
            let due = due.pending_delete_images(until, self.config.batch)?;
            // The torn write may have restored one of them.
            if !due.is_empty() && self.collector.holdings.has_torn_write().await? {
                break;
            }
            for image in &due {
                if !self.collector.may_remove() {
                    return Ok(());
                }
                self.collector.spent += 1;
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
        for mut dead in dead {
            if !self.collector.may_remove() {
                break;
            }
            // A copy may take longer than one lease.
            let saving = dead.quarantine(&self.app);
            match self.collector.duty.during(&self.app.registry, saving).await {
                Some(Ok(())) => {}
                Some(Err(error)) => {
                    outcome = outcome.and(Err(StepError::store(&dead.store, error)));
                    continue;
                }
                None => break,
            }
            match resolve(&self.app, &dead, self.collector.duty.until()).await {
                Ok(resolved) => {
                    if resolved {
                        self.collector.spent += 1;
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
            for row in rows
                .iter()
                .filter(|row| self.collector.sees_to(&row.upload.store))
            {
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
                        dead.push(Dead::of(row, removal == Removal::Object));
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

    /// Deletes the quarantined objects in staging whose time is over.
    async fn sweep_staging(&mut self) -> Result<(), StepError> {
        if self.next_staging > Instant::now() {
            return Ok(());
        }
        self.next_staging = Instant::now() + self.config.sweep_interval;
        let staging = &self.app.staging.named;
        let mut objects = quarantined::in_staging(staging).await?;
        self.collector.delete_expired(staging, &mut objects).await
    }

    /// Removes the notes of unanswered deletes that no server can carry out any more.
    async fn forget_late_deletes(&self) -> Result<(), StepError> {
        if self.store().is_none() {
            late_deletes::forget_expired(&self.app.registry).await?;
        }
        Ok(())
    }

    /// Removes what uploads met under their keys.
    async fn leftovers(&mut self) -> Result<(), StepError> {
        let mut outcome = Ok(());
        let mut left = self
            .app
            .data
            .take_leftovers(|store| self.collector.sees_to(store));
        while self.collector.may_remove()
            && let Some((name, id)) = left.pop_first()
        {
            self.collector.spent += 1;
            match self.collector.leftover(&name, id).await {
                Err(error @ StepError::Registry(_)) => {
                    left.insert((name, id));
                    self.app.data.return_leftovers(left);
                    return Err(error);
                }
                result => outcome = outcome.and(result.map(drop)),
            }
        }
        self.app.data.return_leftovers(left);
        outcome
    }
}

impl Worker for Reaper {
    const NAME: &'static str = "reaper";
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        // No part is left out because one before it has failed. The batch goes to them in this order.
        let mut results = vec![self.leftovers().await];
        if self.store().is_none() && !self.collector.is_held_back() {
            results.extend([
                self.free_cache().await,
                self.sweep_manifests().await,
                self.sweep_staging().await,
            ]);
        }
        results.push(self.collector.sweep(Part::Own).await);
        match self.collector.duty.take(&self.app.registry).await {
            Ok(false) => self.collector.failed.retain(|_| false),
            Ok(true) => results.extend([
                self.delayed().await,
                self.uploads().await,
                self.collector.deletes().await,
                self.collector.sweep(Part::All).await,
                self.forget_late_deletes().await,
            ]),
            Err(error) => results.push(Err(error)),
        }
        let is_cut_short = !self.collector.may_remove();
        let progress = self.collector.end_step();
        match results.into_iter().collect::<Result<(), _>>() {
            // A long queue does not wait for the pauses after what fails again and again.
            Err(error) if is_cut_short && progress != Progress::Idle => {
                tracing::warn!(worker = Self::NAME, %error, "a part of a step failed and will be tried again");
                Ok(progress)
            }
            outcome => outcome.map(|()| progress),
        }
    }

    async fn wait(&mut self) {
        tokio::select! {
            () = tokio::time::sleep(self.config.interval) => {}
            () = self.woken() => {}
        }
    }

    async fn woken(&mut self) {
        // The sender lives as long as `app`.
        let _ = self.wake.changed().await;
    }

    /// No grace is cut short by it.
    fn hurry(&mut self) {
        self.collector.hurry();
        let now = Instant::now();
        (self.next_manifests, self.next_deleted, self.next_staging) = (now, now, now);
    }

    fn store(&self) -> Option<&str> {
        self.collector.store.as_deref()
    }

    fn pace(&self) -> Pace {
        Pace {
            items_per_second: Some(self.config.removals_per_second),
            ..Pace::default()
        }
    }

    fn report(&self) -> Report {
        self.collector.report()
    }
}
