//! Memory-mapped segment files. This is the crate's only module with `unsafe` code, and its ownership rules make that
//! code sound.
//!
//! A segment is a file of slots that is mapped read-only and written with pwrite. The memory tier's segment is also
//! written through its mapping.
//!
//! A [`SlotHandle`] is the exclusive handle to one slot. It is created once, cannot be cloned, reads through `&self` and
//! writes through `&mut self`. The borrow checker therefore guarantees that no slot is written while a slice of it
//! exists, as if the handle owned the bytes.
//!
//! A [`FileMap`] maps a store's file, which other processes can change. Only the kernel may read its slices.
#![expect(
    unsafe_code,
    reason = "slices of a mapping that others must not change; the ownership above is the proof"
)]

use std::{
    fs::{self, File, OpenOptions},
    io::{self, IoSlice, Write as _},
    num::NonZeroU64,
    ops::Range,
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt, OpenOptionsExt as _},
    },
    path::Path,
    ptr, slice,
    sync::Arc,
};

use memmap2::{Advice, MmapOptions, MmapRaw};
use parking_lot::Mutex;
use rustix::{
    fs::{Advice as FileAdvice, FallocateFlags, MemfdFlags, fadvise, memfd_create},
    io::{Errno, pwritev},
};

use super::{file_system, mappings::Mappings};
use crate::chunk::CHUNK_SIZE;

/// Size of one slot, in bytes.
const SLOT_BYTES: usize = CHUNK_SIZE as usize;

/// Alignment of the start and end of direct writes, in bytes.
const DIRECT_IO_ALIGNMENT: u32 = 4 << 10;

/// The smallest page size on any machine, in bytes.
const MIN_PAGE_BYTES: usize = 4 << 10;

/// Returns this machine's page size in bytes. `rustix::param::page_size` would crash under Valgrind, because it also
/// reads the vDSO, which Valgrind unmaps.
fn page_size() -> usize {
    // SAFETY: `sysconf` takes no pointers and has no preconditions.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(MIN_PAGE_BYTES)
}

/// One mapped file of slots. The file is never truncated while this value exists: this crate does not do so, and the
/// segment holds the pool's lock, which keeps other processes out.
struct Segment {
    map: MmapRaw,
    file: Arc<File>,
    /// The segment file opened with `O_DIRECT`, to bypass the page cache. `None` if direct writes cannot be used.
    direct: Option<File>,
    /// Whether this is the memory tier's segment, whose mapping is writable.
    is_memory: bool,
    /// Held during a buffered write. The kernel also allows only one at a time for each file, but its waiters spin,
    /// which can cost as much CPU time as the writes.
    write_lock: Mutex<()>,
    shared: SegmentContext,
}

/// State shared by all segments of a pool.
#[derive(Clone)]
pub(super) struct SegmentContext {
    /// The lock file that keeps other Glimpse processes out of the pool.
    pub(super) _lock: Arc<File>,
    /// Whether `sendfile` may be used on the segment files.
    pub(super) sendfile: bool,
    /// The registry of the segments' mappings.
    pub(super) mappings: Mappings,
}

/// The exclusive handle to one slot of a segment.
pub(super) struct SlotHandle {
    segment: Arc<Segment>,
    /// The slot's index in its segment. Always less than the segment's number of slots.
    index: u32,
    /// The slot's number in the whole pool.
    number: u32,
}

/// How much of a byte range is resident in memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Residency {
    /// No page is resident.
    None,
    /// Some pages are resident, or the residency is unknown.
    Part,
    /// Every page is resident.
    All,
}

/// Opens a segment file, creating or extending it to `slots` slots with all space reserved. Returns the handles to its
/// slots, numbered from `first`. On failure, a `new` file is removed again.
pub(super) fn open_segment(
    path: &Path,
    new: bool,
    first: u32,
    slots: u32,
    shared: &SegmentContext,
) -> io::Result<Vec<SlotHandle>> {
    let open = || {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        let len = u64::from(slots) * u64::from(CHUNK_SIZE);
        let found = file.metadata()?.len();
        if found < len {
            preallocate_file(&file, len)?;
        }

        // Allow direct writes only with `sendfile`. Only then does `drop_pages_before_overwrite` drop a slot's pages from the
        // page cache, and a slot whose pages may still be there must be written through the page cache.
        let direct = shared.sendfile.then(|| {
            let mut options = OpenOptions::new();
            options.write(true).custom_flags(libc::O_DIRECT).open(path)
        });

        let segment = Arc::new(Segment {
            map: mmap_options(slots).map_raw_read_only(&file)?,
            file: Arc::new(file),
            direct: direct.and_then(Result::ok),
            is_memory: false,
            write_lock: Mutex::default(),
            shared: shared.clone(),
        });
        let file = Arc::clone(&segment.file);
        shared
            .mappings
            .insert(segment.address_range(), file, shared.sendfile);
        Ok(create_slot_handles(&segment, first, slots))
    };

    open().inspect_err(|_| {
        if new {
            let _ = fs::remove_file(path);
        }
    })
}

/// Creates an in-memory segment of `slots` slots and returns their handles, and whether the memory is locked against
/// swapping. It is locked if the process's limit allows that.
///
/// The memory tier's bytes are copied into sockets. Its pages are too small for `sendfile` to save anything, and with
/// `sendfile` every fill would need new pages (see [`SlotHandle::drop_pages_before_overwrite`]), which cost six times as much as
/// the fill.
pub(super) fn create_memory_segment(slots: u32) -> io::Result<(Vec<SlotHandle>, bool)> {
    let file: File = memfd_create("glimpse-cache", MemfdFlags::CLOEXEC)?.into();
    file.set_len(u64::from(slots) * u64::from(CHUNK_SIZE))?;
    let shared = SegmentContext {
        _lock: Arc::new(file.try_clone()?),
        sendfile: false,
        mappings: Mappings::default(),
    };
    let segment = Arc::new(Segment {
        map: mmap_options(slots).map_raw(&file)?,
        file: Arc::new(file),
        direct: None,
        is_memory: true,
        write_lock: Mutex::default(),
        shared,
    });
    // SAFETY: the range is exactly this live mapping. The call locks its pages as they are first used and changes no
    // bytes.
    let locked = unsafe {
        let address = segment.map.as_ptr().cast();
        libc::mlock2(address, segment.map.len(), libc::MLOCK_ONFAULT)
    };
    if locked != 0 {
        let error = io::Error::last_os_error();
        tracing::info!(
            %error,
            "cannot lock the memory cache, so it may be swapped out; raise RLIMIT_MEMLOCK to prevent that"
        );
    }
    // Only mapped pages are locked, and kernels before 5.14 cannot map a slot's pages when it is written.
    let can_populate = segment.map.advise_range(Advice::PopulateRead, 0, 0).is_ok();
    let is_locked = locked == 0 && can_populate;
    Ok((create_slot_handles(&segment, 0, slots), is_locked))
}

/// Returns the options for mapping a file of `slots` slots.
fn mmap_options(slots: u32) -> MmapOptions {
    MmapOptions::new().len(slots as usize * SLOT_BYTES).clone()
}

/// Creates exactly one handle for each slot of a new segment.
fn create_slot_handles(segment: &Arc<Segment>, first: u32, slots: u32) -> Vec<SlotHandle> {
    let handle = |at: u32| SlotHandle {
        segment: Arc::clone(segment),
        index: at,
        number: first + at,
    };
    (0..slots).map(handle).collect()
}

/// Tests whether a slot's pages can be dropped from the page cache on this file system, by creating and removing the
/// file `path`. They cannot on a file system that exists only in memory, for example.
pub(super) fn can_drop_pages(path: &Path, shared: &SegmentContext) -> io::Result<bool> {
    let mut opened = open_segment(path, true, 0, 1, shared)?;
    fs::remove_file(path)?;
    let Some(mut handle) = opened.pop() else {
        return Ok(false);
    };
    handle.write(&[[1; MIN_PAGE_BYTES]])?;
    handle.drop_pages_before_overwrite()
}

impl Segment {
    /// Returns the address range of the whole mapping.
    fn address_range(&self) -> *const [u8] {
        ptr::slice_from_raw_parts(self.map.as_ptr(), self.map.len())
    }
}

/// Drops the pages of a range of a mapped file from memory, except those in use. The range must be inside the mapping
/// and start at a slot boundary.
fn drop_pages(map: &MmapRaw, file: &File, offset: usize, len: usize) -> io::Result<()> {
    let to_signed = |number: usize| i64::try_from(number).map_err(|_| Errno::OVERFLOW);
    let (start, bytes) = (to_signed(offset)?, to_signed(len)?);
    let all = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // Write back first, because dirty pages would not be dropped.
    // SAFETY: the descriptor is open, and the call accesses none of our memory.
    let synced = unsafe { libc::sync_file_range(file.as_raw_fd(), start, bytes, all) };
    if synced != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the range is inside this live mapping and starts on a page boundary. For a shared file mapping the
    // call changes only the page tables, so later reads see the same bytes.
    let unmapped = unsafe {
        let address = map.as_mut_ptr().add(offset);
        libc::madvise(address.cast(), len, libc::MADV_DONTNEED)
    };
    if unmapped != 0 {
        return Err(io::Error::last_os_error());
    }
    let start = offset as u64;
    let bytes = NonZeroU64::new(len as u64);
    fadvise(file, start, bytes, FileAdvice::DontNeed)?;
    Ok(())
}

impl Drop for Segment {
    fn drop(&mut self) {
        // Unregister the mapping before dropping the fields unmaps it.
        self.shared.mappings.remove(self.address_range());
    }
}

/// Counts the resident pages in at most a slot's worth of a mapping. Returns `None` if the query fails.
fn count_resident_pages(map: &MmapRaw, offset: usize, len: usize) -> Option<usize> {
    let mut pages = [0_u8; SLOT_BYTES / MIN_PAGE_BYTES];
    let address = map.as_mut_ptr().wrapping_add(offset);
    // This call is listed in ops/glimpse.service, whose system call filter would otherwise deny it.
    // SAFETY: the kernel checks the range. It writes one byte per page into `pages`, which is large enough even for the
    // smallest page size, and touches nothing else.
    let result = unsafe { libc::mincore(address.cast(), len.min(SLOT_BYTES), pages.as_mut_ptr()) };
    // Only the lowest bit of each byte from `mincore` is defined. It is set if the page is resident.
    (result == 0).then(|| pages.iter().filter(|page| **page & 1 == 1).count())
}

/// A read-only mapping of a file outside the cache. Its methods take the byte range of one chunk.
pub(super) struct FileMap {
    map: MmapRaw,
    mappings: Mappings,
}

impl FileMap {
    /// Maps the first `len` bytes of `file`, and keeps them registered in `mappings`.
    pub(super) fn new(
        file: &Arc<File>,
        len: usize,
        mappings: &Mappings,
        sendfile: bool,
    ) -> io::Result<Self> {
        let map = MmapOptions::new().len(len).map_raw_read_only(&**file)?;
        // With this advice, a fault reads one folio of 2 MiB. Concurrent preads would give small folios, which cost
        // several times as much to read and to send. With larger pages, a huge page would span too many chunks.
        let _ = map.advise(Advice::Random);
        if page_size() == MIN_PAGE_BYTES {
            let _ = map.advise(Advice::HugePage);
        }
        let memory = ptr::slice_from_raw_parts(map.as_ptr(), map.len());
        mappings.insert(memory, Arc::clone(file), sendfile);
        Ok(Self {
            map,
            mappings: mappings.clone(),
        })
    }

    /// Returns a slice for the kernel to read. It is empty if the range is outside the mapping.
    pub(super) fn bytes(&self, range: Range<usize>) -> &[u8] {
        // SAFETY: the slice is exactly this live mapping. Glimpse never writes a stored file. Another process could, so
        // the slice serves only as an address for system calls, which report a truncated file as an error.
        let all = unsafe { slice::from_raw_parts(self.map.as_ptr(), self.map.len()) };
        all.get(range).unwrap_or_default()
    }

    /// Asks the kernel to read a chunk into the page cache. A later read of the file reports any failure.
    pub(super) fn load_pages(&self, range: Range<usize>) {
        self.prefault_pages(range.start..range.start + 1);

        // Without huge pages, that fault has read only one page. With them, the advice would look up every page in vain.
        if !self.is_resident(range.clone()) {
            let _ = self
                .map
                .advise_range(Advice::WillNeed, range.start, range.len());
        }
    }

    /// Faults in pages if possible, which makes residency checks and small sends cheaper.
    pub(super) fn prefault_pages(&self, range: Range<usize>) {
        let _ = self
            .map
            .advise_range(Advice::PopulateRead, range.start, range.len());
    }

    /// Drops the pages of whole chunks from memory, except those in use. `file` is the mapped file.
    pub(super) fn drop_pages(&self, file: &File, range: Range<usize>) {
        if range.end <= self.map.len() {
            let _ = drop_pages(&self.map, file, range.start, range.len());
        }
    }

    /// Returns whether all of a chunk is resident in memory.
    pub(super) fn is_resident(&self, range: Range<usize>) -> bool {
        let pages = range.len().div_ceil(page_size());
        count_resident_pages(&self.map, range.start, range.len()) == Some(pages)
    }
}

impl Drop for FileMap {
    fn drop(&mut self) {
        // Unregister the mapping before dropping the fields unmaps it.
        let memory = ptr::slice_from_raw_parts(self.map.as_ptr(), self.map.len());
        self.mappings.remove(memory);
    }
}

fn preallocate_file(file: &File, len: u64) -> io::Result<()> {
    // Btrfs frees an extent only as a whole, so each slot needs its own to give its space back.
    if file_system::is_btrfs(file) {
        for offset in (0..len).step_by(SLOT_BYTES) {
            rustix::fs::fallocate(file, FallocateFlags::empty(), offset, CHUNK_SIZE.into())?;
        }
        return Ok(());
    }
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, len) {
        // The file system cannot reserve space, so a full disk is detected only when writing.
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => file.set_len(len),
        other => Ok(other?),
    }
}

impl SlotHandle {
    /// Returns the slot's byte offset in its segment.
    fn offset(&self) -> usize {
        self.index as usize * SLOT_BYTES
    }

    /// Returns the slot's number in the pool.
    pub(super) fn number(&self) -> u32 {
        self.number
    }

    /// Returns the first `len` bytes of the slot, limited to the slot size.
    pub(super) fn bytes(&self, len: u32) -> &[u8] {
        let len = (len as usize).min(SLOT_BYTES);
        // SAFETY: `index` is below the number of slots in the mapping, so the range is inside one mapping, which
        // `segment` keeps alive. The file covers the whole range and is not truncated while mapped. The bytes cannot
        // change while the slice exists: only this slot's single `SlotHandle` writes them, through `&mut self`, and the
        // slice borrows it.
        unsafe { slice::from_raw_parts(self.segment.map.as_ptr().add(self.offset()), len) }
    }

    /// Faults in the first `len` bytes, so that reading them neither waits for the disk nor kills the process if the
    /// disk fails.
    pub(super) fn fault_in_pages(&self, len: u32) -> io::Result<()> {
        let len = (len as usize).min(SLOT_BYTES);
        let map = &self.segment.map;
        // `WillNeed` reads the whole range at once. `PopulateRead` alone would read one readahead window at a time.
        let _ = map.advise_range(Advice::WillNeed, self.offset(), len);
        self.map_pages(len)
    }

    /// Enters the pages of the first `len` bytes (at most a slot) into the page table.
    fn map_pages(&self, len: usize) -> io::Result<()> {
        let map = &self.segment.map;
        match map.advise_range(Advice::PopulateRead, self.offset(), len) {
            // Kernels before 5.14 do not support `PopulateRead`.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => Ok(()),
            other => other,
        }
    }

    /// Returns how much of the slot's first `len` bytes is resident in memory.
    pub(super) fn residency(&self, len: u32) -> Residency {
        let len = (len as usize).min(SLOT_BYTES);
        match self.resident_pages(len) {
            Some(0) => Residency::None,
            Some(pages) if pages == len.div_ceil(page_size()) => Residency::All,
            Some(_) | None => Residency::Part,
        }
    }

    /// Counts the resident pages in the slot's first `len` bytes. Returns `None` if the query fails.
    fn resident_pages(&self, len: usize) -> Option<usize> {
        count_resident_pages(&self.segment.map, self.offset(), len)
    }

    /// Drops the slot's pages from memory, except those in use.
    pub(super) fn drop_pages(&self) -> io::Result<()> {
        drop_pages(
            &self.segment.map,
            &self.segment.file,
            self.offset(),
            SLOT_BYTES,
        )
    }

    /// Prepares the slot for overwriting by dropping its pages. Returns `false` if the kernel is still sending from
    /// them, in which case the slot must not be written yet.
    ///
    /// sendfile(2) gives the socket the file's own pages, not a copy, and the peer may receive them much later. A write
    /// would change those pages as long as they belong to the file. They must therefore leave the page cache first, and
    /// pages that are in use cannot leave it.
    pub(super) fn drop_pages_before_overwrite(&self) -> io::Result<bool> {
        if !self.segment.shared.sendfile {
            return Ok(true);
        }
        let slot = self.offset();
        // The kernel drops only folios that are entirely inside the range. If other processes read or write the file,
        // a folio can be as large as a huge page, which spans two slots. So also try the aligned pair of slots.
        let pair = slot - slot % (2 * SLOT_BYTES);
        let end = self.segment.map.len().min(pair + 2 * SLOT_BYTES);
        for (offset, len) in [(slot, SLOT_BYTES), (pair, end - pair)] {
            drop_pages(&self.segment.map, &self.segment.file, offset, len)?;
            if self.resident_pages(SLOT_BYTES) == Some(0) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Turns the slot into a hole in its file. Returns `false` if the kernel is still sending from it.
    pub(super) fn release_space(&self) -> io::Result<bool> {
        if !self.drop_pages_before_overwrite()? {
            return Ok(false);
        }
        self.fallocate(FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE)
            .map(|()| true)
    }

    /// Reserves the disk space of a slot that is a hole.
    pub(super) fn reserve_space(&self) -> io::Result<()> {
        self.fallocate(FallocateFlags::KEEP_SIZE)
    }

    fn fallocate(&self, flags: FallocateFlags) -> io::Result<()> {
        let offset = self.offset() as u64;
        let len = SLOT_BYTES as u64;
        Ok(rustix::fs::fallocate(
            &*self.segment.file,
            flags,
            offset,
            len,
        )?)
    }

    /// Silently corrupts the slot's first byte.
    #[cfg(test)]
    pub(super) fn corrupt(&self) {
        let bad = [!self.bytes(1)[0]];
        let file = &self.segment.file;
        file.write_all_at(&bad, self.offset() as u64).unwrap();
    }

    /// Asks the kernel to page out the slot. The kernel may keep some pages.
    #[cfg(test)]
    pub(super) fn page_out(&self) {
        self.segment.file.sync_all().unwrap();
        // SAFETY: the range is inside one live mapping, and the call does not change its contents.
        let advised = unsafe {
            let address = self.segment.map.as_mut_ptr().add(self.offset());
            libc::madvise(address.cast(), SLOT_BYTES, libc::MADV_PAGEOUT)
        };
        assert_eq!(advised, 0, "{}", io::Error::last_os_error());
    }

    /// Writes `pieces` at the start of the slot and leaves them resident in memory. The slot must have been prepared
    /// for overwriting. Fails if the data is longer than a slot.
    pub(super) fn write<T: AsRef<[u8]>>(&mut self, pieces: &[T]) -> io::Result<()> {
        let len: usize = pieces.iter().map(|piece| piece.as_ref().len()).sum();
        let len = u32::try_from(len).ok().filter(|len| *len <= CHUNK_SIZE);
        let len = len.ok_or(Errno::FBIG)?;
        let mut pieces = pieces.iter().map(AsRef::<[u8]>::as_ref);
        if let Some(mut pages_in_place) = self.writable_resident_bytes(len) {
            return pieces.try_for_each(|piece| pages_in_place.write_all(piece));
        }
        let mut offset = self.offset() as u64;
        // Pass all pieces in one call, because the kernel chooses the size of its folios by the length of the write.
        let pieces = pieces.filter(|piece| !piece.is_empty());
        let mut slices: Vec<_> = pieces.map(IoSlice::new).collect();
        let mut rest = slices.as_mut_slice();
        let writing = self.segment.write_lock.lock();
        while !rest.is_empty() {
            match pwritev(&*self.segment.file, rest, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    IoSlice::advance_slices(&mut rest, written);
                    offset += written as u64;
                }
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        drop(writing);
        self.map_pages(len as usize)
    }

    /// Returns the first `len` bytes (at most a slot) for writing in place, if the slot is in the memory tier and its
    /// pages are already allocated.
    ///
    /// pwrite would make the kernel look up each page, which costs more than the copy. New pages are still allocated by
    /// pwrite, so that running out of memory is an error rather than a signal.
    fn writable_resident_bytes(&mut self, len: u32) -> Option<&mut [u8]> {
        if !self.segment.is_memory || self.residency(len) != Residency::All {
            return None;
        }
        // SAFETY: the range is valid as in `bytes`, and this mapping is writable. `&mut self` guarantees that no other
        // slice of the slot exists.
        unsafe {
            let start = self.segment.map.as_mut_ptr().add(self.offset());
            Some(slice::from_raw_parts_mut(
                start,
                (len as usize).min(SLOT_BYTES),
            ))
        }
    }

    /// Copies the first `len` bytes of `other` into this slot, bypassing the page cache if possible. The slot must have
    /// been prepared for overwriting. Returns whether the bytes are resident in memory afterwards.
    pub(super) fn copy_from(&mut self, other: &Self, len: u32) -> io::Result<bool> {
        // A direct write needs whole blocks, so pad the last one with whatever follows in the source slot.
        let blocks = len.next_multiple_of(DIRECT_IO_ALIGNMENT);
        if let Some(direct) = &self.segment.direct {
            match direct.write_all_at(other.bytes(blocks), self.offset() as u64) {
                Ok(()) => return Ok(false),
                // Direct writes turn out to be unsupported, so fall back to a buffered write.
                Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => {}
                Err(error) => return Err(error),
            }
        }
        self.write(&[other.bytes(len)])?;
        Ok(true)
    }
}
