//! Divides the used space of each RBD store's pool into images, raw copies and the trash.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;
use glimpse_data::{
    plane::DataPlane,
    stores::named::{NamedStore, Stores},
};
use glimpse_protocol::reports::usage::{PoolRow, Usage};
use glimpse_registry::Result;
use glimpse_store::{Trashed, rbd::RAW_COPY_PREFIX};
use tokio::time::timeout;

use crate::raw_view::copies::{self, RawCopy};

/// How long a report waits for one answer from a store.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// What a report calls the store of a raw copy in a pool that this node has not reached.
pub(super) const UNREACHABLE: &str = "(unreachable)";

/// What Ceph lists in the pools of the RBD stores, by store. A store that did not respond is missing.
pub struct Pools(BTreeMap<String, Listing>);

struct Listing {
    raw_copy_names: BTreeSet<String>,
    trash: Vec<Trashed>,
}

/// Returns the result of a call to a store, or `None` if the store is down, fails or takes too long.
pub(super) async fn ask<T>(
    named: &NamedStore,
    call: impl Future<Output = glimpse_store::Result<T>>,
) -> Option<T> {
    named.health.check().ok()?;
    timeout(QUERY_TIMEOUT, call).await.ok()?.ok()
}

impl Pools {
    /// Lists all pools. Of their trash, it takes only the RBD images whose names contain `name_part`.
    pub async fn list(plane: &DataPlane, name_part: &str) -> Self {
        let mut calls = Vec::new();
        for named in plane.stores.rbd() {
            calls.push(list_pool(named, name_part));
        }
        Self(join_all(calls).await.into_iter().flatten().collect())
    }

    /// Returns the trash of a store's pool, or `None` if the store did not respond.
    pub(super) fn trash_of(&self, named: &NamedStore) -> Option<&[Trashed]> {
        Some(&self.0.get(&named.name)?.trash)
    }

    /// Returns true if the pool lacks the copy. Its record outlives a copy that an operator has removed.
    pub(super) fn lacks(&self, stores: &Stores, copy: &RawCopy) -> bool {
        let listing = copy.store(stores).and_then(|named| self.0.get(&named.name));
        listing.is_some_and(|listing| !listing.raw_copy_names.contains(copy.rbd_name()))
    }

    /// Sets the fields `raw_copies` and `pools` of a report.
    pub fn add_to_report(&self, plane: &DataPlane, report: &mut Usage) -> Result<()> {
        let mut copies = copies::all_copies(&plane.registry.read_local())?;
        copies.retain(|copy| !self.lacks(&plane.stores, copy));

        for copy in &copies {
            let store = copy.store(&plane.stores);
            let name = store.map_or(UNREACHABLE, |named| named.name.as_str());
            let stores = report.raw_copies.get_or_insert_default();
            let total = stores.entry(name.to_owned()).or_default();
            total.copies += 1;
            total.used_bytes += copy.used_bytes;
        }

        for named in plane.stores.rbd() {
            let rows = self.divide_pool(named, &copies, report);
            report.pools.get_or_insert_default().extend(rows);
        }
        Ok(())
    }

    fn divide_pool(&self, named: &NamedStore, copies: &[RawCopy], report: &Usage) -> [PoolRow; 3] {
        let trash = self.trash_of(named);
        let trash_count = trash.map(|trash| trash.len() as u64);
        let trash_bytes: Option<u64> =
            trash.and_then(|trash| trash.iter().map(|image| image.used_bytes).sum());

        // Until a store has responded, the node may not know which copies are in its cluster.
        let (mut copy_count, mut copy_bytes) = (None, None);
        if trash.is_some() {
            let in_pool = Vec::from_iter(copies.iter().filter(|copy| copy.is_in_pool_of(named)));
            copy_count = Some(in_pool.len() as u64);
            copy_bytes = Some(in_pool.iter().map(|copy| copy.used_bytes).sum::<u64>());
        }

        // Without Ceph's statistics, a store has no total size, and its used space is not that of the pool.
        let space = report.stores.iter().find(|row| row.name == named.name);
        let mut rest = None;
        if let (Some(space), Some(copy_bytes), Some(trash_bytes)) = (space, copy_bytes, trash_bytes)
            && space.total_bytes.is_some()
        {
            rest = Some(space.used_bytes.saturating_sub(copy_bytes + trash_bytes));
        }

        [
            ("images", space.map(|space| space.copies), rest),
            ("raw_copies", copy_count, copy_bytes),
            ("trash", trash_count, trash_bytes),
        ]
        .map(|(content, count, used_bytes)| PoolRow {
            store: named.name.clone(),
            content: content.to_owned(),
            count,
            used_bytes,
        })
    }
}

async fn list_pool(named: &NamedStore, name_part: &str) -> Option<(String, Listing)> {
    let (keys, trash) = tokio::join!(
        ask(named, named.store.raw_copy_keys()),
        ask(named, named.store.trash(name_part)),
    );
    let names = keys?
        .into_iter()
        .map(|key| format!("{RAW_COPY_PREFIX}{key}"));
    let listing = Listing {
        raw_copy_names: names.collect(),
        trash: trash?,
    };
    Some((named.name.clone(), listing))
}
