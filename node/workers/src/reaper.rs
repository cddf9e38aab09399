//! The reaper removes data that no record refers to any more.
//!
//! One reaper does all of the work for a store, so that nothing else removes an object that it is examining. It handles
//! eight kinds of item:
//!
//! - **Soft-deleted images**: deleted permanently once `keep_deleted` has passed.
//! - **Deleted data**: the registry's queue of pending deletions. A location that cannot be removed is retried with
//!   backoff. The queue is in the registry, so a restart loses nothing. Data that an edge holds waits in the queue,
//!   as does that of a removed location until `keep_deleted` has passed.
//! - **Dead uploads**: uploads whose process is gone, or whose lease has expired and whose task is not running in this
//!   process. A resumable upload survives the end of its process, but not the deletion of its image.
//! - **Orphans**: objects and unfinished uploads under the ID of an image that is deleted or has no data. They are
//!   removed only after being seen twice, with the grace period in between. If suspiciously many objects look orphaned,
//!   none is removed until an operator confirms it. A node that starts from Glance's files only reports complete
//!   objects.
//! - **Leftovers**: orphans that an upload found under the key of an image without data. They are removed immediately,
//!   because they block every upload to that image.
//! - **Manifests** that no image refers to and that are older than the grace period.
//! - **Cached chunks** that only deleted images used.
//! - **Internal records** whose lifetime has ended.
//!
//! Three things are never treated as orphans: objects whose ID the registry never knew (another service's images, an
//! operator's files), files that were already in a directory when the store adopted it, and objects under the ID of an
//! image with data. The last kind is kept even if the image's locations do not list it, because stores get renamed and
//! moved.
//!
//! Only the deletion of its image proves that a complete object is not needed. Any other complete object is quarantined
//! before its key is freed (`glimpse_data::stores::quarantine`), and deleted when its image is, or when the
//! quarantine ends.
//!
//! In a cluster, the node that holds a lease in the registry does the work that concerns all nodes. Each node handles
//! its own leftovers, manifests, cache and files. A store that the holder lacks has a lease of its own (`store_lease`).
//!
//! Each kind of work, object and store fails independently and does not delay the others. Only an unavailable registry
//! ends a part of the work early. A store may also hang instead of failing, so stores get their own reapers
//! (`has_dedicated_reaper`). All reapers of a node use the same lease.

mod cached;
mod collector;
pub(crate) mod decide;
mod deletes;
mod last_copy;
mod manifests;
mod quarantined;
mod records;
mod recovery;
mod retained;
mod store_lease;
mod store_scan;
mod sweep;

use std::{sync::Arc, time::Duration};

use glimpse_config::{Config, ReaperConfig};
use glimpse_data::{
    services::Services,
    upload::dead_upload::{CleanupError, DeadUpload, clean_up_upload},
};
use tokio::{sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;

use self::{
    decide::{Removal, UploadFacts, UploadState},
    records::{RecordSweep, search_interval},
    store_lease::LeasedWork,
};
use crate::{
    Progress, RateLimit, Report, StepError, Worker, copies::storage_context::StorageContext,
    framework::pass_schedule::PassSchedule, metrics::WorkerMetrics,
};

pub use self::retained::{unknown_retention_problem, unknown_retention_warning};
pub use self::sweep::diagnose_stores;
pub(crate) use self::{
    collector::Collector,
    last_copy::REDUNDANT,
    store_lease::{HolderStores, leased_stores},
    sweep::SweepScope,
};

/// The worker that removes unused data.
pub struct Reaper {
    services: Arc<Services>,
    /// The node's configuration, with this reaper's own `workers.reaper`. No reload changes a record's lifetime.
    config: Config,
    collector: Collector,
    wake: watch::Receiver<()>,
    /// The last manifest that the previous sweep for unused manifests examined. The next sweep starts after it.
    manifests_after: Option<glimpse_cache::ManifestName>,
    /// The same for the manifests in the registry.
    shared_manifests_after: Option<glimpse_cache::ManifestName>,
    manifest_sweeps: PassSchedule,
    /// When to next search for soft-deleted images whose retention period has ended.
    purges: PassSchedule,
    /// When to next search staging for objects whose quarantine has ended.
    staging_sweeps: PassSchedule,
    record_sweeps: Vec<RecordSweep>,
}

impl Reaper {
    /// Creates all reapers of a node.
    pub fn all(services: &Arc<Services>) -> impl Iterator<Item = Self> {
        let collectors =
            Collector::for_all_stores(&StorageContext::from_services(services)).into_iter();
        collectors.map(|collector| Self::with_collector(Arc::clone(services), collector))
    }

    /// Creates the general reaper, which does all the work except that for stores with a reaper of their own.
    pub fn from_services(services: Arc<Services>, config: ReaperConfig) -> Self {
        let collector = Collector::new(StorageContext::from_services(&services), config);
        Self::with_collector(services, collector)
    }

    /// Makes a step end after its current removal once `shutdown` is cancelled. A whole batch of removals in a slow
    /// store would outlast `limits.drain_timeout`.
    pub(crate) fn with_shutdown(mut self, shutdown: &CancellationToken) -> Self {
        self.collector.shutdown = shutdown.clone();
        self
    }

    fn with_collector(services: Arc<Services>, collector: Collector) -> Self {
        let mut config = Config::clone(&services.config);
        config.workers.reaper = collector.config.clone();
        let own = &collector.config;
        Self {
            manifest_sweeps: PassSchedule::periodic_starting_now(own.sweep_interval),
            // The search for soft-deleted images is a linear scan, so it is not run on every step.
            purges: PassSchedule::periodic_starting_now(search_interval(own.keep_deleted)),
            staging_sweeps: PassSchedule::periodic_starting_now(own.sweep_interval),
            record_sweeps: RecordSweep::for_all_kinds(&config),
            config,
            collector,
            wake: services.data.workers.reaper_wake.subscribe(),
            services,
            manifests_after: None,
            shared_manifests_after: None,
        }
    }

    /// Searches for soft-deleted images whose retention period has ended, if that is due.
    async fn purge_soft_deleted(&mut self) -> Result<(), StepError> {
        if !self.purges.is_interval_over() || self.collector.is_suspended() {
            return Ok(());
        }

        let is_done = retained::has_unknown_retention(&self.services, &self.collector.config)?
            || self.collector.purge_retained().await?;
        if is_done {
            self.purges.start_pass();
        }
        Ok(())
    }

    /// Cleans up uploads that can no longer complete.
    ///
    /// Upload leases expire by the time of the Raft log, which advances only with commands. On an idle registry, this
    /// therefore sends a no-op command, so that the next step sees the lease as expired.
    async fn clean_up_abandoned_uploads(&mut self) -> Result<(), StepError> {
        let (dead, overdue) = self.find_abandoned_uploads().await?;
        let registry = &self.services.registry;
        if overdue {
            registry.data_reaped(Vec::new()).await?;
        }
        let mut outcome = Ok(());
        for mut dead in dead {
            if !self.collector.may_remove_more() {
                break;
            }
            // Copying the object into quarantine may take longer than the reaper's lease lasts, so keep renewing it.
            let saving = dead.quarantine(&self.services);
            let lease = &mut self.collector.lease;
            match lease.run_with_renewal(registry, saving).await {
                Some(Ok(())) => {}
                Some(Err(error)) => {
                    outcome = outcome.and(Err(StepError::store(&dead.store, error)));
                    continue;
                }
                None => break,
            }
            match clean_up_upload(&self.services, &dead, self.collector.lease.deadline()).await {
                Ok(true) => {
                    self.collector.step_removals += 1;
                    let metrics = self.services.metrics.group::<WorkerMetrics>();
                    metrics.reaper_uploads.inc();
                    tracing::info!(image.id = %dead.image, dead.store, "cleaned up an abandoned upload");
                }
                Ok(false) => {}
                Err(CleanupError::Registry(error)) => return Err(error.into()),
                Err(CleanupError::Store(error)) => {
                    outcome = outcome.and(Err(StepError::store(&dead.store, error)));
                }
            }
        }
        outcome
    }

    /// Returns the uploads that can no longer complete, and whether another upload's lease has expired by this node's
    /// clock but not yet by the time of the Raft log.
    async fn find_abandoned_uploads(&self) -> Result<(Vec<DeadUpload>, bool), StepError> {
        let local = self.services.registry.read_local();
        if local.uploads(None, 1)?.is_empty() {
            return Ok((Vec::new(), false));
        }
        drop(local);

        let me = self.own_id_if_leader();
        let view = self.services.registry.read().await?;
        let now = view.time();
        let limits = &self.services.config.limits;
        let mut overdue = false;
        let mut dead = Vec::new();
        let mut after = None;

        loop {
            let rows = view.uploads(after, self.collector.config.batch)?;
            let Some(last) = rows.last() else {
                return Ok((dead, overdue));
            };
            after = Some(last.image_id);
            for row in &rows {
                if !self.collector.lease_covers(&row.upload.store)? {
                    continue;
                }

                let image = if row.image_exists {
                    view.image(row.image_id)?
                } else {
                    None
                };
                let upload = &row.upload;
                let live = self.services.data.uploads.is_live(upload.id);
                let parts = self.services.staging.parts.holds(row.image_id, upload.id);
                let of_this_node = me == Some(upload.node);
                // Starting an upload updates the image. So may a client while a resumable upload is paused.
                let began = image.as_ref().map(|image| {
                    if parts.is_some() {
                        image.created_at
                    } else {
                        image.updated_at
                    }
                });
                let span = began.map_or(Duration::ZERO, |began| upload.lease_until.since(began));
                let lease = decide::longest_possible_lease(
                    span,
                    limits.upload_lease,
                    limits.resumable_max_age,
                );
                let clock = self.services.registry.expiry_clock(lease);

                // An upload whose image was deleted can never finish, even if its parts are still in staging. Its node
                // notices that within an ordinary lease, so do not wait for the long lease of a resumable upload.
                let has_lost_image = view.deleted_at(row.image_id)?.is_some_and(|at| {
                    let now = self.services.registry.expiry_clock(limits.upload_lease);
                    now > at.plus(limits.upload_lease)
                });

                let state = decide::classify_upload_liveness(&UploadFacts {
                    from_this_node: of_this_node,
                    from_this_process: upload.incarnation == self.services.registry.incarnation(),
                    is_running: live,
                    is_resumable: parts.is_some(),
                    has_ended: parts == Some(true)
                        || has_lost_image
                        || of_this_node && !row.image_exists,
                    lease_expired: now.min(clock) > upload.lease_until,
                    image_has_data: image.is_some_and(|image| !image.locations.is_empty()),
                });

                match state {
                    UploadState::Alive => overdue |= !live && clock > upload.lease_until,
                    UploadState::Dead(removal) => {
                        dead.push(DeadUpload::from_row(row, removal == Removal::Object));
                    }
                }
            }
        }
    }

    /// Returns this node's Raft ID if it is the leader. Only a leader treats the uploads of its earlier processes as
    /// dead at once; a follower waits for their leases to expire.
    fn own_id_if_leader(&self) -> Option<u64> {
        let status = self.services.registry.status();
        status.leads.then_some(status.leader)
    }

    /// Deletes the objects in staging whose quarantine has ended.
    async fn purge_staging_quarantine(&mut self) -> Result<(), StepError> {
        if !self.staging_sweeps.is_interval_over() {
            return Ok(());
        }
        self.staging_sweeps.start_pass();
        let staging = &self.services.staging.named;
        let mut objects = quarantined::list_quarantined_in_staging(staging).await?;
        self.collector
            .delete_expired_quarantined(staging, &mut objects)
            .await
    }

    /// Removes the internal records whose lifetime has ended.
    async fn sweep_records(&mut self) -> Result<(), StepError> {
        if self.collector.is_suspended() {
            return Ok(());
        }
        let mut outcome = Ok(());
        for sweep in &mut self.record_sweeps {
            // Each removal is one conditional command, so a page can be abandoned at any point.
            let page = sweep.step(&self.services.registry, &self.config);
            match self.collector.shutdown.run_until_cancelled(page).await {
                Some(result) => outcome = outcome.and(result),
                None => break,
            }
        }
        Ok(outcome?)
    }

    /// Removes the orphaned objects that uploads have reported because they occupy the key that the upload needs.
    async fn remove_orphans_blocking_uploads(&mut self) -> Result<(), StepError> {
        let mut outcome = Ok(());
        let workers = &self.services.data.workers;
        let mut left = workers.take_leftovers(|store| self.collector.handles_store(store));
        while self.collector.may_remove_more()
            && let Some((name, id)) = left.pop_first()
        {
            self.collector.step_removals += 1;
            match self.collector.quarantine_and_remove_orphan(&name, id).await {
                Err(error @ StepError::Registry(_)) => {
                    left.insert((name, id));
                    workers.return_leftovers(left);
                    return Err(error);
                }
                result => outcome = outcome.and(result.map(drop)),
            }
        }
        workers.return_leftovers(left);
        outcome
    }
}

impl Worker for Reaper {
    const NAME: &'static str = "reaper";
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        // Every kind of cleanup runs even if an earlier one fails. All share one limit on removals per step, so the
        // earlier ones have priority.
        let mut results = vec![self.remove_orphans_blocking_uploads().await];
        if self.store().is_none() && !self.collector.is_suspended() {
            results.extend([
                self.evict_deleted_images().await,
                self.remove_unreferenced_manifests().await,
                self.purge_staging_quarantine().await,
            ]);
        }
        results.push(self.collector.sweep_orphans(SweepScope::PerNode).await);

        match self.collector.acquire_lease().await {
            Ok(LeasedWork::Nothing) => self.collector.failed.retain(|_| false),
            Ok(work) => {
                if work == LeasedWork::Everything && self.store().is_none() {
                    // This comes first, because the data of a removed location waits for the end of its record.
                    results.push(self.sweep_records().await);
                    results.push(self.purge_soft_deleted().await);
                }
                results.extend([
                    self.clean_up_abandoned_uploads().await,
                    self.collector.process_deletes().await,
                    self.collector.sweep_orphans(SweepScope::Shared).await,
                ]);
            }
            Err(error) => results.push(Err(error)),
        }

        let is_cut_short = !self.collector.may_remove_more();
        let progress = self.collector.take_removal_progress();
        match results.into_iter().collect::<Result<(), _>>() {
            // The step stopped with work left. Log the error but report progress, so that the backoff for one recurring
            // failure does not slow down a long queue.
            Err(error) if is_cut_short && progress != Progress::Idle => {
                tracing::warn!(worker = Self::NAME, %error, "part of a worker step failed and will be retried");
                Ok(progress)
            }
            outcome => outcome.map(|()| progress),
        }
    }

    async fn wait(&mut self) {
        drop(timeout(self.collector.config.interval, self.woken()).await);
    }

    async fn woken(&mut self) {
        // This cannot fail, because the channel's sender lives as long as `services`.
        let _ = self.wake.changed().await;
    }

    /// Makes all of the reaper's scans and retries due now. Grace periods are not shortened.
    fn hurry(&mut self) {
        self.collector.schedule_scans_and_retries_now();
        self.manifest_sweeps.request_pass();
        self.purges.request_pass();
        self.staging_sweeps.request_pass();
        for sweep in &mut self.record_sweeps {
            sweep.schedule.request_pass();
        }
    }

    fn store(&self) -> Option<&str> {
        self.collector.store.as_deref()
    }

    fn pace(&self) -> RateLimit {
        RateLimit::from_items_per_second(self.collector.config.removals_per_second)
    }

    fn report(&self) -> Report {
        self.collector.report()
    }
}
