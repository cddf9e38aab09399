//! The status of a running worker, and the handle through which an operator controls it.

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;

use crate::{RateLimit, Report, Work, Worker, framework::rate_limit::RateMeter};

/// What a worker is currently doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    /// The worker has not run a step yet.
    #[default]
    Starting,
    /// The worker is running a step.
    Working,
    /// The worker is between steps.
    Waiting,
    /// The last step failed and will be retried.
    Failing,
    /// The worker is paused, and its last step has finished.
    Paused,
    /// The worker is waiting for its time window to open.
    OutsideWindow,
    /// The worker has stopped because of shutdown.
    Stopped,
}

/// A worker's current state and statistics.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    /// What the worker is currently doing.
    pub activity: Activity,
    /// The number of successful steps.
    pub steps: u64,
    /// The number of failed steps.
    pub failures: u64,
    /// The number of failures since the last successful step.
    pub failures_in_a_row: u32,
    /// The error message of the last failure.
    pub last_error: Option<String>,
    /// The total work done since the process started.
    pub done: Work,
    /// The recent rate of work, per second.
    pub per_second: Work,
    /// The result of [`Worker::report`] after the last step.
    pub report: Report,
}

/// A handle for observing and controlling one running worker.
pub struct WorkerControl {
    /// The worker's name in status output, metrics and logs.
    pub name: &'static str,
    /// The store that this worker handles, if several workers have the same name and each handles one store.
    pub store: Option<String>,
    /// Whether an operator may pause the worker.
    pub can_pause: bool,
    /// Whether the worker supports dry runs, in which it only reports what it would change.
    pub can_dry_run: bool,
    /// The configured limits, from [`Worker::pace`].
    pub pace: RateLimit,
    /// Measures the rate of the worker's recent work.
    pub meter: Mutex<RateMeter>,
    /// The worker's current status, which the runner updates.
    pub status: Mutex<Status>,
    /// Whether an operator has asked the worker to run now, and the runner has not yet passed that on to the worker.
    pub(crate) run_requested: watch::Sender<bool>,
}

impl WorkerControl {
    pub(crate) fn for_worker<W: Worker>(worker: &W) -> Self {
        Self {
            name: W::NAME,
            store: worker.store().map(str::to_owned),
            can_pause: W::CAN_PAUSE,
            can_dry_run: W::CAN_DRY_RUN,
            pace: worker.pace(),
            meter: Mutex::new(RateMeter::new()),
            status: Mutex::new(Status {
                report: report_with_capped_findings(worker),
                ..Status::default()
            }),
            run_requested: watch::Sender::default(),
        }
    }

    /// Returns the worker's current status.
    pub fn status(&self) -> Status {
        let mut meter = self.meter.lock();
        Status {
            done: meter.total,
            per_second: meter.per_second(),
            ..self.status.lock().clone()
        }
    }

    /// Asks the worker to do its scheduled work now.
    pub fn request_run(&self) {
        self.run_requested.send_replace(true);
    }
}

/// Returns the worker's report, with the number of findings capped.
pub(crate) fn report_with_capped_findings(worker: &impl Worker) -> Report {
    let mut report = worker.report();
    report.findings.truncate(Report::MOST_FINDINGS);
    report
}
