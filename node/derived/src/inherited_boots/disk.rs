//! An image as its guest sees it, in blocks of 4 KiB, and where each block is stored in the image's file.

use std::{
    collections::{BTreeSet, HashMap},
    future::ready,
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use glimpse_base::{concurrency::spawn_blocking, sparse::is_zero};
use glimpse_cache::{chunk_index, chunk_offset, fingerprint};
use glimpse_data::{download::ImageReader, plane::DataPlane, stores::read_limiter::Reader};
use glimpse_format::qcow2::Extent;
use glimpse_model::image::Image;
use glimpse_protocol::{
    blocks::{BLOCK_BYTES, BLOCKS_PER_CHUNK},
    boot_set::{Boot, Recording},
    parts::{PART_BYTES, parts_of},
};
use tokio::task::yield_now;

use super::matching::{Block, OrderedBlock};
use crate::raw_view::{
    RawError,
    disk::RawDisk,
    summary::{Summary, summary_of},
};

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

/// The number of a block, and the bytes of the file that it needs.
type StoredBlock = (u64, Range<u64>);

pub(super) enum GuestDisk {
    /// The file itself.
    Plain(ImageReader),
    Qcow2(RawDisk),
}

impl GuestDisk {
    /// Opens an image for reads at the lowest priority. A qcow2 file that cannot be decoded is taken as it is.
    pub(super) async fn open(plane: &Arc<DataPlane>, image: &Arc<Image>) -> Option<Self> {
        if image.attributes.disk_format.as_deref() == Some("qcow2")
            && matches!(summary_of(plane, image).await.ok()?, Summary::Valid(_))
        {
            let disk = RawDisk::open(plane, image, Reader::BACKGROUND).await;
            return disk.ok().map(Self::Qcow2);
        }
        let reader = ImageReader::open(plane, image, Reader::BACKGROUND).await;
        reader.ok().map(Self::Plain)
    }

    /// Streams the blocks that the file stores, chunk by chunk in the order of the disk. A failed read yields `None`.
    /// `wanted` limits that to some chunks, and a plain file needs it.
    fn stored_blocks(
        &self,
        wanted: Option<BTreeSet<u32>>,
    ) -> BoxStream<'static, Option<Vec<StoredBlock>>> {
        match self {
            Self::Plain(reader) => {
                let length = reader.digests.manifest.length();
                let indexes = stream::iter(wanted.unwrap_or_default());
                let blocks = indexes.map(move |index| Some(blocks_of_plain_chunk(index, length)));
                blocks.boxed()
            }
            Self::Qcow2(disk) => {
                let extents = data_extents(disk, wanted);
                let blocks = extents.map(|extent| Some(blocks_of_extent(&extent.ok()?)));
                blocks.boxed()
            }
        }
    }

    /// Returns the blocks whose stored bytes are all in `reads`, in the order of the disk, or `None` if a read fails.
    pub(super) async fn blocks_covered_by(&self, reads: &Boot) -> Option<Vec<OrderedBlock>> {
        let positions: HashMap<u64, u32> = reads.parts().map(u64::from).zip(0..MAX_PARTS).collect();
        let position_of = |source: Range<u64>| {
            let mut parts = parts_of(&source);
            parts.try_fold(0, |last: u32, part| Some(last.max(*positions.get(&part)?)))
        };

        // Only in a plain file do the reads tell in which chunks the blocks are.
        let wanted = matches!(self, Self::Plain(_)).then(|| BTreeSet::from_iter(reads.chunks()));
        let mut chunks = self.stored_blocks(wanted);
        let mut covered = Vec::new();
        while covered.len() < MAX_BLOCKS
            && let Some(blocks) = chunks.next().await
        {
            for (number, source) in blocks? {
                if let Some(position) = position_of(source) {
                    covered.push(OrderedBlock { position, number });
                }
            }
            yield_now().await;
        }
        covered.truncate(MAX_BLOCKS);
        Some(covered)
    }

    /// Returns the reads of the file that `blocks` need, in their order, or `None` if a read fails.
    pub(super) async fn reads_of(&self, blocks: &[u64]) -> Option<Boot> {
        // The blocks are in the order of the boot, and the tables are read only once, in the order of the disk.
        let mut numbers = blocks.to_vec();
        numbers.sort_unstable();
        let wanted = numbers
            .iter()
            .map(|number| chunk_index(number * BLOCK_SIZE));
        let mut chunks = self.stored_blocks(Some(wanted.collect()));
        let mut sources: Vec<StoredBlock> = Vec::new();
        while let Some(stored) = chunks.next().await {
            let mut stored = stored?;
            stored.retain(|(number, _)| numbers.binary_search(number).is_ok());
            sources.append(&mut stored);
            yield_now().await;
        }

        let mut reads = Recording::default();
        let mut left = blocks.len() as u64 * BLOCK_SIZE * MAX_READ_AMPLIFICATION;
        for group in blocks.chunks(BLOCKS_PER_CHUNK as usize) {
            for number in group {
                if left > 0
                    && let Ok(at) = sources.binary_search_by_key(number, |(number, _)| *number)
                {
                    left = left.saturating_sub(reads.add(sources[at].1.clone()));
                }
            }
            yield_now().await;
        }
        Some(reads.boot().clone())
    }

    /// Streams the blocks that are not zeros, chunk by chunk in the order of the disk. A failed read yields `None`.
    /// `wanted` limits that to some chunks.
    pub(super) fn fingerprints(
        &self,
        wanted: Option<Vec<u32>>,
    ) -> BoxStream<'static, Option<Vec<Block>>> {
        let chunks = match self {
            Self::Plain(reader) => {
                let manifest = &reader.digests.manifest;
                let mut indexes =
                    wanted.unwrap_or_else(|| Vec::from_iter(0..manifest.chunk_count()));
                indexes.retain(|index| manifest.chunk(*index).name().is_some());
                indexes.truncate(MAX_CHUNKS);

                let reader = reader.clone();
                let reads =
                    stream::iter(indexes).map(move |index| read_chunk(reader.clone(), index));
                reads.buffered(MAX_CONCURRENT_READS).boxed()
            }
            Self::Qcow2(disk) => {
                let extents = data_extents(disk, wanted.map(BTreeSet::from_iter));
                disk.read_chunks(extents).map(Result::ok).boxed()
            }
        };
        chunks.then(fingerprint_blocks).boxed()
    }
}

/// Streams as many of the disk's allocated chunks as may be decoded. `wanted` limits that to some of them.
fn data_extents(
    disk: &RawDisk,
    wanted: Option<BTreeSet<u32>>,
) -> BoxStream<'static, Result<Extent, RawError>> {
    let limit = (chunk_index(disk.file_size()) as usize + 1) * MAX_EXPANSION;
    let extents = disk.allocated_extents();
    let extents = extents.take(limit.clamp(MIN_DECODED_CHUNKS, MAX_CHUNKS));
    let Some(wanted) = wanted else {
        return extents.boxed();
    };
    let is_wanted = move |extent: &Extent| ready(wanted.contains(&extent.chunk_index()));
    extents.try_filter(is_wanted).boxed()
}

/// Returns the blocks of a chunk of a plain file of `length` bytes.
fn blocks_of_plain_chunk(index: u32, length: u64) -> Vec<StoredBlock> {
    let start = chunk_offset(index);
    let end = length.min(start + u64::from(BLOCKS_PER_CHUNK) * BLOCK_SIZE);
    let offsets = (start..end).step_by(BLOCK_BYTES);
    Vec::from_iter(offsets.map(|at| (at / BLOCK_SIZE, at..end.min(at + BLOCK_SIZE))))
}

/// Returns the blocks of a whole chunk that are in allocated clusters.
fn blocks_of_extent(extent: &Extent) -> Vec<StoredBlock> {
    let first = extent.range().start / BLOCK_SIZE;
    let mut blocks = Vec::new();
    for cluster in extent.clusters() {
        for at in cluster.target.clone().step_by(BLOCK_BYTES) {
            let mut source = cluster.source.clone();
            if !cluster.is_compressed {
                source.start += (at - cluster.target.start) as u64;
                source.end = source.end.min(source.start + BLOCK_SIZE);
            }
            blocks.push((first + (at / BLOCK_BYTES) as u64, source));
        }
    }
    blocks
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
