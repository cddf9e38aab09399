//! Tells the operator of an upgraded cluster how many images have one copy, and which setting changes that.

use glimpse_config::Problem;
use glimpse_data::{
    copies::{policy::CopyPolicy, roster::Roster},
    services::Services,
};
use glimpse_model::image::Image;

use crate::{Finding, metrics::WorkerMetrics};

const KEY: &str = "cluster.copies";
const REMEDY: &str =
    "set cluster.copies = 2 on all nodes and restart them (docs/reference/copies.md)";

/// Returns true if the image exists only on the disk of one node, although the cluster has several.
pub(super) fn has_one_copy(roster: &Roster, image: &Image) -> bool {
    let [only] = image.locations.as_slice() else {
        return false;
    };
    roster.members.len() > 1
        && !image.is_deleted()
        && only.is_one_copy()
        && roster.is_per_node_store(&only.store)
}

/// Describes the problem, unless no image has it or the operator has chosen the number of copies.
pub(super) fn describe_single_copy_risk(
    policy: &CopyPolicy,
    roster: &Roster,
    count: usize,
) -> Option<Finding> {
    let images = match count {
        0 => return None,
        1 => "1 image has".to_owned(),
        _ => format!("{count} images have"),
    };
    let message = format!("{images} only one copy, which is lost with its node's disk");
    let finding = Finding::new(KEY, message, REMEDY);
    policy.keeps_old_default(roster).then_some(finding)
}

/// Logs the warning for `count` images with one copy.
pub(super) fn warn_about_single_copies(policy: &CopyPolicy, roster: &Roster, count: usize) {
    if let Some(Finding { wrong, .. }) = describe_single_copy_risk(policy, roster, count) {
        tracing::warn!(images = count, "{wrong}: {REMEDY}");
    }
}

/// Returns the warning of `glimpse status`, with the number of images that the replicator has counted.
pub fn single_copy_warning(services: &Services) -> Option<Problem> {
    let metrics = services.metrics.group::<WorkerMetrics>();
    let count = usize::try_from(metrics.images_with_one_copy.get()).ok()?;
    let roster = Roster::read(&services.registry.read_local(), None, &[].into()).ok()?;
    let policy = CopyPolicy::from_config(&services.config);
    let Finding { wrong, .. } = describe_single_copy_risk(&policy, &roster, count)?;
    Some(Problem::new(KEY, format!("{wrong}: {REMEDY}")))
}
