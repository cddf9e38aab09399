//! Finds the images that entries of Nova's cache belong to. An entry's name is a hash of the image's ID, and a catalog
//! can be too large to hash at every poll.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use glimpse_base::ImageId;
use parking_lot::Mutex;

use super::{Nova, base::nova_cache_file_name};

/// The images of a catalog by the names of their entries. Clones share one table.
#[derive(Clone, Default)]
pub(super) struct EntryIndex(Arc<Mutex<HashMap<String, ImageId>>>);

impl EntryIndex {
    pub(super) fn insert(&self, id: ImageId) {
        self.0.lock().insert(nova_cache_file_name(id), id);
    }

    pub(super) fn remove(&self, id: ImageId) {
        self.0.lock().remove(&nova_cache_file_name(id));
    }

    /// Returns the images of `entries` that are in the catalog, or that the edge has fetched from.
    pub(super) fn find_images(&self, nova: &Nova, entries: &BTreeSet<String>) -> BTreeSet<ImageId> {
        let fetched = nova.plane.images.all();
        let mut found = BTreeSet::from_iter(fetched.iter().map(|image| image.id));
        found.retain(|id| entries.contains(&nova_cache_file_name(*id)));

        let index = self.0.lock();
        found.extend(entries.iter().filter_map(|entry| index.get(entry).copied()));
        found
    }
}
