//! The updater corrects outdated store IDs in image records, and adds missing manifests and hashes. Without it, that
//! would happen only when a client reads the image, or never. Images from Glance that are not verified yet come first.
//!
//! One node does this for the whole cluster. The records themselves show what is left to do, so a restart loses
//! nothing.

mod decide;
mod unverified;

use std::{collections::BTreeMap, sync::Arc};

use glimpse_base::{ImageId, Timestamp};
use glimpse_config::UpdaterConfig;
use glimpse_data::{
    manifests::{
        is_unverified_glance_image,
        paced::{PacedPass, PassFailure},
    },
    services::Services,
    stores::location_repair,
};
use glimpse_model::image::{Image, Version};
use glimpse_registry::Error;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use self::{
    decide::{RecordUpdate, UpdateFacts},
    unverified::UnverifiedImages,
};
use crate::{
    Finding, Progress, RateLimit, Report, RetryTable, StepError, Work, Worker,
    framework::{
        checkpoint::Checkpoint, cpu_throttle, member_faults::Needs, notes,
        pass_schedule::PassSchedule, singleton_lease::SingletonLease,
    },
};

/// Maximum number of records that one step examines.
const PAGE: usize = 64;

/// The updater's checkpoint, shared by all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct UpdaterState {
    /// The start time of the current pass over all images, and the registry row of its first unfinished image.
    pass: Option<(Timestamp, u32)>,
    last_pass: Option<Timestamp>,
    passes: u64,
}

/// An image whose update is outstanding: it is being read, has failed, or was found by a dry run.
struct PendingUpdate {
    since: Timestamp,
    finding: Finding,
    /// The version of the image's record at which the update failed permanently. It is retried once the record changes.
    failed_version: Option<Version>,
}

/// The worker that brings image records up to date.
pub struct Updater {
    services: Arc<Services>,
    config: UpdaterConfig,
    lease: SingletonLease,
    state: UpdaterState,
    checkpoint: Checkpoint<UpdaterState>,
    backfill: Option<PacedPass>,
    unverified: UnverifiedImages,
    waiting: BTreeMap<ImageId, PendingUpdate>,
    retries: RetryTable<ImageId>,
    schedule: PassSchedule,
    found: u64,
    repaired: u64,
}

impl Updater {
    /// Creates this node's updater, which resumes from the shared checkpoint.
    pub fn from_services(services: Arc<Services>) -> Self {
        let config = services.config.workers.updater.clone();
        let checkpoint = Checkpoint::load_cluster_wide(
            &services.registry,
            Self::NAME,
            config.checkpoint_interval,
        );
        Self {
            schedule: PassSchedule::periodic_after_interval(config.interval),
            unverified: UnverifiedImages::new(!config.interval.is_zero()),
            config,
            lease: SingletonLease::for_work(&services, Self::NAME, Needs::AllStores),
            state: checkpoint.saved(),
            checkpoint,
            backfill: None,
            waiting: BTreeMap::new(),
            retries: RetryTable::new(&services.config.workers),
            found: 0,
            repaired: 0,
            services,
        }
    }

    fn needed_update(&self, image: &Image) -> Option<RecordUpdate> {
        let stores = &self.services.stores;
        let now = self.services.registry.clock();
        let lacks_hash = image.checksum.is_none() || image.os_hash_value.is_none();
        let mut image_stores = image
            .locations
            .iter()
            .map(|at| stores.for_location(image.id, at));
        decide::decide_record_update(UpdateFacts {
            is_settled: image.is_at_rest(),
            has_stale_location: location_repair::repair(&self.services, image)
                .is_some_and(|healed| location_repair::may_save(&self.services, image, &healed)),
            needs_backfill: image.manifest.is_none()
                || lacks_hash && self.services.config.locations.do_secure_hash,
            is_readable: image.size.is_some() && image_stores.any(|store| store.is_some()),
            is_old: image.updated_at.plus(self.config.min_age) <= now
                || is_unverified_glance_image(&self.services, image),
        })
    }

    /// Returns the time from which the wait for the next pass is counted: the end of the last pass, or else the
    /// creation of the oldest image.
    fn last_pass_or_oldest_image_time(&self) -> Result<Option<Timestamp>, Error> {
        if self.state.last_pass.is_some() {
            return Ok(self.state.last_pass);
        }
        let oldest = self.services.registry.read_local().images_from(0, 1)?;
        Ok(oldest.first().map(|image| image.created_at))
    }

    /// Returns true if an update of the image has failed, and should not be tried again yet.
    fn is_postponed(&self, image: &Image) -> bool {
        let refused = self
            .waiting
            .get(&image.id)
            .and_then(|waiting| waiting.failed_version);
        refused == Some(image.version) || !self.retries.is_due(&image.id)
    }

    /// Takes the next unverified image from Glance, and returns it if it is to be read now.
    async fn next_unverified_image(&mut self) -> Result<Option<Arc<Image>>, Error> {
        let services = Arc::clone(&self.services);
        let Some(id) = self.unverified.take_next(&services) else {
            return Ok(None);
        };
        let Some(image) = services.registry.image_local(id)? else {
            return Ok(None);
        };
        // A dry run changes nothing, and its pass lists the image.
        let is_dry_run = notes::settings(&services.registry, Self::NAME).dry_run;
        if is_dry_run || image.manifest.is_some() || self.is_postponed(&image) {
            return Ok(None);
        }

        let image = location_repair::repair_and_save(&services, image).await;
        let is_readable = self.needed_update(&image) == Some(RecordUpdate::Backfill);
        Ok(is_readable.then_some(image))
    }

    /// Returns the next image that needs an update: from the current pass over all images or, between passes, one that
    /// is due for a retry. The pass stays at an image until that image is done.
    fn next_image_needing_update(&mut self) -> Result<Option<(Arc<Image>, RecordUpdate)>, Error> {
        let view = self.services.registry.read_local();
        let Some((began, row)) = self.state.pass else {
            let Some(id) = self.retries.due().next().copied() else {
                return Ok(None);
            };
            let image = view.image(id)?;
            let picked =
                image.and_then(|image| self.needed_update(&image).map(|needed| (image, needed)));
            if picked.is_none() {
                self.forget_pending_update(id);
            }
            return Ok(picked);
        };
        let images = view.images_from(row, PAGE)?;
        if images.is_empty() {
            self.schedule.restart_interval();
            self.state = UpdaterState {
                pass: None,
                last_pass: Some(self.services.registry.clock()),
                passes: self.state.passes + 1,
            };
        }
        for image in images {
            match self.needed_update(&image) {
                None => self.forget_pending_update(image.id),
                Some(_) if self.is_postponed(&image) => {}
                Some(update) => {
                    self.state.pass = Some((began, image.row));
                    return Ok(Some((image, update)));
                }
            }
            self.state.pass = Some((began, image.row.saturating_add(1)));
        }
        Ok(None)
    }

    fn forget_pending_update(&mut self, id: ImageId) {
        self.waiting.remove(&id);
        self.retries.forget(&id);
    }

    /// Does the next piece of work: corrects an image's locations, or hashes the next part of its data.
    async fn update_next_image(&mut self) -> Result<Work, Error> {
        let services = Arc::clone(&self.services);
        let slice = cpu_throttle::throttled_read_size(self.config.read_size);
        let reading = self.backfill.take();
        let current = reading.as_ref().map(|reading| Arc::clone(&reading.image));
        let (image, update) = match current {
            Some(image) => (image, RecordUpdate::Backfill),
            None if !self.unverified.is_empty() => match self.next_unverified_image().await? {
                Some(image) => (image, RecordUpdate::Backfill),
                None => return Ok(Work::default()),
            },
            None => match self.next_image_needing_update()? {
                Some(picked) => picked,
                None => return Ok(Work::default()),
            },
        };

        self.record_pending_update(image.id, update);
        let mut work = Work { bytes: 0, items: 1 };
        if notes::settings(&services.registry, Self::NAME).dry_run {
            self.retries.forget(&image.id);
            self.advance_cursor(&image);
            return Ok(Work::default());
        }

        let job = async {
            if update == RecordUpdate::RepairLocations {
                let healed = location_repair::repair_and_save(&services, Arc::clone(&image)).await;
                let is_saved = healed.version != image.version;
                return is_saved
                    .then_some(None)
                    .ok_or_else(|| PassFailure::temporary("the image record has changed"));
            }

            let mut reading = reading.unwrap_or_else(|| PacedPass::new(&services.plane, &image));
            let slice = reading
                .read(slice, services.config.workers.updater.timeout)
                .await?;
            work.bytes = slice.bytes;
            Ok((!slice.is_last).then_some(reading))
        };

        match self.lease.run_with_renewal(&services.registry, job).await {
            None => {}
            Some(Ok(Some(reading))) => self.backfill = Some(reading),
            Some(Ok(None)) => {
                self.repaired += 1;
                self.forget_pending_update(image.id);
                self.advance_cursor(&image);
            }
            Some(Err(error)) => self.record_failure(&image, &error),
        }
        Ok(work)
    }

    fn record_pending_update(&mut self, id: ImageId, update: RecordUpdate) {
        if self.waiting.contains_key(&id) {
            return;
        }
        self.found += 1;
        if self.waiting.len() < self.services.config.workers.max_failing {
            let (wrong, remedy) = update.problem_and_remedy();
            let waiting = PendingUpdate {
                since: self.services.registry.clock(),
                finding: Finding::for_image(id, wrong, remedy),
                failed_version: None,
            };
            self.waiting.insert(id, waiting);
        }
    }

    fn record_failure(&mut self, image: &Image, error: &PassFailure) {
        tracing::warn!(image.id = %image.id, %error, "cannot update an image record");
        let is_final = error.is_final;
        if let Some(waiting) = self.waiting.get_mut(&image.id) {
            waiting.failed_version = is_final.then_some(image.version);
            waiting.finding.message = format!("the record cannot be updated: {error}");
            waiting.finding.remedy = if is_final {
                "restore the correct data, or delete the image".to_owned()
            } else {
                "the updater retries automatically".to_owned()
            };
        }
        if is_final {
            self.retries.forget(&image.id)
        } else {
            // If the retry table is full, the next pass finds the image again.
            self.retries.record_failure(image.id, error);
        }
        self.advance_cursor(image);
    }

    fn advance_cursor(&mut self, image: &Image) {
        if let Some((_, row)) = &mut self.state.pass
            && *row == image.row
        {
            *row = row.saturating_add(1);
        }
    }
}

impl Worker for Updater {
    const NAME: &'static str = "updater";
    /// Shutdown may cancel a step, because each update is a single, atomic registry command.
    const CAN_BE_BROKEN_OFF: bool = true;
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let services = Arc::clone(&self.services);
        let (registry, now) = (&services.registry, services.registry.clock());
        if let Some(stored) = self.checkpoint.reload_if_changed() {
            // Another node or process has advanced the checkpoint, so discard the local state.
            (self.state, self.backfill) = (stored, None);
            self.schedule.restart_interval();
            self.waiting.clear();
            self.retries.retain(|_| false);
        }
        self.unverified.search_if_due(&services).await?;
        let begins = self.state.pass.is_none()
            && self
                .schedule
                .is_due_since_last_pass(self.last_pass_or_oldest_image_time()?, now);
        let continues =
            self.state.pass.is_some() || self.backfill.is_some() || !self.unverified.is_empty();
        if !begins && !continues && self.retries.due().next().is_none() {
            let is_gone = |id: ImageId| matches!(registry.image_local(id), Ok(None));
            self.waiting.retain(|id, _| !is_gone(*id));
            if self.lease.deadline().is_some() {
                self.lease = SingletonLease::for_work(&services, Self::NAME, Needs::AllStores);
                registry.leave_duty(Self::NAME).await?;
            }
            return Ok(Progress::Idle);
        }
        if !self.lease.acquire_or_renew(registry).await? {
            self.backfill = None;
            return Ok(Progress::Idle);
        }
        if begins {
            self.schedule.start_pass();
            self.state.pass = Some((now, 0));
        }
        let work = self.update_next_image().await?;
        if self.state.pass.is_none() || self.checkpoint.is_save_due() {
            self.checkpoint.save(&self.state).await?;
        }
        Ok(Progress::Did(work))
    }

    async fn wait(&mut self) {
        sleep(self.config.checkpoint_interval).await;
    }

    fn hurry(&mut self) {
        self.schedule.request_pass();
        self.unverified.request_search();
        self.retries.retry_all_now();
        for waiting in self.waiting.values_mut() {
            waiting.failed_version = None;
        }
    }

    fn pace(&self) -> RateLimit {
        RateLimit {
            rate: Some(self.config.rate),
            items_per_second: Some(self.config.reads_per_second),
            ..RateLimit::default()
        }
    }

    fn report(&self) -> Report {
        let waiting = self.waiting.values();
        let pass = self.state.pass;
        let since = waiting.clone().map(|entry| entry.since);
        let findings = waiting.map(|entry| entry.finding.clone());
        let start = self.last_pass_or_oldest_image_time().ok().flatten();
        let next_pass = self
            .schedule
            .next_due_time_after(start, self.services.registry.clock());
        Report {
            passes: self.state.passes,
            last_pass: self.state.last_pass,
            next_pass: if pass.is_none() { next_pass } else { None },
            cursor: pass.map(|(_, row)| format!("row {row}")),
            found: self.found,
            healed: self.repaired,
            backlog: self.waiting.len() as u64,
            backlog_since: since.chain(pass.map(|(began, _)| began)).min(),
            findings: findings.take(Report::MOST_FINDINGS).collect(),
            quarantined: self.retries.quarantined().count() as u64,
            ..Report::default()
        }
    }
}
