//! What the edge keeps about a qcow2 image whose backing file is the raw disk, until that file is complete.
//!
//! The image's manifest describes only source chunks. A translation file beside the backing file therefore has a digest
//! for each raw chunk. After the digests it has sparse copies of the first source chunk and of the qcow2 tables, so that
//! recovery needs neither the upstream nor the chunk cache, and then a digest for each table. Without a manifest, and in
//! a file of release 0.2.0, it has the whole source chunks around the tables instead. The file is never synced, and all
//! that is read from it is checked. All functions that return an `io::Result` block.

use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use glimpse_cache::{CHUNK_SIZE, ChunkName, chunk_len, chunk_offset, overlapping_chunks};
use glimpse_edge::data::Image;
use glimpse_format::qcow2::{Disk, Qcow2Error};
use glimpse_http::qcow2;
use glimpse_protocol::chunk_runs::ChunkRuns;
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};

use super::{backing::BackingFile, error::LazyError, lookup_cache::has_verified_chunks};
use crate::cache::blocking;

const DIGEST_BYTES: u64 = blake3::OUT_LEN as u64;
const BLOCK_BYTES: u64 = 4096;

/// The tables of a qcow2 image, and its open translation file.
pub(super) struct Translation {
    pub(super) disk: Disk,
    image: Arc<Image>,
    file: Arc<File>,
}

impl Translation {
    /// Loads the tables of an image that was offered as a disk of `size` bytes. `fetch` returns a source chunk, and
    /// `fetch_tables` ranges of the image's data.
    pub(super) async fn load<F, T>(
        file: File,
        image: Arc<Image>,
        size: u64,
        fetch: impl Fn(u32) -> F,
        fetch_tables: impl Fn(Vec<Range<u64>>) -> T,
    ) -> Result<Self, LazyError>
    where
        F: Future<Output = Result<Bytes, LazyError>>,
        T: Future<Output = Result<Vec<Bytes>, LazyError>>,
    {
        let file = Arc::new(file);
        let copy = |index: u32| ChunkCopy {
            file: Arc::clone(&file),
            offset: digest_area_bytes(size) + chunk_offset(index),
            length: image.chunk_len(index),
            digest: image.chunk_digest(index),
        };
        let read = |index: u32| copy(index).read_or_fetch(fetch(index));

        let no_fetch = || std::future::ready(Err(LazyError::Withdrawn));
        let read_only = |index: u32| copy(index).read_or_fetch(no_fetch());
        let next_number = AtomicU64::new(0);
        let read_tables = |ranges: Vec<Range<u64>>| {
            let copies = TableCopies {
                file: Arc::clone(&file),
                image: Arc::clone(&image),
                offset: digest_area_bytes(size),
                first_number: next_number.fetch_add(ranges.len() as u64, Ordering::Relaxed),
                ranges: ranges.clone(),
            };
            copies.read_or_fetch(fetch_tables(ranges))
        };

        let (disk, _) = if !has_verified_chunks(&image) {
            qcow2::load(image.size(), &read).await?
        } else if let Ok(from_chunks) = qcow2::load(image.size(), &read_only).await {
            from_chunks
        } else {
            let start = read(0).await?;
            qcow2::load_tables(&start, image.size(), &read_tables).await?
        };
        if disk.size() != size {
            return Err(Qcow2Error::Invalid("virtual size").into());
        }
        Ok(Self { disk, image, file })
    }

    /// Allocates the space for the digests, if the file system can.
    pub(super) fn reserve_digest_space(&self) -> io::Result<()> {
        let length = digest_area_bytes(self.disk.size());
        match fallocate(&*self.file, FallocateFlags::empty(), 0, length) {
            Err(Errno::OPNOTSUPP) => Ok(()),
            allocated => Ok(allocated?),
        }
    }

    /// Records the digest of a raw chunk that has just been translated.
    pub(super) fn save_digest(&self, index: u32, chunk: &[u8]) -> io::Result<()> {
        self.file.write_all_at(
            &self.hash_chunk_with_sources(index, chunk),
            u64::from(index) * DIGEST_BYTES,
        )
    }

    /// Returns true if the backing file holds the translation of the source chunks whose digests the image has.
    pub(super) fn matches_digest(&self, backing: &BackingFile, index: u32) -> io::Result<bool> {
        let mut saved = [0_u8; blake3::OUT_LEN];
        match self
            .file
            .read_exact_at(&mut saved, u64::from(index) * DIGEST_BYTES)
        {
            Err(cause) if cause.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
            read => read?,
        }
        Ok(saved != [0; blake3::OUT_LEN]
            && saved == self.hash_chunk_with_sources(index, &backing.read(index)?))
    }

    /// Hashes a raw chunk together with what it was made from. Without a manifest, an earlier run may have translated
    /// other bytes than those that later pass the check of the image's hash.
    fn hash_chunk_with_sources(&self, index: u32, chunk: &[u8]) -> [u8; blake3::OUT_LEN] {
        let mut hasher = blake3::Hasher::new();
        hasher.update(chunk);
        for cluster in self.disk.data_clusters_in_chunk(index) {
            let entry = [
                cluster.target.start as u64,
                cluster.source.start,
                cluster.source.end,
                u64::from(cluster.is_compressed),
            ];
            hasher.update(entry.map(u64::to_le_bytes).as_flattened());
        }
        for source in qcow2::source_chunks(&qcow2::source_ranges(&self.disk, index)) {
            hasher.update(
                &self
                    .image
                    .chunk_digest(source)
                    .map_or([0; 32], |name| name.0),
            );
        }
        hasher.finalize().into()
    }
}

/// The place of a source chunk in the translation file.
#[derive(Clone)]
struct ChunkCopy {
    file: Arc<File>,
    offset: u64,
    length: u32,
    digest: Option<ChunkName>,
}

impl ChunkCopy {
    async fn read_or_fetch(
        self,
        fetch: impl Future<Output = Result<Bytes, LazyError>>,
    ) -> Result<Bytes, LazyError> {
        let copy = self.clone();
        if let Ok(Some(chunk)) = blocking(move || copy.read()).await {
            return Ok(chunk);
        }
        let chunk = fetch.await?;
        let bytes = chunk.clone();
        // Without the copy, the next run fetches the chunk again.
        drop(blocking(move || self.file.write_all_at(&bytes, self.offset)).await);
        Ok(chunk)
    }

    fn read(&self) -> io::Result<Option<Bytes>> {
        let mut chunk = vec![0_u8; self.length as usize];
        self.file.read_exact_at(&mut chunk, self.offset)?;
        let is_intact = Some(ChunkName::of([&chunk])) == self.digest;
        Ok(is_intact.then(|| chunk.into()))
    }
}

/// The places of some tables in the translation file.
#[derive(Clone)]
struct TableCopies {
    file: Arc<File>,
    image: Arc<Image>,
    /// Where the copy of the image's data begins.
    offset: u64,
    /// How many tables are loaded before these.
    first_number: u64,
    ranges: Vec<Range<u64>>,
}

impl TableCopies {
    async fn read_or_fetch(
        self,
        fetch: impl Future<Output = Result<Vec<Bytes>, LazyError>>,
    ) -> Result<Vec<Bytes>, LazyError> {
        let copies = self.clone();
        if let Ok(tables) = blocking(move || copies.read()).await {
            return Ok(tables);
        }
        let tables = fetch.await?;
        let saved = tables.clone();
        // Without the copies, the next run fetches the tables again.
        drop(blocking(move || self.write(&saved)).await);
        Ok(tables)
    }

    fn read(&self) -> io::Result<Vec<Bytes>> {
        let mut tables = Vec::new();
        for (number, range) in (self.first_number..).zip(&self.ranges) {
            let mut digest = [0; blake3::OUT_LEN];
            self.file
                .read_exact_at(&mut digest, self.digest_offset(number))?;
            let mut table = vec![0; (range.end - range.start) as usize];
            self.file
                .read_exact_at(&mut table, self.offset + range.start)?;
            if digest != self.digest(range, &table) {
                return Err(io::ErrorKind::InvalidData.into());
            }
            tables.push(Bytes::from(table));
        }
        Ok(tables)
    }

    fn write(&self, tables: &[Bytes]) -> io::Result<()> {
        for ((number, range), table) in (self.first_number..).zip(&self.ranges).zip(tables) {
            self.file.write_all_at(table, self.offset + range.start)?;
            self.file
                .write_all_at(&self.digest(range, table), self.digest_offset(number))?;
        }
        Ok(())
    }

    fn digest_offset(&self, number: u64) -> u64 {
        self.offset + self.image.size() + number * DIGEST_BYTES
    }

    /// Hashes a verified table together with the image and the place that it is from.
    fn digest(&self, range: &Range<u64>, table: &[u8]) -> [u8; blake3::OUT_LEN] {
        let mut hasher = blake3::Hasher::new_keyed(&self.image.tag);
        hasher.update(&range.start.to_le_bytes()).update(table);
        hasher.finalize().into()
    }
}

/// Returns true if a raw chunk is known to be zeros: it has no clusters, or only preallocated ones.
pub(super) fn is_raw_chunk_zero(disk: &Disk, image: &Image, index: u32) -> bool {
    disk.data_clusters_in_chunk(index).iter().all(|cluster| {
        !cluster.is_compressed
            && overlapping_chunks(&cluster.source).all(|source| image.is_zero_chunk(source))
    })
}

/// Returns the raw chunks that are not known to be zeros.
pub(super) fn raw_data_chunks(disk: &Disk, image: &Image) -> ChunkRuns {
    let data = (0..disk.chunk_count()).filter(|index| !is_raw_chunk_zero(disk, image, *index));
    data.map(|index| index..index + 1).collect()
}

/// Returns the disk space that the raw chunks and their digests need.
pub(super) fn raw_conversion_disk_bytes(disk: &Disk, image: &Image) -> u64 {
    let data = (0..disk.chunk_count()).filter(|index| !is_raw_chunk_zero(disk, image, *index));
    let lengths = data.map(|index| u64::from(chunk_len(disk.size(), index)));
    lengths.sum::<u64>() + digest_area_bytes(disk.size())
}

fn digest_area_bytes(disk_size: u64) -> u64 {
    (disk_size.div_ceil(CHUNK_SIZE.into()) * DIGEST_BYTES).next_multiple_of(BLOCK_BYTES)
}
