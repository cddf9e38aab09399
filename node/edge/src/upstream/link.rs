//! Schedules chunk fetches on the link to the upstream: their order, their concurrency and their total rate.
//!
//! A high-latency link needs concurrent fetches to be fully used, but too many build up a queue that delays a boot's
//! reads. The concurrency therefore grows while a chunk takes little longer than the fastest one did, and shrinks when
//! a chunk takes more than `edge.link.target_delay` longer. LEDBAT does the same with packets (RFC 6817).
//!
//! Requests for parts of chunks count against the limit by their size. They do not adjust it, because their durations say
//! little about that of a chunk.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use glimpse_base::concurrency::{
    fair_share::RoundRobin,
    priority_semaphore::{Permit, PermitPolicy, PrioritySemaphore, Waiter},
    rate_limit::RateLimiter,
};
use glimpse_cache::CHUNK_SIZE;
use glimpse_config::LinkConfig;
use glimpse_protocol::{
    batch::{COMPRESS, MAX_CHUNKS_PER_REQUEST},
    reports::edge::LinkStatus,
    tickets::boolean_header_value,
};
use http::{HeaderMap, HeaderName, HeaderValue};
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use super::{pause::Pause, rate_meter::RateMeter};
use crate::caller::Project;

/// Lower bound of the limit on concurrent chunk fetches. With only one, the link would be idle between two chunks.
const MIN_CONCURRENCY: f64 = 2.0;

/// Extra permits, above the concurrency limit, that only reads of booting machines may use.
const BOOT_RESERVED_PERMITS: usize = 2;

/// Up to these totals in flight, a boot's and an interactive reader's requests for parts need no permit. The first only
/// bounds a flood. The second fills a link on which the concurrency limit has not grown yet.
const BOOT_PARTS_BYTES: usize = 64 << 20;
const INTERACTIVE_PARTS_BYTES: usize = 4 << 20;

/// While reads of a higher priority queue up, one in this many permits goes to a waiting copy, so that it does not
/// starve.
const BULK_PERIOD: usize = 8;

/// A batch has at most one in this many of the link's permits, so that other requests keep the link busy between two
/// batches.
const BATCH_DIVISOR: usize = 4;

/// For how long an edge tells its site of a boot that it has heard of. It hears only when it fetches a chunk, which in a
/// large site is seldom.
const BOOT_MEMORY: Duration = Duration::from_secs(5);

/// After an idle period, the rate limiter allows a burst of at most this much time's worth of bytes.
const BURST: Duration = Duration::from_millis(50);

/// Under a rate limit, responses take turns this often, with pieces of at least this size.
const TURNS_PER_SECOND: u64 = 50;
const MIN_PIECE_BYTES: u64 = 16 << 10;

/// From this many bytes per second on, a chunk crosses the link in less time than one core needs to compress it. A link of
/// 1 Gbit/s is slower.
const FAST_RATE: u64 = 160 << 20;

/// The `Priority` header (RFC 9218).
const PRIORITY: HeaderName = HeaderName::from_static("priority");

/// The priority of a chunk fetch, from highest to lowest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// A machine is reading its disk.
    Boot,
    /// A machine that is about to boot, or a person, is waiting.
    Interactive,
    /// A client is copying the image.
    Bulk,
    /// No client is waiting.
    Prefetch,
}

impl Priority {
    const ALL: [Self; 4] = [Self::Boot, Self::Interactive, Self::Bulk, Self::Prefetch];

    /// Returns true if a machine or a person is waiting.
    pub(crate) fn is_urgent(self) -> bool {
        self <= Self::Interactive
    }

    /// Returns the value of the `Priority` header (RFC 9218) that passes this priority to another edge.
    pub(crate) fn header_value(self) -> HeaderValue {
        HeaderValue::from_static(["u=1", "u=3", "u=5", "u=7"][self as usize])
    }

    /// Returns this priority, or a lower one if the request's `Priority` header asks for that.
    pub(crate) fn lower_if_requested(self, headers: &HeaderMap) -> Self {
        let Some(requested) = headers.get(PRIORITY) else {
            return self;
        };
        let is_requested = |lower: &Self| lower.header_value() == *requested;
        let mut candidates = Self::ALL.into_iter().skip(self as usize);
        candidates.find(is_requested).unwrap_or(self)
    }
}

/// A priority semaphore with an adaptive limit, and a rate limiter, for fetches from the upstream.
pub struct Link {
    config: ArcSwap<LinkConfig>,
    bytes: Counter,
    permits: Arc<PrioritySemaphore<LinkPolicy>>,
    /// Limits this edge's prefetches in a site, whichever edge fetches them. They cannot use `permits`, because two edges
    /// could then spend all of those on waiting for each other.
    site_prefetches: Arc<PrioritySemaphore<LinkPolicy>>,
    limiter: RateLimiter,
    /// The rates from the upstream and from the hosts of this one's group, who may be much nearer.
    pub(super) upstream_meter: Arc<RateMeter>,
    pub(crate) group_meter: Arc<RateMeter>,
    /// The pauses of the prefetches from the upstream, and of those through the site.
    pause: Pause,
    site_pause: Pause,
}

/// The link's concurrency limit, and the fetches that wait for a permit.
pub struct LinkPolicy {
    concurrency: f64,
    max_concurrency: usize,
    fastest: Duration,
    /// The waiters of each priority. Their projects take turns.
    waiting: [RoundRobin<Option<Project>, VecDeque<Waiter<Self>>>; Priority::ALL.len()],
    /// How many permits in a row went to a priority above `Bulk` that had further waiters.
    backlogged_grants: usize,
    /// The size of the parts that are being fetched.
    parts_bytes: usize,
}

impl LinkPolicy {
    fn new(config: &LinkConfig) -> Self {
        Self {
            concurrency: MIN_CONCURRENCY,
            max_concurrency: config.max_parallel,
            fastest: Duration::MAX,
            waiting: Default::default(),
            backlogged_grants: 0,
            parts_bytes: 0,
        }
    }

    fn concurrency_limit(&self) -> usize {
        self.max_concurrency.min(self.concurrency as usize)
    }

    fn has_room(&self, in_use: usize) -> bool {
        in_use + self.parts_bytes / (CHUNK_SIZE as usize) < self.concurrency_limit()
    }

    fn admits_parts_at_once(&self, priority: Priority) -> bool {
        match priority {
            Priority::Boot => self.parts_bytes < BOOT_PARTS_BYTES,
            // A steady flow of parts must not starve the readers that wait for a permit.
            Priority::Interactive => {
                self.parts_bytes < INTERACTIVE_PARTS_BYTES
                    && self.waiting[priority as usize].is_empty()
            }
            Priority::Bulk | Priority::Prefetch => false,
        }
    }

    fn adapt_concurrency_to_latency(
        &mut self,
        took: Duration,
        target_delay: Duration,
        in_use: usize,
    ) {
        // Let the baseline (the fastest fetch time seen) rise slowly, because the link may have become slower for good.
        self.fastest = took.min(self.fastest.saturating_add(self.fastest / 64));
        if took > self.fastest + target_delay {
            self.concurrency = (self.concurrency - 0.5).max(MIN_CONCURRENCY);
        } else if in_use >= self.concurrency as usize {
            self.concurrency = (self.concurrency + 0.5).min(self.max_concurrency as f64);
        }
    }
}

impl PermitPolicy for LinkPolicy {
    type Request = (Priority, Option<Project>);

    fn can_skip_queue(&self, in_use: usize) -> bool {
        self.has_room(in_use) && self.waiting.iter().all(RoundRobin::is_empty)
    }

    fn enqueue(&mut self, (priority, project): &Self::Request, waiter: Waiter<Self>) {
        let queue = self.waiting[*priority as usize].queue_for(project.clone());
        // Before the queue reallocates, remove cancelled waiters so that they do not pile up.
        if queue.len() == queue.capacity() {
            queue.retain(|waiter| !waiter.is_closed());
        }
        queue.push_back(waiter);
    }

    fn dequeue(&mut self, in_use: usize) -> Option<Waiter<Self>> {
        let allowed: &[Priority] = if self.has_room(in_use) {
            &Priority::ALL
        } else if in_use < self.concurrency_limit() + BOOT_RESERVED_PERMITS {
            &[Priority::Boot]
        } else {
            return None;
        };
        let is_waiting = |priority: &Priority| !self.waiting[*priority as usize].is_empty();
        let mut priority = allowed.iter().copied().find(is_waiting)?;
        if self.backlogged_grants + 1 >= BULK_PERIOD && is_waiting(&Priority::Bulk) {
            priority = Priority::Bulk;
        }
        let queues = &mut self.waiting[priority as usize];
        let waiter = queues.serve_next(|queue| (queue.pop_front(), !queue.is_empty()));
        let is_backlogged = priority < Priority::Bulk && !queues.is_empty();
        self.backlogged_grants = if is_backlogged {
            self.backlogged_grants + 1
        } else {
            0
        };
        waiter
    }
}

/// A permit to fetch one chunk over the link. It is released when dropped.
pub(crate) type LinkPermit = Permit<LinkPolicy>;

/// Counts a request for parts against the link's limit until it is dropped.
pub(crate) struct PartsPermit {
    permits: Arc<PrioritySemaphore<LinkPolicy>>,
    bytes: usize,
}

impl Drop for PartsPermit {
    fn drop(&mut self) {
        self.permits
            .with_policy(|policy, _| policy.parts_bytes -= self.bytes);
        self.permits.grant_permits();
    }
}

impl Link {
    pub(super) fn new(config: &LinkConfig, bytes: Counter) -> Arc<Self> {
        Arc::new(Self {
            config: ArcSwap::from_pointee(config.clone()),
            bytes,
            permits: PrioritySemaphore::new(LinkPolicy::new(config)),
            site_prefetches: PrioritySemaphore::new(LinkPolicy::new(config)),
            limiter: RateLimiter::new(BURST),
            upstream_meter: Arc::default(),
            group_meter: Arc::default(),
            pause: Pause::default(),
            site_pause: Pause::default(),
        })
    }

    /// Applies a reloaded rate, rate window and target delay, also to running transfers.
    pub(crate) fn reconfigure(&self, config: &LinkConfig) {
        let old = self.config.swap(Arc::new(config.clone()));
        if old.rate != config.rate {
            // Discard any delay that accrued at the old rate.
            self.limiter.reset();
        }
    }

    /// Waits for a permit to fetch one chunk for a project.
    pub(crate) async fn acquire(
        &self,
        priority: Priority,
        project: Option<&Project>,
    ) -> LinkPermit {
        let request = (priority, project.cloned());
        if priority != Priority::Prefetch {
            return self.permits.acquire(&request).await;
        }
        self.pause.admit(|| self.permits.acquire(&request)).await
    }

    /// Waits until this edge may prefetch one more chunk through its site.
    pub(crate) async fn acquire_site_prefetch(&self, project: Option<&Project>) -> LinkPermit {
        let request = (Priority::Prefetch, project.cloned());
        let acquire = || self.site_prefetches.acquire(&request);
        self.site_pause.admit(acquire).await
    }

    /// Returns how many chunks this edge may now prefetch at once through its site.
    pub(crate) fn site_prefetch_limit(&self) -> usize {
        self.site_prefetches
            .with_policy(|policy, _| policy.concurrency_limit())
    }

    /// Records how long a prefetch through the site took, and adjusts their number and their pause.
    pub(crate) fn adapt_site_prefetches_to_latency(&self, took: Duration) {
        self.site_pause.end_fetch(took);
        let target_delay = self.config.load().target_delay;
        self.site_prefetches.with_policy(|policy, in_use| {
            policy.adapt_concurrency_to_latency(took, target_delay, in_use)
        });
    }

    /// Waits until parts of `bytes` in total may be fetched for a project.
    pub(crate) async fn acquire_for_parts(
        &self,
        priority: Priority,
        project: Option<&Project>,
        bytes: usize,
    ) -> PartsPermit {
        let is_admitted = self
            .permits
            .with_policy(|policy, _| policy.admits_parts_at_once(priority));

        // The permit for a chunk only gives the request its turn, and is exchanged for its real size.
        let _turn = if is_admitted {
            None
        } else {
            Some(self.acquire(priority, project).await)
        };
        self.permits
            .with_policy(|policy, _| policy.parts_bytes += bytes);
        PartsPermit {
            permits: Arc::clone(&self.permits),
            bytes,
        }
    }

    /// Makes the prefetches pause once the running fetch has ended.
    pub(crate) fn note_boot_on_other_host(&self) {
        self.pause.note_boot();
        self.site_pause.note_boot();
    }

    /// Does the same for the prefetches through the site, because another edge has told of a boot. This edge does not
    /// pass that on, or the edges would tell each other forever.
    pub(crate) fn note_boot_from_site(&self) {
        self.site_pause.note_boot();
    }

    /// Returns true if this edge has lately heard at first hand that a boot needs the upstream's link.
    pub(crate) fn is_boot_waiting(&self) -> bool {
        self.pause.has_heard_of_boot_within(BOOT_MEMORY)
    }

    /// Returns how many chunks may now be fetched at once.
    pub(crate) fn concurrency_limit(&self) -> usize {
        self.permits
            .with_policy(|policy, _| policy.concurrency_limit())
    }

    /// Returns how many chunks one request should ask for at most.
    pub(crate) fn batch_size(&self) -> usize {
        let limit = self.concurrency_limit();
        limit.div_ceil(BATCH_DIVISOR).min(MAX_CHUNKS_PER_REQUEST)
    }

    /// Records how long a chunk took to fetch, and adjusts the concurrency limit and the pause of prefetches.
    pub(crate) fn adapt_concurrency_to_latency(&self, took: Duration) {
        self.pause.end_fetch(took);
        let target_delay = self.config.load().target_delay;
        self.permits.with_policy(|policy, in_use| {
            policy.adapt_concurrency_to_latency(took, target_delay, in_use)
        });
    }

    /// Drops the concurrency limit to its minimum after an outage, because the link's capacity is then unknown and all
    /// edges of the site resume their queued fetches at once.
    pub(super) fn reset_concurrency(&self) {
        self.permits.with_policy(|policy, _| {
            (policy.concurrency, policy.fastest) = (MIN_CONCURRENCY, Duration::MAX);
        });
    }

    /// Returns how many bytes a response may take in one turn. Under a rate limit, a guest's small read would otherwise
    /// wait until a large piece of another response has been paid for.
    pub(super) fn max_piece_bytes(&self) -> usize {
        match self.rate() {
            0 => usize::MAX,
            rate => (rate / TURNS_PER_SECOND).max(MIN_PIECE_BYTES) as usize,
        }
    }

    /// Counts received bytes. If a rate limit applies, returns the time until which no more should be read.
    pub(super) fn count_bytes_and_throttle(&self, bytes: usize) -> Option<Instant> {
        self.bytes.inc_by(bytes as u64);
        self.limiter.reserve(bytes, self.rate())
    }

    /// Returns the bytes per second at which chunks have lately arrived while the link was busy, up to the rate limit.
    /// For a host that has got its chunks only from its group, that is the group's rate. Returns `None` before about a
    /// mebibyte of large frames has arrived.
    pub fn measured_rate(&self) -> Option<u64> {
        let measured = self.upstream_meter.rate().or(self.group_meter.rate());
        measured.map(|rate| self.limited(rate))
    }

    /// Returns the header that declines compression by the upstream, if the link is too fast for it.
    pub(crate) fn upstream_compression_header(&self) -> Option<(HeaderName, HeaderValue)> {
        decline_compression_if_fast(self.limited(self.upstream_meter.rate()?))
    }

    /// Returns the header that declines compression by a host of the group, if chunks arrive too fast for it.
    pub(crate) fn group_compression_header(&self) -> Option<(HeaderName, HeaderValue)> {
        decline_compression_if_fast(self.group_meter.rate()?)
    }

    /// Returns a measured rate, or the rate limit if that is lower.
    fn limited(&self, measured: u64) -> u64 {
        match self.rate() {
            0 => measured,
            limit => measured.min(limit),
        }
    }

    /// Returns the rate limit that currently applies in bytes per second, or 0 if there is none.
    fn rate(&self) -> u64 {
        let config = self.config.load();
        if config.rate > 0 && config.rate_window.is_open(crate::clock::now()) {
            config.rate
        } else {
            0
        }
    }

    pub(crate) fn status(&self) -> LinkStatus {
        self.permits.with_policy(|policy, in_flight| {
            let waiting = policy.waiting.iter().flat_map(RoundRobin::queues).flatten();
            LinkStatus {
                bytes: self.bytes.get(),
                parallel: policy.concurrency_limit(),
                in_flight,
                waiting: waiting.filter(|waiter| !waiter.is_closed()).count(),
                rate: self.rate(),
            }
        })
    }
}

fn decline_compression_if_fast(rate: u64) -> Option<(HeaderName, HeaderValue)> {
    (rate >= FAST_RATE).then(|| (COMPRESS, boolean_header_value(false)))
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, future::BoxFuture};
    use parking_lot::Mutex;

    use super::*;

    fn link() -> Arc<Link> {
        Link::new(&LinkConfig::default(), Counter::default())
    }

    /// Returns a permit request that is already waiting in the queue.
    fn waiting(link: &Arc<Link>, priority: Priority) -> BoxFuture<'_, LinkPermit> {
        let mut permit = link.acquire(priority, None).boxed();
        assert!((&mut permit).now_or_never().is_none());
        permit
    }

    #[tokio::test]
    async fn permits_follow_priority_order() {
        let link = link();
        let one = link.acquire(Priority::Bulk, None).await;
        let _two = link.acquire(Priority::Bulk, None).await;
        let mut prefetch = waiting(&link, Priority::Prefetch);
        drop(waiting(&link, Priority::Interactive));
        let bulk = waiting(&link, Priority::Bulk);
        assert!(link.acquire(Priority::Boot, None).now_or_never().is_some());
        drop(one);
        let bulk = bulk.now_or_never().unwrap();
        assert!((&mut prefetch).now_or_never().is_none());
        drop(bulk);
        assert!(prefetch.now_or_never().is_some());
    }

    #[tokio::test]
    async fn parts_count_by_size_and_never_hold_up_a_boot() {
        let link = link();
        let parts = |priority| {
            link.acquire_for_parts(priority, None, 512 << 10)
                .now_or_never()
        };
        let boot_set = [(); 8].map(|()| parts(Priority::Interactive).unwrap());
        assert!(parts(Priority::Interactive).is_none());
        assert!(parts(Priority::Boot).is_some());
        assert!(link.acquire(Priority::Boot, None).now_or_never().is_some());

        let prefetch = waiting(&link, Priority::Prefetch);
        drop(boot_set);
        assert!(prefetch.now_or_never().is_some());
    }

    #[tokio::test]
    async fn flooding_project_cannot_starve_others_of_permits() {
        let link = link();
        let projects = ["flooding", "booting", "copying"].map(Project::from);
        let mut held = VecDeque::new();
        while let Some(permit) = link.acquire(Priority::Boot, None).now_or_never() {
            held.push_back(permit);
        }
        held.truncate(2);
        let mut requests = vec![(Priority::Boot, &projects[0]); 100];
        requests.extend([
            (Priority::Boot, &projects[1]),
            (Priority::Bulk, &projects[2]),
        ]);
        let served = Mutex::new(Vec::new());
        let fetches = requests.into_iter().map(async |(priority, project)| {
            let _permit = link.acquire(priority, Some(project)).await;
            served.lock().push(project);
            tokio::task::yield_now().await;
        });
        tokio::join!(futures_util::future::join_all(fetches), async {
            tokio::task::yield_now().await;
            drop(held);
        });
        let position = |project| {
            served
                .lock()
                .iter()
                .position(|entry| *entry == project)
                .unwrap()
        };
        assert!(position(&projects[1]) < 8, "{served:?}");
        assert!(position(&projects[2]) < 32, "{served:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn boot_on_other_host_pauses_only_prefetches() {
        let link = link();
        link.note_boot_on_other_host();
        link.adapt_concurrency_to_latency(Duration::from_millis(100));

        let began = Instant::now();
        let prefetches = [(); 2].map(|()| waiting(&link, Priority::Prefetch));
        assert!(link.acquire(Priority::Bulk, None).now_or_never().is_some());
        futures_util::future::join_all(prefetches).await;
        assert_eq!(began.elapsed(), Duration::from_millis(300));

        // The upstream has not told of the boot during this fetch.
        link.adapt_concurrency_to_latency(Duration::from_millis(100));
        assert!(
            link.acquire(Priority::Prefetch, None)
                .now_or_never()
                .is_some()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn boot_that_a_peer_tells_of_pauses_prefetches_and_is_not_passed_on() {
        let link = link();
        link.note_boot_from_site();
        link.adapt_site_prefetches_to_latency(Duration::from_millis(100));
        assert!(!link.is_boot_waiting());

        // The other edges' requests have their own permits.
        let for_peer = link.acquire(Priority::Prefetch, None);
        assert!(for_peer.now_or_never().is_some());

        let began = Instant::now();
        let _first = link.acquire_site_prefetch(None).await;
        let _second = link.acquire_site_prefetch(None).await;
        assert_eq!(began.elapsed(), Duration::from_millis(300));
        assert!(link.acquire_site_prefetch(None).now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_fast_source_without_a_rate_limit_is_asked_not_to_compress() {
        let link = link();
        assert!(link.upstream_compression_header().is_none());
        // A mebibyte takes 8 ms at 1 Gbit/s.
        for (meter, millis) in [(&link.upstream_meter, 8), (&link.group_meter, 1)] {
            let transfer = meter.begin_transfer();
            transfer.record(1 << 20);
            tokio::time::advance(Duration::from_millis(millis)).await;
            transfer.record(1 << 20);
        }
        assert!(link.upstream_compression_header().is_none());
        assert!(link.group_compression_header().is_some());

        let transfer = link.upstream_meter.begin_transfer();
        (0..4).for_each(|_| transfer.record(1 << 20));
        assert!(link.upstream_compression_header().is_some());

        link.reconfigure(&LinkConfig {
            rate: 1000,
            ..LinkConfig::default()
        });
        assert_eq!(link.measured_rate(), Some(1000));
        assert!(link.upstream_compression_header().is_none());
    }

    #[test]
    fn concurrency_adapts_to_queueing_delay() {
        let link = link();
        let after = |millis, chunks| {
            let took = Duration::from_millis(millis);
            let target_delay = link.config.load().target_delay;
            for _ in 0..chunks {
                link.permits.with_policy(|policy, _| {
                    policy.adapt_concurrency_to_latency(took, target_delay, 100)
                });
            }
            link.status().parallel
        };
        assert_eq!(after(900, 40), 16);
        assert_eq!(after(3000, 30), 2);
        assert_eq!(after(900, 4), 4);
        link.reset_concurrency();
        assert_eq!(link.status().parallel, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn rate_limit_applies_only_during_scheduled_window() {
        let bounded = |window: &str| {
            let rate_window = window.to_owned().try_into().unwrap();
            let config = LinkConfig {
                rate: 1000,
                rate_window,
                ..LinkConfig::default()
            };
            Link::new(&config, Counter::default())
        };
        let link = bounded("");
        link.count_bytes_and_throttle(500);
        assert_eq!(
            link.count_bytes_and_throttle(1500),
            Some(Instant::now() + Duration::from_secs(2))
        );
        assert_eq!(bounded("0 0 29 2 *").count_bytes_and_throttle(500), None);
    }

    #[tokio::test(start_paused = true)]
    async fn rate_change_discards_accrued_delay() {
        let link = link();
        for (rate, seconds) in [(1, 1000), (500, 2)] {
            link.reconfigure(&LinkConfig {
                rate,
                ..LinkConfig::default()
            });
            let expected = Instant::now() + Duration::from_secs(seconds);
            assert_eq!(link.count_bytes_and_throttle(1000), Some(expected));
        }
    }
}
