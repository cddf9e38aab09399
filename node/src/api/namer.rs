//! Who may name which location. Who names an object on the node's own servers can read it, and delete it with his image,
//! by the node's rights (OSSN-0065): that is for admins and services, and for no object that has another owner here.

use std::cmp::Reverse;

use glimpse_registry::{
    Error, View,
    image::{Image, ImageId},
};
use glimpse_store::Located;

use crate::{
    app::{App, NamedStore},
    auth::Context,
};

/// Characters of an image's id. The names of its segments begin with it.
const ID: usize = 36;

/// A caller who names locations for an image, which is as it was before his request.
#[derive(Clone, Copy)]
pub(super) struct Namer<'a> {
    context: &'a Context,
    image: &'a Image,
}

impl<'a> Namer<'a> {
    pub(super) fn new(context: &'a Context, image: &'a Image) -> Self {
        Self { context, image }
    }

    pub(super) fn image_id(self) -> ImageId {
        self.image.id
    }

    /// Whether a service calls, for itself or for a user.
    pub(super) fn is_service(self) -> bool {
        let mut roles = self.context.roles.iter().chain(&self.context.service_roles);
        roles.any(|role| role == "service")
    }

    /// The store that takes the URL, the one that is named or the first of the heaviest, and the URL as it is kept.
    pub(super) fn find<'b>(
        self,
        app: &'b App,
        url: &str,
        named: Option<&String>,
    ) -> Option<(&'b NamedStore, String)> {
        let stores = app.stores.by_name.values();
        let fit = stores.filter(|store| named.is_none_or(|name| *name == store.name));
        let fit = fit.filter_map(|store| {
            let Located { url, name } = store.store.locate(url)?;
            let refusal =
                name.map(|name| self.refusal(&app.registry.read_local(), &store.name, &name));
            if let Some(cause) = refusal.transpose().ok()?.flatten() {
                tracing::info!(store = store.name, url, cause, "a location is refused");
                return None;
            }
            Some((store, url))
        });
        // One that was never reached may not know which URLs are its own. Stable: the first of equal ones.
        fit.min_by_key(|(store, _)| (store.health.check().is_err(), Reverse(store.weight)))
    }

    /// Why he may not name this object of a store.
    fn refusal(self, view: &View, store: &str, name: &str) -> Result<Option<&'static str>, Error> {
        let Self { context, image } = self;
        let other = name.get(..ID).and_then(|id| id.parse().ok());
        Ok(if !context.is_admin && !self.is_service() {
            Some("the caller is neither an admin nor a service")
        } else if let Some(other) = other.filter(|other| *other != image.id)
            && view.id_taken(other)?
        {
            Some("it is named after another image, and would be deleted with that")
        } else if image.is_in(store) {
            Some("the image has a copy in this store")
        } else if view.is_leaving(image.id, store)? {
            Some("the image's copy in this store is still being deleted")
        } else {
            None
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::tests::rig::{Rig, person};

    #[tokio::test]
    async fn no_object_is_named_while_its_delete_is_queued() {
        let (rig, admin) = (Rig::new(), person("p", &["admin"], true));
        let (id, registry) = (rig.image().await, &rig.app.registry);
        rig.locate(id, &[("ceph", "rbd://x")]).await;
        rig.locate(id, &[("web", "http://host/x")]).await;
        let image = rig.record(id);
        let refusal = || Namer::new(&admin, &image).refusal(&registry.read_local(), "ceph", "x");
        assert!(refusal().unwrap().unwrap().contains("being deleted"));
        let queued = registry.read_local().pending_deletes(0, 1).unwrap();
        registry
            .data_reaped(vec![queued[0].sequence])
            .await
            .unwrap();
        assert_eq!(refusal().unwrap(), None);
    }
}
