//! What would be lost with a node: images whose data lies in its part of a store of files and nowhere else.

use std::{
    collections::{BTreeMap, HashSet},
    fmt,
    sync::Arc,
};

use glimpse_registry::{
    Result, View,
    image::{Image, Location},
};
use serde::{Deserialize, Serialize};

use crate::app::App;

/// Images that are read at a time.
const PAGE: usize = 1000;

/// Images that are in the same stores, put there by the same nodes.
struct Held {
    count: u64,
    first: Arc<Image>,
    last: Arc<Image>,
}

/// What can be told of a location by its metadata.
struct Holders {
    node: String,
    /// Nodes that have what they have put somewhere.
    others: HashSet<String>,
    /// Stores of which each node may have a part of its own.
    parts: HashSet<String>,
}

impl Holders {
    fn new(app: &App, known: &glimpse_registry::cluster::Cluster, node: &str) -> Self {
        // What was on a node that was removed is lost, also where another one has its name now.
        let removed = known.nodes.iter().filter(|one| one.removed);
        let removed: HashSet<_> = removed.map(|one| &one.name).collect();
        let others = known.live().map(|one| &one.name);
        let others = others.filter(|name| *name != node && !removed.contains(name));
        let stores = app.stores.by_name.iter();
        let parts = stores.filter(|(_, store)| store.elsewhere.is_some());
        Self {
            node: node.to_owned(),
            others: others.cloned().collect(),
            parts: parts.map(|(name, _)| name.clone()).collect(),
        }
    }

    /// Whether the node may have it. Who was alone in the beginning put no name there.
    fn may_be_here(&self, location: &Location) -> bool {
        match location.holder() {
            Some(holder) => holder == self.node,
            None => self.parts.contains(&location.store),
        }
    }

    /// Whether there is no doubt that others reach it.
    fn is_elsewhere(&self, location: &Location) -> bool {
        match location.holder() {
            // One of several may be on a node whose disk is lost as well: that has to say that it has it.
            _ if location.defect().is_some() || location.is_exact() => false,
            Some(holder) => self.others.contains(holder),
            None => !self.parts.contains(&location.store),
        }
    }
}

/// Images whose only data is on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SoleData {
    count: u64,
    /// One of them.
    example: String,
}

impl fmt::Display for SoleData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count {
            1 => write!(f, "image {}", self.example),
            // Two of each kind are asked for.
            count => write!(f, "up to {count} images, such as {}", self.example),
        }
    }
}

/// What the node of that name has alone.
pub(super) async fn find(app: &App, node: &str) -> std::result::Result<Option<SoleData>, String> {
    let view = app.registry.read().await;
    let view = view.map_err(|error| error.to_string())?;
    let known = view.cluster().map_err(|error| error.to_string())?;
    let holders = Holders::new(app, &known, node);
    let held = tokio::task::spawn_blocking(move || held(&view, &holders)).await;
    let held = held.map_err(|error| error.to_string())?;
    let mut found: Option<SoleData> = None;
    for held in held.map_err(|error| error.to_string())? {
        // A node that has another's name has only what was put there since.
        for image in [&held.first, &held.last] {
            if !is_there_without(app, node, image).await? {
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

/// By their stores and who put them there: images that the node may have, and of which it is not sure that others have
/// them.
fn held(view: &View, holders: &Holders) -> Result<Vec<Held>> {
    let mut all: BTreeMap<_, Held> = BTreeMap::new();
    for images in view.pages(PAGE) {
        for image in images? {
            let locations = Vec::from_iter(image.copies());
            let may_be_here = locations.iter().any(|one| holders.may_be_here(one));
            let is_elsewhere = locations.iter().any(|one| holders.is_elsewhere(one));
            if !may_be_here || is_elsewhere {
                continue;
            }
            let place = |one: &Location| (one.store.clone(), one.holder().map(str::to_owned));
            let places: Vec<_> = locations.iter().map(place).collect();
            let held = all.entry(places).or_insert_with(|| Held {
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

/// Whether others have what lies there, too, or mount the same directory.
async fn is_there_without(
    app: &App,
    node: &str,
    image: &Image,
) -> std::result::Result<bool, String> {
    let sound = Vec::from_iter(image.copies().filter(|copy| copy.defect().is_none()));
    for location in &sound {
        let store = app.stores.get(&location.store);
        if let Some(parts) = store.and_then(|store| store.elsewhere.as_ref()) {
            let found = parts.is_there_without(node, &location.url).await;
            if found.map_err(|error| format!("store {}: {error}", location.store))? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
