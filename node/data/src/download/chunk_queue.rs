//! The read-ahead queue of a download: the chunk that the client needs next, and a bounded number of later ones.
//!
//! The queue always has consecutive chunks. A hit is ready at once. Each miss that the client must wait for may widen
//! the window of chunks that are fetched ahead.

use std::{
    collections::VecDeque,
    ops::Range,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Instant,
};

use bytes::Bytes;
use glimpse_cache::{
    Cache, Cause, ChunkRef, Error, Found, LocalFile, Turn, chunk_offset, overlapping_chunks,
};
use glimpse_protocol::chunk_use::ChunkUse;
use tokio_util::task::AbortOnDropHandle;

use super::{accounting, reader::ImageReader, runs, sequential::SequentialStream};
use crate::{manifests::pass_progress::ChunkDigests, plane::DataPlane};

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

/// Provides the chunks of a byte range in order.
pub(super) struct ChunkQueue {
    pub(super) reader: ImageReader<ChunkDigests>,
    pub(super) usage: Arc<ChunkUse>,
    /// The image's file, if it is served in place.
    file: Option<Arc<LocalFile>>,
    /// The chunks that have been requested and not yet taken. The last one has the index before `next`.
    chunks: VecDeque<QueuedChunk>,
    /// Index of the next chunk to request.
    next: u32,
    /// Index one past the last chunk of the range.
    end: u32,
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
}

impl ChunkQueue {
    /// Creates a queue for `range`, and fetches nothing yet. If `is_part`, read-ahead carries over from the client's
    /// previous range.
    pub(super) fn new(
        reader: ImageReader<ChunkDigests>,
        range: &Range<u64>,
        is_part: bool,
        file: Option<Arc<LocalFile>>,
        usage: Arc<ChunkUse>,
    ) -> Self {
        let Range { start: next, end } = overlapping_chunks(range);
        let (sequential_stream, is_sequential) = if is_part
            && let Some((stream, is_sequential)) = accounting::find_read_ahead_state(&reader, range)
        {
            (OnceLock::from(stream), is_sequential)
        } else {
            (OnceLock::new(), false)
        };
        Self {
            reader,
            usage,
            file,
            chunks: VecDeque::new(),
            next,
            end,
            sequential_stream,
            is_sequential,
            waited_for: None,
            cache_full: false,
        }
    }

    /// Continues with another range of the image. All chunks of the previous one must have been taken.
    pub(super) fn go_to(&mut self, range: &Range<u64>) {
        let chunks = overlapping_chunks(range);
        self.next = chunks.start;
        self.end = chunks.end;
        self.is_sequential = false;
    }

    /// Returns the read-ahead state, if the download has one yet.
    pub(super) fn read_ahead_state(&self) -> Option<&Arc<SequentialStream>> {
        self.sequential_stream.get()
    }

    /// Returns true if the client has had to wait for a chunk.
    pub(super) fn has_waited(&self) -> bool {
        self.waited_for.is_some()
    }

    pub(super) fn has_requested_all(&self) -> bool {
        self.next == self.end
    }

    /// Takes the chunk at the front, for which [`Self::poll_front`] must have succeeded.
    pub(super) fn take_front(&mut self) -> Result<Bytes, Error> {
        match self.chunks.pop_front() {
            Some(QueuedChunk::Ready(chunk)) => Ok(chunk),
            Some(QueuedChunk::Fetching(..) | QueuedChunk::Failed) | None => Err(Error::BadManifest),
        }
    }

    /// Puts back the chunk that was just taken, because only its start is being sent.
    pub(super) fn put_back(&mut self, chunk: Bytes) {
        self.chunks.push_front(QueuedChunk::Ready(chunk));
    }

    /// Drops the requested chunks, and stops their fetches.
    pub(super) fn clear(&mut self) {
        self.chunks.clear();
    }

    /// Polls until the chunk at the front is ready, and drives the prefetches meanwhile.
    pub(super) fn poll_front(
        &mut self,
        cx: &mut Context<'_>,
        response_started: bool,
    ) -> Poll<Result<(), Error>> {
        match self.chunks.front() {
            Some(QueuedChunk::Fetching(..) | QueuedChunk::Ready(_)) => {}
            Some(QueuedChunk::Failed) => self.retry_next_chunk(),
            None if self.next < self.end => {
                self.chunks
                    .push_back(self.request_chunk(self.next, Turn::Due));
                self.next += 1;
            }
            None => return Poll::Ready(Err(Error::BadManifest)),
        }

        let ahead = matches!(
            self.chunks.front(),
            Some(QueuedChunk::Fetching(_, Turn::Ahead))
        );
        let mut result = self.poll_needed_chunk(cx);
        // The fetch began as a prefetch. Retry it once, as for a prefetch that failed before its chunk was needed.
        if ahead && matches!(result, Poll::Ready(Err(_))) {
            self.retry_next_chunk();
            result = self.poll_needed_chunk(cx);
        }

        for chunk in self.chunks.iter_mut().skip(1) {
            poll_prefetch(chunk, cx, &mut self.cache_full);
        }

        // Unless chunks may come from peers, prefetching waits for the first one, which then reaches the client sooner.
        let mut may_prefetch = response_started;
        let due = Some(self.front_index());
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
        while may_prefetch && !self.cache_full && self.next < self.end && self.chunks.len() <= ahead
        {
            let mut chunk = self.request_chunk(self.next, Turn::Ahead);
            self.next += 1;
            poll_prefetch(&mut chunk, cx, &mut self.cache_full);
            self.chunks.push_back(chunk);
        }
        if response_started && !self.cache_full && self.is_sequential && self.next == self.end {
            self.prefetch_past_range(ahead);
        }
        result
    }

    /// Uses what is left of the read-ahead window to prefetch chunks after the end of the range.
    fn prefetch_past_range(&self, ahead: usize) {
        let left = (ahead + 1).saturating_sub(self.chunks.len());
        if let ChunkDigests::Known(known) = &self.reader.digests {
            self.reader
                .read_ahead(self.sequential_stream(), known, self.end, left);
        }
    }

    /// Returns the index of the chunk at the front.
    fn front_index(&self) -> u32 {
        self.next - self.chunks.len() as u32
    }

    fn sequential_stream(&self) -> &Arc<SequentialStream> {
        self.sequential_stream.get_or_init(Arc::default)
    }

    /// Retries the chunk at the front of the queue.
    fn retry_next_chunk(&mut self) {
        let again = self.request_chunk(self.front_index(), Turn::Due);
        self.chunks.pop_front();
        self.chunks.push_front(again);
    }

    fn poll_needed_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        match self.chunks.front_mut() {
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
                &self.usage,
            )
        {
            return QueuedChunk::Ready(bytes);
        }

        self.usage.record_miss();
        let offset = chunk_offset(index);
        let reader = self.reader.clone();
        let file = self.file.clone().filter(|file| !file.is_stale());
        let usage = Arc::clone(&self.usage);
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
            usage.record_miss_cause(index, found.cause, from);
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

    /// Sends the next store request early, if the chunk at `index` begins one of full length that ends at `run_end`.
    fn request_next_run(&self, index: u32, run_end: u64) {
        if run_end == chunk_offset(index) + runs::MAX_RUN_BYTES
            && let Some(first) = self.reader.locations.iter().next()
            && runs::allows_early_requests(&self.reader.plane.config, first)
            && let Some(end) = self.missing_chunks_end(index, 2 * runs::MAX_RUN_CHUNKS as usize - 1)
        {
            let runs = &self.reader.plane.data.downloads.runs;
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
