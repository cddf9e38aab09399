//! In-memory changes to table rows and index bitmaps since the last checkpoint.
//!
//! The changes are kept in persistent maps, whose clones share structure. Taking a view therefore costs the same
//! however many changes there are.

use std::{ops::Bound, sync::Arc};

use imbl::OrdMap;
use roaring::RoaringBitmap;
use smallvec::SmallVec;

use crate::{
    postings::{
        Kind, MIN_TRUNCATED_KEY_BYTES, PRESENT_BIT, Posting, bitmap_chunk_of_row,
        bitmap_chunk_row_range,
    },
    tables::{TABLE_COUNT, TableSpec},
};

/// A range of keys.
pub(crate) type KeyRange<'k> = (Bound<&'k [u8]>, Bound<&'k [u8]>);

/// The range that covers all keys.
pub(crate) const ALL: KeyRange<'static> = (Bound::Unbounded, Bound::Unbounded);

type Bytes = Arc<[u8]>;

/// A table key. Most keys are short and are stored inline, so comparing them follows no pointer.
pub(crate) type Key = SmallVec<u8, 36>;

/// Approximate memory overhead of a map entry in bytes, excluding its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 72;

/// A set of changes that has not been written to the tables yet.
#[derive(Debug, Clone, Default)]
pub(crate) struct Changes {
    /// The changed rows of each table. `None` marks a deleted row.
    rows: [OrdMap<Key, Option<Bytes>>; TABLE_COUNT],
    /// The changes to each bitmap, by posting key. Bit slices are tracked separately, in `numbers`.
    deltas: OrdMap<Key, BitmapDelta>,
    /// The new values of the changed numeric attributes (such as size), by attribute and image row. These attributes
    /// are indexed as bit slices: one bitmap per bit position.
    numbers: OrdMap<(Kind, u32), u128>,
    bytes: usize,
}

impl Changes {
    /// Returns the approximate memory used by the changes, in bytes.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of changed rows and bitmaps.
    pub(crate) fn count(&self) -> usize {
        self.rows.iter().map(OrdMap::len).sum::<usize>() + self.deltas.len()
    }

    /// Inserts or replaces a row, or deletes it if `value` is `None`.
    pub(crate) fn put(&mut self, table: TableSpec, key: &[u8], value: Option<Vec<u8>>) {
        let rows = &mut self.rows[table.number];
        self.bytes += value.as_ref().map_or(0, Vec::len);
        match rows.insert(Key::from(key), value.map(Bytes::from)) {
            Some(before) => self.bytes -= before.map_or(0, |before| before.len()),
            None => self.bytes += ENTRY_OVERHEAD_BYTES + key.len(),
        }
    }

    /// Returns the change to a row: `None` if it is unchanged, `Some(None)` if it was deleted.
    pub(crate) fn row(&self, table: TableSpec, key: &[u8]) -> Option<Option<&Bytes>> {
        self.rows[table.number].get(key).map(Option::as_ref)
    }

    /// Iterates over the changed rows in a key range of a table.
    pub(crate) fn rows<'s>(
        &'s self,
        table: TableSpec,
        span: KeyRange<'_>,
    ) -> impl DoubleEndedIterator<Item = (&'s Key, &'s Option<Bytes>)> + use<'s> {
        self.rows[table.number].range::<_, [u8]>(span)
    }

    /// Adds an image row to the index bitmap of `posting`, or removes it if `is_in` is false. A row that is added must
    /// not be in the bitmap yet.
    pub(crate) fn set_row_in_index_bitmap(&mut self, posting: &Posting, row: u32, is_in: bool) {
        let key = posting.bitmap_chunk_table_key(bitmap_chunk_of_row(row));
        // Two long values may be truncated to the same key, and an image may lose one and keep the other. An addition
        // and a removal are therefore sure to cancel out only under a key that is too short to have been truncated.
        let is_exact = key.len() < MIN_TRUNCATED_KEY_BYTES;
        match self.deltas.get_mut(&key) {
            // Most changed bitmaps have only one changed row.
            None => {
                self.bytes += ENTRY_OVERHEAD_BYTES + key.len();
                self.deltas.insert(key, BitmapDelta::One(row, is_in));
            }
            Some(BitmapDelta::One(same, was_in))
                if is_exact && *same == row && *was_in != is_in =>
            {
                // The two changes cancel out, so a frequently updated image leaves no entries for its intermediate
                // states.
                self.deltas.remove(&key);
                self.bytes -= ENTRY_OVERHEAD_BYTES + key.len();
            }
            Some(delta) => {
                delta.push(row, is_in);
                self.bytes += size_of::<u32>();
            }
        }
    }

    /// Returns the changes to the bitmap with this posting key.
    pub(crate) fn bitmap_changes_for_key(&self, key: &[u8]) -> Option<&BitmapDelta> {
        self.deltas.get(key)
    }

    /// Iterates over the changed bitmaps in a key range, excluding bit slices.
    pub(crate) fn deltas<'s>(
        &'s self,
        span: KeyRange<'_>,
    ) -> impl DoubleEndedIterator<Item = (&'s Key, &'s BitmapDelta)> + use<'s> {
        self.deltas.range::<_, [u8]>(span)
    }

    /// Records the new value of an image's numeric attribute, such as its size, for the bit-sliced index `kind`.
    pub(crate) fn put_numeric_attribute(&mut self, kind: Kind, row: u32, number: u128) {
        if self.numbers.insert((kind, row), number).is_none() {
            self.bytes += ENTRY_OVERHEAD_BYTES;
        }
    }

    /// Iterates, in row order, over the changed values of the numeric attribute `kind` in one chunk of image rows.
    pub(crate) fn changed_numeric_attributes(
        &self,
        kind: Kind,
        chunk: u16,
    ) -> impl Iterator<Item = (u32, u128)> {
        let rows = bitmap_chunk_row_range(chunk);
        let span = (kind, *rows.start())..=(kind, *rows.end());
        let found = self.numbers.range(span);
        found.map(|((_, row), number)| (*row, *number))
    }

    /// Returns a copy in which each changed numeric attribute becomes changes to its bit slices (one bitmap per bit).
    /// The old value is unknown here, so the image's row is explicitly added to or removed from every slice.
    pub(crate) fn with_numbers_as_bitmaps(&self) -> Self {
        let mut all = self.clone();
        let numbers: Vec<_> = self.numbers.iter().collect();
        let chunk_id =
            |((kind, row), _): &(&(Kind, u32), &u128)| (*kind, bitmap_chunk_of_row(*row));
        for numbers in numbers.chunk_by(|one, other| chunk_id(one) == chunk_id(other)) {
            let Some((kind, chunk)) = numbers.first().map(chunk_id) else {
                continue;
            };
            let mut changed = Vec::with_capacity(numbers.len());
            let mut ones = vec![Vec::new(); usize::from(PRESENT_BIT) + 1];
            for ((_, row), number) in numbers {
                changed.push(*row);
                let mut rest = **number;
                // Visit each set bit. Once `rest` is zero, the index is 128, which is out of range and ends the loop.
                while let Some(rows) = ones.get_mut(rest.trailing_zeros() as usize) {
                    rows.push(*row);
                    rest &= rest - 1;
                }
            }
            // The rows are already sorted.
            let set = |rows| RoaringBitmap::from_sorted_iter(rows).unwrap_or_default();
            let changed = set(changed);
            for (bit, rows) in (0..).zip(ones) {
                let added = set(rows);
                let removed = &changed - &added;
                let key = Posting::for_numeric_bit(kind, bit).bitmap_chunk_table_key(chunk);
                let delta = BitmapDelta::Many(Arc::new(AddedAndRemoved { added, removed }));
                all.deltas.insert(key, delta);
            }
        }
        all.numbers = OrdMap::new();
        all
    }
}

/// The changes to one bitmap: rows that must end up in it or out of it, whatever it contained before.
#[derive(Debug, Clone)]
pub(crate) enum BitmapDelta {
    /// One row was added (`true`) or removed (`false`).
    One(u32, bool),
    /// Several rows were added or removed.
    Many(Arc<AddedAndRemoved>),
}

/// The rows added to a bitmap and the rows removed from it.
#[derive(Debug, Clone, Default)]
pub(crate) struct AddedAndRemoved {
    added: RoaringBitmap,
    removed: RoaringBitmap,
}

impl BitmapDelta {
    fn push(&mut self, row: u32, is_in: bool) {
        match self {
            Self::One(first, was_in) if *first == row => *was_in = is_in,
            Self::One(first, was_in) => {
                let mut sets = AddedAndRemoved::default();
                sets.push(*first, *was_in);
                sets.push(row, is_in);
                *self = Self::Many(Arc::new(sets));
            }
            Self::Many(sets) => Arc::make_mut(sets).push(row, is_in),
        }
    }

    /// Applies the changes to `rows`.
    pub(crate) fn apply(&self, rows: &mut RoaringBitmap) {
        match self {
            Self::One(row, true) => drop(rows.insert(*row)),
            Self::One(row, false) => drop(rows.remove(*row)),
            Self::Many(sets) => {
                *rows -= &sets.removed;
                *rows |= &sets.added;
            }
        }
    }
}

impl AddedAndRemoved {
    fn push(&mut self, row: u32, is_in: bool) {
        let (into, from) = if is_in {
            (&mut self.added, &mut self.removed)
        } else {
            (&mut self.removed, &mut self.added)
        };
        from.remove(row);
        into.insert(row);
    }
}
