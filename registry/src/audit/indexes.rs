//! The bitmap indexes against records and members, both ways.
//!
//! What belongs in a set is looked up there. The other way it would take a record for each entry, so entries are only
//! counted, by row; records are read for the rows that have too many.

use std::{collections::BTreeMap, ops::Bound};

use glimpse_replication::Fault;
use roaring::RoaringBitmap;

use super::{Audit, Remedy};
use crate::{
    changes::Key,
    encoding::decode,
    image::{Image, Member},
    indexing,
    postings::{Posting, chunk_of},
    query::Direction,
    recount, tables,
    upkeep::UpkeepCommand,
};

/// Counts at most. Rows beyond share them, which only costs time where something is wrong.
const COUNTS: u32 = 1 << 20;

/// So many entries of a set take about as long as a row of a table.
const ENTRIES_PER_ROW: u64 = 256;

/// Looks at the key and the rows of a set.
type Check = fn(&mut Audit, &[u8], &RoaringBitmap) -> Result<(), Fault>;

pub(super) struct Indexes {
    /// Of this slice, by set and chunk.
    expected: BTreeMap<(Posting, u16), Vec<u32>>,
    /// By row: its entries, less those that belong there.
    surplus: Vec<i32>,
}

impl Indexes {
    pub(super) fn new(rows: u32) -> Self {
        Self {
            expected: BTreeMap::new(),
            surplus: vec![0; rows.clamp(1, COUNTS) as usize],
        }
    }

    fn expect_in(&mut self, posting: Posting, row: u32) {
        let rows = self.expected.entry((posting, chunk_of(row))).or_default();
        // Two long values may share a set.
        if rows.last() != Some(&row) {
            rows.push(row);
        }
    }

    pub(super) fn add_up(&self) -> bool {
        self.surplus.iter().all(|surplus| *surplus == 0)
    }

    /// Adds to the surplus of a row, and gives it.
    fn count(&mut self, row: u32, more: i32) -> i32 {
        let place = row as usize % self.surplus.len();
        self.surplus[place] = self.surplus[place].wrapping_add(more);
        self.surplus[place]
    }
}

impl Audit {
    pub(super) fn expect_image(&mut self, _: &[u8], value: &[u8]) -> Result<(), Fault> {
        let image: Image = decode(tables::RECORDS.reading(), value)?;
        for posting in indexing::all_postings(&image) {
            self.indexes.expect_in(posting, image.row);
        }
        Ok(())
    }

    pub(super) fn expect_member(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let member: Member = decode(tables::MEMBERS.reading(), value)?;
        let posting = Posting::member(&member.member_id, member.status);
        self.indexes.expect_in(posting, tables::member_row(key)?);
        Ok(())
    }

    pub(super) fn look_up_expected(&mut self) {
        for ((posting, chunk), rows) in std::mem::take(&mut self.indexes.expected) {
            // One that cannot be read is told when its turn comes.
            let Ok(set) = self.state.set(&posting, chunk).and_then(|set| set.rows()) else {
                continue;
            };
            for row in rows {
                if set.contains(row) {
                    self.indexes.count(row, -1);
                } else {
                    self.misindexed(row, "an index lacks it", None);
                }
            }
        }
    }

    /// As [`Audit::rows`].
    pub(super) fn sets(
        &mut self,
        check: Check,
        from: Bound<&[u8]>,
        left: &mut usize,
    ) -> Result<Option<Key>, Fault> {
        let state = self.state.clone();
        for entry in state.sets((from, Bound::Unbounded), Direction::Ascending)? {
            let (key, set) = entry?;
            let checked = set.rows();
            let checked = checked.and_then(|rows| check(self, &key, &rows).map(|()| rows.len()));
            let entries = checked.unwrap_or_else(|fault| {
                self.damaged("table postings", fault.to_string());
                0
            });
            *left = left.saturating_sub(1 + (entries / ENTRIES_PER_ROW) as usize);
            if *left == 0 {
                return Ok(Some(Key::from_slice(&key)));
            }
        }
        Ok(None)
    }

    pub(super) fn count_set(&mut self, _: &[u8], rows: &RoaringBitmap) -> Result<(), Fault> {
        for row in rows {
            self.indexes.count(row, 1);
        }
        Ok(())
    }

    pub(super) fn find_stale(&mut self, key: &[u8], rows: &RoaringBitmap) -> Result<(), Fault> {
        for row in rows {
            if self.indexes.count(row, 0) == 0 {
                continue;
            }
            let is_it = |posting: &Posting| *posting.chunk(chunk_of(row)) == *key;
            if !recount::postings(&self.state, row)?.iter().any(is_it) {
                self.indexes.count(row, -1);
                self.misindexed(row, "an index has it wrongly", Some(key.to_vec()));
            }
        }
        Ok(())
    }

    fn misindexed(&mut self, row: u32, wrong: &str, stale: Option<Vec<u8>>) {
        let remedy = Remedy::Command(UpkeepCommand::Reindex { row, stale });
        self.tell(&format!("row {row}"), wrong, remedy);
    }
}
