//! Reports which images are in the disk cache, and evicts images from it.
//!
//! An image counts as cached if all of its chunks are, or if it is stored complete on a local disk, which is as fast to
//! read as the cache. All-zero chunks are never stored and count as cached. Only images that were recently requested
//! from this node (`cache.max_image_stats`) are considered, even if another image shares their chunks. Nothing is
//! verified here; the next read detects corruption.

use std::{collections::HashSet, sync::Arc};

use glimpse_base::ImageId;
use glimpse_cache::{ChunkName, Manifest, ManifestName};
use glimpse_model::{image::Image, status::Status};
use glimpse_registry::{Error, View};

use super::tracker::AccessStats;
use crate::plane::DataPlane;

/// Maximum number of chunk lookups in one scan of the cache, about one second of CPU time. The most recently read
/// images are scanned first, and those that would exceed the limit are skipped.
const MAX_LOOKUPS: usize = 4 << 20;

/// The cache status of one image.
pub struct CachedImage {
    /// The image's access statistics.
    pub account: AccessStats,
    /// The image's registry record.
    pub image: Arc<Image>,
    /// Number of non-zero chunks. Consecutive identical chunks count once.
    pub chunks: usize,
    /// How many of the non-zero chunks are cached or are in a local store.
    pub held: usize,
    /// Whether the image is pinned.
    pub pinned: bool,
}

/// The result of a scan of the cache.
#[derive(Default)]
pub struct CacheSurvey {
    /// Images that are fully cached.
    pub cached: Vec<CachedImage>,
    /// Images that are partly cached, or are pinned but not yet fully cached.
    pub partial: Vec<CachedImage>,
    /// Number of images skipped because the scan would have taken too long.
    pub left_out: usize,
}

/// Reports how much of each tracked image is cached. Images in `near` are in a local store and count as fully cached.
/// Blocks for up to about a second.
pub fn survey(
    plane: &DataPlane,
    view: &View,
    near: &HashSet<ImageId>,
) -> Result<CacheSurvey, Error> {
    let mut found = CacheSurvey::default();
    let mut budget = MAX_LOOKUPS;
    let pins: HashSet<_> = plane.data.cached.pins().into_iter().collect();
    for (id, account) in plane.data.cached.accounts() {
        let Some((image, manifest)) = image_with_manifest(plane, view, id)? else {
            continue;
        };
        let chunks = manifest.names().count();
        if chunks > budget {
            found.left_out += 1;
            continue;
        }
        budget -= chunks;
        let held = if near.contains(&id) {
            chunks
        } else {
            plane.cache.count_held(&Vec::from_iter(manifest.names()))
        };
        let entry = CachedImage {
            account,
            image,
            chunks,
            held,
            pinned: pins.contains(&id),
        };
        match held {
            _ if held == chunks => found.cached.push(entry),
            0 if !entry.pinned => {}
            _ => found.partial.push(entry),
        }
    }
    Ok(found)
}

/// Evicts images from the cache and forgets their statistics. A chunk stays if another image that is tracked, pinned or
/// queued uses it, even if that image is only partly cached.
///
/// The caller must call `Registry::read` first, so that this node's copy of the registry is recent enough. Blocks for
/// about a second per 4 TiB of other images.
pub fn evict_images(plane: &DataPlane, images: &[ImageId]) -> Result<(), Error> {
    let cached = &plane.data.cached;
    let accounts = images.iter().map(|id| (*id, cached.forget(*id)));
    let accounts: Vec<_> = accounts.collect();
    let others = cached.accounts().into_iter().map(|(id, _)| id);
    let others: HashSet<ImageId> = others.chain(cached.queue()).collect();
    // Read the registry after listing the other images, so that a newly created one is not mistaken for deleted.
    let view = plane.registry.read_local();
    let mut own: HashSet<ChunkName> = HashSet::new();
    for (id, account) in accounts {
        let manifest = match image_with_data(&view, id)? {
            Some(image) => load_local_manifest(plane, &image),
            None => account.and_then(|account| manifest_by_digest(plane, account.manifest?)),
        };
        own.extend(manifest.iter().flat_map(Manifest::names));
    }
    for other in others {
        if own.is_empty() {
            break;
        }
        if let Some((_, manifest)) = image_with_manifest(plane, &view, other)? {
            for name in manifest.names() {
                own.remove(&name);
            }
        }
    }
    let bytes = plane.cache.forget(own);
    for id in images {
        tracing::info!(image.id = %id, "evicted an image from the cache");
    }
    tracing::debug!(bytes, "evicted chunks that no other image uses");
    Ok(())
}

/// Returns those of `images` whose data can no longer be read.
pub fn unreadable_images(
    view: &View,
    images: impl IntoIterator<Item = ImageId>,
) -> Result<Vec<ImageId>, Error> {
    let mut gone = Vec::new();
    // The reaper calls this every second, so only the records that the indexes point out are decoded.
    for id in view.images_without_data(images)? {
        if image_with_data(view, id)?.is_none() {
            gone.push(id);
        }
    }
    Ok(gone)
}

/// Returns an image's record and manifest, or `None` if it has no readable data or its manifest is not stored locally.
/// Bypasses the in-memory manifest cache, which is reserved for images that clients are reading.
fn image_with_manifest(
    plane: &DataPlane,
    view: &View,
    id: ImageId,
) -> Result<Option<(Arc<Image>, Manifest)>, Error> {
    let image = image_with_data(view, id)?;
    Ok(
        image
            .and_then(|image| load_local_manifest(plane, &image).map(|manifest| (image, manifest))),
    )
}

/// Returns an image's record if it is active or deactivated, the two states in which it has readable data.
pub fn image_with_data(view: &View, id: ImageId) -> Result<Option<Arc<Image>>, Error> {
    let image = view.image(id)?;
    Ok(image.filter(|image| matches!(image.status, Status::Active | Status::Deactivated)))
}

/// Loads the image's manifest if it is stored on this node.
pub(super) fn load_local_manifest(plane: &DataPlane, image: &Image) -> Option<Manifest> {
    manifest_by_digest(plane, image.manifest.as_ref()?.name)
}

fn manifest_by_digest(plane: &DataPlane, name: [u8; 32]) -> Option<Manifest> {
    plane.manifests.get(ManifestName(name)).ok().flatten()
}
