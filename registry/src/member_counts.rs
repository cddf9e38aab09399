//! Remembers how many members an image has, so that the quota check of a new member does not count them again.
//!
//! The counts are kept in memory only and always equal the number of rows in the table. A command therefore has the
//! same outcome whether or not a node remembers the count.

use std::{collections::HashMap, ops::Bound};

use glimpse_model::query::Direction;
use glimpse_replication::Fault;
use parking_lot::Mutex;

use crate::{machine::Change, state::State, tables};

/// Minimum count that is remembered. Images with few members would otherwise displace those that are slow to count.
const MIN_MEMBERS: u64 = 16;
/// Maximum number of remembered counts. All are forgotten when one more is added.
const MAX_IMAGES: usize = 16_384;

/// The number of members of some images, by row number.
#[derive(Default)]
pub(crate) struct MemberCounts(Mutex<HashMap<u32, u64>>);

impl MemberCounts {
    /// Returns the number of members of the image in `row`. Every change to `state` since this value was created must
    /// have been passed to [`MemberCounts::update`].
    pub(crate) fn get(&self, state: &State, row: u32) -> Result<u64, Fault> {
        let mut counts = self.0.lock();
        if let Some(count) = counts.get(&row) {
            return Ok(*count);
        }
        let count = count_member_rows(state, row)?;
        if count >= MIN_MEMBERS {
            if counts.len() >= MAX_IMAGES {
                counts.clear();
            }
            counts.insert(row, count);
        }
        Ok(count)
    }

    /// Adjusts the counts for a change that is being applied.
    pub(crate) fn update(&mut self, change: &Change) {
        let counts = self.0.get_mut();
        if let Change::PutMember { row, before, .. } = change {
            if let Some(count) = counts.get_mut(row) {
                *count += u64::from(before.is_none());
            }
        } else if let Change::RemoveMember { row, .. } = change {
            if let Some(count) = counts.get_mut(row) {
                *count = count.saturating_sub(1);
            }
        } else if let Change::RemoveImage { image, .. } = change {
            counts.remove(&image.row);
        } else if matches!(change, Change::Mend(..)) {
            // A repair may remove any member's row.
            counts.clear();
        }
    }
}

fn count_member_rows(state: &State, row: u32) -> Result<u64, Fault> {
    let prefix = tables::row_key(row);
    let mut count = 0;
    let span = (Bound::Included(&prefix[..]), Bound::Unbounded);
    for entry in state.rows(tables::MEMBERS, span, Direction::Ascending)? {
        if !entry?.0.starts_with(&prefix) {
            break;
        }
        count += 1;
    }
    Ok(count)
}
