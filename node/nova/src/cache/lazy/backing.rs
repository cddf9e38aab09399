//! The backing file of a lazy image and its maps. A chunk or a block enters a map only after the file holds it.
//!
//! The file is synced now and then while it is completed. After a crash of the host, it may hold anything behind the
//! chunks that the map counts as synced. All functions that return an `io::Result` block.

use std::{
    collections::HashMap,
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
};

use bytes::Bytes;
use glimpse_base::sparse::{is_zero, next_data};
use glimpse_cache::{Cache, chunk_index, chunk_offset};
use glimpse_edge::data::ChunkFile;
use glimpse_protocol::chunk_runs::ChunkRuns;
use parking_lot::Mutex;
use rustix::{
    fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate},
    io::Errno,
};

use super::chunk_set::ChunkSet;
use crate::{
    cache::{
        base::{disk_usage, not_found_as_none, set_nova_file_mode},
        page_cache,
    },
    mount::{
        block_map::{BlockMap, block_mask},
        chunk_map::{ChunkMap, ChunkState, MapState},
        layout::{ImageName, Layout},
    },
};

/// Creates the backing file and the map of an image, or repairs them after a crash or a reboot.
pub(super) fn prepare_backing_and_map(
    layout: &Layout,
    name: ImageName,
    size: u64,
) -> io::Result<ChunkMap> {
    let has_file = backing_file_exists(layout, name, size)?;
    if has_file && let Some(map) = open_chunk_map(layout, name, size)? {
        return Ok(map);
    }
    // A new file needs a new map. A guest may still have the old file open, and would take its holes for data.
    not_found_as_none(fs::remove_file(layout.chunk_map(name)))?;
    let map = ChunkMap::create(layout, name, size)?;
    if !has_file {
        let path = layout.backing_file(name);
        not_found_as_none(fs::remove_file(&path))?;
        let file = layout.open(&path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
        set_nova_file_mode(&file)?;
        file.set_len(size)?;
        file.sync_all()?;
    }
    // This tells the mount from the start that it may ask for blocks. It can do without.
    drop(BlockMap::prepare(layout, name, &map));
    Ok(map)
}

/// Returns an image's map, or `None` if it is missing or damaged. Resets a map from another boot.
fn open_chunk_map(layout: &Layout, name: ImageName, size: u64) -> io::Result<Option<ChunkMap>> {
    let map = match not_found_as_none(ChunkMap::open(layout, name)) {
        Err(cause) if cause.kind() == io::ErrorKind::InvalidData => None,
        opened => opened?.filter(|map| map.size() == size),
    };
    if let Some(map) = &map
        && map.state()? == MapState::Stale
    {
        map.reset()?;
    }
    Ok(map)
}

/// Returns true if the image has a backing file of the right size.
pub(super) fn backing_file_exists(layout: &Layout, name: ImageName, size: u64) -> io::Result<bool> {
    let metadata = not_found_as_none(fs::symlink_metadata(layout.backing_file(name)))?;
    Ok(metadata.is_some_and(|metadata| metadata.is_file() && metadata.len() == size))
}

/// An open backing file with its map.
pub(super) struct BackingFile {
    file: File,
    map: ChunkMap,
    /// The chunks that the map does not list, which can be looked up without I/O.
    missing: Mutex<ChunkSet>,
    /// `None` if the file could not be made, as on a full disk. The mount then asks for whole chunks.
    block_map: Mutex<Option<BlockMap>>,
    /// A copy of the masks of the missing chunks that have blocks. A mask changes only under the lock of `block_map`.
    blocks: Mutex<HashMap<u32, u16>>,
    /// Held during a sync, so that no chunk is taken back meanwhile and still counted as synced.
    syncing: Mutex<()>,
}

impl BackingFile {
    /// Opens the files that [`prepare_backing_and_map`] has made.
    pub(super) fn open(layout: &Layout, name: ImageName) -> io::Result<Self> {
        let file = layout.open(&layout.backing_file(name), OFlags::RDWR)?;
        let map = ChunkMap::open(layout, name)?;
        let mut missing = ChunkSet::default();
        for run in map.missing_chunks()?.runs() {
            missing.insert(run.clone());
        }
        let (block_map, masks) = BlockMap::prepare(layout, name, &map).ok().unzip();
        Ok(Self {
            file,
            map,
            missing: Mutex::new(missing),
            block_map: Mutex::new(block_map),
            blocks: Mutex::new(masks.unwrap_or_default()),
            syncing: Mutex::new(()),
        })
    }

    pub(super) fn size(&self) -> u64 {
        self.map.size()
    }

    pub(super) fn chunk_count(&self) -> u32 {
        self.map.chunk_count()
    }

    pub(super) fn has_chunk(&self, index: u32) -> bool {
        index < self.chunk_count() && !self.missing.lock().contains(index)
    }

    /// Returns true if the file has all blocks of a range within one chunk.
    pub(super) fn has(&self, range: &Range<u64>) -> bool {
        let index = chunk_index(range.start);
        // The mask comes first, because it is dropped after its chunk has become complete.
        let present = self.present_blocks(index);
        self.has_chunk(index) || block_mask(range, index) & !present == 0
    }

    /// Returns true if the file has no part of a chunk.
    pub(super) fn has_nothing_of(&self, index: u32) -> bool {
        self.present_blocks(index) == 0 && !self.has_chunk(index)
    }

    fn present_blocks(&self, index: u32) -> u16 {
        self.blocks.lock().get(&index).copied().unwrap_or(0)
    }

    /// Returns the indexes of the chunks that are not in the file.
    pub(super) fn missing_chunks(&self) -> Vec<u32> {
        self.missing.lock().runs_in(0..u32::MAX).flatten().collect()
    }

    /// Returns the number of chunks that are not in the file.
    pub(super) fn missing_count(&self) -> usize {
        self.missing.lock().count()
    }

    /// Returns the disk space that the file takes, including reserved space.
    pub(super) fn disk_usage(&self) -> io::Result<u64> {
        Ok(disk_usage(&self.file.metadata()?))
    }

    /// Allocates the space for all chunks that may hold data, so that a disk that fills up later cannot stop a guest.
    /// Does nothing on a file system that cannot allocate in advance.
    pub(super) fn preallocate_data_chunks(&self, data_chunks: &ChunkRuns) -> io::Result<()> {
        for run in data_chunks.runs() {
            match self.fallocate_chunks(FallocateFlags::KEEP_SIZE, run) {
                Err(Errno::OPNOTSUPP) => break,
                allocated => allocated?,
            }
        }
        Ok(())
    }

    /// Adds all chunks but `data_chunks` to the map, as zeros.
    pub(super) fn add_zero_chunks(&self, data_chunks: &ChunkRuns) -> io::Result<()> {
        for hole in data_chunks.holes(self.chunk_count()).runs() {
            let runs = Vec::from_iter(self.missing.lock().runs_in(hole.clone()));
            runs.into_iter().try_for_each(|run| self.write_zeros(run))?;
        }
        Ok(())
    }

    /// Writes a chunk and adds it to the map. A chunk of zeros becomes a hole. A guest may be reading blocks of the
    /// chunk meanwhile. Those were verified against the same manifest, so their bytes do not change.
    pub(super) fn write(&self, index: u32, chunk: &[u8]) -> io::Result<()> {
        if self.has_chunk(index) {
            return Ok(());
        }
        if is_zero(chunk) {
            return self.write_zeros(index..index + 1);
        }
        self.file.write_all_at(chunk, chunk_offset(index))?;
        self.set_chunk_state(index, ChunkState::Data)
    }

    /// Writes whole blocks of one chunk, and adds them to the block map.
    pub(super) fn write_blocks(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let range = offset..offset + bytes.len() as u64;
        if self.has(&range) {
            return Ok(());
        }
        self.file.write_all_at(bytes, offset)?;
        let index = chunk_index(offset);
        self.update_blocks(index, |mask| mask | block_mask(&range, index))
    }

    fn update_blocks(&self, index: u32, update: impl FnOnce(u16) -> u16) -> io::Result<()> {
        let block_map = self.block_map.lock();
        let mask = update(self.present_blocks(index));
        if let Some(block_map) = &*block_map {
            block_map.set(index, mask)?;
        }
        self.blocks.lock().insert(index, mask);
        Ok(())
    }

    fn write_zeros(&self, run: Range<u32>) -> io::Result<()> {
        let punched =
            self.fallocate_chunks(FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, &run);
        if punched.is_err() {
            for index in run.clone() {
                let found = self.read(index)?;
                if !is_zero(&found) {
                    self.file
                        .write_all_at(&Cache::zeros(found.len()), chunk_offset(index))?;
                }
            }
        }
        self.map.set(run.clone(), ChunkState::Zero)?;
        self.missing.lock().remove(run);
        Ok(())
    }

    /// Returns what the disk holds at a chunk's offset, whether or not the chunk is in the map.
    pub(super) fn read(&self, index: u32) -> io::Result<Bytes> {
        page_cache::read_uncached(&self.file, self.size(), index)
    }

    /// Returns true if the file system knows that nothing has been written at a chunk's offset. Blocks.
    pub(super) fn is_unwritten(&self, index: u32) -> bool {
        next_data(&self.file, chunk_offset(index)).is_none_or(|data| chunk_index(data) > index)
    }

    /// Returns true if the file holds only zeros at a chunk's offset.
    pub(super) fn is_zero_chunk(&self, index: u32) -> io::Result<bool> {
        Ok(self.map.get(index)? == ChunkState::Zero || is_zero(&self.read(index)?))
    }

    /// Changes a chunk's entry in the map.
    pub(super) fn set_chunk_state(&self, index: u32, state: ChunkState) -> io::Result<()> {
        let run = index..index + 1;
        if state == ChunkState::Missing {
            self.update_blocks(index, |_| 0)?;
            self.map.set(run.clone(), state)?;
            self.missing.lock().insert(run);
        } else {
            self.map.set(run.clone(), state)?;
            self.missing.lock().remove(run);
            self.blocks.lock().remove(&index);
        }
        Ok(())
    }

    /// Makes the mount fail all reads.
    pub(super) fn mark_failed(&self) -> io::Result<()> {
        self.map.mark_failed()
    }

    /// Removes a corrupt chunk from the map, so that it is fetched again.
    pub(super) fn take_back(&self, index: u32) -> io::Result<()> {
        let _syncing = self.syncing.lock();
        if index < self.map.synced_count()? {
            self.map.set_synced_count(index)?;
        }
        self.set_chunk_state(index, ChunkState::Missing)
    }

    /// Returns those of `data_chunks` that are in the map, but not among the synced chunks at its start.
    pub(super) fn unsynced_chunks(&self, data_chunks: &ChunkRuns) -> io::Result<Vec<u32>> {
        let synced = self.map.synced_count()?;
        let later = data_chunks.chunks().skip_while(|index| *index < synced);
        Ok(later.filter(|index| self.has_chunk(*index)).collect())
    }

    /// Makes the file durable, and drops the `unneeded` chunks from the page cache. If all that the file has
    /// `is_verified`, a later run will trust the chunks before the first missing one.
    pub(super) fn sync(
        &self,
        data_chunks: &ChunkRuns,
        unneeded: Vec<u32>,
        is_verified: bool,
    ) -> io::Result<()> {
        let _syncing = self.syncing.lock();
        let first_missing = self.missing.lock().runs_in(0..u32::MAX).next();
        if let Err(cause) = self.file.sync_data() {
            // The kernel now takes the pages that it could not write for clean, and may drop them at any time.
            let mut in_doubt = self.unsynced_chunks(data_chunks)?;
            let partial = Vec::from_iter(self.blocks.lock().keys().copied());
            in_doubt.extend(partial.into_iter().filter(|index| !self.has_chunk(*index)));
            for index in in_doubt {
                self.set_chunk_state(index, ChunkState::Missing)?;
            }
            fadvise(&self.file, 0, None, Advice::DontNeed)?;
            return Err(cause);
        }

        page_cache::drop_chunks(&self.file, unneeded);
        if is_verified {
            let count = first_missing.map_or(self.chunk_count(), |run| run.start);
            self.map.set_synced_count(count)?;
        }
        Ok(())
    }

    fn fallocate_chunks(&self, mode: FallocateFlags, run: &Range<u32>) -> Result<(), Errno> {
        let start = chunk_offset(run.start);
        let end = chunk_offset(run.end).min(self.map.size());
        fallocate(&self.file, mode, start, end - start)
    }
}

impl ChunkFile for BackingFile {
    fn has_chunk(&self, index: u32) -> bool {
        Self::has_chunk(self, index)
    }

    fn read(&self, index: u32) -> io::Result<Bytes> {
        // Hosts that fill an image together ask for the latest chunks, which are still in the page cache.
        if index >= self.map.synced_count()? {
            return page_cache::read_cached(&self.file, self.size(), index);
        }
        Self::read(self, index)
    }

    fn write(&self, index: u32, chunk: &[u8]) -> io::Result<()> {
        Self::write(self, index, chunk)
    }

    fn discard(&self, index: u32) {
        if let Err(cause) = self.take_back(index) {
            tracing::warn!(%cause, chunk = index, "cannot remove a corrupt chunk from a lazy image's map");
        }
    }
}
