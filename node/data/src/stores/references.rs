//! Finds the images whose locations refer to a given object.
//!
//! An object is usually named after its image's ID, so a lookup by that ID finds the image. Admins and services can
//! also add objects with arbitrary names. The registry has no index of those, so [`References::scan`] reads all
//! records.

use std::collections::BTreeMap;

use glimpse_base::ImageId;
use glimpse_http::outbound::without_credentials;
use glimpse_model::image::Location;
use glimpse_registry::{Error, View};

use crate::stores::{named::NamedStore, resolve::is_unnamed};

/// Number of records or queued deletes to read before yielding to other tasks.
const PAGE: usize = 256;

/// Returns a canonical name for an object, the same for every form of its URL that the store recognizes.
fn canonical_object_name(named: &NamedStore, url: &str) -> String {
    if let Some(name) = named.store.object_name(url) {
        return name;
    }
    match url.rsplit_once('/') {
        Some((_, key)) if named.would_write(url) => key.to_owned(),
        Some(_) | None => without_credentials(url).into_owned(),
    }
}

/// Returns true if a location of `image` leads to the object with the canonical `name`.
fn refers_to(named: &NamedStore, image: ImageId, location: &Location, name: &str) -> bool {
    if canonical_object_name(named, &location.url) == name {
        return true;
    }
    // An image is also served from its own object if the URL has an earlier address of the store's server.
    name == image.to_string()
        && (location.store == named.name || is_unnamed(&location.store))
        && named.search_for_image(image, &location.url).is_some()
}

fn image_ids_in_url(url: &str) -> impl Iterator<Item = ImageId> {
    url.split('/').filter_map(|part| part.parse().ok())
}

/// Maps each object whose name is not its image's ID to the images that refer to it.
#[derive(Default)]
pub struct References(BTreeMap<String, Vec<ImageId>>);

impl References {
    /// Builds the map from all records. Locations in every store are included, because two stores may share a bucket.
    pub async fn scan(view: &View, named: &NamedStore) -> Result<Self, Error> {
        let mut found = Self::default();
        for page in view.pages(PAGE) {
            for image in page? {
                for location in &image.locations {
                    if image_ids_in_url(&location.url).all(|id| id != image.id) {
                        let name = canonical_object_name(named, &location.url);
                        found.0.entry(name).or_default().push(image.id);
                    }
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(found)
    }

    /// Returns an image other than `except` that refers to the object at `url`.
    pub fn other_image(
        &self,
        view: &View,
        named: &NamedStore,
        url: &str,
        except: ImageId,
    ) -> Result<Option<ImageId>, Error> {
        let name = canonical_object_name(named, url);
        let scanned = self.0.get(&name).into_iter().flatten().copied();
        for id in scanned
            .chain(image_ids_in_url(url))
            .filter(|id| *id != except)
        {
            let image = view.image(id)?;
            let mut locations = image.iter().flat_map(|image| &image.locations);
            if locations.any(|location| refers_to(named, id, location, &name)) {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }
}

/// Returns whether the object at `url` must not become a location of `image`, because another image refers to the
/// object or it is queued for deletion.
pub async fn is_taken(
    view: &View,
    named: &NamedStore,
    url: &str,
    image: ImageId,
) -> Result<bool, Error> {
    if !named.store.capabilities().writable {
        return Ok(false);
    }
    let name = canonical_object_name(named, url);
    let mut after = 0;
    loop {
        let queued = view.pending_deletes(after, PAGE)?;
        let Some(last) = queued.last() else { break };
        after = last.sequence;
        if queued
            .iter()
            .any(|pending| canonical_object_name(named, &pending.location.url) == name)
        {
            return Ok(true);
        }
        tokio::task::yield_now().await;
    }
    // If the object is named after this image, as with Nova and Cinder, skip the slow scan of all records. The reaper
    // checks for other references again before it deletes an object.
    if image_ids_in_url(url).any(|id| id == image) {
        return Ok(false);
    }
    let references = References::scan(view, named).await?;
    Ok(references.other_image(view, named, url, image)?.is_some())
}
