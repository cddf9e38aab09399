//! The disk tier's directory layout: `FORMAT` (one line of text), `LOCK`, `index.redb` and `segments/<number>`. Every
//! segment file except the last has [`SEGMENT_SLOTS`] slots.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use glimpse_base::durable;
use glimpse_base::formats::POOL_FORMAT;

use super::{
    file_system,
    map::{SegmentContext, can_drop_pages},
    mappings::Mappings,
};
use crate::{
    chunk::{CHUNK_SIZE, chunk_index, chunk_offset},
    errors::{Error, is_disk_full, none_if_not_found},
};

const FORMAT_LINE: &str = "glimpse cache pool ";
/// File name prefix for segments that could not be opened. They are kept for diagnosis until the next start. An entry
/// that is not a regular file is never removed, since it uses none of the pool's space.
const QUARANTINE_PREFIX: &str = "lost-";
/// Name of the temporary file used to test the file system for `sendfile`.
const PROBE_FILE: &str = "probe";
/// Slots per segment file. Space is thus reserved 256 MiB at a time.
pub(super) const SEGMENT_SLOTS: u32 = 256;
/// Size in bytes of every segment file of the disk cache except the last. The cache keeps each of these files open.
pub const SEGMENT_SIZE: u64 = SEGMENT_SLOTS as u64 * CHUNK_SIZE as u64;
/// Minimum number of slots in a pool. With fewer, two readers could block each other.
const MIN_SLOTS: u32 = 4;

/// A locked pool directory of a known format.
pub(super) struct Layout {
    dir: PathBuf,
    slots: u32,
    /// Bytes that must remain free on the file system when the pool grows.
    keep_free: u64,
    shared: SegmentContext,
}

impl Layout {
    /// Opens or creates the directory of a pool of `size` bytes.
    ///
    /// Fails without changing anything if the directory holds a pool of another format, holds something else, or is in
    /// use (by a process, or by bytes that are still being read). A pool with a corrupt `FORMAT` file is cleared, which
    /// only costs misses.
    pub(super) fn open(
        dir: PathBuf,
        size: u64,
        keep_free: u64,
        sendfile: bool,
    ) -> Result<Self, Error> {
        let disk = |error: io::Error| Error::from_disk_error("pool", &error);
        let known = match check_pool_format(&dir)? {
            DirContents::Damaged => {
                tracing::warn!(
                    pool = %dir.display(),
                    "the cache's FORMAT is damaged; starting with an empty disk cache"
                );
                false
            }
            DirContents::Version(_) => true,
            DirContents::Empty | DirContents::Foreign => false,
        };

        fs::create_dir_all(dir.join("segments")).map_err(disk)?;
        let lock = acquire_lock_file(&dir.join("LOCK"))?;
        if !known {
            remove_pool_files(&dir).map_err(disk)?;
            write_format_file(&dir).map_err(disk)?;
        }
        if let Err(error) = remove_quarantined_segments(&dir) {
            tracing::warn!(%error, "cannot remove quarantined cache segments");
        }

        let mut shared = SegmentContext {
            _lock: Arc::new(lock),
            sendfile,
            mappings: Mappings::default(),
        };
        if sendfile {
            shared.sendfile = supports_sendfile(&dir.join("segments"), &shared);
        }

        Ok(Self {
            dir,
            slots: chunk_index(size).max(MIN_SLOTS),
            keep_free,
            shared,
        })
    }

    /// Returns the maximum number of slots in the pool.
    pub(super) fn max_slots(&self) -> u32 {
        self.slots
    }

    /// Returns the number of slots in the given segment, or 0 for a segment beyond the size limit.
    pub(super) fn segment_slots(&self, segment: u32) -> u32 {
        let before = segment.saturating_mul(SEGMENT_SLOTS);
        self.slots.saturating_sub(before).min(SEGMENT_SLOTS)
    }

    /// Returns the size of a segment's file, or `None` if it does not exist.
    pub(super) fn segment_file_size(&self, segment: u32) -> io::Result<Option<u64>> {
        Ok(none_if_not_found(fs::metadata(self.segment_path(segment)))?.map(|file| file.len()))
    }

    /// Returns how many slots the segment can have now, given that its file has `found` bytes: all of its slots if the
    /// file can grow without using the `keep_free` margin, and otherwise only those that the file already holds.
    pub(super) fn slots_that_fit(&self, segment: u32, found: Option<u64>) -> io::Result<u32> {
        let slots = self.segment_slots(segment);
        let found = found.unwrap_or(0);
        let more = chunk_offset(slots).saturating_sub(found);
        if more == 0 || self.may_grow_by(more)? {
            return Ok(slots);
        }
        Ok(chunk_index(found).min(slots))
    }

    /// Returns the number of slots in the segments before this one.
    pub(super) fn slots_before_segment(&self, segment: u32) -> u32 {
        segment.saturating_mul(SEGMENT_SLOTS).min(self.slots)
    }

    /// Returns the free space of the pool's file system in bytes.
    pub(super) fn free_bytes(&self) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// Returns true if the file system is known to report a punched hole as free space at once.
    pub(super) fn frees_space_at_once(&self) -> bool {
        rustix::fs::statfs(&self.dir).is_ok_and(|disk| file_system::frees_space_at_once(&disk))
    }

    /// Makes Btrfs report released space as free, which takes a commit. Does nothing on other file systems.
    pub(super) fn commit_released_space(&self) {
        if let Ok(directory) = File::open(&self.dir)
            && file_system::is_btrfs(&directory)
        {
            // If this fails, the next periodic commit frees the space.
            let _ = rustix::fs::syncfs(&directory);
        }
    }

    /// Returns true if the pool can take `bytes` more without using the `keep_free` margin.
    pub(super) fn may_grow_by(&self, bytes: u64) -> io::Result<bool> {
        Ok(self.free_bytes()? >= self.keep_free.saturating_add(bytes))
    }

    /// Returns the shared state needed to open a segment.
    pub(super) fn segment_context(&self) -> &SegmentContext {
        &self.shared
    }

    pub(super) fn index_path(&self) -> PathBuf {
        self.dir.join("index.redb")
    }

    pub(super) fn segment_path(&self, number: u32) -> PathBuf {
        self.dir.join("segments").join(format!("{number:08}"))
    }

    /// Renames whatever is at a segment's path, so that the segment can be created again.
    pub(super) fn quarantine_segment(&self, segment: u32) -> io::Result<()> {
        fs::rename(self.segment_path(segment), self.quarantine_path(segment))
    }

    /// Renames a quarantined segment file back to its normal path, ignoring errors.
    pub(super) fn undo_quarantine(&self, segment: u32) {
        let _ = fs::rename(self.quarantine_path(segment), self.segment_path(segment));
    }

    fn quarantine_path(&self, segment: u32) -> PathBuf {
        self.dir.join(format!("{QUARANTINE_PREFIX}{segment:08}"))
    }

    /// Returns the segments that exceed the size limit: the segment that contains the limit, if its file is too long,
    /// and all later ones up to the first missing file.
    pub(super) fn excess_segments(&self) -> io::Result<Range<u32>> {
        let mut first = self.slots / SEGMENT_SLOTS;
        let allowed = chunk_offset(self.segment_slots(first));
        let size = self.segment_file_size(first)?;
        if size.is_some_and(|size| size <= allowed) {
            first += 1;
        }
        let mut end = first;
        while self.segment_file_size(end)?.is_some() {
            end += 1;
        }
        Ok(first..end)
    }

    /// Truncates or removes a segment file to fit the size limit. The part that is removed must not be mapped.
    pub(super) fn truncate_segment(&self, segment: u32) -> io::Result<()> {
        let path = self.segment_path(segment);
        match self.segment_slots(segment) {
            0 => fs::remove_file(path),
            slots => {
                let file = OpenOptions::new().write(true).open(path)?;
                file.set_len(chunk_offset(slots))
            }
        }
    }

    /// Removes all segment files numbered `first` or higher. Used at startup for the files that follow a missing
    /// segment.
    pub(super) fn remove_segments_from(&self, first: u32) -> io::Result<()> {
        for entry in fs::read_dir(self.dir.join("segments"))? {
            let entry = entry?;
            let name = entry.file_name();
            let number = name.to_str().and_then(|name| name.parse::<u32>().ok());
            if number.is_some_and(|number| number >= first) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}

/// Fails if [`crate::Cache::open`] would reject `dir` because it holds a pool of another format or something else.
/// Changes nothing, so a caller can check this before it opens other resources.
pub fn check_pool(dir: &Path) -> Result<(), Error> {
    match check_pool_format(dir) {
        Err(error) if !error.is_disk_fault() => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Inspects the pool directory and fails if it cannot be used as a pool.
fn check_pool_format(dir: &Path) -> Result<DirContents, Error> {
    let known = POOL_FORMAT;
    match inspect_pool_dir(dir).map_err(|error| Error::from_disk_error("pool", &error))? {
        DirContents::Version(found) if found != known => Err(Error::Format { found, known }),
        DirContents::Foreign => Err(Error::Format { found: 0, known }),
        fine @ (DirContents::Version(_) | DirContents::Damaged | DirContents::Empty) => Ok(fine),
    }
}

/// What the pool directory contains.
enum DirContents {
    /// A pool whose `FORMAT` file gives this version.
    Version(u32),
    /// The files of a pool, but with a `FORMAT` file that cannot be parsed.
    Damaged,
    /// Nothing, or only the leftovers of an interrupted first start.
    Empty,
    /// Files that do not belong to a pool.
    Foreign,
}

fn inspect_pool_dir(dir: &Path) -> io::Result<DirContents> {
    let format = none_if_not_found(fs::read(dir.join("FORMAT")))?;
    let version = format
        .as_deref()
        .and_then(|bytes| std::str::from_utf8(bytes).ok()?.strip_prefix(FORMAT_LINE))
        .and_then(|number| number.trim_end().parse().ok());
    if let Some(version) = version {
        return Ok(DirContents::Version(version));
    }
    let Some(entries) = none_if_not_found(fs::read_dir(dir))? else {
        return Ok(DirContents::Empty);
    };
    // Without a `FORMAT` file, accept only what an interrupted first start can leave behind.
    let damaged = format.is_some();
    for entry in entries {
        let entry = entry?;
        let is_pool_file = match entry.file_name().to_str() {
            Some("LOCK" | "FORMAT.tmp" | "lost+found") => true,
            Some("FORMAT" | "index.redb") => damaged,
            Some("segments") => has_only_segment_files(&entry.path(), damaged)?,
            Some(name) if damaged => name.starts_with(QUARANTINE_PREFIX),
            _ => false,
        };
        if !is_pool_file {
            return Ok(DirContents::Foreign);
        }
    }
    Ok(if damaged {
        DirContents::Damaged
    } else {
        DirContents::Empty
    })
}

/// Returns true if the directory contains nothing but the probe file and, if `any` is set, files named as
/// [`Layout::segment_path`] names them.
fn has_only_segment_files(dir: &Path, any: bool) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let name = name.as_encoded_bytes();
        let segment = name.len() == 8 && name.iter().all(u8::is_ascii_digit);
        if !(any && segment || name == PROBE_FILE.as_bytes()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Removes the pool's segments and index. The caller writes `FORMAT` afterwards, so an interrupted removal is repeated
/// at the next start.
fn remove_pool_files(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir.join("segments"))? {
        fs::remove_file(entry?.path())?;
    }
    none_if_not_found(fs::remove_file(dir.join("index.redb"))).map(drop)
}

/// Removes the unreadable segment files that an earlier start quarantined, since they use space beyond the size limit.
fn remove_quarantined_segments(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().starts_with(QUARANTINE_PREFIX) && entry.file_type()?.is_file() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns true if `sendfile` can safely be used on files in this directory. Logs a warning otherwise.
fn supports_sendfile(segments: &Path, shared: &SegmentContext) -> bool {
    let is_known_to_work =
        rustix::fs::statfs(segments).is_ok_and(|disk| file_system::is_known_to_drop_pages(&disk));
    let cause = match can_drop_pages(&segments.join(PROBE_FILE), shared) {
        Ok(true) => return true,
        Ok(false) => None,
        // The test needs space, and its result lasts for longer than the disk stays full.
        Err(error) if is_disk_full(&error) && is_known_to_work => return true,
        Err(error) => Some(error),
    };
    tracing::warn!(
        segments = %segments.display(),
        cause = cause.map(tracing::field::display),
        "cache.sendfile is disabled because this file system does not drop cached pages; cached data is copied to \
         sockets instead"
    );
    false
}

fn acquire_lock_file(path: &Path) -> Result<File, Error> {
    let open = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path);
    let file = open.map_err(|error| Error::from_disk_error("pool lock", &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(Error::InUse),
        Err(TryLockError::Error(error)) => Err(Error::from_disk_error("pool lock", &error)),
    }
}

fn write_format_file(dir: &Path) -> io::Result<()> {
    let temporary = dir.join("FORMAT.tmp");
    let text = format!("{FORMAT_LINE}{POOL_FORMAT}\n");
    durable::replace(&dir.join("FORMAT"), &temporary, 0o666, text.as_bytes())
}
