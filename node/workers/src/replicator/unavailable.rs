//! Finds the images that this node cannot download now, because none of their copies is readable.

use glimpse_data::{
    copies::roster::Roster,
    stores::{location_repair::store_at, named::Stores},
};
use glimpse_registry::{
    image::{Image, Location},
    status::Status,
};

/// Returns why no copy of an image with data is readable, or `None` if one is. `unreachable` names nodes.
pub(super) fn explain_unavailability(
    stores: &Stores,
    roster: &Roster,
    unreachable: &[String],
    image: &Image,
) -> Option<String> {
    if !matches!(image.status, Status::Active | Status::Deactivated) {
        return None;
    }
    let cause_of = |copy: Location| {
        let name = &copy.store;
        let Some(named) = stores.get(name).or_else(|| store_at(stores, &copy.url)) else {
            return Some(format!("store {name:?} is not configured"));
        };
        if let Some(defect) = copy.defect() {
            return Some(format!("the copy in store {name:?} is {defect}"));
        }
        if named.health.check().is_err() {
            return Some(format!("store {name:?} is unavailable"));
        }
        let node = copy.holder().filter(|_| roster.is_per_node_store(name))?;
        if roster.has_holder_left(&copy) {
            return Some(format!("node {node} was removed"));
        }
        let is_away = !roster.is_up(node) || unreachable.iter().any(|it| it == node);
        is_away.then(|| format!("node {node} is unreachable"))
    };
    let causes: Vec<String> = image.copies().map(cause_of).collect::<Option<_>>()?;
    (!causes.is_empty()).then(|| causes.join(", and "))
}
