//! The block map: a file that says which blocks of the chunks that are still missing are already in the backing file.
//! With it, a guest's small read need not wait for a whole chunk.
//!
//! The file has a key and then a 16-bit mask for each chunk. It counts only while its chunk map is current and has the same key. A new or emptied
//! chunk map has no key, so blocks from another boot or of another backing file are never served. All I/O here blocks.

use std::{
    collections::HashMap,
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
};

use glimpse_base::sparse::is_zero;
use glimpse_cache::{CHUNK_SIZE, chunk_offset, range_in_chunk};
use rustix::fs::OFlags;

use crate::mount::{
    chunk_map::{ChunkMap, PAGE_ENTRIES, allocate_zeros},
    layout::{ImageName, Layout},
};

/// The size of a block. Bit `n` of a chunk's mask stands for its block `n`.
pub(crate) const BLOCK_BYTES: u64 = CHUNK_SIZE as u64 / u16::BITS as u64;

const KEY_BYTES: u64 = 8;

/// Returns the blocks of the chunk at `index` that overlap a range of the image.
pub(crate) fn block_mask(range: &Range<u64>, index: u32) -> u16 {
    let bytes = range_in_chunk(range, index, CHUNK_SIZE as usize);
    if bytes.is_empty() {
        return 0;
    }
    let blocks = bytes.start as u64 / BLOCK_BYTES..(bytes.end as u64).div_ceil(BLOCK_BYTES);
    blocks.fold(0, |mask, block| mask | (1 << block))
}

/// Returns the offsets in the image of the blocks in a chunk's mask.
pub(crate) fn block_offsets(index: u32, mask: u16) -> impl Iterator<Item = u64> {
    (0..u16::BITS)
        .filter(move |block| mask & (1 << block) != 0)
        .map(move |block| chunk_offset(index) + u64::from(block) * BLOCK_BYTES)
}

/// Returns the masks of `chunks`. Fails unless the image has a block map that belongs to `map`.
pub(crate) fn read_masks(
    layout: &Layout,
    name: ImageName,
    map: &ChunkMap,
    chunks: Range<u32>,
) -> io::Result<Vec<u16>> {
    let file = layout.open(&layout.block_map(name), OFlags::RDONLY)?;
    let masks = BlockMap(file).masks(map, chunks)?;
    Ok(masks.into_iter().map(u16::from_le_bytes).collect())
}

/// An open block map.
pub(crate) struct BlockMap(File);

impl BlockMap {
    /// Opens the block map for the edge, and returns it with the masks that are not empty. Replaces it first unless it
    /// belongs to `map`.
    pub(crate) fn prepare(
        layout: &Layout,
        name: ImageName,
        map: &ChunkMap,
    ) -> io::Result<(Self, HashMap<u32, u16>)> {
        let path = layout.block_map(name);
        if let Ok(blocks) = layout.open(&path, OFlags::RDWR).map(Self)
            && let Ok(masks) = blocks.used_masks(map)
        {
            return Ok((blocks, masks));
        }

        // It must be a new file, because a task that fills an earlier backing file may still write to the old one.
        drop(fs::remove_file(&path));
        let blocks = Self(layout.open(&path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?);

        let key = rand::random::<u64>().max(1);
        blocks.0.write_all_at(&key.to_le_bytes(), 0)?;
        allocate_zeros(&blocks.0, KEY_BYTES..mask_offset(map.chunk_count()))?;
        map.set_block_map_key(key)?;
        Ok((blocks, HashMap::new()))
    }

    /// Writes a chunk's mask. Call it only after those blocks are in the backing file.
    pub(crate) fn set(&self, index: u32, mask: u16) -> io::Result<()> {
        self.0.write_all_at(&mask.to_le_bytes(), mask_offset(index))
    }

    fn used_masks(&self, map: &ChunkMap) -> io::Result<HashMap<u32, u16>> {
        let mut used = HashMap::new();
        for first in (0..map.chunk_count()).step_by(PAGE_ENTRIES) {
            let end = first.saturating_add(PAGE_ENTRIES as u32);
            let chunks = first..end.min(map.chunk_count());
            let page = self.masks(map, chunks.clone())?;
            if !is_zero(page.as_flattened()) {
                let masks = chunks.zip(page.into_iter().map(u16::from_le_bytes));
                used.extend(masks.filter(|(_, mask)| *mask != 0));
            }
        }
        Ok(used)
    }

    fn masks(&self, map: &ChunkMap, chunks: Range<u32>) -> io::Result<Vec<[u8; 2]>> {
        let expected = map.block_map_key()?;
        let mut masks = vec![[0; 2]; chunks.len()];
        self.0
            .read_exact_at(masks.as_flattened_mut(), mask_offset(chunks.start))?;
        let mut key = [0; KEY_BYTES as usize];
        self.0.read_exact_at(&mut key, 0)?;

        if expected != Some(u64::from_le_bytes(key)) {
            return Err(io::Error::other("the block map is outdated"));
        }
        Ok(masks)
    }
}

fn mask_offset(index: u32) -> u64 {
    KEY_BYTES + 2 * u64::from(index)
}
