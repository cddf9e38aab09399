//! Reads a file's tables entry by entry as the file streams past. An entry can announce further tables. The bytes
//! between tables are not touched, and at most one entry is buffered.
//!
//! A table must fit in the file, but it is not read if it starts before the end of the table that announces it, if it
//! overlaps an earlier one, or if too many are pending. Each byte is therefore parsed at most once, and the result does
//! not depend on how the stream is split.

use std::{collections::BTreeMap, ops::Range};

/// Maximum number of tables that are announced but not reached. It covers a qcow2 of 16 TiB or a VMDK of 1 TiB.
const MAX_PENDING_TABLES: usize = 32 * 1024;

/// Computes the minimum length of a stream in one format.
pub(super) trait MinLength: Send {
    /// Examines the next piece of the stream, which starts at offset `at`.
    fn update(&mut self, at: u64, piece: &[u8]);
    /// Returns the length that the tables seen so far demand, which is 0 if the stream is not in this format.
    fn min_length(&self) -> u64;
    /// Returns the offset of the first byte that the last update left unread in a table.
    fn next_offset(&self) -> Option<u64>;
}

/// Parses one entry, given its index and its bytes. Returns the file length that the entry demands, if any.
pub(super) type ReadEntry<S> = fn(&mut Walk<S>, u64, &[u8]) -> Option<u64>;

struct Table<S> {
    /// Offset of the first byte that has not been read.
    next: u64,
    entry_bytes: usize,
    /// The indexes of the entries that have not been read.
    indexes: Range<u64>,
    read: ReadEntry<S>,
}

impl<S> Table<S> {
    fn end(&self) -> u64 {
        let entries = self.indexes.end.saturating_sub(self.indexes.start);
        let bytes = entries.saturating_mul(self.entry_bytes as u64);
        self.next.saturating_add(bytes)
    }
}

/// The progress through the tables of one format.
#[derive(Default)]
pub(super) struct Walk<S> {
    /// What the format remembers from earlier entries.
    pub(super) state: S,
    current: Option<Table<S>>,
    /// Where the table that was started last ends.
    current_end: u64,
    /// The beginning of an entry that continues in the next piece.
    partial: Vec<u8>,
    pending: BTreeMap<u64, Table<S>>,
    min_length: u64,
}

impl<S: Default + Send + 'static> Walk<S> {
    /// Starts with a header of `bytes` bytes at offset `start`.
    pub(super) fn starting_at_header(
        start: u64,
        bytes: usize,
        read: ReadEntry<S>,
    ) -> Box<dyn MinLength> {
        let mut walk = Self::default();
        walk.schedule_optional_read(start, bytes, read);
        Box::new(walk)
    }
}

impl<S> Walk<S> {
    /// Announces a table that the file must contain.
    pub(super) fn schedule_required_table_read(
        &mut self,
        start: u64,
        entry_bytes: usize,
        indexes: Range<u64>,
        read: ReadEntry<S>,
    ) {
        if indexes.is_empty() {
            return;
        }
        let table = Table {
            next: start,
            entry_bytes,
            indexes,
            read,
        };
        self.min_length = self.min_length.max(table.end());
        self.schedule_table_read(table);
    }

    /// Announces a header that is read only if the file is long enough to have it.
    pub(super) fn schedule_optional_read(&mut self, start: u64, bytes: usize, read: ReadEntry<S>) {
        self.schedule_table_read(Table {
            next: start,
            entry_bytes: bytes,
            indexes: 0..1,
            read,
        });
    }

    /// Gives up reading the table that was announced at `start`.
    pub(super) fn cancel_table_read(&mut self, start: u64) {
        self.pending.remove(&start);
    }

    /// Returns true if it is too late to read a table at `start`.
    pub(super) fn has_passed_offset(&self, start: u64) -> bool {
        start < self.current_end
    }

    fn schedule_table_read(&mut self, table: Table<S>) {
        if !self.has_passed_offset(table.next) && self.pending.len() < MAX_PENDING_TABLES {
            self.pending.entry(table.next).or_insert(table);
        }
    }

    fn next_table(&mut self) -> Option<Table<S>> {
        loop {
            let (start, table) = self.pending.pop_first()?;
            if !self.has_passed_offset(start) {
                self.current_end = table.end();
                return Some(table);
            }
        }
    }

    /// Reads the entries of `table` that are in `data`, which starts at the table's next byte.
    fn read_entries(&mut self, table: &mut Table<S>, mut data: &[u8]) {
        let mut partial = std::mem::take(&mut self.partial);
        while !table.indexes.is_empty() && !data.is_empty() {
            let wanted = table.entry_bytes - partial.len();
            let (bytes, rest) = data.split_at(wanted.min(data.len()));
            data = rest;
            table.next += bytes.len() as u64;
            let entry = if bytes.len() == table.entry_bytes {
                bytes
            } else {
                partial.extend_from_slice(bytes);
                partial.as_slice()
            };
            if entry.len() == table.entry_bytes {
                let required = (table.read)(self, table.indexes.start, entry);
                self.min_length = self.min_length.max(required.unwrap_or(0));
                table.indexes.start += 1;
                partial.clear();
            }
        }
        self.partial = partial;
    }
}

impl<S: Send> MinLength for Walk<S> {
    fn update(&mut self, at: u64, piece: &[u8]) {
        while let Some(mut table) = self.current.take().or_else(|| self.next_table()) {
            let skip = table.next.checked_sub(at);
            let data = skip.and_then(|skip| piece.get(usize::try_from(skip).ok()?..));
            self.read_entries(&mut table, data.unwrap_or_default());
            if !table.indexes.is_empty() {
                self.current = Some(table);
                return;
            }
        }
    }

    fn next_offset(&self) -> Option<u64> {
        self.current.as_ref().map(|table| table.next)
    }

    fn min_length(&self) -> u64 {
        self.min_length
    }
}

/// Returns the indexes of the entries in table `number` of a series of tables with `entries` entries each.
pub(super) fn table_entry_index_range(number: u64, entries: u64) -> Option<Range<u64>> {
    let first = number.checked_mul(entries)?;
    Some(first..first.checked_add(entries)?)
}
