//! Translates a slice of the pool's mapped memory to a file and offset, for callers that pass the kernel a file range
//! instead of the bytes, as with `sendfile`.

use std::{collections::BTreeMap, fs::File, sync::Arc};

use parking_lot::RwLock;

/// The mapped files of one pool, keyed by start address. Clones share the same registry.
#[derive(Clone, Default)]
pub struct Mappings(Arc<RwLock<BTreeMap<usize, Mapping>>>);

struct Mapping {
    len: usize,
    file: Arc<File>,
    sendfile: bool,
}

impl Mappings {
    /// Returns the file that `slice` is mapped from and the slice's offset in it. Returns `None` if the slice is in
    /// other memory or the file must not be used with `sendfile`.
    ///
    /// Sending from the file yields the same bytes as the slice, because a slot is not refilled while the kernel is
    /// still sending from it.
    pub fn file_of(&self, slice: &[u8]) -> Option<(Arc<File>, u64)> {
        self.find_file_offset(slice, |mapping| mapping.sendfile)
    }

    /// Returns the file and offset that `slice` is mapped from, for reading. Every mapped file may be read. Reading the
    /// file reports a disk failure as an error, whereas reading the slice would kill the process.
    pub fn file_to_read(&self, slice: &[u8]) -> Option<(Arc<File>, u64)> {
        self.find_file_offset(slice, |_| true)
    }

    fn find_file_offset(
        &self,
        slice: &[u8],
        counts: impl Fn(&Mapping) -> bool,
    ) -> Option<(Arc<File>, u64)> {
        // The owner of a slice keeps its mapping alive, and a mapping is unregistered before it is unmapped. A match
        // therefore cannot be unrelated memory that reused the address.
        let address = slice.as_ptr().addr();
        let mappings = self.0.read();
        let (start, mapping) = mappings.range(..=address).next_back()?;
        let offset = address - start;
        let inside = slice.len() <= mapping.len.checked_sub(offset)?;
        (inside && counts(mapping)).then(|| (Arc::clone(&mapping.file), offset as u64))
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Registers a mapping. It must be unregistered before it is unmapped.
    pub(super) fn insert(&self, memory: *const [u8], file: Arc<File>, sendfile: bool) {
        let start = memory.cast::<u8>().addr();
        let len = memory.len();
        let mapping = Mapping {
            len,
            file,
            sendfile,
        };
        self.0.write().insert(start, mapping);
    }

    /// Unregisters a mapping, if it is registered.
    pub(super) fn remove(&self, memory: *const [u8]) {
        self.0.write().remove(&memory.cast::<u8>().addr());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_slice_resolves_to_its_mapped_file() {
        let files = [1, 2].map(|_| Arc::new(tempfile::tempfile().unwrap()));
        let memory = vec![0_u8; 100];
        let mappings = Mappings::default();
        assert!(mappings.file_of(&memory).is_none());
        // Insert the higher address first on purpose.
        mappings.insert(&raw const memory[50..80], Arc::clone(&files[1]), true);
        mappings.insert(&raw const memory[10..50], Arc::clone(&files[0]), true);
        let found = |from: usize, to: usize| {
            let (file, offset) = mappings.file_of(&memory[from..to])?;
            let which = files.iter().position(|known| Arc::ptr_eq(known, &file));
            Some((which.unwrap(), offset))
        };
        assert_eq!(found(10, 50), Some((0, 0)));
        assert_eq!(found(12, 20), Some((0, 2)));
        assert_eq!(found(50, 80), Some((1, 0)));
        assert_eq!(found(79, 80), Some((1, 29)));
        for (from, to) in [(0, 10), (9, 12), (12, 51), (79, 81), (80, 81), (0, 100)] {
            assert_eq!(found(from, to), None, "{from}..{to}");
        }
        mappings.remove(&raw const memory[10..50]);
        assert_eq!(found(12, 20), None);
        assert_eq!(found(50, 80), Some((1, 0)));
    }
}
