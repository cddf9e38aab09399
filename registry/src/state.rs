//! The current state of all tables: the last checkpoint with newer changes layered on top.
//!
//! Changes are first recorded in memory. From time to time they are frozen, and a background thread writes them in one
//! transaction (see `store`). Until it finishes, the frozen changes form a middle layer between the checkpoint and the
//! newest changes.

use std::{
    ops::{Bound, RangeInclusive},
    sync::Arc,
};

use glimpse_model::query::Direction;
use glimpse_replication::Fault;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    base::Base,
    changes::{ALL, Changes, Key, KeyRange},
    dedup::OpenDedupGroup,
    deleted_markers::DeletedMarkers,
    encoding::{decode_table_value, encode_table_value},
    events::stored::Outbox,
    layers::{Layer, LayeredBitmap, Layers, Value},
    postings::{Kind, Posting, encode_row_bitmap},
    tables::{DEDUP_HISTORY, META, META_KEY, Meta, POSTINGS, TableSpec},
    totals::RunningTotals,
};

/// The tables at one moment. Cloning is nearly free, but makes the next changes slightly more expensive (copy on
/// write).
#[derive(Clone)]
pub(crate) struct State {
    base: Arc<Base>,
    /// The changes that the running checkpoint is writing.
    frozen: Arc<Changes>,
    /// The changes made since the last checkpoint began.
    changes: Arc<Changes>,
    /// The last applied log index and the global counters.
    pub(crate) meta: Meta,
    /// The newest group of the deduplication history.
    pub(crate) open_dedup_group: Arc<OpenDedupGroup>,
    /// The value of the [`crate::moving::CLOSED`] record, cached because every command and read checks it.
    pub(crate) closed: Option<Arc<str>>,
    /// The decoded records that describe the event queue.
    pub(crate) outbox: Outbox,
    /// The recently deleted images that a listing may still name as its marker.
    pub(crate) deleted_markers: Arc<DeletedMarkers>,
    /// The number and size of the copies in each store.
    pub(crate) totals: Arc<RunningTotals>,
}

impl State {
    /// Creates a state from a checkpoint, with no changes on top.
    pub(crate) fn new(base: Arc<Base>) -> Self {
        Self {
            meta: base.meta,
            base,
            frozen: Arc::default(),
            changes: Arc::default(),
            open_dedup_group: Arc::default(),
            closed: None,
            outbox: Outbox::default(),
            deleted_markers: Arc::default(),
            totals: Arc::default(),
        }
    }

    /// Returns the tables as of the last checkpoint.
    pub(crate) const fn checkpointed_tables(&self) -> &Arc<Base> {
        &self.base
    }

    /// Returns the top layer of changes, which no checkpoint is writing yet, for modification.
    pub(crate) fn changes_mut(&mut self) -> &mut Changes {
        Arc::make_mut(&mut self.changes)
    }

    /// Returns the approximate sizes in bytes of the changes that a checkpoint is writing and of the newer changes.
    pub(crate) fn unwritten_bytes(&self) -> (usize, usize) {
        (self.frozen.bytes(), self.changes.bytes())
    }

    /// Returns the number of changed rows and bitmaps that are not on disk yet.
    pub(crate) fn count_uncheckpointed_changes(&self) -> usize {
        self.frozen.count() + self.changes.count()
    }

    /// Freezes the current changes and returns them for a checkpoint to write. The previous checkpoint must have
    /// finished.
    pub(crate) fn freeze_changes(&mut self) -> Result<Arc<Changes>, Fault> {
        self.write_counters_and_dedup_rows()?;
        self.frozen = std::mem::take(&mut self.changes);
        Ok(Arc::clone(&self.frozen))
    }

    /// Returns the changes of the checkpoint that has not finished yet.
    pub(crate) fn frozen_changes(&self) -> Arc<Changes> {
        Arc::clone(&self.frozen)
    }

    /// Switches to the finished checkpoint `base`. Returns the previous checkpoint and the changes just written, so
    /// that the caller can drop them outside its lock.
    pub(crate) fn finish_checkpoint(&mut self, base: Arc<Base>) -> (Arc<Base>, Arc<Changes>) {
        let frozen = std::mem::take(&mut self.frozen);
        (std::mem::replace(&mut self.base, base), frozen)
    }

    /// Takes over the changes made in `copy`, a clone of this state. This state keeps its own checkpoint, which may be
    /// newer than the clone's. Returns the rest of `copy` for the caller to drop outside its lock.
    pub(crate) fn adopt_changes(&mut self, mut copy: Self) -> Self {
        std::mem::swap(&mut self.changes, &mut copy.changes);
        self.meta = copy.meta;
        self.closed = copy.closed.take();
        std::mem::swap(&mut self.outbox, &mut copy.outbox);
        std::mem::swap(&mut self.totals, &mut copy.totals);
        copy
    }

    /// Records a change to a row. `None` deletes the row.
    pub(crate) fn put_row(&mut self, table: TableSpec, key: &[u8], value: Option<Vec<u8>>) {
        self.changes_mut().put(table, key, value);
    }

    /// Encodes a value and records it as a row.
    pub(crate) fn put_encoded_row(
        &mut self,
        table: TableSpec,
        key: &[u8],
        value: &impl Serialize,
    ) -> Result<(), Fault> {
        self.put_row(table, key, Some(encode_table_value(value)?));
        Ok(())
    }

    /// Records the counters and the newest deduplication group as rows. They are normally kept outside the tables,
    /// because every command changes them.
    fn write_counters_and_dedup_rows(&mut self) -> Result<(), Fault> {
        let meta = encode_table_value(&self.meta)?;
        self.put_row(META, META_KEY, Some(meta));
        let newest = Arc::clone(&self.open_dedup_group);
        if !newest.commands.is_empty() {
            let key = newest.group_number.to_be_bytes();
            self.put_encoded_row(DEDUP_HISTORY, &key, &newest.commands)?;
        }
        Ok(())
    }

    /// Returns a copy in which all pending state, including bitmap changes, appears as the rows that a checkpoint would
    /// write.
    pub(crate) fn with_pending_changes_as_rows(&self) -> Result<Self, Fault> {
        let mut all = self.clone();
        all.write_counters_and_dedup_rows()?;
        let layers = [&self.frozen, &self.changes].map(|changes| changes.with_numbers_as_bitmaps());
        let changed = bitmap_change_iterators(layers.each_ref(), ALL, Direction::Ascending);
        for entry in Layers::new(changed, Direction::Ascending, LayeredBitmap::join) {
            let (key, mut set) = entry?;
            set.checkpointed = self.base.row(POSTINGS, &key)?;
            let rows = set.rows()?;
            let rows = (!rows.is_empty()).then(|| encode_row_bitmap(rows));
            all.put_row(POSTINGS, &key, rows.transpose()?);
        }
        Ok(all)
    }

    /// Returns a copy in which changes to numeric attributes appear as changes to their index bitmaps (one per bit).
    pub(crate) fn with_numbers_as_bitmaps(&self) -> Self {
        Self {
            frozen: Arc::new(self.frozen.with_numbers_as_bitmaps()),
            changes: Arc::new(self.changes.with_numbers_as_bitmaps()),
            ..self.clone()
        }
    }

    /// Returns the change to a row since the last checkpoint: `None` if it is unchanged, `Some(None)` if it was
    /// deleted.
    pub(crate) fn uncheckpointed_row(&self, table: TableSpec, key: &[u8]) -> Option<Option<Value>> {
        let newest_first = [&self.changes, &self.frozen];
        let row = newest_first.iter().find_map(|layer| layer.row(table, key));
        row.map(|row| row.map(|row| Value::Changed(Arc::clone(row))))
    }

    /// Returns the current bytes of a row.
    pub(crate) fn row(&self, table: TableSpec, key: &[u8]) -> Result<Option<Value>, Fault> {
        match self.uncheckpointed_row(table, key) {
            Some(row) => Ok(row),
            None => self.base.row(table, key),
        }
    }

    /// Reads and decodes a row.
    pub(crate) fn decoded_row<T: DeserializeOwned>(
        &self,
        table: TableSpec,
        key: &[u8],
    ) -> Result<Option<T>, Fault> {
        let row = self.row(table, key)?;
        row.map(|row| decode_table_value(table.read_context, &row))
            .transpose()
    }

    /// Iterates over the current rows in a key range, in the given direction.
    pub(crate) fn rows<'s>(
        &'s self,
        table: TableSpec,
        span: KeyRange<'_>,
        direction: Direction,
    ) -> Result<impl Iterator<Item = Result<(Value, Value), Fault>> + use<'s>, Fault> {
        let written = self.base.rows(table, span, direction)?;
        let written: Layer<'_, Option<Value>> =
            Box::new(written.map(|entry| entry.map(|(key, value)| (key, Some(value)))));
        let changed = [&self.frozen, &self.changes].map(|changes| {
            changes_to_ordered_iterator(changes.rows(table, span), direction, |value| {
                value.clone().map(Value::Changed)
            })
        });
        let layers = std::iter::once(written).chain(changed);
        let all = Layers::new(layers, direction, |_, newer| newer);
        Ok(all.filter_map(|entry| {
            let present = entry.map(|(key, value)| value.map(|value| (key, value)));
            present.transpose()
        }))
    }

    /// Iterates over the rows that follow the key `after` in the given direction, or over all rows if it is `None`.
    pub(crate) fn rows_after<'s>(
        &'s self,
        table: TableSpec,
        after: Option<&[u8]>,
        direction: Direction,
    ) -> Result<impl Iterator<Item = Result<(Value, Value), Fault>> + use<'s>, Fault> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let span = match direction {
            Direction::Ascending => (start, Bound::Unbounded),
            Direction::Descending => (Bound::Unbounded, start),
        };
        self.rows(table, span, direction)
    }

    /// Returns the decoded rows whose keys start with `prefix`, in key order.
    pub(crate) fn scan_prefix<T: DeserializeOwned>(
        &self,
        table: TableSpec,
        prefix: &[u8],
    ) -> Result<Vec<T>, Fault> {
        let span = (Bound::Included(prefix), Bound::Unbounded);
        let mut found = Vec::new();
        for entry in self.rows(table, span, Direction::Ascending)? {
            let (key, value) = entry?;
            if !key.starts_with(prefix) {
                break;
            }
            found.push(decode_table_value(table.read_context, &value)?);
        }
        Ok(found)
    }

    /// Returns the current number of rows in a table.
    pub(crate) fn count(&self, table: TableSpec) -> Result<u64, Fault> {
        let mut count = self.base.row_count(table)?;
        let changed = [&self.frozen, &self.changes].map(|changes| {
            let rows = changes.rows(table, ALL);
            changes_to_ordered_iterator(rows, Direction::Ascending, Option::is_some)
        });
        for entry in Layers::new(changed, Direction::Ascending, |_, newer| newer) {
            let (key, exists) = entry?;
            match (exists, self.base.row(table, &key)?.is_some()) {
                (true, false) => count += 1,
                (false, true) => count -= 1,
                (true, true) | (false, false) => {}
            }
        }
        Ok(count)
    }

    /// Returns one chunk of the index bitmap for `posting`. The per-bit bitmaps of numeric attributes reflect only the
    /// last checkpoint; see [`State::changed_numeric_attributes`] for later changes.
    pub(crate) fn bitmap(&self, posting: &Posting, chunk: u16) -> Result<LayeredBitmap<'_>, Fault> {
        let key = posting.bitmap_chunk_table_key(chunk);
        Ok(LayeredBitmap {
            checkpointed: self.base.row(POSTINGS, &key)?,
            deltas: [
                self.frozen.bitmap_changes_for_key(&key),
                self.changes.bitmap_changes_for_key(&key),
            ],
        })
    }

    /// Iterates over a range of chunks of a posting's bitmap, with their keys. Some chunks may be empty.
    pub(crate) fn bitmap_chunks(
        &self,
        posting: &Posting,
        chunks: RangeInclusive<u16>,
        direction: Direction,
    ) -> Result<Layers<'_, LayeredBitmap<'_>>, Fault> {
        let first = posting.bitmap_chunk_table_key(*chunks.start());
        let last = posting.bitmap_chunk_table_key(*chunks.end());
        self.bitmaps((Bound::Included(&first), Bound::Included(&last)), direction)
    }

    /// Iterates over the bitmaps in a key range, with their keys. Some bitmaps may be empty.
    pub(crate) fn bitmaps(
        &self,
        span: KeyRange<'_>,
        direction: Direction,
    ) -> Result<Layers<'_, LayeredBitmap<'_>>, Fault> {
        let written = self.base.rows(POSTINGS, span, direction)?;
        let written: Layer<'_, LayeredBitmap<'_>> = Box::new(written.map(|entry| {
            let (key, value) = entry?;
            let set = LayeredBitmap {
                checkpointed: Some(value),
                ..LayeredBitmap::default()
            };
            Ok((key, set))
        }));
        let [frozen, changed] =
            bitmap_change_iterators([&self.frozen, &self.changes], span, direction);
        let layers = [written, frozen, changed];
        Ok(Layers::new(layers, direction, LayeredBitmap::join))
    }

    /// Iterates over the values of the numeric attribute `kind` that have changed in one chunk of rows since the last
    /// checkpoint. A row may appear twice, with the newer value last.
    pub(crate) fn changed_numeric_attributes(
        &self,
        kind: Kind,
        chunk: u16,
    ) -> impl Iterator<Item = (u32, u128)> {
        let layers = [&self.frozen, &self.changes].into_iter();
        layers.flat_map(move |changes| changes.changed_numeric_attributes(kind, chunk))
    }
}

/// Returns the bitmap changes in a key range as two layers, older first.
fn bitmap_change_iterators<'s>(
    [older, newer]: [&'s Changes; 2],
    span: KeyRange<'_>,
    direction: Direction,
) -> [Layer<'s, LayeredBitmap<'s>>; 2] {
    let to_layer = |changes: &'s Changes, set: fn(&'s _) -> [Option<&'s _>; 2]| {
        changes_to_ordered_iterator(changes.deltas(span), direction, move |delta| {
            LayeredBitmap {
                checkpointed: None,
                deltas: set(delta),
            }
        })
    };
    [
        to_layer(older, |delta| [Some(delta), None]),
        to_layer(newer, |delta| [None, Some(delta)]),
    ]
}

/// Converts an iterator over changes into a layer in the given direction.
fn changes_to_ordered_iterator<'s, V: 's, T>(
    entries: impl DoubleEndedIterator<Item = (&'s Key, &'s V)> + 's,
    direction: Direction,
    value: impl Fn(&'s V) -> T + 's,
) -> Layer<'s, T> {
    let entry = move |(key, change): (&'s Key, &'s V)| Ok((Value::Key(key.clone()), value(change)));
    match direction {
        Direction::Ascending => Box::new(entries.map(entry)),
        Direction::Descending => Box::new(entries.rev().map(entry)),
    }
}
