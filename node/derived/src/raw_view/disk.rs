//! Reads a stored qcow2 image as a raw disk, through the cache and with several chunks in progress at once.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use glimpse_base::{concurrency::spawn, sparse::zeros};
use glimpse_cache::{chunk_len, overlapping_chunks, range_in_chunk};
use glimpse_data::{download::ImageReader, plane::DataPlane, stores::read_limiter::Reader};
use glimpse_format::{GPT_CHECKS, qcow2::Disk};
use glimpse_http::{qcow2, slots::Slot};
use glimpse_model::image::Image;
use glimpse_protocol::image_format::ImageFormatConfig;

use super::RawError;

/// Maximum number of raw chunks that one stream fetches or decompresses at the same time.
const MAX_PARALLEL_CHUNKS: usize = 8;

/// The virtual disk of a qcow2 image.
#[derive(Clone)]
pub(crate) struct RawDisk {
    source: ImageReader,
    disk: Arc<Disk>,
}

impl RawDisk {
    /// Reads and checks the image's tables and the start of its disk.
    pub(crate) async fn open(
        plane: &Arc<DataPlane>,
        image: &Arc<Image>,
        client: Reader,
    ) -> Result<Self, RawError> {
        // The node's own settings do not count, because all nodes must come to the same result.
        let rules = ImageFormatConfig {
            gpt_safety_checks_nonfatal: GPT_CHECKS.map(str::to_owned).to_vec(),
            ..ImageFormatConfig::default()
        };

        let source = ImageReader::open(plane, image, client).await?;
        let file_size = source.digests.manifest.length();
        if file_size == 0 {
            return Err(RawError::BadData("it is empty".to_owned()));
        }
        let fetch = |index: u32| fetch_source_chunk(&source, index);
        let fetch = &fetch;
        let fetch_tables = |ranges: Vec<_>| async move { qcow2::read_ranges(&ranges, fetch).await };
        let (disk, _) = qcow2::load_as_raw(&rules, file_size, fetch, &fetch_tables).await?;
        Ok(Self { source, disk })
    }

    pub(crate) fn size(&self) -> u64 {
        self.disk.size()
    }

    /// Returns the disk's first chunk.
    pub(super) async fn start(&self) -> Result<Bytes, RawError> {
        self.clone().chunk(0).await
    }

    /// Returns how many bytes of the disk are in allocated clusters. The rest is zeros.
    pub(super) fn allocated_bytes(&self) -> u64 {
        let chunks = 0..self.disk.chunk_count();
        let clusters = chunks.flat_map(|index| self.disk.data_clusters_in_chunk(index));
        clusters.map(|cluster| cluster.target.len() as u64).sum()
    }

    /// Streams the chunks that have allocated clusters, in order and each with its index.
    pub(super) fn allocated_chunks(&self) -> BoxStream<'static, Result<(u32, Bytes), RawError>> {
        let mut indexes = Vec::from_iter(0..self.disk.chunk_count());
        indexes.retain(|index| self.is_allocated(*index));
        self.chunks(indexes.into_iter())
    }

    /// Decompresses every compressed cluster, which finds the damage that the tables do not show.
    pub(super) async fn check_compressed_clusters(&self) -> Result<(), RawError> {
        let mut chunks = self.chunks(self.disk.compressed_chunks().into_iter());
        while let Some(chunk) = chunks.next().await {
            chunk?;
        }
        Ok(())
    }

    /// Streams a range, which must be within the disk.
    pub(crate) fn read(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes, RawError>> {
        let chunks = self.chunks(overlapping_chunks(&range));
        let pieces = chunks.map(move |found| {
            found.map(|(index, chunk)| chunk.slice(range_in_chunk(&range, index, chunk.len())))
        });
        pieces.boxed()
    }

    /// Returns the tables that say where the disk's clusters are in the file.
    pub(crate) fn tables(&self) -> &Disk {
        &self.disk
    }

    /// Returns the reader of the qcow2 file.
    pub(crate) fn source(&self) -> &ImageReader {
        &self.source
    }

    /// Streams the chunks at `indexes`, in order and each with its index.
    pub(crate) fn chunks(
        &self,
        indexes: impl Iterator<Item = u32> + Send + 'static,
    ) -> BoxStream<'static, Result<(u32, Bytes), RawError>> {
        let disk = self.clone();
        let reads = stream::iter(indexes).map(move |index| {
            // A task keeps working while the stream's consumer is busy with an earlier chunk.
            let task = spawn(disk.clone().chunk(index));
            async move {
                let chunk = task.await.map_err(RawError::unavailable)?;
                chunk.map(|chunk| (index, chunk))
            }
        });
        reads.buffered(MAX_PARALLEL_CHUNKS).boxed()
    }

    async fn chunk(self, index: u32) -> Result<Bytes, RawError> {
        if !self.is_allocated(index) {
            return Ok(zeros(chunk_len(self.size(), index) as usize));
        }
        let fetch = |index: u32| fetch_source_chunk(&self.source, index);
        qcow2::read_raw_chunk(Arc::clone(&self.disk), index, &fetch).await
    }

    fn is_allocated(&self, index: u32) -> bool {
        !self.disk.data_clusters_in_chunk(index).is_empty()
    }
}

fn fetch_source_chunk(
    source: &ImageReader,
    index: u32,
) -> BoxFuture<'static, Result<Bytes, RawError>> {
    let chunk = source.clone().chunk(index, Slot::uncounted());
    async move { chunk.await.map_err(RawError::from) }.boxed()
}
