//! The cache auditor, which verifies the chunks in the cache's memory against their digests even if no client reads
//! them. Damage is thus found within `cache.audit_interval`, and readers do not have to wait for a check because the
//! last one is too old.
//!
//! The auditor repeatedly goes through all cache slots at an even pace; one such round is a "walk". It yields to
//! clients that are waiting for a chunk, as long as it can still finish within the interval. It never exceeds
//! `cache.audit_rate` bytes per second, and logs a warning if that rate is too low.
//!
//! Each walk also reads a different fraction of the chunks that are only on disk, so that all of those are verified
//! within `cache.cold_audit_interval`.

use std::{sync::Arc, time::Duration};

use glimpse_cache::Reach;
use glimpse_data::services::Services;
use glimpse_registry::image::Timestamp;
use tokio::time::Instant;

use crate::{Progress, RateLimit, Report, StepError, Work, Worker, framework::cpu_throttle};

/// The minimum time between two batches of audited cache slots. All slots that become due in this time form one batch.
const MIN_BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of cache slots audited per batch. The limit on bytes would not bound a batch by itself, because most
/// slots may have nothing in memory.
const MAX_SLOTS_PER_BATCH: u32 = 4096;

/// The fraction of `cache.audit_interval` in which a walk through all cache slots is planned to finish.
const PLANNED_FRACTION: f64 = 0.75;

/// The worker that verifies cached chunks.
pub struct CacheAuditor {
    services: Arc<Services>,
    walk: WalkSchedule,
    /// Rate limit in bytes per second.
    rate: u64,
    /// How many walks through all cache slots it takes to verify each chunk on disk once, or 0 if chunks on disk are
    /// never read.
    rounds: u64,
    /// The number of this process's first walk through the cache, which selects the on-disk chunks that the walk reads.
    /// It is derived from the clock, so that a restarted node does not always begin with the same chunks.
    first_round: u64,
    passes: u64,
    last_pass: Option<Timestamp>,
    too_slow: bool,
}

impl CacheAuditor {
    /// Creates the auditor for this node's cache. Returns `None` if auditing is disabled.
    pub fn from_services(services: Arc<Services>) -> Option<Self> {
        let config = &services.config.cache;
        let (audit_interval, audit_rate) = (config.audit_interval, config.audit_rate);
        // With an interval of zero, every read verifies its chunk anyway.
        let wanted = !audit_interval.is_zero() && audit_rate > 0;
        let walks_in = |time: Duration| time.div_duration_f64(audit_interval);
        let rounds = walks_in(config.cold_audit_interval);
        wanted.then(|| Self {
            rounds: rounds.ceil() as u64,
            first_round: (walks_in(Duration::from_micros(services.registry.clock().0))
                / PLANNED_FRACTION) as u64,
            services,
            walk: WalkSchedule::new(audit_interval, Instant::now()),
            rate: audit_rate,
            passes: 0,
            last_pass: None,
            too_slow: false,
        })
    }

    /// Audits up to `due` slots, stopping early at the rate limit. Returns the number of bytes audited.
    async fn audit(&mut self, due: u32) -> u64 {
        let cache = Arc::clone(&self.services.cache);
        let first = self.walk.next;
        let (round, rounds) = (self.first_round + self.passes, self.rounds);
        let reach = move |slot: u32| match (round + u64::from(slot)).checked_rem(rounds) {
            Some(0) => Reach::Disk,
            Some(_) | None => Reach::Memory,
        };
        let max_bytes = self.rate as f64 * MIN_BATCH_INTERVAL.as_secs_f64();
        let audited = cpu_throttle::spawn_charged(move || {
            let (mut done, mut bytes) = (0, 0);
            while done < due.min(MAX_SLOTS_PER_BATCH) && (bytes as f64) < max_bytes {
                bytes += u64::from(cache.audit(first + done, reach(first + done)));
                done += 1;
            }
            (done, bytes)
        });
        // The blocking task can fail if the runtime is shutting down. No slot then counts as audited.
        let (done, bytes) = audited.await.unwrap_or_default();
        self.walk.next += done;
        bytes
    }

    /// Updates the metric for how long a walk through all cache slots takes, and warns when that starts to exceed
    /// `cache.audit_interval`.
    fn report_walk_duration(&mut self, now: Instant) {
        let takes = self.walk.duration(now);
        let seconds = i64::try_from(takes.as_secs()).unwrap_or(i64::MAX);
        self.services.metrics.cache_audit_walk.set(seconds);
        let too_slow = takes > self.walk.interval;
        if too_slow && !self.too_slow {
            tracing::warn!(
                "the cache cannot be verified within cache.audit_interval; raise cache.audit_rate"
            );
        }
        self.too_slow = too_slow;
    }
}

impl Worker for CacheAuditor {
    const NAME: &'static str = "cache-auditor";

    async fn step(&mut self) -> Result<Progress, StepError> {
        let now = Instant::now();
        let (cache, begun) = (&self.services.cache, self.walk.started_at);
        let has_readers = || cache.is_waited_for();
        let due = self.walk.due_slots(now, cache.places(), has_readers);
        if self.walk.started_at != begun {
            self.passes += 1;
            self.last_pass = Some(self.services.registry.clock());
        }
        let bytes = match due {
            0 => 0,
            due => self.audit(due).await,
        };
        self.report_walk_duration(now);
        Ok(match bytes {
            0 => Progress::Idle,
            bytes => Progress::Did(Work { bytes, items: 0 }),
        })
    }

    async fn wait(&mut self) {
        tokio::time::sleep(MIN_BATCH_INTERVAL).await;
    }

    fn pace(&self) -> RateLimit {
        RateLimit {
            rate: Some(self.rate),
            ..RateLimit::default()
        }
    }

    fn report(&self) -> Report {
        let cache = &self.services.cache;
        // A damaged chunk is evicted as soon as the auditor or a reader finds it, and fetched again on demand, so it
        // counts as repaired.
        let damaged = cache.stats().corrupt_slots;
        Report {
            passes: self.passes,
            last_pass: self.last_pass,
            cursor: Some(format!("slot {} of {}", self.walk.next, cache.places())),
            found: damaged,
            healed: damaged,
            ..Report::default()
        }
    }
}

/// Schedules repeated walks through a growing set of cache slots. Each walk is planned to take three quarters of the
/// interval. Every slot is therefore visited at least once per interval, provided that no visit is delayed by more than
/// the remaining quarter.
struct WalkSchedule {
    interval: Duration,
    started_at: Instant,
    /// The next slot to audit.
    next: u32,
    /// When the last batch of slots was handed out for auditing.
    last_batch_at: Instant,
    /// How long the current walk through the slots has paused for clients that were waiting for a chunk.
    waited: Duration,
    /// How long the previous walk through all slots took.
    last_duration: Duration,
}

impl WalkSchedule {
    fn new(interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            started_at: now,
            next: 0,
            last_batch_at: now,
            waited: Duration::ZERO,
            last_duration: Duration::ZERO,
        }
    }

    /// Returns how many cache slots are due for an audit. Returns 0 while clients are waiting for chunks, as long as
    /// the audit can still finish in time.
    fn due_slots(&mut self, now: Instant, slots: u32, has_readers: impl Fn() -> bool) -> u32 {
        let planned = self.interval.mul_f64(PLANNED_FRACTION);
        let end = self.started_at + planned;
        if now >= end && self.next >= slots {
            *self = Self {
                last_duration: now - self.started_at,
                ..Self::new(self.interval, now)
            };
            return 0;
        }
        let left = slots.saturating_sub(self.next);
        let due = match now < end {
            // Spread the remaining slots over the remaining time.
            true => {
                let part = (now - self.last_batch_at).as_secs_f64()
                    / (end - self.last_batch_at).as_secs_f64();
                (f64::from(left) * part) as u32
            }
            false => left,
        };
        if due == 0 {
            return 0;
        }
        let late = now.saturating_duration_since(end) + self.last_duration.saturating_sub(planned);
        if self.waited + late + MIN_BATCH_INTERVAL < self.interval / 4 && has_readers() {
            self.waited += MIN_BATCH_INTERVAL;
            return 0;
        }
        self.last_batch_at = now;
        due
    }

    /// Returns the duration of the previous walk, or of the current one if it is already longer.
    fn duration(&self, now: Instant) -> Duration {
        self.last_duration.max(now - self.started_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates walks. Returns the longest time that a slot waited for a visit, counted from its creation or its last
    /// visit, and the largest batch.
    fn longest_wait(
        interval: Duration,
        places: impl Fn(u32) -> u32,
        busy: bool,
    ) -> (Duration, u32) {
        let begun = Instant::now();
        let mut walk = WalkSchedule::new(interval, begun);
        let (mut visited, mut now) = (Vec::new(), begun);
        let (mut longest, mut most) = (Duration::ZERO, 0);
        for step in 0..3000 {
            now = begun + MIN_BATCH_INTERVAL * step;
            visited.resize(places(step) as usize, now);
            let due = walk.due_slots(now, places(step), || busy);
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
                    let (longest, _) = longest_wait(interval, places, busy);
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
        let (_, most) = longest_wait(Duration::from_secs(60), |_| 4500, false);
        assert!(
            (10..=12).contains(&most),
            "{most} in one go, and 10 on the average"
        );
    }

    #[test]
    fn a_walk_that_takes_too_long_shows_before_it_ends_and_until_one_does_not() {
        let (interval, begun) = (Duration::from_secs(60), Instant::now());
        let mut walk = WalkSchedule::new(interval, begun);
        let after = |seconds| begun + Duration::from_secs(seconds);
        assert_eq!(walk.due_slots(after(100), 10, || false), 10);
        // Act as if the rate limit had allowed only one slot to be audited.
        walk.next += 1;
        assert_eq!(walk.duration(after(100)), Duration::from_secs(100));
        assert_eq!(
            walk.due_slots(after(200), 10, || true),
            9,
            "it cannot give way"
        );
        walk.next += 9;
        assert_eq!(walk.due_slots(after(200), 10, || false), 0);
        assert_eq!(walk.duration(after(201)), Duration::from_secs(200));
        walk.next = 10;
        walk.due_slots(after(245), 10, || false);
        assert_eq!(walk.duration(after(245)), Duration::from_secs(45));
    }
}
