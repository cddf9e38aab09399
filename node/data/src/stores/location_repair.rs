//! Repairs the store names and URLs of locations that were written under another configuration or by another service.
//! This happens when the image is read, or in the updater worker.
//!
//! A location whose store is not configured is assigned to the store that its URL points into. An S3 URL has its
//! credentials removed, except in a database, where Glance may need them. Reads do not depend on a repair (`resolve`).

use std::{cmp::Reverse, sync::Arc};

use glimpse_http::outbound::without_credentials;
use glimpse_model::{
    image::{Image, Location},
    status::Status,
};
use glimpse_registry::command::ImageData;

use crate::{
    plane::DataPlane,
    stores::named::{NamedStore, Stores},
};

/// Returns the image with its locations repaired, and saves them to the registry if `may_save` allows it. If saving
/// fails, the next request that reads the image tries again.
pub async fn repair_and_save(plane: &DataPlane, image: Arc<Image>) -> Arc<Image> {
    let Some(repaired) = repair(plane, &image) else {
        return image;
    };
    if !may_save(plane, &image, &repaired) {
        return repaired;
    }
    let attributes = repaired.attributes.clone();
    let data = ImageData::from_image(&repaired);
    let registry = &plane.registry;
    // Box the future, since otherwise this rare path would enlarge the future of every request.
    match Box::pin(registry.set_data(image.id, image.version, attributes, data, None)).await {
        Ok(saved) => {
            tracing::info!(image.id = %image.id, "updated the locations of an image");
            Arc::new(saved)
        }
        Err(error) => {
            tracing::debug!(image.id = %image.id, %error, "cannot save the corrected locations");
            repaired
        }
    }
}

/// Returns whether repaired locations may be saved. With a database backend, Glance may need the locations unchanged,
/// so the only change saved is filling in a missing store name, and only where Glance itself does that.
pub fn may_save(plane: &DataPlane, image: &Image, repaired: &Image) -> bool {
    let mut pairs = image.locations.iter().zip(&repaired.locations);
    !plane.config.registry.is_database()
        || has_store_names(plane)
            && pairs.all(|(old, new)| old == new || old.store.is_empty() && old.url == new.url)
}

/// Returns false if the node replaces a Glance without `enabled_backends`, which neither records nor shows the names of
/// stores.
pub fn has_store_names(plane: &DataPlane) -> bool {
    let glance = plane.config.glance.as_ref();
    glance.is_none_or(|report| !report.is_single_store)
}

/// Returns a copy of the image with the repairs that suit this node's registry, or `None` if it needs none.
pub fn repair(plane: &DataPlane, image: &Image) -> Option<Arc<Image>> {
    // A caller may write the result back along with its own change, and Glance up to 32 logs in with the keys in the URL.
    let strips_credentials = !plane.config.registry.is_database();
    let updates_metadata = has_store_names(plane);
    let stores = &plane.stores;
    let is_valid =
        |at: &Location| stores.get(&at.store).is_some() && strip_credentials(&at.url).is_none();
    if image.locations.iter().all(is_valid)
        || !matches!(image.status, Status::Active | Status::Deactivated)
    {
        return None;
    }
    let mut locations = Vec::new();
    for mut location in image.locations.iter().cloned() {
        if strips_credentials {
            location.url = strip_credentials(&location.url).unwrap_or(location.url);
        }
        // Allow only one location per writable store. A second one could be another URL for the same object, which
        // would be deleted along with it.
        let is_free = |named: &&NamedStore| {
            let is_taken = image.is_in(&named.name) || Location::any_in(&locations, &named.name);
            !is_taken || !named.store.capabilities().writable
        };
        if stores.get(&location.store).is_none()
            && let Some(named) = store_at(stores, &location.url).filter(is_free)
        {
            location.store.clone_from(&named.name);
            if updates_metadata {
                location
                    .metadata
                    .insert("store".to_owned(), named.name.clone());
            }
        }
        locations.push(location);
    }
    (locations != image.locations).then(|| {
        Arc::new(Image {
            locations,
            ..image.clone()
        })
    })
}

/// Returns an S3 URL without its credentials, or `None` if nothing changes. Other URLs keep theirs, because the
/// credentials identify the account.
pub fn strip_credentials(url: &str) -> Option<String> {
    let clean = url.starts_with("s3").then(|| without_credentials(url))?;
    (clean != url).then(|| clean.into_owned())
}

/// Returns the store that a URL points into, or the first with the highest weight if several match. Does no I/O.
pub fn store_at<'a>(stores: &'a Stores, url: &str) -> Option<&'a NamedStore> {
    // Require a path, because `rbd://name` would match any pool.
    if !url.split_once("://")?.1.contains('/') {
        return None;
    }
    let fit = stores.by_name.values().filter(|named| {
        // Until an RBD store has reached its cluster, it may mistake another cluster's URLs for its own.
        let is_sure = named.store.kind() != "rbd" || named.health.has_any_probe_succeeded();
        named.would_write(url) || is_sure && named.recognizes(url)
    });
    fit.min_by_key(|named| Reverse(named.weight))
}

/// Returns whether a URL is a Cinder or VMware location, for which there is no driver.
pub fn has_no_driver(url: &str) -> bool {
    matches!(url.split_once("://"), Some(("cinder" | "vsphere", _)))
}
