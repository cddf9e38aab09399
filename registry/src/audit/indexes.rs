//! Audits the bitmap indexes against the image records and members, in both directions.
//!
//! A missing entry is found by looking up each expected entry in its bitmap. Verifying every entry in the other
//! direction would cost one record read per entry. Instead, the audit counts the entries of each image row, and reads
//! the record only if the row has more entries than expected.

use std::{collections::BTreeMap, ops::Bound};

use glimpse_model::{
    image::{Image, Member},
    query::Direction,
};
use glimpse_replication::Fault;
use roaring::RoaringBitmap;

use super::{Audit, Remedy};
use crate::{
    changes::Key,
    encoding::decode_table_value,
    indexing,
    postings::{Posting, bitmap_chunk_of_row},
    recount, tables,
    upkeep::UpkeepCommand,
};

/// Maximum number of counters of index entries, normally one per image row. With more rows than this, rows share
/// counters, which causes extra record reads only if an index is wrong.
const MAX_ROW_COUNTERS: u32 = 1 << 20;

/// Number of bitmap entries that take about as long to check as one table row.
const ENTRIES_PER_ROW: u64 = 256;

/// A function that checks one index bitmap, given its key and the image rows in it.
type BitmapCheck = fn(&mut Audit, &[u8], &RoaringBitmap) -> Result<(), Fault>;

pub(super) struct Indexes {
    /// The image rows that each index bitmap should contain, according to the batch of records just read.
    expected: BTreeMap<(Posting, u16), Vec<u32>>,
    /// For each row, the number of index entries found minus the number expected.
    surplus: Vec<i32>,
}

impl Indexes {
    pub(super) fn new(rows: u32) -> Self {
        Self {
            expected: BTreeMap::new(),
            surplus: vec![0; rows.clamp(1, MAX_ROW_COUNTERS) as usize],
        }
    }

    fn expect_row_in_bitmap(&mut self, posting: Posting, row: u32) {
        let key = (posting, bitmap_chunk_of_row(row));
        let rows = self.expected.entry(key).or_default();
        // Two long values of one image may be truncated to the same index key, so avoid adding the row twice.
        if rows.last() != Some(&row) {
            rows.push(row);
        }
    }

    pub(super) fn has_no_extra_entries(&self) -> bool {
        self.surplus.iter().all(|surplus| *surplus == 0)
    }

    /// Adds `delta` to a row's count of extra entries and returns the new count.
    fn adjust_extra_entry_count(&mut self, row: u32, delta: i32) -> i32 {
        let index = row as usize % self.surplus.len();
        self.surplus[index] = self.surplus[index].wrapping_add(delta);
        self.surplus[index]
    }
}

impl Audit {
    pub(super) fn collect_expected_image_index_entries(
        &mut self,
        _: &[u8],
        value: &[u8],
    ) -> Result<(), Fault> {
        let image: Image = decode_table_value(tables::RECORDS.read_context, value)?;
        for posting in indexing::all_image_index_keys(&image) {
            self.indexes.expect_row_in_bitmap(posting, image.row);
        }
        Ok(())
    }

    pub(super) fn collect_expected_member_index_entries(
        &mut self,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Fault> {
        let member: Member = decode_table_value(tables::MEMBERS.read_context, value)?;
        let posting = Posting::member(&member.member_id, member.status);
        self.indexes
            .expect_row_in_bitmap(posting, tables::row_from_member_key(key)?);
        Ok(())
    }

    pub(super) fn verify_expected_index_entries(&mut self) {
        for ((posting, chunk), rows) in std::mem::take(&mut self.indexes.expected) {
            // An unreadable bitmap is reported later, when the bitmaps are scanned.
            let Ok(set) = self
                .state
                .bitmap(&posting, chunk)
                .and_then(|set| set.rows())
            else {
                continue;
            };
            for row in rows {
                if set.contains(row) {
                    self.indexes.adjust_extra_entry_count(row, -1);
                } else {
                    self.report_misindexed(row, "it is missing from an index", None);
                }
            }
        }
    }

    /// Runs `check` on index bitmaps until the work budget in `left` is used up. Returns the last key checked, or
    /// `None` after the last bitmap.
    pub(super) fn check_bitmaps(
        &mut self,
        check: BitmapCheck,
        from: Bound<&[u8]>,
        left: &mut usize,
    ) -> Result<Option<Key>, Fault> {
        let state = self.state.clone();
        for entry in state.bitmaps((from, Bound::Unbounded), Direction::Ascending)? {
            let (key, set) = entry?;
            let checked = set.rows();
            let checked = checked.and_then(|rows| check(self, &key, &rows).map(|()| rows.len()));
            let entries = checked.unwrap_or_else(|fault| {
                self.report_unrepairable_damage("table postings", fault.to_string());
                0
            });
            *left = left.saturating_sub(1 + (entries / ENTRIES_PER_ROW) as usize);
            if *left == 0 {
                return Ok(Some(Key::from(&*key)));
            }
        }
        Ok(None)
    }

    pub(super) fn count_index_entries_per_row(
        &mut self,
        _: &[u8],
        rows: &RoaringBitmap,
    ) -> Result<(), Fault> {
        for row in rows {
            self.indexes.adjust_extra_entry_count(row, 1);
        }
        Ok(())
    }

    pub(super) fn report_stale_index_entries(
        &mut self,
        key: &[u8],
        rows: &RoaringBitmap,
    ) -> Result<(), Fault> {
        for row in rows {
            if self.indexes.adjust_extra_entry_count(row, 0) == 0 {
                continue;
            }
            let has_key = |posting: &Posting| {
                *posting.bitmap_chunk_table_key(bitmap_chunk_of_row(row)) == *key
            };
            let expected = recount::expected_index_keys_for_row(&self.state, row)?;
            if !expected.iter().any(has_key) {
                self.indexes.adjust_extra_entry_count(row, -1);
                let stale = Some(key.to_vec());
                self.report_misindexed(row, "an index has a stale entry for it", stale);
            }
        }
        Ok(())
    }

    fn report_misindexed(&mut self, row: u32, wrong: &str, stale: Option<Vec<u8>>) {
        let remedy = Remedy::Command(UpkeepCommand::Reindex { row, stale });
        self.add_finding(&format!("row {row}"), wrong, remedy);
    }
}
