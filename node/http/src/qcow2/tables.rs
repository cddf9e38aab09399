//! Reads the tables of qcow2 images when they are needed, through one cache that the whole process shares.

use std::{
    ops::Range,
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use glimpse_base::concurrency::spawn_blocking;
use glimpse_format::{
    FormatError,
    qcow2::{CHUNK_SIZE, Extent, Layout, Qcow2Error},
};
use glimpse_protocol::image_format::ImageFormatConfig;
use moka::{policy::EvictionPolicy, sync::Cache};
use tokio::sync::OnceCell;

use crate::format_check::{QCOW2, RAW, check_first_chunk_format};

/// The size of the cached tables. With the usual clusters of 64 KiB, they map 128 GiB.
const MAX_CACHED_BYTES: u64 = 16 << 20;

/// The memory that the cache takes for an entry, beside the table itself.
const ENTRY_OVERHEAD_BYTES: u32 = 512;

/// The tag of a file, and a range of it.
type Key = ([u8; 32], Range<u64>);

/// The L2 tables and the pages of L1 tables. An entry is added before it is read, so that others can wait for it.
static CACHE: LazyLock<Cache<Key, Arc<OnceCell<Bytes>>>> = LazyLock::new(|| {
    Cache::builder()
        .max_capacity(MAX_CACHED_BYTES)
        .weigher(|(_, range): &Key, _: &Arc<OnceCell<Bytes>>| {
            (range.end - range.start) as u32 + ENTRY_OVERHEAD_BYTES
        })
        .eviction_policy(EvictionPolicy::lru())
        .build()
});

/// Supplies the bytes of a qcow2 file.
pub trait Source: Sync {
    /// Why the file cannot be read as a raw disk.
    type Error: From<Qcow2Error> + Send;

    /// Returns the bytes of each range, all of which are within the file.
    fn read(&self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, Result<Vec<Bytes>, Self::Error>>;
}

/// The tables of one qcow2 file. It holds only the header's values, so it is cheap to clone.
#[derive(Debug, Clone)]
pub struct Tables {
    tag: [u8; 32],
    layout: Layout,
}

impl Tables {
    /// Checks the header of a file of `file_size` bytes, whose first chunk is `start`.
    ///
    /// Files with the same `tag` share their cached tables, so it must be a digest of verified data, or else be random.
    pub fn new(tag: [u8; 32], start: &[u8], file_size: u64) -> Result<Self, Qcow2Error> {
        let layout = Layout::parse(start, file_size)?;
        Ok(Self { tag, layout })
    }

    /// Works like [`Self::new`], and also refuses a file whose start Nova would refuse, before or after converting it to
    /// raw.
    pub async fn open_as_raw<S: Source<Error: From<FormatError>>>(
        tag: [u8; 32],
        file_size: u64,
        rules: &ImageFormatConfig,
        source: &S,
    ) -> Result<Self, S::Error> {
        let start = read_one(0..file_size.min(CHUNK_SIZE), source).await?;
        check_first_chunk_format(rules, QCOW2, &start)?;
        let tables = Self::new(tag, &start, file_size)?;

        // The virtual disk could itself be an image with a backing file.
        let extent = tables.chunk(0, source).await?;
        let first_chunk = read_extent(extent, source).await?;
        check_first_chunk_format(rules, RAW, &first_chunk)
            .map_err(|cause| FormatError(format!("after the conversion to raw: {cause}")))?;
        Ok(tables)
    }

    /// Returns the sizes of the disk and of its clusters.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns where the data of a raw chunk is.
    pub async fn chunk<S: Source>(&self, index: u32, source: &S) -> Result<Extent, S::Error> {
        self.extent(self.layout.chunk_range(index), source).await
    }

    /// Returns where the data of a range of the disk is. The range is cut at the end of its first raw chunk, and of the
    /// disk.
    ///
    /// Other readers of the file wait for a table that this call reads, so `source` should not have a low priority.
    pub async fn extent<S: Source>(
        &self,
        range: Range<u64>,
        source: &S,
    ) -> Result<Extent, S::Error> {
        let mut table = Bytes::new();
        if range.start < self.layout.size()
            && let Some(place) = self.locate_table(range.start, source).await?
        {
            table = self.cached(place, source).await?;
        }
        Ok(self.layout.extent(range, &table)?)
    }

    /// Returns where the L2 table for a byte of the disk is in the file, or `None` if all that it would map is zeros.
    pub async fn locate_table<S: Source>(
        &self,
        offset: u64,
        source: &S,
    ) -> Result<Option<Range<u64>>, S::Error> {
        let index = self.layout.table_at(offset.min(self.layout.size() - 1));
        let l1_page = self.cached(self.layout.l1_page(index), source).await?;
        Ok(self.layout.locate_table(index, &l1_page)?)
    }

    /// Returns the table at a range of the file, from the cache or else from `source`.
    ///
    /// If the read fails or is dropped, the next caller that waits for the table reads it from its own source.
    pub async fn cached<S: Source>(
        &self,
        range: Range<u64>,
        source: &S,
    ) -> Result<Bytes, S::Error> {
        let cell = CACHE.get_with((self.tag, range.clone()), Arc::default);
        let read = async move {
            // The table may be a slice that keeps a whole chunk in memory.
            let table = read_one(range, source).await?;
            Ok::<_, S::Error>(Bytes::copy_from_slice(&table))
        };
        cell.get_or_try_init(|| read).await.cloned()
    }
}

/// Reads one range, and checks its length.
pub async fn read_one<S: Source>(range: Range<u64>, source: &S) -> Result<Bytes, S::Error> {
    let length = range.end - range.start;
    match source.read(Vec::from([range])).await?.pop() {
        Some(bytes) if bytes.len() as u64 == length => Ok(bytes),
        _ => Err(Qcow2Error::Invalid("length").into()),
    }
}

/// Reads the clusters of an extent, and returns its bytes.
pub async fn read_extent<S: Source>(extent: Extent, source: &S) -> Result<Bytes, S::Error> {
    let mut stored = Vec::new();
    if !extent.clusters().is_empty() {
        stored = source.read(extent.sources()).await?;
    }
    Ok(assemble(extent, stored).await?)
}

/// Runs [`Extent::assemble`], on a blocking thread if it has to decompress.
pub async fn assemble(extent: Extent, stored: Vec<Bytes>) -> Result<Bytes, Qcow2Error> {
    if !extent.is_compressed() {
        return extent.assemble(&stored);
    }
    match spawn_blocking(move || extent.assemble(&stored)).await {
        Ok(bytes) => bytes,
        // A task is cancelled only at a shutdown, which says nothing about the data.
        Err(cause) if cause.is_cancelled() => std::future::pending().await,
        Err(_) => Err(Qcow2Error::Invalid("compressed cluster")),
    }
}

#[cfg(test)]
mod tests;
