//! What a store that keeps images with their projects needs of the node: whose an image is, and the trust of its users.

use std::{collections::BTreeSet, sync::Arc};

use glimpse_registry::{
    Error, Registry,
    image::{Image, ImageId},
};
use glimpse_store::{
    Result, Secret, StoreError,
    projects::{Owners, Projects, User},
};
use http::HeaderMap;

use crate::{
    app::{App, NamedStore, Stores},
    auth::{self, Context},
};

/// Images that are read from the registry at once.
pub(crate) const PAGE: usize = 1024;

impl Stores {
    /// Those that are such.
    pub(crate) fn of_projects(&self) -> impl Iterator<Item = (&NamedStore, &dyn Projects)> {
        let all = self.by_name.values();
        all.filter_map(|named| Some((named, named.store.projects()?)))
    }

    /// Whether there is one.
    pub(crate) fn has_projects(&self) -> bool {
        self.of_projects().next().is_some()
    }

    /// Lets them ask the registry, which is opened after them.
    pub(crate) fn attach(&self, registry: &Registry) {
        for (named, projects) in self.of_projects() {
            let (registry, store) = (registry.clone(), named.name.clone());
            projects.attach(Arc::new(Registered { registry, store }));
        }
    }
}

/// Has the caller let these stores into his project, if the image is that one's. Where he cannot, they may have another
/// way in; if not, what needs it fails.
pub(crate) async fn entrust(
    app: &App,
    context: &Context,
    headers: &HeaderMap,
    image: &Image,
    stores: &[String],
) {
    let token = auth::token(headers).and_then(|token| token.to_str().ok());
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
    for named in stores.iter().filter_map(|name| app.stores.get(name)) {
        if let Some(projects) = named.store.projects()
            && named.health.check().is_ok()
            && let Err(error) = projects.entrust(&user).await
        {
            tracing::info!(store = named.name, user.id = id, project.id = project, %error, "a user gives no trust");
        }
    }
}

/// The same for those that hold something of an image: it may have been taken over, or its trustors may have left.
pub(crate) async fn entrust_holders(
    app: &App,
    context: &Context,
    headers: &HeaderMap,
    id: ImageId,
) {
    if let Ok(Some(image)) = app.registry.image_local(id) {
        let mut stores = Vec::from_iter(image.locations.iter().map(|copy| copy.store.clone()));
        stores.extend(image.upload.iter().map(|upload| upload.store.clone()));
        entrust(app, context, headers, &image, &stores).await;
    }
}

/// The owners of what is in one store, as this node has them.
struct Registered {
    registry: Registry,
    store: String,
}

fn away(error: Error) -> StoreError {
    StoreError::Unavailable(error.to_string())
}

impl Owners for Registered {
    fn of(&self, key: &str) -> Result<Option<String>> {
        let Ok(id) = key.parse() else {
            return Ok(None);
        };
        let image = self.registry.image_local(id).map_err(away)?;
        Ok(image.and_then(|image| image.attributes.owner.clone()))
    }

    fn all(&self) -> Result<BTreeSet<String>> {
        let mut owners = BTreeSet::new();
        for page in self.registry.read_local().pages(PAGE) {
            for image in page.map_err(away)? {
                let copies = &image.locations;
                if copies.is_empty() || copies.iter().any(|copy| copy.store == self.store) {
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
        match view.image(id).map_err(away)? {
            Some(image) => Ok(image.locations.is_empty()),
            None => view.id_taken(id).map_err(away),
        }
    }
}
