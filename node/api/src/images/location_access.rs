//! Decides which locations a caller may add to an image. Adding a location in one of the node's own stores lets the
//! caller read that object with the node's credentials, and delete it by deleting the image (OSSN-0065). Only admins
//! and services may do so, and never for an object that belongs to another image or for a scheduled snapshot.

use std::cmp::Reverse;

use glimpse_auth::Context;
use glimpse_data::{records::snapshots, stores::named::NamedStore};
use glimpse_model::image::Image;
use glimpse_registry::{Error, View};
use glimpse_store::{Located, rbd::RAW_COPY_PREFIX};

use crate::state::ApiState;

/// Length of an image ID in characters. The names of an image's objects and segments in a store start with its ID.
const IMAGE_ID_LENGTH: usize = 36;

/// Finds a store that accepts the URL from this caller, and returns it with the URL in its stored form. If `named`
/// is set, only that store is considered. Otherwise healthy stores are preferred, and then the highest weight.
/// `image` is the image as it was before the request.
pub(crate) fn find_store_accepting_url<'a>(
    app: &'a ApiState,
    context: &Context,
    image: &Image,
    url: &str,
    named: Option<&String>,
) -> Option<(&'a NamedStore, String)> {
    let stores = app.stores.by_name.values();
    let candidates = stores.filter(|store| named.is_none_or(|name| *name == store.name));
    let candidates = candidates.filter_map(|store| {
        let Located { url, name } = store.store.locate(url)?;
        let refusal = name.map(|name| {
            let view = app.registry.read_local();
            denial_reason(context, image, &view, &store.name, &name)
        });
        if let Some(cause) = refusal.transpose().ok()?.flatten() {
            tracing::info!(store = store.name, url, cause, "rejected a location");
            return None;
        }
        Some((store, url))
    });
    // Prefer healthy stores, because one that has never been reached may not know which URLs belong to it. The
    // first store wins a tie.
    candidates.min_by_key(|(store, _)| (store.health.check().is_err(), Reverse(store.weight)))
}

/// Returns the reason why the caller may not use this store object as a location, or `None` if it may.
fn denial_reason(
    context: &Context,
    image: &Image,
    view: &View,
    store: &str,
    name: &str,
) -> Result<Option<&'static str>, Error> {
    let other = name.get(..IMAGE_ID_LENGTH).and_then(|id| id.parse().ok());
    Ok(if !context.is_admin && !context.is_service() {
        Some("the caller is neither an admin nor a service")
    } else if name.starts_with(snapshots::name::PREFIX) {
        Some("the object is a snapshot of the registry")
    } else if name.starts_with(RAW_COPY_PREFIX) {
        Some("the object is a raw copy, which can be evicted")
    } else if let Some(other) = other.filter(|other| *other != image.id)
        && view.id_taken(other)?
    {
        Some("the object is named after another image, and would be deleted with that image")
    } else if image.is_in(store) {
        Some("the image already has a copy in this store")
    } else if view.is_leaving(image.id, store)? {
        Some("the image's copy in this store is still being deleted")
    } else {
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use glimpse_data::testing::{Fixture, user_context};

    #[tokio::test]
    async fn snapshot_objects_are_rejected_as_locations() {
        let rig = Fixture::open();
        let admin = user_context("p", &["admin"], true);
        let image = rig.record(rig.image().await);
        let view = rig.services.registry.read_local();
        for suffix in ["", "-00001"] {
            let name = format!("glimpse-snapshot-a-000001-20260101T000000Z{suffix}");
            let refusal = denial_reason(&admin, &image, &view, "ceph", &name).unwrap();
            assert!(refusal.unwrap().contains("snapshot"));
        }
    }

    #[tokio::test]
    async fn location_is_rejected_while_store_copy_awaits_deletion() {
        let rig = Fixture::open();
        let admin = user_context("p", &["admin"], true);
        let (id, registry) = (rig.image().await, &rig.services.registry);
        rig.locate(id, &[("ceph", "rbd://x")]).await;
        rig.locate(id, &[("web", "http://host/x")]).await;
        let image = rig.record(id);
        let refusal = || denial_reason(&admin, &image, &registry.read_local(), "ceph", "x");
        assert!(refusal().unwrap().unwrap().contains("being deleted"));
        let queued = registry.read_local().pending_deletes(0, 1).unwrap();
        registry
            .data_reaped(vec![queued[0].sequence])
            .await
            .unwrap();
        assert_eq!(refusal().unwrap(), None);
    }
}
