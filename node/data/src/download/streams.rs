//! Reads a byte range or a list of whole chunks with an [`ImageReader`]. Each such read counts as a download and holds
//! a download permit. It waits for its first chunk, so that an immediate failure can be reported with an HTTP status.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use bytes::Bytes;
use glimpse_cache::{Error, LocalFile, chunk_index, chunk_offset};
use glimpse_http::slots::Slot;
use glimpse_protocol::chunk_use::ChunkUse;
use http_body_util::BodyExt as _;

use super::{
    ChunkBody, chunk_queue::ChunkQueue, local_files::source::InPlaceSource, reader::ImageReader,
};
use crate::{manifests::pass_progress::ChunkDigests, stores::read_limiter::ReadPriority};

impl ImageReader {
    /// Streams the part of `range` that is within the image, and records its hits and misses in `usage`.
    pub async fn body(
        self,
        range: Range<u64>,
        usage: Arc<ChunkUse>,
        slot: Slot,
    ) -> Result<ChunkBody, Error> {
        let length = self.digests.manifest.length();
        let range = range.start.min(length)..range.end.min(length);
        // Only a client's read-ahead continues from one range to the next.
        let is_for_client = self.locations.reader.class != ReadPriority::Prefetch;
        let reader = ImageReader {
            plane: self.plane,
            digests: ChunkDigests::Known(self.digests),
            locations: self.locations,
        };
        reader
            .start_download_body(range, is_for_client, None, usage, slot)
            .await
    }

    /// Streams the chunks at `indexes`, which must be within the image. Read-ahead applies to consecutive ones.
    pub async fn chunks(
        self,
        indexes: &[u32],
        usage: Arc<ChunkUse>,
        slot: Slot,
    ) -> Result<ChunkStream, Error> {
        let mut ranges = chunk_byte_ranges(indexes, self.digests.manifest.length());
        let first = ranges.pop_front().unwrap_or_default();
        let mut body = self.body(first, usage, slot).await?;
        body.may_split_chunk = false;
        Ok(ChunkStream { body, ranges })
    }

    /// Reads the chunk at `index`.
    pub async fn chunk(self, index: u32, slot: Slot) -> Result<Bytes, Error> {
        let mut chunks = self.chunks(&[index], Arc::default(), slot).await?;
        let (_, chunk) = chunks.next_chunk().await?.ok_or(Error::BadManifest)?;
        Ok(chunk)
    }
}

impl ImageReader<ChunkDigests> {
    /// Streams `range`, which must be within the image. If `is_part`, read-ahead carries over from the client's
    /// previous range. With a `file`, the body must go straight to a socket.
    pub(super) async fn start_download_body(
        self,
        range: Range<u64>,
        is_part: bool,
        file: Option<Arc<LocalFile>>,
        usage: Arc<ChunkUse>,
        slot: Slot,
    ) -> Result<ChunkBody, Error> {
        let in_place = file.clone().map(InPlaceSource::new);
        let queue = ChunkQueue::new(self, &range, is_part, file, usage);
        let mut body = ChunkBody::new(queue, in_place, range, slot);
        body.first().await?;
        Ok(body)
    }
}

/// Converts chunk indexes to byte ranges, merging consecutive chunks.
fn chunk_byte_ranges(indexes: &[u32], length: u64) -> VecDeque<Range<u64>> {
    let runs = indexes.chunk_by(|index, next| index + 1 == *next);
    let bytes = |run: &[u32]| {
        let end = chunk_offset(run.last()?.saturating_add(1));
        Some(chunk_offset(*run.first()?)..length.min(end))
    };
    runs.filter_map(bytes).collect()
}

/// The whole chunks that [`ImageReader::chunks`] was asked for.
pub struct ChunkStream {
    body: ChunkBody,
    /// The ranges that follow the body's current one.
    ranges: VecDeque<Range<u64>>,
}

impl ChunkStream {
    /// Returns the next chunk and its index, or `None` after the last one.
    pub async fn next_chunk(&mut self) -> Result<Option<(u32, Bytes)>, Error> {
        if self.body.range.is_empty()
            && let Some(range) = self.ranges.pop_front()
        {
            self.body.go_to(range);
        }
        let index = chunk_index(self.body.range.start);
        let frame = self.body.frame().await.transpose()?;
        Ok(frame.and_then(|frame| Some((index, frame.into_data().ok()?))))
    }
}
