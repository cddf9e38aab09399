//! Streams a byte range of an image as an HTTP response body, chunk by chunk.
//!
//! The bytes are slices of the cache's memory map and are not copied here, except as `local_files` explains. While one
//! chunk is written to the socket, a bounded number of later chunks are prefetched. If a chunk cannot be fetched or
//! verified, the body ends with an error, which aborts the connection so that the client sees a failed transfer.

mod accounting;
pub(crate) mod local_files;
pub mod locations;
pub mod open;
pub(crate) mod outages;
pub(crate) mod peer_manifests;
pub(crate) mod ranges;
pub mod raw;
pub(crate) mod read_ahead;
mod reader;
pub mod recents;
mod reported;
pub(crate) mod runs;
pub mod sequential;
pub mod source;
pub(crate) mod store_read;
mod streams;
pub mod trusted;

use std::{
    collections::VecDeque,
    ops::Range,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
    time::Instant,
};

use bytes::Bytes;
use glimpse_cache::{
    Cache, Cause, ChunkRef, Error, Found, LocalFile, Turn, chunk_index, chunk_offset,
    overlapping_chunks,
};
use glimpse_http::slots::Slot;
use glimpse_protocol::chunk_use::ChunkUse;
use http_body::{Body, Frame, SizeHint};
use tokio_util::task::AbortOnDropHandle;

pub use self::{reader::ImageReader, streams::ChunkStream};
use crate::{
    download::{locations::Locations, sequential::SequentialStream},
    manifests::pass_progress::ChunkDigests,
    plane::DataPlane,
};

/// Size of the first write after a cache miss. It is small so that every client waiting for the chunk gets data early.
const FIRST_WRITE_BYTES: usize = 64 << 10;

/// The first read-ahead window for chunks that may come from peers. On a full link each takes about a second, during
/// which this node's own link is idle, so doubling the window from one would take too long.
const PEER_WINDOW: usize = 4;

/// The multiple of `cache.read_ahead` that applies to chunks from peers. On a full link some take several times as long
/// as the others, and the fetches behind such a chunk must go on meanwhile.
const PEER_WINDOW_FACTOR: usize = 2;

/// The multiple for a file that is served in place. Its chunks take no cache slots, and a fast disk needs many reads in
/// its queue.
const IN_PLACE_WINDOW_FACTOR: usize = 4;

type ChunkFuture = Pin<Box<dyn Future<Output = Result<Found, Error>> + Send>>;

enum QueuedChunk {
    Fetching(ChunkFuture, Turn),
    Ready(Bytes),
    /// The prefetch failed. The chunk is requested again when it is needed, because the cause (such as a cache with no
    /// free slot) may be gone by then.
    Failed,
}

/// A response body for a byte range of an image. It counts against the limit on concurrent downloads until dropped.
pub struct ChunkBody {
    reader: ImageReader<ChunkDigests>,
    /// The image's file, if it is served in place.
    file: Option<Arc<LocalFile>>,
    /// Whether any bytes have come from `file`, and not from the cache.
    has_read_file: bool,
    chunks: Arc<ChunkUse>,
    /// The bytes still to be sent.
    range: Range<u64>,
    /// Index of the next chunk to add to `queue`.
    next: u32,
    /// Index one past the last chunk of the range.
    end: u32,
    /// The chunks requested so far, beginning with the one at the start of `range`.
    queue: VecDeque<QueuedChunk>,
    /// The read-ahead state, which decides how many chunks to prefetch. It is created lazily, so a download without
    /// misses needs none.
    sequential_stream: OnceLock<Arc<SequentialStream>>,
    /// Whether the client is reading consecutive ranges, in which case prefetching continues past the end of this
    /// range.
    is_sequential: bool,
    /// Index of the last chunk that the client had to wait for.
    waited_for: Option<u32>,
    /// Whether the cache had no slot for the last fetched chunk. Prefetching is suspended while this is set.
    cache_full: bool,
    /// Whether the first chunk has arrived and the response has started.
    response_started: bool,
    /// Whether the next frame may be only the start of its chunk ([`FIRST_WRITE_BYTES`]).
    may_split_chunk: bool,
    /// Whether the next poll yields once to let other tasks run.
    should_yield: bool,
    failed: bool,
    _permit: Slot,
}

impl ChunkBody {
    /// Creates a body for `range`, which must be within the image. Nothing is fetched yet.
    pub fn from_plane(
        plane: Arc<DataPlane>,
        digests: ChunkDigests,
        locations: Arc<Locations>,
        chunks: Arc<ChunkUse>,
        range: Range<u64>,
        slot: Slot,
    ) -> Self {
        let Range { start: next, end } = overlapping_chunks(&range);
        accounting::record_bytes_left(&plane, &(0..0), &range);
        Self {
            reader: ImageReader {
                plane,
                digests,
                locations,
            },
            file: None,
            has_read_file: false,
            chunks,
            range,
            next,
            end,
            queue: VecDeque::new(),
            sequential_stream: OnceLock::new(),
            is_sequential: false,
            waited_for: None,
            cache_full: false,
            response_started: false,
            may_split_chunk: true,
            should_yield: false,
            failed: false,
            _permit: slot,
        }
    }

    /// Marks this body as a range request, so that read-ahead carries over between a client's consecutive ranges.
    pub(crate) fn of_part(mut self) -> Self {
        let found = accounting::find_read_ahead_state(&self.reader, &self.range);
        if let Some((stream, is_sequential)) = found {
            (self.sequential_stream, self.is_sequential) = (stream.into(), is_sequential);
        }
        self
    }

    /// Continues with another range of the image. The previous range must have been sent completely.
    pub(crate) fn go_to(&mut self, range: Range<u64>) {
        let chunks = overlapping_chunks(&range);
        (self.next, self.end) = (chunks.start, chunks.end);
        accounting::record_bytes_left(&self.reader.plane, &self.range, &range);
        (self.range, self.is_sequential) = (range, false);
    }

    /// Waits for the first chunk, so that an immediate failure can still be reported with an HTTP status.
    pub async fn first(&mut self) -> Result<(), Error> {
        if !self.range.is_empty() {
            accounting::record_range_request(&self.chunks, self.sequential_stream.get());
            std::future::poll_fn(|cx| self.poll_next_chunk_and_prefetch(cx))
                .await
                .inspect_err(|error| self.fail_download(error))?;
        }
        self.response_started = true;
        accounting::record_download_start(&self.reader.plane);
        Ok(())
    }

    /// Polls until the chunk at the start of the range is ready at the front of the queue, and drives the prefetches
    /// meanwhile.
    fn poll_next_chunk_and_prefetch(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        match self.queue.front() {
            Some(QueuedChunk::Fetching(..) | QueuedChunk::Ready(_)) => {}
            Some(QueuedChunk::Failed) => self.retry_next_chunk(),
            None if self.next < self.end => {
                self.queue
                    .push_back(self.request_chunk(self.next, Turn::Due));
                self.next += 1;
            }
            None => return Poll::Ready(Err(Error::BadManifest)),
        }

        let ahead = matches!(
            self.queue.front(),
            Some(QueuedChunk::Fetching(_, Turn::Ahead))
        );
        let mut result = self.poll_needed_chunk(cx);
        // The fetch began as a prefetch. Retry it once, as for a prefetch that failed before its chunk was needed.
        if ahead && matches!(result, Poll::Ready(Err(_))) {
            self.retry_next_chunk();
            result = self.poll_needed_chunk(cx);
        }

        for chunk in self.queue.iter_mut().skip(1) {
            poll_prefetch(chunk, cx, &mut self.cache_full);
        }

        // Unless chunks may come from peers, prefetching waits for the first one, which then reaches the client sooner.
        let mut may_prefetch = self.response_started;
        let due = Some(chunk_index(self.range.start));
        if result.is_pending() && self.waited_for != due {
            self.waited_for = due;
            let follows_peers = self.next < self.end && self.reader.follows_peers();
            may_prefetch |= follows_peers;
            let (min_chunks, factor) = match &self.file {
                Some(_) if !self.is_sequential => (1, IN_PLACE_WINDOW_FACTOR),
                None if follows_peers => (PEER_WINDOW, PEER_WINDOW_FACTOR),
                Some(_) | None => (1, 1),
            };
            let read_ahead = self.reader.plane.config.cache.read_ahead;
            let max_chunks = read_ahead.saturating_mul(factor);
            self.sequential_stream().grow_within(min_chunks, max_chunks);
        }

        let ahead = self
            .sequential_stream
            .get()
            .map_or(0, |stream| stream.window_size());
        while may_prefetch && !self.cache_full && self.next < self.end && self.queue.len() <= ahead
        {
            let mut chunk = self.request_chunk(self.next, Turn::Ahead);
            self.next += 1;
            poll_prefetch(&mut chunk, cx, &mut self.cache_full);
            self.queue.push_back(chunk);
        }
        if self.response_started && !self.cache_full && self.is_sequential && self.next == self.end
        {
            self.prefetch_past_range(ahead);
        }
        result
    }

    /// Uses what is left of the read-ahead window to prefetch chunks after the end of the range.
    fn prefetch_past_range(&self, ahead: usize) {
        let left = (ahead + 1).saturating_sub(self.queue.len());
        if let ChunkDigests::Known(known) = &self.reader.digests {
            self.reader
                .read_ahead(self.sequential_stream(), known, self.end, left);
        }
    }

    fn sequential_stream(&self) -> &Arc<SequentialStream> {
        self.sequential_stream.get_or_init(Arc::default)
    }

    /// Retries the chunk at the front of the queue.
    fn retry_next_chunk(&mut self) {
        let again = self.request_chunk(chunk_index(self.range.start), Turn::Due);
        self.queue.pop_front();
        self.queue.push_front(again);
    }

    fn poll_needed_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        match self.queue.front_mut() {
            Some(front) => poll_chunk(front, cx, &mut self.cache_full),
            None => Poll::Pending,
        }
    }

    fn request_chunk(&self, index: u32, turn: Turn) -> QueuedChunk {
        let len = self.reader.digests.chunk_len(index);
        // Fast path: a cache hit needs neither a `ChunkSource` nor a future.
        if let ChunkDigests::Known(known) = &self.reader.digests
            && let Some(bytes) = accounting::read_cached_chunk(
                &self.reader.plane,
                known,
                self.file.as_ref(),
                index,
                &self.chunks,
            )
        {
            return QueuedChunk::Ready(bytes);
        }

        self.chunks.record_miss();
        let offset = chunk_offset(index);
        let reader = self.reader.clone();
        let file = self.file.clone().filter(|file| !file.is_stale());
        let chunks = Arc::clone(&self.chunks);
        let stream = Arc::clone(self.sequential_stream());
        let began = Instant::now();
        let run_end = self.multi_chunk_read_end(index).unwrap_or(offset);
        self.request_next_run(index, run_end);

        let fetch = async move {
            let chunk = reader.digests.chunk(index).await;
            let (found, from) = match chunk.map_err(|error| Error::Source(error.to_string()))? {
                ChunkRef::Zero => {
                    let found = Found {
                        bytes: Cache::zeros(len as usize),
                        cause: Cause::Hit,
                        pooled: true,
                    };
                    (found, None)
                }
                ChunkRef::Data(name) => {
                    if let Some(file) = &file
                        && let Some(verified) =
                            reader.verify_chunk_in_local_file(file, name, index).await
                    {
                        verified
                    } else {
                        let source = Arc::new(
                            reader
                                .chunk_source(name, index)
                                .with_multi_chunk_end(run_end),
                        );
                        let cache = &reader.plane.cache;
                        let fill = cache.chunk(name, len, Arc::clone(&source), turn);
                        (fill.await?, source.supplier_name())
                    }
                }
            };
            // Over busy links, some chunks take many times the average. Without a fetch time, the window never shrinks.
            if found.cause > Cause::Shared && !reader.follows_peers() {
                stream.record_fetch_time(began.elapsed());
            }
            chunks.record_miss_cause(index, found.cause, from);
            Ok(found)
        };

        let fetch: ChunkFuture = match turn {
            Turn::Due if self.file.is_none() => Box::pin(fetch),
            // Other clients may wait for a verification in place, so it must continue if this client stalls.
            Turn::Due | Turn::Ahead => Box::pin(spawn_prefetch(fetch)),
        };
        QueuedChunk::Fetching(fetch, turn)
    }

    /// Returns the end offset of the consecutive chunks after `index` that this node must also read from the store, so
    /// that one request can cover them all. Faster clients get longer spans. Returns `None` if no such chunks are known
    /// or the store does not benefit from long ranges.
    fn multi_chunk_read_end(&self, index: u32) -> Option<u64> {
        let run_limit = (index + 1).checked_next_multiple_of(runs::MAX_RUN_CHUNKS)?;
        let for_speed = 4 * self.sequential_stream().window_size().saturating_sub(1);
        self.missing_chunks_end(index, for_speed.min((run_limit - index - 1) as usize))
    }

    /// Sends the following store request early, if the chunk at `index` begins one of full length that ends at `run_end`.
    fn request_next_run(&self, index: u32, run_end: u64) {
        if run_end == chunk_offset(index) + runs::MAX_RUN_BYTES
            && let Some(first) = self.reader.locations.iter().next()
            && runs::allows_early_requests(&self.reader.plane.config, first)
            && let Some(end) = self.missing_chunks_end(index, 2 * runs::MAX_RUN_CHUNKS as usize - 1)
        {
            let runs = &self.reader.plane.data.runs;
            runs.request_early(&first.store, &first.url, run_end..end);
        }
    }

    /// Returns the end offset of at most `max_chunks` consecutive chunks after `index` that this node must read from a
    /// store that benefits from long ranges.
    fn missing_chunks_end(&self, index: u32, max_chunks: usize) -> Option<u64> {
        let first = self.reader.locations.iter().next()?;
        let (ChunkDigests::Known(known), true) =
            (&self.reader.digests, first.store.capabilities().long_ranges)
        else {
            return None;
        };
        let DataPlane { cache, cluster, .. } = &*self.reader.plane;
        // Which chunks this node reads is then decided only when each is fetched.
        if self.reader.follows_peers() {
            return None;
        }

        let mut seen = vec![known.manifest.chunk(index)];
        let is_to_read = |next: &u32| match known.manifest.chunk(*next) {
            chunk @ ChunkRef::Data(name) if !seen.contains(&chunk) => {
                seen.push(chunk);
                let is_own = cluster
                    .as_ref()
                    .is_none_or(|cluster| cluster.owners(&name.0).is_empty());
                is_own && !cache.is_cached_or_filling(name)
            }
            ChunkRef::Data(_) | ChunkRef::Zero => false,
        };
        let last = (index + 1..self.end)
            .take(max_chunks)
            .take_while(is_to_read)
            .last()?;
        Some(chunk_offset(last) + u64::from(self.reader.digests.chunk_len(last)))
    }

    /// Removes the front chunk, which must be ready, and returns the part of it that is within the range.
    fn take_next_body_bytes(&mut self) -> Result<Bytes, Error> {
        let Some(QueuedChunk::Ready(chunk)) = self.queue.pop_front() else {
            return Err(Error::BadManifest);
        };
        let index = chunk_index(self.range.start);
        let is_first_after_miss = self.may_split_chunk && self.waited_for.is_some();
        let is_in_file = self.file.as_ref().is_some_and(|file| file.contains(&chunk));
        self.has_read_file |= is_in_file;
        let is_copied =
            is_in_file && self.range.end - self.range.start <= local_files::COPIED_END_BYTES;
        let whole = (is_first_after_miss || is_copied).then(|| chunk.clone());
        let len = self.reader.digests.chunk_len(index);
        let mut part = accounting::trim_chunk_to_range(chunk, index, len, &self.range)?;

        // After a miss, many clients may be waiting for this chunk. Send a small piece and yield, so that each gets its
        // first bytes early.
        let limit = if is_first_after_miss {
            FIRST_WRITE_BYTES
        } else {
            local_files::MAX_COPY_BYTES
        };
        if let Some(whole) = whole
            && part.len() > limit
        {
            part.truncate(limit);
            self.queue.push_front(QueuedChunk::Ready(whole));
            self.should_yield = is_first_after_miss;
        }

        if let Some(file) = self.file.as_ref().filter(|_| is_copied) {
            let cache = &self.reader.plane.cache;
            part = cache
                .copy_from_local_file(file, &part)
                .map_err(|error| Error::Source(format!("cannot read the image's file: {error}")))?;
        }
        // A write also changes verified chunks that are still in the queue or the socket, so the transfer must fail.
        if let Some(file) = &self.file
            && self.has_read_file
            && (self.next == self.end || !file.was_recently_unchanged())
            && file.was_modified_since_open()
        {
            return Err(Error::Source(
                "the image's file changed during the download".into(),
            ));
        }

        self.may_split_chunk = false;
        let left = self.range.start + part.len() as u64..self.range.end;
        accounting::record_bytes_left(&self.reader.plane, &self.range, &left);
        self.range = left;
        accounting::record_bytes_sent(&self.reader.plane, self.sequential_stream.get(), part.len());
        Ok(part)
    }

    fn fail_download(&mut self, error: &Error) {
        self.failed = true;
        self.chunks.record_failure(error);
        self.queue.clear();
        let image = self.reader.locations.image();
        let offset = self.range.start;
        let throttle = &self.reader.plane.data.said;
        if self.response_started {
            self.reader.plane.data.metrics.download_broken.inc();
            if throttle.should_log(image, "broken off") {
                tracing::error!(image.id = %image, offset, %error, "download aborted");
            }
        } else if throttle.should_log(image, "not begun") {
            tracing::error!(
                image.id = %image,
                offset,
                %error,
                "download failed: cannot read its first chunk"
            );
        }
    }
}

/// Spawns a prefetch as its own task, so that it finishes and frees its memory even if the client stops reading.
/// Dropping the returned future aborts the task.
fn spawn_prefetch(
    fetch: impl Future<Output = Result<Found, Error>> + Send + 'static,
) -> impl Future<Output = Result<Found, Error>> + Send {
    let task = AbortOnDropHandle::new(glimpse_base::concurrency::spawn(
        glimpse_base::trace::propagate(fetch),
    ));
    async move {
        let ended = |_| Err(Error::Source("a read-ahead task did not finish".into()));
        task.await.unwrap_or_else(ended)
    }
}

/// Polls a prefetch, and suspends further prefetching if it fails because the cache has no room.
fn poll_prefetch(chunk: &mut QueuedChunk, cx: &mut Context<'_>, cache_full: &mut bool) {
    if let Poll::Ready(Err(Error::NoRoom)) = poll_chunk(chunk, cx, &mut false) {
        *cache_full = true;
    }
}

/// Polls a chunk's fetch. A failed chunk stays failed until it is replaced. When a fetch succeeds, `cache_full` is set
/// to whether the cache had no slot for it.
fn poll_chunk(
    chunk: &mut QueuedChunk,
    cx: &mut Context<'_>,
    cache_full: &mut bool,
) -> Poll<Result<(), Error>> {
    let QueuedChunk::Fetching(fetch, _) = chunk else {
        return Poll::Ready(Ok(()));
    };
    fetch.as_mut().poll(cx).map(|result| match result {
        Ok(found) => {
            *cache_full = !found.pooled;
            *chunk = QueuedChunk::Ready(found.bytes);
            Ok(())
        }
        Err(error) => {
            *chunk = QueuedChunk::Failed;
            Err(error)
        }
    })
}

impl Body for ChunkBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let this = self.get_mut();
        if this.failed || this.range.is_empty() {
            return Poll::Ready(None);
        }
        if std::mem::take(&mut this.should_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(stream) = this.sequential_stream.get() {
            stream.record_demand();
        }
        let ready = ready!(this.poll_next_chunk_and_prefetch(cx));
        Poll::Ready(Some(
            match ready.and_then(|()| this.take_next_body_bytes()) {
                Ok(part) => Ok(Frame::data(part)),
                Err(error) => {
                    this.fail_download(&error);
                    Err(error)
                }
            },
        ))
    }

    fn is_end_stream(&self) -> bool {
        !self.failed && self.range.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.range.end - self.range.start)
    }
}

impl Drop for ChunkBody {
    fn drop(&mut self) {
        if self.response_started && !self.failed && !self.range.is_empty() {
            accounting::record_client_disconnect(&self.reader.plane);
        }
        let reader = &self.reader;
        accounting::record_bytes_left(&reader.plane, &self.range, &(0..0));
        let manifest = reader.digests.manifest();
        accounting::record_download_end(reader, manifest, &self.chunks, self.response_started);
        if let Some(file) = &self.file
            && let ChunkDigests::Known(known) = &reader.digests
            && self.range.start == file.length()
        {
            reader.record_verified_file(file, known);
        }
    }
}
