//! What the edge keeps about a qcow2 image whose backing file is the raw disk, until that file is complete.
//!
//! The image's manifest describes only source chunks. A translation file beside the backing file therefore has a digest
//! for each raw chunk with data. After the digests it has [copies] of the tables that have been needed. The file is
//! sparse and never synced, and all that is read from it is checked. All functions that return an `io::Result` block.

mod copies;

use std::{
    collections::HashSet,
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::{Arc, atomic::AtomicBool},
};

use bytes::Bytes;
use glimpse_cache::CHUNK_SIZE;
use glimpse_edge::{data::Image, upstream::Priority};
use glimpse_format::qcow2::{Extent, Layout, Qcow2Error};
use glimpse_http::qcow2::{self, Source, Tables};
use glimpse_protocol::{chunk_runs::ChunkRuns, qcow2_check::DiskSummary};
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};

use self::copies::{CopiedTable, Copies};
use super::error::LazyError;

const DIGEST_BYTES: u64 = blake3::OUT_LEN as u64;
const BLOCK_BYTES: u64 = 4096;

/// A boot set is looked up in all tables of an image that has at most this many, which take 2 MiB with the usual clusters.
const FEW_TABLES: usize = 32;

/// The digest of a raw chunk and of what it was made from.
pub(super) type Digest = [u8; blake3::OUT_LEN];

/// The L1 table of a qcow2 image, and its open translation file.
pub(super) struct Translation {
    /// The L2 tables, in the order of the disk.
    places: Vec<TablePlace>,
    /// Readers wait for each other's tables. These two cache them apart, so that no guest waits for a background fetch.
    urgent: Tables,
    background: Tables,
    copies: Copies,
}

/// Where an L2 table is.
struct TablePlace {
    /// Its index in the L1 table.
    index: u64,
    /// Its range in the image's data.
    range: Range<u64>,
    /// False while the translation file is known to lack it.
    may_have_copy: AtomicBool,
}

impl Translation {
    /// Reads the header and the L1 table of an image that was offered as a disk of `size` bytes.
    pub(super) async fn open(
        file: File,
        image: Arc<Image>,
        size: u64,
        is_resumed: bool,
        source: &impl Source<Error = LazyError>,
    ) -> Result<Self, LazyError> {
        let file_size = image.size();
        let copies = Copies {
            file: Arc::new(file),
            image,
            offset: (size.div_ceil(CHUNK_SIZE.into()) * DIGEST_BYTES).next_multiple_of(BLOCK_BYTES),
        };
        let start = copies.first_chunk(source).await?;
        // With a tag that others use, the cache could supply a table that never gets into the translation file.
        let urgent = Tables::new(rand::random(), &start, file_size)?;
        let background = Tables::new(rand::random(), &start, file_size)?;
        let layout = urgent.layout();
        if layout.size() != size {
            return Err(Qcow2Error::Invalid("virtual size").into());
        }

        let l1_range = layout.l1_page(0).start..layout.l1_page(layout.table_count() - 1).end;
        let l1_table = copies.l1_table(l1_range.clone(), source).await?;
        let mut places = Vec::new();
        for index in 0..layout.table_count() {
            let page_start = (layout.l1_page(index).start - l1_range.start) as usize;
            let page = l1_table.get(page_start..).unwrap_or_default();
            if let Some(range) = layout.locate_table(index, page)? {
                places.push(TablePlace {
                    index,
                    range,
                    may_have_copy: is_resumed.into(),
                });
            }
        }
        Ok(Self {
            places,
            urgent,
            background,
            copies,
        })
    }

    pub(super) fn layout(&self) -> &Layout {
        self.urgent.layout()
    }

    fn find_table(&self, index: u64) -> Option<(usize, &TablePlace)> {
        let found = self
            .places
            .binary_search_by_key(&index, |place| place.index);
        found.ok().map(|at| (at, &self.places[at]))
    }

    /// Returns the indexes of all L2 tables that the image has.
    pub(super) fn table_indexes(&self) -> Vec<u64> {
        self.places.iter().map(|place| place.index).collect()
    }

    /// Returns where the L2 table for a byte of the disk is in the image's data, if there is one.
    pub(super) fn table_range_at(&self, offset: u64) -> Option<Range<u64>> {
        let (_, place) = self.find_table(self.layout().table_at(offset))?;
        Some(place.range.clone())
    }

    /// Returns the indexes of the L2 tables that are likely to map these ranges of the image's data, in their order.
    ///
    /// Only reading all tables could tell for certain. But a recorded boot includes the tables that it has used, and
    /// QEMU writes a table just before the clusters that it maps.
    pub(super) fn tables_near(&self, ranges: &[Range<u64>]) -> Vec<u64> {
        if self.places.len() <= FEW_TABLES {
            return self.table_indexes();
        }
        let mut by_offset = Vec::from_iter(&self.places);
        by_offset.sort_by_key(|place| place.range.start);

        let mut seen = HashSet::new();
        let mut indexes = Vec::new();
        for range in ranges {
            let first = by_offset.partition_point(|place| place.range.start <= range.start);
            let near = by_offset[first.saturating_sub(1)..].iter();
            for place in near.take_while(|place| place.range.start < range.end) {
                if seen.insert(place.index) {
                    indexes.push(place.index);
                }
            }
        }
        indexes
    }

    /// Returns an L2 table from memory, from the translation file or else from `source`, which fetches with `priority`.
    /// It is empty if that part of the disk has no table.
    pub(super) async fn table(
        &self,
        index: u64,
        priority: Priority,
        source: &impl Source<Error = LazyError>,
    ) -> Result<Bytes, LazyError> {
        let Some((position, place)) = self.find_table(index) else {
            return Ok(Bytes::new());
        };
        let tables = if priority == Priority::Prefetch {
            &self.background
        } else {
            &self.urgent
        };
        let copied = CopiedTable {
            copies: &self.copies,
            number: position as u64 + 1,
            may_have_copy: &place.may_have_copy,
            source,
        };
        tables.cached(place.range.clone(), &copied).await
    }

    /// Allocates the space for the digests of `data_chunks`, if the file system can.
    pub(super) fn reserve_digest_space(&self, data_chunks: &ChunkRuns) -> io::Result<()> {
        for blocks in digest_blocks(data_chunks).runs() {
            let offset = u64::from(blocks.start) * BLOCK_BYTES;
            let length = blocks.len() as u64 * BLOCK_BYTES;
            match fallocate(&*self.copies.file, FallocateFlags::empty(), offset, length) {
                Err(Errno::OPNOTSUPP) => break,
                allocated => allocated?,
            }
        }
        Ok(())
    }

    /// Records the digest of a raw chunk that has just been made from `extent`.
    pub(super) fn save_digest(&self, extent: &Extent, chunk: &[u8]) -> io::Result<()> {
        let offset = u64::from(extent.chunk_index()) * DIGEST_BYTES;
        let digest = self.digest(extent, chunk);
        self.copies.file.write_all_at(&digest, offset)
    }

    /// Returns the digest that was recorded for a raw chunk, if there is one.
    pub(super) fn saved_digest(&self, index: u32) -> io::Result<Option<Digest>> {
        let mut saved = Digest::default();
        let offset = u64::from(index) * DIGEST_BYTES;
        match self.copies.file.read_exact_at(&mut saved, offset) {
            Err(cause) if cause.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        Ok((saved != Digest::default()).then_some(saved))
    }

    /// Hashes a raw chunk together with what it was made from. Without a manifest, an earlier run may have translated
    /// other bytes than those that later pass the check of the image's hash.
    pub(super) fn digest(&self, extent: &Extent, chunk: &[u8]) -> Digest {
        let mut hasher = blake3::Hasher::new();
        hasher.update(chunk);
        for cluster in extent.clusters() {
            let entry = [
                cluster.target.start as u64,
                cluster.source.start,
                cluster.source.end,
                u64::from(cluster.is_compressed),
            ];
            hasher.update(entry.map(u64::to_le_bytes).as_flattened());
        }
        for source in qcow2::source_chunks(&extent.sources()) {
            let name = self.copies.image.chunk_digest(source);
            hasher.update(&name.map_or([0; 32], |name| name.0));
        }
        hasher.finalize().into()
    }
}

/// Returns the disk space for the digests of `data_chunks`.
pub(super) fn digest_bytes(data_chunks: &ChunkRuns) -> u64 {
    digest_blocks(data_chunks).count() as u64 * BLOCK_BYTES
}

/// Returns the disk space that the backing file and the translation file of an image take in the end.
pub(super) fn total_disk_bytes(image: &Image, disk: &DiskSummary) -> u64 {
    let chunk = u64::from(CHUNK_SIZE);
    let tables = if image.has_verified_chunks() {
        disk.table_bytes
    } else {
        disk.tables.saturating_mul(chunk)
    };
    let copies = tables.saturating_add(chunk).min(image.size());
    disk.data_chunks.bytes(disk.size) + digest_bytes(&disk.data_chunks) + copies
}

/// Returns the blocks of the translation file that have the digests of `data_chunks`.
fn digest_blocks(data_chunks: &ChunkRuns) -> ChunkRuns {
    const PER_BLOCK: u32 = (BLOCK_BYTES / DIGEST_BYTES) as u32;
    let runs = data_chunks.runs().iter();
    runs.map(|run| run.start / PER_BLOCK..run.end.div_ceil(PER_BLOCK))
        .collect()
}
