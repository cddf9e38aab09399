//! Finds the images whose locations name a given object.
//!
//! An object usually has its image's id as its name, so a lookup by that id finds the image. Admins and services can also add
//! objects of any name. The registry has no index of those, so [`References::scan`] reads all records.

use std::collections::BTreeMap;

use glimpse_registry::{Error, View, image::ImageId};

use crate::{app::NamedStore, outbound::without_credentials};

/// How many records or queued deletes are read before other tasks get the thread.
const PAGE: usize = 256;

/// Returns the same text for all spellings of an object's URL that the store knows.
fn object_name(named: &NamedStore, url: &str) -> String {
    let name = named.store.locate(url).and_then(|located| located.name);
    // `locate` refuses the `swift+config` form, which the node itself writes.
    let own = || {
        let key = url.rsplit('/').next()?;
        let urls = named.store.urls(key).ok()?;
        urls.iter().any(|own| own == url).then(|| key.to_owned())
    };
    name.or_else(own)
        .unwrap_or_else(|| without_credentials(url).into_owned())
}

fn ids_in(url: &str) -> impl Iterator<Item = ImageId> {
    url.split('/').filter_map(|part| part.parse().ok())
}

/// The objects of one store that images name although the object's name is not the image's id.
#[derive(Default)]
pub(crate) struct References(BTreeMap<String, Vec<ImageId>>);

impl References {
    /// Reads all records. Two stores may be the same bucket, so the locations of every store count.
    pub(crate) async fn scan(view: &View, named: &NamedStore) -> Result<Self, Error> {
        let mut found = Self::default();
        for page in view.pages(PAGE) {
            for image in page? {
                for location in &image.locations {
                    if ids_in(&location.url).all(|id| id != image.id) {
                        let name = object_name(named, &location.url);
                        found.0.entry(name).or_default().push(image.id);
                    }
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(found)
    }

    /// Returns an image other than `except` that names the object at `url`.
    pub(crate) fn other_image(
        &self,
        view: &View,
        named: &NamedStore,
        url: &str,
        except: ImageId,
    ) -> Result<Option<ImageId>, Error> {
        let name = object_name(named, url);
        let scanned = self.0.get(&name).into_iter().flatten().copied();
        for id in scanned.chain(ids_in(url)).filter(|id| *id != except) {
            let image = view.image(id)?;
            let mut locations = image.iter().flat_map(|image| &image.locations);
            if locations.any(|location| object_name(named, &location.url) == name) {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }
}

/// Returns whether `image` must not be given the object at `url`, because another image has it or it is about to be deleted.
pub(crate) async fn is_taken(
    view: &View,
    named: &NamedStore,
    url: &str,
    image: ImageId,
) -> Result<bool, Error> {
    if !named.store.capabilities().writable {
        return Ok(false);
    }
    let (name, mut after) = (object_name(named, url), 0);
    loop {
        let queued = view.pending_deletes(after, PAGE)?;
        let Some(last) = queued.last() else { break };
        after = last.sequence;
        if queued
            .iter()
            .any(|it| object_name(named, &it.location.url) == name)
        {
            return Ok(true);
        }
        tokio::task::yield_now().await;
    }
    // Nova and Cinder name an object after its image, and need not wait for a scan. The reaper checks again before it deletes.
    if ids_in(url).any(|id| id == image) {
        return Ok(false);
    }
    let references = References::scan(view, named).await?;
    Ok(references.other_image(view, named, url, image)?.is_some())
}
