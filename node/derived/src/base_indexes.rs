//! Builds and caches the block indexes of base images, with which this node sends block deltas to edges and sites.
//!
//! Indexing reads a whole image, so unless the new image names its base, a sample of both first shows whether they have
//! blocks in common. These reads have the lowest priority and add nothing to the chunk cache. They are not verified,
//! because a corrupt block can at worst yield a delta that fails verification at the receiver. Images with the same data
//! share these results across projects, so images on a server that a user controls are not read.

use std::{collections::HashSet, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use glimpse_base::{
    ImageId,
    concurrency::{
        jobs::{JobError, Kind, Turn},
        spawn_blocking,
    },
};
use glimpse_cache::ChunkName;
use glimpse_data::{
    cached::base_indexes::Key, download::ImageReader, plane::DataPlane,
    stores::read_limiter::Reader,
};
use glimpse_model::image::Image;
use glimpse_protocol::{
    blocks::{BLOCKS_PER_CHUNK, BlockIndex, Blocks, INDEX_BYTES_PER_CHUNK},
    delta_base::{MIN_NEW_CHUNKS, PARENT_PROPERTY, PROPERTY},
};
use tokio::time::timeout;

const COMPARISON: Kind = Kind::new("comparison with a base image", 8, 8);

/// Only comparisons ask for an index. The queue has room for all of them, even if one project owns all bases.
const INDEXING: Kind = Kind::new("block index", 2, 16);

/// Maximum number of chunks that one sample or build reads at a time.
const MAX_CONCURRENT_READS: usize = 8;

/// Number of places in the new image from which consecutive chunks are sampled.
const SAMPLE_WINDOWS: usize = 3;

/// Only this many chunks of the new image are compared with the base, or twice as many as the base has if that is more.
/// This bounds the memory for a large image.
const MAX_COMPARED_CHUNKS: usize = 64 << 10;

/// A base image is used if the sample suggests that it has at least one in this many of the new blocks.
const MIN_SHARE_DIVISOR: usize = 8;

/// Whether an image can be sent as deltas against a base image.
pub enum BaseStatus {
    /// Deltas can be encoded with this index.
    Ready(Arc<BlockIndex>),
    /// The images are still being compared, or the base image is being indexed.
    Pending,
    /// Deltas are disabled or not worthwhile, the base image cannot be read, or its index was evicted.
    Unused,
}

/// Returns whether `image` can be sent as deltas against `base`. If that is not known yet, starts comparing and indexing
/// in the background, and waits for at most `wait`.
pub async fn base_status(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    base: &Arc<Image>,
    wait: Duration,
) -> BaseStatus {
    let bases = &plane.data.bases;
    let is_enabled = bases.max_bytes > 0
        && plane.stores.are_all_writable(&image.locations)
        && plane.stores.are_all_writable(&base.locations);
    let (true, Some(new), Some(old)) = (is_enabled, image.manifest, base.manifest) else {
        return BaseStatus::Unused;
    };
    let is_named = named_bases(image).contains(&base.id);
    let compared = [&new.name[..], &[u8::from(is_named)]].concat();
    let pair: Key = blake3::keyed_hash(&old.name, &compared).into();

    if !bases.pairs.contains_key(&pair) {
        let job = plane.job_on(image, COMPARISON, hex::encode(pair));
        let work = |turn: Arc<Turn>| {
            let (plane, image, base) = (Arc::clone(plane), Arc::clone(image), Arc::clone(base));
            async move {
                turn.acquire().await;
                if !plane.data.bases.pairs.contains_key(&pair) {
                    let is_usable = is_worth_indexing(&plane, &image, &base, is_named).await
                        == Some(true)
                        && ensure_block_index(&plane, &base, old.name).await;
                    plane.data.bases.pairs.insert(pair, is_usable);
                }
                Ok::<_, JobError>(())
            }
        };
        // If too many pairs are in progress, this one stays pending, and a later request starts it.
        let _ = timeout(wait, plane.data.jobs.run(job, work)).await;
    }

    match (bases.pairs.get(&pair), bases.indexes.get(&old.name)) {
        (None, _) => BaseStatus::Pending,
        (Some(true), Some(entry)) => BaseStatus::Ready(Arc::clone(entry.value())),
        (Some(true), None) | (Some(false), _) => BaseStatus::Unused,
    }
}

/// Returns the images from which the properties of `image` say that it was made.
pub fn named_bases(image: &Image) -> Vec<ImageId> {
    let properties = &image.attributes.properties;
    let id_in = |name: &str| properties.get(name)?.as_deref()?.parse::<ImageId>().ok();
    [PROPERTY, PARENT_PROPERTY]
        .into_iter()
        .filter_map(id_in)
        .collect()
}

/// Indexes `base` unless its index is cached under `key`. Returns false if the image cannot be read.
async fn ensure_block_index(plane: &Arc<DataPlane>, base: &Arc<Image>, key: Key) -> bool {
    let job = plane.job_on(base, INDEXING, hex::encode(key));
    let work = |turn: Arc<Turn>| {
        let (plane, base) = (Arc::clone(plane), Arc::clone(base));
        async move {
            if plane.data.bases.indexes.get(&key).is_some() {
                return Ok(());
            }
            turn.acquire().await;
            let Some(index) = build_block_index(&plane, &base).await else {
                tracing::warn!(image.id = %base.id, "cannot index a base image; sending whole chunks");
                return Err(JobError::Failed);
            };
            plane.data.bases.indexes.insert(key, Arc::new(index));
            Ok(())
        }
    };
    plane.data.jobs.run(job, work).await.is_ok()
}

/// A chunk of an image that is not all zeros.
#[derive(Clone, Copy)]
struct DataChunk {
    index: u32,
    digest: ChunkName,
}

/// Returns the first occurrence of each chunk of the image, but at most `max_count` chunks.
fn distinct_chunks(reader: &ImageReader, max_count: usize) -> Vec<DataChunk> {
    let manifest = &reader.digests.manifest;
    let mut seen = HashSet::new();
    let chunks = manifest.data_runs().flatten().filter_map(|index| {
        let digest = manifest.chunk(index).name()?;
        seen.insert(digest).then_some(DataChunk { index, digest })
    });
    chunks.take(max_count).collect()
}

/// Returns true if the base image's index fits into memory, and the base is named or a sample shows that the images
/// share enough blocks. A sample can miss what a snapshot shares with its parent, and would delay its first boot.
///
/// The sample has every n-th chunk of the base image, and a few windows of n consecutive chunks of the new one. However
/// far the data of a window has moved, one of the sampled base chunks lies in it. With 1,024 chunks, n is 18.
async fn is_worth_indexing(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    base: &Arc<Image>,
    is_named: bool,
) -> Option<bool> {
    let image = open_background_reader(plane, image).await?;
    let base = open_background_reader(plane, base).await?;
    let max_indexed = plane.data.bases.max_bytes / INDEX_BYTES_PER_CHUNK;
    let mut old = distinct_chunks(&base, max_indexed + 1);
    if old.len() > max_indexed {
        return Some(false);
    }

    let mut new = distinct_chunks(&image, MAX_COMPARED_CHUNKS.max(2 * old.len()));
    // Chunks that both images have are not sent anyway.
    let in_new: HashSet<_> = new.iter().map(|chunk| chunk.digest).collect();
    let in_old: HashSet<_> = old.iter().map(|chunk| chunk.digest).collect();
    new.retain(|chunk| !in_old.contains(&chunk.digest));
    old.retain(|chunk| !in_new.contains(&chunk.digest));
    if new.len() < MIN_NEW_CHUNKS {
        return Some(false);
    }
    if is_named || old.is_empty() {
        return Some(is_named);
    }

    let stride = (old.len() / SAMPLE_WINDOWS).isqrt().max(1);
    let mut windows = Vec::new();
    for part in new.chunks(new.len().div_ceil(SAMPLE_WINDOWS)) {
        let start = part.len().saturating_sub(stride) / 2;
        windows.extend(part.iter().copied().skip(start).take(stride));
    }
    let spread = Vec::from_iter(old.into_iter().step_by(stride));
    let if_all_shared = windows.len() * BLOCKS_PER_CHUNK as usize / stride;

    let sample = Arc::new(index_blocks_of_chunks(&base, spread).await?);
    let search = move |_: u32, chunk: &[u8]| sample.blocks_in(chunk);
    let mut shared = HashSet::<u32>::new();
    scan_chunks(&image, windows, search, |found: Vec<u32>| {
        shared.extend(found)
    })
    .await?;
    Some(shared.len() * MIN_SHARE_DIVISOR >= if_all_shared.max(1))
}

async fn open_background_reader(plane: &Arc<DataPlane>, image: &Arc<Image>) -> Option<ImageReader> {
    let opened = ImageReader::open(plane, image, Reader::BACKGROUND).await;
    opened.ok()
}

async fn build_block_index(plane: &Arc<DataPlane>, base: &Arc<Image>) -> Option<BlockIndex> {
    let base = open_background_reader(plane, base).await?;
    index_blocks_of_chunks(&base, distinct_chunks(&base, usize::MAX)).await
}

/// Reads and indexes `chunks`. Returns `None` if a read fails.
async fn index_blocks_of_chunks(
    reader: &ImageReader,
    chunks: Vec<DataChunk>,
) -> Option<BlockIndex> {
    let mut blocks = Blocks::default();
    let append = |found: Blocks| blocks.append(found);
    scan_chunks(reader, chunks, Blocks::of_chunk, append).await?;
    spawn_blocking(move || BlockIndex::new(blocks)).await.ok()
}

/// Reads `chunks`, calls `scan` on the blocking pool with the index and the bytes of each, and passes the results to
/// `collect` in any order. Returns `None` if a read fails.
async fn scan_chunks<T: Send + 'static>(
    reader: &ImageReader,
    chunks: Vec<DataChunk>,
    scan: impl Fn(u32, &[u8]) -> T + Clone + Send + Sync + 'static,
    mut collect: impl FnMut(T) + Send,
) -> Option<()> {
    let mut scans = FuturesUnordered::new();
    for chunk in chunks {
        scans.push(scan_chunk(reader.clone(), chunk.index, scan.clone()));
        if scans.len() >= MAX_CONCURRENT_READS {
            collect(scans.next().await.flatten()?);
        }
    }
    while let Some(result) = scans.next().await {
        collect(result?);
    }
    Some(())
}

async fn scan_chunk<T: Send + 'static>(
    reader: ImageReader,
    index: u32,
    scan: impl Fn(u32, &[u8]) -> T + Send + 'static,
) -> Option<T> {
    let chunk = reader.read_unverified(index).await?;
    spawn_blocking(move || scan(index, &chunk)).await.ok()
}
