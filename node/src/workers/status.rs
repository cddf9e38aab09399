//! What an operator sees of a running worker, and how he reaches it.

use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::watch;

use super::Worker;

/// What a worker is at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "lowercase")]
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
    /// [`Worker::report`] after the last step.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub report: Value,
}

/// One running worker.
pub struct Control {
    /// [`Worker::NAME`]
    pub name: &'static str,
    /// [`Worker::store`]
    pub store: Option<String>,
    /// [`Worker::CAN_PAUSE`]
    pub can_pause: bool,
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
            status: Mutex::new(Status {
                report: worker.report(),
                ..Status::default()
            }),
            hurried: watch::Sender::default(),
        }
    }

    /// How it is doing.
    pub fn status(&self) -> Status {
        self.status.lock().clone()
    }

    /// Has it do now what it would do later.
    pub fn hurry(&self) {
        self.hurried.send_replace(true);
    }
}
