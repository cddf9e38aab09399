//! Finds the stores that are full or will be soon, in the latest usage report.

use std::time::Duration;

use glimpse_base::Finding;
use glimpse_data::usage::space::latest_space_rows;
use glimpse_protocol::reports::usage::SpaceRow;
use indicatif::{HumanBytes, HumanDuration};

use super::{Facts, Outcome};

/// The share of a store that should stay free.
const MIN_FREE_PERCENT: u64 = 10;

/// Returns a finding for each store, and each node's part of one, that needs more space.
pub(super) fn findings(facts: &Facts<'_>) -> Outcome {
    let now = facts.app.registry.clock().0 / 1_000_000;
    let rows = latest_space_rows(facts.app);
    Ok(rows.iter().filter_map(|row| judge(row, now)).collect())
}

/// These are only warnings, because a store may be left full on purpose. A node that cannot write has a fault too.
fn judge(row: &SpaceRow, now: u64) -> Option<Finding> {
    let message = if row.free_bytes == Some(0) || row.uploadable_bytes == Some(0) {
        "has no room for uploads".to_owned()
    } else if let (Some(free), Some(total)) = (row.free_bytes, row.total_bytes)
        && free < total / 100 * MIN_FREE_PERCENT
    {
        format!(
            "has only {} of {} free",
            HumanBytes(free),
            HumanBytes(total)
        )
    } else if row.is_full_soon == Some(true) {
        let left = Duration::from_secs(row.full_at?.saturating_sub(now));
        format!("will be full in {}", HumanDuration(left))
    } else {
        return None;
    };

    let subject = match &row.store {
        Some(store) => format!("store {store} on {}", row.name),
        None => format!("store {}", row.name),
    };
    let remedy = "add space, or delete images; `glimpse usage` shows what takes it";
    Some(Finding::new(subject, message, remedy).warning())
}
