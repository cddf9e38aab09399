//! Schedules a worker's passes by an interval, a cron expression or an operator's request. A pass is one round through
//! everything that the worker looks after.
//!
//! Intervals run on the monotonic clock. Cron expressions and times from a checkpoint need the wall clock, which may
//! jump. [`PassSchedule::next_due_time_after`] has the rule for that.

use std::time::Duration;

use glimpse_base::Timestamp;
use glimpse_config::Schedule;
use tokio::time::Instant;

use crate::Report;

/// Maximum time between checks of the wall clock.
pub(crate) const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// How far in the future the last pass may be dated before the node concludes that a clock was wrong.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// Tracks when a worker's next pass is due, and counts its passes. By default, passes run only on request.
#[derive(Default)]
pub(crate) struct PassSchedule {
    cron: Schedule,
    interval: Option<Duration>,
    /// When the current interval ends.
    deadline: Option<Instant>,
    /// The time after which the next match of `cron` is due.
    cron_since: Option<Timestamp>,
    run_requested: bool,
    last: Option<Timestamp>,
    passes: u64,
}

impl PassSchedule {
    /// Schedules a pass at each time after `now` that `cron` matches.
    pub(crate) fn new(cron: &Schedule, now: Timestamp) -> Self {
        Self {
            cron: cron.clone(),
            cron_since: Some(now),
            ..Self::default()
        }
    }

    /// Schedules a pass now, and then one per `interval`.
    pub(crate) fn periodic_starting_now(interval: Duration) -> Self {
        Self {
            interval: Some(interval),
            deadline: Some(Instant::now()),
            ..Self::default()
        }
    }

    /// Schedules a pass after each `interval`, or none if it is zero.
    pub(crate) fn periodic_after_interval(interval: Duration) -> Self {
        let mut schedule = Self {
            interval: (!interval.is_zero()).then_some(interval),
            ..Self::default()
        };
        schedule.restart_interval();
        schedule
    }

    /// Makes a pass due until the next one starts.
    pub(crate) fn request_pass(&mut self) {
        self.run_requested = true;
    }

    /// Replaces the rest of the current interval with `delay`.
    pub(crate) fn schedule_in(&mut self, delay: Duration) {
        self.deadline = Instant::now().checked_add(delay);
    }

    pub(crate) fn restart_interval(&mut self) {
        self.deadline = self
            .interval
            .and_then(|interval| Instant::now().checked_add(interval));
    }

    /// Records the start of a pass, which fulfills the requests so far and restarts the interval.
    pub(crate) fn start_pass(&mut self) {
        self.run_requested = false;
        self.restart_interval();
    }

    /// Counts a completed pass. A request that came since its start stays due.
    pub(crate) fn finish_pass(&mut self, now: Timestamp) {
        self.cron_since = self.cron_since.and(Some(now));
        self.last = Some(now);
        self.passes += 1;
    }

    /// Records a whole pass at its end, so that a pass that fails stays due.
    pub(crate) fn record_pass(&mut self, now: Timestamp) {
        self.start_pass();
        self.finish_pass(now);
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Returns true if the interval has ended or a pass was requested.
    pub(crate) fn is_interval_over(&self) -> bool {
        self.run_requested || self.deadline.is_some_and(|at| at <= Instant::now())
    }

    pub(crate) fn is_due(&self, now: Timestamp) -> bool {
        self.is_interval_over() || self.is_due_since_last_pass(self.cron_since, now)
    }

    /// Returns true if a pass is due for a worker that stores the time of its `last` one. Without such a time, only a
    /// request makes a pass due.
    pub(crate) fn is_due_since_last_pass(&self, last: Option<Timestamp>, now: Timestamp) -> bool {
        self.run_requested
            || self
                .next_due_time_after(last, now)
                .is_some_and(|due| due <= now)
    }

    /// Returns when the pass after the one at `last` is due, by whichever clock gets there first. A pass that is dated
    /// in the future must not suspend the schedule until then, so the next one is due at once.
    pub(crate) fn next_due_time_after(
        &self,
        last: Option<Timestamp>,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let last = last?;
        let due = match self.interval {
            Some(interval) => last.plus(interval),
            None => self.cron.next_after(last)?,
        };
        if last.since(now) > MAX_CLOCK_SKEW {
            return Some(now);
        }
        Some(self.interval_end(now).map_or(due, |end| end.min(due)))
    }

    fn interval_end(&self, now: Timestamp) -> Option<Timestamp> {
        Some(now.plus(self.deadline?.saturating_duration_since(Instant::now())))
    }

    pub(crate) fn next_pass_time(&self, now: Timestamp) -> Option<Timestamp> {
        let by_cron = self.next_due_time_after(self.cron_since, now);
        by_cron.or(self.interval_end(now))
    }

    /// Returns how long the worker can sleep before checking again.
    pub(crate) fn sleep_time(&self, now: Timestamp) -> Duration {
        let left = self.next_pass_time(now).map(|next| next.since(now));
        left.unwrap_or(Duration::MAX).min(CLOCK_POLL_INTERVAL)
    }

    /// Returns a report with the number of passes and the times of the last and the next pass.
    pub(crate) fn report(&self, now: Timestamp) -> Report {
        Report {
            passes: self.passes,
            last_pass: self.last,
            next_pass: self.next_pass_time(now),
            ..Report::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn minute(count: u64) -> Timestamp {
        Timestamp(count * 60_000_000)
    }

    fn hourly_cron() -> PassSchedule {
        PassSchedule::new(
            &Schedule::try_from("@hourly".to_owned()).unwrap(),
            minute(0),
        )
    }

    #[test]
    fn clock_jump_causes_one_cron_pass() {
        let mut schedule = hourly_cron();
        for (now, is_due) in [
            (59, false),
            (60, true),
            (61, false),
            (9000, true),
            (9001, false),
            (70, true),
            (71, false),
            (120, true),
            (119, false),
            (120, false),
        ] {
            assert_eq!(schedule.is_due(minute(now)), is_due, "minute {now}");
            if is_due {
                schedule.record_pass(minute(now));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pass_due_time_tolerates_clock_jumps() {
        for schedule in [hourly_cron(), PassSchedule::periodic_after_interval(HOUR)] {
            for (last, now, due) in [(60, 61, 120), (60, 9000, 120), (9000, 61, 61)] {
                assert_eq!(
                    schedule.next_due_time_after(Some(minute(last)), minute(now)),
                    Some(minute(due))
                );
            }
            assert!(!schedule.is_due_since_last_pass(Some(minute(60)), minute(59)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn backward_clock_jump_does_not_delay_pass() {
        let schedule = PassSchedule::periodic_after_interval(HOUR);
        assert!(!schedule.is_due_since_last_pass(Some(minute(60)), minute(70)));
        advance(HOUR).await;
        assert!(schedule.is_due_since_last_pass(Some(minute(60)), minute(70)));
        assert!(!schedule.is_due_since_last_pass(None, minute(70)));
    }

    #[tokio::test(start_paused = true)]
    async fn interval_schedule_ignores_wall_clock_jumps() {
        let mut schedule = PassSchedule::periodic_starting_now(HOUR);
        assert!(schedule.is_due(minute(600)));
        schedule.record_pass(minute(600));
        for now in [0, 9000] {
            assert!(!schedule.is_due(minute(now)));
            assert_eq!(schedule.next_pass_time(minute(now)), Some(minute(now + 60)));
        }
        advance(HOUR).await;
        assert!(schedule.is_due(minute(0)));
    }

    #[test]
    fn disabled_schedule_runs_only_on_request() {
        let mut schedule = PassSchedule::periodic_after_interval(Duration::ZERO);
        for now in [0, 9000] {
            assert!(!schedule.is_due_since_last_pass(Some(minute(600)), minute(now)));
        }
        schedule.request_pass();
        assert!(schedule.is_due_since_last_pass(None, minute(0)));
    }

    #[test]
    fn run_request_during_pass_schedules_another() {
        let mut schedule = PassSchedule::periodic_after_interval(HOUR);
        schedule.start_pass();
        schedule.request_pass();
        schedule.finish_pass(minute(1));
        assert!(schedule.is_due(minute(1)));
        schedule.start_pass();
        assert!(!schedule.is_due(minute(1)));
    }
}
