//! Reports catalog entries that have stopped syncing, from the histories that `glimpse catalog sync` stores.

use glimpse_model::metadef::Kind;
use glimpse_protocol::catalog::{HISTORY_OBJECT, NAMESPACE_PREFIX, SyncStatus};
use glimpse_registry::{Registry, Result};
use glimpse_workers::Finding;
use serde_json::Value;

/// The days without a successful sync after which an entry is overdue. This allows a weekly schedule.
const OVERDUE_DAYS: i64 = 8;

/// Reports the entries whose last sync failed or is overdue.
pub(super) fn diagnose(registry: &Registry) -> Result<Vec<Finding>> {
    let mut found = Vec::new();
    for status in read_statuses(registry)? {
        let days = seconds_since_sync(registry, &status) / 86_400;
        let problem = match &status.error {
            Some(error) => format!("failed its last sync: {error}"),
            None if days >= OVERDUE_DAYS => format!("has not been synced for {days} days"),
            None => continue,
        };
        let subject = format!("catalog entry \"{}\"", status.name);
        let remedy = "fix any error, run `glimpse catalog sync FILE`, and check glimpse-catalog.timer; for an entry \
            that you no longer follow, run `glimpse catalog forget NAME`";
        found.push(Finding::new(subject, problem, remedy));
    }
    Ok(found)
}

/// Returns the longest time for which an entry has had no successful sync, in seconds.
pub(super) fn longest_sync_age(registry: &Registry) -> Result<i64> {
    let statuses = read_statuses(registry)?;
    let ages = statuses
        .iter()
        .map(|status| seconds_since_sync(registry, status));
    Ok(ages.fold(0, i64::max))
}

fn seconds_since_sync(registry: &Registry, status: &SyncStatus) -> i64 {
    let now = (registry.clock().0 / 1_000_000).cast_signed();
    now.saturating_sub(status.synced_at)
}

fn read_statuses(registry: &Registry) -> Result<Vec<SyncStatus>> {
    let view = registry.read_local();
    let mut statuses = Vec::new();
    for namespace in view.namespaces()? {
        if namespace.attributes.name.starts_with(NAMESPACE_PREFIX)
            && let Some(object) = view.definition(namespace.id, Kind::Object, HISTORY_OBJECT)?
        {
            statuses.extend(parse_status(&object.body));
        }
    }
    Ok(statuses)
}

fn parse_status(object: &str) -> Option<SyncStatus> {
    let object: Value = serde_json::from_str(object).ok()?;
    serde_json::from_str(object["description"].as_str()?).ok()
}
