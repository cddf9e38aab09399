//! Locations that were written under another configuration, or by another service, are put right when their image is read, or by
//! the updater (image-api 7.1, 7.3): one whose store is not configured gets the store that its URL leads into, and one of S3 loses its
//! credentials. One that leads into no store stays as it is, and nobody reads it.

use std::{cmp::Reverse, sync::Arc};

use glimpse_registry::{
    command::ImageData,
    image::{Image, Location},
    status::Status,
};

use crate::{
    app::{App, NamedStore, Stores},
    outbound::without_credentials,
};

/// The image with its locations put right, and saved so. Where that fails it is left to the next reader.
pub(crate) async fn heal(app: &App, image: Arc<Image>) -> Arc<Image> {
    let Some(healed) = healed(&app.stores, &image) else {
        return image;
    };
    if !is_to_be_saved(app, &image, &healed) {
        return healed;
    }
    let (attributes, data) = (healed.attributes.clone(), ImageData::of(&healed));
    // Boxed: every request would carry what hardly any needs.
    match Box::pin(
        app.registry
            .set_data(image.id, image.version, attributes, data, None),
    )
    .await
    {
        Ok(saved) => {
            tracing::info!(image.id = %image.id, "locations were brought up to date");
            Arc::new(saved)
        }
        Err(error) => {
            tracing::debug!(image.id = %image.id, %error, "healed locations were not saved");
            healed
        }
    }
}

/// In a database Glance may need a location as it is: there one only gets a store where it has none, as from Glance itself.
pub(crate) fn is_to_be_saved(app: &App, image: &Image, healed: &Image) -> bool {
    let mut pairs = image.locations.iter().zip(&healed.locations);
    !app.config.registry.is_database()
        || pairs.all(|(old, new)| old == new || old.store.is_empty() && old.url == new.url)
}

/// `None`: there is nothing to put right.
pub(crate) fn healed(stores: &Stores, image: &Image) -> Option<Arc<Image>> {
    let is_right = |at: &Location| stores.get(&at.store).is_some() && cleaned(&at.url).is_none();
    if image.locations.iter().all(is_right)
        || !matches!(image.status, Status::Active | Status::Deactivated)
    {
        return None;
    }
    let mut locations = Vec::new();
    for mut location in image.locations.iter().cloned() {
        location.url = cleaned(&location.url).unwrap_or(location.url);
        // A second location in a store may be another spelling of the first, and be deleted with it.
        let is_free = |named: &&NamedStore| {
            let is_taken = image.is_in(&named.name) || Location::any_in(&locations, &named.name);
            !is_taken || !named.store.capabilities().writable
        };
        if stores.get(&location.store).is_none()
            && let Some(named) = store_at(stores, &location.url).filter(is_free)
        {
            location.store.clone_from(&named.name);
            location
                .metadata
                .insert("store".to_owned(), named.name.clone());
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

/// What a URL of S3 with credentials becomes. Those of others need theirs: they say whose account is meant.
pub(crate) fn cleaned(url: &str) -> Option<String> {
    let clean = url.starts_with("s3").then(|| without_credentials(url))?;
    (clean != url).then(|| clean.into_owned())
}

/// The store that a URL leads into; of several the first of the heaviest. Asks nobody.
pub(crate) fn store_at<'a>(stores: &'a Stores, url: &str) -> Option<&'a NamedStore> {
    // `rbd://name` would lead into any pool.
    let (_, key) = url.split_once("://")?.1.rsplit_once('/')?;
    let fit = stores
        .by_name
        .values()
        .filter(|NamedStore { store, health, .. }| {
            let would_put = store
                .urls(key)
                .is_ok_and(|urls| urls.iter().any(|own| own == url));
            // Before that it may take the URLs of another server for its own.
            let is_sure = !store.capabilities().one_server || health.was_reached();
            would_put || is_sure && store.locate(url).is_some()
        });
    fit.min_by_key(|named| Reverse(named.weight))
}

/// Whether it is a location of Cinder or VMware, which no configuration leads to.
pub(crate) fn has_no_driver(url: &str) -> bool {
    matches!(url.split_once("://"), Some(("cinder" | "vsphere", _)))
}
