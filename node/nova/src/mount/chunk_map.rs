//! The chunk map: a file that says which chunks of a lazy image are in its backing file. The edge writes it, and the
//! mount reads it.
//!
//! The file has a header and then one byte for each chunk. An entry may reach the disk before its chunk does, so the map
//! is only true as long as the kernel's page cache lives. The header therefore holds the kernel's boot ID, and a map from
//! another boot counts as empty. It also says how many chunks at the start of the backing file are all synced. The edge
//! lists those again after a reboot.
//!
//! The mount holds a shared `flock` on the map while the image is open. Only the edge's user and root can open a
//! map, because anyone who can lock it can hold up the mount. All functions here block.

use std::{
    fs::{self, File, FileTimes, TryLockError},
    io,
    ops::Range,
    os::unix::fs::{FileExt, MetadataExt},
    sync::atomic::{AtomicBool, Ordering},
    time::SystemTime,
};

use glimpse_cache::CHUNK_SIZE;
use glimpse_protocol::chunk_runs::ChunkRuns;
use rustix::{
    fs::{FallocateFlags, OFlags, fallocate},
    io::Errno,
};

use crate::mount::layout::{ImageName, Layout, set_times_unless_linked};

/// The header is this text, the image's size (little-endian), the boot ID, a byte that is 1 if the image failed, the
/// number of synced chunks in three bytes, and the key of the block map, which is zero if there is none.
const MAGIC: &[u8; 8] = b"GLMPMAP1";
const BOOT_ID_AT: u64 = 16;
pub(crate) const BOOT_ID_LEN: usize = 36;
const FAILED_AT: u64 = BOOT_ID_AT + BOOT_ID_LEN as u64;
const SYNCED_AT: u64 = FAILED_AT + 1;
const MAX_SYNCED: u32 = (1 << 24) - 1;
const BLOCK_MAP_KEY_AT: u64 = 56;
const HEADER_LEN: u64 = 64;

/// A scan or a long write handles this many entries of a map at a time. A disk of 2 TiB has two million.
pub(super) const PAGE_ENTRIES: usize = 16 << 10;

/// Whether a map's entries can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MapState {
    /// The map was written since the kernel started.
    Current,
    /// The map is from another boot. It lists no chunks until [`ChunkMap::reset`] is called.
    Stale,
    /// The image failed verification. The map lists no chunks, and reads fail.
    Failed,
}

/// A map's entry for one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkState {
    /// The chunk is not in the backing file.
    Missing = 0,
    /// The chunk is in the backing file.
    Data = 1,
    /// The chunk is all zeros, and the backing file reads as zeros there.
    Zero = 2,
}

impl ChunkState {
    fn from_byte(byte: u8) -> Self {
        match byte {
            1 => Self::Data,
            2 => Self::Zero,
            _ => Self::Missing,
        }
    }
}

/// An open chunk map.
#[derive(Debug)]
pub struct ChunkMap {
    file: File,
    size: u64,
    chunk_count: u32,
    /// The boot ID of the running kernel.
    boot_id: [u8; BOOT_ID_LEN],
    /// Whether `has_all_chunks` has found the map current, after which no entry of another boot is left in it.
    was_current: AtomicBool,
}

impl ChunkMap {
    /// Creates an empty map for an image of `size` bytes. Fails if the file exists.
    pub fn create(layout: &Layout, name: ImageName, size: u64) -> io::Result<Self> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        let map = Self::new(layout.open(&layout.chunk_map(name), flags)?, size)?;
        map.file
            .write_all_at(&[*MAGIC, size.to_le_bytes()].concat(), 0)?;
        allocate_zeros(&map.file, BOOT_ID_AT..chunk_entry_offset(map.chunk_count))?;
        map.file.write_all_at(&map.boot_id, BOOT_ID_AT)?;
        // After a power cut, a guest may open the image before the edge has started and could repair the map.
        map.file.sync_all()?;
        Ok(map)
    }

    /// Opens an existing map for the edge. Fails with `InvalidData` if the file is not a whole map, as after a crash.
    pub fn open(layout: &Layout, name: ImageName) -> io::Result<Self> {
        Self::load(layout.open(&layout.chunk_map(name), OFlags::RDWR)?)
    }

    /// Opens an existing map for the mount. [`is_open`] is true until the result is dropped.
    pub(crate) fn open_shared(layout: &Layout, name: ImageName) -> io::Result<Self> {
        let file = layout.open(&layout.chunk_map(name), OFlags::RDONLY)?;
        file.lock_shared()?;
        // The edge may have removed the map while it held an `UnusedGuard`.
        match file.metadata()?.nlink() {
            0 => Err(io::ErrorKind::NotFound.into()),
            _ => Self::load(file),
        }
    }

    pub(crate) fn load(file: File) -> io::Result<Self> {
        let length = file.metadata()?.len();
        if length < HEADER_LEN {
            return Err(invalid_data_error("the chunk map has no header"));
        }
        let mut words = [[0; 8]; 2];
        file.read_exact_at(words.as_flattened_mut(), 0)?;
        let map = Self::new(file, u64::from_le_bytes(words[1]))?;
        if words[0] == *MAGIC && length == chunk_entry_offset(map.chunk_count) {
            Ok(map)
        } else {
            Err(invalid_data_error(
                "the chunk map is damaged or has an unknown version",
            ))
        }
    }

    fn new(file: File, size: u64) -> io::Result<Self> {
        let chunk_count = u32::try_from(size.div_ceil(CHUNK_SIZE.into()));
        Ok(Self {
            file,
            size,
            chunk_count: chunk_count.map_err(|_| invalid_data_error("the image is too large"))?,
            boot_id: read_boot_id()?,
            was_current: AtomicBool::new(false),
        })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Tells the mount that the edge is still preparing the image, so that an open goes on waiting.
    pub(crate) fn report_progress(&self) -> io::Result<()> {
        self.file.set_modified(SystemTime::now())
    }

    /// Returns the image's size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the number of chunks in the image.
    pub fn chunk_count(&self) -> u32 {
        self.chunk_count
    }

    /// Reads the map's state from the file.
    pub fn state(&self) -> io::Result<MapState> {
        let mut bytes = [0; BOOT_ID_LEN + 1];
        self.file.read_exact_at(&mut bytes, BOOT_ID_AT)?;
        Ok(match bytes {
            [boot_id @ .., _] if boot_id != self.boot_id => MapState::Stale,
            [.., 0] => MapState::Current,
            _ => MapState::Failed,
        })
    }

    /// Reads one entry. It is `Missing` past the end of the image, and in a map that is not current.
    pub fn get(&self, index: u32) -> io::Result<ChunkState> {
        let mut byte = [0];
        if index < self.chunk_count && self.state()? == MapState::Current {
            self.file
                .read_exact_at(&mut byte, chunk_entry_offset(index))?;
        }
        Ok(ChunkState::from_byte(byte[0]))
    }

    /// Returns true if the map is current and lists all of `chunks`, which must not be empty. The answer cannot be
    /// cached, because the edge may fail the image or take back a corrupt chunk. Entries in the file's first page are
    /// read together with the header, in one system call. Other entries need a second one.
    pub(crate) fn has_all_chunks(&self, chunks: Range<u32>) -> io::Result<bool> {
        if chunks.end > self.chunk_count {
            return Ok(false);
        }
        let is_listed = |byte: &u8| ChunkState::from_byte(*byte) != ChunkState::Missing;
        let start = chunk_entry_offset(chunks.start);
        let mut page = [0; 4096];
        if self.was_current.load(Ordering::Acquire)
            && let Some(bytes) = page.get_mut(..chunk_entry_offset(chunks.end) as usize)
        {
            self.file.read_exact_at(bytes, 0)?;
            return Ok(
                bytes[BOOT_ID_AT as usize..FAILED_AT as usize] == self.boot_id
                    && bytes[FAILED_AT as usize] == 0
                    && bytes.iter().skip(start as usize).all(is_listed),
            );
        }
        if self.state()? != MapState::Current {
            return Ok(false);
        }
        self.was_current.store(true, Ordering::Release);
        let mut entries = vec![0; chunks.len()];
        self.file.read_exact_at(&mut entries, start)?;
        Ok(entries.iter().all(is_listed))
    }

    /// Reads up to a page of entries, from the chunk at `first`. They are all `Missing` in a map that is not current.
    fn read_page(&self, first: u32) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (first..self.chunk_count).len().min(PAGE_ENTRIES)];
        if self.state()? == MapState::Current {
            self.file
                .read_exact_at(&mut bytes, chunk_entry_offset(first))?;
        }
        Ok(bytes)
    }

    /// Returns the first chunk from `from` whose entry is wanted.
    pub(crate) fn find(
        &self,
        from: u32,
        is_wanted: impl Fn(ChunkState) -> bool,
    ) -> io::Result<Option<u32>> {
        for first in (from..self.chunk_count).step_by(PAGE_ENTRIES) {
            let mut states = self
                .read_page(first)?
                .into_iter()
                .map(ChunkState::from_byte);
            if let Some(at) = states.position(&is_wanted) {
                return Ok(Some(first + at as u32));
            }
        }
        Ok(None)
    }

    /// Returns the chunks that the map does not list.
    pub(crate) fn missing_chunks(&self) -> io::Result<ChunkRuns> {
        let mut missing = Vec::new();
        for mut start in (0..self.chunk_count).step_by(PAGE_ENTRIES) {
            for equal in self.read_page(start)?.chunk_by(u8::eq) {
                let end = start + equal.len() as u32;
                if ChunkState::from_byte(equal[0]) == ChunkState::Missing {
                    missing.push(start..end);
                }
                start = end;
            }
        }
        Ok(ChunkRuns::from_iter(missing))
    }

    /// Writes the entries of `chunks`. Call it only after they are in the backing file.
    pub fn set(&self, chunks: Range<u32>, state: ChunkState) -> io::Result<()> {
        if chunks.end > self.chunk_count {
            return Err(invalid_data_error("the chunk is past the end of the image"));
        }
        let entries = chunk_entry_offset(chunks.start)..chunk_entry_offset(chunks.end);
        write_repeated(&self.file, entries, state as u8)
    }

    /// Returns the key of the block map that belongs to this map. A map that is not current has none.
    pub(crate) fn block_map_key(&self) -> io::Result<Option<u64>> {
        let mut key = [0; 8];
        if self.state()? == MapState::Current {
            self.file.read_exact_at(&mut key, BLOCK_MAP_KEY_AT)?;
        }
        Ok(Some(u64::from_le_bytes(key)).filter(|key| *key != 0))
    }

    pub(crate) fn set_block_map_key(&self, key: u64) -> io::Result<()> {
        self.file.write_all_at(&key.to_le_bytes(), BLOCK_MAP_KEY_AT)
    }

    /// Marks the image as failed, so that the mount refuses further opens and reads.
    pub(crate) fn mark_failed(&self) -> io::Result<()> {
        self.file.write_all_at(&[1], FAILED_AT)?;
        self.file.write_all_at(&self.boot_id, BOOT_ID_AT)
    }

    /// Returns how many chunks at the start of the backing file are all synced. A failed image has none.
    pub(crate) fn synced_count(&self) -> io::Result<u32> {
        let mut bytes = [0; 4];
        self.file.read_exact_at(&mut bytes, FAILED_AT)?;
        Ok(match bytes {
            [0, low, middle, high] => {
                u32::from_le_bytes([low, middle, high, 0]).min(self.chunk_count)
            }
            _ => 0,
        })
    }

    /// Records that the first `count` chunks are verified and synced.
    pub(crate) fn set_synced_count(&self, count: u32) -> io::Result<()> {
        let is_lower = count < self.synced_count()?;
        let bytes = count.min(MAX_SYNCED).to_le_bytes();
        self.file.write_all_at(&bytes[..3], SYNCED_AT)?;
        // A crash may bring back an earlier number, which is harmless only if that was lower.
        if is_lower {
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// Makes the map current, with only the synced chunks. It works in place, because the mount may have the file open.
    /// All blocks of the file are written, so that `set` needs no more disk space.
    pub fn reset(&self) -> io::Result<()> {
        let synced = self.synced_count()?;
        self.set_synced_count(synced)?;
        self.file.write_all_at(&[0], FAILED_AT)?;
        self.set_block_map_key(0)?;

        // The entries of synced chunks need not have reached the disk themselves.
        for first in (0..synced).step_by(PAGE_ENTRIES) {
            let offset = chunk_entry_offset(first);
            let mut page = vec![0; (first..synced).len().min(PAGE_ENTRIES)];
            self.file.read_exact_at(&mut page, offset)?;
            for entry in &mut page {
                if ChunkState::from_byte(*entry) == ChunkState::Missing {
                    *entry = ChunkState::Data as u8;
                }
            }
            self.file.write_all_at(&page, offset)?;
        }
        self.set(synced..self.chunk_count, ChunkState::Missing)?;

        // The boot ID comes last, so that a reader never takes old entries for current ones.
        self.file.write_all_at(&self.boot_id, BOOT_ID_AT)
    }
}

/// Keeps the mount from opening an image. Opens wait for it, so hold it only while removing the image's files.
#[derive(Debug)]
pub struct UnusedGuard {
    _lock: Option<File>,
}

/// Locks an image's map, or returns `None` if a mount has the image open. An image without a map is unused.
pub(crate) fn lock_if_unused(layout: &Layout, name: ImageName) -> io::Result<Option<UnusedGuard>> {
    let file = match layout.open(&layout.chunk_map(name), OFlags::RDONLY) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(Some(UnusedGuard { _lock: None }));
        }
        opened => opened?,
    };
    match file.try_lock() {
        Ok(()) => Ok(Some(UnusedGuard { _lock: Some(file) })),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Returns true if a mount has the image open, whether or not it is connected to the edge. It is also true while an
/// [`UnusedGuard`] for the image exists, which includes a concurrent call of this function.
pub fn is_open(layout: &Layout, name: ImageName) -> io::Result<bool> {
    Ok(lock_if_unused(layout, name)?.is_none())
}

/// Records in the map's access time that libvirt may have followed the image's link into the view.
pub(crate) fn record_link_use(layout: &Layout, name: ImageName) -> io::Result<()> {
    let file = layout.open(&layout.chunk_map(name), OFlags::RDONLY)?;
    set_times_unless_linked(&file, FileTimes::new().set_accessed(SystemTime::now()))
}

/// Returns the time of the last [`record_link_use`], or a later one at which the map was read.
pub(crate) fn last_link_use(layout: &Layout, name: ImageName) -> io::Result<SystemTime> {
    fs::symlink_metadata(layout.chunk_map(name))?.accessed()
}

/// Returns the kernel's boot ID as this process sees it. A container may show another one than its host.
pub(crate) fn read_boot_id() -> io::Result<[u8; BOOT_ID_LEN]> {
    let text = fs::read("/proc/sys/kernel/random/boot_id")?;
    text.first_chunk()
        .copied()
        .ok_or_else(|| invalid_data_error("the kernel has no boot ID"))
}

/// Extends a new map by a range of zeros that have their disk space, so that writing an entry needs no more.
pub(super) fn allocate_zeros(file: &File, range: Range<u64>) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), 0, range.end) {
        Err(Errno::OPNOTSUPP) => write_repeated(file, range, 0),
        allocated => Ok(allocated?),
    }
}

fn write_repeated(file: &File, range: Range<u64>, byte: u8) -> io::Result<()> {
    let length_at =
        |offset: u64| range.end.saturating_sub(offset).min(PAGE_ENTRIES as u64) as usize;
    let page = vec![byte; length_at(range.start)];
    for offset in range.clone().step_by(PAGE_ENTRIES) {
        file.write_all_at(&page[..length_at(offset)], offset)?;
    }
    Ok(())
}

fn chunk_entry_offset(index: u32) -> u64 {
    HEADER_LEN + u64::from(index)
}

fn invalid_data_error(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::{ChunkState::*, *};

    fn name() -> ImageName {
        "0a1b2c3d-0000-4000-8000-00000000000f.00112233445566ff"
            .parse()
            .unwrap()
    }

    fn create_test_map() -> (tempfile::TempDir, Layout, ChunkMap) {
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout::new(directory.path());
        fs::create_dir_all(layout.images()).unwrap();
        let map = ChunkMap::create(&layout, name(), (2 << 20) + 1).unwrap();
        (directory, layout, map)
    }

    #[test]
    fn chunk_map_reader_sees_changes_immediately() {
        let (_directory, layout, map) = create_test_map();
        let reader = ChunkMap::open_shared(&layout, name()).unwrap();
        map.set(0..1, Data).unwrap();
        map.set(2..3, Zero).unwrap();
        assert!(map.set(3..4, Data).is_err());
        let states = [0, 1, 2].map(|index| reader.get(index).unwrap());
        assert_eq!(states, [Data, Missing, Zero]);
        for (chunks, is_listed) in [(0..1, true), (2..3, true), (0..2, false), (2..4, false)] {
            assert_eq!(reader.has_all_chunks(chunks).unwrap(), is_listed);
        }
        map.mark_failed().unwrap();
        assert!(!reader.has_all_chunks(0..1).unwrap());
        assert_eq!(reader.state().unwrap(), MapState::Failed);
        assert_eq!(reader.get(0).unwrap(), Missing);
    }

    #[test]
    fn chunk_map_from_before_reboot_is_empty() {
        let (_directory, _, map) = create_test_map();
        map.set(1..2, Data).unwrap();
        map.file.write_all_at(b"other", BOOT_ID_AT).unwrap();
        assert_eq!(
            (map.state().unwrap(), map.get(1).unwrap()),
            (MapState::Stale, Missing)
        );
        map.reset().unwrap();
        assert_eq!(
            (map.state().unwrap(), map.get(1).unwrap()),
            (MapState::Current, Missing)
        );
    }

    #[test]
    fn reboot_keeps_the_synced_chunks_unless_the_image_has_failed() {
        let (_directory, _, map) = create_test_map();
        let entries_after_reboot = || {
            map.file.write_all_at(b"other", BOOT_ID_AT).unwrap();
            map.reset().unwrap();
            [0, 1, 2].map(|index| map.get(index).unwrap())
        };
        map.set(1..2, Zero).unwrap();
        map.set(2..3, Data).unwrap();
        map.set_synced_count(2).unwrap();
        assert_eq!(entries_after_reboot(), [Data, Zero, Missing]);

        map.mark_failed().unwrap();
        assert_eq!(entries_after_reboot(), [Missing; 3]);
        assert_eq!(map.synced_count().unwrap(), 0);
    }

    #[test]
    fn runs_are_written_and_found_across_pages() {
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout::new(directory.path());
        fs::create_dir_all(layout.images()).unwrap();
        let map = ChunkMap::create(&layout, name(), 100_000 << 20).unwrap();
        map.set(5..40_000, Zero).unwrap();
        map.set(99_999..100_000, Data).unwrap();

        assert_eq!(map.missing_chunks().unwrap().runs(), [0..5, 40_000..99_999]);
        assert_eq!(map.find(5, |state| state != Zero).unwrap(), Some(40_000));
        assert_eq!(map.find(0, |state| state == Data).unwrap(), Some(99_999));
        assert_eq!(map.find(40_000, |state| state == Zero).unwrap(), None);
    }

    #[test]
    fn image_is_open_while_chunk_map_is_locked() {
        let (_directory, layout, _map) = create_test_map();
        assert!(!is_open(&layout, name()).unwrap());
        let reader = ChunkMap::open_shared(&layout, name()).unwrap();
        assert!(is_open(&layout, name()).unwrap());
        drop(reader);
        assert!(!is_open(&layout, name()).unwrap());
    }

    #[test]
    fn truncated_chunk_map_fails_to_open() {
        let (_directory, layout, map) = create_test_map();
        for length in [HEADER_LEN + 2, 10, 0] {
            map.file.set_len(length).unwrap();
            assert_eq!(
                ChunkMap::open(&layout, name()).unwrap_err().kind(),
                io::ErrorKind::InvalidData
            );
        }
    }
}
