//! Reads byte ranges of an image, and fetches only the [parts] of chunks that they touch.
//!
//! Parts are not cached, and readers do not share their requests. Any chunk whose parts the upstream does not deliver is
//! read whole, like any other.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    sync::atomic::Ordering,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    future::{try_join, try_join_all},
    stream::FuturesUnordered,
};
use glimpse_base::concurrency::spawn_blocking;
use glimpse_cache::{overlapping_chunks, range_in_chunk};
use glimpse_protocol::{
    batch::{self, MAX_CHUNKS_PER_REQUEST, MAX_INLINE_PARTS_BYTES},
    parts::{self, Selection},
};
use http::StatusCode;

use super::{
    FetchMethod, Reader,
    batches::{self, ChunkFrame},
    origin,
};
use crate::{error::EdgeError, upstream::Priority};

/// The index of a chunk, and the parts of it that are needed.
type Wanted = (u32, Selection);

/// The needed parts of chunks, joined, by the index of the chunk.
type Found = HashMap<u32, Bytes>;

/// Maximum number of whole chunks that are read at the same time. A few small ranges may each need another one.
const MAX_PARALLEL_CHUNKS: usize = 16;

const OUT_OF_BOUNDS: EdgeError = EdgeError::Uncacheable("a read is beyond the end of its data");

impl Reader {
    /// Returns one verified buffer for each range of the image's data, in order. Ranges may be unaligned, overlap and
    /// span chunks. If the link fails, retries for up to `retry_timeout`.
    pub async fn read_ranges_with_retries(
        &self,
        ranges: &[Range<u64>],
        retry_timeout: Duration,
    ) -> Result<Vec<Bytes>, EdgeError> {
        let selections = self.select_parts(ranges).ok_or(OUT_OF_BOUNDS)?;
        let (in_parts, whole): (Vec<Wanted>, Vec<Wanted>) = selections
            .clone()
            .into_iter()
            .partition(|(index, _)| self.should_ask_for_parts(*index));

        let mut requests = Vec::new();
        for wanted in in_parts.chunks(MAX_CHUNKS_PER_REQUEST) {
            requests.push(self.read_parts(wanted, retry_timeout));
        }
        let whole = self.read_from_whole_chunks(whole, retry_timeout);
        let (responses, mut found) = try_join(try_join_all(requests), whole).await?;
        found.extend(responses.into_iter().flatten());

        let assemble = |range: &Range<u64>| {
            let mut pieces = Vec::new();
            for index in overlapping_chunks(range) {
                let bytes = range_in_chunk(range, index, self.image.chunk_len(index) as usize);
                let position = selections.get(&index)?.locate(bytes);
                let joined = found
                    .get(&index)
                    .filter(|joined| position.end <= joined.len())?;
                pieces.push(joined.slice(position));
            }
            Some(match pieces.as_slice() {
                [piece] => piece.clone(),
                pieces => Bytes::from(pieces.concat()),
            })
        };
        let buffers: Option<Vec<Bytes>> = ranges.iter().map(assemble).collect();
        buffers.ok_or(batches::MISSING_CHUNK)
    }

    /// Returns the parts that `ranges` touch in each chunk, or `None` if a range ends beyond the image.
    fn select_parts(&self, ranges: &[Range<u64>]) -> Option<BTreeMap<u32, Selection>> {
        let mut masks = BTreeMap::<u32, u64>::new();
        for range in ranges {
            if range.end > self.image.size() {
                return None;
            }
            for index in overlapping_chunks(range) {
                let bytes = range_in_chunk(range, index, self.image.chunk_len(index) as usize);
                *masks.entry(index).or_default() |= parts::mask_of_bytes(bytes);
            }
        }
        let masks = masks.into_iter();
        masks
            .map(|(index, mask)| Some((index, Selection::new(mask, self.image.chunk_len(index))?)))
            .collect()
    }

    fn should_ask_for_parts(&self, index: u32) -> bool {
        let Some(digest) = self.image.chunk_digest(index) else {
            return false;
        };
        // A guest does not wait for a running fetch of the whole chunk. Other readers do, so that no byte comes twice.
        let is_at_hand = if self.priority == Priority::Boot {
            self.is_cached(index)
        } else {
            self.plane.has_or_is_fetching(digest)
        };
        !is_at_hand
            && !self.plane.peers.is_site()
            && self.image.fetch_method() == FetchMethod::Chunks
            && !self.image.is_sent_in_whole_chunks.load(Ordering::Relaxed)
    }

    async fn read_from_whole_chunks(
        &self,
        wanted: Vec<Wanted>,
        retry_timeout: Duration,
    ) -> Result<Found, EdgeError> {
        let mut found = Found::new();
        let mut rest = wanted.into_iter();
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < MAX_PARALLEL_CHUNKS
                && let Some((index, selection)) = rest.next()
            {
                running.push(async move {
                    let chunk = self.read_chunk_with_retries(index, retry_timeout).await?;
                    Ok::<_, EdgeError>((index, selection.extract(&chunk)))
                });
            }
            let Some(read) = running.next().await else {
                return Ok(found);
            };
            let (index, parts) = read?;
            found.insert(index, parts);
        }
    }

    /// Reads parts of as many chunks as one request may name.
    async fn read_parts(
        &self,
        wanted: &[Wanted],
        retry_timeout: Duration,
    ) -> Result<Found, EdgeError> {
        let attempt = || self.request_parts(wanted);
        let mut found = self.with_retries(retry_timeout, attempt).await?;

        let mut rest = wanted.to_vec();
        rest.retain(|(index, _)| !found.contains_key(index));
        found.extend(self.read_from_whole_chunks(rest, retry_timeout).await?);
        Ok(found)
    }

    /// Makes one request for parts. The result lacks the chunks that have to be read whole.
    async fn request_parts(&self, wanted: &[Wanted]) -> Result<Found, EdgeError> {
        self.image.check_not_corrupt()?;
        let mut found = Found::new();
        let upstream = &self.plane.upstream;
        // The read of a whole chunk finds it if it has been cached meanwhile, and otherwise waits for the link.
        let Some(&(first, _)) = wanted.first() else {
            return Ok(found);
        };
        if upstream.is_offline() {
            return Ok(found);
        }
        self.select_delta_base(first).await;
        let size: usize = wanted.iter().map(|(_, selection)| selection.size()).sum();
        let project = self.caller.project.get();
        let mut permit = Some(
            upstream
                .link
                .acquire_for_parts(self.priority, project, size)
                .await,
        );

        let mut wanted = wanted.to_vec();
        wanted.retain(|(index, _)| self.should_ask_for_parts(*index));
        if wanted.is_empty() {
            return Ok(found);
        }
        let offer = self.image.delta.offer();
        let indexes = Vec::from_iter(wanted.iter().map(|(index, _)| *index));
        let query = format!(
            "{}&{}",
            batches::chunks_query(&indexes, offer.as_deref()),
            parts::to_query(wanted.iter().map(|(_, selection)| *selection))
        );

        // The node must know the host, to decide whether its group should share a chunk instead.
        let mut reader = self.clone();
        reader.takes_referrals = self.shares_parts;
        let response = batches::send_chunk_request(&reader, &query, || drop(permit.take())).await;
        let mut body = match response {
            // The upstream may have disabled its chunk API, and still answer range requests.
            Err(EdgeError::UpstreamStatus(StatusCode::NOT_FOUND)) => return Ok(found),
            response => response?,
        };

        for (index, selection) in wanted {
            let bytes = batches::read_frame(self, &mut body, index, None, |_| {}).await?;
            let ignores_masks =
                batch::is_self_contained(&bytes) && selection.is_smaller_than_chunk();
            let offer = offer.clone();
            let frame = ChunkFrame { bytes, offer };
            if let Some(parts) = self.parts_from_frame(index, selection, frame).await? {
                found.insert(index, parts);
            }

            // Readers must share their fetches from such an upstream, or each of them would get the same chunks.
            if ignores_masks {
                self.image
                    .is_sent_in_whole_chunks
                    .store(true, Ordering::Relaxed);
                if indexes.last() != Some(&index) {
                    return Ok(found);
                }
            }
        }
        body.expect_end().await?;
        Ok(found)
    }

    /// Returns the verified parts, or `None` if the chunk has to be read whole. Caches a chunk that has come whole.
    async fn parts_from_frame(
        &self,
        index: u32,
        selection: Selection,
        frame: ChunkFrame,
    ) -> Result<Option<Bytes>, EdgeError> {
        if batch::is_parts(&frame.bytes) {
            return Ok(self.decode_parts(index, selection, frame.bytes).await);
        }
        let chunk = if batch::is_delta(&frame.bytes) {
            self.rebuild_chunk_from_delta(index, frame).await
        } else if batch::is_self_contained(&frame.bytes) {
            Some(origin::decode_chunk(self, index, frame.bytes).await?)
        } else {
            None
        };
        let Some(chunk) = chunk else {
            return Ok(None);
        };
        self.store_chunk(index, chunk.clone()).await?;
        Ok(Some(selection.extract(&chunk)))
    }

    async fn decode_parts(&self, index: u32, selection: Selection, frame: Bytes) -> Option<Bytes> {
        let digest = self.image.chunk_digest(index)?;
        let len = self.image.chunk_len(index);
        let decode = move || batch::decode_parts(&frame, index, len, selection, digest).ok();
        let parts = if selection.size() <= MAX_INLINE_PARTS_BYTES {
            decode()
        } else {
            spawn_blocking(decode).await.ok()?
        };
        if parts.is_none() {
            tracing::warn!(image.id = %self.image.id, chunk = index, "parts of a chunk do not match its digest");
        }
        parts
    }
}
