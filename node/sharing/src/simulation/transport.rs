//! A simulated host's requests for one chunk, and the responses of the node and of the peers. It follows the edge's
//! `fetch` and `send`.

use std::{
    future::pending,
    ops::Range,
    sync::{Arc, LazyLock},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use glimpse_protocol::batch::{HEADER_BYTES, plain_frame_header};
use tokio::time::Instant;

use super::{
    fleet::{Failure, Fleet, Host},
    network::{LATENCY, Link},
};
use crate::{
    failover::{Fault, Outcome, Source, Transport},
    relay::{Availability, Follower, Sink},
};

/// The chunks do not compress.
pub(super) const FRAME_BYTES: usize = 1 << 20;
pub(super) const CHUNK_BYTES: u32 = (FRAME_BYTES - HEADER_BYTES) as u32;

/// A host can pass data on only when a whole TLS record has arrived.
const PIECE_BYTES: usize = 16 << 10;

/// The sizes of messages on the link. A request to the node has a token and the host's announcement.
const NODE_REQUEST_BYTES: usize = 750;
const PEER_REQUEST_BYTES: usize = 500;
const RESPONSE_HEAD_BYTES: usize = 350;
const REFERRAL_BYTES: usize = 95;
const PACKET_BYTES: usize = 74;
const TLS_HANDSHAKE_BYTES: usize = 700;

/// The time that a request or a response takes, apart from its time on the links.
const MESSAGE_DELAYS: Range<Duration> = LATENCY..Duration::from_millis(4);

/// Every byte of a chunk has one of these values, so that each piece shows whether it is right.
const RIGHT: u8 = 1;
const WRONG: u8 = 2;
static RIGHT_FRAME: LazyLock<Bytes> = LazyLock::new(|| frame_of(RIGHT));
static WRONG_FRAME: LazyLock<Bytes> = LazyLock::new(|| frame_of(WRONG));

fn frame_of(byte: u8) -> Bytes {
    let mut frame = plain_frame_header(0, CHUNK_BYTES).to_vec();
    frame.resize(FRAME_BYTES, byte);
    frame.into()
}

pub(super) struct Requests<'a> {
    fleet: &'a Fleet,
    id: usize,
    host: &'a Host,
    chunk: u8,
}

impl Transport for Requests<'_> {
    type Peer = usize;
    type Error = !;

    fn request(
        &self,
        source: Source<usize>,
        ahead_of: Option<usize>,
        sink: Sink,
    ) -> BoxFuture<'_, Outcome<usize, !>> {
        // A stopped host runs out of sources, which ends its boot.
        if self.host.is_stopped() {
            return async { Outcome::Missing }.boxed();
        }
        match source {
            Source::Holder(peer) => {
                let history = &self.host.history;
                let note_success = move |outcome: &Outcome<usize, !>| {
                    if matches!(outcome, Outcome::Chunk(_)) {
                        history.record_completed_transfer(&peer.to_string());
                    }
                };
                self.ask_holder(peer, ahead_of, sink)
                    .inspect(note_success)
                    .boxed()
            }
            Source::Upstream { may_refer } => self.ask_node(may_refer, sink).boxed(),
            Source::Owner { .. } | Source::Search => unreachable!("a group has no owners"),
        }
    }

    fn report_fault(&self, peer: &usize, fault: Fault) {
        let accused = &self.fleet.hosts[*peer];
        assert!(
            fault != Fault::WrongData || accused.has(Failure::Lying),
            "a host is blamed for the wrong data of an earlier one"
        );
        accused.state.lock().reports += 1;
        if !self.host.history.record_fault(&peer.to_string(), fault) {
            return;
        }
        self.host.history.avoid(&peer.to_string());

        let mut state = self.host.state.lock();
        let is_repeated = state.complaint.is_some_and(|(last, _)| last == *peer);
        state.unreachable_peers += u32::from(fault == Fault::Unreachable && !is_repeated);
        state.complaint = Some((*peer, Instant::now()));
    }
}

impl<'a> Requests<'a> {
    pub(super) fn new(fleet: &'a Fleet, id: usize, chunk: u8) -> Self {
        Self {
            fleet,
            id,
            host: &fleet.hosts[id],
            chunk,
        }
    }

    async fn send_message(&self, to: &Link, bytes: usize) {
        let delay = self.fleet.random_time(MESSAGE_DELAYS);
        self.host.link.send(to, bytes, delay).await;
    }

    async fn receive_message(&self, from: &Link, bytes: usize) {
        let delay = self.fleet.random_time(MESSAGE_DELAYS);
        from.send(&self.host.link, bytes, delay).await;
    }

    /// The connection to a node is open already, because a host announces itself regularly.
    async fn ask_node(&self, may_refer: bool, sink: Sink) -> Outcome<usize, !> {
        let node = self.fleet.random_node();
        self.send_message(&node.link, NODE_REQUEST_BYTES).await;
        let mut peers = if may_refer {
            self.fleet.refer(node, self.id, self.chunk)
        } else {
            Vec::new()
        };
        let bytes = RESPONSE_HEAD_BYTES + peers.len() * REFERRAL_BYTES;
        self.receive_message(&node.link, bytes).await;

        if peers.is_empty() {
            return self.receive_frame(&node.link, None, None, &sink).await;
        }
        peers.retain(|peer| !self.host.history.is_avoided(&peer.to_string()));
        Outcome::Referrals(peers)
    }

    async fn ask_holder(
        &self,
        id: usize,
        ahead_of: Option<usize>,
        sink: Sink,
    ) -> Outcome<usize, !> {
        let peer = &self.fleet.hosts[id];
        if !self.take_connection(id) {
            for bytes in [PACKET_BYTES, TLS_HANDSHAKE_BYTES] {
                self.send_message(&peer.link, bytes).await;
                if peer.is_stopped() || peer.has(Failure::Firewalled) {
                    return no_response(peer, Fault::Unreachable).await;
                }
                self.receive_message(&peer.link, bytes).await;
            }
        }
        self.send_message(&peer.link, PEER_REQUEST_BYTES).await;
        if peer.is_stopped() {
            return no_response(peer, Fault::Unreachable).await;
        }

        // A request that is abandoned closes its connection.
        let outcome = self.receive_response(peer, ahead_of, &sink).await;
        self.host.state.lock().connections.push(id);
        outcome
    }

    /// Returns true if there was an idle connection to this peer.
    fn take_connection(&self, peer: usize) -> bool {
        let mut state = self.host.state.lock();
        let position = state.connections.iter().position(|id| *id == peer);
        position.map(|at| state.connections.remove(at)).is_some()
    }

    async fn receive_response(
        &self,
        peer: &Host,
        ahead_of: Option<usize>,
        sink: &Sink,
    ) -> Outcome<usize, !> {
        let (stored_chunks, relay) = {
            let state = peer.state.lock();
            (state.stored_chunks, state.relay.clone())
        };
        let mut follower = relay.upgrade().map(|relay| relay.follow());
        if stored_chunks != self.chunk {
            follower = None;
        }

        let is_ahead = ahead_of.is_some_and(|bytes| {
            follower
                .as_ref()
                .is_none_or(|follower| follower.is_ahead_of(bytes))
        });
        let permit = is_ahead.then(|| peer.second_source_sends.try_acquire().ok());
        let permit = permit.flatten();

        self.receive_message(&peer.link, RESPONSE_HEAD_BYTES).await;
        self.host.state.lock().unreachable_peers = 0;
        if ahead_of.is_some() && permit.is_none() {
            return Outcome::NotAhead;
        }
        sink.record_response(match follower {
            Some(_) => Availability::Arriving,
            None if stored_chunks > self.chunk => Availability::Stored,
            None => return Outcome::Missing,
        });

        let send = Arc::clone(&peer.sends);
        {
            let mut state = peer.state.lock();
            state.most_sends = state.most_sends.max(Arc::strong_count(&send) - 1);
        }
        self.receive_frame(&peer.link, Some(peer), follower, sink)
            .await
    }

    /// Receives the chunk from a node, or from `peer`. Without a `follower`, the sender has all of it.
    async fn receive_frame(
        &self,
        link: &Link,
        peer: Option<&Host>,
        mut follower: Option<Follower>,
        sink: &Sink,
    ) -> Outcome<usize, !> {
        let is_from_liar = peer.is_some_and(|peer| peer.has(Failure::Lying));
        let will_stop = self.host.has(Failure::Killed) || self.host.has(Failure::Frozen);
        let (mut received, mut is_wrong) = (0, is_from_liar);

        while received < FRAME_BYTES {
            let asked_at = Instant::now();
            let piece = match &mut follower {
                Some(follower) => follower.next_piece(PIECE_BYTES).await,
                None => Some(RIGHT_FRAME.slice(received..FRAME_BYTES.min(received + PIECE_BYTES))),
            };
            if let Some(peer) = peer.filter(|peer| peer.is_stopped()) {
                return no_response(peer, Fault::Slow).await;
            }
            let Some(piece) = piece else {
                self.receive_message(link, PACKET_BYTES).await;
                return if received > 0 {
                    Outcome::Restart
                } else {
                    Outcome::Missing
                };
            };

            // A piece that was ready follows directly behind the previous one, so the latency does not delay it further.
            let has_waited = Instant::now() > asked_at;
            let latency = if has_waited { LATENCY } else { Duration::ZERO };
            link.send(&self.host.link, piece.len(), latency).await;

            received += piece.len();
            is_wrong |= piece.last() == Some(&WRONG);
            let frame: &Bytes = if is_wrong { &WRONG_FRAME } else { &RIGHT_FRAME };
            sink.update(&frame[..received]);
            if will_stop && received >= FRAME_BYTES / 3 {
                self.host.state.lock().is_stopped = true;
                return Outcome::Missing;
            }
        }

        if is_wrong {
            return Outcome::PeerFailed(Fault::WrongData);
        }
        Outcome::Chunk(vec![RIGHT_FRAME.slice(HEADER_BYTES..)])
    }
}

/// The kernel of a killed peer closes the connection. Other failures are silent, and the simulation has no timeouts for
/// them, so the failover must get by without.
async fn no_response(peer: &Host, fault: Fault) -> Outcome<usize, !> {
    if peer.has(Failure::Killed) {
        return Outcome::PeerFailed(fault);
    }
    pending().await
}
