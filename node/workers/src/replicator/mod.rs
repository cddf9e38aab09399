//! The replicator keeps each image in the stores and on the nodes that `cluster.copies` and `[[placement]]` require,
//! and rebuilds copies that an auditor has marked as defective.
//!
//! Each node manages its own disks. For a store that all nodes use in common, the images are divided into shares by a
//! hash of their ID. One node handles each share, and writes only while it holds that share's lease.

mod copy_count;
mod decide;
mod deficits;
pub mod draining;
mod execute;
mod fetch;
mod pick;
mod spool;
mod stepped_task;
mod survey;
mod verify;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use glimpse_base::{ImageId, Timestamp};
use glimpse_data::{
    copies::roster::{Roster, share_of},
    records::removed_locations,
};
use glimpse_model::image::Image;
use glimpse_registry::copies::KEPT_COPIES_CHANGED;
use glimpse_registry::{Error, View};
use glimpse_replication::planted::is_planted;
use glimpse_store::StoreError;
use serde_json::json;
use tokio::time::{Instant, timeout};

use self::{
    decide::{ReplicationFacts, ReplicationJob},
    deficits::ReplicaDeficits,
    execute::{JobExecution, JobResult, ReplicationError, ReplicationOutcome},
    pick::ImagePicker,
    stepped_task::SteppedTask,
};
use crate::{
    Finding, Progress, RateLimit, Report, RetryTable, StepError, Work, Worker,
    copies::storage_context::StorageContext,
    framework::{notes, singleton_lease::SingletonLease},
};

pub use self::copy_count::{CopyCount, CopyCounter, count_images_lacking_copies};
pub use self::survey::diagnose_placement;

/// The ID of an image and the name of a store in which its copies may need work.
type WorkItem = (ImageId, String);

/// A replication job in progress.
struct RunningJob {
    item: WorkItem,
    /// When the replicator found that this job was needed.
    since: Timestamp,
    job: SteppedTask<JobResult>,
    /// The name of the lease that the job needs, if any.
    lease_name: Option<String>,
    /// The timeout for the job's next step. Each byte transferred extends it and elapsed time reduces it, so that a
    /// slow source cannot block all other images.
    timeout: Duration,
}

/// The worker that creates, repairs and drops copies.
pub(crate) struct Replicator {
    storage: Arc<StorageContext>,
    picker: ImagePicker,
    /// The cluster's members as of the last step.
    roster: Roster,
    /// For each store, the members that left their share of it to the others at the last step.
    unfit: Vec<Vec<String>>,
    /// The value of the registry's key-value record [`KEPT_COPIES_CHANGED`] at the last step. It changes whenever the
    /// copies of a soft-deleted image do.
    kept_change: Option<String>,
    /// The (image, store) pairs that need work, and when each was found. An entry is only a hint: the job is decided
    /// again from the current record when the entry reaches the front.
    queue: VecDeque<(WorkItem, Timestamp)>,
    /// The (image, store) pairs whose job has failed or must wait for the reaper or a lease, and when each was found.
    waiting: BTreeMap<WorkItem, Timestamp>,
    /// When to next move the entries of `waiting` that are due back into the queue.
    next_poll: Instant,
    retries: RetryTable<WorkItem>,
    running: Option<RunningJob>,
    /// This node's handles on the leases that jobs need to write to stores that all nodes use, by lease name.
    leases: BTreeMap<String, SingletonLease>,
    /// The number of the pass over all images in which the spool was last listed. It is listed once per pass.
    spool_listed: Option<u64>,
    deficits: ReplicaDeficits,
    /// During a dry run, the actions that would have been taken.
    dry_run_findings: Option<BTreeMap<WorkItem, Finding>>,
    /// The error of the last failed job, with its image and store.
    last_failure: Option<String>,
    found: u64,
    repaired: u64,
}

impl Replicator {
    /// Creates the replicator of a node.
    pub(crate) fn new(storage: Arc<StorageContext>) -> Self {
        Self {
            picker: ImagePicker::new(Arc::clone(&storage), Self::NAME),
            retries: RetryTable::new(&storage.config),
            storage,
            roster: Roster::default(),
            unfit: Vec::new(),
            kept_change: None,
            queue: VecDeque::new(),
            waiting: BTreeMap::new(),
            next_poll: Instant::now(),
            running: None,
            leases: BTreeMap::new(),
            spool_listed: None,
            deficits: ReplicaDeficits::default(),
            dry_run_findings: None,
            last_failure: None,
            found: 0,
            repaired: 0,
        }
    }

    /// Returns the replication jobs that `facts` call for.
    fn jobs_needed_for_image(
        &self,
        image: &Image,
        facts: &[ReplicationFacts],
    ) -> Vec<(WorkItem, ReplicationJob)> {
        let is_whole = image.copies().all(|copy| copy.defect().is_none());
        let may_unspool = is_whole && self.storage.is_spooled_too_long(image.id);
        let jobs = decide::decide_replication_jobs(facts, may_unspool).into_iter();
        Vec::from_iter(jobs.map(|(store, job)| ((image.id, store.to_owned()), job)))
    }

    /// Examines the next images and queues those that need work. Returns the number of records read.
    async fn queue_images_needing_replication(&mut self) -> Result<u64, StepError> {
        self.picker.save_checkpoint().await?;
        if self.next_poll <= Instant::now() {
            self.next_poll = Instant::now() + self.storage.config.replicator.poll;
            self.forget_finished_work(&self.storage.registry.read_local())?;
            self.queue_due_work().await;
        }
        let registry = &self.storage.registry;
        let images = self.picker.next_images(&registry.read_local())?;
        images
            .iter()
            .for_each(|image| self.queue_jobs_for_image(image));
        if let (pass, true) = self.picker.latest_pass() {
            self.deficits.forget_images_unseen_since_pass(pass);
        }
        self.deficits.update_metrics(&self.storage);
        Ok(images.len() as u64)
    }

    /// Forgets the deficits and failures of images that have been deleted or mended, so that their warnings end before
    /// the next pass or retry, which can be an hour away.
    fn forget_finished_work(&mut self, view: &View) -> Result<(), Error> {
        self.deficits.forget_deleted_images(view)?;
        for item in Vec::from_iter(self.waiting.keys().cloned()) {
            // An item that is due is about to be decided anyway.
            if self.retries.is_due(&item) {
                continue;
            }
            let image = view.image(item.0)?;
            if image
                .and_then(|image| self.job_for(&image, &item))
                .is_none()
            {
                self.waiting.remove(&item);
                self.retries.forget(&item);
            }
        }
        Ok(())
    }

    /// Returns the job that the image now needs in the item's store.
    fn job_for(&self, image: &Image, item: &WorkItem) -> Option<ReplicationJob> {
        let facts = survey::gather_replication_facts(&self.storage, &self.roster, image);
        let mut jobs = self.jobs_needed_for_image(image, &facts).into_iter();
        jobs.find(|(of, _)| of == item).map(|(_, job)| job)
    }

    /// Queues the work that no change to an image record announces: retries, unrecorded objects and spooled images.
    async fn queue_due_work(&mut self) {
        let due = self
            .waiting
            .extract_if(.., |item, _| self.retries.is_due(item));
        self.queue.extend(due);
        let unrecorded = &self.storage.worker_state.unrecorded_copies;
        let items = Vec::from_iter(unrecorded.lock().keys().cloned());
        for item in items {
            self.enqueue(item);
        }
        // A spool failure must not delay the images that do not need the spool.
        if let Err(error) = self.clean_up_spooled_images().await {
            tracing::warn!(%error, "cannot scan the spool");
        }
    }

    async fn clean_up_spooled_images(&mut self) -> Result<(), ReplicationError> {
        let storage = Arc::clone(&self.storage);
        let pass = if is_planted("the spool is listed only once") {
            Some(0)
        } else {
            Some(self.picker.latest_pass().0)
        };
        if self.spool_listed != pass {
            storage.recover_spool().await?;
            self.spool_listed = pass;
        }
        let spooled = Vec::from_iter(storage.worker_state.spooled.lock().keys().copied());
        if spooled.is_empty() {
            return Ok(());
        }
        let view = storage.registry.read().await?;
        for id in spooled {
            match view.image(id)? {
                None => storage.remove_from_spool(id).await?,
                Some(image)
                    if image.copies().any(|copy| copy.defect().is_some())
                        || !view.copies_pending_deletion(id)?.is_empty() =>
                {
                    storage.mark_spooled(id);
                }
                Some(image) if storage.is_spooled_too_long(id) => self.queue_jobs_for_image(&image),
                Some(_) => {}
            }
        }
        Ok(())
    }

    fn queue_jobs_for_image(&mut self, image: &Image) {
        let facts = survey::gather_replication_facts(&self.storage, &self.roster, image);
        self.deficits.record_image(
            &self.storage.stores,
            &self.roster,
            image,
            &facts,
            self.picker.latest_pass().0,
        );
        for (item, job) in self.jobs_needed_for_image(image, &facts) {
            self.found += u64::from(self.enqueue(item) && job != ReplicationJob::Unspool);
        }
    }

    /// Queues an (image, store) pair unless it is already queued or waiting. Returns true if it was added.
    fn enqueue(&mut self, item: WorkItem) -> bool {
        let is_new =
            !self.waiting.contains_key(&item) && self.queue.iter().all(|(one, _)| *one != item);
        if is_new {
            self.queue.push_back((item, self.storage.registry.clock()));
        }
        is_new
    }

    /// Decides again what an image needs in a store, based on the image's current record, and starts the job.
    async fn start_job(&mut self, item: WorkItem, since: Timestamp) -> Result<(), Error> {
        let view = self.storage.registry.read().await?;
        self.request_rescan_on_cluster_change(&view)?;
        let image = view.image(item.0)?;
        let job = image.as_ref().and_then(|image| self.job_for(image, &item));
        let named = self.storage.stores.get(&item.1).cloned();
        let (Some(image), Some(job), Some(named)) = (image, job, named) else {
            self.forget_work_item(&item);
            return Ok(());
        };

        if let Some(planned) = &mut self.dry_run_findings {
            if planned.len() < Report::MOST_FINDINGS {
                planned.insert(
                    item.clone(),
                    survey::describe_planned_replication_job(item.0, &item.1, &job),
                );
            }
            self.forget_work_item(&item);
            return Ok(());
        }

        // Wait while a deletion is queued where this job would write, or the reaper would delete the new copy.
        let is_per_node = self.roster.is_per_node_store(&item.1);
        let is_deletion_queued = view.copies_pending_deletion(image.id)?.iter().any(|copy| {
            copy.store == item.1
                && (!is_per_node || !copy.is_exact() || self.roster.is_me(copy.holder()))
        });
        if is_deletion_queued && !is_planted("a copy is made where one is still to be removed") {
            removed_locations::release(&self.storage.registry, image.id, &item.1).await?;
            self.defer_item(item, since);
            return Ok(());
        }

        let storage = Arc::clone(&self.storage);
        let roster = self.roster.clone();
        let writes_for_all =
            !is_per_node && storage.node.is_some() && job != ReplicationJob::Unspool;
        let lease_name = writes_for_all.then(|| format!("{}/{}", Self::NAME, share_of(image.id)));
        let execution = |meter| JobExecution {
            storage,
            roster,
            image,
            store: named,
            meter,
            unrecorded_object: None,
        };
        self.running = Some(RunningJob {
            item,
            since,
            job: SteppedTask::new(|meter| execution(meter).run(job)),
            lease_name,
            timeout: self.storage.config.replicator.timeout,
        });
        Ok(())
    }

    /// Runs one step of a replication job, and returns the number of bytes it transferred.
    async fn advance_job(&mut self, mut running: RunningJob) -> u64 {
        let begun = Instant::now();
        let Some((bytes, outcome)) = self.step_under_lease(&mut running).await else {
            self.defer_item(running.item, running.since);
            return 0;
        };
        let Some(outcome) = outcome else {
            let earned = bytes as f64 / self.storage.config.replicator.min_rate as f64;
            let extended = running
                .timeout
                .saturating_add(Duration::from_secs_f64(earned));
            running.timeout = extended.saturating_sub(begun.elapsed());
            self.running = Some(running);
            return bytes;
        };
        if let Some(name) = &running.lease_name {
            self.leases.remove(name);
            // If releasing the lease fails, it expires by itself.
            drop(self.storage.registry.leave_duty(name).await);
        }
        self.record_job_outcome(running.item, running.since, outcome);
        bytes
    }

    /// Runs [`SteppedTask::run_step`] with a timeout, under the job's lease if it needs one. Returns `None` if the
    /// lease cannot be acquired or kept.
    async fn step_under_lease(
        &mut self,
        running: &mut RunningJob,
    ) -> Option<(u64, Option<JobResult>)> {
        let too_slow = (0, Some(Err(ReplicationError::TooSlow)));
        let step = timeout(running.timeout, running.job.run_step());
        let step = async { step.await.unwrap_or(too_slow) };
        let Some(name) = &running.lease_name else {
            return Some(step.await);
        };
        let registry = &self.storage.registry;
        let lease = self.leases.entry(name.clone());
        let lease = lease.or_insert_with(|| {
            SingletonLease::for_deployment(
                name,
                self.storage.deployment,
                self.storage.config.singleton_lease,
            )
        });
        match lease.acquire_or_renew(registry).await {
            Ok(true) => lease.run_with_renewal(registry, step).await,
            Ok(false) | Err(_) => None,
        }
    }

    fn record_job_outcome(&mut self, item: WorkItem, since: Timestamp, outcome: JobResult) {
        let (image, store) = (item.0, item.1.as_str());
        match outcome {
            Ok(ReplicationOutcome::Repaired) => {
                tracing::info!(image.id = %image, store, "repaired the copies of an image");
                self.repaired += 1;
                if self.storage.is_spooled(image) {
                    self.storage.mark_spooled(image);
                }
                self.forget_work_item(&item);
            }
            Ok(ReplicationOutcome::Unchanged) => self.forget_work_item(&item),
            Ok(ReplicationOutcome::Recheck) => self.defer_item(item, since),
            Err(failure) => {
                tracing::warn!(image.id = %image, store, %failure, "cannot repair the copies of an image now");
                self.last_failure = Some(format!("image {image} in store {store}: {failure}"));
                if let ReplicationError::Store(StoreError::Full | StoreError::KeptFree) = failure {
                    let mut full = self.storage.worker_state.full_stores.lock();
                    full.insert(store.to_owned(), Instant::now());
                }
                self.retries.record_failure(item.clone(), failure);
                self.defer_item(item, since);
            }
        }
    }

    /// Removes an image and store that need no further work from the retry table and the list of unrecorded copies.
    fn forget_work_item(&mut self, item: &WorkItem) {
        self.retries.forget(item);
        let unrecorded = &self.storage.worker_state.unrecorded_copies;
        unrecorded.lock().remove(item);
    }

    /// Sets an image and store aside to be examined again soon. If too many are already waiting, drops them; the next
    /// pass over all images finds them again.
    fn defer_item(&mut self, item: WorkItem, since: Timestamp) {
        if self.waiting.len() < self.storage.config.max_failing {
            self.waiting.insert(item, since);
        } else {
            self.forget_work_item(&item)
        }
    }

    /// Starts a new pass over all images if the cluster's members or their reachability have changed, or a dry
    /// run has started or ended.
    fn request_rescan_on_cluster_change(&mut self, view: &View) -> Result<(), Error> {
        let roster = self.storage.roster(view)?;
        let is_dry = notes::settings(&self.storage.registry, Self::NAME).dry_run;
        if is_dry != self.dry_run_findings.is_some() {
            (self.dry_run_findings, self.running) = (is_dry.then(BTreeMap::new), None);
            self.hurry();
        }
        // Also start a pass if the copies of a soft-deleted image have changed. The picker would miss that, because it
        // detects changes by `updated_at`, which stays the same for deleted images.
        let kept_change = view.note(KEPT_COPIES_CHANGED)?;
        if kept_change != self.kept_change {
            self.kept_change = kept_change;
            self.picker.schedule.request_pass();
        }
        let (pass, _) = self.picker.latest_pass();
        if self.deficits.update_outages(&self.storage, pass) {
            self.picker.schedule.request_pass();
        }
        let stores = self.storage.stores.by_name.keys();
        let unfit = Vec::from_iter(stores.map(|store| self.storage.unfit_members(&roster, store)));
        // Replace the list in any case, but do not take the first one for a change.
        let before = std::mem::replace(&mut self.unfit, unfit);
        if roster != self.roster || !before.is_empty() && before != self.unfit {
            self.roster = roster;
            self.hurry();
        }
        Ok(())
    }
}

impl Worker for Replicator {
    const NAME: &'static str = "replicator";
    /// Shutdown may cancel a step at any point, because the next process works out what is left to do.
    const CAN_BE_BROKEN_OFF: bool = true;
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        self.request_rescan_on_cluster_change(&self.storage.registry.read_local())?;
        if let Some(running) = self.running.take() {
            let bytes = self.advance_job(running).await;
            return Ok(Progress::Did(Work { bytes, items: 0 }));
        }
        if let Some((item, since)) = self.queue.pop_front() {
            let begun = self.start_job(item.clone(), since).await;
            begun.inspect_err(|_| self.defer_item(item, since))?;
            return Ok(Progress::Did(Work { bytes: 0, items: 1 }));
        }
        Ok(match self.queue_images_needing_replication().await? {
            0 if self.queue.is_empty() => Progress::Idle,
            _ => Progress::Busy,
        })
    }

    async fn wait(&mut self) {
        tokio::time::sleep(self.storage.config.replicator.poll).await;
    }

    fn hurry(&mut self) {
        self.picker.schedule.request_pass();
        self.retries.retry_all_now();
        self.dry_run_findings.iter_mut().for_each(BTreeMap::clear);
    }

    fn pace(&self) -> RateLimit {
        let config = &self.storage.config.replicator;
        RateLimit {
            rate: Some(config.rate),
            items_per_second: Some(config.copies_per_second),
            window: config.window.clone(),
        }
    }

    fn report(&self) -> Report {
        let queued = self.queue.iter().map(|(_, since)| since);
        let all = queued
            .chain(self.waiting.values())
            .chain(self.running.iter().map(|running| &running.since));
        let planned = self.dry_run_findings.iter().flat_map(BTreeMap::values);
        let mut report = Report {
            found: self.found,
            healed: self.repaired,
            backlog: all.clone().count() as u64,
            backlog_since: all.min().copied(),
            findings: planned.cloned().collect(),
            details: json!({"last_failure": self.last_failure, "spooled": self.storage.worker_state.spooled.lock().len()}),
            ..self.picker.report()
        };
        self.retries
            .report_quarantined(&mut report, |(image, store)| {
                format!("image {image} in store {store}")
            });
        report
    }
}
