//! The rules that a row of the route table (`routes.rs`) can state, and the matching of a path to its row.
//!
//! Paths are matched by hand after the version prefix is removed, because a generic router would not behave like
//! Glance. Glance decodes a path before routing it, returns its own method lists with a `405`, and accepts neither a
//! trailing slash nor an implicit HEAD.

use glimpse_base::ImageId;
use glimpse_config::Config;
use http::Method;

use crate::routes::find_route;

/// The number of segments in the longest path of the table.
const MAX_SEGMENTS: usize = 6;

/// A row of the route table.
pub(crate) struct Route {
    /// The segments of the path template, with parameters in braces.
    pub(crate) segments: &'static [&'static str],
    /// The route's name in logs and metrics. By default it is the path template.
    pub(crate) label: &'static str,
    /// The value of the `Allow` header.
    pub(crate) allow: &'static str,
    pub(crate) authentication: Authentication,
    pub(crate) flags: &'static [Flag],
    pub(crate) methods: &'static [MethodRules],
}

/// The rules for those methods of a route that have the same handler.
pub(crate) struct MethodRules {
    pub(crate) names: &'static [&'static str],
    pub(crate) body: BodyRule,
    pub(crate) effect: Option<Effect>,
}

/// How a route identifies its caller.
#[derive(Clone, Copy)]
pub(crate) enum Authentication {
    /// As `auth.mode` says.
    Token,
    /// By the continuation token of a running download, or else like `Token`.
    TokenOrContinuation,
    /// The handler checks its own credential, such as a ticket or a hold's token.
    ByHandler,
}

/// What a method does with a request body.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyRule {
    /// A body gives 400.
    Refused,
    /// The handler reads the body as JSON or ignores it.
    Allowed,
    /// The body is streamed. It is drained if authentication fails, so that a client that is still sending sees why.
    ImageData,
}

/// What a method changes, if that concerns the router.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Changes a record, which counts against the project's shares. Taking access away must not count.
    Change,
    /// Like `Change`, but may only take access away, so the handler must check `shares::deferred_refusal`.
    Update,
    /// Starts an upload or an import, which counts like several changes.
    Transfer,
    /// Changes the cache. With `everywhere=true`, the request is then relayed to all peers.
    CacheChange,
}

/// A property that only some routes have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flag {
    /// Exists only with `api.chunks`.
    ChunkApi,
    /// Exists only if `api.hold_ttl` is not zero.
    HoldApi,
    /// Exists only with `cache.legacy_api`, and is governed by that API's policy rule.
    LegacyCacheApi,
    /// A GET sends image data. Its chunks are logged, and an overloaded node delays it.
    Download,
    /// Offers ranges, resumable uploads, tickets and continuation tokens.
    ImageFile,
    /// A PUT stages image data.
    Stage,
    /// Even a GET creates the Keystone trusts that multi-tenant stores need.
    NeedsTrust,
    /// As in Glance, an unsupported method is treated like an unknown path instead of getting 405.
    HidesMethods,
    /// The role `image-host` applies to a GET or HEAD.
    HostsGet,
    /// The role `image-host` applies to a POST.
    HostsPost,
    /// `{id}` names a task, not an image.
    TaskId,
}

/// A path below `/v2/` and its row in the route table.
pub(crate) struct Resource<'p> {
    pub(crate) route: &'static Route,
    path: &'p str,
    segments: [&'p str; MAX_SEGMENTS],
}

impl<'p> Resource<'p> {
    /// Matches a decoded path, without its version prefix, to a resource.
    pub(crate) fn from_path(path: &'p str) -> Option<Self> {
        let mut segments = [""; MAX_SEGMENTS];
        let mut count = 0;
        for segment in path.split('/') {
            if segment.is_empty() {
                return None;
            }
            *segments.get_mut(count)? = segment;
            count += 1;
        }
        Some(Self {
            route: find_route(&segments[..count])?,
            path,
            segments,
        })
    }

    pub(crate) fn segments(&self) -> &[&'p str] {
        &self.segments[..self.route.segments.len()]
    }

    pub(crate) fn has_flag(&self, flag: Flag) -> bool {
        self.route.flags.contains(&flag)
    }

    /// Returns whether the role `image-host` applies to `method`.
    pub(crate) fn is_for_hosts(&self, method: &Method) -> bool {
        match *method {
            Method::GET | Method::HEAD => self.has_flag(Flag::HostsGet),
            Method::POST => self.has_flag(Flag::HostsPost),
            _ => false,
        }
    }

    /// Returns the value of `{id}`, or an empty string if the route has no such parameter.
    pub(crate) fn id_parameter(&self) -> &'p str {
        let index = self.route.segments.iter().position(|name| *name == "{id}");
        index.map_or("", |index| self.segments[index])
    }

    /// Returns the ID of the image that this resource belongs to, if any.
    pub(crate) fn image_id(&self) -> Option<ImageId> {
        let id = self.id_parameter().parse().ok();
        if self.has_flag(Flag::TaskId) {
            None
        } else {
            id
        }
    }

    pub(crate) fn schema_name(&self) -> Option<&'p str> {
        self.path.strip_prefix("schemas/")
    }

    /// Returns whether the configuration turns off the API that this resource belongs to.
    pub(crate) fn is_disabled(&self, config: &Config) -> bool {
        self.has_flag(Flag::LegacyCacheApi) && !config.cache.legacy_api
            || self.has_flag(Flag::ChunkApi) && !config.api.chunks
            || self.has_flag(Flag::HoldApi) && config.api.hold_ttl.is_zero()
    }

    /// Returns `None` if the resource does not support `method`.
    pub(crate) fn method_rules(&self, method: &Method) -> Option<&'static MethodRules> {
        let mut methods = self.route.methods.iter();
        methods.find(|rules| rules.names.contains(&method.as_str()))
    }

    /// Returns whether a request body gives 400. Of the schemas, Glance tolerates one only for those of tasks.
    pub(crate) fn refuses_body(&self, rules: &MethodRules) -> bool {
        rules.body == BodyRule::Refused && !matches!(self.schema_name(), Some("task" | "tasks"))
    }

    pub(crate) fn accepts_image_data(&self) -> bool {
        let mut methods = self.route.methods.iter();
        methods.any(|rules| rules.body == BodyRule::ImageData)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn supports_method(path: &str, method: &Method) -> bool {
        Resource::from_path(path)
            .unwrap()
            .method_rules(method)
            .is_some()
    }

    #[test]
    fn paths_match_their_routes() {
        for (path, label) in [
            ("images", "images"),
            ("images/a", "images/{id}"),
            ("images/a/file", "images/{id}/file"),
            ("images/a/tags/t x", "images/{id}/tags/{tag}"),
            ("images/a/members", "images/{id}/members"),
            ("images/a/members/m", "images/{id}/members/{member}"),
            (
                "images/a/actions/deactivate",
                "images/{id}/actions/deactivate",
            ),
            ("schemas/images", "schemas/{name}"),
            ("schemas/metadefs/tag", "schemas/{name}"),
            ("info/stores/detail", "info/stores/detail"),
            ("cache/clean", "cache/clean"),
            ("cache/x", "cache/{id}"),
            (
                "metadefs/namespaces/n/tags/t",
                "metadefs/namespaces/{namespace}/{part}/{name}",
            ),
        ] {
            let resource = Resource::from_path(path).unwrap();
            assert_eq!(resource.route.label, format!("/v2/{label}"));
            assert_eq!(resource.segments().join("/"), path);
        }
    }

    #[test]
    fn every_route_is_reachable() {
        for path in crate::routes::PATHS {
            let route = Resource::from_path(path).unwrap().route;
            assert_eq!(route.segments.join("/"), *path);
        }
    }

    #[test]
    fn task_path_yields_no_image_id() {
        let id = ImageId([7; 16]);
        for (prefix, expected) in [
            ("images", Some(id)),
            ("stores/s", Some(id)),
            ("tasks", None),
        ] {
            let path = format!("{prefix}/{id}");
            assert_eq!(Resource::from_path(&path).unwrap().image_id(), expected);
        }
    }

    #[test]
    fn malformed_paths_match_no_route() {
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
            assert!(Resource::from_path(path).is_none(), "{path}");
        }
    }

    #[test]
    fn head_is_not_implied_by_get() {
        assert!(supports_method("images/a/file", &Method::HEAD));
        for path in ["images", "images/a", "info/stores"] {
            assert!(!supports_method(path, &Method::HEAD));
        }
    }

    #[test]
    fn partial_method_names_do_not_match() {
        assert!(supports_method("images/a", &Method::PATCH));
        for part in ["GE", "PATC", "ELETE"] {
            let part = Method::from_bytes(part.as_bytes()).unwrap();
            assert!(!supports_method("images/a", &part));
        }
        assert_eq!(
            Resource::from_path("images").unwrap().route.allow,
            "GET, POST"
        );
    }
}
