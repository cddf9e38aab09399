//! Reports used and free space by store, node and project. It reads the local copy of the registry, so it also works
//! without a quorum. `None` always means unknown.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use glimpse_base::metrics::{label_value, set_gauge};
use glimpse_protocol::reports::usage::{SpaceRow, Usage};
use glimpse_registry::{Result, totals::CopyTotals};
use glimpse_replication::Fault;
use glimpse_store::Capacity;

use super::{
    exchange::{self, Capacities},
    forecast::{self, SpaceHistory},
    holes::{self, Holes},
    kinds::add_kinds_and_projects,
    unix_seconds,
    uploadable::uploadable_bytes,
};
use crate::{
    copies::{policy::CopyPolicy, roster::Roster},
    metrics::DataMetrics,
    services::Services,
};

/// The most projects in the metrics.
const MAX_PROJECT_SERIES: usize = 20;

/// A store that will be full within this many seconds gets a warning.
const FULL_SOON_SECONDS: u64 = 30 * 86_400;

/// Copies the latest report into the metrics. The caller must keep other scrapes out until it has encoded them.
pub fn export_usage_metrics(services: &Services, may_name_projects: bool) {
    let report = services.data.last_use.latest_report.lock();
    update_metrics(&report, &services.data.metrics, may_name_projects);
}

/// Returns the stores of the latest report, followed by the nodes' parts of them.
pub fn latest_space_rows(services: &Services) -> Vec<SpaceRow> {
    let report = services.data.last_use.latest_report.lock();
    [&report.stores[..], &report.nodes].concat()
}

/// Builds the report, keeps it for the metrics, and updates the history of used space from it.
pub async fn refresh_usage_report(services: &Arc<Services>) -> Result<Usage> {
    let plane = &services.plane;
    let (holes, own, servers, mut nodes) = tokio::join!(
        holes::measure(plane),
        exchange::measure_store_capacities(plane),
        exchange::fetch_server_capacities(plane),
        exchange::merge_usage_from_all_peers(plane)
    );
    nodes.insert(services.config.node.name.clone(), Some(own));
    let services = Arc::clone(services);
    let built = glimpse_base::concurrency::spawn_blocking(move || {
        build_usage_report(&services, &servers, &nodes, holes.as_ref())
    })
    .await;
    built.map_err(|error| Fault::new("measuring the used space", error))?
}

fn build_usage_report(
    services: &Services,
    servers: &Capacities,
    nodes: &BTreeMap<String, Option<Capacities>>,
    holes: Option<&Holes>,
) -> Result<Usage> {
    let view = services.registry.read_local();
    let mut totals = view.copy_totals()?;
    let own_name = services.config.node.name.as_str();
    let me = services.cluster.is_some().then_some(own_name);
    let roster = Roster::read(&view, me, &BTreeMap::new())?;
    let policy = CopyPolicy::from_config(&services.config);
    let missing = nodes.iter().filter(|(_, stores)| stores.is_none());
    let mut report = Usage {
        images: view.image_count(),
        missing_nodes: missing.map(|(name, _)| name.clone()).collect(),
        ..Usage::default()
    };
    let hold_time = services.registry.expiry_clock(services.config.api.hold_ttl);
    add_kinds_and_projects(&mut report, &mut totals, &view, hold_time, holes)?;

    // Records may name a store that is not configured, and a node that has left.
    let recorded = totals.keys().map(|(store, _)| store);
    for store in BTreeSet::from_iter(services.stores.by_name.keys().chain(recorded)) {
        let capacity_on = |node: &str| nodes.get(node)?.as_ref()?.get(store).copied();
        let capacity = if roster.is_per_node_store(store) {
            let holders = totals.keys().filter(|(name, _)| name == store);
            let holders = holders.filter_map(|(_, node)| node.as_ref());
            for node in BTreeSet::from_iter(nodes.keys().chain(holders)) {
                let row = space_row(&totals, store, Some(node.as_str()), capacity_on(node));
                report.nodes.push(row);
            }
            nodes.keys().try_fold(Capacity::default(), |sum, node| {
                Some(sum.plus(capacity_on(node)?))
            })
        } else if let Some(capacity) = servers.get(store) {
            Some(*capacity)
        } else {
            // Until the nodes have announced their disks, it is unknown whether they share this one.
            if nodes.len() == 1 || roster.is_shared(store) {
                capacity_on(own_name)
            } else {
                None
            }
        };

        let mut row = space_row(&totals, store, None, capacity);
        row.uploadable_bytes = if roster.is_per_node_store(store) {
            uploadable_bytes(&policy, &roster, store, |node| {
                Some(capacity_on(node)?.free)
            })
        } else {
            row.free_bytes
        };
        report.stores.push(row);
    }

    let tracker = &services.data.last_use;
    let mut history = tracker.history.lock();
    let now = unix_seconds(services.registry.clock());
    history.expire(now);
    for row in report.stores.iter_mut().chain(&mut report.nodes) {
        let key = format!("{}/{}", row.store.as_deref().unwrap_or_default(), row.name);
        let named = services.stores.get(&row.name);
        let is_pool = row.store.is_none() && named.is_some_and(|named| named.store.kind() == "rbd");
        let growth = if is_pool {
            let stored = servers.get(&row.name).and_then(|capacity| capacity.stored);
            follow_pool(row, stored, &mut history, now)
        } else {
            history.sample_daily_growth(key, now, row.used_bytes)
        };
        row.disk_bytes = holes.map(|holes| row.used_bytes.saturating_sub(holes_in(row, holes)));
        let growth = growth.map(|growth| growth_on_disk(row, growth));
        row.growth_bytes_per_day = growth;
        row.full_at = row
            .free_bytes
            .and_then(|free| forecast::forecast_when_store_is_full(now, free, growth));
        row.is_full_soon = row.full_at.map(|time| time < now + FULL_SOON_SECONDS);
    }
    let used = report.stores.iter().map(|row| row.used_bytes);
    report.used_bytes = used.fold(0, u64::saturating_add);
    report.disk_bytes = (report.stores.iter())
        .try_fold(0, |sum: u64, row| Some(sum.saturating_add(row.disk_bytes?)));

    tracker.latest_report.lock().clone_from(&report);
    Ok(report)
}

fn holes_in(row: &SpaceRow, holes: &Holes) -> u64 {
    match &row.store {
        Some(store) => holes.in_store(store, Some(&row.name)),
        None => holes.in_store(&row.name, None),
    }
}

/// The history has the sizes of images. New images are expected to have the same share of holes as the present ones.
fn growth_on_disk(row: &SpaceRow, growth: i64) -> i64 {
    match row.disk_bytes {
        Some(disk_bytes) if disk_bytes < row.used_bytes => {
            (growth as f64 * (disk_bytes as f64 / row.used_bytes as f64)) as i64
        }
        Some(_) | None => growth,
    }
}

/// Sets the used space of an RBD store to what its pool stores, and returns the daily growth of that. The records are
/// no guide: the snapshot of a server has the size of its whole disk, however little of it was written.
fn follow_pool(
    row: &mut SpaceRow,
    stored: Option<u64>,
    history: &mut SpaceHistory,
    now: u64,
) -> Option<i64> {
    // The key differs from those of other rows, so that samples of the records' sizes are never mixed in.
    let key = format!("/{}/pool", row.name);
    let Some(stored) = stored else {
        row.used_bytes = history.latest_sample(&key).unwrap_or(row.used_bytes);
        return None;
    };
    row.used_bytes = stored;
    history.sample_daily_growth(key, now, stored)
}

fn space_row(
    totals: &CopyTotals,
    store: &str,
    node: Option<&str>,
    capacity: Option<Capacity>,
) -> SpaceRow {
    let parts = totals.iter().filter(|((name, holder), _)| {
        name == store && (node.is_none() || holder.as_deref() == node)
    });
    let copies: i128 = parts.clone().map(|(_, total)| total.copies).sum();
    let bytes: i128 = parts.map(|(_, total)| total.bytes).sum();
    SpaceRow {
        name: node.unwrap_or(store).to_owned(),
        store: node.map(|_| store.to_owned()),
        copies: u64::try_from(copies).unwrap_or(u64::MAX),
        used_bytes: u64::try_from(bytes).unwrap_or(u64::MAX),
        disk_bytes: None,
        free_bytes: capacity.map(|capacity| capacity.free),
        uploadable_bytes: None,
        total_bytes: capacity.map(|capacity| capacity.total),
        growth_bytes_per_day: None,
        full_at: None,
        is_full_soon: None,
    }
}

/// Replaces all series. An unknown value has no series.
fn update_metrics(report: &Usage, metrics: &DataMetrics, may_name_projects: bool) {
    let families = [
        &metrics.usage_used,
        &metrics.usage_disk,
        &metrics.usage_free,
        &metrics.usage_full,
    ];
    for family in families {
        family.clear();
    }
    for row in report.stores.iter().chain(&report.nodes) {
        let labels = match &row.store {
            Some(store) => vec![
                ("store", label_value(store)),
                ("node", label_value(&row.name)),
            ],
            None => vec![("store", label_value(&row.name)), ("node", String::new())],
        };
        let values = [
            Some(row.used_bytes),
            row.disk_bytes,
            row.free_bytes,
            row.full_at,
        ];
        for (family, value) in families.into_iter().zip(values) {
            if let Some(value) = value {
                set_gauge(&family.get_or_create(&labels), value);
            }
        }
    }
    metrics.usage_project.clear();
    if !may_name_projects {
        return;
    }
    for project in report.projects.iter().take(MAX_PROJECT_SERIES) {
        let labels = vec![(
            "project",
            label_value(project.id.as_deref().unwrap_or_default()),
        )];
        set_gauge(
            &metrics.usage_project.get_or_create(&labels),
            project.used_bytes,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_leaves_out_the_share_of_holes() {
        let mut row = space_row(&CopyTotals::default(), "local", None, None);
        row.used_bytes = 400;
        for (disk_bytes, growth) in [(None, 80), (Some(400), 80), (Some(100), 20)] {
            row.disk_bytes = disk_bytes;
            assert_eq!(growth_on_disk(&row, 80), growth);
        }
    }

    #[test]
    fn growth_of_a_pool_ignores_the_sizes_in_the_records() {
        const DAY: u64 = 86_400;
        let mut history = SpaceHistory::default();
        for (now, stored, used, growth) in [
            (0, Some(10), 10, None),
            (DAY, None, 10, None),
            (2 * DAY, Some(50), 50, Some(20)),
        ] {
            let mut row = space_row(&CopyTotals::default(), "ceph", None, None);
            row.used_bytes = now << 30;
            assert_eq!(follow_pool(&mut row, stored, &mut history, now), growth);
            assert_eq!(row.used_bytes, used);
        }
    }
}
