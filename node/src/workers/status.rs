//! What an operator sees of a running worker, and how he reaches it.

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;

use super::{Pace, Report, Work, Worker, pace::Meter};

/// What a worker is at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    /// Not begun.
    #[default]
    Starting,
    /// In a step.
    Working,
    /// Between steps.
    Waiting,
    /// A step failed; it will be tried again.
    Failing,
    /// It has ended its last step before a pause.
    Paused,
    /// It waits for its window to open.
    OutsideWindow,
    /// Ended by the shutdown.
    Stopped,
}

/// How a worker is doing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct Status {
    /// At present.
    pub activity: Activity,
    /// Steps done.
    pub steps: u64,
    /// Steps failed.
    pub failures: u64,
    /// Failures since the last step that went well.
    pub failures_in_a_row: u32,
    /// What the last failure said.
    pub last_error: Option<String>,
    /// What its steps have done since the start,
    pub done: Work,
    /// and lately in a second.
    pub per_second: Work,
    /// [`Worker::report`] after the last step.
    pub report: Report,
}

/// One running worker.
pub struct Control {
    /// [`Worker::NAME`]
    pub name: &'static str,
    /// [`Worker::store`]
    pub store: Option<String>,
    /// [`Worker::CAN_PAUSE`]
    pub can_pause: bool,
    /// [`Worker::CAN_DRY_RUN`]
    pub can_dry_run: bool,
    /// [`Worker::pace`]
    pub pace: Pace,
    pub(super) meter: Mutex<Meter>,
    pub(super) status: Mutex<Status>,
    /// Whether it is to run now, and has not been told yet.
    pub(super) hurried: watch::Sender<bool>,
}

impl Control {
    pub(super) fn of<W: Worker>(worker: &W) -> Self {
        Self {
            name: W::NAME,
            store: worker.store().map(str::to_owned),
            can_pause: W::CAN_PAUSE,
            can_dry_run: W::CAN_DRY_RUN,
            pace: worker.pace(),
            meter: Mutex::new(Meter::new()),
            status: Mutex::new(Status {
                report: report_of(worker),
                ..Status::default()
            }),
            hurried: watch::Sender::default(),
        }
    }

    /// How it is doing.
    pub fn status(&self) -> Status {
        let mut meter = self.meter.lock();
        Status {
            done: meter.total,
            per_second: meter.per_second(),
            ..self.status.lock().clone()
        }
    }

    /// Has it do now what it would do later.
    pub fn hurry(&self) {
        self.hurried.send_replace(true);
    }
}

/// Its report, of a bounded size.
pub(super) fn report_of(worker: &impl Worker) -> Report {
    let mut report = worker.report();
    report.findings.truncate(Report::MOST_FINDINGS);
    report
}
