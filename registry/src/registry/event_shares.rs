//! Keeps one project from pushing the events of other projects out of the backlog while a destination is down.
//!
//! Each node counts what each project has added through it. The counts are estimates, and are not stored.

use super::Registry;
use crate::{
    events::{
        Report,
        stored::{CHANGES, DOWNLOADS},
    },
    shares::DailyCounters,
};

/// The number and the size in bytes of the events that each project has added to each log today.
pub(super) type EventShares = DailyCounters<[(u64, u64); 2]>;

impl Registry {
    /// Returns false if no events are stored, so that none need to be counted.
    pub fn may_store_events(&self) -> bool {
        self.reader.event_signals().is_active()
    }

    /// Counts the `count` events of a change that a project is about to make, of about `bytes` each. Returns false
    /// instead if the project has filled half of the backlog.
    pub fn charge_project_change_event_quota(&self, project: &str, count: u64, bytes: u64) -> bool {
        self.charge_project_event_quota(CHANGES, project, count, bytes)
    }

    /// Like [`Self::report`] for a download. Counts the event as dropped if the project has filled half of the backlog.
    pub fn report_download(&self, project: Option<&str>, report: Report) {
        let bytes = report.payload.len() as u64;
        if project
            .is_none_or(|project| self.charge_project_event_quota(DOWNLOADS, project, 1, bytes))
        {
            self.report(report);
        } else {
            self.count_dropped_event();
        }
    }

    fn charge_project_event_quota(
        &self,
        log: usize,
        project: &str,
        count: u64,
        bytes: u64,
    ) -> bool {
        let outbox = self.reader.outbox();
        let Some(queue) = &outbox.queue else {
            return true;
        };
        let span = outbox.spans[log];
        let nodes = || self.status().members.len().max(1) as u64;
        let now = self.clock();
        let mut shares = self.unwritten.shares.lock();
        let own = &mut shares.get_mut(project, now)[log];
        // Delivered events no longer count.
        *own = (own.0.min(span.event_count()), own.1.min(span.bytes));
        let is_over = |own: u64, total: u64, limit: u64| {
            let half = limit.div_ceil(2);
            total >= half && own.saturating_mul(nodes()) >= half
        };
        let limits = &queue.settings;
        if is_over(own.0, span.event_count(), limits.max_events)
            || is_over(own.1, span.bytes, limits.max_bytes)
        {
            return false;
        }
        *own = (own.0 + count, own.1.saturating_add(count * bytes));
        true
    }
}
