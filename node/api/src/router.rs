//! The route table: maps each path to a resource, its allowed methods and its handler.
//!
//! Paths are matched by hand after the version prefix is removed, because a generic router would not behave like
//! Glance. Glance decodes a path before routing it, returns its own method lists with a `405`, and accepts neither a
//! trailing slash nor an implicit HEAD.

use std::sync::Arc;

use axum::{body::Body, response::Response};
use glimpse_auth::Context;
use glimpse_config::Config;
use glimpse_data::stores::projects::entrust_holders;
use glimpse_http::error::ApiError;
use glimpse_registry::image::ImageId;
use http::{Method, Request, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{
    actions, body, cache, chunks, deleted, image_data, images, import, info, layers::Api,
    locations, members, metadefs, resumable, tags, tasks,
};

/// A resource below `/v2/`, with its path parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resource<'p> {
    Images,
    Image(&'p str),
    File(&'p str),
    Upload(&'p str, &'p str),
    Manifest(&'p str),
    Delta(&'p str),
    Chunks(&'p str),
    BootSet(&'p str),
    Events,
    Stage(&'p str),
    Import(&'p str),
    ImageTasks(&'p str),
    Locations(&'p str),
    Deactivate(&'p str),
    Reactivate(&'p str),
    Restore(&'p str),
    DeletedImages,
    Tag(&'p str, &'p str),
    Members(&'p str),
    Member(&'p str, &'p str),
    StoreImage(&'p str, &'p str),
    Schema(&'p str),
    InfoImport,
    InfoStores,
    InfoStoresDetail,
    InfoUsage,
    Tasks,
    Task(&'p str),
    TaskCancel(&'p str),
    Cache,
    CacheImage(&'p str),
    CacheNodes(&'p str),
    CachePin(&'p str),
    CacheExplain(&'p str),
    CacheClean,
    CachePrune,
    CachedImages,
    CachedImage(&'p str),
    QueuedImages,
    QueuedImage(&'p str),
    Namespaces,
    MetadefTypes,
    Namespace(&'p str),
    NamespacePart(&'p str, &'p str),
    NamespaceItem(&'p str, &'p str, &'p str),
}

/// Defines the path table that drives both routing and the OpenAPI document. Each entry has the documented path
/// templates, the pattern that matches them, and the resulting resource.
macro_rules! routes {
    ($rest:ident; $($($path:literal)|+ => $pattern:pat => $resource:expr,)+) => {
        /// All path templates below `/v2/`, with parameters in braces.
        pub(super) const PATHS: &[&str] = &[$($($path,)+)+];

        fn of_parts<'p>($rest: &'p str, parts: &[&'p str]) -> Option<Resource<'p>> {
            Some(match *parts {
                $($pattern => $resource,)+
                _ => return None,
            })
        }
    };
}

routes! { path;
    "images" => ["images"] => Resource::Images,
    "images/{id}" => ["images", id] => Resource::Image(id),
    "images/{id}/file" => ["images", id, "file"] => Resource::File(id),
    "images/{id}/uploads/{upload}" => ["images", id, "uploads", upload]
        => Resource::Upload(id, upload),
    "images/{id}/glimpse/v1/manifest" => ["images", id, "glimpse", "v1", "manifest"]
        => Resource::Manifest(id),
    "images/{id}/glimpse/v1/delta" => ["images", id, "glimpse", "v1", "delta"]
        => Resource::Delta(id),
    "images/{id}/glimpse/v1/chunks" => ["images", id, "glimpse", "v1", "chunks"]
        => Resource::Chunks(id),
    "images/{id}/glimpse/v1/bootset" => ["images", id, "glimpse", "v1", "bootset"]
        => Resource::BootSet(id),
    "glimpse/v1/events" => ["glimpse", "v1", "events"] => Resource::Events,
    "images/{id}/stage" => ["images", id, "stage"] => Resource::Stage(id),
    "images/{id}/import" => ["images", id, "import"] => Resource::Import(id),
    "images/{id}/tasks" => ["images", id, "tasks"] => Resource::ImageTasks(id),
    "images/{id}/locations" => ["images", id, "locations"] => Resource::Locations(id),
    "images/{id}/actions/deactivate" => ["images", id, "actions", "deactivate"]
        => Resource::Deactivate(id),
    "images/{id}/actions/reactivate" => ["images", id, "actions", "reactivate"]
        => Resource::Reactivate(id),
    "images/{id}/actions/restore" => ["images", id, "actions", "restore"] => Resource::Restore(id),
    "deleted_images" => ["deleted_images"] => Resource::DeletedImages,
    "images/{id}/tags/{tag}" => ["images", id, "tags", tag] => Resource::Tag(id, tag),
    "images/{id}/members" => ["images", id, "members"] => Resource::Members(id),
    "images/{id}/members/{member}" => ["images", id, "members", member]
        => Resource::Member(id, member),
    "stores/{store}/{id}" => ["stores", store, id] => Resource::StoreImage(store, id),
    "schemas/metadefs/{name}" => ["schemas", "metadefs", _]
        => Resource::Schema(path.strip_prefix("schemas/")?),
    "schemas/{name}" => ["schemas", name] => Resource::Schema(name),
    "info/import" => ["info", "import"] => Resource::InfoImport,
    "info/stores" => ["info", "stores"] => Resource::InfoStores,
    "info/stores/detail" => ["info", "stores", "detail"] => Resource::InfoStoresDetail,
    "info/usage" => ["info", "usage"] => Resource::InfoUsage,
    "tasks" => ["tasks"] => Resource::Tasks,
    "tasks/{id}" => ["tasks", id] => Resource::Task(id),
    "tasks/{id}/actions/cancel" => ["tasks", id, "actions", "cancel"] => Resource::TaskCancel(id),
    "cache" => ["cache"] => Resource::Cache,
    "cache/clean" => ["cache", "clean"] => Resource::CacheClean,
    "cache/prune" => ["cache", "prune"] => Resource::CachePrune,
    "cache/{id}" => ["cache", id] => Resource::CacheImage(id),
    "cache/nodes/{id}" => ["cache", "nodes", id] => Resource::CacheNodes(id),
    "cache/pins/{id}" => ["cache", "pins", id] => Resource::CachePin(id),
    "cache/explain/{id}" => ["cache", "explain", id] => Resource::CacheExplain(id),
    "cached_images" => ["cached_images"] => Resource::CachedImages,
    "cached_images/{id}" => ["cached_images", id] => Resource::CachedImage(id),
    "queued_images" => ["queued_images"] => Resource::QueuedImages,
    "queued_images/{id}" => ["queued_images", id] => Resource::QueuedImage(id),
    "metadefs/namespaces" => ["metadefs", "namespaces"] => Resource::Namespaces,
    "metadefs/resource_types" => ["metadefs", "resource_types"] => Resource::MetadefTypes,
    "metadefs/namespaces/{namespace}" => ["metadefs", "namespaces", name]
        => Resource::Namespace(name),
    "metadefs/namespaces/{namespace}/resource_types"
    | "metadefs/namespaces/{namespace}/properties"
    | "metadefs/namespaces/{namespace}/objects"
    | "metadefs/namespaces/{namespace}/tags" => [
        "metadefs",
        "namespaces",
        name,
        part @ ("resource_types" | "properties" | "objects" | "tags"),
    ] => Resource::NamespacePart(name, part),
    "metadefs/namespaces/{namespace}/resource_types/{name}"
    | "metadefs/namespaces/{namespace}/properties/{name}"
    | "metadefs/namespaces/{namespace}/objects/{name}"
    | "metadefs/namespaces/{namespace}/tags/{name}" => [
        "metadefs",
        "namespaces",
        name,
        part @ ("resource_types" | "properties" | "objects" | "tags"),
        item,
    ] => Resource::NamespaceItem(name, part, item),
}

impl<'p> Resource<'p> {
    /// Matches a decoded path, without its version prefix, to a resource.
    pub(crate) fn find(path: &'p str) -> Option<Self> {
        let mut parts = [""; 6];
        let mut count = 0;
        for part in path.split('/') {
            if part.is_empty() {
                return None;
            }
            *parts.get_mut(count)? = part;
            count += 1;
        }
        of_parts(path, parts.get(..count)?)
    }

    /// Returns the path template, for logs and metrics.
    pub(crate) const fn template(self) -> &'static str {
        match self {
            Self::Images => "/v2/images",
            Self::Image(_) => "/v2/images/{id}",
            Self::File(_) => "/v2/images/{id}/file",
            Self::Upload(..) => "/v2/images/{id}/uploads/{upload}",
            Self::Manifest(_) => "/v2/images/{id}/glimpse/v1/manifest",
            Self::Delta(_) => "/v2/images/{id}/glimpse/v1/delta",
            Self::Chunks(_) => "/v2/images/{id}/glimpse/v1/chunks",
            Self::BootSet(_) => "/v2/images/{id}/glimpse/v1/bootset",
            Self::Events => "/v2/glimpse/v1/events",
            Self::Stage(_) => "/v2/images/{id}/stage",
            Self::Import(_) => "/v2/images/{id}/import",
            Self::ImageTasks(_) => "/v2/images/{id}/tasks",
            Self::Locations(_) => "/v2/images/{id}/locations",
            Self::Deactivate(_) => "/v2/images/{id}/actions/deactivate",
            Self::Reactivate(_) => "/v2/images/{id}/actions/reactivate",
            Self::Restore(_) => "/v2/images/{id}/actions/restore",
            Self::DeletedImages => "/v2/deleted_images",
            Self::Tag(..) => "/v2/images/{id}/tags/{tag}",
            Self::Members(_) => "/v2/images/{id}/members",
            Self::Member(..) => "/v2/images/{id}/members/{member}",
            Self::StoreImage(..) => "/v2/stores/{store}/{id}",
            Self::Schema(_) => "/v2/schemas/{name}",
            Self::InfoImport => "/v2/info/import",
            Self::InfoStores => "/v2/info/stores",
            Self::InfoStoresDetail => "/v2/info/stores/detail",
            Self::InfoUsage => "/v2/info/usage",
            Self::Tasks => "/v2/tasks",
            Self::Task(_) => "/v2/tasks/{id}",
            Self::TaskCancel(_) => "/v2/tasks/{id}/actions/cancel",
            Self::Cache => "/v2/cache",
            Self::CacheImage(_) => "/v2/cache/{id}",
            Self::CacheNodes(_) => "/v2/cache/nodes/{id}",
            Self::CachePin(_) => "/v2/cache/pins/{id}",
            Self::CacheExplain(_) => "/v2/cache/explain/{id}",
            Self::CacheClean => "/v2/cache/clean",
            Self::CachePrune => "/v2/cache/prune",
            Self::CachedImages => "/v2/cached_images",
            Self::CachedImage(_) => "/v2/cached_images/{id}",
            Self::QueuedImages => "/v2/queued_images",
            Self::QueuedImage(_) => "/v2/queued_images/{id}",
            Self::Namespaces => "/v2/metadefs/namespaces",
            Self::MetadefTypes => "/v2/metadefs/resource_types",
            Self::Namespace(_) => "/v2/metadefs/namespaces/{namespace}",
            Self::NamespacePart(..) => "/v2/metadefs/namespaces/{namespace}/{part}",
            Self::NamespaceItem(..) => "/v2/metadefs/namespaces/{namespace}/{part}/{name}",
        }
    }

    /// Rebuilds the URL path of a cache resource. Other resources are not supported.
    pub(crate) fn path(self) -> String {
        let id = if let Self::CacheImage(id)
        | Self::CacheNodes(id)
        | Self::CachePin(id)
        | Self::CacheExplain(id)
        | Self::CachedImage(id)
        | Self::QueuedImage(id) = self
        {
            id
        } else {
            ""
        };
        let id = utf8_percent_encode(id, NON_ALPHANUMERIC).to_string();
        self.template().replace("{id}", &id)
    }

    /// Returns the ID of the image that this resource belongs to, if any.
    pub(crate) fn image(self) -> Option<ImageId> {
        match self {
            Self::Image(id)
            | Self::File(id)
            | Self::Upload(id, _)
            | Self::Manifest(id)
            | Self::Delta(id)
            | Self::Chunks(id)
            | Self::BootSet(id)
            | Self::Stage(id)
            | Self::Import(id)
            | Self::ImageTasks(id)
            | Self::Locations(id)
            | Self::Deactivate(id)
            | Self::Reactivate(id)
            | Self::Restore(id)
            | Self::Tag(id, _)
            | Self::Members(id)
            | Self::Member(id, _)
            | Self::StoreImage(_, id)
            | Self::CacheImage(id)
            | Self::CacheNodes(id)
            | Self::CachePin(id)
            | Self::CacheExplain(id)
            | Self::CachedImage(id)
            | Self::QueuedImage(id) => id.parse().ok(),
            Self::Images
            | Self::Events
            | Self::DeletedImages
            | Self::Schema(_)
            | Self::InfoImport
            | Self::InfoStores
            | Self::InfoStoresDetail
            | Self::InfoUsage
            | Self::Tasks
            | Self::Task(_)
            | Self::TaskCancel(_)
            | Self::Cache
            | Self::CacheClean
            | Self::CachePrune
            | Self::CachedImages
            | Self::QueuedImages
            | Self::Namespaces
            | Self::MetadefTypes
            | Self::Namespace(_)
            | Self::NamespacePart(..)
            | Self::NamespaceItem(..) => None,
        }
    }

    /// Returns the allowed methods, formatted for the `Allow` header.
    pub(crate) const fn allow(self) -> &'static str {
        match self {
            Self::Images
            | Self::BootSet(_)
            | Self::Members(_)
            | Self::Locations(_)
            | Self::Tasks
            | Self::Namespaces => "GET, POST",
            Self::Image(_) => "GET, PATCH, DELETE",
            Self::File(_) => "GET, HEAD, PUT",
            Self::Upload(..) => "GET, HEAD, PATCH, DELETE",
            Self::Stage(_) | Self::Delta(_) => "PUT",
            Self::Import(_)
            | Self::Events
            | Self::Deactivate(_)
            | Self::Reactivate(_)
            | Self::Restore(_)
            | Self::TaskCancel(_)
            | Self::CacheClean
            | Self::CachePrune => "POST",
            Self::ImageTasks(_)
            | Self::Manifest(_)
            | Self::Chunks(_)
            | Self::DeletedImages
            | Self::Schema(_)
            | Self::InfoImport
            | Self::InfoStores
            | Self::InfoStoresDetail
            | Self::InfoUsage
            | Self::CacheNodes(_)
            | Self::CacheExplain(_)
            | Self::MetadefTypes => "GET",
            Self::Tag(..) | Self::CacheImage(_) | Self::CachePin(_) | Self::QueuedImage(_) => {
                "PUT, DELETE"
            }
            Self::Member(..) | Self::Namespace(_) => "GET, PUT, DELETE",
            Self::StoreImage(..) | Self::CachedImage(_) => "DELETE",
            Self::Task(_) => "GET, DELETE",
            Self::Cache | Self::CachedImages | Self::QueuedImages => "GET, DELETE",
            Self::NamespacePart(_, part) => match part.as_bytes() {
                b"resource_types" => "GET, POST",
                _ => "GET, POST, DELETE",
            },
            Self::NamespaceItem(_, part, _) => match part.as_bytes() {
                b"resource_types" => "DELETE",
                b"tags" => "GET, POST, PUT, DELETE",
                _ => "GET, PUT, DELETE",
            },
        }
    }

    /// Returns whether the configuration disables this resource. The legacy cache API and the chunk API can be
    /// disabled.
    pub(crate) const fn is_switched_off(self, config: &Config) -> bool {
        let is_legacy_cache = matches!(
            self,
            Self::CachedImages | Self::CachedImage(_) | Self::QueuedImages | Self::QueuedImage(_)
        );
        let is_of_chunks = matches!(
            self,
            Self::Manifest(_) | Self::Delta(_) | Self::Chunks(_) | Self::BootSet(_) | Self::Events
        );
        is_legacy_cache && !config.cache.legacy_api || is_of_chunks && !config.api.chunks
    }

    /// Returns whether the resource supports `method`.
    pub(crate) fn has(self, method: &Method) -> bool {
        self.allow()
            .split(", ")
            .any(|known| known == method.as_str())
    }

    /// Returns whether a request body is rejected for this method. All other operations read or ignore the body.
    pub(crate) fn refuses_body(self, method: &Method) -> bool {
        match self {
            Self::Image(_) => matches!(*method, Method::GET | Method::DELETE),
            Self::File(_) => matches!(*method, Method::GET | Method::HEAD),
            Self::Upload(..) => *method != Method::PATCH,
            Self::Members(_) | Self::CacheNodes(_) | Self::Cache | Self::MetadefTypes => {
                *method == Method::GET
            }
            Self::Member(..) => matches!(*method, Method::GET | Method::DELETE),
            Self::Schema(name) => !matches!(name, "task" | "tasks"),
            Self::ImageTasks(_)
            | Self::Manifest(_)
            | Self::Chunks(_)
            | Self::Deactivate(_)
            | Self::Reactivate(_)
            | Self::Restore(_)
            | Self::DeletedImages
            | Self::TaskCancel(_)
            | Self::Tag(..)
            | Self::StoreImage(..)
            | Self::CachePin(_)
            | Self::CacheExplain(_)
            | Self::InfoImport
            | Self::InfoStores
            | Self::InfoStoresDetail => true,
            Self::Namespace(_) => matches!(*method, Method::GET | Method::DELETE),
            Self::NamespacePart(..) | Self::BootSet(_) => *method == Method::GET,
            Self::NamespaceItem(_, part, _) => {
                part != "properties" && matches!(*method, Method::GET | Method::DELETE)
            }
            Self::Images
            | Self::Events
            | Self::Delta(_)
            | Self::Stage(_)
            | Self::Import(_)
            | Self::Locations(_)
            | Self::InfoUsage
            | Self::Tasks
            | Self::Task(_)
            | Self::CacheImage(_)
            | Self::CacheClean
            | Self::CachePrune
            | Self::CachedImages
            | Self::CachedImage(_)
            | Self::QueuedImages
            | Self::QueuedImage(_)
            | Self::Namespaces => false,
        }
    }
}

/// Checks an authenticated request's resource, method and body, and passes the request to its handler.
pub(crate) async fn call(
    api: &Api,
    context: Arc<Context>,
    resource: Option<Resource<'_>>,
    request: Request<Body>,
) -> Result<Response, ApiError> {
    let method = request.method().clone();
    let unknown = |resource: &Resource<'_>| {
        matches!(resource, Resource::Schema(name) if api.schemas.get(name).is_none())
            || resource.is_switched_off(&api.app.config)
    };
    let Some(resource) = resource.filter(|resource| !unknown(resource)) else {
        return Err(unroutable(&method));
    };
    if !resource.has(&method) {
        // Glance has no `Allow` list for `/v2/info/usage`, so it does not return 405 there.
        return Err(if resource == Resource::InfoUsage {
            unroutable(&method)
        } else {
            ApiError::method_not_allowed(resource.allow())
        });
    }
    if resource.refuses_body(&method) && body::present(&method, request.headers()) {
        return Err(ApiError::bad_request(
            "A body is not expected with this request.",
        ));
    }
    if matches!(resource, Resource::File(_))
        && chunks::tickets::is_asked(&api.app, request.headers())
    {
        Box::pin(chunks::tickets::prepare(&api.app.registry, &api.edges)).await;
    }
    let reads_data = matches!(
        resource,
        Resource::File(_) | Resource::Manifest(_) | Resource::Chunks(_)
    );
    if api.app.stores.has_projects()
        && (method != Method::GET || reads_data)
        && let Some(id) = resource.image()
    {
        Box::pin(entrust_holders(&api.app, &context, request.headers(), id)).await;
    }
    answer(api, context, resource, method, request).await
}

/// Dispatches a request to its handler. Large handler futures are boxed, because they would otherwise enlarge this
/// future, which is moved several times for every request. A method that [`Resource::allow`] lists but that has no arm
/// here returns 405 and fails a test.
async fn answer(
    api: &Api,
    context: Arc<Context>,
    resource: Resource<'_>,
    method: Method,
    request: Request<Body>,
) -> Result<Response, ApiError> {
    type R<'p> = Resource<'p>;
    const GET: Method = Method::GET;
    const HEAD: Method = Method::HEAD;
    const POST: Method = Method::POST;
    const PUT: Method = Method::PUT;
    const PATCH: Method = Method::PATCH;
    const DELETE: Method = Method::DELETE;

    let app = &api.app;
    let caller: &Context = &context;
    let query = request.uri().query();
    match (resource, method) {
        (R::Images, GET) => images::list(api, Arc::clone(&context), query, request.headers()).await,
        (R::Images, POST) => {
            let base = api.base(request.headers());
            Box::pin(images::create(app, caller, request, &base)).await
        }
        (R::Image(id), GET) => images::show(app, caller, id, request.headers()).await,
        (R::Image(id), PATCH) => {
            Box::pin(images::update(app, &api.turns, caller, id, request)).await
        }
        (R::Image(id), DELETE) => {
            Box::pin(images::delete(app, caller, id, request.headers())).await
        }
        (R::File(id), PUT) if resumable::is_asked(request.headers()) => {
            let base = api.base(request.headers());
            Box::pin(resumable::create(app, caller, id, request, &base)).await
        }
        (R::File(id), PUT) => Box::pin(image_data::upload(app, caller, id, request)).await,
        (R::File(id), GET | HEAD) => Box::pin(image_data::download(app, caller, id, request)).await,
        (R::Upload(id, upload), GET | HEAD | PATCH | DELETE) => {
            Box::pin(resumable::call(app, &context, id, upload, request)).await
        }
        (R::DeletedImages, GET) => Box::pin(deleted::list(app, caller, query)).await,
        (R::Manifest(id), GET) => Box::pin(chunks::manifest(app, caller, id, query)).await,
        (R::Delta(id), PUT) => Box::pin(chunks::delta(app, &context, id, request)).await,
        (R::Chunks(id), GET) => {
            let (request, _) = request.into_parts();
            Box::pin(chunks::batch(app, &api.edges, caller, id, &request)).await
        }
        (R::BootSet(id), GET) => Box::pin(chunks::boots::show(app, caller, id)).await,
        (R::BootSet(id), POST) => {
            Box::pin(chunks::boots::add(app, &api.edges, caller, id, request)).await
        }
        (R::Events, POST) => Box::pin(chunks::events(app, &api.edges, request.into_body())).await,
        (R::Stage(id), PUT) => Box::pin(image_data::stage(app, caller, id, request)).await,
        (R::Import(id), POST) => Box::pin(import::start(app, caller, id, request)).await,
        (R::ImageTasks(id), GET) => tasks::of_image(app, caller, id).await,
        (R::Locations(id), GET) => locations::list(app, caller, id).await,
        (R::Locations(id), POST) => Box::pin(locations::add(app, caller, id, request)).await,
        (R::Deactivate(id), POST) => {
            Box::pin(actions::deactivate(app, caller, id, request.headers())).await
        }
        (R::Reactivate(id), POST) => {
            Box::pin(actions::reactivate(app, caller, id, request.headers())).await
        }
        (R::Restore(id), POST) => Box::pin(actions::restore(app, caller, id)).await,
        (R::Tag(id, tag), PUT) => {
            Box::pin(tags::add(app, caller, id, tag, request.headers())).await
        }
        (R::Tag(id, tag), DELETE) => {
            Box::pin(tags::remove(app, caller, id, tag, request.headers())).await
        }
        (R::Members(id), GET) => members::list(app, caller, id).await,
        (R::Members(id), POST) => Box::pin(members::create(app, caller, id, request)).await,
        (R::Member(id, member), GET) => members::show(app, caller, id, member).await,
        (R::Member(id, member), PUT) => {
            Box::pin(members::update(app, caller, id, member, request)).await
        }
        (R::Member(id, member), DELETE) => {
            Box::pin(members::delete(app, caller, id, member, request.headers())).await
        }
        (R::StoreImage(store, id), DELETE) => {
            Box::pin(locations::remove_from_store(
                app,
                caller,
                store,
                id,
                request.headers(),
            ))
            .await
        }
        (R::Schema(name), GET) => match api.schemas.get(name) {
            Some(document) => Ok(images::json(document)),
            None => Err(ApiError::not_found("")),
        },
        (R::InfoImport, GET) => Ok(info::import(app)),
        (R::InfoStores, GET) => Ok(info::stores(app)),
        (R::InfoStoresDetail, GET) => info::stores_detail(app, caller),
        (R::InfoUsage, GET) => info::usage(app, caller).await,
        (R::Tasks, GET) => tasks::list(app, caller, query).await,
        (R::Tasks, POST) => {
            let base = api.base(request.headers());
            Box::pin(tasks::create(app, caller, request, &base)).await
        }
        (R::Task(id), GET) => tasks::show(app, caller, id).await,
        (R::TaskCancel(id), POST) => Box::pin(tasks::cancel(app, caller, id)).await,
        (R::Task(_), DELETE) => tasks::delete(app, caller),
        (
            R::Cache
            | R::CacheImage(_)
            | R::CacheNodes(_)
            | R::CachePin(_)
            | R::CacheExplain(_)
            | R::CacheClean
            | R::CachePrune
            | R::CachedImages
            | R::CachedImage(_)
            | R::QueuedImages
            | R::QueuedImage(_),
            _,
        ) => {
            let (request, _) = request.into_parts();
            Box::pin(cache::answer(api, caller, resource, &request)).await
        }
        (
            R::Namespaces
            | R::MetadefTypes
            | R::Namespace(_)
            | R::NamespacePart(..)
            | R::NamespaceItem(..),
            method,
        ) => Box::pin(metadefs::answer(api, caller, resource, method, request)).await,
        (resource, _) => Err(ApiError::method_not_allowed(resource.allow())),
    }
}

/// Returns the error for an unknown path: 404, or 501 if no resource supports the method.
fn unroutable(method: &Method) -> ApiError {
    match *method {
        Method::GET
        | Method::HEAD
        | Method::POST
        | Method::PUT
        | Method::DELETE
        | Method::PATCH => ApiError::not_found(""),
        _ => ApiError::new(StatusCode::NOT_IMPLEMENTED, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::ApiState;
    use glimpse_data::testing::{Fixture, person};

    #[test]
    fn paths_name_resources() {
        for (path, resource) in [
            ("images", Resource::Images),
            ("images/a", Resource::Image("a")),
            ("images/a/file", Resource::File("a")),
            ("images/a/tags/t x", Resource::Tag("a", "t x")),
            ("images/a/members", Resource::Members("a")),
            ("images/a/members/m", Resource::Member("a", "m")),
            ("images/a/actions/deactivate", Resource::Deactivate("a")),
            ("schemas/images", Resource::Schema("images")),
            ("schemas/metadefs/tag", Resource::Schema("metadefs/tag")),
            ("info/stores/detail", Resource::InfoStoresDetail),
            ("cache/clean", Resource::CacheClean),
            ("cache/x", Resource::CacheImage("x")),
            (
                "metadefs/namespaces/n/tags/t",
                Resource::NamespaceItem("n", "tags", "t"),
            ),
        ] {
            assert_eq!(Resource::find(path), Some(resource), "{path}");
        }
    }

    #[test]
    fn a_trailing_slash_or_a_slash_in_a_parameter_names_nothing() {
        for path in [
            "",
            "images/",
            "images/a/",
            "/images",
            "images//file",
            "images/a/tags/x/y",
            "images/a/tags",
            "images/a/actions",
            "images/a/actions/delete",
            "metadefs",
            "a/b/c/d/e/f/g",
            "info",
        ] {
            assert_eq!(Resource::find(path), None, "{path}");
        }
    }

    #[test]
    fn head_is_on_file_only() {
        assert!(Resource::File("a").has(&Method::HEAD));
        for resource in [Resource::Images, Resource::Image("a"), Resource::InfoStores] {
            assert!(!resource.has(&Method::HEAD));
        }
    }

    #[test]
    fn allow_is_a_list_of_whole_methods() {
        assert!(Resource::Image("a").has(&Method::PATCH));
        for part in ["GE", "PATC", "ELETE"] {
            let part = Method::from_bytes(part.as_bytes()).unwrap();
            assert!(!Resource::Image("a").has(&part));
        }
        assert_eq!(Resource::Images.allow(), "GET, POST");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_method_that_a_resource_lists_has_an_answer_and_no_other_has_one() {
        let rig = Fixture::open();
        let api = Api::from_state(Arc::new(ApiState::new(Arc::clone(&rig.services))));
        for resource in crate::operations::every() {
            for method in ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"] {
                let method = Method::from_bytes(method.as_bytes()).unwrap();
                let listed = resource.has(&method);
                let request = Request::builder()
                    .method(&method)
                    .uri("/")
                    .body(Body::empty())
                    .unwrap();
                let caller = Arc::new(person("p", &["admin", "member", "reader"], true));
                let answer = answer(&api, caller, resource, method.clone(), request).await;
                // Deleting a task is listed as allowed but always returns 405, with an explanation from
                // `tasks::delete`.
                let task = matches!(resource, Resource::Task(_)) && method == Method::DELETE;
                let none = answer.is_err_and(|error| error.status == 405);
                assert_eq!(none, !listed || task, "{method} {resource:?}");
            }
        }
    }

    #[test]
    fn unknown_methods_on_unknown_paths_are_501() {
        assert_eq!(unroutable(&Method::GET).status, 404);
        assert_eq!(
            unroutable(&Method::from_bytes(b"BREW").unwrap()).status,
            501
        );
    }
}
