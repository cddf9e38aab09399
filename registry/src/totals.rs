//! Sums up the stored copies by store and node, without a table of its own.
//!
//! Each state carries, in memory, how the totals have changed since its tables were opened. The first reader scans all
//! records and subtracts those changes, which gives the totals at opening. Later readers only add the two. The state
//! machine never reads any of this.

use std::{collections::BTreeMap, sync::Arc};

use glimpse_model::{image::Image, query::Direction};
use parking_lot::Mutex;

use crate::{
    Result, View,
    changes::ALL,
    encoding::decode_table_value,
    tables::{RECORDS, USAGE, Usage},
};

/// A number of copies and their size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CopyTotal {
    /// The number of copies.
    pub copies: i128,
    /// The sum of their sizes.
    pub bytes: i128,
}

/// Totals by store, and by the node that holds the copies if their locations name one.
pub type CopyTotals = BTreeMap<(String, Option<String>), CopyTotal>;

/// The totals of one state.
#[derive(Clone, Default)]
pub(crate) struct RunningTotals {
    /// Shared by all states that derive from the same opening of the tables.
    at_opening: Arc<Mutex<Option<CopyTotals>>>,
    changes: CopyTotals,
}

impl RunningTotals {
    /// Accounts for an image that is created, changed or removed.
    pub(crate) fn update(this: &mut Arc<Self>, before: Option<&Image>, after: Option<&Image>) {
        let [old, new] = [before, after].map(|image| {
            let stored = image.filter(|image| !image.locations.is_empty());
            stored.map(|image| (image.size, &image.locations))
        });
        if old == new {
            return;
        }
        for (image, sign) in [(before, -1), (after, 1)] {
            if let Some(image) = image {
                add_image_to_totals(&mut Arc::make_mut(this).changes, image, sign);
            }
        }
    }
}

fn add_image_to_totals(totals: &mut CopyTotals, image: &Image, sign: i128) {
    for location in &image.locations {
        for holder in location.all_holders() {
            let key = (location.store.clone(), holder.map(str::to_owned));
            let total = totals.entry(key).or_default();
            total.copies += sign;
            total.bytes += sign * i128::from(image.size.unwrap_or(0));
        }
    }
}

fn merge_copy_totals(totals: &mut CopyTotals, other: &CopyTotals, sign: i128) {
    for (key, change) in other {
        let total = totals.entry(key.clone()).or_default();
        total.copies += sign * change.copies;
        total.bytes += sign * change.bytes;
    }
}

impl View {
    /// Returns the totals of all recorded copies, including those of deleted images that can still be restored. The
    /// first call after the tables were opened reads every record.
    pub fn copy_totals(&self) -> Result<CopyTotals> {
        let running = &self.state().totals;
        let mut at_opening = running.at_opening.lock();
        if at_opening.is_none() {
            let mut totals = CopyTotals::new();
            for entry in self.state().rows(RECORDS, ALL, Direction::Ascending)? {
                let image: Image = decode_table_value(RECORDS.read_context, &entry?.1)?;
                add_image_to_totals(&mut totals, &image, 1);
            }
            merge_copy_totals(&mut totals, &running.changes, -1);
            *at_opening = Some(totals);
        }
        let mut totals = at_opening.clone().unwrap_or_default();
        merge_copy_totals(&mut totals, &running.changes, 1);
        totals.retain(|_, total| total.copies > 0);
        Ok(totals)
    }

    /// Returns the usage counters of every owner. `None` stands for the images without an owner.
    pub fn usage_by_owner(&self) -> Result<Vec<(Option<String>, Usage)>> {
        let mut owners = Vec::new();
        for entry in self.state().rows(USAGE, ALL, Direction::Ascending)? {
            let (key, value) = entry?;
            let owner = key
                .split_first()
                .map(|(_, name)| String::from_utf8_lossy(name).into_owned());
            owners.push((owner, decode_table_value(USAGE.read_context, &value)?));
        }
        Ok(owners)
    }
}
