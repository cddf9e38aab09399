//! The background audit of the cache, which nodes and edges share. It verifies the chunks in the cache's memory against
//! their digests even if no client reads them. Damage is thus found within `cache.audit_interval`, and readers do not
//! have to wait for a check because the last one is too old.
//!
//! The audit repeatedly goes through all cache slots at an even pace; one such round is a "walk". It yields to clients
//! that are waiting for a chunk, as long as it can still finish within the interval. The caller runs the batches and
//! pauses between them to stay within `cache.audit_rate`. The audit logs a warning if that rate is too low.
//!
//! Each walk also reads a different fraction of the chunks that are only on disk, so that all of those are verified
//! within `cache.cold_audit_interval`.

use std::{sync::Arc, time::Duration};

use glimpse_base::{
    Timestamp,
    metrics::{Metrics, set_gauge},
};
use glimpse_cache::{Cache, Reach};
use glimpse_config::CacheConfig;
use tokio::time::Instant;

use crate::metrics::CacheMetrics;

/// The minimum time between two batches of audited cache slots. All slots that become due in this time form one batch.
const MIN_BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// The longest pause while no slot is due. The cache can gain slots in the meantime.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Maximum number of cache slots audited per batch. The limit on bytes would not bound a batch by itself, because most
/// slots may have nothing in memory.
const MAX_SLOTS_PER_BATCH: u32 = 4096;

/// The fraction of `cache.audit_interval` in which a walk through all cache slots is planned to finish.
const PLANNED_FRACTION: f64 = 0.75;

/// How far the audit of a cache has got.
#[derive(Debug, Clone, Copy, Default)]
pub struct AuditProgress {
    /// The number of completed walks through all cache slots.
    pub passes: u64,
    /// When the last walk ended.
    pub last_pass: Option<Timestamp>,
    /// The next slot that the current walk audits.
    pub next_slot: u32,
    /// Whether a walk takes longer than `cache.audit_interval`.
    pub is_too_slow: bool,
}

/// Decides which slots of a cache to audit, and when.
pub struct CacheAudit {
    cache: Arc<Cache>,
    walk: WalkSchedule,
    /// Rate limit in bytes per second.
    rate: u64,
    /// How many walks through all cache slots it takes to verify each chunk on disk once, or 0 if chunks on disk are
    /// never read.
    rounds: u64,
    /// The number of this process's first walk through the cache, which selects the on-disk chunks that the walk reads.
    /// It is derived from the clock, so that a restarted process does not always begin with the same chunks.
    first_round: u64,
    passes: u64,
    last_pass: Option<Timestamp>,
    is_too_slow: bool,
}

/// The work that one batch of the audit did.
#[derive(Debug, Clone, Copy, Default)]
pub struct Audited {
    slots: u32,
    /// The total size of the chunks that were verified.
    pub bytes: u64,
}

impl CacheAudit {
    /// Creates the audit of `cache`. `now` is the wall-clock time. Returns `None` if `config` disables auditing.
    pub fn new(cache: Arc<Cache>, config: &CacheConfig, now: Timestamp) -> Option<Self> {
        // With an interval of zero, every read verifies its chunk anyway.
        let is_enabled = !config.audit_interval.is_zero() && config.audit_rate > 0;
        let walks_in = |time: Duration| time.div_duration_f64(config.audit_interval);
        is_enabled.then(|| Self {
            cache,
            walk: WalkSchedule::new(config.audit_interval, Instant::now()),
            rate: config.audit_rate,
            rounds: walks_in(config.cold_audit_interval).ceil() as u64,
            first_round: (walks_in(Duration::from_micros(now.0)) / PLANNED_FRACTION) as u64,
            passes: 0,
            last_pass: None,
            is_too_slow: false,
        })
    }

    /// Returns a function that audits the slots that are due, or `None` if no slot is. The function blocks, drops
    /// corrupt chunks, and stops early at the rate limit. Pass its result to [`Self::record`] before the next call.
    pub fn next_batch(
        &mut self,
        now: Timestamp,
    ) -> Option<impl FnOnce() -> Audited + Send + use<>> {
        let cache = Arc::clone(&self.cache);
        let started_at = self.walk.started_at;
        let has_readers = || cache.is_waited_for();
        let due = self
            .walk
            .count_slots_due_for_audit(Instant::now(), cache.places(), has_readers);
        if self.walk.started_at != started_at {
            self.passes += 1;
            self.last_pass = Some(now);
        }
        let first = self.walk.next;
        let round = self.first_round + self.passes;
        let rounds = self.rounds;
        let reach = move |slot: u32| match (round + u64::from(slot)).checked_rem(rounds) {
            Some(0) => Reach::Disk,
            Some(_) | None => Reach::Memory,
        };
        let max_bytes = self.rate as f64 * MIN_BATCH_INTERVAL.as_secs_f64();
        (due > 0).then_some(move || {
            let mut slots = 0_u32;
            let mut bytes = 0_u64;
            while slots < due.min(MAX_SLOTS_PER_BATCH) && (bytes as f64) < max_bytes {
                bytes += u64::from(cache.audit(first + slots, reach(first + slots)));
                slots += 1;
            }
            Audited { slots, bytes }
        })
    }

    /// Records the work of a batch, which is the default if there was none. Updates the metric for how long a walk
    /// through all cache slots takes, and warns when that starts to exceed `cache.audit_interval`.
    pub fn record(&mut self, audited: Audited, metrics: &Metrics) {
        self.walk.next += audited.slots;
        let walk_time = self.walk.duration(Instant::now());
        let metrics = metrics.group::<CacheMetrics>();
        set_gauge(&metrics.cache_audit_walk, walk_time.as_secs());
        let is_too_slow = walk_time > self.walk.interval;
        if is_too_slow && !self.is_too_slow {
            tracing::warn!(
                "the cache cannot be verified within cache.audit_interval; raise cache.audit_rate"
            );
        }
        self.is_too_slow = is_too_slow;
    }

    /// Returns how long to wait for the next batch after one that verified nothing.
    pub fn idle_pause(&self) -> Duration {
        self.walk.pause(Instant::now(), self.cache.places())
    }

    /// Returns how far the audit has got.
    pub fn progress(&self) -> AuditProgress {
        AuditProgress {
            passes: self.passes,
            last_pass: self.last_pass,
            next_slot: self.walk.next,
            is_too_slow: self.is_too_slow,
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
    fn count_slots_due_for_audit(
        &mut self,
        now: Instant,
        slots: u32,
        has_readers: impl Fn() -> bool,
    ) -> u32 {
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
        let due = if now < end {
            // Spread the remaining slots over the remaining time.
            let part =
                (now - self.last_batch_at).as_secs_f64() / (end - self.last_batch_at).as_secs_f64();
            (f64::from(left) * part) as u32
        } else {
            left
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

    /// Returns the time until the next slot is due or the walk ends, within the limits of a pause.
    fn pause(&self, now: Instant, slots: u32) -> Duration {
        let end = self.started_at + self.interval.mul_f64(PLANNED_FRACTION);
        let left = slots.saturating_sub(self.next).max(1);
        let due_at = self.last_batch_at + end.saturating_duration_since(self.last_batch_at) / left;
        due_at
            .saturating_duration_since(now)
            .clamp(MIN_BATCH_INTERVAL, MAX_PAUSE)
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
        slot_count: impl Fn(u32) -> u32,
        busy: bool,
    ) -> (Duration, u32) {
        let begun = Instant::now();
        let mut walk = WalkSchedule::new(interval, begun);
        let mut visited = Vec::new();
        let mut now = begun;
        let mut wake_at = begun;
        let mut longest = Duration::ZERO;
        let mut largest_batch = 0;
        for step in 0..3000 {
            now = begun + MIN_BATCH_INTERVAL * step;
            visited.resize(slot_count(step) as usize, now);
            if now < wake_at {
                continue;
            }
            let due = walk.count_slots_due_for_audit(now, slot_count(step), || busy);
            largest_batch = largest_batch.max(due);
            for slot in walk.next..walk.next + due {
                let before = std::mem::replace(&mut visited[slot as usize], now);
                longest = longest.max(now - before);
            }
            walk.next += due;
            wake_at = now + walk.pause(now, slot_count(step));
        }
        let overdue = visited.iter().map(|before| now - *before);
        (
            longest.max(overdue.max().unwrap_or_default()),
            largest_batch,
        )
    }

    #[test]
    fn every_cache_slot_is_audited_within_interval() {
        let interval = Duration::from_secs(60);
        for busy in [false, true] {
            for late in [0, 100, 300, 449, 451, 1000] {
                for (few, many) in [(0, 1), (1, 5000), (300, 301), (4000, 4000)] {
                    let slot_count = |step| if step < late { few } else { many };
                    let (longest, _) = longest_wait(interval, slot_count, busy);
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
    fn slot_audits_are_evenly_paced() {
        let (_, largest_batch) = longest_wait(Duration::from_secs(60), |_| 4500, false);
        assert!(
            (10..=12).contains(&largest_batch),
            "{largest_batch} in one go, and 10 on the average"
        );
    }

    #[test]
    fn cache_audit_duration_stays_high_until_faster_pass() {
        let interval = Duration::from_secs(60);
        let begun = Instant::now();
        let mut walk = WalkSchedule::new(interval, begun);
        let after = |seconds| begun + Duration::from_secs(seconds);
        assert_eq!(walk.count_slots_due_for_audit(after(100), 10, || false), 10);
        // Act as if the rate limit had allowed only one slot to be audited.
        walk.next += 1;
        assert_eq!(walk.duration(after(100)), Duration::from_secs(100));
        assert_eq!(
            walk.count_slots_due_for_audit(after(200), 10, || true),
            9,
            "it cannot give way"
        );
        walk.next += 9;
        assert_eq!(walk.count_slots_due_for_audit(after(200), 10, || false), 0);
        assert_eq!(walk.duration(after(201)), Duration::from_secs(200));
        walk.next = 10;
        walk.count_slots_due_for_audit(after(245), 10, || false);
        assert_eq!(walk.duration(after(245)), Duration::from_secs(45));
    }
}
