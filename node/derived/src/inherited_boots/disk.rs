//! An image as its guest sees it, in blocks of 4 KiB, and where each block is stored in the image's file.

use std::{collections::HashMap, ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use glimpse_base::{concurrency::spawn_blocking, sparse::is_zero};
use glimpse_cache::{chunk_offset, fingerprint};
use glimpse_data::{download::ImageReader, plane::DataPlane, stores::read_limiter::Reader};
use glimpse_model::image::Image;
use glimpse_protocol::{
    blocks::{BLOCK_BYTES, BLOCKS_PER_CHUNK},
    boot_set::{Boot, Recording},
    parts::{PART_BYTES, parts_of},
};

use super::matching::{Block, OrderedBlock};
use crate::raw_view::{RawError, disk::RawDisk};

const BLOCK_SIZE: u64 = BLOCK_BYTES as u64;

/// Only the first 64 GiB of data are read.
const MAX_CHUNKS: usize = 1 << 16;

/// A tiny qcow2 file can describe a huge disk, so only this many chunks of the disk are decoded for each one of the file.
/// The first GiB always is.
const MAX_EXPANSION: usize = 16;
const MIN_DECODED_CHUNKS: usize = 1024;

/// At most 4 GiB of a boot set are mapped, which takes about 150 MiB of memory.
const MAX_BLOCKS: usize = 1 << 20;
const MAX_PARTS: u32 = (MAX_BLOCKS as u64 * BLOCK_SIZE / PART_BYTES) as u32;

/// Maximum number of chunks of one disk that are read at a time.
const MAX_CONCURRENT_READS: usize = 4;

/// A block needs its whole cluster if that is compressed. The reads of a set may be this many times its blocks' size,
/// which bounds the cost of a wrong set.
const MAX_READ_AMPLIFICATION: u64 = 6;

#[derive(Clone)]
pub(super) enum GuestDisk {
    /// The file itself.
    Plain(ImageReader),
    Qcow2(RawDisk),
}

impl GuestDisk {
    /// Opens an image for reads at the lowest priority. A qcow2 file that cannot be decoded is taken as it is.
    pub(super) async fn open(plane: &Arc<DataPlane>, image: &Arc<Image>) -> Option<Self> {
        if image.attributes.disk_format.as_deref() == Some("qcow2") {
            match RawDisk::open(plane, image, Reader::BACKGROUND).await {
                Ok(disk) => return Some(Self::Qcow2(disk)),
                Err(RawError::BadData(_)) => {}
                Err(RawError::Unavailable(_)) => return None,
            }
        }
        let reader = ImageReader::open(plane, image, Reader::BACKGROUND).await;
        reader.ok().map(Self::Plain)
    }

    /// Returns the indexes of the disk's chunks that may have data.
    pub(super) fn data_chunks(&self) -> Vec<u32> {
        let (count, file) = match self {
            Self::Plain(reader) => (reader.digests.manifest.chunk_count(), reader),
            Self::Qcow2(disk) => (disk.tables().chunk_count(), disk.source()),
        };
        let limit = file.digests.manifest.chunk_count() as usize * MAX_EXPANSION;

        let indexes = (0..count).filter(|index| self.has_data(*index));
        indexes
            .take(limit.clamp(MIN_DECODED_CHUNKS, MAX_CHUNKS))
            .collect()
    }

    fn has_data(&self, index: u32) -> bool {
        match self {
            Self::Plain(reader) => reader.digests.manifest.chunk(index).name().is_some(),
            Self::Qcow2(disk) => !disk.tables().data_clusters_in_chunk(index).is_empty(),
        }
    }

    /// Returns the number of each block of a chunk that the file stores, and the bytes of the file that it needs.
    fn block_sources(&self, index: u32) -> Vec<(u64, Range<u64>)> {
        let start = chunk_offset(index);
        let first = start / BLOCK_SIZE;
        let mut sources = Vec::new();
        match self {
            Self::Plain(reader) => {
                let length = reader.digests.manifest.length();
                for number in first..first + u64::from(BLOCKS_PER_CHUNK) {
                    let offset = number * BLOCK_SIZE;
                    if offset < length {
                        sources.push((number, offset..length.min(offset + BLOCK_SIZE)));
                    }
                }
            }
            Self::Qcow2(disk) if index < disk.tables().chunk_count() => {
                for cluster in disk.tables().data_clusters_in_chunk(index) {
                    for at in cluster.target.clone().step_by(BLOCK_BYTES) {
                        let mut source = cluster.source.clone();
                        if !cluster.is_compressed {
                            source.start += (at - cluster.target.start) as u64;
                            source.end = source.end.min(source.start + BLOCK_SIZE);
                        }
                        sources.push((first + (at / BLOCK_BYTES) as u64, source));
                    }
                }
            }
            Self::Qcow2(_) => {}
        }
        sources
    }

    /// Returns the blocks whose stored bytes are all in `reads`, in the order of the disk. Takes up to seconds.
    pub(super) fn blocks_covered_by(&self, reads: &Boot) -> Vec<OrderedBlock> {
        let positions: HashMap<u64, u32> = reads.parts().map(u64::from).zip(0..MAX_PARTS).collect();
        let position_of = |source: Range<u64>| {
            let mut parts = parts_of(&source);
            parts.try_fold(0, |last: u32, part| Some(last.max(*positions.get(&part)?)))
        };

        let mut indexes = match self {
            Self::Plain(_) => reads.chunks(),
            Self::Qcow2(_) => self.data_chunks(),
        };
        indexes.sort_unstable();
        let sources = indexes
            .into_iter()
            .flat_map(|index| self.block_sources(index));
        let covered = sources.filter_map(|(number, source)| {
            let position = position_of(source)?;
            Some(OrderedBlock { position, number })
        });
        covered.take(MAX_BLOCKS).collect()
    }

    /// Returns the reads of the file that `blocks` need, in their order. Takes up to seconds.
    pub(super) fn reads_of(&self, blocks: &[u64]) -> Boot {
        let mut reads = Recording::default();
        let mut left = blocks.len() as u64 * BLOCK_SIZE * MAX_READ_AMPLIFICATION;
        let chunk_of = |number: &u64| number / u64::from(BLOCKS_PER_CHUNK);

        for run in blocks.chunk_by(|one, next| chunk_of(one) == chunk_of(next)) {
            let index = run
                .first()
                .and_then(|block| u32::try_from(chunk_of(block)).ok());
            let sources = index
                .map(|index| self.block_sources(index))
                .unwrap_or_default();
            for number in run {
                if left > 0
                    && let Ok(at) = sources.binary_search_by_key(number, |(number, _)| *number)
                {
                    left = left.saturating_sub(reads.add(sources[at].1.clone()));
                }
            }
        }
        reads.boot().clone()
    }

    /// Streams the blocks that are not zeros of each chunk at `indexes`, in order. A failed read yields `None`.
    pub(super) fn fingerprints(
        &self,
        mut indexes: Vec<u32>,
    ) -> BoxStream<'static, Option<Vec<Block>>> {
        indexes.retain(|index| self.has_data(*index));
        let chunks = match self {
            Self::Plain(reader) => {
                let reader = reader.clone();
                let reads =
                    stream::iter(indexes).map(move |index| read_chunk(reader.clone(), index));
                reads.buffered(MAX_CONCURRENT_READS).boxed()
            }
            Self::Qcow2(disk) => disk.chunks(indexes.into_iter()).map(Result::ok).boxed(),
        };
        chunks.then(fingerprint_blocks).boxed()
    }
}

/// Reads a chunk without verifying it, because a corrupt block can at worst spoil a hint.
async fn read_chunk(reader: ImageReader, index: u32) -> Option<(u32, Bytes)> {
    Some((index, reader.read_unverified(index).await?))
}

async fn fingerprint_blocks(chunk: Option<(u32, Bytes)>) -> Option<Vec<Block>> {
    let (index, chunk) = chunk?;
    let hash = move || {
        let mut blocks = Vec::new();
        for (number, bytes) in (chunk_offset(index) / BLOCK_SIZE..).zip(chunk.chunks(BLOCK_BYTES)) {
            if !is_zero(bytes) {
                let fingerprint = fingerprint(bytes);
                blocks.push(Block {
                    number,
                    fingerprint,
                });
            }
        }
        blocks
    };
    spawn_blocking(hash).await.ok()
}
