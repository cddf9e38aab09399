//! The site replicator keeps images at the remote sites that `[[placement]]` rules require.
//!
//! There is one worker per entry in `[[sites]]`, so that an unreachable site does not delay the others. One node does
//! this for the whole cluster. The pending work is derived from the registry alone (`survey.rs`, `ledger.rs`), never
//! from a listing of the site.

mod decide;
mod image_sync;
pub(crate) mod ledger;
mod local;
mod survey;

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use futures_util::future::join_all;
use glimpse_base::ImageId;
use glimpse_client::{
    Client,
    replicate::{
        copier::{Copier, TransferLimits},
        plan::CopyOptions,
    },
};
use glimpse_config::{SiteConfig, load_site_cloud};
use glimpse_data::services::Services;
use serde_json::json;
use tokio::time::sleep;

use self::{
    decide::SyncAction,
    image_sync::ImageSync,
    survey::{find_pending_sync_actions, format_image_at_site},
};
use crate::{
    Finding, Progress, RateLimit, Report, RetryTable, StepError, Work, Worker,
    framework::{
        member_faults::Needs, notes, pass_schedule::PassSchedule, singleton_lease::SingletonLease,
    },
};

/// The worker that replicates images to one site.
pub struct SiteReplicator {
    services: Arc<Services>,
    site: SiteConfig,
    lease: SingletonLease,
    /// The connection to the site, or `None` if not logged in.
    copier: Option<Copier>,
    queue: VecDeque<ImageId>,
    /// Images known to be out of sync, whether queued or in backoff.
    out_of_sync: BTreeSet<ImageId>,
    /// Images that have not changed locally, and whose copy at the site is still due for its periodic check.
    unchecked: BTreeSet<ImageId>,
    surveys: PassSchedule,
    rechecks: PassSchedule,
    is_in_pass: bool,
    retries: RetryTable<ImageId>,
    report: Report,
}

/// Logs in to a site. Returns the client, and the ID of the project that is to own the copies if the site has `owner`.
async fn connect_to_site(site: &SiteConfig) -> anyhow::Result<(Client, Option<String>)> {
    let cloud = load_site_cloud(site).map_err(anyhow::Error::msg)?;
    let url = Some(site.endpoint.as_str()).filter(|url| !url.is_empty());
    let endpoint = Client::connect_to_site(&cloud, url).await?;
    let checked = endpoint.check_reachable().await;
    checked.map_err(|error| anyhow::Error::msg(error.cause()))?;
    if site.owner.is_empty() {
        return Ok((endpoint, None));
    }

    let found = endpoint.find_project_id(&site.owner).await;
    let found = found.map_err(|cause| anyhow::anyhow!("owner {:?}: {cause}", site.owner))?;
    let owner = found.unwrap_or_else(|| site.owner.clone());
    Ok((endpoint, Some(owner)))
}

/// Returns findings for unreachable sites and for the work pending for each site.
pub async fn diagnose_sites(services: &Arc<Services>) -> Result<Vec<Finding>, StepError> {
    let mut found = Vec::new();
    for site in &services.config.sites {
        if let Err(cause) = connect_to_site(site).await {
            let remedy = "make the site reachable again, or fix its settings; replication to it waits until then";
            let subject = format!("site {}", site.name);
            found.insert(0, Finding::new(subject, cause.to_string(), remedy));
        }
        let outdated = find_pending_sync_actions(services, site).await?;
        found.extend(
            outdated
                .iter()
                .filter_map(|image| image.to_finding(&site.name)),
        );
    }
    Ok(found)
}

impl SiteReplicator {
    /// Creates one worker for each configured site.
    pub fn all(services: &Arc<Services>) -> Vec<Self> {
        let config = &services.config;
        let new = |site: &SiteConfig| Self {
            services: Arc::clone(services),
            site: site.clone(),
            lease: SingletonLease::for_work(services, Self::NAME, Needs::AllStores),
            copier: None,
            queue: VecDeque::new(),
            out_of_sync: BTreeSet::new(),
            unchecked: BTreeSet::new(),
            surveys: PassSchedule::periodic_starting_now(config.workers.site_replicator.interval),
            rechecks: PassSchedule::periodic_starting_now(
                config.workers.site_replicator.recheck_interval,
            ),
            is_in_pass: false,
            retries: RetryTable::new(&config.workers),
            report: Report::default(),
        };
        config.sites.iter().map(new).collect()
    }

    /// Rebuilds the queue of images to synchronize from the registry. This also happens while a long queue is being
    /// processed, so that urgent work moves to the front.
    async fn rebuild_queue(&mut self, is_dry_run: bool) -> Result<(), StepError> {
        let all = find_pending_sync_actions(&self.services, &self.site).await?;
        let mut outdated = BTreeSet::new();
        let mut in_sync = BTreeSet::new();
        for pending in &all {
            if pending.action == SyncAction::Recheck {
                in_sync.insert(pending.id)
            } else {
                outdated.insert(pending.id)
            };
        }
        self.report.found += outdated.difference(&self.out_of_sync).count() as u64;
        self.out_of_sync = outdated;
        self.unchecked = if self.rechecks.is_interval_over() {
            self.rechecks.start_pass();
            in_sync
        } else {
            &self.unchecked & &in_sync
        };
        let is_open = |id: &ImageId| self.out_of_sync.contains(id) || self.unchecked.contains(id);
        self.retries.retain(is_open);
        let open = all.iter().map(|image| image.id).filter(is_open);
        self.queue = open
            .filter(|id| !is_dry_run && self.retries.is_due(id))
            .collect();
        let listed = if is_dry_run { &all[..] } else { &[] };
        let findings = listed
            .iter()
            .filter_map(|image| image.to_finding(&self.site.name));
        self.report.findings = findings.take(Report::MOST_FINDINGS).collect();
        self.surveys.start_pass();
        self.is_in_pass = true;
        if let Some(copier) = &self.copier {
            copier.mark_chunks_stale();
        }
        self.update_backlog_age();
        Ok(())
    }

    fn update_backlog_age(&mut self) {
        let now = self.services.registry.clock();
        let since = self.report.backlog_since.unwrap_or(now);
        self.report.backlog_since = (!self.out_of_sync.is_empty()).then_some(since);
    }

    /// Returns a connection to the site after checking that it responds, so that an outage is not counted as a failure
    /// of individual images.
    async fn checked_connection(&mut self) -> Result<Copier, StepError> {
        let site = &self.site;
        if let Some(copier) = self.copier.take()
            && copier.target.check_reachable().await.is_ok()
        {
            return Ok(copier);
        }
        let failed =
            |cause: anyhow::Error| StepError::Other(format!("site {}: {cause}", site.name));
        let (target, owner) = connect_to_site(site).await.map_err(failed)?;
        let options = CopyOptions {
            owner,
            without_data: false,
            unchecked_signatures: site.unchecked_signatures,
        };
        let config = &self.services.config.workers.site_replicator;
        let limits = TransferLimits {
            rate: site.rate,
            max_known_chunks: config.known_chunks,
            resumable_size: config.resumable_size,
            uses_block_deltas: config.delta,
        };
        Ok(Copier::new(target, options, &limits))
    }

    /// Synchronizes the first few images in the queue concurrently.
    async fn sync_next_batch(&mut self, rate: u64) -> Result<Work, StepError> {
        let mut copier = self.checked_connection().await?;
        copier.meter.rate = rate;
        let concurrency = self.services.config.workers.site_replicator.concurrency;
        let ids = Vec::from_iter(self.queue.drain(..concurrency.min(self.queue.len())));

        let before = copier.meter.transferred();
        let mut items = 0;
        let syncer = ImageSync {
            services: &self.services,
            site: &self.site,
            copier: &copier,
            ledger_lock: tokio::sync::Mutex::new(()),
        };
        let syncing = join_all(Vec::from_iter(ids.iter().map(|id| syncer.sync_image(*id))));
        let registry = &self.services.registry;
        let results = self.lease.run_with_renewal(registry, syncing).await;

        for (id, result) in ids.iter().zip(results.unwrap_or_default()) {
            items += 1;
            match result {
                Ok(has_changed) => {
                    self.report.healed += u64::from(has_changed);
                    self.retries.forget(id);
                    self.out_of_sync.remove(id);
                    self.unchecked.remove(id);
                }
                Err(error) => {
                    tracing::warn!(
                        image.id = %id,
                        site = self.site.name,
                        %error,
                        "cannot replicate an image to a site"
                    );
                    self.retries.record_failure(*id, error);
                }
            }
        }

        let bytes = copier.meter.transferred() - before;
        self.copier = Some(copier);
        self.update_backlog_age();
        Ok(Work { bytes, items })
    }
}

impl Worker for SiteReplicator {
    const NAME: &'static str = "site-replicator";
    /// Shutdown may cancel a step, because a transfer may last for hours and can safely be interrupted.
    const CAN_BE_BROKEN_OFF: bool = true;
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        if !self.lease.acquire_or_renew(&self.services.registry).await? {
            (self.queue, self.out_of_sync, self.copier, self.is_in_pass) = Default::default();
            self.retries.retain(|_| false);
            self.surveys.request_pass();
            self.update_backlog_age();
            return Ok(Progress::Idle);
        }
        let settings = notes::settings(&self.services.registry, Self::NAME);
        if self.surveys.is_interval_over() || settings.dry_run && !self.queue.is_empty() {
            self.rebuild_queue(settings.dry_run).await?;
        }
        if !self.queue.is_empty() {
            let rate = settings.rate.unwrap_or(self.site.rate);
            return self.sync_next_batch(rate).await.map(Progress::Did);
        }
        if std::mem::take(&mut self.is_in_pass) {
            self.surveys.finish_pass(self.services.registry.clock());
        }
        Ok(Progress::Idle)
    }

    async fn wait(&mut self) {
        let due = self.surveys.sleep_time(self.services.registry.clock());
        let renewal = self.services.config.workers.singleton_lease / 8;
        if self.lease.is_held() {
            sleep(due.min(renewal)).await
        } else {
            sleep(renewal).await
        }
    }

    fn hurry(&mut self) {
        self.surveys.request_pass();
        self.rechecks.request_pass();
        self.retries.retry_all_now();
    }

    fn store(&self) -> Option<&str> {
        Some(&self.site.name)
    }

    fn pace(&self) -> RateLimit {
        RateLimit {
            rate: Some(self.site.rate),
            items_per_second: Some(0),
            window: self.site.window.clone(),
        }
    }

    fn report(&self) -> Report {
        let passes = self.surveys.report(self.services.registry.clock());
        let mut report = Report {
            passes: passes.passes,
            last_pass: passes.last_pass,
            next_pass: if self.lease.is_held() {
                passes.next_pass
            } else {
                None
            },
            cursor: self.queue.front().map(ImageId::to_string),
            backlog: self.out_of_sync.len() as u64,
            details: json!({"acts": self.lease.is_held(), "unchecked": self.unchecked.len()}),
            ..self.report.clone()
        };
        self.retries
            .report_quarantined(&mut report, |id| format_image_at_site(*id, &self.site.name));
        report
    }
}
