//! Keeps the node's list of faults up to date with the health of its stores.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use glimpse_base::concurrency::spawn_blocking;
use glimpse_http::faults::FaultKind;
use glimpse_store::{Capacity, file::DirectoryFault};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{Health, update_health};
use crate::{
    plane::DataPlane,
    stores::{capacity::measure_store_capacity, named::NamedStore, size_cap::follow_capacity},
};

/// The pause between updates.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause until the first check has ended, because readiness waits for that.
const FIRST_CHECK_POLL: Duration = Duration::from_millis(5);
/// A file store is nearly full if it has less room than this, and less than [`MIN_ROOM_PERCENT`] of its size.
const MIN_ROOM_BYTES: u64 = 1 << 30;
const MIN_ROOM_PERCENT: u64 = 5;
/// With less room than this, no disk image fits.
const FULL_BYTES: u64 = 1 << 20;

/// Watches all stores and the staging area forever.
pub async fn record_store_faults(plane: Arc<DataPlane>) {
    let stores = plane.stores.by_name.values();
    let watches = Vec::from_iter(stores.map(|named| watch_store(&plane, named)));
    // A staging area that hangs is no fault of a store, but its uploads must leave their slots to others.
    let staging = watch_directories(&plane, &plane.staging.named.health);
    let configured = plane.config.stores.iter();
    let capacities = Vec::from_iter(configured.map(|store| follow_capacity(&plane, store)));
    tokio::join!(join_all(watches), staging, join_all(capacities));
}

async fn watch_directories(plane: &DataPlane, health: &Health) {
    // Only a member of a cluster can spare its clients a fault by finding it early.
    let tests_when_idle = plane.cluster.is_some();
    let directories = health.directories.iter();
    let checks =
        Vec::from_iter(directories.map(|directory| Arc::clone(directory).watch(tests_when_idle)));
    join_all(checks).await;
}

/// Probes the server of each store once, and records its fault without waiting for the next update.
pub async fn probe_servers(plane: Arc<DataPlane>) {
    let mut probes = Vec::new();
    for named in plane.stores.by_name.values() {
        if named.store.capabilities().one_server {
            probes.push(async {
                update_health(named).await;
                plane
                    .faults()
                    .set(FaultKind::Store, &named.name, read_fault(named));
            });
        }
    }
    join_all(probes).await;
}

async fn watch_store(plane: &Arc<DataPlane>, named: &NamedStore) {
    let name = &named.name;
    let health = &named.health;

    // This has its own loop, because it waits for as long as the disk hangs.
    let capacity = Mutex::new(None);
    let measure = async {
        while !health.directories.is_empty() {
            let measured = measure_capacity(Arc::clone(plane), name.clone()).await;
            *capacity.lock() = measured;
            sleep(INTERVAL).await;
        }
    };

    let record = async {
        loop {
            let is_checked = health
                .directories
                .iter()
                .all(|directory| directory.is_checked());
            let measured = *capacity.lock();
            let reads = read_fault(named);
            let writes = if reads.is_none() {
                write_fault(health, measured)
            } else {
                None
            };
            let is_total = writes.as_ref().is_some_and(|(_, is_total)| *is_total);
            let writes = writes.map(|(fault, _)| format!("store {name:?} {fault}"));
            let partial = if reads.is_none() && writes.is_none() {
                directory_fault(named)
            } else {
                None
            };
            plane.faults().set(FaultKind::Other, name, partial);
            plane.faults().set(FaultKind::Store, name, reads);
            plane
                .faults()
                .set_with_extent(FaultKind::StoreWrites, name, writes, is_total);
            if is_checked {
                health.recorded.get_or_init(|| ());
            }
            sleep(if is_checked {
                INTERVAL
            } else {
                FIRST_CHECK_POLL
            })
            .await;
        }
    };
    tokio::join!(watch_directories(plane, health), measure, record);
}

async fn measure_capacity(plane: Arc<DataPlane>, name: String) -> Option<Capacity> {
    let measuring = spawn_blocking(move || {
        let store = plane
            .config
            .stores
            .iter()
            .find(|store| store.name == name)?;
        measure_store_capacity(&plane, store)
    });
    measuring.await.ok()?
}

/// Returns why some of a store's objects cannot be read.
fn read_fault(named: &NamedStore) -> Option<String> {
    let NamedStore { name, health, .. } = named;
    if let Err(error) = health.check() {
        return Some(format!("store {name:?}: {error}"));
    }
    let mut faults = health
        .directories
        .iter()
        .filter_map(|directory| directory.fault());
    let fault = faults.find(|fault| fault.prevents_reads())?;
    Some(format!("store {name:?} {fault}"))
}

/// Returns why none of a store's directories is fit for uploads, and whether the store refuses all of them.
fn write_fault(health: &Health, capacity: Option<Capacity>) -> Option<(String, bool)> {
    if let Some(Capacity { free, total, .. }) = capacity
        && free < MIN_ROOM_BYTES.min(total / 100 * MIN_ROOM_PERCENT)
    {
        let refusals = health.recent_refusals();
        let is_full = free < FULL_BYTES || refusals.is_some_and(|refusals| refusals.is_total());
        let state = if is_full { "full" } else { "nearly full" };
        let cause = format!(
            "is {state}: it has room for {} MiB; add space, delete images or lower node.keep_free",
            free >> 20
        );
        return Some((cause, is_full));
    }

    let faults = health.directories.iter().map(|directory| directory.fault());
    let faults = faults.collect::<Option<Vec<_>>>()?;
    let is_total = !faults.contains(&DirectoryFault::Slow);
    Some((faults.first()?.to_string(), is_total))
}

/// Returns the fault of any one directory. It harms no client while another directory takes the uploads.
fn directory_fault(named: &NamedStore) -> Option<String> {
    named.health.directories.iter().find_map(|directory| {
        let fault = directory.fault()?;
        Some(format!(
            "directory {} of store {:?} {fault}",
            directory.path().display(),
            named.name
        ))
    })
}
