//! Detects pages of the tables that change on disk while the node runs.
//!
//! redb verifies its checksums when the tables are opened, but not when it reads a page again later. It would use a
//! damaged key for lookups, and hide the damage under a new checksum at the next write. This backend remembers a CRC-32
//! of every page that it has read or written, and fails a read that does not match.

use std::{
    io,
    ops::Bound,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};

/// The page size of redb. Only the file header is read or written in smaller pieces.
const PAGE_BYTES: usize = 4 << 10;

/// Describes the first damage that was found in the tables.
pub(crate) type Damage = Arc<OnceLock<Arc<str>>>;

/// A redb storage backend that fails a read if a page differs from when it was last read or written.
#[derive(Debug)]
pub(crate) struct VerifyingBackend<B> {
    backend: B,
    /// The checksum of each page by its number; `None` for a page that has not been seen.
    checksums: Mutex<Vec<Option<u32>>>,
    damage: Damage,
}

impl<B> VerifyingBackend<B> {
    pub(crate) fn new(backend: B, damage: Damage) -> Self {
        Self {
            backend,
            checksums: Mutex::default(),
            damage,
        }
    }

    /// Calls `visit` for each page that `bytes` overlaps, with the page's offset, its remembered checksum and its
    /// checksum computed from `bytes`. The computed checksum is `None` if `bytes` does not consist of whole pages.
    fn visit_page_checksums(
        &self,
        offset: u64,
        bytes: &[u8],
        mut visit: impl FnMut(usize, &mut Option<u32>, Option<u32>),
    ) -> io::Result<()> {
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let is_whole = start.is_multiple_of(PAGE_BYTES) && bytes.len().is_multiple_of(PAGE_BYTES);
        let pages = start / PAGE_BYTES..(start + bytes.len()).div_ceil(PAGE_BYTES);
        let whole_pages = if is_whole { bytes } else { &[] };
        let mut contents = whole_pages.chunks(PAGE_BYTES);
        for page in pages {
            let found = contents.next().map(crc32fast::hash);
            let mut checksums = self.checksums.lock();
            if checksums.len() <= page {
                checksums.resize(page + 1, None);
            }
            visit(page * PAGE_BYTES, &mut checksums[page], found);
        }
        Ok(())
    }

    fn report_damage(&self, what: &str) -> BackendError {
        let message = self.damage.get_or_init(|| {
            let message = format!(
                "{} is damaged: {what}. Check the disk and restart the node, which verifies the whole file",
                crate::TABLES
            );
            tracing::error!("{message}");
            message.into()
        });
        io::Error::new(io::ErrorKind::InvalidData, message.to_string()).into()
    }
}

impl<B: StorageBackend> StorageBackend for VerifyingBackend<B> {
    fn len(&self) -> Result<u64, BackendError> {
        self.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        match self.backend.read(offset, out) {
            Err(BackendError::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(self.report_damage("the file is too short"));
            }
            read => read?,
        }
        let mut changed = None;
        self.visit_page_checksums(offset, out, |at, known, found| {
            if found.is_some_and(|found| *known.get_or_insert(found) != found) {
                changed = Some(at);
            }
        })?;
        match changed {
            Some(at) => Err(self.report_damage(&format!("the page at byte {at} changed on disk"))),
            None => Ok(()),
        }
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let pages = usize::try_from(len).unwrap_or(usize::MAX) / PAGE_BYTES;
        self.checksums.lock().truncate(pages);
        self.backend.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.backend.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.backend.write(offset, data)?;
        self.visit_page_checksums(offset, data, |_, known, written| *known = written)?;
        Ok(())
    }

    fn close(&self) -> Result<(), BackendError> {
        self.backend.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.unlock_range(start, end)
    }
}
