//! The updater adds to image records what they would otherwise get only when the image is read, or never: current store
//! IDs, a manifest and hashes.
//!
//! One node does this for the whole cluster. The records themselves show what is left to do, so a restart loses
//! nothing.

mod decide;

use std::{collections::BTreeMap, sync::Arc};

use glimpse_config::UpdaterConfig;
use glimpse_data::{
    manifests::backfill::{self, Describing},
    services::Services,
    stores::location_repair,
};
use glimpse_registry::{
    Error,
    image::{Image, ImageId, Timestamp, Version},
};
use glimpse_store::StoreError;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use self::decide::{Errand, Facts};
use crate::{
    Finding, Pace, Progress, Report, Retries, StepError, Work, Worker,
    framework::{checkpoint::Checkpoint, notes, singleton_lease::Duty},
};

/// Maximum number of records that one step examines.
const PAGE: usize = 64;

/// The updater's checkpoint, shared by all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Ledger {
    /// For the pass in progress, its start time and the row of the first unfinished image.
    pass: Option<(Timestamp, u32)>,
    last_pass: Option<Timestamp>,
    passes: u64,
}

/// An image whose update is outstanding: it is being read, has failed, or was found by a dry run.
struct Waiting {
    since: Timestamp,
    finding: Finding,
    /// The record version at which the update failed permanently. It is not retried at that version.
    refused: Option<Version>,
}

/// The worker that brings image records up to date.
pub struct Updater {
    services: Arc<Services>,
    config: UpdaterConfig,
    duty: Duty,
    ledger: Ledger,
    checkpoint: Checkpoint<Ledger>,
    reading: Option<Describing>,
    waiting: BTreeMap<ImageId, Waiting>,
    retries: Retries<ImageId>,
    is_hurried: bool,
    found: u64,
    healed: u64,
}

impl Updater {
    /// Creates this node's updater, which resumes from the shared checkpoint.
    pub fn from_services(services: Arc<Services>) -> Self {
        let config = services.config.workers.updater.clone();
        let checkpoint =
            Checkpoint::of_all(&services.registry, Self::NAME, config.checkpoint_interval);
        Self {
            config,
            duty: Duty::on(&services.config, Self::NAME),
            ledger: checkpoint.kept(),
            checkpoint,
            reading: None,
            waiting: BTreeMap::new(),
            retries: Retries::new(&services.config.workers),
            is_hurried: false,
            found: 0,
            healed: 0,
            services,
        }
    }

    fn errand(&self, image: &Image) -> Option<Errand> {
        let (stores, now) = (&self.services.stores, self.services.registry.clock());
        let lacks_hash = image.checksum.is_none() || image.os_hash_value.is_none();
        let mut places = image.locations.iter().map(|at| stores.get(&at.store));
        decide::errand(Facts {
            is_settled: image.is_at_rest(),
            has_stale_location: location_repair::healed(stores, image).is_some_and(|healed| {
                location_repair::is_to_be_saved(&self.services, image, &healed)
            }),
            is_undescribed: image.manifest.is_none()
                || lacks_hash && self.services.config.locations.do_secure_hash,
            is_readable: image.size.is_some() && places.any(|store| store.is_some()),
            is_old: image.updated_at.plus(self.config.min_age) <= now,
        })
    }

    /// Returns when the next pass is due: one interval after the last pass, or else after the oldest image was created.
    fn next_pass(&self) -> Result<Option<Timestamp>, Error> {
        // Ignore a time that was saved while the clock was far ahead.
        let (registry, interval) = (&self.services.registry, self.config.interval);
        let is_sane = |last: &Timestamp| *last <= registry.clock().plus(interval);
        let from = match self.ledger.last_pass.filter(is_sane) {
            _ if interval.is_zero() => None,
            Some(last) => Some(last),
            None => {
                let oldest = registry.read_local().images_from(0, 1)?;
                oldest.first().map(|image| image.created_at)
            }
        };
        Ok(from.map(|from| from.plus(interval)))
    }

    /// Returns the next image of the pass or, between passes, one that is due for a retry. The cursor stays on an image
    /// until it is done.
    fn pick(&mut self) -> Result<Option<(Arc<Image>, Errand)>, Error> {
        let view = self.services.registry.read_local();
        let Some((began, row)) = self.ledger.pass else {
            let Some(id) = self.retries.due().next().copied() else {
                return Ok(None);
            };
            let image = view.image(id)?;
            let picked = image.and_then(|image| self.errand(&image).map(|to_do| (image, to_do)));
            if picked.is_none() {
                self.forget(id);
            }
            return Ok(picked);
        };
        let images = view.images_from(row, PAGE)?;
        if images.is_empty() {
            self.ledger = Ledger {
                pass: None,
                last_pass: Some(self.services.registry.clock()),
                passes: self.ledger.passes + 1,
            };
        }
        for image in images {
            let refused = self.waiting.get(&image.id).and_then(|it| it.refused);
            match self.errand(&image) {
                None => self.forget(image.id),
                Some(_) if refused == Some(image.version) || !self.retries.is_due(&image.id) => {}
                Some(errand) => {
                    self.ledger.pass = Some((began, image.row));
                    return Ok(Some((image, errand)));
                }
            }
            self.ledger.pass = Some((began, image.row.saturating_add(1)));
        }
        Ok(None)
    }

    fn forget(&mut self, id: ImageId) {
        self.waiting.remove(&id);
        self.retries.forget(&id);
    }

    /// Does the next piece of work: corrects an image's locations, or reads one slice of its data.
    async fn advance(&mut self) -> Result<Work, Error> {
        let (services, slice) = (
            Arc::clone(&self.services),
            crate::framework::cpu_throttle::slice(self.config.slice),
        );
        let reading = self.reading.take();
        let (image, errand) = match &reading {
            Some(reading) => (Arc::clone(&reading.image), Errand::Describe),
            None => match self.pick()? {
                Some(picked) => picked,
                None => return Ok(Work::default()),
            },
        };
        self.note(image.id, errand);
        let mut work = Work { bytes: 0, items: 1 };
        if notes::settings(&services.registry, Self::NAME).dry_run {
            self.retries.forget(&image.id);
            self.pass_over(&image);
            return Ok(Work::default());
        }
        let act = async {
            if errand == Errand::HealLocations {
                let healed = location_repair::heal(&services, Arc::clone(&image)).await;
                let is_saved = healed.version != image.version;
                return is_saved.then_some(None).ok_or(backfill::Error::Changed);
            }
            let mut reading = match reading {
                Some(reading) => reading,
                None => Describing::begin(&services, Arc::clone(&image)).await?,
            };
            let patience = services.config.workers.updater.patience;
            let read = tokio::time::timeout(patience, reading.read(&services, slice)).await;
            work.bytes = read.map_err(|_| StoreError::silent(patience))??;
            match work.bytes < slice {
                true => reading.record(&services).await.map(|()| None),
                false => Ok(Some(reading)),
            }
        };
        match self.duty.during(&services.registry, act).await {
            None => {}
            Some(Ok(Some(reading))) => self.reading = Some(reading),
            Some(Ok(None)) => {
                self.healed += 1;
                self.forget(image.id);
                self.pass_over(&image);
            }
            Some(Err(error)) => self.failed(&image, &error),
        }
        Ok(work)
    }

    fn note(&mut self, id: ImageId, errand: Errand) {
        if self.waiting.contains_key(&id) {
            return;
        }
        self.found += 1;
        if self.waiting.len() < self.services.config.workers.max_failing {
            let (wrong, remedy) = errand.words();
            let waiting = Waiting {
                since: self.services.registry.clock(),
                finding: Finding::new(format!("image {id}"), wrong, remedy),
                refused: None,
            };
            self.waiting.insert(id, waiting);
        }
    }

    fn failed(&mut self, image: &Image, error: &backfill::Error) {
        tracing::warn!(image.id = %image.id, %error, "a record is not brought up to date");
        let is_final = matches!(error, backfill::Error::Refused(_));
        if let Some(waiting) = self.waiting.get_mut(&image.id) {
            waiting.refused = is_final.then_some(image.version);
            waiting.finding.wrong = format!("it cannot be brought up to date: {error}");
            waiting.finding.remedy = match is_final {
                true => "put the right data back, or delete the image".to_owned(),
                false => "the updater tries again".to_owned(),
            };
        }
        match is_final {
            true => self.retries.forget(&image.id),
            // If the retry table is full, the next pass finds the image again.
            false => drop(self.retries.failed(image.id, error)),
        }
        self.pass_over(image);
    }

    fn pass_over(&mut self, image: &Image) {
        if let Some((_, row)) = &mut self.ledger.pass
            && *row == image.row
        {
            *row = row.saturating_add(1);
        }
    }
}

impl Worker for Updater {
    const NAME: &'static str = "updater";
    /// Cancelling is safe because each change is a single command.
    const CAN_BE_BROKEN_OFF: bool = true;
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let services = Arc::clone(&self.services);
        let (registry, now) = (&services.registry, services.registry.clock());
        if let Some(noted) = self.checkpoint.reload() {
            // Another node or process has advanced the checkpoint, so discard the local state.
            (self.ledger, self.reading) = (noted, None);
            self.waiting.clear();
            self.retries.retain(|_| false);
        }
        let begins = self.ledger.pass.is_none()
            && (self.is_hurried || self.next_pass()?.is_some_and(|next| next <= now));
        let goes_on = self.ledger.pass.is_some() || self.reading.is_some();
        if !begins && !goes_on && self.retries.due().next().is_none() {
            let is_gone = |id: ImageId| matches!(registry.image_local(id), Ok(None));
            self.waiting.retain(|id, _| !is_gone(*id));
            if self.duty.until().is_some() {
                self.duty = Duty::on(&services.config, Self::NAME);
                registry.leave_duty(Self::NAME).await?;
            }
            return Ok(Progress::Idle);
        }
        if !self.duty.take(registry).await? {
            self.reading = None;
            return Ok(Progress::Idle);
        }
        if begins {
            (self.ledger.pass, self.is_hurried) = (Some((now, 0)), false);
        }
        let work = self.advance().await?;
        if self.ledger.pass.is_none() || self.checkpoint.is_due() {
            self.checkpoint.keep(&self.ledger).await?;
        }
        Ok(Progress::Did(work))
    }

    async fn wait(&mut self) {
        sleep(self.config.checkpoint_interval).await;
    }

    fn hurry(&mut self) {
        self.is_hurried = true;
        self.retries.hurry();
        for waiting in self.waiting.values_mut() {
            waiting.refused = None;
        }
    }

    fn pace(&self) -> Pace {
        Pace {
            rate: Some(self.config.rate),
            items_per_second: Some(self.config.reads_per_second),
            ..Pace::default()
        }
    }

    fn report(&self) -> Report {
        let (waiting, pass) = (self.waiting.values(), self.ledger.pass);
        let since = waiting.clone().map(|it| it.since);
        let findings = waiting.map(|it| it.finding.clone());
        let mut quarantine = Report::default();
        self.retries.tell(&mut quarantine, ImageId::to_string);
        Report {
            passes: self.ledger.passes,
            last_pass: self.ledger.last_pass,
            next_pass: self.next_pass().ok().flatten().filter(|_| pass.is_none()),
            cursor: pass.map(|(_, row)| format!("row {row}")),
            found: self.found,
            healed: self.healed,
            backlog: self.waiting.len() as u64,
            backlog_since: since.chain(pass.map(|(began, _)| began)).min(),
            findings: findings.take(Report::MOST_FINDINGS).collect(),
            ..quarantine
        }
    }
}
