//! Frees space in Ceph by removing the raw copies that have no clones.

use std::time::Duration;

use glimpse_data::{plane::DataPlane, stores::named::NamedStore};
use glimpse_store::StoreError;

use super::{
    RawError,
    copies::{self, RawCopy},
};

/// Removes unused copies of at least `min_age` from the store's pool, until they add up to `bytes`. If all of them take
/// less than that, it removes none and returns false.
///
/// A clone that appears meanwhile keeps its data, because Ceph then refuses the removal or moves the copy to the trash.
pub async fn evict_unused_copies(
    plane: &DataPlane,
    named: &NamedStore,
    bytes: u64,
    min_age: Duration,
) -> Result<bool, RawError> {
    let (mut chosen, mut chosen_bytes) = (Vec::new(), 0);
    for copy in copies_by_last_use(plane, named, min_age)? {
        if chosen_bytes >= bytes {
            break;
        }
        match named.store.has_clones(&copy.url).await {
            Ok(false) => {
                chosen_bytes += copy.used_bytes;
                chosen.push(copy);
            }
            // The record outlives a copy that an operator has removed.
            Ok(true) | Err(StoreError::NotFound) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if chosen_bytes < bytes {
        return Ok(false);
    }

    for copy in chosen {
        let image = copy.image;
        if copy.remove(&plane.registry, named).await? {
            tracing::info!(image.id = %image, store = named.name, "evicted a raw copy to free space");
        }
    }
    Ok(true)
}

/// Returns the pool's complete copies, the least recently used first.
fn copies_by_last_use(
    plane: &DataPlane,
    named: &NamedStore,
    min_age: Duration,
) -> glimpse_registry::Result<Vec<RawCopy>> {
    let (view, now) = (plane.registry.read_local(), plane.registry.shared_clock());
    let mut found = Vec::new();
    for copy in copies::all_copies(&view)? {
        if copy.is_ready()
            && copy.is_in_pool_of(named)
            && now.since(copy.updated_at) >= min_age
            && let Some(image) = view.image(copy.image)?
        {
            // An image that was never used counts as used when it was created.
            let used = plane.data.last_use.get(&image);
            found.push((used.unwrap_or(image.created_at), copy));
        }
    }

    found.sort_by_key(|(used, _)| *used);
    Ok(found.into_iter().map(|(_, copy)| copy).collect())
}
