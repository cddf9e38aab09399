//! Pinning, which protects images from eviction.
//!
//! A pin keeps the image's chunks in the disk tier. The cache is given the full set of pinned chunks whenever a pin is
//! added or removed, an image's manifest may have become available, or an image is deleted.

use std::collections::HashSet;

use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, ChunkName, Manifest};
use glimpse_registry::View;

use super::contents::{image_with_data, load_local_manifest};
use crate::plane::DataPlane;

/// Tells the cache to pin exactly the chunks of the pinned images. Unpins images that are deleted or do not fit
/// alongside those pinned earlier. Blocks.
///
/// `known` lists the images that were pinned before the registry snapshot `view` was taken. Only these are treated as
/// deleted if `view` lacks them, since other images may be newer than the snapshot.
pub fn apply_pins(
    plane: &DataPlane,
    view: &View,
    known: &[ImageId],
) -> Result<(), glimpse_registry::Error> {
    let cached = &plane.data.cached;
    let _guard = cached.pin_lock.lock();
    let max_bytes = plane.config.cache.max_pinned_bytes();
    let mut pinned_chunks: HashSet<ChunkName> = HashSet::new();
    // Total size of the pinned images whose manifest is not available yet.
    let mut unknown_bytes = 0;
    for id in cached.pins() {
        let Some(image) = image_with_data(view, id)? else {
            if known.contains(&id) {
                cached.pin(id, false);
            }
            continue;
        };

        let manifest = load_local_manifest(plane, &image);
        let size = match manifest {
            Some(_) => 0,
            None => image.size.unwrap_or(0),
        };
        let names = manifest.iter().flat_map(Manifest::names);
        let new_chunks: HashSet<_> = names.filter(|name| !pinned_chunks.contains(name)).collect();
        let chunks = (pinned_chunks.len() + new_chunks.len()) as u64;
        let bytes = chunks * u64::from(CHUNK_SIZE) + unknown_bytes + size;

        if bytes > max_bytes {
            let cause = format!(
                "Pinned images would take {bytes} bytes of the cache, but the limit is {max_bytes}."
            );
            tracing::warn!(image.id = %id, cause, "unpinned an image");
            cached.pin(id, false);
            cached.note_failed(id, cause, plane.registry.clock());
            continue;
        }

        unknown_bytes += size;
        pinned_chunks.extend(new_chunks);
    }

    plane.cache.pin(pinned_chunks);
    Ok(())
}
