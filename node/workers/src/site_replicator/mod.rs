//! The site replicator keeps images at the remote sites that `[[placement]]` rules require.
//!
//! There is one worker per entry in `[[sites]]`, so that an unreachable site does not delay the others. One node does
//! this for the whole cluster. The pending work is derived from the registry alone (`survey.rs`, `ledger.rs`), never
//! from a listing of the site.

mod decide;
mod image_sync;
mod ledger;
mod local;
mod survey;

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use futures_util::future::join_all;
use glimpse_client::{
    replicate::{
        copier::{Bounds, Copier},
        endpoint::Endpoint,
        plan::Choices,
    },
    transfer::Broken,
};
use glimpse_config::{SiteConfig, cloud_of};
use glimpse_data::services::Services;
use glimpse_registry::image::ImageId;
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::{
    decide::Due,
    image_sync::Act,
    survey::{Owed, subject, survey},
};
use crate::{
    Finding, Pace, Progress, Report, Retries, StepError, Work, Worker,
    framework::{notes, singleton_lease::Duty},
};

/// The worker that replicates images to one site.
pub struct SiteReplicator {
    services: Arc<Services>,
    site: SiteConfig,
    duty: Duty,
    /// The connection to the site, or `None` if not logged in.
    copier: Option<Copier>,
    queue: VecDeque<ImageId>,
    /// Images known to be out of sync, whether queued or in backoff.
    owed: BTreeSet<ImageId>,
    /// Images that still have to be rechecked at the site.
    unchecked: BTreeSet<ImageId>,
    next_survey: Instant,
    next_recheck: Instant,
    is_in_pass: bool,
    retries: Retries<ImageId>,
    report: Report,
}

async fn connect(site: &SiteConfig) -> Result<Endpoint, String> {
    let (cloud, url) = (cloud_of(site)?, Some(site.endpoint.as_str()));
    let connected = Endpoint::connect(&cloud, url.filter(|url| !url.is_empty())).await;
    let endpoint = connected.map_err(|cause| cause.to_string())?;
    endpoint.answers().await.map_err(Broken::cause)?;
    Ok(endpoint)
}

/// Returns findings for unreachable sites and for the work pending for each site.
pub async fn examine(services: &Arc<Services>) -> Result<Vec<Finding>, StepError> {
    let mut found = Vec::new();
    for site in &services.config.sites {
        if let Err(cause) = connect(site).await {
            let remedy = "bring it back, or mend its credentials; work for it waits until then";
            found.insert(
                0,
                Finding::new(format!("site {}", site.name), cause, remedy),
            );
        }
        let owed = survey(services, site).await?;
        found.extend(owed.iter().filter_map(|owed| owed.finding(&site.name)));
    }
    Ok(found)
}

impl SiteReplicator {
    /// Creates one worker for each configured site.
    pub fn all(services: &Arc<Services>) -> Vec<Self> {
        let (config, now) = (&services.config, Instant::now());
        let new = |site: &SiteConfig| Self {
            services: Arc::clone(services),
            site: site.clone(),
            duty: Duty::on(config, Self::NAME),
            copier: None,
            queue: VecDeque::new(),
            owed: BTreeSet::new(),
            unchecked: BTreeSet::new(),
            next_survey: now,
            next_recheck: now,
            is_in_pass: false,
            retries: Retries::new(&config.workers),
            report: Report::default(),
        };
        config.sites.iter().map(new).collect()
    }

    /// Rebuilds the queue. This also happens during a long pass, so that urgent work moves to the front.
    async fn pick(&mut self, is_dry_run: bool) -> Result<(), StepError> {
        let all = survey(&self.services, &self.site).await?;
        let (config, now) = (
            &self.services.config.workers.site_replicator,
            Instant::now(),
        );
        let ids = |keep: fn(Due) -> bool| -> BTreeSet<ImageId> {
            all.iter()
                .filter(|owed| keep(owed.due))
                .map(|owed| owed.id)
                .collect()
        };
        let (owed, agreed) = (
            ids(|due| due != Due::Recheck),
            ids(|due| due == Due::Recheck),
        );
        self.report.found += owed.difference(&self.owed).count() as u64;
        self.owed = owed;
        self.unchecked = match now >= self.next_recheck {
            true => {
                self.next_recheck = now + config.recheck_interval;
                agreed
            }
            false => &self.unchecked & &agreed,
        };
        let is_open = |id: &ImageId| self.owed.contains(id) || self.unchecked.contains(id);
        self.retries.retain(is_open);
        let open = all.iter().map(|owed| owed.id).filter(is_open);
        self.queue = open
            .filter(|id| !is_dry_run && self.retries.is_due(id))
            .collect();
        let told = all.iter().filter(|_| is_dry_run);
        let told = told.filter_map(|owed: &Owed| owed.finding(&self.site.name));
        self.report.findings = told.take(Report::MOST_FINDINGS).collect();
        (self.next_survey, self.is_in_pass) = (now + config.interval, true);
        self.report.next_pass = Some(self.services.registry.clock().plus(config.interval));
        if let Some(copier) = &self.copier {
            copier.doubt_chunks();
        }
        self.date_backlog();
        Ok(())
    }

    fn date_backlog(&mut self) {
        let since = self
            .report
            .backlog_since
            .unwrap_or(self.services.registry.clock());
        self.report.backlog_since = (!self.owed.is_empty()).then_some(since);
    }

    /// Returns a connection to the site after checking that it responds, so that an outage is not counted as a failure
    /// of individual images.
    async fn reach(&mut self) -> Result<Copier, StepError> {
        let site = &self.site;
        if let Some(copier) = self.copier.take()
            && copier.target.answers().await.is_ok()
        {
            return Ok(copier);
        }
        let target = connect(site).await.map_err(|cause| StepError::Site {
            name: site.name.clone(),
            cause,
        })?;
        let choices = Choices {
            owner: Some(site.owner.clone()).filter(|owner| !owner.is_empty()),
            without_data: false,
            unchecked_signatures: site.unchecked_signatures,
        };
        let config = &self.services.config.workers.site_replicator;
        let bounds = Bounds {
            rate: site.rate,
            known_chunks: config.known_chunks,
            resumable_size: config.resumable_size,
        };
        Ok(Copier::new(target, choices, &bounds))
    }

    /// Synchronizes the first few images in the queue concurrently.
    async fn work(&mut self, rate: u64) -> Result<Work, StepError> {
        let mut copier = self.reach().await?;
        copier.meter.rate = rate;
        let at_once = self.services.config.workers.site_replicator.at_once;
        let ids = Vec::from_iter(self.queue.drain(..at_once.min(self.queue.len())));
        let (before, mut items) = (copier.meter.moved(), 0);
        let act = Act {
            services: &self.services,
            site: &self.site,
            copier: &copier,
            writing: tokio::sync::Mutex::new(()),
        };
        let acting = join_all(Vec::from_iter(ids.iter().map(|id| act.on(*id))));
        let results = self.duty.during(&self.services.registry, acting).await;
        for (id, result) in ids.iter().zip(results.unwrap_or_default()) {
            items += 1;
            match result {
                Ok(has_changed) => {
                    self.report.healed += u64::from(has_changed);
                    self.retries.forget(id);
                    self.owed.remove(id);
                    self.unchecked.remove(id);
                }
                Err(error) => {
                    tracing::warn!(image.id = %id, site = self.site.name, %error, "an image is not at a site as it is here");
                    self.retries.failed(*id, error);
                }
            }
        }
        let bytes = copier.meter.moved() - before;
        self.copier = Some(copier);
        self.date_backlog();
        Ok(Work { bytes, items })
    }
}

impl Worker for SiteReplicator {
    const NAME: &'static str = "site-replicator";
    /// Any transfer can safely be interrupted, and one may last for hours.
    const CAN_BE_BROKEN_OFF: bool = true;
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        if !self.duty.take(&self.services.registry).await? {
            (self.queue, self.owed, self.copier, self.is_in_pass) = Default::default();
            self.retries.retain(|_| false);
            self.report.next_pass = None;
            self.next_survey = Instant::now();
            self.date_backlog();
            return Ok(Progress::Idle);
        }
        let settings = notes::settings(&self.services.registry, Self::NAME);
        if Instant::now() >= self.next_survey || settings.dry_run && !self.queue.is_empty() {
            self.pick(settings.dry_run).await?;
        }
        if !self.queue.is_empty() {
            let rate = settings.rate.unwrap_or(self.site.rate);
            return self.work(rate).await.map(Progress::Did);
        }
        if std::mem::take(&mut self.is_in_pass) {
            self.report.passes += 1;
            self.report.last_pass = Some(self.services.registry.clock());
        }
        Ok(Progress::Idle)
    }

    async fn wait(&mut self) {
        let due = self.next_survey.saturating_duration_since(Instant::now());
        let renewal = self.services.config.workers.duty_lease / 8;
        sleep(if self.duty.is_held() {
            due.min(renewal)
        } else {
            renewal
        })
        .await;
    }

    fn hurry(&mut self) {
        (self.next_survey, self.next_recheck) = (Instant::now(), Instant::now());
        self.retries.hurry();
    }

    fn store(&self) -> Option<&str> {
        Some(&self.site.name)
    }

    fn pace(&self) -> Pace {
        Pace {
            rate: Some(self.site.rate),
            items_per_second: Some(0),
            window: self.site.window.clone(),
        }
    }

    fn report(&self) -> Report {
        let mut report = Report {
            cursor: self.queue.front().map(ImageId::to_string),
            backlog: self.owed.len() as u64,
            details: json!({"acts": self.duty.is_held(), "unchecked": self.unchecked.len()}),
            ..self.report.clone()
        };
        self.retries
            .tell(&mut report, |id| subject(*id, &self.site.name));
        report
    }
}
