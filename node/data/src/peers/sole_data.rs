//! Finds the images that would be lost with a node, because their only copy is in a file store on that node's own disk.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use glimpse_cluster::wire::SoleData;
use glimpse_registry::{
    Result, View,
    image::{Image, Location},
};

use crate::plane::DataPlane;

/// Number of image records that are read at a time.
const PAGE: usize = 1000;

/// A group of images whose copies are in the same stores and were written by the same nodes.
struct ImageGroup {
    count: u64,
    first: Arc<Image>,
    last: Arc<Image>,
}

/// Decides from a location's metadata alone whether its data may be on the node being checked, or is surely elsewhere.
struct HolderClassifier {
    node: String,
    /// The other nodes that can be assumed to still have the data that they wrote.
    others: HashSet<String>,
    /// The file stores for which each node may have a directory of its own.
    per_node_stores: HashSet<String>,
}

impl HolderClassifier {
    fn new(plane: &DataPlane, known: &glimpse_registry::cluster::Cluster, node: &str) -> Self {
        // Data on a removed node is lost, even if another node has taken its name since.
        let removed = known.nodes.iter().filter(|one| one.removed);
        let removed: HashSet<_> = removed.map(|one| &one.name).collect();
        let others = known.live().map(|one| &one.name);
        let others = others.filter(|name| *name != node && !removed.contains(name));
        let stores = plane.stores.by_name.iter();
        let parts = stores.filter(|(_, store)| store.elsewhere.is_some());
        Self {
            node: node.to_owned(),
            others: others.cloned().collect(),
            per_node_stores: parts.map(|(name, _)| name.clone()).collect(),
        }
    }

    /// Returns true if the node being checked may hold this location's data. A location that a standalone node wrote
    /// does not record its writer, so its data may be on any node's disk.
    fn may_be_here(&self, location: &Location) -> bool {
        match location.holder() {
            Some(holder) => holder == self.node,
            None => self.per_node_stores.contains(&location.store),
        }
    }

    /// Returns true if the location's metadata alone proves that its data survives the loss of the node being checked.
    /// If no location of an image proves that, `find` asks the other nodes whether they have the object.
    fn is_elsewhere(&self, location: &Location) -> bool {
        match location.holder() {
            // Do not count a defective copy. Do not trust the record of a copy on one node's disk (`is_exact`) either,
            // because that node may have lost its disk too.
            _ if location.defect().is_some() || location.is_exact() => false,
            Some(holder) => self.others.contains(holder),
            None => !self.per_node_stores.contains(&location.store),
        }
    }
}

/// Finds the images whose only data is on the node named `node`. Returns `None` if there are none.
pub async fn find(plane: &DataPlane, node: &str) -> std::result::Result<Option<SoleData>, String> {
    let view = plane.registry.read().await;
    let view = view.map_err(|error| error.to_string())?;
    let known = view.cluster().map_err(|error| error.to_string())?;
    let holders = HolderClassifier::new(plane, &known, node);
    let held = tokio::task::spawn_blocking(move || group_images(&view, &holders)).await;
    let held = held.map_err(|error| error.to_string())?;
    let mut found: Option<SoleData> = None;
    for held in held.map_err(|error| error.to_string())? {
        // Check the group's first and last image, because a node that took over another node's name has only the data
        // written since then.
        for image in [&held.first, &held.last] {
            if !is_available_without(plane, node, image).await? {
                found = Some(SoleData {
                    count: held.count + found.map_or(0, |found| found.count),
                    example: image.id.to_string(),
                });
                break;
            }
        }
    }
    Ok(found)
}

/// Returns the images that may exist only on the node being checked, grouped by store and by the node that wrote them.
fn group_images(view: &View, holders: &HolderClassifier) -> Result<Vec<ImageGroup>> {
    let mut all: BTreeMap<_, ImageGroup> = BTreeMap::new();
    for images in view.pages(PAGE) {
        for image in images? {
            let locations = Vec::from_iter(image.copies());
            let may_be_here = locations.iter().any(|one| holders.may_be_here(one));
            let is_elsewhere = locations.iter().any(|one| holders.is_elsewhere(one));
            if !may_be_here || is_elsewhere {
                continue;
            }
            let copy_of = |one: &Location| (one.store.clone(), one.holder().map(str::to_owned));
            let copies: Vec<_> = locations.iter().map(copy_of).collect();
            let held = all.entry(copies).or_insert_with(|| ImageGroup {
                count: 0,
                first: Arc::clone(&image),
                last: Arc::clone(&image),
            });
            held.count += 1;
            held.last = image;
        }
    }
    Ok(all.into_values().collect())
}

/// Returns true if a healthy copy of the image is available without `node`, because another node has a copy or mounts
/// the same directory.
async fn is_available_without(
    plane: &DataPlane,
    node: &str,
    image: &Image,
) -> std::result::Result<bool, String> {
    let healthy = Vec::from_iter(image.copies().filter(|copy| copy.defect().is_none()));
    for location in &healthy {
        let store = plane.stores.get(&location.store);
        if let Some(parts) = store.and_then(|store| store.elsewhere.as_ref()) {
            let found = parts.is_available_without(node, &location.url).await;
            if found.map_err(|error| format!("store {}: {error}", location.store))? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
