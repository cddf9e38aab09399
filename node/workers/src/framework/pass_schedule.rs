//! Schedules a worker's passes by a cron expression or an operator's request. A pass is one round through everything
//! that the worker looks after.

use std::time::Duration;

use glimpse_config::Schedule;
use glimpse_registry::image::Timestamp;

use crate::Report;

/// Maximum time between checks of the wall clock, which may jump.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Tracks when a worker's next pass is due. A pass missed during a pause runs afterwards, but one missed while no
/// process was running does not.
pub(crate) struct PassSchedule {
    schedule: Schedule,
    next: Option<Timestamp>,
    run_requested: bool,
    last: Option<Timestamp>,
    passes: u64,
}

impl PassSchedule {
    pub(crate) fn new(schedule: &Schedule, now: Timestamp) -> Self {
        Self {
            schedule: schedule.clone(),
            next: schedule.next_after(now),
            run_requested: false,
            last: None,
            passes: 0,
        }
    }

    pub(crate) fn run_now(&mut self) {
        self.run_requested = true;
    }

    /// Returns true if a pass is due. It stays due until [`Self::record_pass`] is called.
    pub(crate) fn is_due(&mut self, now: Timestamp) -> bool {
        // If the wall clock was set back, the next pass may be scheduled too far ahead, so bring it forward.
        self.next = self.next.min(self.schedule.next_after(now));
        self.run_requested || self.next.is_some_and(|next| next <= now)
    }

    pub(crate) fn record_pass(&mut self, now: Timestamp) {
        (self.next, self.last) = (self.schedule.next_after(now), Some(now));
        self.run_requested = false;
        self.passes += 1;
    }

    /// Returns how long the worker can sleep before checking again.
    pub(crate) fn sleep_time(&self, now: Timestamp) -> Duration {
        let until = |next: Timestamp| next.since(now);
        self.next.map_or(POLL_INTERVAL, until).min(POLL_INTERVAL)
    }

    /// Returns `base` with the number of passes and the times of the last and the next pass filled in.
    pub(crate) fn report(&self, base: Report) -> Report {
        Report {
            passes: self.passes,
            last_pass: self.last,
            next_pass: self.next,
            ..base
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_is_due_from_its_moment_until_it_is_done_wherever_the_clock_jumps() {
        let minute = |count: u64| Timestamp(count * 60_000_000);
        let hourly = Schedule::try_from("@hourly".to_owned()).unwrap();
        let mut timetable = PassSchedule::new(&hourly, minute(0));
        for (now, is_due) in [
            (59, false),
            (60, true),
            (61, false),
            (9000, true),
            (70, false),
            (120, true),
        ] {
            assert_eq!(timetable.is_due(minute(now)), is_due, "minute {now}");
            if is_due {
                assert!(timetable.is_due(minute(now)));
                timetable.record_pass(minute(now));
            }
        }
    }
}
