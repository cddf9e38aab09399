//! Looks after the raw copies of qcow2 images in Ceph: removes, evicts and audits them.
//!
//! A request makes the copy that it needs itself, so no answer depends on this worker. Every job is safe on several
//! nodes at once, and the lease only avoids doing it twice.

mod plan;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use glimpse_base::{
    Timestamp,
    concurrency::{spawn, spawn_blocking},
};
use glimpse_data::{services::Services, stores::named::NamedStore};
use glimpse_derived::raw_view::{
    RawError,
    copies::{self, CopyState, RawCopy},
    eviction::evict_unused_copies,
    stranded,
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep_until, timeout},
};

use self::plan::Job;
use crate::{
    Finding, Progress, Report, StepError, Worker,
    framework::{member_faults::Needs, singleton_lease::SingletonLease},
};

/// The least time between two scans of the registry, and the same as a multiple of the time that a scan took.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
const SCAN_DELAY_FACTOR: u32 = 30;

/// How long a step waits for the running job. The status is refreshed between steps.
const STEP_TIME: Duration = Duration::from_secs(2);

const RETRY_DELAY: Duration = Duration::from_secs(60);
/// Clones usually live long, and asking about all of them in every scan would leave no time for other jobs.
const RECHECK_CLONES_DELAY: Duration = Duration::from_secs(600);
const SEARCH_INTERVAL: Duration = Duration::from_secs(3600);
const AUDIT_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

const RETRY_REMEDY: &str = "correct the cause; the worker raw-copier tries again every minute";

/// How a job ended that did not fail.
enum Outcome {
    Done,
    /// The job has nothing that it can remove until clones are deleted.
    WaitsForClones,
}

/// A job that is left out of the queue for a while.
struct Postponed {
    until: Instant,
    /// `None` if the job only waits for clones, which is no fault.
    error: Option<RawError>,
}

/// The worker that maintains raw copies.
pub struct RawCopier {
    services: Arc<Services>,
    lease: SingletonLease,
    queue: VecDeque<Job>,
    /// The job in progress, with its subject.
    running: Option<(String, JoinHandle<Result<Outcome, RawError>>)>,
    /// The jobs that have failed or wait for clones, by subject.
    postponed: BTreeMap<String, Postponed>,
    next_scan: Instant,
    /// When the pools are next searched for copies that have no record.
    next_search: Instant,
    /// When an operator last asked for a run, which audits every copy.
    hurried_at: Timestamp,
    scans: u64,
}

impl RawCopier {
    /// Creates the worker. Returns `None` if the node has no RBD store.
    pub fn from_services(services: Arc<Services>) -> Option<Self> {
        let lease = SingletonLease::for_work(&services, Self::NAME, Needs::AllStores);
        let is_rbd = |named: &NamedStore| named.store.kind() == "rbd";
        let has_rbd = services.stores.by_name.values().any(is_rbd);
        has_rbd.then(|| Self {
            services,
            lease,
            queue: VecDeque::new(),
            running: None,
            postponed: BTreeMap::new(),
            next_scan: Instant::now(),
            next_search: Instant::now(),
            hurried_at: Timestamp::NEVER,
            scans: 0,
        })
    }

    /// Replaces the queue with the jobs that are due now.
    async fn scan(&mut self) -> Result<(), StepError> {
        self.next_scan = Instant::now() + SCAN_INTERVAL;
        self.queue.clear();
        self.search_pools_if_due();

        // A cloud without raw copies pays for neither the lease nor the scan.
        let services = Arc::clone(&self.services);
        let now = services.registry.shared_clock();
        let has_work = !copies::all_copies(&services.registry.read_local())?.is_empty();
        if !has_work || !self.lease.acquire_or_renew(&services.registry).await? {
            self.postponed.clear();
            return Ok(());
        }

        let view = services.registry.read().await?;
        let audit_before = self.hurried_at.max(now.minus(AUDIT_INTERVAL));
        let began = Instant::now();
        let planned = spawn_blocking(move || plan::plan_jobs(&services, &view, now, audit_before));
        // The blocking task can fail if the runtime is shutting down.
        let Ok(jobs) = planned.await else {
            return Ok(());
        };
        self.next_scan = Instant::now() + SCAN_INTERVAL.max(began.elapsed() * SCAN_DELAY_FACTOR);
        self.scans += 1;

        let mut earlier = std::mem::take(&mut self.postponed);
        for job in jobs? {
            let subject = job.subject();
            let postponed = earlier.remove(&subject);
            if postponed
                .as_ref()
                .is_none_or(|postponed| postponed.until <= began)
            {
                self.queue.push_back(job);
            }
            self.postponed
                .extend(postponed.map(|postponed| (subject, postponed)));
        }
        Ok(())
    }

    /// Searches in the background and without the lease, because a restored registry may not know that the view was used.
    fn search_pools_if_due(&mut self) {
        if Instant::now() < self.next_search {
            return;
        }
        self.next_search = Instant::now() + SEARCH_INTERVAL;
        for named in self.services.stores.by_name.values() {
            if named.store.kind() == "rbd" {
                spawn(search_pool(Arc::clone(&self.services), named.clone()));
            }
        }
    }

    /// Waits a short while for the running job, and records its result if it ends.
    async fn follow_running_job(&mut self) {
        let Some((subject, mut task)) = self.running.take() else {
            return;
        };
        let Ok(ended) = timeout(STEP_TIME, &mut task).await else {
            self.running = Some((subject, task));
            return;
        };

        let result = ended.unwrap_or_else(|cause| Err(RawError::Unavailable(cause.to_string())));
        let earlier = self.postponed.remove(&subject);
        let (delay, error) = match result {
            Ok(Outcome::Done) => return,
            Ok(Outcome::WaitsForClones) => (RECHECK_CLONES_DELAY, None),
            Err(error) => {
                if earlier.is_none_or(|earlier| earlier.error.is_none()) {
                    tracing::warn!(subject, %error, "a job on a raw copy failed");
                }
                (RETRY_DELAY, Some(error))
            }
        };
        let until = Instant::now() + delay;
        self.postponed.insert(subject, Postponed { until, error });
    }
}

impl Worker for RawCopier {
    const NAME: &'static str = "raw-copier";

    async fn step(&mut self) -> Result<Progress, StepError> {
        if self.running.is_none() {
            // A deletion must not wait behind a long queue, but the queue must advance too.
            if self.next_scan <= Instant::now() {
                self.scan().await?;
            }
            let Some(job) = self.queue.pop_front() else {
                return Ok(Progress::Idle);
            };
            let subject = job.subject();
            self.running = Some((subject, spawn(run_job(Arc::clone(&self.services), job))));
        }

        self.follow_running_job().await;
        Ok(Progress::Busy)
    }

    async fn wait(&mut self) {
        sleep_until(self.next_scan).await;
    }

    fn hurry(&mut self) {
        self.hurried_at = self.services.registry.shared_clock();
        self.next_scan = Instant::now();
        self.next_search = Instant::now();
        self.postponed.clear();
    }

    fn report(&self) -> Report {
        let now = self.services.registry.shared_clock();
        let all = copies::all_copies(&self.services.registry.read_local()).unwrap_or_default();
        let mut progress = Vec::new();
        for copy in all.iter().filter(|copy| copy.is_being_written(now)) {
            if let CopyState::Writing { percent, .. } = copy.state {
                progress.push(format!("image {}: {percent}%", copy.image));
            }
        }

        let findings = self.postponed.iter().filter_map(|(subject, postponed)| {
            let error = postponed.error.as_ref()?;
            Some(Finding::new(subject, error.to_string(), RETRY_REMEDY))
        });
        Report {
            passes: self.scans,
            cursor: (!progress.is_empty()).then(|| progress.join(", ")),
            backlog: self.queue.len() as u64 + u64::from(self.running.is_some()),
            findings: findings.take(Report::MOST_FINDINGS).collect(),
            ..Report::default()
        }
    }
}

async fn search_pool(services: Arc<Services>, named: NamedStore) {
    if let Err(error) = stranded::record_stranded_copies(&services.plane, &named).await {
        tracing::info!(store = named.name, %error, "cannot search a pool for raw copies that have no record");
    }
}

async fn run_job(services: Arc<Services>, job: Job) -> Result<Outcome, RawError> {
    let registry = &services.registry;
    let is_done = match job {
        Job::Remove(copy, named) => copy.remove(registry, &named).await?,
        Job::RemoveSpare(copy, named) => remove_unless_cloned(&services, copy, &named).await?,
        Job::Evict(named) => evict_one_if_short(&services, &named).await?,
        Job::Audit(copy, named) => {
            let url = copy.url.clone();
            if !copy.audit(registry, &named).await? {
                tracing::error!(
                    url,
                    "a raw copy is damaged, and so are the disks that were cloned from it"
                );
            }
            true
        }
    };
    Ok(if is_done {
        Outcome::Done
    } else {
        Outcome::WaitsForClones
    })
}

/// Returns false if the copy stays. A clone that appears after the check keeps its data, because Ceph then refuses the
/// removal or moves the copy to the trash.
async fn remove_unless_cloned(
    services: &Services,
    copy: RawCopy,
    named: &NamedStore,
) -> Result<bool, RawError> {
    if named.store.has_clones(&copy.url).await? {
        return Ok(false);
    }
    copy.remove(&services.registry, named).await
}

/// Evicts only one copy, because Ceph takes some seconds to report the space as free. Returns false if the pool is short
/// of space and all copies have clones.
async fn evict_one_if_short(services: &Services, named: &NamedStore) -> Result<bool, RawError> {
    if copies::room_for_copies(named).await != Some(0) {
        return Ok(true);
    }
    evict_unused_copies(&services.plane, named, 1, Duration::ZERO).await
}
