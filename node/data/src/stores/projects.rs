//! Supports multi-tenant Swift stores, which keep each image in its owner's account. This module tells the stores who
//! owns each image, and obtains the Keystone trusts with which they access those accounts.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use glimpse_auth::Context;
use glimpse_base::{ImageId, Secret};
use glimpse_model::image::Image;
use glimpse_registry::Registry;
use glimpse_store::{
    Result, StoreError,
    projects::{Owners, Projects, User},
};
use http::HeaderMap;
use tokio::time::timeout;

use crate::{
    plane::DataPlane,
    stores::named::{NamedStore, Stores},
};

/// Number of images read from the registry per page.
pub const PAGE: usize = 1024;

/// How long a request waits for a Keystone trust to be created. It is short because the store may not need the trust.
const TRUST_TIMEOUT: Duration = Duration::from_secs(1);

impl Stores {
    /// Iterates over the multi-tenant stores.
    pub(crate) fn multi_tenant(&self) -> impl Iterator<Item = (&NamedStore, &dyn Projects)> {
        let all = self.by_name.values();
        all.filter_map(|named| Some((named, named.store.projects()?)))
    }

    /// Returns whether any store is multi-tenant.
    pub fn has_multi_tenant(&self) -> bool {
        self.multi_tenant().next().is_some()
    }

    /// Gives the multi-tenant stores access to the registry, which is opened after them.
    pub fn attach(&self, registry: &Registry) {
        for (named, projects) in self.multi_tenant() {
            let registry = registry.clone();
            let store = named.name.clone();
            projects.attach(Arc::new(RegistryOwnerLookup { registry, store }));
        }
    }
}

/// If the caller's project owns the image, creates a Keystone trust that lets `stores` access that project. A failure
/// is only logged: the store may have other access, and otherwise the operation that needs it fails.
pub async fn ensure_trust(
    plane: &DataPlane,
    context: &Context,
    headers: &HeaderMap,
    image: &Image,
    stores: &[String],
) {
    let token = glimpse_auth::token(headers).and_then(|token| token.to_str().ok());
    let (Some(token), Some(id), Some(project)) = (token, &context.user_id, &context.project_id)
    else {
        return;
    };
    if image.attributes.owner != context.project_id {
        return;
    }
    let user = User {
        id,
        project,
        roles: &context.roles,
        token: Secret::new(token),
    };
    for named in stores.iter().filter_map(|name| plane.stores.get(name)) {
        if let Some(projects) = named.store.projects()
            && named.health.check().is_ok()
            && let Err(error) = projects.entrust(&user).await
        {
            tracing::info!(
                store = named.name,
                user.id = id,
                project.id = project,
                %error,
                "cannot create a Keystone trust for a user"
            );
        }
    }
}

/// Creates Keystone trusts from the caller for the stores that hold an image's data. The image may have been adopted
/// without a trust, or the users who granted the earlier trusts may have left the project. If Keystone is slow, the
/// creation continues in the background, and a store with no other access waits for the trust.
pub async fn ensure_location_trusts(
    plane: &Arc<DataPlane>,
    context: &Arc<Context>,
    headers: &HeaderMap,
    id: ImageId,
) {
    let Ok(Some(image)) = plane.registry.image_local(id) else {
        return;
    };
    let plane = Arc::clone(plane);
    let context = Arc::clone(context);
    let headers = headers.clone();
    let mut creating = Box::pin(async move {
        let mut stores = Vec::new();
        for location in &image.locations {
            let named = plane.stores.for_location(id, location);
            stores.extend(named.map(|named| named.name.clone()));
        }
        stores.extend(image.upload.iter().map(|upload| upload.store.clone()));
        ensure_trust(&plane, &context, &headers, &image, &stores).await;
    });
    if timeout(TRUST_TIMEOUT, &mut creating).await.is_err() {
        glimpse_base::concurrency::spawn(creating);
    }
}

/// Looks up the owners of one store's objects in this node's copy of the registry.
struct RegistryOwnerLookup {
    registry: Registry,
    store: String,
}

impl Owners for RegistryOwnerLookup {
    fn of(&self, key: &str) -> Result<Option<String>> {
        let Ok(id) = key.parse() else {
            return Ok(None);
        };
        let image = self.registry.image_local(id);
        let image = image.map_err(StoreError::unavailable)?;
        Ok(image.and_then(|image| image.attributes.owner.clone()))
    }

    fn all(&self) -> Result<BTreeSet<String>> {
        let mut owners = BTreeSet::new();
        for page in self.registry.read_local().pages(PAGE) {
            for image in page.map_err(StoreError::unavailable)? {
                if image.locations.is_empty() || image.is_in(&self.store) {
                    owners.extend(image.attributes.owner.clone());
                }
            }
        }
        Ok(owners)
    }

    fn is_vacant(&self, key: &str) -> Result<bool> {
        let Ok(id) = key.parse() else {
            return Ok(false);
        };
        let view = self.registry.read_local();
        match view.image(id).map_err(StoreError::unavailable)? {
            Some(image) => Ok(image.locations.is_empty()),
            None => view.id_taken(id).map_err(StoreError::unavailable),
        }
    }
}
