//! How fast a worker goes: what its steps do, what bounds that, and how long it therefore rests between them.

use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;

use super::notes::Settings;
use crate::config::{Window, WorkersConfig};

/// So much time that a worker has lost is made up for: timers are coarse, and steps are uneven.
const CATCH_UP: Duration = Duration::from_millis(250);

/// No step is paid for longer, whatever it says it has done.
const LONGEST_DEBT: Duration = Duration::from_secs(86_400);

/// The measured rate is that of the last one to two such spans.
const SPAN: Duration = Duration::from_secs(5);

/// What a step has done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Work {
    /// Read or moved.
    pub bytes: u64,
    /// Whatever the worker counts: reads, records, objects.
    pub items: u64,
}

/// The bounds of a worker on one node. `None`: it does not count that, and `glimpse worker set` refuses it.
/// `Some(0)`: it does, without a bound.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Pace {
    /// Bytes in a second.
    pub rate: Option<u64>,
    /// Items in a second.
    pub items_per_second: Option<u32>,
    /// It takes no step outside of it, unless an operator has it run.
    pub window: Window,
}

impl Pace {
    /// With what an operator has set in place of what is configured.
    pub fn with(&self, set: &Settings) -> Self {
        Self {
            rate: set.rate.or(self.rate),
            items_per_second: set.items_per_second.or(self.items_per_second),
            window: set.window.as_ref().unwrap_or(&self.window).clone(),
        }
    }

    /// How long that work has to take at least.
    pub fn time_for(&self, work: Work) -> Duration {
        let time = |done: u64, bound: Option<u64>| match bound {
            None | Some(0) => 0.0,
            Some(bound) => done as f64 / bound as f64,
        };
        let by_items = time(work.items, self.items_per_second.map(u64::from));
        let seconds = time(work.bytes, self.rate).max(by_items);
        Duration::from_secs_f64(seconds.min(LONGEST_DEBT.as_secs_f64()))
    }
}

/// When the work so far is paid for, after a step that began then and has to take so long.
pub(super) fn paid_at(before: Instant, begun: Instant, time: Duration) -> Instant {
    before.max(begun.checked_sub(CATCH_UP).unwrap_or(begun)) + time
}

/// The rest that leaves room to clients, who `load` the node from 0 to 1. It is bounded, so work always goes on.
pub(super) fn rest(took: Duration, load: f64, config: &WorkersConfig) -> Duration {
    let times = f64::from(config.rest) + f64::from(config.rest_under_load) * load;
    let rest = Duration::try_from_secs_f64(took.as_secs_f64() * times);
    rest.map_or(config.max_rest, |rest| rest.min(config.max_rest))
}

/// Measures what a worker does.
pub(super) struct Meter {
    pub(super) total: Work,
    /// The total at two earlier moments, the older first.
    marks: [(Instant, Work); 2],
}

impl Meter {
    pub(super) fn new() -> Self {
        Self {
            total: Work::default(),
            marks: [(Instant::now(), Work::default()); 2],
        }
    }

    pub(super) fn add(&mut self, work: Work) {
        if self.marks[1].0.elapsed() >= SPAN {
            self.marks = [self.marks[1], (Instant::now(), self.total)];
        }
        self.total.bytes = self.total.bytes.saturating_add(work.bytes);
        self.total.items = self.total.items.saturating_add(work.items);
    }

    pub(super) fn per_second(&mut self) -> Work {
        self.add(Work::default());
        let (then, before) = self.marks[0];
        let seconds = then.elapsed().as_secs_f64().max(1.0);
        let rate = |done: u64| (done as f64 / seconds).round() as u64;
        Work {
            bytes: rate(self.total.bytes - before.bytes),
            items: rate(self.total.items - before.items),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_takes_the_time_of_the_tighter_bound() {
        for (rate, items_per_second, millis) in [
            (None, None, 0),
            (Some(0), Some(0), 0),
            (Some(2000), Some(100), 500),
            (Some(2000), Some(5), 2000),
        ] {
            let pace = Pace {
                rate,
                items_per_second,
                ..Pace::default()
            };
            let time = pace.time_for(Work {
                bytes: 1000,
                items: 10,
            });
            assert_eq!(time, Duration::from_millis(millis), "{pace:?}");
        }
    }

    #[test]
    fn the_rest_grows_with_the_load_up_to_its_bound() {
        let (config, ms) = (WorkersConfig::default(), Duration::from_millis);
        for (took, load, expected) in [
            (125, 0.0, 0),
            (125, 0.5, 1250),
            (125, 1.0, 2500),
            (u64::MAX, 1.0, 5000),
        ] {
            assert_eq!(rest(ms(took), load, &config), ms(expected), "{took} {load}");
        }
    }
}
