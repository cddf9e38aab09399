//! Passes that come by a cron schedule, or when an operator says so.

use std::time::Duration;

use glimpse_registry::image::Timestamp;

use super::Report;
use crate::config::Schedule;

/// The clock is looked at so often at least: it may jump.
const LOOK_EVERY: Duration = Duration::from_secs(60);

/// When a worker's next pass is due. One that falls into a pause is made up for after it, but not one that falls
/// between two processes.
pub(super) struct Timetable {
    schedule: Schedule,
    next: Option<Timestamp>,
    is_hurried: bool,
    last: Option<Timestamp>,
    passes: u64,
}

impl Timetable {
    pub(super) fn new(schedule: &Schedule, now: Timestamp) -> Self {
        Self {
            schedule: schedule.clone(),
            next: schedule.next_after(now),
            is_hurried: false,
            last: None,
            passes: 0,
        }
    }

    pub(super) fn hurry(&mut self) {
        self.is_hurried = true;
    }

    /// It stays so until [`Self::passed`].
    pub(super) fn is_due(&mut self, now: Timestamp) -> bool {
        // What was planned while the clock was far ahead holds nothing up.
        self.next = self.next.min(self.schedule.next_after(now));
        self.is_hurried || self.next.is_some_and(|next| next <= now)
    }

    pub(super) fn passed(&mut self, now: Timestamp) {
        (self.next, self.last) = (self.schedule.next_after(now), Some(now));
        self.is_hurried = false;
        self.passes += 1;
    }

    /// How long there is no need to ask again.
    pub(super) fn rest(&self, now: Timestamp) -> Duration {
        let until = |next: Timestamp| next.since(now);
        self.next.map_or(LOOK_EVERY, until).min(LOOK_EVERY)
    }

    /// One that tells the passes, and nothing else yet.
    pub(super) fn report(&self) -> Report {
        Report {
            passes: self.passes,
            last_pass: self.last,
            next_pass: self.next,
            ..Report::default()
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
        let mut timetable = Timetable::new(&hourly, minute(0));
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
                timetable.passed(minute(now));
            }
        }
    }
}
