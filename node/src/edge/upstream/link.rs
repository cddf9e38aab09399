//! The link to the upstream: whose chunk goes next, how many go at once, and how fast.
//!
//! More at once fill a long link, and too many make a queue in it that a boot's read has to wait in. So their number grows
//! while a chunk takes little longer than the fastest did, and shrinks when it takes `edge.link.target_delay` longer
//! (as LEDBAT does with packets, RFC 6817).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde::Serialize;
use tokio::{sync::oneshot, time::Instant};

use crate::config::LinkConfig;

/// With fewer the link would idle between two chunks.
const LEAST: f64 = 2.0;

/// Places beyond all others that only reads of boots may take.
const SPARE: usize = 2;

/// What a link that has idled may catch up with.
const BURST: Duration = Duration::from_millis(50);

/// Who waits for a chunk; the first goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// A machine that reads its disk.
    Boot,
    /// One that is about to, or a person.
    Interactive,
    /// A copy of the image.
    Bulk,
    /// Nobody.
    Prefetch,
}

impl Priority {
    const ALL: [Self; 4] = [Self::Boot, Self::Interactive, Self::Bulk, Self::Prefetch];

    /// The field `Priority` (RFC 9218), by which another edge learns of it.
    pub(in crate::edge) fn field(self) -> http::HeaderValue {
        http::HeaderValue::from_static(["u=1", "u=3", "u=5", "u=7"][self as usize])
    }

    /// The same, or a later one that a request asks for.
    pub(in crate::edge) fn lowered(self, headers: &http::HeaderMap) -> Self {
        let said = |one: &Self| headers.get("priority") == Some(&one.field());
        Self::ALL
            .into_iter()
            .skip(self as usize)
            .find(said)
            .unwrap_or(self)
    }
}

/// See the module.
pub(in crate::edge) struct Link {
    config: LinkConfig,
    bytes: Counter,
    state: Mutex<State>,
    /// When what has come so far is paid for, at the bounded rate.
    free: Mutex<Instant>,
}

struct State {
    parallel: f64,
    in_flight: usize,
    fastest: Duration,
    waiting: [VecDeque<oneshot::Sender<Turn>>; Priority::ALL.len()],
}

/// What `/status` says of it.
#[derive(Serialize)]
pub(in crate::edge) struct Status {
    bytes: u64,
    parallel: usize,
    in_flight: usize,
    waiting: usize,
    rate: u64,
}

/// The right to fetch one chunk, given back when dropped.
pub(in crate::edge) struct Turn(Option<Arc<Link>>);

impl Link {
    pub(super) fn new(config: &LinkConfig, bytes: Counter) -> Arc<Self> {
        Arc::new(Self {
            config: config.clone(),
            bytes,
            state: Mutex::new(State {
                parallel: LEAST,
                in_flight: 0,
                fastest: Duration::MAX,
                waiting: Default::default(),
            }),
            free: Mutex::new(Instant::now()),
        })
    }

    /// Waits for a turn.
    pub(in crate::edge) async fn turn(self: &Arc<Self>, priority: Priority) -> Turn {
        let (give, take) = oneshot::channel();
        self.deal(|state| {
            let queue = &mut state.waiting[priority as usize];
            // Before it grows: who has left does not pile up behind others.
            if queue.len() == queue.capacity() {
                queue.retain(|give| !give.is_closed());
            }
            queue.push_back(give);
        });
        take.await.unwrap_or(Turn(None))
    }

    /// Changes something, and gives out the turns that are free then.
    fn deal(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        let parallel = self.config.max_parallel.min(state.parallel as usize);
        for priority in Priority::ALL {
            let places = parallel + if priority == Priority::Boot { SPARE } else { 0 };
            while state.in_flight < places
                && let Some(give) = state.waiting[priority as usize].pop_front()
            {
                match give.send(Turn(Some(Arc::clone(self)))) {
                    Ok(()) => state.in_flight += 1,
                    Err(mut unwanted) => unwanted.0 = None,
                }
            }
        }
    }

    /// A chunk has come, and took so long.
    pub(in crate::edge) fn note(&self, took: Duration) {
        let mut state = self.state.lock();
        // The fastest is forgotten slowly: a link may have become worse for good.
        state.fastest = took.min(state.fastest.saturating_add(state.fastest / 64));
        if took > state.fastest + self.config.target_delay {
            state.parallel = (state.parallel - 0.5).max(LEAST);
        } else if state.in_flight >= state.parallel as usize {
            state.parallel = (state.parallel + 0.5).min(self.config.max_parallel as f64);
        }
    }

    /// After a cut nothing is known of it, and all edges of the site have work waiting.
    pub(super) fn begin_anew(&self) {
        let mut state = self.state.lock();
        (state.parallel, state.fastest) = (LEAST, Duration::MAX);
    }

    /// Counts bytes that have come, and says until when no more should.
    pub(super) fn carry(&self, bytes: usize) -> Option<Instant> {
        self.bytes.inc_by(bytes as u64);
        let rate = Some(self.rate()).filter(|rate| *rate > 0)?;
        let now = Instant::now();
        let mut free = self.free.lock();
        *free = (*free).max(now.checked_sub(BURST).unwrap_or(now));
        *free += Duration::from_secs_f64(bytes as f64 / rate as f64);
        Some(*free)
    }

    /// The bound that holds now; 0: none.
    fn rate(&self) -> u64 {
        let LinkConfig {
            rate, rate_window, ..
        } = &self.config;
        match *rate > 0 && rate_window.is_open(crate::edge::keeper::now()) {
            true => *rate,
            false => 0,
        }
    }

    pub(in crate::edge) fn status(&self) -> Status {
        let state = self.state.lock();
        let waiting = state.waiting.iter().flatten();
        Status {
            bytes: self.bytes.get(),
            parallel: self.config.max_parallel.min(state.parallel as usize),
            in_flight: state.in_flight,
            waiting: waiting.filter(|give| !give.is_closed()).count(),
            rate: self.rate(),
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(link) = self.0.take() {
            link.deal(|state| state.in_flight -= 1);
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

    /// One that stands in line from now on.
    fn waiting(link: &Arc<Link>, priority: Priority) -> BoxFuture<'_, Turn> {
        let mut turn = link.turn(priority).boxed();
        assert!((&mut turn).now_or_never().is_none());
        turn
    }

    #[tokio::test]
    async fn a_boot_does_not_wait_for_copies_and_a_copy_goes_before_a_prefetch() {
        let link = link();
        let (one, _two) = (
            link.turn(Priority::Bulk).await,
            link.turn(Priority::Bulk).await,
        );
        let mut prefetch = waiting(&link, Priority::Prefetch);
        drop(waiting(&link, Priority::Interactive));
        let bulk = waiting(&link, Priority::Bulk);
        assert!(link.turn(Priority::Boot).now_or_never().is_some());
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
            (0..chunks).for_each(|_| link.note(Duration::from_millis(millis)));
            link.status().parallel
        };
        assert_eq!(after(900, 40), 16);
        assert_eq!(after(3000, 30), 2);
        assert_eq!(after(900, 4), 4);
        link.begin_anew();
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
        link.carry(500);
        assert_eq!(
            link.carry(1500),
            Some(Instant::now() + Duration::from_secs(2))
        );
        assert_eq!(bounded("0 0 29 2 *").carry(500), None);
    }
}
