//! Requests chunks from a Glimpse upstream, several at a time if they are read ahead.
//!
//! A chunk in a batch has its own link permit and its own shared fetch, like any other, and is passed on as soon as its
//! frame has arrived. As in Nagle's algorithm, chunks are collected only while earlier requests keep the link busy. A
//! chunk that a reader is waiting for is requested alone and at once.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_protocol::{batch, delta_base::BaseOffer, sharing};
use glimpse_sharing::relay::Sink;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::sleep};
use tokio_util::sync::CancellationToken;

use super::Reader;
use crate::{
    error::EdgeError,
    upstream::{LinkPermit, Priority, UpstreamBody},
};

/// Chunks are collected only while at least this many requests of the same read-ahead are running.
const MIN_RUNNING_REQUESTS: usize = 2;

/// How long a chunk waits at most for others to join its batch.
const MAX_COLLECT_TIME: Duration = Duration::from_millis(50);

/// The error for a frame that is malformed or holds another chunk.
pub const MISSING_CHUNK: EdgeError =
    EdgeError::InvalidResponse("it does not contain the requested chunk");

/// The frame of one chunk, as the upstream sent it.
pub(super) struct ChunkFrame {
    pub(super) bytes: Bytes,
    /// The base image that the request offered. A block delta refers to it, even if the edge has chosen another since.
    pub(super) offer: Option<Arc<BaseOffer>>,
}

/// A chunk's frame, and the link permit that the chunk came with unless it has been released.
type Reply = (Result<ChunkFrame, EdgeError>, Option<LinkPermit>);

/// One chunk of a request.
struct RequestedChunk {
    index: u32,
    permit: Option<LinkPermit>,
    sink: Option<Sink>,
    reply: oneshot::Sender<Reply>,
}

impl RequestedChunk {
    fn new(
        reader: &Reader,
        index: u32,
        permit: Option<LinkPermit>,
    ) -> (Self, oneshot::Receiver<Reply>) {
        let (reply, receiver) = oneshot::channel();
        let chunk = Self {
            index,
            permit,
            sink: reader.sink.clone(),
            reply,
        };
        (chunk, receiver)
    }

    fn send_result(self, frame: Result<ChunkFrame, EdgeError>) {
        drop(self.reply.send((frame, self.permit)));
    }
}

/// Collects the chunks of one read-ahead into batches.
#[derive(Default)]
pub(super) struct Batcher(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    collected: VecDeque<RequestedChunk>,
    running: usize,
}

impl Batcher {
    fn queue_chunk(self: &Arc<Self>, reader: &Reader, chunk: RequestedChunk) {
        let size = reader.plane.upstream.link.batch_size();
        let mut queue = self.0.lock();
        queue.collected.push_back(chunk);
        if queue.running < MIN_RUNNING_REQUESTS || queue.collected.len() >= size {
            self.flush(reader, &mut queue);
        } else if queue.collected.len() == 1 {
            let batcher = Arc::clone(self);
            let reader = reader.clone();
            glimpse_base::concurrency::spawn(glimpse_base::trace::propagate(async move {
                sleep(MAX_COLLECT_TIME).await;
                batcher.flush(&reader, &mut batcher.0.lock());
            }));
        }
    }

    /// Sends the collected chunks, if there are any, as one request.
    fn flush(self: &Arc<Self>, reader: &Reader, queue: &mut Queue) {
        let mut chunks = std::mem::take(&mut queue.collected);
        chunks.retain(|chunk| !chunk.reply.is_closed());
        if chunks.is_empty() {
            return;
        }
        queue.running += 1;
        let batcher = Arc::clone(self);
        let reader = reader.clone();
        glimpse_base::concurrency::spawn(glimpse_base::trace::propagate(async move {
            request_chunks(&reader, chunks, reader.image.delta.offer()).await;
            batcher.end_request_and_flush(&reader);
        }));
    }

    fn end_request_and_flush(self: &Arc<Self>, reader: &Reader) {
        let mut queue = self.0.lock();
        queue.running -= 1;
        if queue.running < MIN_RUNNING_REQUESTS {
            self.flush(reader, &mut queue);
        }
    }
}

impl Reader {
    /// If this is a boot's read and the chunk is queued behind others in a batch of prefetched chunks, makes its shared
    /// fetch request it again alone.
    pub(super) fn expedite_batched_chunk(&self, index: u32) {
        if self.priority == Priority::Boot
            && let Some(overtaken) = self.image.queued_in_batches.lock().get(&index)
        {
            overtaken.cancel();
        }
    }
}

/// Fetches the frame of the chunk at `index`, in a batch if the reader is a read-ahead. It may hold a block delta.
pub(super) async fn fetch_chunk_frame(
    reader: &Reader,
    index: u32,
    permit: &mut Option<LinkPermit>,
) -> Result<ChunkFrame, EdgeError> {
    let image = &reader.image;
    let Some(batcher) = &reader.batcher else {
        return fetch_chunk_frame_unbatched(reader, index, permit, image.delta.offer()).await;
    };
    let overtaken = CancellationToken::new();
    if reader.priority == Priority::Prefetch {
        image
            .queued_in_batches
            .lock()
            .insert(index, overtaken.clone());
    }
    let (chunk, reply) = RequestedChunk::new(reader, index, permit.take());
    batcher.queue_chunk(reader, chunk);
    let frame = tokio::select! {
        biased;
        frame = await_chunk_frame(reply, permit) => Some(frame),
        () = overtaken.cancelled() => None,
    };
    image.queued_in_batches.lock().remove(&index);
    if let Some(frame) = frame {
        return frame;
    }
    *permit = Some(reader.acquire_upstream_permit(Priority::Boot).await);
    let urgent = reader.with_priority(Priority::Boot);
    fetch_chunk_frame_unbatched(&urgent, index, permit, image.delta.offer()).await
}

/// Fetches the frame of the chunk at `index` with a request of its own.
pub(super) async fn fetch_chunk_frame_unbatched(
    reader: &Reader,
    index: u32,
    permit: &mut Option<LinkPermit>,
    offer: Option<Arc<BaseOffer>>,
) -> Result<ChunkFrame, EdgeError> {
    let (chunk, reply) = RequestedChunk::new(reader, index, permit.take());
    request_chunks(reader, VecDeque::from([chunk]), offer).await;
    await_chunk_frame(reply, permit).await
}

async fn await_chunk_frame(
    reply: oneshot::Receiver<Reply>,
    permit: &mut Option<LinkPermit>,
) -> Result<ChunkFrame, EdgeError> {
    let (frame, returned) = reply.await.or(Err(EdgeError::Busy))?;
    *permit = returned;
    frame
}

/// Makes one request for `chunks`, and gives each its frame or the error.
async fn request_chunks(
    reader: &Reader,
    mut chunks: VecDeque<RequestedChunk>,
    offer: Option<Arc<BaseOffer>>,
) {
    if let Err(failure) = try_request_chunks(reader, &mut chunks, offer).await {
        for chunk in chunks {
            chunk.send_result(Err(failure.clone()));
        }
    }
}

async fn try_request_chunks(
    reader: &Reader,
    chunks: &mut VecDeque<RequestedChunk>,
    offer: Option<Arc<BaseOffer>>,
) -> Result<(), EdgeError> {
    let indexes = Vec::from_iter(chunks.iter().map(|chunk| chunk.index));
    let query = chunks_query(&indexes, offer.as_deref());
    // A boot gains nothing by overtaking the chunk that arrives next.
    let unmark_queued = |index: u32| drop(reader.image.queued_in_batches.lock().remove(&index));
    if let Some(first) = indexes.first() {
        unmark_queued(*first);
    }
    let release_permits = || {
        for chunk in chunks.iter_mut() {
            chunk.permit = None;
        }
    };
    let mut body = send_chunk_request(reader, &query, release_permits).await?;

    for index in indexes {
        unmark_queued(index);
        let sink = chunks.front().and_then(|chunk| chunk.sink.clone());
        let bytes = read_frame(reader, &mut body, index, sink.as_ref(), |_| {}).await?;

        // The rate limit must apply to the last bytes too.
        if chunks.len() == 1 {
            body.expect_end().await?;
        }
        if let Some(chunk) = chunks.pop_front() {
            let offer = offer.clone();
            chunk.send_result(Ok(ChunkFrame { bytes, offer }));
        }
    }
    Ok(())
}

/// Returns the query that asks for the chunks at `indexes`.
pub(super) fn chunks_query(indexes: &[u32], offer: Option<&BaseOffer>) -> String {
    let list = Vec::from_iter(indexes.iter().map(u32::to_string)).join(",");
    match offer {
        Some(offer) => format!("at={list}&{offer}"),
        None => format!("at={list}"),
    }
}

/// Sends a request for chunks, and returns the body with their frames.
pub(super) async fn send_chunk_request(
    reader: &Reader,
    query: &str,
    release_permits: impl FnOnce(),
) -> Result<UpstreamBody, EdgeError> {
    let request = || {
        let mut request = reader.chunk_request(query);
        let group = if reader.takes_referrals {
            reader.plane.peers.group()
        } else {
            None
        };
        let announcement = group.and_then(|group| group.announcement(&reader.caller));
        request
            .headers_mut()
            .extend(announcement.map(|value| (sharing::HEADER, value)));
        request
    };
    let response = reader.send_upstream(request, release_permits);
    let (head, body) = response.await?.into_parts();
    if head.status != StatusCode::OK {
        return Err(EdgeError::UpstreamStatus(head.status));
    }
    reader.store_renewed_continuation_token(&head.headers);
    if head.headers.contains_key(sharing::BOOT_WAITING) {
        reader.plane.upstream.link.note_boot_on_other_host();
    }
    Ok(body)
}

/// Reads the next frame of a response, which must be for the chunk at `index`. While it arrives, `sink` passes it on, and
/// `on_piece` gets the length of each piece of its payload.
pub(super) async fn read_frame(
    reader: &Reader,
    body: &mut UpstreamBody,
    index: u32,
    sink: Option<&Sink>,
    on_piece: impl FnMut(usize),
) -> Result<Bytes, EdgeError> {
    let mut header = Vec::with_capacity(batch::HEADER_BYTES);
    body.read_exact(batch::HEADER_BYTES, |piece| header.extend_from_slice(piece))
        .await?;
    let len = batch::frame_len(&header, index, reader.image.chunk_len(index));
    read_rest_of_frame(body, &header, len.or(Err(MISSING_CHUNK))?, sink, on_piece).await
}

/// Works like [`read_frame`] for a frame of `len` bytes in all, whose header is known.
pub(super) async fn read_rest_of_frame(
    body: &mut UpstreamBody,
    header: &[u8],
    len: usize,
    sink: Option<&Sink>,
    mut on_piece: impl FnMut(usize),
) -> Result<Bytes, EdgeError> {
    let payload_len = len - header.len();

    // The sink's copy is then the only one.
    if let Some(sink) = sink
        && sink.begin_frame(header)
    {
        let append = |piece: &[u8]| {
            on_piece(piece.len());
            sink.append(piece);
        };
        body.read_payload(payload_len, append).await?;
        return Ok(sink.finish_frame());
    }

    let mut frame = Vec::with_capacity(len);
    frame.extend_from_slice(header);
    let append = |piece: &[u8]| {
        on_piece(piece.len());
        frame.extend_from_slice(piece);
    };
    body.read_payload(payload_len, append).await?;
    Ok(frame.into())
}
