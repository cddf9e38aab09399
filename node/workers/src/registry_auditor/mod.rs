//! The registry auditor. Each node checks its own tables for internal consistency (`glimpse_registry::audit`).
//!
//! An inconsistency that two audits agree on is repaired for the whole cluster. The position of a long audit is
//! checkpointed in the registry, so that the next process can resume it.

mod suspects;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use glimpse_config::RegistryAuditorConfig;
use glimpse_data::services::Services;
use glimpse_registry::audit::Terms;
use glimpse_registry::{
    Error, View,
    audit::{Audit, Bookmark, Flaw},
};
use glimpse_replication::Fault;
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{sleep_until, timeout},
};

use crate::{
    Finding, Progress, RateLimit, Report, StepError, Work, Worker,
    framework::{checkpoint::Checkpoint, cpu_throttle, notes},
    reaper::leased_stores,
};

pub use self::suspects::InconsistencyTracker;

/// The worker that audits the registry.
pub struct RegistryAuditor {
    services: Arc<Services>,
    suspects: InconsistencyTracker,
    parked: Option<ParkedAudit>,
    /// The position of the audit in progress.
    bookmark: Option<Bookmark>,
    checkpoint: Checkpoint<Option<Bookmark>>,
}

/// Where the next step of an audit continues from: the audit itself if it is still in memory, or else a new view of the
/// registry and the saved position, if any.
enum AuditState {
    InMemory(Box<Audit>),
    FromView(Box<View>, Option<Bookmark>),
}

/// Holds an audit between two steps. The audit is dropped if the next step does not come in time, for example during a
/// pause, because the registry's database file grows while the audit keeps its read view open.
struct ParkedAudit(oneshot::Sender<()>, JoinHandle<Option<Audit>>);

impl ParkedAudit {
    fn new(audit: Audit, max_view_age: Duration) -> Self {
        let (call, called) = oneshot::channel();
        let held = async move { timeout(max_view_age, called).await.ok().map(|_| audit) };
        Self(call, glimpse_base::concurrency::spawn(held))
    }

    async fn take(self) -> Option<Audit> {
        drop(self.0);
        self.1.await.ok().flatten()
    }
}

impl RegistryAuditor {
    /// Creates the auditor, with no audit in progress.
    pub fn from_services(services: Arc<Services>) -> Self {
        let interval = services.config.workers.registry_auditor.checkpoint_interval;
        Self {
            suspects: InconsistencyTracker::new(&services.config.workers),
            checkpoint: Checkpoint::load_for_this_node(&services.registry, Self::NAME, interval),
            services,
            parked: None,
            bookmark: None,
        }
    }

    /// Returns the audit in progress, which an earlier process may have started, or else a new one if one is due.
    async fn resume_or_start_audit(&mut self) -> Result<Option<AuditState>, Error> {
        if let Some(parked) = self.parked.take()
            && let Some(audit) = parked.take().await
        {
            return Ok(Some(AuditState::InMemory(Box::new(audit))));
        }
        let registry = &self.services.registry;
        let view = match self.bookmark {
            Some(_) => registry.read().await?,
            None if self.suspects.is_due() => {
                let view = self.suspects.begin_audit(registry).await?;
                self.checkpoint.reload_if_changed();
                self.bookmark = self.checkpoint.saved();
                view
            }
            None => return Ok(None),
        };
        Ok(Some(AuditState::FromView(
            Box::new(view),
            self.bookmark.clone(),
        )))
    }

    async fn suspend_and_checkpoint_audit(&mut self, audit: Audit) {
        let config = &self.services.config.workers.registry_auditor;
        self.bookmark = Some(audit.bookmark());
        self.parked = Some(ParkedAudit::new(audit, config.max_view_age));
        if self.checkpoint.is_save_due()
            && let Err(error) = self.checkpoint.save(&self.bookmark).await
        {
            tracing::warn!(%error, "cannot save the progress of the registry audit");
        }
    }

    async fn finish_audit(&mut self, flaws: Vec<Flaw>) -> Result<(), Error> {
        let registry = &self.services.registry;
        // Clear the checkpoint first. Otherwise the next audit could resume from it, and count this audit's findings as
        // seen a second time.
        self.checkpoint.save(&None).await?;
        self.bookmark = None;
        let dry_run = notes::settings(registry, Self::NAME).dry_run;
        self.suspects
            .record_and_repair_inconsistencies(registry, flaws, dry_run)
            .await;
        Ok(())
    }
}

/// Audits the next batch of registry rows. Returns the inconsistencies if the audit is complete, or else the audit to
/// continue.
async fn audit_next_batch(
    services: &Services,
    from: AuditState,
) -> Result<Result<Vec<Flaw>, Audit>, Error> {
    // Glance's database can have the stores of other sites, and earlier names of this site's.
    let is_database = services.config.registry.is_database();
    let mut stores = BTreeSet::from_iter(services.stores.by_name.keys().cloned());
    if is_database {
        stores.extend(leased_stores(&services.registry)?);
    }
    let plane = Arc::clone(&services.plane);

    let config = &services.config.workers.registry_auditor;
    let (terms, rows) = (
        terms(config, services.registry.node(), stores),
        config.batch,
    );
    let advanced = cpu_throttle::spawn_blocking_metered(move || {
        let mut audit = match from {
            AuditState::InMemory(audit) => *audit,
            AuditState::FromView(view, bookmark) => {
                let mut audit = Audit::new(&view, terms);
                if is_database {
                    audit.accept_locations(move |id, location| {
                        plane.stores.for_location(id, location).is_some()
                    });
                }
                if let Some(bookmark) = bookmark {
                    audit.resume_from(bookmark);
                }
                audit
            }
        };
        Ok(audit.advance(rows)?.ok_or(audit))
    });
    let advanced = advanced.await;
    advanced.unwrap_or_else(|died| Err(Fault::new("auditing the registry", died).into()))
}

/// Runs a complete audit without throttling and returns its findings. Changes nothing.
pub async fn diagnose_registry(services: &Services) -> Result<Vec<Finding>, Error> {
    let mut state = AuditState::FromView(Box::new(services.registry.read().await?), None);
    loop {
        match audit_next_batch(services, state).await? {
            Ok(flaws) => {
                let problems = flaws.iter().filter(|flaw| !flaw.remedy.is_routine());
                return Ok(problems.map(suspects::describe_flaw).collect());
            }
            Err(audit) => state = AuditState::InMemory(Box::new(audit)),
        }
    }
}

impl Worker for RegistryAuditor {
    const NAME: &'static str = "registry-auditor";
    /// Shutdown may cancel a step, because each repair is a single, atomic registry command.
    const CAN_BE_BROKEN_OFF: bool = true;
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let Some(state) = self.resume_or_start_audit().await? else {
            return Ok(Progress::Idle);
        };
        match audit_next_batch(&self.services, state).await? {
            Ok(flaws) => self.finish_audit(flaws).await?,
            Err(audit) => self.suspend_and_checkpoint_audit(audit).await,
        }
        let items = self.services.config.workers.registry_auditor.batch as u64;
        Ok(Progress::Did(Work { bytes: 0, items }))
    }

    async fn wait(&mut self) {
        match self.suspects.due() {
            Some(due) => sleep_until(due).await,
            None => std::future::pending().await,
        }
    }

    fn hurry(&mut self) {
        self.suspects.schedule.request_pass();
    }

    fn pace(&self) -> RateLimit {
        let config = &self.services.config.workers.registry_auditor;
        RateLimit::from_items_per_second(config.rows_per_second)
    }

    fn report(&self) -> Report {
        Report {
            cursor: self.bookmark.as_ref().map(Bookmark::to_string),
            ..self.suspects.report(self.services.registry.clock())
        }
    }
}

/// Builds the parameters for an audit by `node`, which has the given stores.
pub fn terms(config: &RegistryAuditorConfig, node: u64, stores: BTreeSet<String>) -> Terms {
    Terms {
        node,
        stores,
        max_flaws: config.max_findings,
        max_owners: config.max_owners,
        max_recount: config.max_recount,
    }
}
