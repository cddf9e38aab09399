//! Records how each chunk of a download was obtained: whether it was a cache hit, why it missed, and which store or
//! peer supplied it. It also records what the download spent its time on. The log and `glimpse cache explain` report this.

use std::{
    fmt::Display,
    ops::Range,
    sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering},
    time::{Duration, Instant},
};

use glimpse_cache::{Cause, Whereabouts};
use http::HeaderValue;
use parking_lot::Mutex;
use smallvec::SmallVec;

/// Maximum number of `ChunkRun`s (consecutive chunks obtained in the same way) recorded for a download's hits, and
/// likewise for its misses. Further chunks are only counted.
const MAX_RUNS: usize = 64;

/// How many of the most recent `ChunkRun`s are searched for one that a new chunk continues. The last one is not enough,
/// because concurrent fetches finish only roughly in order.
const MAX_OPEN_RUNS: usize = 8;

/// The cache hits and misses of one download.
#[derive(Debug, Default)]
pub struct ChunkUse {
    /// The request ID, if known.
    request: Option<HeaderValue>,
    requested: AtomicBool,
    miss_count: AtomicU32,
    /// The worst outcome so far, as an index into [`CAUSES`].
    worst: AtomicU8,
    /// Per-chunk details. The lock is uncontended because only this download uses it.
    origins: Mutex<ChunkOrigins>,
}

#[derive(Debug, Default)]
struct ChunkOrigins {
    /// Number of cache hits.
    hit_count: u32,
    hits: ChunkRuns,
    misses: ChunkRuns,
    failure: Option<String>,
    sent_bytes: u64,
    /// The current phase and its start. `None` if the download is not timed.
    phase: Option<(Phase, Instant)>,
    /// The time spent in each phase before [`Phase::Ended`].
    times: [Duration; Phase::Ended as usize],
}

/// What a download is busy with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Validating the token, reading the record and checking the policy.
    Authorizing,
    /// Waiting for a permit, or for the end of an overload.
    Queued,
    /// Loading or computing the manifest.
    Opening,
    /// Waiting for data.
    Reading,
    /// Waiting for the connection to take the data.
    Sending,
    /// Nothing more.
    Ended,
}

/// The `ChunkRun`s of a download's hits or misses. The first is inline, so a small range request does not allocate.
#[derive(Debug, Default)]
struct ChunkRuns(SmallVec<ChunkRun, 1>);

/// Consecutive chunks that were obtained in the same way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkRun {
    /// Index of the first chunk.
    pub first: u32,
    /// Number of chunks.
    pub count: u32,
    /// How the chunks were obtained. For a hit, `memory`, `disk` (the disk tier, with its pages in memory) or `zero`
    /// (all zeros, never stored). For a miss, one of `CAUSES`. `trusted` if the cache was bypassed.
    pub way: &'static str,
    /// The store or peer that supplied the chunks. `None` if they came from the disk tier or another request fetched
    /// them.
    pub from: Option<String>,
}

/// The outcomes of a download, from best to worst. `hit` means that every chunk was a hit, and `pending` that the
/// response ended before a missing chunk arrived. The miss reasons follow in the order of [`Cause`]. `failed` means
/// that a needed chunk could not be fetched.
const CAUSES: [&str; 9] = [
    "hit", "pending", "check", "shared", "absent", "evicted", "stale", "damaged", "failed",
];

const FAILED: u8 = CAUSES.len() as u8 - 1;

impl ChunkUse {
    /// Creates an empty record of cache hits and misses for the download with this request ID.
    pub fn new(request: HeaderValue) -> Self {
        Self {
            request: Some(request),
            origins: Mutex::new(ChunkOrigins {
                phase: Some((Phase::Authorizing, Instant::now())),
                ..ChunkOrigins::default()
            }),
            ..Self::default()
        }
    }

    /// Records that the download is now in `phase`. Reads the clock only if that is a change.
    pub fn enter(&self, phase: Phase) {
        let origins = &mut *self.origins.lock();
        if let Some((current, since)) = origins.phase
            && current != phase
        {
            let now = Instant::now();
            if let Some(time) = origins.times.get_mut(current as usize) {
                *time += now.saturating_duration_since(since);
            }
            origins.phase = Some((phase, now));
        }
    }

    /// Records that the download has ended after sending this many bytes.
    pub fn record_end(&self, sent_bytes: u64) {
        self.enter(Phase::Ended);
        self.origins.lock().sent_bytes += sent_bytes;
    }

    /// Returns the bytes that the download has sent, once it has ended.
    pub fn sent_bytes(&self) -> u64 {
        self.origins.lock().sent_bytes
    }

    /// Returns the time that the download has spent in `phase`.
    pub fn time_in(&self, phase: Phase) -> Duration {
        let times = self.origins.lock().times;
        times.get(phase as usize).copied().unwrap_or_default()
    }

    /// Returns the request ID. A read by a worker or another node has none.
    pub fn request_id(&self) -> Option<&str> {
        self.request.as_ref()?.to_str().ok()
    }

    /// Records that the download needs at least one chunk.
    pub fn record_request(&self) {
        self.requested.store(true, Ordering::Relaxed);
    }

    /// Records a hit in `tier`, or an all-zero chunk if `tier` is `None`.
    pub fn record_hit(&self, chunk: u32, tier: Option<Whereabouts>) {
        let way = match tier {
            None => "zero",
            Some(Whereabouts::Memory) => "memory",
            Some(_) => "disk",
        };
        let origins = &mut *self.origins.lock();
        origins.hit_count += 1;
        origins.hits.add(chunk, way, None);
    }

    /// Records that `chunks` are served directly from a store, bypassing the cache.
    pub fn record_bypass(&self, chunks: Range<u32>, store: &str) {
        self.origins.lock().misses.0.push(ChunkRun {
            first: chunks.start,
            count: chunks.end - chunks.start,
            way: "trusted",
            from: Some(format!("store {store}")),
        });
    }

    /// Counts a cache miss.
    pub fn record_miss(&self) {
        self.miss_count.fetch_add(1, Ordering::Relaxed);
        self.worst.fetch_max(1, Ordering::Relaxed);
    }

    /// Records why a chunk missed and which store or peer supplied it.
    pub fn record_miss_cause(&self, chunk: u32, cause: Cause, from: Option<String>) {
        // `Hit` here means that another request fetched the chunk just after the miss, so report it as `shared`.
        let shared = cause == Cause::Hit;
        let cause = if shared { Cause::Shared } else { cause } as u8 + 1;
        self.worst.fetch_max(cause, Ordering::Relaxed);
        self.origins
            .lock()
            .misses
            .add(chunk, miss_cause_name(cause), from);
    }

    /// Records that a needed chunk could not be fetched.
    pub fn record_failure(&self, error: &impl Display) {
        self.worst.store(FAILED, Ordering::Relaxed);
        self.origins.lock().failure = Some(error.to_string());
    }

    /// Returns whether the download had to wait for any chunk.
    pub fn waited(&self) -> bool {
        self.worst.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the download was served without reading from a store.
    pub fn is_hit(&self) -> bool {
        // A cached chunk that only had to be verified still counts as a hit, but one that never arrived does not.
        matches!(
            miss_cause_name(self.worst.load(Ordering::Relaxed)),
            "hit" | "check"
        )
    }

    /// Returns the worst outcome (one of `CAUSES`) and the number of misses, or `None` if no chunk was requested.
    pub fn worst_outcome(&self) -> Option<(&'static str, u32)> {
        if !self.requested.load(Ordering::Relaxed) {
            return None;
        }
        let missed = self.miss_count.load(Ordering::Relaxed);
        Some((miss_cause_name(self.worst.load(Ordering::Relaxed)), missed))
    }

    /// Returns whether the download has this request ID.
    pub fn has_request_id(&self, request: &str) -> bool {
        let id = self.request.as_ref();
        id.is_some_and(|id| id.as_bytes() == request.as_bytes())
    }

    /// Returns the number of cache hits.
    pub fn hit_count(&self) -> u32 {
        self.origins.lock().hit_count
    }

    /// Returns how the download's chunks were obtained, in chunk order, merging neighbours obtained in the same way.
    pub fn runs(&self) -> Vec<ChunkRun> {
        let origins = self.origins.lock();
        let mut runs = [&origins.hits.0[..], &origins.misses.0].concat();
        runs.sort_unstable_by_key(|run| run.first);
        runs.dedup_by(|next, run| {
            let is_adjacent =
                (run.first + run.count, run.way, &run.from) == (next.first, next.way, &next.from);
            run.count += if is_adjacent { next.count } else { 0 };
            is_adjacent
        });
        runs
    }

    /// Returns the error that ended the download, if any.
    pub fn failure(&self) -> Option<String> {
        self.origins.lock().failure.clone()
    }
}

impl ChunkRuns {
    fn add(&mut self, chunk: u32, way: &'static str, from: Option<String>) {
        let is_next = |run: &&mut ChunkRun| {
            run.first + run.count == chunk && run.way == way && run.from == from
        };
        let runs = &mut self.0;
        if let Some(run) = runs.iter_mut().rev().take(MAX_OPEN_RUNS).find(is_next) {
            run.count += 1;
        } else if runs.len() < MAX_RUNS {
            runs.push(ChunkRun {
                first: chunk,
                count: 1,
                way,
                from,
            });
        }
    }
}

fn miss_cause_name(cause: u8) -> &'static str {
    CAUSES.get(usize::from(cause)).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_chunks(chunks: &[u32]) -> ChunkUse {
        let used = ChunkUse::default();
        for chunk in chunks {
            used.record_miss();
            used.record_miss_cause(*chunk, Cause::Absent, Some("store s".into()));
        }
        used
    }

    #[test]
    fn adjacent_chunk_misses_merge_despite_arrival_order() {
        let all = record_chunks(&[0, 2, 1, 3, 5, 4, 7]);
        all.record_miss_cause(6, Cause::Evicted, None);
        let runs: Vec<_> = all.runs().iter().map(|r| (r.first, r.count)).collect();
        assert_eq!(runs, [(0, 6), (6, 1), (7, 1)]);
        assert_eq!(all.worst_outcome(), None);
        all.record_request();
        assert_eq!(all.worst_outcome(), Some(("evicted", 7)));
    }

    #[test]
    fn recorded_chunk_runs_include_cache_hits() {
        let all = record_chunks(&[2]);
        all.record_hit(0, None);
        all.record_hit(1, Some(Whereabouts::Memory));
        all.record_hit(3, Some(Whereabouts::Memory));
        all.record_hit(4, Some(Whereabouts::Disk));
        let runs: Vec<_> = all.runs().iter().map(|r| (r.first, r.way)).collect();
        let expected = [
            (0, "zero"),
            (1, "memory"),
            (2, "absent"),
            (3, "memory"),
            (4, "disk"),
        ];
        assert_eq!((runs.as_slice(), all.hit_count()), (&expected[..], 4));
    }

    #[test]
    fn download_with_pending_miss_is_no_hit() {
        let download = ChunkUse::default();
        download.record_hit(0, Some(Whereabouts::Memory));
        assert!(download.is_hit());
        download.record_miss();
        assert!(!download.is_hit());
        download.record_miss_cause(1, Cause::Check, None);
        assert!(download.is_hit());
        assert!(!record_chunks(&[0]).is_hit());
    }

    #[test]
    fn recorded_chunk_ranges_per_download_are_capped() {
        let all = record_chunks(&(0..1000).map(|number| number * 4).collect::<Vec<_>>());
        (0..1000).for_each(|number| all.record_hit(number * 4 + 2, None));
        assert_eq!(all.runs().len(), 2 * MAX_RUNS);
        assert_eq!(all.hit_count(), 1000);
    }
}
