//! Measures how much room this node's directories of a store have for uploads.

use std::{collections::BTreeMap, os::unix::fs::MetadataExt as _};

use glimpse_base::disk_space::DiskSpace;
use glimpse_config::StoreConfig;
use glimpse_store::Capacity;

use super::{bytes_to_keep_free, same_file_system};
use crate::plane::DataPlane;

/// Measures the room for uploads in this node's directories of a store. Blocks.
pub(crate) fn measure_store_capacity(plane: &DataPlane, store: &StoreConfig) -> Option<Capacity> {
    // The directory of an unmounted disk would show the space of another file system.
    if plane.stores.get(&store.name)?.store.problem().is_some() {
        return None;
    }
    let data_dir = &plane.config.node.data_dir;
    let mut by_device = BTreeMap::new();
    for (path, _) in store.weighted_directories() {
        let DiskSpace {
            mut free, total, ..
        } = DiskSpace::of(path).ok().filter(|space| space.total > 0)?;
        // The disk cache gives its space back when a store needs it.
        if same_file_system(path, &data_dir.join("cache")) {
            free = total.min(free.saturating_add(plane.cache.releasable_bytes()));
        }
        free = free.saturating_sub(bytes_to_keep_free(&plane.config, path, data_dir));
        by_device.insert(
            path.metadata().ok()?.dev(),
            Capacity {
                free,
                total,
                stored: None,
            },
        );
    }
    by_device.into_values().reduce(Capacity::plus)
}
