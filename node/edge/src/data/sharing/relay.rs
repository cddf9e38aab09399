//! Holds the part of a chunk that has arrived, so that other edges can be sent it before the rest is there.
//!
//! What is passed on is the chunk's frame, so a compressed chunk stays compressed. Its last byte is held back until the
//! fetch has succeeded. An edge that receives a complete frame with wrong data therefore knows that its sender is at
//! fault, and not an earlier edge in the chain.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use glimpse_cache::ChunkName;
use glimpse_protocol::batch;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::CLEAR_LEAD_BYTES;
use crate::data::{Image, image::DataTag};

/// The chunks that this edge is fetching, by their image and index.
#[derive(Default)]
pub(crate) struct Relays(Mutex<HashMap<(DataTag, u32), Weak<Relay>>>);

impl Relays {
    /// Returns the relay of a chunk that this edge is about to fetch. It exists until its last holder drops it.
    pub(crate) fn open(&self, image: &Image, index: u32) -> Arc<Relay> {
        let mut relays = self.0.lock();
        if let Some(relay) = relays.get(&(image.tag, index)).and_then(Weak::upgrade) {
            return relay;
        }
        relays.retain(|_, relay| relay.strong_count() > 0);
        let relay = Relay::new(index, image.chunk_len(index), image.chunk_digest(index));
        relays.insert((image.tag, index), Arc::downgrade(&relay));
        relay
    }

    /// Returns a follower of the chunk if this edge is fetching it. A caller's permission may be for one `digest` only,
    /// so the chunk must have that.
    pub(super) fn follow(
        &self,
        tag: DataTag,
        index: u32,
        digest: Option<ChunkName>,
    ) -> Option<Follower> {
        let relay = self.0.lock().get(&(tag, index))?.upgrade()?;
        (digest.is_none() || digest == relay.digest).then(|| relay.follow())
    }
}

/// One chunk that is being fetched, possibly from several sources at once.
pub(crate) struct Relay {
    digest: Option<ChunkName>,
    state: watch::Sender<State>,
}

struct State {
    index: u32,
    chunk_len: u32,
    /// What each source has delivered.
    deliveries: Vec<Delivery>,
    /// The position of the delivery that is passed on.
    forwarded: usize,
    is_complete: bool,
}

#[derive(Default)]
struct Delivery {
    frame: Vec<u8>,
    /// What the source has responded, and when.
    response: Option<(Availability, Instant)>,
}

/// Whether a source had the whole chunk when it responded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Availability {
    Stored,
    Arriving,
}

/// How far one source has got.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) received: usize,
    pub(super) remaining: usize,
    /// `None` until the source has responded.
    pub(super) response: Option<Availability>,
    pub(super) responded_at: Option<Instant>,
}

impl State {
    /// Returns the length of the frame that `bytes` begin, once its header is there.
    fn frame_len(&self, bytes: &[u8]) -> Option<usize> {
        batch::frame_len(bytes, self.index, self.chunk_len).ok()
    }

    /// Returns the bytes that may be passed on.
    fn forwardable(&self) -> &[u8] {
        let Some(Delivery { frame, .. }) = self.deliveries.get(self.forwarded) else {
            return &[];
        };
        let held_back = usize::from(!self.is_complete);
        let limit = self.frame_len(frame).map_or(0, |len| len - held_back);
        &frame[..frame.len().min(limit)]
    }
}

impl Relay {
    pub(super) fn new(index: u32, chunk_len: u32, digest: Option<ChunkName>) -> Arc<Self> {
        let state = watch::Sender::new(State {
            index,
            chunk_len,
            deliveries: Vec::new(),
            forwarded: 0,
            is_complete: false,
        });
        Arc::new(Self { digest, state })
    }

    /// Returns the place for the data of one more source.
    pub(super) fn add_sink(self: &Arc<Self>) -> Sink {
        let mut position = 0;
        self.state.send_modify(|state| {
            position = state.deliveries.len();
            state.deliveries.push(Delivery::default());
        });
        Sink {
            relay: Arc::clone(self),
            position,
        }
    }

    /// Passes on the rest of the chunk, which has been fetched. If no source has delivered it as a frame that others
    /// can decode, as with a block delta or a full download, it is passed on as a plain one.
    pub(crate) fn complete(&self, chunk: &[u8]) {
        self.state.send_modify(|state| {
            let forwarded = state.deliveries.get(state.forwarded);
            if forwarded.is_none_or(|it| state.frame_len(&it.frame) != Some(it.frame.len())) {
                let header = batch::plain_frame_header(state.index, state.chunk_len);
                state.forwarded = state.deliveries.len();
                state.deliveries.push(Delivery {
                    frame: [&header[..], chunk].concat(),
                    response: None,
                });
            }
            state.is_complete = true;
        });
    }

    pub(crate) fn follow(&self) -> Follower {
        Follower {
            state: self.state.subscribe(),
            position: 0,
            sent: 0,
        }
    }
}

/// Where one source of a chunk puts its data. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Sink {
    relay: Arc<Relay>,
    position: usize,
}

impl Sink {
    /// Takes all bytes of the frame that have arrived so far. Frames that only this edge can use are ignored.
    pub(crate) fn update(&self, frame: &[u8]) {
        if batch::is_self_contained(frame) {
            self.relay.state.send_modify(|state| {
                let len = state.frame_len(frame).unwrap_or(0);
                let known = &mut state.deliveries[self.position].frame;
                known.reserve_exact(len.saturating_sub(known.len()));
                known.extend_from_slice(frame.get(known.len()..).unwrap_or_default());
            });
        }
    }

    pub(super) fn record_response(&self, availability: Availability) {
        self.relay.state.send_if_modified(|state| {
            state.deliveries[self.position].response = Some((availability, Instant::now()));
            false
        });
    }

    /// Passes this source's data on from now on. Followers that have received different bytes must start again.
    pub(super) fn forward(&self) {
        self.relay.state.send_if_modified(|state| {
            let is_changed = !state.is_complete && state.forwarded != self.position;
            if is_changed {
                state.forwarded = self.position;
            }
            is_changed
        });
    }

    pub(super) fn progress(&self) -> Progress {
        let state = self.relay.state.borrow();
        let Delivery { frame, response } = &state.deliveries[self.position];
        let len = state.frame_len(frame).unwrap_or(state.chunk_len as usize);
        Progress {
            received: frame.len(),
            remaining: len.saturating_sub(frame.len()),
            response: response.map(|(availability, _)| availability),
            responded_at: response.map(|(_, at)| at),
        }
    }

    /// Returns when this source has delivered clearly more than `other`.
    pub(super) async fn wait_until_ahead_of(self, other: Self) {
        let mut state = self.relay.state.subscribe();
        let ahead = state.wait_for(|state| {
            let received = |position: usize| state.deliveries[position].frame.len();
            received(self.position) >= received(other.position) + CLEAR_LEAD_BYTES
        });
        // This sink keeps the relay, so the wait cannot fail.
        drop(ahead.await);
    }
}

/// Reads a chunk's frame while it arrives. It does not keep the fetch running.
pub(crate) struct Follower {
    state: watch::Receiver<State>,
    /// The delivery from which `sent` bytes have been read.
    position: usize,
    sent: usize,
}

impl Follower {
    /// Returns true if the chunk is complete, or clearly more than `bytes` of it have arrived.
    pub(super) fn is_ahead_of(&self, bytes: usize) -> bool {
        let state = self.state.borrow();
        state.is_complete || state.forwardable().len() >= bytes.saturating_add(CLEAR_LEAD_BYTES)
    }

    /// Returns at most `max_bytes` further bytes. Returns `None` at the end of the frame, and before that if the fetch
    /// has failed, or has changed to a source whose bytes differ from those already read.
    pub(super) async fn next_piece(&mut self, max_bytes: usize) -> Option<Bytes> {
        loop {
            {
                let state = self.state.borrow_and_update();
                let frame = state.forwardable();

                // Sources nearly always send the same frame, so the rest of the chain need not start again.
                if self.position != state.forwarded {
                    let common = ..self.sent.min(frame.len());
                    if frame[common] != state.deliveries[self.position].frame[common] {
                        return None;
                    }
                    if frame.len() > self.sent {
                        self.position = state.forwarded;
                    }
                }

                let unsent = frame.get(self.sent..).unwrap_or_default();
                if !unsent.is_empty() {
                    let piece = Bytes::copy_from_slice(&unsent[..unsent.len().min(max_bytes)]);
                    self.sent += piece.len();
                    return Some(piece);
                }
                if state.is_complete {
                    return None;
                }
            }
            self.state.changed().await.ok()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const CHUNK: &[u8] = b"0123456789";

    fn frame() -> Vec<u8> {
        [&batch::plain_frame_header(3, 10)[..], CHUNK].concat()
    }

    /// Returns what the follower can read without waiting, and whether it has then reached its end.
    fn read(follower: &mut Follower) -> (Vec<u8>, bool) {
        let mut bytes = Vec::new();
        loop {
            match follower.next_piece(4).now_or_never() {
                Some(Some(piece)) => bytes.extend(piece),
                end => return (bytes, end.is_some()),
            }
        }
    }

    #[test]
    fn last_byte_waits_for_the_end_of_the_fetch() {
        let relay = Relay::new(3, 10, None);
        let (sink, mut follower) = (relay.add_sink(), relay.follow());
        sink.update(&frame()[..12]);
        assert_eq!(read(&mut follower), (frame()[..12].to_vec(), false));
        sink.update(&frame());
        assert_eq!(read(&mut follower), (frame()[12..18].to_vec(), false));
        relay.complete(CHUNK);
        drop((sink, relay));
        assert_eq!(read(&mut follower), (b"9".to_vec(), true));
    }

    #[test]
    fn follower_continues_with_source_that_sends_the_same_bytes() {
        let relay = Relay::new(3, 10, None);
        let mut follower = relay.follow();
        relay.add_sink().update(&frame()[..12]);
        read(&mut follower);

        let second = relay.add_sink();
        second.forward();
        second.update(&frame()[..11]);
        assert_eq!(read(&mut follower), (Vec::new(), false));
        second.update(&frame());
        relay.complete(CHUNK);
        assert_eq!(read(&mut follower), (frame()[12..].to_vec(), true));
    }

    #[test]
    fn follower_that_has_read_other_bytes_starts_again() {
        let relay = Relay::new(3, 10, None);
        let (mut early, mut late) = (relay.follow(), relay.follow());
        relay.add_sink().update(&[&frame()[..11], b"x"].concat());
        read(&mut early);

        // This source delivers the chunk without a frame.
        relay.add_sink().forward();
        relay.complete(CHUNK);
        assert_eq!(read(&mut early), (Vec::new(), true));
        assert_eq!(read(&mut late), (frame(), true));
    }

    #[test]
    fn follower_starts_again_at_the_first_byte_that_differs() {
        let relay = Relay::new(3, 10, None);
        let mut follower = relay.follow();
        let wrong = [&frame()[..11], b"xxxx"].concat();
        relay.add_sink().update(&wrong);
        read(&mut follower);

        let second = relay.add_sink();
        second.forward();
        second.update(&frame()[..12]);
        assert_eq!(read(&mut follower), (Vec::new(), true));
    }

    #[test]
    fn failed_fetch_never_completes_a_frame() {
        let relay = Relay::new(3, 10, None);
        let mut follower = relay.follow();
        relay.add_sink().update(&frame());
        drop(relay);
        assert_eq!(read(&mut follower), (frame()[..18].to_vec(), true));
    }
}
