//! Finds the stores that images need but the configuration lacks. They fail `glimpse check`, and are logged at startup.
//!
//! The data directory lists the stores of earlier starts. The image records are read only if one of those is no longer
//! configured, as happens when the first `[[stores]]` table displaces the implicit store.

use std::{collections::BTreeMap, path::absolute};

use glimpse_base::{
    Timestamp,
    data_dir::{StoreRoots, read_store_roots},
};
use glimpse_config::{Config, Problem, StoreConfig};
use glimpse_model::image::Location;
use glimpse_registry::{View, snapshot};

use crate::migration::{self, ScratchDir, socket::Client};

/// Number of image records that are read at a time.
const PAGE: usize = 1000;

fn config_lacks_known_store(config: &Config, known: &StoreRoots) -> bool {
    let is_configured = |name: &String| config.stores.iter().any(|store| store.name == *name);
    !known.keys().all(is_configured)
}

/// Returns true if `store` is the location's store under a new name.
fn location_matches_renamed_store(
    store: &StoreConfig,
    location: &Location,
    known: &StoreRoots,
) -> bool {
    match location.url.strip_prefix("file://") {
        Some(file) => {
            let directory = std::path::Path::new(file).parent();
            let mut paths = store
                .weighted_directories()
                .flat_map(|(path, _)| [absolute(path), path.canonicalize()]);
            // The URL has the path on the node that wrote the copy, which can differ from this node's.
            let earlier = known.get(&location.store).map_or(&[][..], |paths| paths);
            paths.any(|path| {
                path.is_ok_and(|path| Some(&*path) == directory || earlier.contains(&path))
            })
        }
        // Only its server can tell whether a URL is in a store, so any new store of the right type counts.
        None => !known.contains_key(&store.name) && location.url.starts_with(&store.kind),
    }
}

/// Returns, by name, a problem for each store in `known` that `config` lacks and that has the only data of some images.
/// Blocks.
fn find_needed_unconfigured_stores(
    config: &Config,
    known: &StoreRoots,
    view: &View,
) -> glimpse_registry::Result<BTreeMap<String, Problem>> {
    if !config_lacks_known_store(config, known) {
        return Ok(BTreeMap::new());
    }

    let has_store = |location: &Location| {
        let mut stores = config.stores.iter();
        stores.any(|store| {
            store.name == location.store || location_matches_renamed_store(store, location, known)
        })
    };
    let mut counts = BTreeMap::<String, u64>::new();
    for page in view.pages(PAGE) {
        for image in page? {
            let dropped = image
                .locations
                .iter()
                .find(|location| known.contains_key(&location.store));
            if let Some(location) = dropped
                && !image.is_deleted()
                && !image.locations.iter().any(has_store)
            {
                *counts.entry(location.store.clone()).or_default() += 1;
            }
        }
    }

    let problem = |(name, count): (String, u64)| {
        let images = if count == 1 { "image" } else { "images" };
        let settings = match known.get(&name).and_then(|roots| roots.last()) {
            Some(path) => format!(
                "type = \"file\" and path = {:?}",
                path.display().to_string()
            ),
            None => "its earlier settings".to_owned(),
        };
        let message = format!(
            "store {name:?} is no longer configured, but has the only data of {count} {images}. Add a [[stores]] table \
             with name = {name:?}, {settings}. To remove the store, first copy its images to another store or delete \
             them. If that was done while this node was down, start it and check again (\"Remove a store\" in docs/stores.md)"
        );
        (name, Problem::new("stores", message))
    };
    Ok(counts.into_iter().map(problem).collect())
}

/// Logs the missing stores that images need, and keeps them in `roots` so that `glimpse check` still finds them. A store
/// without directories would otherwise be forgotten at this start. Blocks.
pub(crate) fn log_and_remember(
    config: &Config,
    known: &StoreRoots,
    view: &View,
    roots: &mut StoreRoots,
) {
    match find_needed_unconfigured_stores(config, known, view) {
        Ok(needed) => {
            for (name, problem) in needed {
                tracing::error!("{problem}");
                roots.entry(name).or_default();
            }
        }
        Err(error) => {
            tracing::warn!(%error, "cannot tell whether images need a store that is no longer configured");
            for name in known.keys() {
                roots.entry(name.clone()).or_default();
            }
        }
    }
}

/// Returns [`find_needed_unconfigured_stores`] for a node that may be running or stopped. It reads a temporary copy of the
/// registry. Blocks.
pub(crate) fn check_removed_stores_are_unused(
    config: &Config,
) -> migration::Result<BTreeMap<String, Problem>> {
    let root = &config.node.data_dir;
    // `glimpse check` reports an unreadable data directory by itself.
    let known = read_store_roots(root).unwrap_or_default();
    if config.edge.is_on() || !config_lacks_known_store(config, &known) {
        return Ok(BTreeMap::new());
    }
    let find = |view: &View| -> migration::Result<_> {
        Ok(find_needed_unconfigured_stores(config, &known, view)?)
    };
    let scratch = ScratchDir::new(config)?;
    if let Ok(mut node) = Client::connect(root, config.registry.timeout) {
        let (_, copy) = node.fetch_registry_snapshot(&scratch)?;
        return find(&copy.view());
    }
    if let Ok(Some(database)) = glimpse_glance::database::configured(&config.registry) {
        let mut copy = scratch.create_empty_registry_copy()?;
        let read = glimpse_sql::read(&database, &mut copy, Timestamp::default());
        glimpse_cli::client::runtime()?.block_on(read)?;
        return find(&copy.view());
    }
    let copy = snapshot::salvage(
        &root.join("registry"),
        &scratch.new_path_with_memory_budget().0,
    )?;
    find(copy.view())
}
