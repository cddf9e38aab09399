//! Decides from which source one chunk is fetched, and when another is tried.
//!
//! A slow transfer is never given up for an untried source. The other source runs beside it, and replaces it only by
//! getting ahead. In a chain, all hosts behind a slow one are slow too. Each therefore first asks the earlier hosts of
//! the chain, which send the chunk only if they have more of it. Only the host that has reason to suspect its own
//! source asks the upstream, so a slow upstream is not asked again by every host.
//!
//! A host is an edge or a node. A node's upstream is the image's store.

#[cfg(test)]
mod tests;

use std::{collections::VecDeque, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, select_all},
};
use tokio::time::{Instant, sleep_until};

use crate::{
    CLEAR_LEAD_BYTES,
    history::MAX_INTERVAL,
    relay::{Availability, Progress, Relay, Sink},
};

/// How often peers may ask this host to start one chunk again.
const MAX_RESTARTS: u32 = 3;

/// The range from which [`Timing::stall_time`] is drawn. All hosts of a chain stall together, and the first one that gives
/// up helps all behind it. If they gave up together, they would overload an upstream that is already slow.
pub const STALL_TIMES: Range<Duration> = Duration::from_secs(3)..Duration::from_secs(20);

/// A new connection to a peer takes about this many round trips until its response. A referral shows how long one takes
/// under the present load.
const ROUND_TRIPS_TO_RESPONSE: u32 = 3;

/// The bytes between two checks that count as progress.
const MIN_PROGRESS_BYTES: usize = 4 << 10;

/// Where a chunk can come from.
#[derive(Clone)]
pub enum Source<P> {
    /// A peer that passes on what it has or is receiving.
    Holder(P),
    /// The peer that fetches the chunk for a site or a cluster.
    Owner {
        /// The owner.
        peer: P,
        /// Whether it may name holders in place of sending the chunk.
        may_refer: bool,
    },
    /// A search for a peer that has the chunk.
    Search,
    /// Where the chunk comes from if no peer has it.
    Upstream {
        /// Whether the request may end with referrals.
        may_refer: bool,
    },
}

impl<P> Source<P> {
    fn peer(&self) -> Option<&P> {
        match self {
            Self::Holder(peer) | Self::Owner { peer, .. } => Some(peer),
            Self::Search | Self::Upstream { .. } => None,
        }
    }
}

/// How a request to one source has ended.
pub enum Outcome<P, E> {
    /// The chunk, in pieces.
    Chunk(Vec<Bytes>),
    /// The source names holders, best first.
    Referrals(Vec<P>),
    /// The peer has ended its response early, because its own fetch has failed or has changed to a source whose bytes
    /// differ from those already sent. The peer must be asked again.
    Restart,
    /// The peer has no more of the chunk than this host.
    NotAhead,
    /// The source cannot supply the chunk.
    Missing,
    /// The request to a peer has failed.
    PeerFailed(Fault),
    /// The request to the upstream has failed.
    UpstreamFailed(E),
}

/// What is wrong with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// It has not responded.
    Unreachable,
    /// It has responded, but the transfer was slow or has broken off.
    Slow,
    /// It has sent something other than the chunk.
    WrongData,
}

/// Makes the requests for one chunk.
pub trait Transport: Sync {
    /// Identifies another host.
    type Peer: Clone + Send;
    /// Why the upstream has failed.
    type Error: Send;

    /// Asks a source for the chunk. With `ahead_of`, a holder sends it only if it has clearly more than that many bytes.
    fn request(
        &self,
        source: Source<Self::Peer>,
        ahead_of: Option<usize>,
        sink: Sink,
    ) -> BoxFuture<'_, Outcome<Self::Peer, Self::Error>>;

    /// Notes that a peer has failed, so that later fetches can avoid it.
    fn report_fault(&self, peer: &Self::Peer, fault: Fault);
}

/// When one fetch tries another source.
#[derive(Clone, Copy)]
pub struct Timing {
    /// How often the transfer is checked. It is slow if the rest would take more than twice as long.
    pub check_interval: Duration,
    /// After this time without progress, the host no longer waits for those before it in the chain to find a source.
    pub stall_time: Duration,
    /// True if the host that fetches from the upstream may be waiting for its turn on the link. Fetching the chunk a
    /// second time would then only load the link further.
    pub waits_for_link: bool,
    /// False if the upstream sends only whole images. It is then asked only after all other sources have failed.
    pub upstream_has_ranges: bool,
    /// True if only this host leaves a peer that is merely slow, so that nothing is gained by asking the next owner.
    pub skips_to_upstream: bool,
}

struct Attempt<'a, T: Transport> {
    source: Source<T::Peer>,
    sink: Sink,
    request: BoxFuture<'a, Outcome<T::Peer, T::Error>>,
    began: Instant,
    received_at_last_check: usize,
    was_forwarded: bool,
}

impl<T: Transport> Attempt<'_, T> {
    fn is_holder(&self) -> bool {
        matches!(self.source, Source::Holder(_))
    }
}

enum Event<P, E> {
    Ended(usize, Outcome<P, E>),
    GotAhead(usize),
    CheckIsDue,
}

/// The fetch of one chunk.
pub struct Failover<'a, T: Transport> {
    transport: &'a T,
    relay: Arc<Relay>,
    timing: Timing,
    /// The holders that are not in use, and how many of them have not been asked since the transfer became slow.
    holders: VecDeque<T::Peer>,
    unasked_holders: usize,
    /// True if the first holder has no predecessor, and so gets the chunk from the upstream.
    follows_first_holder: bool,
    /// The remaining sources that get the chunk if they lack it. The last is the upstream.
    origins: VecDeque<Source<T::Peer>>,
    /// The running requests. The data of the first is passed on.
    attempts: Vec<Attempt<'a, T>>,
    /// True once a peer has had the whole chunk, which shows that the upstream is not what is slow.
    is_stored_at_peer: bool,
    restarts: u32,
    checked_at: Instant,
    progressed_at: Instant,
    error: Option<T::Error>,
}

impl<'a, T: Transport> Failover<'a, T> {
    /// Prepares a fetch that tries `origins` in order, and passes the chunk on through `relay`.
    pub fn new(
        transport: &'a T,
        relay: Arc<Relay>,
        timing: Timing,
        origins: impl IntoIterator<Item = Source<T::Peer>>,
    ) -> Self {
        Self {
            transport,
            relay,
            timing,
            holders: VecDeque::new(),
            unasked_holders: 0,
            follows_first_holder: false,
            origins: origins.into_iter().collect(),
            attempts: Vec::new(),
            is_stored_at_peer: false,
            restarts: 0,
            checked_at: Instant::now(),
            progressed_at: Instant::now(),
            error: None,
        }
    }

    /// Returns the chunk, and how long its source took for it. If no source has it, fails with the upstream's error,
    /// if there was one.
    pub async fn run(mut self) -> Result<(Vec<Bytes>, Duration), Option<T::Error>> {
        loop {
            if self.attempts.is_empty() {
                let holder = self.holders.pop_front().map(Source::Holder);
                let Some(source) = holder.or_else(|| self.origins.pop_front()) else {
                    return Err(self.error);
                };
                self.unasked_holders = self.holders.len();
                self.start(source, None);
            }
            // A more urgent fetch of the same chunk may share the relay, so do not take it back at every event.
            let first = &mut self.attempts[0];
            if !std::mem::replace(&mut first.was_forwarded, true) {
                first.sink.forward();
            }

            match self.next_event().await {
                Event::Ended(position, Outcome::Chunk(chunk)) => {
                    self.drop_attempts_behind(position);
                    return Ok(self.finish(chunk));
                }
                Event::Ended(position, outcome) => self.handle_outcome(position, outcome),
                Event::GotAhead(position) => self.drop_attempts_behind(position),
                Event::CheckIsDue => self.check_progress(),
            }
        }
    }

    fn finish(&self, chunk: Vec<Bytes>) -> (Vec<Bytes>, Duration) {
        self.attempts[0].sink.forward();
        self.relay.complete(&chunk);
        (chunk, self.attempts[0].began.elapsed())
    }

    fn start(&mut self, source: Source<T::Peer>, ahead_of: Option<usize>) {
        // Measure all attempts over the same period, which gives the new one a whole interval.
        self.checked_at = Instant::now();
        for attempt in &mut self.attempts {
            attempt.received_at_last_check = attempt.sink.progress().received;
        }

        let sink = self.relay.add_sink();
        self.attempts.push(Attempt {
            request: self
                .transport
                .request(source.clone(), ahead_of, sink.clone()),
            source,
            sink,
            began: Instant::now(),
            received_at_last_check: 0,
            was_forwarded: false,
        });
    }

    async fn next_event(&mut self) -> Event<T::Peer, T::Error> {
        let first = self.attempts[0].sink.clone();
        let mut events = Vec::new();
        for (position, attempt) in self.attempts.iter_mut().enumerate() {
            let ended = &mut attempt.request;
            events.push(
                ended
                    .map(move |result| Event::Ended(position, result))
                    .boxed(),
            );
            if position > 0 {
                let ahead = attempt.sink.clone().wait_until_ahead_of(first.clone());
                events.push(ahead.map(move |()| Event::GotAhead(position)).boxed());
            }
        }
        let check = sleep_until(self.checked_at + self.timing.check_interval);
        events.push(check.map(|()| Event::CheckIsDue).boxed());
        select_all(events).await.0
    }

    /// Makes the attempt at `position` the first, and ends those that began before it.
    fn drop_attempts_behind(&mut self, position: usize) {
        let leading = self.attempts[position].sink.progress().received;
        let is_led_by_holder = self.attempts[position].is_holder();
        for attempt in Vec::from_iter(self.attempts.drain(..position)) {
            let progress = attempt.sink.progress();
            let is_far_behind = progress.received + CLEAR_LEAD_BYTES <= leading;
            // A peer that is still receiving may only have a slow transfer from the upstream. If it were avoided for
            // that, the upstream would have to send each of its later chunks twice.
            let could_have_sent =
                is_led_by_holder || progress.response == Some(Availability::Stored);
            self.abandon(attempt, is_far_behind && could_have_sent);
        }
        self.follows_first_holder &= position == 0;
    }

    /// Ends an attempt, and reports its peer if that has not responded in time or `is_slow`.
    fn abandon(&mut self, attempt: Attempt<'a, T>, is_slow: bool) {
        // The source that replaces the upstream may yet stall.
        if matches!(attempt.source, Source::Upstream { .. }) {
            self.origins
                .push_back(Source::Upstream { may_refer: false });
        }

        let Some(peer) = attempt.source.peer() else {
            return;
        };
        if attempt.sink.progress().response.is_none() {
            if attempt.began.elapsed() >= self.timing.check_interval {
                self.transport.report_fault(peer, Fault::Unreachable);
            }
        } else if is_slow {
            self.transport.report_fault(peer, Fault::Slow);
        }
    }

    fn handle_outcome(&mut self, position: usize, outcome: Outcome<T::Peer, T::Error>) {
        let Attempt { source, began, .. } = self.attempts.remove(position);
        match (outcome, source) {
            (Outcome::Referrals(holders), source) => {
                let response_time = MAX_INTERVAL.min(began.elapsed() * ROUND_TRIPS_TO_RESPONSE);
                self.timing.check_interval = self.timing.check_interval.max(response_time);
                self.follow_referrals(source, holders);
            }
            (Outcome::Restart, source) if self.restarts < MAX_RESTARTS => {
                self.restarts += 1;
                // This host is already in the chain, and another referral would put it behind its own followers.
                self.start(without_referrals(source), None);
            }
            (Outcome::NotAhead, Source::Holder(peer)) => self.holders.push_back(peer),
            (Outcome::PeerFailed(fault), source) => {
                source
                    .peer()
                    .inspect(|peer| self.transport.report_fault(peer, fault));
            }
            (Outcome::UpstreamFailed(error), source) => {
                self.error = Some(error);
                // The caller cannot retry while this fetch waits for a peer, which may be frozen.
                if !self.attempts.is_empty() {
                    self.origins.push_back(without_referrals(source));
                }
            }
            (Outcome::Chunk(_) | Outcome::Restart | Outcome::NotAhead | Outcome::Missing, _) => {}
        }
    }

    fn follow_referrals(&mut self, source: Source<T::Peer>, holders: Vec<T::Peer>) {
        // A source that refers can still be asked for the chunk itself.
        if !matches!(source, Source::Search) {
            self.origins.push_front(without_referrals(source));
        }
        for attempt in std::mem::take(&mut self.attempts) {
            self.abandon(attempt, false);
        }
        self.follows_first_holder = holders.len() == 1;
        self.holders = holders.into();
        self.progressed_at = Instant::now();
    }

    /// Starts a request to one more source if all running ones are slow.
    fn check_progress(&mut self) {
        let period = std::mem::replace(&mut self.checked_at, Instant::now()).elapsed();
        let mut is_slow = true;
        for attempt in &mut self.attempts {
            let Progress {
                received,
                remaining,
                response,
                responded_at,
            } = attempt.sink.progress();
            let gained =
                received - std::mem::replace(&mut attempt.received_at_last_check, received);
            if gained >= MIN_PROGRESS_BYTES {
                self.progressed_at = Instant::now();
            }
            let is_stored = response == Some(Availability::Stored);
            self.is_stored_at_peer |= is_stored;

            // A peer that has responded just before a check has had no time to send anything.
            if is_stored && responded_at.is_some_and(|at| at.elapsed() < period / 2) {
                is_slow = false;
            }

            let allowed = 2.0 * self.timing.check_interval.as_secs_f64();
            is_slow &= remaining as f64 * period.as_secs_f64() >= gained as f64 * allowed;
        }
        if !is_slow {
            return;
        }

        // Ask each holder once before an origin, and then again in turn for as long as no origin may be asked.
        let asks_origin = self.attempts.iter().any(|attempt| !attempt.is_holder());
        if (self.unasked_holders == 0 || asks_origin)
            && let Some(origin) = self.take_next_origin()
        {
            self.drop_other_holders();
            self.start(origin, None);
        } else if !asks_origin && let Some(holder) = self.holders.pop_front() {
            self.unasked_holders = self.unasked_holders.saturating_sub(1);
            self.drop_other_holders();
            let received = self.attempts[0].sink.progress().received;
            self.start(Source::Holder(holder), Some(received));
        }
    }

    /// Ends the requests to holders that have failed to get ahead of the first source.
    fn drop_other_holders(&mut self) {
        let others = self.attempts.extract_if(1.., |attempt| attempt.is_holder());
        for attempt in Vec::from_iter(others) {
            self.abandon(attempt, false);
        }
    }

    /// Returns the origin to try now, or `None` if the cause of the delay is probably further up the chain.
    fn take_next_origin(&mut self) -> Option<Source<T::Peer>> {
        let latest_origin = self.attempts.iter().rfind(|attempt| !attempt.is_holder());
        let suspect = latest_origin.or(self.attempts.first())?;
        let is_holder = suspect.is_holder();
        let has_responded = suspect.sink.progress().response.is_some();
        let may_bypass = !self.timing.waits_for_link;

        let is_next_to_upstream = !is_holder || self.follows_first_holder;
        let is_peer_slow = self.is_stored_at_peer || (may_bypass && is_next_to_upstream);
        if has_responded && is_peer_slow && self.timing.upstream_has_ranges {
            if self.timing.skips_to_upstream {
                return std::mem::take(&mut self.origins).pop_back();
            }
            return self.origins.pop_front();
        }

        let is_stalled = is_holder && self.progressed_at.elapsed() >= self.timing.stall_time;
        let is_silent = !has_responded && (is_holder || may_bypass);
        let may_ask_next = self.timing.upstream_has_ranges || self.origins.len() > 1;
        (may_ask_next && (is_stalled || is_silent)).then(|| self.origins.pop_front())?
    }
}

fn without_referrals<P>(source: Source<P>) -> Source<P> {
    match source {
        Source::Owner { peer, .. } => Source::Owner {
            peer,
            may_refer: false,
        },
        Source::Upstream { .. } => Source::Upstream { may_refer: false },
        Source::Holder(_) | Source::Search => source,
    }
}
