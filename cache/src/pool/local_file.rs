//! An image file outside the cache, whose chunks are verified in the page cache and sent from there.
//!
//! A chunk is verified as often as a slot of the disk tier (`slot`). In addition, reads check that the file has
//! not been written, truncated, replaced or deleted since it was opened.
//!
//! Another process can truncate the file at any time, and reading its mapping would then raise SIGBUS. Verification
//! therefore uses pread, and the slices of the mapping are only for the kernel to read.

use std::{
    fs::File,
    io,
    mem::MaybeUninit,
    ops::Range,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use rustix::{
    buffer::spare_capacity,
    fs::{FileType, Mode, OFlags, Stat, fstat},
    io::{Errno, pread},
    process::geteuid,
};
use tokio::sync::{Mutex, MutexGuard};

use super::{Pool, VerifyIntervals, checksum, map::FileMap};
use crate::{
    chunk::{CHUNK_SIZE, ChunkName, chunk_index, chunk_len, chunk_offset},
    chunk_hasher::ChunkHasher,
};

/// Bytes that are read and hashed at a time. They fit into a core's own cache.
const READ_BYTES: usize = 128 << 10;

/// Number of following chunks that the kernel's read-ahead is assumed to load at most.
const MAX_KERNEL_READ_AHEAD: u32 = 64;

/// After this many copies from a chunk, it is offered to the disk tier, which is sent without copying. One pass over an
/// image in ranges of 64 KiB stays below it.
const OFTEN_COPIED: u64 = 24;

/// Shorter copies do not count. A socket copies such ranges from the disk tier too, so moving the chunk there would
/// cost far more than it saves.
const MIN_COUNTED_BYTES: usize = 32 << 10;

/// An open image file, and when each of its chunks was verified.
pub struct LocalFile {
    file: Arc<File>,
    map: FileMap,
    length: u64,
    /// The file's metadata when it was opened.
    opened: Stat,
    /// When the file was last found unchanged, or 0.
    unchanged_at: AtomicU64,
    chunks: Box<[ChunkState]>,
    intervals: VerifyIntervals,
}

#[derive(Default)]
struct ChunkState {
    /// When the chunk was last verified, or 0 if it needs verification.
    verified_at: AtomicU64,
    /// When its pages were last known to be in memory.
    resident_at: AtomicU64,
    /// The chunk's checksum. It is 0 if the chunk is unverified or failed its last verification, and
    /// `checksum::DEFERRED` after the first verification, which computes no checksum.
    checksum: AtomicU64,
    /// The digest that the chunk was verified against.
    name: OnceLock<ChunkName>,
    /// How often a part of the chunk was copied.
    copies: AtomicU64,
    verifying: Mutex<()>,
}

impl LocalFile {
    /// Opens a file of `length` bytes and adds it to the pool's mappings. Blocks.
    pub(crate) fn open(path: &Path, length: u64, pool: &Pool) -> io::Result<Self> {
        // `NONBLOCK` keeps a FIFO from hanging the call.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let file = Arc::new(File::from(rustix::fs::open(path, flags, Mode::empty())?));
        let opened = fstat(&*file)?;
        if FileType::from_raw_mode(opened.st_mode) != FileType::RegularFile
            || u64::try_from(opened.st_size) != Ok(length)
        {
            return Err(io::Error::other("not a regular file of the image's size"));
        }
        // For another user's file, mincore(2) may report every page as resident.
        if opened.st_uid != geteuid().as_raw() {
            return Err(io::Error::other("the file belongs to another user"));
        }
        let len = usize::try_from(length).map_err(io::Error::other)?;
        let count = length.div_ceil(CHUNK_SIZE.into());
        Ok(Self {
            map: FileMap::new(&file, len, pool.mappings(), pool.supports_sendfile())?,
            file,
            length,
            opened,
            unchanged_at: AtomicU64::new(0),
            chunks: (0..count).map(|_| ChunkState::default()).collect(),
            intervals: pool.slot_table.intervals().clone(),
        })
    }

    /// Returns the size of the file in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns whether the file's data, metadata or links have changed since it was opened. It then serves no chunk.
    pub fn is_stale(&self) -> bool {
        let version = |stat: &Stat| {
            (
                stat.st_ctime,
                stat.st_ctime_nsec,
                stat.st_size,
                stat.st_nlink,
            )
        };
        !fstat(&*self.file).is_ok_and(|now| version(&now) == version(&self.opened))
    }

    /// Returns whether the file was unchanged within the last millisecond. A system call for every read would slow down
    /// small ranges. With a residency interval of zero, every call checks the file.
    pub fn was_recently_unchanged(&self) -> bool {
        let now = self.intervals.now();
        if self.intervals.residency > 0 && self.unchanged_at.load(Ordering::Relaxed) == now {
            return true;
        }
        if self.is_stale() {
            return false;
        }
        self.unchanged_at.store(now, Ordering::Relaxed);
        true
    }

    /// Returns whether the file has been written since it was opened, which also changes chunks that it has served.
    pub fn was_modified_since_open(&self) -> bool {
        let version = |stat: &Stat| (stat.st_mtime, stat.st_mtime_nsec, stat.st_size);
        !fstat(&*self.file).is_ok_and(|now| version(&now) == version(&self.opened))
    }

    /// Returns whether the chunk at `index` passed its last verification, however long ago that was.
    pub fn chunk_passed_last_verification(&self, index: u32) -> bool {
        let chunk = self.chunks.get(index as usize);
        chunk.is_some_and(|chunk| chunk.checksum.load(Ordering::Relaxed) != 0)
    }

    /// Returns whether `slice` is in this file's mapping.
    pub fn contains(&self, slice: &[u8]) -> bool {
        self.offset_of(slice).is_some()
    }

    /// Returns where in the file a slice of its mapping begins.
    pub(crate) fn offset_of(&self, slice: &[u8]) -> Option<u64> {
        let start = self.map.bytes(0..1).as_ptr().addr();
        let offset = slice.as_ptr().addr().checked_sub(start)? as u64;
        (offset < self.length).then_some(offset)
    }

    /// Counts a copy of `len` bytes from `offset`. Returns the chunk's digest if it is time to offer it to the disk tier.
    pub(crate) fn count_copy(&self, offset: u64, len: usize) -> Option<ChunkName> {
        if len < MIN_COUNTED_BYTES {
            return None;
        }
        let chunk = self.chunks.get(chunk_index(offset) as usize)?;
        let copies = chunk.copies.fetch_add(1, Ordering::Relaxed) + 1;
        if copies.is_multiple_of(OFTEN_COPIED) {
            chunk.name.get().copied()
        } else {
            None
        }
    }

    /// Frees the memory of the chunk at `index` and of the one that shares its huge page, if `is_cached` accepts both.
    /// The kernel drops only whole pages. Blocks.
    pub(crate) fn drop_pages_if_cached(&self, index: u32, is_cached: impl Fn(ChunkName) -> bool) {
        let (first, last) = (index & !1, index | 1);
        let Some(pair) = self.chunks.get(first as usize..=last as usize) else {
            return;
        };
        let mut names = pair.iter().map(|chunk| chunk.name.get().copied());
        if !names.all(|name| name.is_some_and(&is_cached)) {
            return;
        }

        // A reader that comes later must verify what the kernel loads again. A running verification would undo that.
        let locks = pair.iter().map(|chunk| chunk.verifying.try_lock());
        let Ok(_locks) = locks.collect::<Result<Vec<_>, _>>() else {
            return;
        };
        for chunk in pair {
            chunk.verified_at.store(0, Ordering::SeqCst);
        }
        let range = self.chunk_byte_range(first).start..self.chunk_byte_range(last).end;
        self.map.drop_pages(&self.file, range);
    }

    /// Returns the digest of the chunk at `index` if it was verified once and now needs verification again.
    pub(crate) fn name_if_invalidated(&self, index: u32) -> Option<ChunkName> {
        let chunk = self.chunks.get(index as usize)?;
        let is_invalidated = chunk.verified_at.load(Ordering::Acquire) == 0;
        if is_invalidated {
            chunk.name.get().copied()
        } else {
            None
        }
    }

    #[cfg(test)]
    pub(crate) fn is_resident(&self, index: u32) -> bool {
        self.map.is_resident(self.chunk_byte_range(index))
    }

    /// Reads bytes without verifying them.
    pub(crate) fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        // Every small range is read here, so the memory is not zeroed first.
        let mut copy = Vec::with_capacity(len);
        while copy.len() < len {
            let position = offset + copy.len() as u64;
            match pread(&*self.file, spare_capacity(&mut copy), position) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        copy.truncate(len);
        Ok(copy.into())
    }

    /// Takes the lock that lets concurrent readers of the chunk at `index` share one verification.
    pub(crate) async fn lock_chunk(&self, index: u32) -> Option<MutexGuard<'_, ()>> {
        Some(self.chunks.get(index as usize)?.verifying.lock().await)
    }

    /// Returns the chunk at `index` if it needs no verification now.
    pub(crate) fn get(self: &Arc<Self>, index: u32) -> Option<Bytes> {
        (self.is_chunk_still_verified(index) && self.was_recently_unchanged())
            .then(|| self.slice(index))
    }

    /// Loads the chunk at `index` into the page cache, and returns it if its digest is `name`. Blocks.
    pub(crate) fn verify(self: &Arc<Self>, index: u32, name: ChunkName) -> Option<Bytes> {
        let chunk = self.chunks.get(index as usize)?;
        chunk.verified_at.store(0, Ordering::SeqCst);
        // The kernel also loads nearby chunks, which would hide that their pages have left memory.
        for nearby in index.saturating_sub(1)..=index.saturating_add(MAX_KERNEL_READ_AHEAD) {
            self.is_chunk_still_verified(nearby);
        }
        self.map.load_pages(self.chunk_byte_range(index));
        let sum = self.read_and_verify_chunk(index, name, chunk.checksum.load(Ordering::Relaxed));
        chunk.checksum.store(sum.unwrap_or(0), Ordering::Relaxed);
        if sum.is_none() || self.is_stale() {
            return None;
        }
        chunk.name.get_or_init(|| name);
        self.map.prefault_pages(self.chunk_byte_range(index));
        let now = self.intervals.now();
        chunk.resident_at.store(now, Ordering::Relaxed);
        chunk.verified_at.store(now, Ordering::Release);
        Some(self.slice(index))
    }

    /// Returns whether a chunk's last verification is still valid. Invalidates it if pages have left memory.
    fn is_chunk_still_verified(&self, index: u32) -> bool {
        let Some(chunk) = self.chunks.get(index as usize) else {
            return false;
        };
        let verified = chunk.verified_at.load(Ordering::Acquire);
        let now = self.intervals.now();
        if verified == 0 || now.saturating_sub(verified) >= self.intervals.audit {
            return false;
        }
        let resident = chunk.resident_at.load(Ordering::Relaxed);
        if now.saturating_sub(resident) < self.intervals.residency {
            return true;
        }
        if self.map.is_resident(self.chunk_byte_range(index)) {
            chunk.resident_at.store(now, Ordering::Relaxed);
        } else {
            chunk.verified_at.store(0, Ordering::SeqCst);
        }
        // The pages may be resident only because another reader has just loaded them. It clears `verified_at` first.
        chunk.verified_at.load(Ordering::Acquire) == verified
    }

    /// Compares a chunk with its `known` checksum, or else with its digest. Returns the checksum to remember, or `None`
    /// if the chunk is corrupt or unreadable. The first verification takes no checksum, because it is often the last.
    fn read_and_verify_chunk(&self, index: u32, name: ChunkName, known: u64) -> Option<u64> {
        let mut digest = (known <= checksum::DEFERRED).then(ChunkHasher::default);
        let mut sum = (known != 0).then(checksum::Checksum::new);

        let mut buffer = [MaybeUninit::<u8>::uninit(); READ_BYTES];
        let mut rest = self.chunk_byte_range(index);
        while !rest.is_empty() {
            let space = &mut buffer[..READ_BYTES.min(rest.len())];
            let piece: &[u8] = match pread(&*self.file, space, rest.start as u64) {
                Ok((piece, _)) if !piece.is_empty() => piece,
                Err(Errno::INTR) => continue,
                // The file has been truncated, or the disk has failed.
                Ok(_) | Err(_) => return None,
            };
            rest.start += piece.len();
            if let Some(digest) = &mut digest {
                digest.update(piece);
            }
            if let Some(sum) = &mut sum {
                sum.update(piece);
            }
        }

        let sum = sum.map_or(checksum::DEFERRED, checksum::Checksum::finish);
        let is_intact = digest.map_or(sum == known, |digest| digest.finish() == name.0);
        is_intact.then_some(sum)
    }

    fn chunk_byte_range(&self, index: u32) -> Range<usize> {
        let start = chunk_offset(index) as usize;
        start..start + chunk_len(self.length, index) as usize
    }

    fn slice(self: &Arc<Self>, index: u32) -> Bytes {
        Bytes::from_owner(MappedChunk {
            file: Arc::clone(self),
            index,
        })
    }
}

/// Keeps a file mapped while a slice of one of its chunks exists.
struct MappedChunk {
    file: Arc<LocalFile>,
    index: u32,
}

impl AsRef<[u8]> for MappedChunk {
    fn as_ref(&self) -> &[u8] {
        self.file.map.bytes(self.file.chunk_byte_range(self.index))
    }
}
