//! Schedules chunk fetches on the link to the upstream: their order, their concurrency and their total rate.
//!
//! A high-latency link needs concurrent fetches to be fully used, but too many build up a queue that delays a boot's
//! reads. The concurrency therefore grows while a chunk takes little longer than the fastest one did, and shrinks when
//! a chunk takes more than `edge.link.target_delay` longer. LEDBAT does the same with packets (RFC 6817).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use glimpse_config::LinkConfig;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde::Serialize;
use tokio::{sync::oneshot, time::Instant};

/// Minimum concurrency. With less, the link would be idle between two chunks.
const MIN_CONCURRENCY: f64 = 2.0;

/// Extra permits, above the concurrency limit, that only reads of booting machines may use.
const BOOT_RESERVED_PERMITS: usize = 2;

/// The longest idle time that the rate limiter credits towards a burst.
const BURST: Duration = Duration::from_millis(50);

/// The priority of a chunk fetch, from highest to lowest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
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

    /// Returns the value of the `Priority` header (RFC 9218) that passes this priority to another edge.
    pub(crate) fn header_value(self) -> http::HeaderValue {
        http::HeaderValue::from_static(["u=1", "u=3", "u=5", "u=7"][self as usize])
    }

    /// Returns this priority, or a lower one if the request's `Priority` header asks for that.
    pub(crate) fn lowered(self, headers: &http::HeaderMap) -> Self {
        let said = |one: &Self| headers.get("priority") == Some(&one.header_value());
        Self::ALL
            .into_iter()
            .skip(self as usize)
            .find(said)
            .unwrap_or(self)
    }
}

/// A priority semaphore with an adaptive limit, and a rate limiter, for fetches from the upstream.
pub(crate) struct Link {
    config: LinkConfig,
    bytes: Counter,
    state: Mutex<LinkState>,
    /// The time at which the bytes received so far would have finished arriving at the rate limit.
    next_allowed: Mutex<Instant>,
}

struct LinkState {
    concurrency: f64,
    in_flight: usize,
    fastest: Duration,
    waiting: [VecDeque<oneshot::Sender<LinkPermit>>; Priority::ALL.len()],
}

/// The link's state as reported by `/status`.
#[derive(Serialize)]
pub(crate) struct LinkStatus {
    bytes: u64,
    parallel: usize,
    in_flight: usize,
    waiting: usize,
    rate: u64,
}

/// A permit to fetch one chunk over the link. It is released when dropped.
pub(crate) struct LinkPermit(Option<Arc<Link>>);

impl Link {
    pub(super) fn new(config: &LinkConfig, bytes: Counter) -> Arc<Self> {
        Arc::new(Self {
            config: config.clone(),
            bytes,
            state: Mutex::new(LinkState {
                concurrency: MIN_CONCURRENCY,
                in_flight: 0,
                fastest: Duration::MAX,
                waiting: Default::default(),
            }),
            next_allowed: Mutex::new(Instant::now()),
        })
    }

    /// Waits for a permit to fetch one chunk.
    pub(crate) async fn acquire(self: &Arc<Self>, priority: Priority) -> LinkPermit {
        let (give, take) = oneshot::channel();
        self.update_and_grant(|state| {
            let queue = &mut state.waiting[priority as usize];
            // Before the queue reallocates, remove cancelled waiters so that they do not pile up.
            if queue.len() == queue.capacity() {
                queue.retain(|give| !give.is_closed());
            }
            queue.push_back(give);
        });
        take.await.unwrap_or(LinkPermit(None))
    }

    /// Applies `change` to the state, then hands out the free permits in order of priority.
    fn update_and_grant(self: &Arc<Self>, change: impl FnOnce(&mut LinkState)) {
        let mut state = self.state.lock();
        change(&mut state);
        let parallel = self.config.max_parallel.min(state.concurrency as usize);
        for priority in Priority::ALL {
            let places = parallel
                + if priority == Priority::Boot {
                    BOOT_RESERVED_PERMITS
                } else {
                    0
                };
            while state.in_flight < places
                && let Some(give) = state.waiting[priority as usize].pop_front()
            {
                match give.send(LinkPermit(Some(Arc::clone(self)))) {
                    Ok(()) => state.in_flight += 1,
                    Err(mut unwanted) => unwanted.0 = None,
                }
            }
        }
    }

    /// Records how long a chunk took to fetch, and adjusts the concurrency limit.
    pub(crate) fn record_fetch(&self, took: Duration) {
        let mut state = self.state.lock();
        // Let the fastest time drift upwards slowly, because the link may have become permanently slower.
        state.fastest = took.min(state.fastest.saturating_add(state.fastest / 64));
        if took > state.fastest + self.config.target_delay {
            state.concurrency = (state.concurrency - 0.5).max(MIN_CONCURRENCY);
        } else if state.in_flight >= state.concurrency as usize {
            state.concurrency = (state.concurrency + 0.5).min(self.config.max_parallel as f64);
        }
    }

    /// Resets the concurrency limit after an outage. The link's capacity is unknown then, and all edges of the site
    /// have work queued.
    pub(super) fn reset(&self) {
        let mut state = self.state.lock();
        (state.concurrency, state.fastest) = (MIN_CONCURRENCY, Duration::MAX);
    }

    /// Counts received bytes. If a rate limit applies, returns the time until which no more should be read.
    pub(super) fn throttle(&self, bytes: usize) -> Option<Instant> {
        self.bytes.inc_by(bytes as u64);
        let rate = Some(self.rate()).filter(|rate| *rate > 0)?;
        let now = Instant::now();
        let mut free = self.next_allowed.lock();
        *free = (*free).max(now.checked_sub(BURST).unwrap_or(now));
        *free += Duration::from_secs_f64(bytes as f64 / rate as f64);
        Some(*free)
    }

    /// Returns the rate limit that currently applies in bytes per second, or 0 if there is none.
    fn rate(&self) -> u64 {
        let LinkConfig {
            rate, rate_window, ..
        } = &self.config;
        match *rate > 0 && rate_window.is_open(crate::clock::now()) {
            true => *rate,
            false => 0,
        }
    }

    pub(crate) fn status(&self) -> LinkStatus {
        let state = self.state.lock();
        let waiting = state.waiting.iter().flatten();
        LinkStatus {
            bytes: self.bytes.get(),
            parallel: self.config.max_parallel.min(state.concurrency as usize),
            in_flight: state.in_flight,
            waiting: waiting.filter(|give| !give.is_closed()).count(),
            rate: self.rate(),
        }
    }
}

impl Drop for LinkPermit {
    fn drop(&mut self) {
        if let Some(link) = self.0.take() {
            link.update_and_grant(|state| state.in_flight -= 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, future::BoxFuture};

    use super::*;

    fn link() -> Arc<Link> {
        Link::new(&LinkConfig::default(), Counter::default())
    }

    /// Returns a permit request that is already waiting in the queue.
    fn waiting(link: &Arc<Link>, priority: Priority) -> BoxFuture<'_, LinkPermit> {
        let mut turn = link.acquire(priority).boxed();
        assert!((&mut turn).now_or_never().is_none());
        turn
    }

    #[tokio::test]
    async fn a_boot_does_not_wait_for_copies_and_a_copy_goes_before_a_prefetch() {
        let link = link();
        let (one, _two) = (
            link.acquire(Priority::Bulk).await,
            link.acquire(Priority::Bulk).await,
        );
        let mut prefetch = waiting(&link, Priority::Prefetch);
        drop(waiting(&link, Priority::Interactive));
        let bulk = waiting(&link, Priority::Bulk);
        assert!(link.acquire(Priority::Boot).now_or_never().is_some());
        drop(one);
        let bulk = bulk.now_or_never().unwrap();
        assert!((&mut prefetch).now_or_never().is_none());
        drop(bulk);
        assert!(prefetch.now_or_never().is_some());
    }

    #[test]
    fn a_long_link_is_filled_and_a_queue_in_it_is_not() {
        let link = link();
        link.state.lock().in_flight = 100;
        let after = |millis, chunks| {
            (0..chunks).for_each(|_| link.record_fetch(Duration::from_millis(millis)));
            link.status().parallel
        };
        assert_eq!(after(900, 40), 16);
        assert_eq!(after(3000, 30), 2);
        assert_eq!(after(900, 4), 4);
        link.reset();
        assert_eq!(link.status().parallel, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_are_paid_for_at_the_rate_while_its_window_is_open() {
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
        link.throttle(500);
        assert_eq!(
            link.throttle(1500),
            Some(Instant::now() + Duration::from_secs(2))
        );
        assert_eq!(bounded("0 0 29 2 *").throttle(500), None);
    }
}
