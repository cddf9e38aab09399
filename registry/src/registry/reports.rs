//! Holds what this node has yet to write to the event queue: its settings after a start, and reports (events without a
//! change, such as downloads).
//!
//! A background task writes both. A command does not wait for that task: it stores the settings itself, so that its
//! events are not missed, and it writes the reports of its image first, so that the image's events stay in order.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use glimpse_base::ImageId;
use glimpse_replication::Unavailable;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Registry;
use crate::{
    Error, Result,
    command::Command,
    events::{EventCommand, EventSettings, Report},
};

/// Maximum number of reports in a node's memory. Further reports are dropped and counted.
pub(crate) const MAX_WAITING_REPORTS: usize = 16_384;
/// Maximum number of reports in one command.
const MAX_BATCH: usize = 1024;
/// How long reports are collected before they are written.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before the background task retries a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a command or a shutdown waits for earlier reports to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings and reports that this node has not written yet.
#[derive(Default)]
pub(super) struct Unwritten {
    pub(super) shares: Mutex<super::event_shares::EventShares>,
    /// The required settings, and the destinations whose events they may discard.
    settings: Mutex<Option<(EventSettings, Vec<String>)>>,
    reports: Mutex<WaitingReports>,
    /// Held while reports are written, so that they enter the queue once and in order.
    writing: tokio::sync::Mutex<()>,
    wake: Notify,
}

#[derive(Default)]
struct WaitingReports {
    /// A report stays here until its command has succeeded.
    queue: VecDeque<Arc<Report>>,
    /// The number of each image's newest report in `queue`.
    newest: HashMap<ImageId, u64>,
    last_number: u64,
    lost: u64,
}

impl WaitingReports {
    fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.lost == 0
    }

    /// Removes the oldest `count` reports.
    fn remove(&mut self, count: usize) {
        for report in self.queue.drain(..count.min(self.queue.len())) {
            if self.newest.get(&report.image) == Some(&report.number) {
                self.newest.remove(&report.image);
            }
        }
    }
}

impl Registry {
    /// Has these settings stored before this node makes its next change. It does no I/O, so a starting node can call it
    /// before it serves, even without a quorum. `discard` is as in [`Self::configure_events_keeping_backlog`].
    pub fn require_event_settings(&self, settings: EventSettings, discard: Vec<String>) {
        *self.unwritten.settings.lock() = Some((settings, discard));
        self.reader.event_signals().mark_recording_required();
        self.unwritten.wake.notify_one();
    }

    /// Returns true if events of this type are recorded. While recording is off, this is one atomic load.
    pub fn records_event(&self, event_type: &str) -> bool {
        if !self.reader.event_signals().is_active() {
            return false;
        }
        let is_unwritten = self.unwritten.settings.lock().is_some();
        let queue = self.reader.outbox().queue;
        is_unwritten || queue.is_some_and(|queue| queue.settings.records(event_type))
    }

    /// Counts a report as dropped.
    pub(super) fn count_dropped_event(&self) {
        self.unwritten.reports.lock().lost += 1;
        self.unwritten.wake.notify_one();
    }

    /// Adds a report to this node's memory, from where [`Registry::write_reports`] takes it. Never waits.
    pub fn report(&self, mut report: Report) {
        if !self.records_event(&report.event_type) {
            return;
        }
        report.time = self.clock();
        let mut waiting = self.unwritten.reports.lock();
        if waiting.queue.len() >= MAX_WAITING_REPORTS {
            waiting.lost += 1;
            return;
        }
        if waiting.is_empty() {
            self.unwritten.wake.notify_one();
        }
        waiting.last_number += 1;
        report.number = waiting.last_number;
        waiting.newest.insert(report.image, report.number);
        waiting.queue.push_back(Arc::new(report));
    }

    /// Writes the required settings and batches of reports until the future is dropped. Idles while there are none.
    pub async fn write_reports(self) {
        let mut is_failing = false;
        loop {
            let written = async {
                self.store_pending_event_settings().await?;
                self.flush_event_reports(u64::MAX).await
            };
            if let Err(error) = written.await {
                if !is_failing {
                    let cause = error.to_string();
                    tracing::warn!(cause, "cannot record events for notifications yet");
                }
                is_failing = true;
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            is_failing = false;
            let is_idle = self.unwritten.reports.lock().is_empty();
            if is_idle {
                self.unwritten.wake.notified().await;
            }
            tokio::time::sleep(FLUSH_INTERVAL).await;
        }
    }

    /// Writes what must precede a command's events: the required settings, and the reports of the command's image.
    pub(super) async fn flush_pending_events_before_command(
        &self,
        command: &Command,
    ) -> Result<()> {
        if matches!(
            command,
            Command::Cluster(_) | Command::Upkeep(_) | Command::Rewind { .. }
        ) {
            return Ok(());
        }
        self.store_pending_event_settings().await?;
        let newest = command.image().and_then(|image| {
            let waiting = self.unwritten.reports.lock();
            waiting.newest.get(&image).copied()
        });
        if let Some(number) = newest {
            // A failure only delays the reports, so the command goes ahead.
            drop(tokio::time::timeout(FLUSH_TIMEOUT, self.flush_event_reports(number)).await);
        }
        Ok(())
    }

    /// Writes the remaining reports before the registry stops.
    pub(super) async fn flush_events_before_stop(&self) {
        if self.unwritten.reports.lock().is_empty() {
            return;
        }
        let written = async {
            self.store_pending_event_settings().await?;
            self.flush_event_reports(u64::MAX).await
        };
        drop(tokio::time::timeout(FLUSH_TIMEOUT, written).await);
        let waiting = self.unwritten.reports.lock();
        if !waiting.is_empty() {
            let events = waiting.queue.len() as u64 + waiting.lost;
            tracing::warn!(events, "stopping with events that could not be recorded");
        }
    }

    /// Stores the required settings, if there are any.
    async fn store_pending_event_settings(&self) -> Result<()> {
        let required = self.unwritten.settings.lock().clone();
        if let Some((settings, discard)) = required {
            self.configure_events_keeping_backlog(settings, &discard)
                .await?;
            *self.unwritten.settings.lock() = None;
        }
        Ok(())
    }

    /// Writes the reports that exist now, up to the one with the number `until`.
    async fn flush_event_reports(&self, until: u64) -> Result<()> {
        let _writing = self.unwritten.writing.lock().await;
        let until = until.min(self.unwritten.reports.lock().last_number);
        let mut limit = MAX_BATCH;

        loop {
            let (reports, lost) = {
                let waiting = self.unwritten.reports.lock();
                let is_done = match waiting.queue.front() {
                    Some(report) => report.number > until,
                    None => waiting.lost == 0,
                };
                if is_done {
                    return Ok(());
                }
                let reports = waiting.queue.iter().take(limit).cloned();
                (Vec::from_iter(reports), waiting.lost)
            };

            let count = reports.len();
            // Without stored settings the reports are discarded.
            let written = if self.reader.outbox().queue.is_some() {
                (self.propose_event_queue_command(EventCommand::Record { reports, lost })).await
            } else {
                Ok(())
            };

            let mut waiting = self.unwritten.reports.lock();
            match written {
                Ok(()) => {
                    waiting.lost -= lost;
                    waiting.remove(count);
                }
                Err(Error::Unavailable(Unavailable::TooLarge { .. })) if count > 1 => {
                    limit = count / 2;
                }
                Err(Error::Unavailable(Unavailable::TooLarge { .. })) if count == 1 => {
                    waiting.lost += 1;
                    waiting.remove(count);
                }
                Err(error) => return Err(error),
            }
        }
    }
}
