//! The store auditors periodically compare every stored copy with its record, so that missing or corrupt data is found
//! before a client needs it.
//!
//! The worker `store-auditor` reads every byte. The worker `store-scanner` runs far more often and checks only sizes.
//! When two checks have found the same defect, the worker marks the copy in the image's record. The replicator then
//! rebuilds the copy, and the image's owner sees if no healthy copy is left. Neither worker modifies a store.
//!
//! Each node audits the copies in its own directories, and the copies in shared stores of the images that it is
//! responsible for.

mod decide;
mod ledger;
pub(crate) mod replacement;
mod reported;
mod restored;

use std::{collections::BTreeMap, sync::Arc};

use glimpse_base::Timestamp;
use glimpse_config::StoreAuditorConfig;
use glimpse_data::{
    copies::roster::Roster,
    services::Services,
    stores::{http::FILTER_REMEDY, location_repair::has_no_driver, named::NamedStore},
};
use glimpse_http::outbound::redact_url;
use glimpse_model::image::{Image, Location};
use glimpse_registry::{Error, View};
use glimpse_replication::planted::is_planted;
use tokio::time::Instant;

pub(crate) use self::reported::damaged_copies;
pub use self::reported::{ReportedDefect, reported_defects};
use self::{
    decide::Certainty,
    ledger::{AuditLedger, AuditPass},
};
use crate::{
    Finding, Progress, RateLimit, Report, StepError, Work, Worker,
    copies::{
        copy_verifier::{CopyVerifier, Defect, VerifyOutcome},
        storage_context::StorageContext,
    },
    framework::{checkpoint::Checkpoint, member_faults, notes, pass_schedule::PassSchedule},
    metrics::WorkerMetrics,
};

/// Maximum number of images that one step skips when none has a copy for this node to audit.
const PAGE: usize = 32;

/// The auditor that reads every byte.
pub type StoreAuditor = Auditor<true>;
/// The auditor that checks only sizes.
pub(crate) type StoreScanner = Auditor<false>;

/// A store auditor. It verifies the full content of copies if `READS` is true, and only their sizes otherwise.
pub struct Auditor<const READS: bool> {
    storage: Arc<StorageContext>,
    config: StoreAuditorConfig,
    ledger: AuditLedger,
    checkpoint: Checkpoint<AuditLedger>,
    /// The checks of the current image's copies that are not finished. The last in the list is in progress.
    verifiers: Vec<CopyVerifier>,
    /// Whether the current checks belong to the pass over all images, as opposed to a recheck of a defect or a check of
    /// a copy that was reported as suspect.
    is_regular_pass: bool,
    schedule: PassSchedule,
    /// Whether the last step did nothing, because the node was still joining its cluster.
    is_joining: bool,
    /// Stores whose health probes are failing, and since when.
    down_stores: BTreeMap<String, Instant>,
    /// When the defective copies were last examined for changes.
    looked_for_changes_at: Instant,
}

impl<const READS: bool> Auditor<READS> {
    /// Creates this node's auditor, which resumes from its last checkpoint.
    pub fn new(storage: Arc<StorageContext>) -> Self {
        let config = storage.config.store_auditor.clone();
        let checkpoint = Checkpoint::load_for_this_node(
            &storage.registry,
            Self::NAME,
            config.checkpoint_interval,
        );
        let auditor = Self {
            schedule: PassSchedule::periodic_after_interval(if READS {
                config.interval
            } else {
                config.scan_interval
            }),
            config,
            storage,
            ledger: checkpoint.saved(),
            checkpoint,
            verifiers: Vec::new(),
            is_regular_pass: false,
            is_joining: false,
            down_stores: BTreeMap::new(),
            looked_for_changes_at: Instant::now(),
        };
        auditor.update_metrics();
        auditor
    }

    /// Returns true if this node replaced another of the same name and the size-only auditor has not finished a pass
    /// yet. That pass is needed to find out which of the old node's copies are missing on this one.
    fn needs_scan_after_node_replacement(&self, view: &View) -> Result<bool, Error> {
        Ok(!READS
            && self.ledger.passes == 0
            && replacement::replaces_removed_node(&self.storage, view)?)
    }

    /// Returns the time from which the wait for the next audit pass is counted: the start of the last pass, or else the
    /// creation of the oldest image. `None` means that no pass is scheduled.
    fn last_pass_or_oldest_image_time(&self, view: &View) -> Result<Option<Timestamp>, Error> {
        Ok(match &self.ledger.last_pass {
            Some(last) => Some(last.began),
            None => view.images_from(0, 1)?.first().map(|one| one.created_at),
        })
    }

    /// Returns the named store if it is configured and healthy.
    fn healthy_store(&self, store: &str) -> Option<&NamedStore> {
        let named = self.storage.stores.get(store);
        named.filter(|named| named.health.check().is_ok())
    }

    /// Updates the list of unavailable stores.
    fn update_down_stores(&mut self) {
        for (name, named) in &self.storage.stores.by_name {
            if named.health.check().is_ok() {
                self.down_stores.remove(name);
            } else if !self.down_stores.contains_key(name) {
                self.down_stores.insert(name.clone(), Instant::now());
            }
        }
    }

    /// Returns true if the audit of all images should wait for an unavailable store to recover.
    fn should_wait_for_store(&self, store: &str) -> bool {
        let since = self.down_stores.get(store);
        since.is_some_and(|since| since.elapsed() < self.config.outage_timeout)
    }

    /// Returns the copies of the image that this node must audit. A copy in which this node has found a defect remains
    /// its responsibility, even if nodes have joined since.
    fn copies_to_audit(&self, roster: &Roster, image: &Image) -> Vec<Location> {
        let is_mine = |copy: &Location| {
            let store = self.storage.stores.for_location(image.id, copy);
            // Skip data that this service does not maintain.
            if store.is_some_and(|named| !named.store.capabilities().writable)
                || has_no_driver(&copy.url)
            {
                return false;
            }
            match copy.holder().and_then(|holder| roster.member(holder)) {
                _ if self.ledger.find_defect(image.id, copy).is_some() => true,
                Some(holder) if roster.is_per_node_store(&copy.store) => {
                    roster.is_me(Some(&holder.name))
                }
                Some(_) | None => {
                    let unfit = self.storage.unfit_members(roster, &copy.store);
                    member_faults::is_responsible(roster, &unfit, image.id, copy.holder())
                }
            }
        };
        image.copies().filter(is_mine).collect()
    }

    fn verifier_for(
        &self,
        roster: &Roster,
        image: &Arc<Image>,
        copy: Location,
    ) -> Option<CopyVerifier> {
        let named = self.storage.stores.for_location(image.id, &copy)?;
        // An `http` store fails in the same way for a URL that the filter rejects as others do for a missing copy.
        if !named.store.capabilities().writable {
            return None;
        }
        named.health.check().ok()?;
        let store = match copy.holder() {
            Some(holder) if Some(holder) == self.storage.node.as_deref() => Arc::clone(named.own()),
            // Read only the copy on the node that the record names, so that another node's copy cannot hide a defect.
            Some(holder)
                if roster.is_per_node_store(&copy.store) && roster.member(holder).is_some() =>
            {
                named.driver_for(&copy.clone().exact())
            }
            Some(_) | None => named.driver_for(&copy),
        };
        Some(CopyVerifier::new(Arc::clone(image), copy, store))
    }

    /// Selects the next copies to check, alternating between rechecks of known defects and the pass over all images.
    fn select_next_copies_to_verify(&mut self) -> Result<(), Error> {
        let view = self.storage.registry.read_local();
        let now = self.storage.registry.clock();
        let is_due = self
            .schedule
            .is_due_since_last_pass(self.last_pass_or_oldest_image_time(&view)?, now);
        if self.ledger.pass.is_none()
            && (is_due || self.needs_scan_after_node_replacement(&view)?)
        {
            self.schedule.start_pass();
            self.ledger.pass = Some(AuditPass {
                began: now,
                ..AuditPass::default()
            });
        }
        let suspect = self.next_defect_to_recheck(&view)?;
        let has_reports = READS && !self.storage.worker_state.suspect_copies.lock().is_empty();
        if suspect.is_none() && !has_reports || !self.is_regular_pass {
            self.advance_pass(&view, now)?;
        }
        let priority_check = match suspect {
            _ if !self.verifiers.is_empty() => None,
            None if has_reports => self.next_suspect_copy_verifier(&view)?,
            suspect => suspect,
        };
        self.is_regular_pass = priority_check.is_none();
        self.verifiers.extend(priority_check);
        Ok(())
    }

    /// Returns a verifier for the first copy whose known defect is due for a recheck.
    fn next_defect_to_recheck(&self, view: &View) -> Result<Option<CopyVerifier>, Error> {
        for finding in &self.ledger.findings {
            if let Some(image) = view.image(finding.image)?
                && let Some(copy) = finding.find_copy_in(&image)
                && (finding.has_changed
                    || finding.is_due(image.version, &copy, self.config.recheck_delay)
                        && (finding.needs_recheck(image.version)
                            || copy.defect().is_none() && self.can_mark_defects(&image)))
                && let Some(verifier) = self.verifier_for(&self.storage.roster(view)?, &image, copy)
            {
                return Ok(Some(verifier));
            }
        }
        Ok(None)
    }

    /// Takes the next copy that was reported as suspect and has no finding yet, and returns a verifier for it. A marked
    /// copy is read only if it has been reported as restored.
    fn next_suspect_copy_verifier(&self, view: &View) -> Result<Option<CopyVerifier>, Error> {
        let roster = self.storage.roster(view)?;
        let next = || self.storage.worker_state.suspect_copies.lock().pop_first();
        while let Some(suspect) = next() {
            let holder = suspect.holder.as_deref().or(roster.me.as_deref());
            let is_reported = |copy: &Location| {
                copy.store == suspect.store
                    && (!roster.is_per_node_store(&copy.store) || copy.holder() == holder)
                    && (copy.defect().is_none() || suspect.may_be_restored)
                    && self.ledger.find_defect(suspect.image, copy).is_none()
            };
            if self.storage.writable(&suspect.store).is_some()
                && !self.is_recheck_queue_full()
                && let Some(image) = view.image(suspect.image)?
                && let Some(copy) = image.copies().find(is_reported)
            {
                return Ok(self.verifier_for(&roster, &image, copy));
            }
        }
        Ok(None)
    }

    fn can_mark_defects(&self, image: &Image) -> bool {
        let registry = &self.storage.registry;
        let is_dry = notes::settings(registry, Self::NAME).dry_run;
        let is_maintained = !image.is_deleted() || self.storage.maintains_soft_deleted_images();
        !is_dry && is_maintained
    }

    /// Returns true if `max_findings` defects are waiting for their recheck, so that another defect would be dropped.
    fn is_recheck_queue_full(&self) -> bool {
        let waiting = self.ledger.findings.iter().filter(|one| {
            one.is_new
                && one.defect != Defect::Unreadable
                && self.healthy_store(&one.store).is_some()
        });
        waiting.count() >= self.config.max_findings
    }

    /// Advances the pass over all images to the next image that has copies for this node to audit, or ends the pass.
    fn advance_pass(&mut self, view: &View, now: Timestamp) -> Result<(), Error> {
        let Some(mut pass) = self.ledger.pass.clone() else {
            return Ok(());
        };
        if self.is_recheck_queue_full() {
            return Ok(());
        }

        let images = view.images_from(pass.cursor, PAGE)?;
        if images.is_empty() {
            tracing::info!(
                worker = Self::NAME,
                sound = pass.sound,
                defective = pass.defective,
                unchecked = pass.unchecked,
                bytes = pass.bytes,
                "finished a pass over the stores"
            );
            pass.ended = Some(now);
            (self.ledger.pass, self.ledger.last_pass) = (None, Some(pass));
            self.ledger.passes += 1;
            return Ok(());
        }

        let roster = self.storage.roster(view)?;
        for image in &images {
            let mine = self.copies_to_audit(&roster, image);
            if mine
                .iter()
                .any(|one| self.should_wait_for_store(&one.store))
            {
                break;
            }
            for copy in mine {
                match self.verifier_for(&roster, image, copy) {
                    Some(verifier) => self.verifiers.push(verifier),
                    None => pass.unchecked += 1,
                }
            }
            if !self.verifiers.is_empty() {
                break;
            }
            pass.cursor = image.row.saturating_add(1);
        }

        self.ledger.pass = Some(pass);
        Ok(())
    }

    /// Continues the verification of one copy, and returns the number of bytes read.
    async fn continue_verification(&mut self, mut verifier: CopyVerifier) -> Result<u64, Error> {
        let before = verifier.offset;
        let outcome = if READS {
            verifier
                .verify_next_slice(&self.storage, self.config.read_size)
                .await
        } else {
            Some(verifier.check_size(&self.storage).await)
        };
        let bytes = verifier.offset - before;
        let metrics = self.storage.metrics.group::<WorkerMetrics>();
        metrics.audit_bytes.inc_by(bytes);
        match outcome {
            // If the result cannot be recorded, drop the image's other checks. A later step selects it again.
            Some(outcome) => self
                .record_outcome(&mut verifier, &outcome)
                .await
                .inspect_err(|_| self.verifiers.clear())?,
            None => self.verifiers.push(verifier),
        }
        Ok(bytes)
    }

    async fn record_outcome(
        &mut self,
        check: &mut CopyVerifier,
        outcome: &VerifyOutcome,
    ) -> Result<(), Error> {
        let registry = &self.storage.registry;
        let id = check.image.id;
        // Read the latest record after the check, because a copy that was deleted meanwhile is not a defect.
        let latest = match outcome {
            VerifyOutcome::Healthy => None,
            VerifyOutcome::Defect(..) => registry.read().await?.image(id)?,
        };
        let latest = latest.filter(|now| now.copies().any(|one| one.is_same_copy(&check.copy)));
        let counts = *outcome == VerifyOutcome::Healthy || latest.is_some();

        let is_replacement_scan =
            latest.is_some() && self.needs_scan_after_node_replacement(&registry.read_local())?;
        let is_marked = match &latest {
            Some(image) if is_replacement_scan && self.can_mark_defects(image) => {
                replacement::mark_lost_copy(&self.storage, check).await?
            }
            Some(_) | None => false,
        };

        let is_elsewhere = check.may_be_at_another_site(&self.storage, outcome).await;
        if is_elsewhere {
            self.ledger
                .findings
                .retain(|one| !one.refers_to(id, &check.copy));
        }

        // If the copy already has a finding, the auditor records the result even when a peer did not answer. That keeps
        // the finding and schedules the next recheck.
        let is_unchecked = is_elsewhere
            || self.ledger.find_defect(id, &check.copy).is_none()
                && check
                    .failed_due_to_unreachable_peer(&self.storage, outcome)
                    .await;
        if counts && !is_marked && !is_unchecked {
            self.report_if_restored(check, outcome);
            self.ledger
                .record_check(check, outcome, registry.clock(), &self.config);
            self.update_defect_mark(check, outcome).await?;
        }

        if let Some(pass) = self.ledger.pass.as_mut()
            && self.is_regular_pass
        {
            pass.bytes += check.offset;
            match outcome {
                VerifyOutcome::Healthy => pass.sound += 1,
                VerifyOutcome::Defect(..) if is_unchecked => pass.unchecked += 1,
                VerifyOutcome::Defect(..) => pass.defective += u64::from(counts),
            }
            if self.verifiers.is_empty() {
                let skipped = u32::from(is_planted("the cursor skips an image"));
                pass.cursor = check.image.row.saturating_add(1 + skipped);
            }
        }
        Ok(())
    }

    /// Marks the copy as defective or healthy in the image's record, unless the record changed during the check.
    async fn update_defect_mark(
        &self,
        verifier: &CopyVerifier,
        outcome: &VerifyOutcome,
    ) -> Result<(), Error> {
        let registry = &self.storage.registry;
        let CopyVerifier { image, copy, .. } = verifier;
        let finding = self.ledger.find_defect(image.id, copy);
        let found = finding.and_then(|one| one.confirmed_defect());
        let mark = match outcome {
            // Clear the defect of a copy that was read in full and is healthy, unless the copy is queued for deletion
            // by the reaper: then it must not count as healthy.
            VerifyOutcome::Healthy
                if READS
                    && copy.defect().is_some()
                    && !registry.read_local().is_leaving(image.id, &copy.store)? =>
            {
                None
            }
            VerifyOutcome::Defect(..) if found.is_some() && copy.defect().is_none() => found,
            VerifyOutcome::Healthy | VerifyOutcome::Defect(..) => return Ok(()),
        };
        if !self.can_mark_defects(image) {
            return Ok(());
        }
        let locations = image.locations_with(Some(copy), Some(copy.clone().with_defect(mark)));
        match registry.set_copies(image, locations, None).await {
            Ok(()) | Err(Error::Rejected(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Drops the findings for copies that no longer exist, and saves the ledger if it has changed.
    async fn prune_and_save_audit_state(&mut self) -> Result<(), Error> {
        let view = self.storage.registry.read_local();
        self.ledger
            .findings
            .retain(|finding| match view.image(finding.image) {
                Ok(image) => image.is_some_and(|image| finding.find_copy_in(&image).is_some()),
                Err(_) => true,
            });
        drop(view);
        self.checkpoint.save(&self.ledger).await
    }

    fn update_metrics(&self) {
        if !READS {
            return;
        }
        let metrics = self.storage.metrics.group::<WorkerMetrics>();
        let ledger = &self.ledger;
        let last = ledger.last_pass.clone().unwrap_or_default();
        let count = |certainty| ledger.count_defects(certainty) as u64;
        let ended = last.ended.map_or(0, |at| at.0 / 1_000_000);
        for (gauge, value) in [
            (&metrics.audit_suspected, count(Certainty::Suspected)),
            (&metrics.audit_defective, count(Certainty::Confirmed)),
            (&metrics.audit_unchecked, last.unchecked),
            (&metrics.audit_last_pass, ended),
        ] {
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
    }
}

impl<const READS: bool> Worker for Auditor<READS> {
    const NAME: &'static str = if READS {
        "store-auditor"
    } else {
        "store-scanner"
    };
    const CAN_DRY_RUN: bool = true;
    const CAN_BE_BROKEN_OFF: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        self.is_joining = !READS
            && replacement::is_node_joining(&self.storage, &self.storage.registry.read_local())?;
        if self.is_joining {
            return Ok(Progress::Idle);
        }
        let before = self.ledger.pass.clone();
        self.update_down_stores();
        if self.verifiers.is_empty() {
            self.look_for_changed_copies().await?;
            self.select_next_copies_to_verify()?;
        }
        let progress = match self.verifiers.pop() {
            Some(verifier) => {
                let bytes = self.continue_verification(verifier).await?;
                Progress::Did(Work { bytes, items: 1 })
            }
            None if self.ledger.pass != before => Progress::Busy,
            None => Progress::Idle,
        };
        if progress == Progress::Idle || self.checkpoint.is_save_due() {
            self.prune_and_save_audit_state().await?;
        }
        self.update_metrics();
        Ok(progress)
    }

    async fn wait(&mut self) {
        let interval = self.config.checkpoint_interval;
        let pause = if self.is_joining {
            self.storage.config.first_backoff.min(interval)
        } else {
            interval
        };
        tokio::time::sleep(pause).await;
    }

    /// Starts a new pass over all images as soon as the current one, if any, has ended.
    fn hurry(&mut self) {
        self.schedule.request_pass();
    }

    fn pace(&self) -> RateLimit {
        if READS {
            RateLimit {
                rate: Some(self.config.rate),
                items_per_second: Some(self.config.reads_per_second),
                window: self.config.window.clone(),
            }
        } else {
            RateLimit::from_items_per_second(self.config.scans_per_second)
        }
    }

    fn report(&self) -> Report {
        let start = self.last_pass_or_oldest_image_time(&self.storage.registry.read_local());
        let start = if self.ledger.pass.is_none() {
            start.ok().flatten()
        } else {
            None
        };
        let next_pass = self
            .schedule
            .next_due_time_after(start, self.storage.registry.clock());
        self.ledger.report(next_pass)
    }
}

/// Checks the size of every copy that this node must audit, once, and returns the findings. They end with the
/// `http` locations that this node may not fetch.
pub async fn diagnose_copies(services: &Arc<Services>) -> Result<Vec<Finding>, StepError> {
    if let Some(cluster) = &services.cluster {
        cluster.probe_peers().await;
    }

    let scanner = StoreScanner::new(StorageContext::from_services(services));
    let mut row = 0;
    let mut findings = Vec::new();
    let mut rejected = Vec::new();
    while findings.len() < Report::MOST_FINDINGS {
        // Read the registry again for each page, so that images deleted meanwhile are not reported as missing.
        let view = services.registry.read().await?;
        let images = view.images_from(row, PAGE)?;
        let roster = scanner.storage.roster(&view)?;
        drop(view);
        let Some(last) = images.last() else {
            break;
        };
        row = last.row.saturating_add(1);

        for image in &images {
            if rejected.len() < Report::MOST_FINDINGS && !image.is_deleted() {
                rejected.extend(find_rejected_locations(services, image).await);
            }
            for copy in scanner.copies_to_audit(&roster, image) {
                if let Some(mut verifier) = scanner.verifier_for(&roster, image, copy)
                    && let outcome = verifier.check_size(&scanner.storage).await
                    && !verifier
                        .failed_due_to_unreachable_peer(&scanner.storage, &outcome)
                        .await
                    && !verifier
                        .may_be_at_another_site(&scanner.storage, &outcome)
                        .await
                    && let VerifyOutcome::Defect(defect, cause) = outcome
                {
                    let holder = verifier.copy.holder();
                    let node = holder.map_or(String::new(), |name| format!(" (on node {name})"));
                    findings.push(Finding::for_copy(image.id, &verifier.copy.store,
                        format!("{}: {cause}{node}", defect.as_str()),
                        "once store-scanner has found it and rechecked it after workers.store_auditor.recheck_delay, \
                         the replicator rebuilds the copy if it finds the data",
                    ));
                }
            }
        }
    }
    findings.append(&mut rejected);
    Ok(findings)
}

/// Reports the image's `http` locations that the URL filter rejects. Resolves their hosts, but sends no request.
async fn find_rejected_locations(services: &Services, image: &Image) -> Vec<Finding> {
    let mut findings = Vec::new();
    for location in &image.locations {
        let store = services.stores.for_location(image.id, location);
        if store.is_none_or(|named| named.store.kind() != "http") {
            continue;
        }

        let checked = if location.is_added_by_client() {
            services.outbound.check(&location.url).await
        } else {
            services.internal_outbound().check(&location.url).await
        };
        if let Err(rejection) = checked
            && rejection.is_forbidden()
        {
            let url = redact_url(&location.url);
            let problem = format!(
                "import.uri_filter rejects its location {url} ({})",
                rejection.0
            );
            findings.push(Finding::for_image(image.id, problem, FILTER_REMEDY));
        }
    }
    findings
}
