//! The auditor of the cache: compares what the cache has in memory with its names though nobody reads it. So damage is found
//! within `cache.audit_interval`, and no reader has to wait because the last check is too old.
//!
//! It walks through all places at an even pace, and gives way to everybody who waits for a chunk as long as the
//! interval bears it. It never takes more bytes a second than `cache.audit_rate`, and says so where that is too few.
//!
//! Of the chunks that lie on the disk only, each walk takes another part, so that all are read in `cache.cold_audit_interval`.

use std::{sync::Arc, time::Duration};

use glimpse_cache::Reach;
use glimpse_registry::image::Timestamp;
use tokio::time::Instant;

use super::{Pace, Progress, Report, StepError, Work, Worker, breaks};
use crate::{app::App, config::CacheConfig};

/// The shortest pause; what is due after it is audited in one go.
const PAUSE: Duration = Duration::from_millis(100);

/// Places that are looked at in one go at most: most of them may have nothing in memory.
const PLACES: u32 = 4096;

/// The part of the interval that is planned for a walk.
const PLANNED: f64 = 0.75;

/// The worker.
pub struct CacheAuditor {
    app: Arc<App>,
    walk: Walk,
    /// Bytes a second.
    rate: u64,
    /// Walks that share the cold chunks between them; 0: none reads them.
    rounds: u64,
    /// The number of this process's first one, by the clock: a restart does not begin with the same part again.
    first_round: u64,
    passes: u64,
    last_pass: Option<Timestamp>,
    too_slow: bool,
}

impl CacheAuditor {
    /// Of this node's cache; `None`: there is to be none.
    pub fn new(app: Arc<App>) -> Option<Self> {
        let CacheConfig {
            audit_interval,
            audit_rate,
            cold_audit_interval,
            ..
        } = app.config.cache;
        // Without an interval every read verifies.
        let wanted = !audit_interval.is_zero() && audit_rate > 0;
        let walks_in = |time: Duration| time.div_duration_f64(audit_interval);
        wanted.then(|| Self {
            rounds: walks_in(cold_audit_interval).ceil() as u64,
            first_round: (walks_in(Duration::from_micros(app.registry.clock().0)) / PLANNED) as u64,
            app,
            walk: Walk::new(audit_interval, Instant::now()),
            rate: audit_rate,
            passes: 0,
            last_pass: None,
            too_slow: false,
        })
    }

    /// Audits so many places, or fewer if they have more bytes than the rate allows. The bytes.
    async fn audit(&mut self, due: u32) -> u64 {
        let cache = Arc::clone(&self.app.cache);
        let first = self.walk.next;
        let (round, rounds) = (self.first_round + self.passes, self.rounds);
        let reach = move |place: u32| match (round + u64::from(place)).checked_rem(rounds) {
            Some(0) => Reach::Disk,
            Some(_) | None => Reach::Memory,
        };
        let most = self.rate as f64 * PAUSE.as_secs_f64();
        let audited = breaks::compute(move || {
            let (mut done, mut bytes) = (0, 0);
            while done < due.min(PLACES) && (bytes as f64) < most {
                bytes += u64::from(cache.audit(first + done, reach(first + done)));
                done += 1;
            }
            (done, bytes)
        });
        // Or the runtime is stopping.
        let (done, bytes) = audited.await.unwrap_or_default();
        self.walk.next += done;
        bytes
    }

    /// Tells how long a walk takes, and warns once that becomes too long.
    fn tell(&mut self, now: Instant) {
        let takes = self.walk.takes(now);
        let seconds = i64::try_from(takes.as_secs()).unwrap_or(i64::MAX);
        self.app.metrics.cache_audit_walk.set(seconds);
        let too_slow = takes > self.walk.interval;
        if too_slow && !self.too_slow {
            tracing::warn!(
                "the cache is not audited within cache.audit_interval: cache.audit_rate is too low for what is in memory"
            );
        }
        self.too_slow = too_slow;
    }
}

impl Worker for CacheAuditor {
    const NAME: &'static str = "cache-auditor";

    async fn step(&mut self) -> Result<Progress, StepError> {
        let now = Instant::now();
        let (cache, begun) = (&self.app.cache, self.walk.begun);
        let due = self.walk.due(now, cache.places(), || cache.is_waited_for());
        if self.walk.begun != begun {
            self.passes += 1;
            self.last_pass = Some(self.app.registry.clock());
        }
        let bytes = match due {
            0 => 0,
            due => self.audit(due).await,
        };
        self.tell(now);
        Ok(match bytes {
            0 => Progress::Idle,
            bytes => Progress::Did(Work { bytes, items: 0 }),
        })
    }

    async fn wait(&mut self) {
        tokio::time::sleep(PAUSE).await;
    }

    fn pace(&self) -> Pace {
        Pace {
            rate: Some(self.rate),
            ..Pace::default()
        }
    }

    fn report(&self) -> Report {
        let cache = &self.app.cache;
        // A damaged chunk is dropped where it is found, by a reader too, and fetched anew when it is wanted.
        let damaged = cache.stats().corrupt_slots;
        Report {
            passes: self.passes,
            last_pass: self.last_pass,
            cursor: Some(format!("place {} of {}", self.walk.next, cache.places())),
            found: damaged,
            healed: damaged,
            ..Report::default()
        }
    }
}

/// One walk after the other through places that become more. Three quarters of the interval are planned for each, so
/// that no place waits longer than the interval for its next visit as long as none is put off by more than the rest.
struct Walk {
    interval: Duration,
    begun: Instant,
    /// The place where it is,
    next: u32,
    /// and since when.
    at: Instant,
    /// How long it gave way.
    waited: Duration,
    /// How long the one before took.
    took: Duration,
}

impl Walk {
    fn new(interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            begun: now,
            next: 0,
            at: now,
            waited: Duration::ZERO,
            took: Duration::ZERO,
        }
    }

    /// How many places are due. None while others are to come first and there is time for that.
    fn due(&mut self, now: Instant, places: u32, others_first: impl Fn() -> bool) -> u32 {
        let planned = self.interval.mul_f64(PLANNED);
        let end = self.begun + planned;
        if now >= end && self.next >= places {
            *self = Self {
                took: now - self.begun,
                ..Self::new(self.interval, now)
            };
            return 0;
        }
        let left = places.saturating_sub(self.next);
        let due = match now < end {
            // What is left, spread over the time that is left.
            true => {
                let part = (now - self.at).as_secs_f64() / (end - self.at).as_secs_f64();
                (f64::from(left) * part) as u32
            }
            false => left,
        };
        if due == 0 {
            return 0;
        }
        let late = now.saturating_duration_since(end) + self.took.saturating_sub(planned);
        if self.waited + late + PAUSE < self.interval / 4 && others_first() {
            self.waited += PAUSE;
            return 0;
        }
        self.at = now;
        due
    }

    /// How long the last walk took, or this one if that is longer already.
    fn takes(&self, now: Instant) -> Duration {
        self.took.max(now - self.begun)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The longest time between two visits of a place, or between its first moment and its first visit, and the
    /// most visits in one go.
    fn longest(interval: Duration, places: impl Fn(u32) -> u32, busy: bool) -> (Duration, u32) {
        let begun = Instant::now();
        let mut walk = Walk::new(interval, begun);
        let (mut visited, mut now) = (Vec::new(), begun);
        let (mut longest, mut most) = (Duration::ZERO, 0);
        for step in 0..3000 {
            now = begun + PAUSE * step;
            visited.resize(places(step) as usize, now);
            let due = walk.due(now, places(step), || busy);
            most = most.max(due);
            for place in walk.next..walk.next + due {
                let before = std::mem::replace(&mut visited[place as usize], now);
                longest = longest.max(now - before);
            }
            walk.next += due;
        }
        let overdue = visited.iter().map(|before| now - *before);
        (longest.max(overdue.max().unwrap_or_default()), most)
    }

    #[test]
    fn every_place_is_visited_within_the_interval_whoever_comes_first_and_however_they_grow() {
        let interval = Duration::from_secs(60);
        for busy in [false, true] {
            for late in [0, 100, 300, 449, 451, 1000] {
                for (few, many) in [(0, 1), (1, 5000), (300, 301), (4000, 4000)] {
                    let places = |step| if step < late { few } else { many };
                    let (longest, _) = longest(interval, places, busy);
                    assert!(
                        longest <= interval,
                        "{busy} {late} {few} {many}: {longest:?}"
                    );
                    assert!(
                        longest > interval / 2,
                        "{busy} {late} {few} {many}: {longest:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn visits_are_spread_evenly_over_the_walk() {
        let (_, most) = longest(Duration::from_secs(60), |_| 4500, false);
        assert!(
            (10..=12).contains(&most),
            "{most} in one go, and 10 on the average"
        );
    }

    #[test]
    fn a_walk_that_takes_too_long_shows_before_it_ends_and_until_one_does_not() {
        let (interval, begun) = (Duration::from_secs(60), Instant::now());
        let mut walk = Walk::new(interval, begun);
        let after = |seconds| begun + Duration::from_secs(seconds);
        assert_eq!(walk.due(after(100), 10, || false), 10);
        // The rate allowed this one only.
        walk.next += 1;
        assert_eq!(walk.takes(after(100)), Duration::from_secs(100));
        assert_eq!(walk.due(after(200), 10, || true), 9, "it cannot give way");
        walk.next += 9;
        assert_eq!(walk.due(after(200), 10, || false), 0);
        assert_eq!(walk.takes(after(201)), Duration::from_secs(200));
        walk.next = 10;
        walk.due(after(245), 10, || false);
        assert_eq!(walk.takes(after(245)), Duration::from_secs(45));
    }
}
