//! Rate limiting for workers: measures the work of each step and derives the delay before the next one from the
//! worker's limits.

use std::time::Duration;

use glimpse_config::Window;
use serde::Serialize;
use tokio::time::Instant;

use crate::framework::notes::Settings;

/// How far a worker may fall behind its rate limit and still make up for it by running faster. This is needed because
/// timers are coarse and steps are uneven.
pub(super) const MAX_CATCH_UP: Duration = Duration::from_millis(250);

/// Maximum delay that the rate limit imposes after a single worker step, however much work the step reports.
const MAX_STEP_DELAY: Duration = Duration::from_secs(86_400);

/// A worker's recent rate is averaged over a time between this duration and twice this duration.
const RATE_WINDOW: Duration = Duration::from_secs(5);

/// The amount of work done by a step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// Bytes read or transferred.
    pub bytes: u64,
    /// Items in the worker's own unit, such as reads, records or objects.
    pub items: u64,
}

/// The limits of a worker on one node. A limit of `None` means that the worker does not count that quantity, so
/// `glimpse worker set` refuses to set it. `Some(0)` means that it is counted but unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RateLimit {
    /// Rate limit in bytes per second.
    pub rate: Option<u64>,
    /// Rate limit in items per second.
    pub items_per_second: Option<u32>,
    /// The time window in which the worker runs. Outside it, the worker runs only on an operator's request.
    pub window: Window,
}

impl RateLimit {
    /// Returns a rate limit on items per second, with no limit on bytes.
    pub(crate) fn from_items_per_second(per_second: u32) -> Self {
        Self {
            items_per_second: Some(per_second),
            ..Self::default()
        }
    }

    /// Returns these limits with the operator's overrides applied.
    pub fn with(&self, set: &Settings) -> Self {
        Self {
            rate: set.rate.or(self.rate),
            items_per_second: set.items_per_second.or(self.items_per_second),
            window: set.window.as_ref().unwrap_or(&self.window).clone(),
        }
    }

    /// Returns the minimum time that `work` must take under these limits.
    pub(crate) fn time_for(&self, work: Work) -> Duration {
        let time = |done: u64, bound: Option<u64>| match bound {
            None | Some(0) => 0.0,
            Some(bound) => done as f64 / bound as f64,
        };
        let by_items = time(work.items, self.items_per_second.map(u64::from));
        let seconds = time(work.bytes, self.rate).max(by_items);
        Duration::from_secs_f64(seconds.min(MAX_STEP_DELAY.as_secs_f64()))
    }
}

/// Measures a worker's total work and its recent rate.
pub struct RateMeter {
    pub(crate) total: Work,
    /// Two earlier samples of `total` with their times, the older first. The rate is measured from the older one.
    marks: [(Instant, Work); 2],
}

impl RateMeter {
    pub(crate) fn new() -> Self {
        Self {
            total: Work::default(),
            marks: [(Instant::now(), Work::default()); 2],
        }
    }

    pub(crate) fn add(&mut self, work: Work) {
        if self.marks[1].0.elapsed() >= RATE_WINDOW {
            self.marks = [self.marks[1], (Instant::now(), self.total)];
        }
        self.total.bytes = self.total.bytes.saturating_add(work.bytes);
        self.total.items = self.total.items.saturating_add(work.items);
    }

    pub(crate) fn per_second(&mut self) -> Work {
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
    use glimpse_config::WorkersConfig;

    use super::*;

    #[test]
    fn stricter_of_byte_and_item_rates_sets_delay() {
        for (rate, items_per_second, millis) in [
            (None, None, 0),
            (Some(0), Some(0), 0),
            (Some(2000), Some(100), 500),
            (Some(2000), Some(5), 2000),
        ] {
            let pace = RateLimit {
                rate,
                items_per_second,
                ..RateLimit::default()
            };
            let time = pace.time_for(Work {
                bytes: 1000,
                items: 10,
            });
            assert_eq!(time, Duration::from_millis(millis), "{pace:?}");
        }
    }

    #[test]
    fn throttle_delay_grows_with_load() {
        let config = WorkersConfig::default();
        let ms = Duration::from_millis;
        for (took, load, expected) in [
            (125, 0.0, 0),
            (125, 0.5, 1250),
            (125, 1.0, 2500),
            (u64::MAX, 1.0, 5000),
        ] {
            assert_eq!(
                config.throttle_delay(ms(took), load),
                ms(expected),
                "{took} {load}"
            );
        }
    }
}
