//! Sends a chunk to another edge, from the cache or while it arrives. The caller must have checked that edge's
//! permission.
//!
//! A frame that ends early tells the receiver to ask again, and an empty body that this edge's own fetch has failed.
//! Neither closes the connection.

use std::{sync::Arc, time::Duration};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use glimpse_base::{ImageId, concurrency::rate_limit::RateLimiter};
use glimpse_cache::{CHUNK_SIZE, Cache, ChunkName, ChunkRef};
use glimpse_client::header_text;
use glimpse_protocol::batch;
use glimpse_sharing::{
    AHEAD_OF, RELAY,
    relay::{Availability, Follower},
};
use http::{HeaderValue, StatusCode, header::CONTENT_LENGTH, request::Parts};
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until},
};

use crate::{
    data::{EdgePlane, image::DataTag},
    upstream::Priority,
};

/// The most bytes that are handed to a connection at once, and about the most that wait in its socket.
pub(crate) const PIECE_BYTES: usize = 64 << 10;

/// Maximum number of chunks that are sent at once to edges that already have a source. After a failure, every later
/// edge of a chain may ask the same one, although one transfer serves them all.
const MAX_SECOND_SOURCE_SENDS: usize = 2;

/// How long prefetched chunks wait after a piece of an urgent one, and how long one of them waits in all.
const URGENT_PAUSE: Duration = Duration::from_millis(200);
const MAX_PREFETCH_WAIT: Duration = Duration::from_secs(1);

/// After an idle period, the rate limit allows a burst of this much time's worth of bytes.
const BURST: Duration = Duration::from_millis(50);

/// A chunk that another edge asks for.
pub(crate) struct ChunkRequest {
    pub(crate) id: ImageId,
    pub(crate) tag: DataTag,
    pub(crate) index: u32,
    /// `None` if the other edge does not know it.
    pub(crate) digest: Option<ChunkName>,
    pub(crate) len: u32,
    pub(crate) priority: Priority,
    ahead_of: Option<usize>,
    wants_compression: bool,
}

impl ChunkRequest {
    pub(crate) fn parse(head: &Parts) -> Option<Self> {
        let path = head.uri.path().strip_prefix("/v1/chunks/")?;
        let [id, tag, index, digest] = Vec::from_iter(path.split('/'))[..] else {
            return None;
        };
        let ahead_of = header_text(&head.headers, AHEAD_OF.as_str());
        Some(Self {
            id: id.parse().ok()?,
            tag: parse_hash(tag)?,
            index: index.parse().ok()?,
            digest: parse_hash(digest).map(ChunkName),
            len: head
                .uri
                .query()?
                .parse()
                .ok()
                .filter(|len| *len <= CHUNK_SIZE)?,
            priority: Priority::Boot.lower_if_requested(&head.headers),
            ahead_of: ahead_of.and_then(|text| text.parse().ok()),
            wants_compression: batch::wants_compression(&head.headers),
        })
    }

    /// Returns the chunk's digest or its marker for zeros, if the request or this edge knows it.
    pub(crate) fn chunk(&self, plane: &EdgePlane) -> Option<ChunkRef> {
        self.digest.map(ChunkRef::Data).or_else(|| {
            let image = plane.images.get(self.id, &self.tag);
            let image = image.filter(|image| self.index < image.chunk_count())?;
            image.known_chunk_entry(self.index)
        })
    }

    /// Returns the chunk if it is cached.
    pub(crate) async fn read_cached(&self, plane: &EdgePlane) -> Option<Bytes> {
        match self.chunk(plane)? {
            ChunkRef::Zero => Some(Cache::zeros(self.len as usize)),
            ChunkRef::Data(name) => plane.cached_chunk(name, self.len).await,
        }
    }
}

fn parse_hash(text: &str) -> Option<[u8; 32]> {
    hex::decode(text).ok()?.try_into().ok()
}

/// The limits that all of an edge's transfers to other edges share.
pub(crate) struct Sender {
    limiter: RateLimiter,
    second_source_sends: Arc<Semaphore>,
    prefetches_resume_at: Mutex<Instant>,
}

impl Default for Sender {
    fn default() -> Self {
        Self {
            limiter: RateLimiter::new(BURST),
            second_source_sends: Arc::new(Semaphore::new(MAX_SECOND_SOURCE_SENDS)),
            prefetches_resume_at: Mutex::new(Instant::now()),
        }
    }
}

impl Sender {
    /// Leaves the link to a boot, on this host or on another, by pausing the chunks that nobody waits for.
    pub(super) fn delay_prefetches(&self, pause: Duration) {
        let mut resume_at = self.prefetches_resume_at.lock();
        *resume_at = (Instant::now() + pause).max(*resume_at);
    }

    /// Waits until `bytes` of a transfer that began at `began` may be sent.
    async fn wait_for_turn(&self, bytes: usize, priority: Priority, began: Instant, rate: u64) {
        if priority.is_urgent() {
            self.delay_prefetches(URGENT_PAUSE);
        } else if priority == Priority::Prefetch {
            let resume_at = || (began + MAX_PREFETCH_WAIT).min(*self.prefetches_resume_at.lock());
            while resume_at() > Instant::now() {
                sleep_until(resume_at()).await;
            }
        }
        // Even a sleep that is already over takes up to a millisecond.
        let due = self.limiter.reserve(bytes, rate);
        if let Some(due) = due.filter(|due| *due > Instant::now()) {
            sleep_until(due).await;
        }
    }
}

/// Responds with the chunk if this edge has it or is receiving it.
pub(crate) async fn send_if_present(
    plane: &Arc<EdgePlane>,
    request: &ChunkRequest,
) -> Option<Response> {
    let sharing = &plane.sharing;
    let follower = sharing
        .relays
        .follow(&(request.tag, request.index), request.digest);

    let mut permit = None;
    if let Some(received) = request.ahead_of {
        let permits = Arc::clone(&sharing.sender.second_source_sends);
        permit = permits.try_acquire_owned().ok();
        if permit.is_none()
            || follower
                .as_ref()
                .is_some_and(|follower| !follower.is_ahead_of(received))
        {
            return Some(StatusCode::NO_CONTENT.into_response());
        }
    }
    if let Some(follower) = follower {
        return Some(send_arriving(plane, request, follower, permit));
    }

    // A chunk that has just arrived is on its way from its relay into the cache or a file.
    if let Some(digest) = request.digest
        && let Some(chunk) = plane.wait_for_fill(digest, request.len).await
    {
        return Some(send_stored(plane, request, chunk, permit).await);
    }
    let chunk = request.read_cached(plane).await?;
    Some(send_stored(plane, request, chunk, permit).await)
}

/// Responds with a chunk from the cache. `guard` lives as long as the response.
pub(crate) async fn send_stored(
    plane: &Arc<EdgePlane>,
    request: &ChunkRequest,
    chunk: Bytes,
    guard: impl Send + 'static,
) -> Response {
    // A site's own network is fast. In a group, a peer's link may be as slow as the upstream's.
    let [header, payload] = if plane.peers.is_group() && request.wants_compression {
        match plane.encoder.frame(request.index, chunk).await {
            Ok(frame) => frame,
            Err(_) => return StatusCode::SERVICE_UNAVAILABLE.into_response(),
        }
    } else {
        batch::plain_frame(request.index, chunk)
    };
    let len = HeaderValue::from(header.len() + payload.len());

    let starts = (0..payload.len()).step_by(PIECE_BYTES);
    let pieces =
        starts.map(move |start| payload.slice(start..payload.len().min(start + PIECE_BYTES)));
    let pieces = stream::iter([header].into_iter().chain(pieces));
    let mut response = paced_response(
        plane,
        request.priority,
        Availability::Stored,
        pieces.boxed(),
        guard,
    );

    // Without a length, each piece would get a line of the chunked encoding, in a TLS record and a packet of its own.
    response.headers_mut().insert(CONTENT_LENGTH, len);
    response
}

/// Responds with a chunk that this edge is fetching. `guard` lives as long as the response.
pub(crate) fn send_arriving(
    plane: &Arc<EdgePlane>,
    request: &ChunkRequest,
    follower: Follower,
    guard: impl Send + 'static,
) -> Response {
    let pieces = follower.into_stream(PIECE_BYTES);
    paced_response(
        plane,
        request.priority,
        Availability::Arriving,
        pieces.boxed(),
        guard,
    )
}

fn paced_response(
    plane: &Arc<EdgePlane>,
    priority: Priority,
    availability: Availability,
    pieces: BoxStream<'static, Bytes>,
    guard: impl Send + 'static,
) -> Response {
    let began = Instant::now();
    let state = (pieces, Arc::clone(plane), guard);
    let body = stream::unfold(state, move |(mut pieces, plane, guard)| async move {
        let piece = pieces.next().await?;
        let rate = if plane.peers.is_group() {
            plane.config.edge.sharing.rate
        } else {
            0
        };
        let sender = &plane.sharing.sender;
        sender
            .wait_for_turn(piece.len(), priority, began, rate)
            .await;
        plane.metrics.edge_to_site.inc_by(piece.len() as u64);
        Some((Ok::<_, !>(piece), (pieces, plane, guard)))
    });
    (
        [(RELAY, availability.header_value())],
        Body::from_stream(body),
    )
        .into_response()
}
