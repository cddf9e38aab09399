//! Reads a stored qcow2 image as a raw disk, through the cache of chunks and that of tables.

use std::{
    ops::Range,
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use glimpse_base::concurrency::spawn;
use glimpse_data::{download::ImageReader, plane::DataPlane, stores::read_limiter::Reader};
use glimpse_format::{GPT_CHECKS, qcow2::Extent};
use glimpse_http::{
    qcow2::{self, Scan, Source, Tables},
    slots::Slot,
};
use glimpse_model::image::Image;
use glimpse_protocol::{image_format::ImageFormatConfig, qcow2_check::DiskSummary};
use moka::{policy::EvictionPolicy, sync::Cache};

use super::RawError;

/// Maximum number of raw chunks that one stream fetches or decompresses at the same time.
pub(super) const MAX_PARALLEL_CHUNKS: usize = 8;

/// The number of images whose header is remembered. Each takes a few hundred bytes.
const MAX_OPENED_IMAGES: u64 = 1024;

/// The images whose start has been checked, by the digest of their manifest.
static OPENED: LazyLock<Cache<[u8; 32], Tables>> = LazyLock::new(|| {
    Cache::builder()
        .max_capacity(MAX_OPENED_IMAGES)
        .eviction_policy(EvictionPolicy::lru())
        .build()
});

/// A stored qcow2 file.
#[derive(Clone)]
pub(crate) struct StoredFile(ImageReader);

impl Source for StoredFile {
    type Error = RawError;

    fn read(&self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, Result<Vec<Bytes>, RawError>> {
        let fetch = move |index: u32| fetch_source_chunk(&self.0, index);
        async move { qcow2::read_ranges(&ranges, &fetch).await }.boxed()
    }
}

fn fetch_source_chunk(
    reader: &ImageReader,
    index: u32,
) -> BoxFuture<'static, Result<Bytes, RawError>> {
    let chunk = reader.clone().chunk(index, Slot::uncounted());
    async move { chunk.await.map_err(RawError::from) }.boxed()
}

/// The virtual disk of a qcow2 image.
#[derive(Clone)]
pub(crate) struct RawDisk {
    pub(super) file: StoredFile,
    pub(super) tables: Tables,
}

impl RawDisk {
    /// Checks the image's header and the start of its disk, unless this node has done so lately.
    pub(crate) async fn open(
        plane: &Arc<DataPlane>,
        image: &Arc<Image>,
        client: Reader,
    ) -> Result<Self, RawError> {
        let file = StoredFile(ImageReader::open(plane, image, client).await?);
        let tag = file.0.digests.name.0;
        if let Some(tables) = OPENED.get(&tag) {
            return Ok(Self { file, tables });
        }

        let file_size = file.0.digests.manifest.length();
        if file_size == 0 {
            return Err(RawError::BadData("it is empty".to_owned()));
        }
        // The node's own settings do not count, because all nodes must come to the same result.
        let rules = ImageFormatConfig {
            gpt_safety_checks_nonfatal: GPT_CHECKS.map(str::to_owned).to_vec(),
            ..ImageFormatConfig::default()
        };
        let tables = Tables::open_as_raw(tag, file_size, &rules, &file).await?;
        OPENED.insert(tag, tables.clone());
        Ok(Self { file, tables })
    }

    /// Returns the size of the disk.
    pub(crate) fn size(&self) -> u64 {
        self.tables.layout().size()
    }

    /// Returns the size of the qcow2 file.
    pub(crate) fn file_size(&self) -> u64 {
        self.tables.layout().file_size()
    }

    /// Checks all tables, and sums them up.
    pub(super) async fn summarize(&self) -> Result<DiskSummary, RawError> {
        let manifest = &self.file.0.digests.manifest;
        let is_zero_chunk = |index: u32| manifest.chunk(index).name().is_none();
        self.tables.summarize(&self.file, &is_zero_chunk).await
    }

    /// Returns the disk's first chunk.
    pub(super) async fn start(&self) -> Result<Bytes, RawError> {
        let extent = self.tables.chunk(0, &self.file).await?;
        qcow2::read_extent(extent, &self.file).await
    }

    /// Streams the chunks that have allocated clusters, in order and without their data.
    pub(crate) fn allocated_extents(&self) -> BoxStream<'static, Result<Extent, RawError>> {
        stream::try_unfold((self.tables.scan(0), self.file.clone()), next_extent).boxed()
    }

    /// Streams the bytes of whole chunks, in order and each with its index.
    pub(crate) fn read_chunks(
        &self,
        extents: BoxStream<'static, Result<Extent, RawError>>,
    ) -> BoxStream<'static, Result<(u32, Bytes), RawError>> {
        let file = self.file.clone();
        let reads = extents.map_ok(move |extent| {
            let (index, file) = (extent.chunk_index(), file.clone());
            // A task keeps working while the stream's consumer is busy with an earlier chunk.
            let task = spawn(async move { qcow2::read_extent(extent, &file).await });
            async move {
                let chunk = task.await.map_err(RawError::unavailable)?;
                chunk.map(|chunk| (index, chunk))
            }
        });
        reads.try_buffered(MAX_PARALLEL_CHUNKS).boxed()
    }
}

async fn next_extent(
    (mut scan, file): (Scan, StoredFile),
) -> Result<Option<(Extent, (Scan, StoredFile))>, RawError> {
    let extent = scan.next(&file).await?;
    Ok(extent.map(|extent| (extent, (scan, file))))
}
