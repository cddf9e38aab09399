//! An adaptive priority semaphore that limits concurrent reads of one store, or verifications of cached chunks.
//!
//! Range requests go before full downloads, and both go before prefetches. Within each class, projects are served
//! round-robin, as are the clients within a project, so a heavy client delays only itself. To prevent starvation, one
//! permit in eight goes to the lower classes in turn.
//!
//! The number of permits adapts to the store as in TCP Vegas (Brakmo and Peterson, 1995). It grows while reads are as
//! fast as under light load. It shrinks when reads queue up at the store, so that they queue here instead, in priority
//! order. A failure cuts it by a quarter.

use std::{
    collections::VecDeque,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::concurrency::{
    fair_share::RoundRobin,
    priority_semaphore::{Permit, PermitPolicy, PrioritySemaphore, Waiter},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::no_pause::NoPauseGuard;

/// To prevent starvation, one in this many permits goes to a waiter that does not have the highest waiting priority.
const LOWER_CLASS_PERIOD: usize = 8;

/// Target range for the estimated number of reads queued at the store. The limit grows below this range and shrinks
/// above it.
const TARGET_QUEUE_DEPTH: (f64, f64) = (4.0, 8.0);

/// Length of the window over which the minimum read latency is measured.
const MIN_LATENCY_WINDOW: Duration = Duration::from_secs(30);

/// Maximum concurrent prefetches per store of chunks that no client has asked for yet. A stalled store ties up at most
/// this many, and does not affect the prefetches from other stores.
const MAX_PREFETCHES: usize = 64;

/// The priority class of a read, from highest to lowest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReadPriority {
    /// A range request, for example from a machine that is booting from the image.
    Part,
    /// A download of the whole image.
    #[default]
    Whole,
    /// A prefetch into the cache that no client is waiting for.
    Prefetch,
}

/// Identifies the client on whose behalf data is read, for priority and fair queuing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reader {
    /// The priority class.
    pub class: ReadPriority,
    /// The caller's project.
    pub project: Option<Arc<str>>,
    /// The caller's IP address.
    pub client: Option<IpAddr>,
}

impl Reader {
    /// Background work that no client waits for.
    pub const BACKGROUND: Self = Self {
        class: ReadPriority::Prefetch,
        project: None,
        client: None,
    };

    /// Returns a reader of the default class for `project`, without an address.
    pub fn for_project(project: Option<&str>) -> Self {
        Self {
            project: project.map(Arc::from),
            ..Self::default()
        }
    }

    /// Encodes the client's priority, address and project as URL path segments, for a chunk request to a peer.
    pub fn path(&self) -> String {
        let class = match self.class {
            ReadPriority::Part => "part",
            ReadPriority::Whole => "whole",
            ReadPriority::Prefetch => "prefetch",
        };
        let client = self.client.map(|client| client.to_string());
        let project = self.project.as_deref().unwrap_or_default();
        let project = utf8_percent_encode(project, NON_ALPHANUMERIC);
        format!("{class}/{}/{project}", client.unwrap_or_default())
    }

    /// Parses a client's priority, address and project from the URL of a peer's chunk request ([`Reader::path`]). Older
    /// nodes omit them, which gives the priority of a full download and no address or project.
    pub(crate) fn parse(mut parts: impl Iterator<Item = String>) -> Self {
        Self {
            class: match parts.next().as_deref() {
                Some("part") => ReadPriority::Part,
                Some("prefetch") => ReadPriority::Prefetch,
                _ => ReadPriority::Whole,
            },
            client: parts.next().and_then(|client| client.parse().ok()),
            project: parts.next().filter(|p| !p.is_empty()).map(Arc::from),
        }
    }
}

/// A priority semaphore that limits concurrent reads of one store.
#[derive(Debug)]
pub struct ReadLimiter {
    permits: Arc<PrioritySemaphore<ReadPolicy>>,
    /// Limits concurrent prefetches. [`ReadLimiter::try_prefetch_permit`] hands out these permits.
    prefetch_permits: Arc<Semaphore>,
}

#[derive(Debug)]
struct ReadPolicy {
    /// The waiters, indexed by priority class.
    waiting: [ProjectQueues; 3],
    /// Counts the permits granted to waiters, to decide when a lower priority class gets its turn.
    grants: usize,
    limit: AdaptiveLimit,
    /// Moving average of the time to get a chunk, including the wait for a permit. See
    /// [`ReadLimiter::average_latency`].
    average_latency: Option<Duration>,
}

/// Smoothing of the moving average of read latency: a new sample has weight `1 / SMOOTHING_DIVISOR`.
const SMOOTHING_DIVISOR: u32 = 8;

type ProjectQueues = RoundRobin<Option<Arc<str>>, ClientQueues>;
type ClientQueues = RoundRobin<Option<IpAddr>, VecDeque<Waiter<ReadPolicy>>>;

/// A read permit, released when dropped.
#[derive(Debug, Default)]
pub struct ReadPermit {
    _permit: Option<Permit<ReadPolicy>>,
    _no_pause: NoPauseGuard,
}

impl ReadLimiter {
    /// Creates a limiter with at most `max_permits` permits.
    pub fn new(max_permits: usize) -> Arc<Self> {
        Arc::new(Self {
            permits: PrioritySemaphore::new(ReadPolicy {
                waiting: Default::default(),
                grants: 0,
                limit: AdaptiveLimit::new(max_permits),
                average_latency: None,
            }),
            prefetch_permits: Arc::new(Semaphore::new(MAX_PREFETCHES)),
        })
    }

    /// Returns a permit to prefetch a chunk before a client asks for it, or `None` if none is free. Hold it until the
    /// chunk has arrived.
    pub(crate) fn try_prefetch_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.prefetch_permits).try_acquire_owned().ok()
    }

    /// Waits for a permit.
    pub async fn take(self: &Arc<Self>, reader: &Reader) -> ReadPermit {
        // Create the guard before waiting, or a worker could be paused in the queue and then hold an unused permit.
        ReadPermit {
            _no_pause: NoPauseGuard::new(),
            _permit: Some(self.permits.acquire(reader).await),
        }
    }

    /// Adapts the concurrency limit to how long a read took. `None` means that the store was unreachable or timed out.
    pub(crate) fn record_read_result(self: &Arc<Self>, took: Option<Duration>) {
        self.permits.with_policy(|policy, in_use| match took {
            Some(took) => policy.limit.record_read(took, in_use, Instant::now()),
            None => policy.limit.record_failure(),
        });
    }

    /// Records a successful read whose time says nothing about the store, because it shared a request. Such reads must
    /// raise the limit too, or it would stay low after an outage.
    pub(crate) fn record_untimed_read(&self) {
        self.permits
            .with_policy(|policy, in_use| policy.limit.record_untimed_read(in_use, Instant::now()));
    }

    /// Returns the recent average time to get a chunk, including the wait for a permit.
    pub(crate) fn average_latency(&self) -> Option<Duration> {
        self.permits.with_policy(|policy, _| policy.average_latency)
    }

    /// Adds a sample to the average time to get a chunk.
    pub(crate) fn record_latency(&self, waited: Duration) {
        self.permits.with_policy(|policy, _| {
            let average = policy.average_latency.get_or_insert(waited);
            *average = *average - *average / SMOOTHING_DIVISOR + waited / SMOOTHING_DIVISOR;
        });
    }

    /// Returns the current limit and the number of permits in use.
    pub fn usage(&self) -> (usize, usize) {
        self.permits
            .with_policy(|policy, in_use| (policy.limit.permits, in_use))
    }

    /// Returns the number of waiters.
    #[cfg(any(test, feature = "testing"))]
    pub fn waiting(&self) -> usize {
        self.permits.with_policy(|policy, _| {
            let projects = policy.waiting.iter().flat_map(RoundRobin::queues);
            let clients = projects.flat_map(RoundRobin::queues);
            clients.map(VecDeque::len).sum()
        })
    }
}

impl PermitPolicy for ReadPolicy {
    type Request = Reader;

    fn can_skip_queue(&self, in_use: usize) -> bool {
        in_use < self.limit.permits && self.waiting.iter().all(|class| class.is_empty())
    }

    fn enqueue(&mut self, reader: &Reader, waiter: Waiter<Self>) {
        let clients = self.waiting[reader.class as usize].queue_for(reader.project.clone());
        clients.queue_for(reader.client).push_back(waiter);
    }

    fn dequeue(&mut self, in_use: usize) -> Option<Waiter<Self>> {
        if in_use >= self.limit.permits {
            return None;
        }
        self.grants = self.grants.wrapping_add(1);
        let classes = self.waiting.iter_mut();
        let mut classes: Vec<_> = classes.filter(|class| !class.is_empty()).collect();
        let at = match classes.len() {
            others @ 2.. if self.grants.is_multiple_of(LOWER_CLASS_PERIOD) => {
                1 + self.grants / LOWER_CLASS_PERIOD % (others - 1)
            }
            _ => 0,
        };
        classes.get_mut(at)?.serve_next(|clients| {
            let next = clients.serve_next(|waiting| (waiting.pop_front(), !waiting.is_empty()));
            (next, !clients.is_empty())
        })
    }
}

/// Adapts the concurrency limit to a store's latency.
#[derive(Debug)]
struct AdaptiveLimit {
    permits: usize,
    max_permits: usize,
    /// The minimum read latency in the current window and in the previous one.
    min_latency: [Duration; 2],
    since: Option<Instant>,
    /// The number and total duration of reads since the limit was last evaluated.
    reads: (usize, Duration),
    /// Whether all permits were in use at some point since the limit was last evaluated.
    was_full: bool,
    /// The number of reads without a time that found all permits in use, since they last raised the limit.
    untimed_reads: usize,
    /// When high latency last lowered the limit. Untimed reads do not raise it for [`MIN_LATENCY_WINDOW`] afterwards.
    saturated_at: Option<Instant>,
}

impl AdaptiveLimit {
    fn new(max_permits: usize) -> Self {
        Self {
            permits: max_permits.max(1),
            max_permits: max_permits.max(1),
            min_latency: [Duration::MAX; 2],
            since: None,
            reads: (0, Duration::ZERO),
            was_full: false,
            untimed_reads: 0,
            saturated_at: None,
        }
    }

    fn record_read(&mut self, took: Duration, in_use: usize, now: Instant) {
        let since = *self.since.get_or_insert(now);
        if now.duration_since(since) > MIN_LATENCY_WINDOW {
            self.min_latency = [Duration::MAX, self.min_latency[0]];
            self.since = Some(now);
        }
        self.min_latency[0] = self.min_latency[0].min(took);
        self.was_full |= in_use >= self.permits;
        self.reads.0 += 1;
        self.reads.1 += took;
        if self.reads.0 < self.permits {
            return;
        }
        let average = self.reads.1.as_secs_f64() / self.reads.0 as f64;
        let shortest = self.min_latency[0].min(self.min_latency[1]).as_secs_f64();
        // Estimate how many reads were queued at the store, assuming that an unqueued read takes the minimum latency.
        let queued = self.permits as f64 * (1.0 - shortest / average.max(f64::MIN_POSITIVE));
        if queued > TARGET_QUEUE_DEPTH.1 {
            self.permits -= 1;
            self.saturated_at = Some(now);
        } else if queued < TARGET_QUEUE_DEPTH.0 && self.was_full {
            self.permits = (self.permits + 1).min(self.max_permits);
        }
        self.reads = (0, Duration::ZERO);
        self.was_full = false;
    }

    fn record_untimed_read(&mut self, in_use: usize, now: Instant) {
        let is_recent = |at: Instant| now.duration_since(at) <= MIN_LATENCY_WINDOW;
        if self.saturated_at.is_some_and(is_recent) {
            return;
        }
        self.untimed_reads += usize::from(in_use >= self.permits);
        if self.untimed_reads >= self.permits {
            self.permits = (self.permits + 1).min(self.max_permits);
            self.untimed_reads = 0;
        }
    }

    fn record_failure(&mut self) {
        self.untimed_reads = 0;
        self.permits = (self.permits * 3 / 4).max(1);
        self.reads = (0, Duration::ZERO);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use parking_lot::Mutex;
    use tokio::task::JoinHandle;

    use super::*;

    fn reader(class: ReadPriority, project: &str, client: u8) -> Reader {
        Reader {
            class,
            project: Some(project.into()),
            client: Some(Ipv4Addr::new(10, 0, 0, client).into()),
        }
    }

    /// Queues the readers one after another for a single permit, and returns the order in which they got it.
    async fn grant_order(readers: &[(&'static str, Reader)]) -> Vec<&'static str> {
        let limiter = ReadLimiter::new(1);
        let first = limiter.take(&Reader::default()).await;
        let served = Arc::new(Mutex::new(Vec::new()));
        let mut tasks: Vec<JoinHandle<()>> = Vec::new();
        for (number, (name, reader)) in readers.iter().cloned().enumerate() {
            let served = Arc::clone(&served);
            let taken = Arc::clone(&limiter);
            tasks.push(tokio::spawn(async move {
                let _permit = taken.take(&reader).await;
                served.lock().push(name);
            }));
            while limiter.waiting() <= number {
                tokio::task::yield_now().await;
            }
        }
        drop(first);
        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!(limiter.usage(), (1, 0));
        Arc::into_inner(served).unwrap().into_inner()
    }

    #[tokio::test]
    async fn permits_rotate_by_project_then_client() {
        let whole = |project, client| reader(ReadPriority::Whole, project, client);
        let readers = [
            ("a1", whole("a", 1)),
            ("a1", whole("a", 1)),
            ("a1", whole("a", 1)),
            ("a2", whole("a", 2)),
            ("b", whole("b", 3)),
        ];
        assert_eq!(grant_order(&readers).await, ["a1", "b", "a2", "a1", "a1"]);
    }

    #[tokio::test]
    async fn read_permits_follow_priority_without_starvation() {
        let mut readers = vec![("fetch", reader(ReadPriority::Prefetch, "a", 1))];
        readers.extend((0..4).map(|_| ("whole", reader(ReadPriority::Whole, "a", 1))));
        readers.extend((0..6).map(|_| ("part", reader(ReadPriority::Part, "a", 1))));
        let served = grant_order(&readers).await;
        assert_eq!(served[..6], ["part"; 6]);
        assert_eq!(served[6..], ["whole", "fetch", "whole", "whole", "whole"]);
        let many = |name, class| (0..40).map(move |_| (name, reader(class, "a", 1)));
        let mut readers: Vec<_> = many("fetch", ReadPriority::Prefetch).collect();
        readers.extend(many("part", ReadPriority::Part));
        readers.extend(many("whole", ReadPriority::Whole));
        let served = grant_order(&readers).await;
        for name in ["fetch", "whole"] {
            let early = served[..40].iter().filter(|served| **served == name);
            assert!((2..=3).contains(&early.count()), "{served:?}");
        }
    }

    #[test]
    fn reader_identity_round_trips_through_url_path() {
        for reader in [Reader::default(), reader(ReadPriority::Part, "a/b ü", 7)] {
            let path = reader.path();
            let parts = path.split('/').map(|part| {
                let part = percent_encoding::percent_decode_str(part);
                part.decode_utf8().unwrap().into_owned()
            });
            assert_eq!(Reader::parse(parts), reader, "{path}");
        }
        assert_eq!(Reader::parse(std::iter::empty()), Reader::default());
    }

    #[tokio::test]
    async fn cancelled_waiter_takes_no_permit() {
        let limiter = ReadLimiter::new(1);
        let held = limiter.take(&Reader::default()).await;
        let whole = reader(ReadPriority::Whole, "a", 1);
        for _ in 0..10_000 {
            let waiting = limiter.take(&whole);
            assert!(futures_util::FutureExt::now_or_never(waiting).is_none());
        }
        drop(held);
        assert_eq!(limiter.usage(), (1, 0));
        limiter.take(&whole).await;
    }

    #[test]
    fn untimed_reads_restore_limit_after_outage() {
        let mut limit = AdaptiveLimit::new(16);
        (0..20).for_each(|_| limit.record_failure());
        (0..200).for_each(|_| limit.record_untimed_read(1, Instant::now()));
        assert_eq!(limit.permits, 2);
        (0..200).for_each(|_| limit.record_untimed_read(16, Instant::now()));
        assert_eq!(limit.permits, 16);
    }

    #[test]
    fn untimed_reads_do_not_raise_saturated_concurrency_limit() {
        let mut limit = AdaptiveLimit::new(16);
        let now = Instant::now();
        limit.record_read(Duration::from_millis(1), 1, now);
        (0..15).for_each(|_| limit.record_read(Duration::from_secs(1), 16, now));
        (0..200).for_each(|_| limit.record_untimed_read(16, now));
        assert_eq!(limit.permits, 15);
        (0..200).for_each(|_| limit.record_untimed_read(16, now + 2 * MIN_LATENCY_WINDOW));
        assert_eq!(limit.permits, 16);
    }

    /// Simulates a store that serves up to `at_full_speed` concurrent reads without slowing, and returns the limit that
    /// results.
    fn steady_state_limit(max_permits: usize, at_full_speed: usize) -> usize {
        let mut limit = AdaptiveLimit::new(max_permits);
        let now = Instant::now();
        for number in 0..50_000_u32 {
            // Occasionally the load is light.
            let taken = if number % 500 < 3 { 1 } else { limit.permits };
            let slower = taken.max(at_full_speed) as u32;
            let took = Duration::from_micros(100) * slower;
            limit.record_read(took, taken, now + took * number / 100);
        }
        limit.permits
    }

    #[test]
    fn read_concurrency_limit_adapts_to_store_load() {
        assert_eq!(steady_state_limit(16, 16), 16);
        let busy = steady_state_limit(64, 1);
        assert!((4..=10).contains(&busy), "{busy}");
        assert!(steady_state_limit(64, 40) >= 40);
    }

    #[test]
    fn read_concurrency_limit_recovers_after_failures() {
        let mut limit = AdaptiveLimit::new(16);
        for _ in 0..20 {
            limit.record_failure();
        }
        assert_eq!(limit.permits, 1);
        for _ in 0..1_000 {
            limit.record_read(Duration::from_millis(1), limit.permits, Instant::now());
        }
        assert_eq!(limit.permits, 16);
    }
}
