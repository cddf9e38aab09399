//! What the edge keeps about a qcow2 image whose backing file is the raw disk, until that file is complete.
//!
//! The image's manifest describes only source chunks. A translation file beside the backing file therefore has a digest
//! for each raw chunk. After the digests it has sparse copies of the source chunks with the qcow2 tables, so that
//! recovery needs neither the upstream nor the chunk cache. The file is never synced, and all that is read from it is
//! checked. All functions that return an `io::Result` block.

use std::{fs::File, io, os::unix::fs::FileExt as _, sync::Arc};

use bytes::Bytes;
use glimpse_cache::{CHUNK_SIZE, ChunkName, chunk_len, chunk_offset, overlapping_chunks};
use glimpse_edge::data::Image;
use glimpse_format::qcow2::{Disk, Qcow2Error};
use glimpse_http::qcow2;
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};

use super::{backing::BackingFile, error::LazyError};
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
    /// Loads the tables of an image that was offered as a disk of `size` bytes. `fetch` returns a source chunk.
    pub(super) async fn load<F: Future<Output = Result<Bytes, LazyError>>>(
        file: File,
        image: Arc<Image>,
        size: u64,
        fetch: impl Fn(u32) -> F,
    ) -> Result<Self, LazyError> {
        let file = Arc::new(file);
        let read = |index: u32| {
            let copy = ChunkCopy {
                file: Arc::clone(&file),
                offset: digest_area_bytes(size) + chunk_offset(index),
                length: image.chunk_len(index),
                digest: image.chunk_digest(index),
            };
            copy.read_or_fetch(fetch(index))
        };
        let (disk, _) = qcow2::load(image.size(), &read).await?;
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
        for source in qcow2::source_chunk_indexes(&self.disk, index) {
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

/// Returns true if a raw chunk is known to be zeros: it has no clusters, or only preallocated ones.
pub(super) fn is_raw_chunk_zero(disk: &Disk, image: &Image, index: u32) -> bool {
    disk.data_clusters_in_chunk(index).iter().all(|cluster| {
        !cluster.is_compressed
            && overlapping_chunks(&cluster.source).all(|source| image.is_zero_chunk(source))
    })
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
