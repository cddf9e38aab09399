//! Saves snapshots of the registry on a schedule, and deletes the oldest.
//!
//! The destination is the record of what has been done. When a snapshot is due, each node in turn takes a lease, looks
//! into its destination, and writes a snapshot only if none is there for this scheduled time. A shared destination
//! thus gets one snapshot, and destinations on the nodes' own disks get one each. No node needs to know which kind it
//! has, and a time that was missed while the nodes were down is made up for when they start.

mod decide;
pub(crate) mod retention;
mod series;

use std::{sync::Arc, time::Duration};

use glimpse_base::{Timestamp, timestamp};
use glimpse_config::Config;
use glimpse_data::services::Services;
use serde_json::json;
use tokio::time::{sleep, timeout};

use self::series::{Series, SnapshotError};
use crate::{
    Finding, Progress, Report, StepError, Work, Worker, WorkerControl,
    framework::{
        checkpoint::Checkpoint, pass_schedule::CLOCK_POLL_INTERVAL, singleton_lease::SingletonLease,
    },
};

/// The name of the worker and of its lease.
pub const NAME: &str = "snapshotter";

/// How often a node checks whether another has released the lease. The check reads one local row.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The worker that saves scheduled snapshots. Its report's `last_pass` is the time of the newest intact snapshot.
pub(crate) struct Snapshotter {
    services: Arc<Services>,
    series: Series,
    lease: SingletonLease,
    /// The time of the newest snapshot, for a start at which the worker is paused or the destination is unavailable.
    checkpoint: Checkpoint<Option<Timestamp>>,
    started_at: Timestamp,
    /// Whether this process has listed the destination.
    has_listed: bool,
    /// The error of the last attempt under the lease. Waiting for the lease again does not clear it.
    failure: Option<String>,
}

impl Snapshotter {
    /// Creates the worker, or returns `None` if no snapshots are scheduled.
    pub(crate) fn from_services(services: Arc<Services>) -> Option<Self> {
        if !services.config.workers.snapshotter.is_enabled() {
            return None;
        }
        let checkpoint: Checkpoint<Option<Timestamp>> =
            Checkpoint::load_for_this_node(&services.registry, NAME, Duration::ZERO);
        Some(Self {
            series: Series::new(Arc::clone(&services), checkpoint.saved()),
            lease: SingletonLease::from_config(&services.config, NAME),
            checkpoint,
            started_at: services.registry.clock(),
            has_listed: false,
            failure: None,
            services,
        })
    }

    fn is_snapshot_or_retry_due(&self) -> bool {
        self.failure.is_some() || self.series.is_snapshot_due()
    }

    /// Updates the destination if that is due and the lease is free. Returns the size of a new snapshot.
    async fn snapshot_if_due(&mut self) -> Result<Option<u64>, StepError> {
        let services = Arc::clone(&self.services);
        let config = &*services.config;
        let registry = &services.registry;
        if !self.has_listed {
            with_snapshot_timeout(config, self.series.find_newest_intact_snapshot()).await?;
            self.has_listed = true;
        }
        let mut size = None;
        if self.is_snapshot_or_retry_due() && self.lease.acquire_or_renew(registry).await? {
            let update = with_snapshot_timeout(config, self.series.rotate_snapshots());
            let updated = self.lease.run_with_renewal(registry, update).await;
            self.lease.release(registry).await;
            match updated {
                Some(Ok(written)) => (size, self.failure) = (written, None),
                Some(Err(cause)) => self.failure = Some(cause.to_string()),
                None => self.failure = Some("this node could not renew its lease".to_owned()),
            }
        }
        match &self.failure {
            Some(cause) => Err(StepError::Other(cause.clone())),
            None => Ok(size),
        }
    }
}

/// Runs `work` for at most `workers.snapshotter.timeout`. An error message begins with the destination.
async fn with_snapshot_timeout<T>(
    config: &Config,
    work: impl Future<Output = Result<T, SnapshotError>>,
) -> Result<T, StepError> {
    let cause = match timeout(config.workers.snapshotter.timeout, work).await {
        Ok(Ok(done)) => return Ok(done),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "not finished within workers.snapshotter.timeout".to_owned(),
    };
    let destination = config.snapshot_destination();
    Err(StepError::Other(format!("{destination}: {cause}")))
}

impl Worker for Snapshotter {
    const NAME: &'static str = NAME;
    const CAN_BE_BROKEN_OFF: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let updated = self.snapshot_if_due().await;
        let newest = self.series.newest;
        let saved = self.checkpoint.save(&newest).await;
        let size = updated?;
        saved?;
        Ok(size.map_or(Progress::Idle, |bytes| {
            Progress::Did(Work { bytes, items: 1 })
        }))
    }

    async fn wait(&mut self) {
        let now = self.services.registry.clock();
        let pause = match self.series.next_snapshot_time(now) {
            Some(due) if !self.is_snapshot_or_retry_due() => {
                due.since(now).min(CLOCK_POLL_INTERVAL)
            }
            Some(_) | None => LEASE_POLL_INTERVAL,
        };
        sleep(pause).await;
    }

    fn hurry(&mut self) {
        self.series.schedule.request_pass();
    }

    fn report(&self) -> Report {
        let now = self.services.registry.clock();
        let newest = self.series.retention.verified.as_ref();
        let due = self.series.next_snapshot_time(now);
        Report {
            last_pass: self.series.newest,
            next_pass: due.or(Some(self.started_at)),
            details: json!({
                "destination": self.services.config.snapshot_destination(),
                "newest": newest.map(|stored| stored.name.to_string()),
            }),
            ..self.series.schedule.report(now)
        }
    }
}

/// Reports a scheduled snapshot that is failing or overdue. The worker cannot, because it may be paused or hang.
pub fn diagnose_snapshots(services: &Services, workers: &[Arc<WorkerControl>]) -> Vec<Finding> {
    let Some(worker) = workers.iter().find(|worker| worker.name == NAME) else {
        return Vec::new();
    };
    let status = worker.status();
    let mut findings = Vec::new();
    let subject = "the scheduled snapshot";
    if let (1.., Some(error)) = (status.failures_in_a_row, &status.last_error) {
        let remedy =
            format!("fix the cause; the worker retries, at once after `glimpse worker run {NAME}`");
        let problem = format!("is failing: {error}");
        findings.push(Finding::new(subject, problem, remedy));
    }
    let now = services.registry.clock();
    let allowed = services.config.workers.snapshotter.timeout;
    if let Some(due) = status.report.next_pass
        && now.since(due) > allowed
    {
        let last = match status.report.last_pass {
            Some(time) => format!("the last one is from {}", timestamp::text(time)),
            None => "there is none yet".to_owned(),
        };
        let problem = format!("is overdue since {}; {last}", timestamp::text(due));
        let remedy = format!("glimpse worker show {NAME}");
        findings.push(Finding::new(subject, problem, remedy));
    }
    findings
}
