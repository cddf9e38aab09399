//! The temporary file of a seed, which a later attempt can continue.
//!
//! Chunks are written nearly in order and synced in batches. All but the last [`UNSYNCED_CHUNKS`] data chunks within the
//! file's length are therefore on the disk, also after a crash, and no other record of the progress is needed. All
//! functions that return an `io::Result` block.

use std::{
    collections::HashSet,
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use glimpse_base::{disk_space::DiskSpace, sparse::is_zero};
use glimpse_cache::{ChunkName, chunk_offset};
use glimpse_edge::data::{ChunkFile, Image};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use crate::cache::{
    Nova,
    base::set_nova_file_mode,
    page_cache::{self, BATCH_CHUNKS},
};

/// Maximum number of chunks that may be written beyond those that wait for their batch.
pub(super) const MAX_CHUNKS_AHEAD: usize = 32;
const UNSYNCED_CHUNKS: usize = BATCH_CHUNKS + MAX_CHUNKS_AHEAD;

/// Blocks of this many zeros become holes.
const BLOCK_BYTES: usize = 4096;

pub(super) struct SeedFile {
    nova: Arc<Nova>,
    image: Arc<Image>,
    file: File,
    /// The chunks before this one are left from an earlier attempt.
    pub(super) kept: u32,
    /// The chunks that this attempt has written.
    written: Mutex<HashSet<u32>>,
    /// Held during a write, so that the file's length only grows.
    writing: Mutex<()>,
    is_corrupt: AtomicBool,
}

impl SeedFile {
    /// Creates the file, or keeps the intact part of an existing one.
    pub(super) fn open(nova: Arc<Nova>, image: Arc<Image>, path: &Path) -> io::Result<Self> {
        let file = nova.layout.open(path, OFlags::RDWR | OFlags::CREATE)?;
        set_nova_file_mode(&file)?;
        // The fetches of an aborted attempt may still be writing.
        file.lock()?;

        let length = file.metadata()?.len();
        let kept = count_intact_chunks(&file, length, &image);
        file.set_len(chunk_offset(kept).min(image.size()))?;
        file.sync_data()?;
        Ok(Self {
            nova,
            image,
            file,
            kept,
            written: Mutex::default(),
            writing: Mutex::default(),
            is_corrupt: AtomicBool::new(false),
        })
    }

    /// Syncs the file, and drops these chunks and their copies in the chunk cache from the page cache.
    pub(super) fn write_back(&self, chunks: Vec<u32>) -> io::Result<()> {
        self.file.sync_data()?;
        let plane = &self.nova.plane;
        plane.drop_cached_pages(&self.image, chunks.iter().copied());
        page_cache::drop_chunks(&self.file, chunks);
        Ok(())
    }

    /// Gives the file its full length and syncs it. Call it once all chunks with data are written.
    pub(super) fn finish(&self, unsynced: Vec<u32>) -> io::Result<()> {
        if self.is_corrupt.load(Ordering::Relaxed) {
            return Err(io::Error::other("a chunk has changed since it was written"));
        }
        self.file.set_len(self.image.size())?;
        self.write_back(unsynced)?;
        // On NFS, this lock would conflict with those of QEMU.
        self.file.unlock()
    }
}

impl ChunkFile for SeedFile {
    fn has_chunk(&self, index: u32) -> bool {
        index < self.kept || self.written.lock().contains(&index)
    }

    fn read(&self, index: u32) -> io::Result<Bytes> {
        page_cache::read_uncached(&self.file, self.image.size(), index)
    }

    /// Leaves holes for the chunk's blocks of zeros.
    fn write(&self, index: u32, chunk: &[u8]) -> io::Result<()> {
        let _writing = self.writing.lock();
        if self.has_chunk(index) {
            return Ok(());
        }
        // Instances' disks grow too, so the free space at the start is no guarantee.
        if DiskSpace::of(&self.nova.base.instances)?.free < self.nova.config.min_free_space {
            return Err(io::Error::other(
                "less than edge.nova.min_free_space is free",
            ));
        }
        let offset = chunk_offset(index);
        let end = offset + chunk.len() as u64;
        if self.file.metadata()?.len() < end {
            self.file.set_len(end)?;
        }
        write_sparse(&self.file, offset, chunk)?;
        self.written.lock().insert(index);
        Ok(())
    }

    fn discard(&self, _: u32) {
        self.is_corrupt.store(true, Ordering::Relaxed);
    }
}

/// Returns how many chunks at the start of a file of `length` bytes are right. Reads only those that may not be synced.
fn count_intact_chunks(file: &File, length: u64, image: &Image) -> u32 {
    let data_chunks = image.data_chunks();
    let chunks = data_chunks.chunks();
    let begun = Vec::from_iter(chunks.take_while(|index| chunk_offset(*index) < length));

    let mut intact = 0;
    for index in &begun[begun.len().saturating_sub(UNSYNCED_CHUNKS)..] {
        let chunk = page_cache::read_uncached(file, image.size(), *index);
        if !chunk.is_ok_and(|chunk| Some(ChunkName::of([chunk])) == image.chunk_digest(*index)) {
            return *index;
        }
        intact = index + 1;
    }
    intact
}

fn write_sparse(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let is_hole = Vec::from_iter(bytes.chunks(BLOCK_BYTES).map(is_zero));
    let mut start = 0;
    for run in is_hole.chunk_by(|a, b| a == b) {
        let end = bytes.len().min(start + run.len() * BLOCK_BYTES);
        if !run[0] {
            file.write_all_at(&bytes[start..end], offset + start as u64)?;
        }
        start = end;
    }
    Ok(())
}
