//! Holds the part of a chunk that has arrived, so that other hosts can be sent it before the rest is there.
//!
//! What is passed on is the chunk's frame, so a compressed chunk stays compressed. Its last byte is held back until the
//! fetch has succeeded. A host that receives a complete frame with wrong data therefore knows that its sender is at
//! fault, and not an earlier host in the chain.

use std::{
    collections::HashMap,
    hash::Hash,
    ops::Deref,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use futures_util::{Stream, stream};
use glimpse_cache::ChunkName;
use glimpse_protocol::batch;
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::CLEAR_LEAD_BYTES;

/// The chunks that this host is fetching. `K` identifies a chunk.
pub struct Relays<K>(Mutex<HashMap<K, Weak<Relay>>>);

impl<K> Default for Relays<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash> Relays<K> {
    /// Returns the relay of a chunk that this host is about to fetch. It exists until its last holder drops it.
    pub fn open(&self, key: K, new: impl FnOnce() -> Arc<Relay>) -> Arc<Relay> {
        let mut relays = self.0.lock();
        if let Some(relay) = relays.get(&key).and_then(Weak::upgrade) {
            return relay;
        }
        relays.retain(|_, relay| relay.strong_count() > 0);
        let relay = new();
        relays.insert(key, Arc::downgrade(&relay));
        relay
    }

    /// Returns a follower of the chunk if this host is fetching it. A caller's permission may be for one `digest` only,
    /// so the chunk must have that.
    pub fn follow(&self, key: &K, digest: Option<ChunkName>) -> Option<Follower> {
        let relay = self.0.lock().get(key)?.upgrade()?;
        (digest.is_none() || digest == relay.digest).then(|| relay.follow())
    }
}

/// One chunk that is being fetched, possibly from several sources at once.
pub struct Relay {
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
    /// True if the frame must never be completed.
    is_withheld: bool,
}

#[derive(Default)]
struct Delivery {
    frame: Frame,
    /// What the source has responded, and when.
    response: Option<(Availability, Instant)>,
}

/// The bytes of a frame that have arrived.
#[derive(Default)]
struct Frame {
    growing: Vec<u8>,
    /// Takes the place of `growing` once all bytes are there, so that they can be shared without a copy.
    whole: Option<Bytes>,
}

impl Deref for Frame {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.whole.as_deref().unwrap_or(&self.growing)
    }
}

/// Whether a source had the whole chunk when it responded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Availability {
    /// It had the chunk.
    Stored,
    /// It was still fetching the chunk.
    Arriving,
}

impl Availability {
    /// Returns the value of the response header [`RELAY`](crate::RELAY).
    pub fn header_value(self) -> HeaderValue {
        HeaderValue::from_static(match self {
            Self::Stored => "stored",
            Self::Arriving => "arriving",
        })
    }

    /// Reads that header. Returns `None` if the response has no chunk.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let is_stored = headers.get(crate::RELAY)? == Self::Stored.header_value();
        Some(if is_stored {
            Self::Stored
        } else {
            Self::Arriving
        })
    }
}

/// How far one source has got.
#[derive(Clone, Copy)]
pub struct Progress {
    /// The bytes of the frame that have arrived.
    pub received: usize,
    pub(crate) remaining: usize,
    /// `None` until the source has responded.
    pub response: Option<Availability>,
    pub(crate) responded_at: Option<Instant>,
}

impl State {
    /// Returns the length of the frame that `bytes` begin, once its header is there.
    fn frame_len(&self, bytes: &[u8]) -> Option<usize> {
        batch::frame_len(bytes, self.index, self.chunk_len).ok()
    }

    /// Adds uncompressed bytes of the chunk to the delivery at `position`, which thereby becomes a plain frame.
    fn append_plain(&mut self, position: usize, piece: &[u8]) {
        let frame = &mut self.deliveries[position].frame.growing;
        let len = batch::HEADER_BYTES + self.chunk_len as usize;
        if frame.is_empty() {
            frame.reserve_exact(len);
            frame.extend_from_slice(&batch::plain_frame_header(self.index, self.chunk_len));
        }
        frame.extend_from_slice(&piece[..piece.len().min(len - frame.len())]);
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
    /// Creates the relay of the chunk at `index`.
    pub fn new(index: u32, chunk_len: u32, digest: Option<ChunkName>) -> Arc<Self> {
        let state = watch::Sender::new(State {
            index,
            chunk_len,
            deliveries: Vec::new(),
            forwarded: 0,
            is_complete: false,
            is_withheld: false,
        });
        Arc::new(Self { digest, state })
    }

    /// Returns the place for the data of one more source.
    pub(crate) fn add_sink(self: &Arc<Self>) -> Sink {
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
    pub fn complete(&self, pieces: &[Bytes]) {
        if self.state.borrow().is_withheld {
            return;
        }
        self.state.send_modify(|state| {
            let forwarded = state.deliveries.get(state.forwarded);
            if forwarded.is_none_or(|forwarded| {
                state.frame_len(&forwarded.frame) != Some(forwarded.frame.len())
            }) {
                state.forwarded = state.deliveries.len();
                state.deliveries.push(Delivery::default());
                for piece in pieces {
                    state.append_plain(state.forwarded, piece);
                }
            }
            state.is_complete = true;
        });
    }

    /// Makes [`Self::complete`] do nothing, so that the followers must ask again.
    pub fn withhold(&self) {
        self.state.send_modify(|state| state.is_withheld = true);
    }

    /// Returns true if the frame is being passed on.
    pub fn has_followers(&self) -> bool {
        self.state.receiver_count() > 0
    }

    /// Returns a reader of the frame from its start.
    pub fn follow(&self) -> Follower {
        Follower {
            state: self.state.subscribe(),
            position: 0,
            sent: 0,
        }
    }
}

/// Where one source of a chunk puts its data. Cheap to clone.
#[derive(Clone)]
pub struct Sink {
    relay: Arc<Relay>,
    position: usize,
}

impl Sink {
    /// Takes the header of a frame. Returns false, and wants no more of it, if only this host can use the frame or if the
    /// source has delivered bytes before.
    pub fn begin_frame(&self, header: &[u8]) -> bool {
        self.relay.state.send_if_modified(|state| {
            let len = state.frame_len(header).unwrap_or(0);
            let frame = &mut state.deliveries[self.position].frame;
            let is_accepted = frame.is_empty() && batch::is_self_contained(header);
            if is_accepted {
                frame.growing.reserve_exact(len);
                frame.growing.extend_from_slice(header);
            }
            is_accepted
        })
    }

    /// Takes the next bytes of the frame.
    pub fn append(&self, piece: &[u8]) {
        self.relay.state.send_modify(|state| {
            let frame = &mut state.deliveries[self.position].frame;
            frame.growing.extend_from_slice(piece);
        });
    }

    /// Returns the frame, all of which must have arrived.
    pub fn finish_frame(&self) -> Bytes {
        let mut whole = Bytes::new();
        self.relay.state.send_if_modified(|state| {
            let frame = &mut state.deliveries[self.position].frame;
            whole = std::mem::take(&mut frame.growing).into();
            frame.whole = Some(whole.clone());
            false
        });
        whole
    }

    /// Takes all bytes of the frame that have arrived so far.
    #[cfg(test)]
    pub(crate) fn update(&self, frame: &[u8]) {
        match self.progress().received {
            0 => _ = self.begin_frame(frame),
            received => self.append(&frame[received..]),
        }
    }

    /// Takes the next bytes from a source that sends the chunk itself, not a frame.
    pub fn append_plain(&self, piece: &[u8]) {
        let append = |state: &mut State| state.append_plain(self.position, piece);
        self.relay.state.send_modify(append);
    }

    /// Notes that the source has responded.
    pub fn record_response(&self, availability: Availability) {
        self.relay.state.send_if_modified(|state| {
            state.deliveries[self.position].response = Some((availability, Instant::now()));
            false
        });
    }

    /// Passes this source's data on from now on. Followers that have received different bytes must start again.
    pub(crate) fn forward(&self) {
        self.relay.state.send_if_modified(|state| {
            let is_changed = !state.is_complete && state.forwarded != self.position;
            if is_changed {
                state.forwarded = self.position;
            }
            is_changed
        });
    }

    /// Returns how far the source has got.
    pub fn progress(&self) -> Progress {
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
    pub(crate) async fn wait_until_ahead_of(self, other: Self) {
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
pub struct Follower {
    state: watch::Receiver<State>,
    /// The delivery from which `sent` bytes have been read.
    position: usize,
    sent: usize,
}

impl Follower {
    /// Returns true if the chunk is complete, or clearly more than `bytes` of it have arrived.
    pub fn is_ahead_of(&self, bytes: usize) -> bool {
        let state = self.state.borrow();
        state.is_complete || state.forwardable().len() >= bytes.saturating_add(CLEAR_LEAD_BYTES)
    }

    /// Returns the rest of the frame in pieces of at most `max_bytes`, which end early if the fetch fails.
    pub fn into_stream(self, max_bytes: usize) -> impl Stream<Item = Bytes> {
        stream::unfold(self, move |mut follower| async move {
            Some((follower.next_piece(max_bytes).await?, follower))
        })
    }

    /// Returns at most `max_bytes` further bytes. Returns `None` at the end of the frame, and before that if the fetch
    /// has failed, or has changed to a source whose bytes differ from those already read.
    pub(crate) async fn next_piece(&mut self, max_bytes: usize) -> Option<Bytes> {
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
                    let piece = &unsent[..unsent.len().min(max_bytes)];
                    let piece = match &state.deliveries[state.forwarded].frame.whole {
                        Some(whole) => whole.slice_ref(piece),
                        None => Bytes::copy_from_slice(piece),
                    };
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
        relay.complete(&[Bytes::from_static(CHUNK)]);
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
        relay.complete(&[Bytes::from_static(CHUNK)]);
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
        relay.complete(&[Bytes::from_static(CHUNK)]);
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
    fn plain_pieces_form_a_frame_without_excess_bytes() {
        let relay = Relay::new(3, 10, None);
        let (sink, mut follower) = (relay.add_sink(), relay.follow());
        sink.append_plain(b"012");
        assert_eq!(read(&mut follower), (frame()[..12].to_vec(), false));
        sink.append_plain(b"3456789abc");
        relay.complete(&[Bytes::from_static(CHUNK)]);
        assert_eq!(read(&mut follower), (frame()[12..].to_vec(), true));
    }

    #[test]
    fn withheld_frame_ends_early() {
        let relay = Relay::new(3, 10, None);
        let mut follower = relay.follow();
        relay.add_sink().update(&frame());
        relay.withhold();
        relay.complete(&[Bytes::from_static(CHUNK)]);
        drop(relay);
        assert_eq!(read(&mut follower), (frame()[..18].to_vec(), true));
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
