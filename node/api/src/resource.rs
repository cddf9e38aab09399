//! The route table: maps each path to a resource and its allowed methods.
//!
//! Paths are matched by hand after the version prefix is removed, because a generic router would not behave like
//! Glance. Glance decodes a path before routing it, returns its own method lists with a `405`, and accepts neither a
//! trailing slash nor an implicit HEAD.

use glimpse_config::Config;
use glimpse_registry::image::ImageId;
use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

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
    Hold(&'p str),
    HeldChunks(&'p str),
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
    "images/{id}/glimpse/v1/hold" => ["images", id, "glimpse", "v1", "hold"]
        => Resource::Hold(id),
    "images/{id}/glimpse/v1/hold/chunks" => ["images", id, "glimpse", "v1", "hold", "chunks"]
        => Resource::HeldChunks(id),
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
            Self::Hold(_) => "/v2/images/{id}/glimpse/v1/hold",
            Self::HeldChunks(_) => "/v2/images/{id}/glimpse/v1/hold/chunks",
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
        let id = self.image_segment().unwrap_or_default();
        let id = utf8_percent_encode(id, NON_ALPHANUMERIC).to_string();
        self.template().replace("{id}", &id)
    }

    /// Returns the ID of the image that this resource belongs to, if any.
    pub(crate) fn image(self) -> Option<ImageId> {
        self.image_segment()?.parse().ok()
    }

    fn image_segment(self) -> Option<&'p str> {
        match self {
            Self::Image(id)
            | Self::File(id)
            | Self::Upload(id, _)
            | Self::Manifest(id)
            | Self::Delta(id)
            | Self::Chunks(id)
            | Self::BootSet(id)
            | Self::Hold(id)
            | Self::HeldChunks(id)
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
            | Self::QueuedImage(id) => Some(id),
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
            | Self::Hold(_)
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
            | Self::HeldChunks(_)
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
            Self::Task(_) | Self::Cache | Self::CachedImages | Self::QueuedImages => "GET, DELETE",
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

    /// Returns whether this resource belongs to Glance's legacy cache API.
    pub(crate) const fn is_legacy_cache(self) -> bool {
        matches!(
            self,
            Self::CachedImages | Self::CachedImage(_) | Self::QueuedImages | Self::QueuedImage(_)
        )
    }

    /// Returns whether this resource belongs to the legacy cache API, the chunk API or holds, and those are disabled.
    pub(crate) const fn is_disabled(self, config: &Config) -> bool {
        let is_chunk_api = matches!(
            self,
            Self::Manifest(_) | Self::Delta(_) | Self::Chunks(_) | Self::BootSet(_) | Self::Events
        );
        let is_hold_api = matches!(self, Self::Hold(_) | Self::HeldChunks(_));
        self.is_legacy_cache() && !config.cache.legacy_api
            || (is_chunk_api || is_hold_api) && !config.api.chunks
            || is_hold_api && config.api.hold_ttl.is_zero()
    }

    /// Returns whether the resource supports `method`.
    pub(crate) fn supports(self, method: &Method) -> bool {
        self.allow()
            .split(", ")
            .any(|known| known == method.as_str())
    }

    /// Returns whether a request body is rejected for this method. All other operations read or ignore the body.
    pub(crate) fn refuses_body(self, method: &Method) -> bool {
        match self {
            Self::Image(_) | Self::Member(..) | Self::Namespace(_) => {
                matches!(*method, Method::GET | Method::DELETE)
            }
            Self::File(_) => matches!(*method, Method::GET | Method::HEAD),
            Self::Upload(..) => *method != Method::PATCH,
            Self::Members(_) | Self::CacheNodes(_) | Self::Cache | Self::MetadefTypes => {
                *method == Method::GET
            }
            Self::Schema(name) => !matches!(name, "task" | "tasks"),
            Self::ImageTasks(_)
            | Self::Manifest(_)
            | Self::Chunks(_)
            | Self::Hold(_)
            | Self::HeldChunks(_)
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

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(Resource::File("a").supports(&Method::HEAD));
        for resource in [Resource::Images, Resource::Image("a"), Resource::InfoStores] {
            assert!(!resource.supports(&Method::HEAD));
        }
    }

    #[test]
    fn allow_is_a_list_of_whole_methods() {
        assert!(Resource::Image("a").supports(&Method::PATCH));
        for part in ["GE", "PATC", "ELETE"] {
            let part = Method::from_bytes(part.as_bytes()).unwrap();
            assert!(!Resource::Image("a").supports(&part));
        }
        assert_eq!(Resource::Images.allow(), "GET, POST");
    }
}
