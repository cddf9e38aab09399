//! The route table: one row for each path below `/v2/`, with everything that the router knows about it.
//!
//! ```text
//! path: Authentication [Flag, ...] as LABEL {
//!     METHOD: BodyRule [Effect] => the handler's future,
//! }
//! ```
//!
//! Flags, label and effect are optional; `resource.rs` defines the values. A `{name}` in the path is a variable in the
//! row's handlers. The first matching row wins, and `Allow` lists the methods in the row's order.

use std::{future::ready, sync::Arc};

use axum::body::Body;
use glimpse_auth::Context;
use glimpse_model::metadef::Kind;
use http::{Method, Request, request::Parts};

use crate::{
    ApiError, ApiResult,
    cache::{self, explain, legacy},
    discovery::info,
    images::{self, actions, deleted, import, locations, members, tags},
    metadefs::{self, definitions::Definitions, namespaces},
    resource::{Authentication, BodyRule, Effect, Flag, MethodRules, Resource, Route},
    state::ApiState,
    tasks,
    transfer::{
        chunks,
        image_data::{self, UploadTarget},
        issued_urls, resumable,
    },
};

/// Expands a path segment to its `text` in a template, or to a pattern that `matches` it or also `binds` its parameter.
macro_rules! segment {
    (text {$name:ident}) => {
        concat!("{", stringify!($name), "}")
    };
    (matches {$name:ident}) => {
        _
    };
    (binds {$name:ident}) => {
        $name
    };
    ($mode:ident $word:ident) => {
        stringify!($word)
    };
}

/// Generates `PATHS`, `find_route` and `call_handler`. The first line names the variables that handlers can use.
/// `[value, default][0]` gives an optional column its default.
macro_rules! routes {
    (
        |$app:ident, $caller:ident, $request:ident, $query:ident, $headers:ident|
        $($first:ident $(/ $segment:tt)*: $authentication:ident $([$($route_flag:ident),+])? $(as $label:ident)? {
            $($($method:ident)|+: $body:ident $([$effect:ident])? => $handler:expr),+ $(,)?
        })+
    ) => {
        /// All path templates below `/v2/`, with parameters in braces.
        pub(crate) const PATHS: &[&str] = &[$(concat!(stringify!($first) $(, "/", segment!(text $segment))*)),+];

        /// Returns the row for the segments of a path.
        pub(crate) fn find_route(segments: &[&str]) -> Option<&'static Route> {
            match *segments {
                $([stringify!($first) $(, segment!(matches $segment))*] => Some(&const { Route {
                    segments: &[stringify!($first) $(, segment!(text $segment))*],
                    label: [$($label,)? concat!("/v2/", stringify!($first) $(, "/", segment!(text $segment))*)][0],
                    allow: concat!($($(", ", stringify!($method),)+)+).split_at(2).1,
                    authentication: Authentication::$authentication,
                    flags: &[$($(Flag::$route_flag),+)?],
                    methods: &[$(MethodRules {
                        names: &[$(stringify!($method)),+],
                        body: BodyRule::$body,
                        effect: [$(Some(Effect::$effect),)? None][0],
                    }),+],
                }}),)+
                _ => None,
            }
        }

        /// Runs the request's handler. Its future is boxed, because the largest one would otherwise determine the size
        /// of this future, which is moved several times for every request.
        pub(crate) async fn call_handler(
            $app: &Arc<ApiState>,
            $caller: &Arc<Context>,
            resource: &Resource<'_>,
            $request: Request<Body>,
        ) -> ApiResult {
            let $query = $request.uri().query().unwrap_or_default();
            let $headers = $request.headers();
            let method = $request.method().clone();
            match *resource.segments() {
                $([stringify!($first) $(, segment!(binds $segment))*] => match method {
                    $($(Method::$method)|+ => Box::pin($handler).await,)+
                    _ => Err(ApiError::method_not_allowed(resource.route.allow)),
                },)+
                _ => Err(ApiError::not_found("")),
            }
        }
    };
}

// The labels that several rows share in logs and metrics.
const SCHEMA: &str = "/v2/schemas/{name}";
const DEFINITIONS: &str = "/v2/metadefs/namespaces/{namespace}/{part}";
const DEFINITION: &str = "/v2/metadefs/namespaces/{namespace}/{part}/{name}";

routes! {
    |app, caller, request, query, headers|

    images: Token [HostsGet] {
        GET: Allowed => images::list_images(app, Arc::clone(caller), query, headers),
        POST: Allowed [Change] => images::handle_create_image(app, caller, request),
    }
    images/{id}: Token [HostsGet] {
        GET: Refused => images::show_image(app, caller, id, headers),
        PATCH: Allowed [Update] => images::update_image(app, caller, id, request),
        DELETE: Refused => images::delete_image(app, caller, id, headers),
    }
    images/{id}/file: Token [ImageFile, Download, NeedsTrust, HostsGet] {
        GET | HEAD: Refused => image_data::download(app, caller, id, request),
        PUT: ImageData [Transfer] => image_data::dispatch_plain_or_resumable_upload(app, caller, id, request),
    }
    images/{id}/uploads/{upload}: Token {
        GET | HEAD: Refused => resumable::handle_resumable_request(app, caller, id, upload, request),
        PATCH: ImageData => resumable::handle_resumable_request(app, caller, id, upload, request),
        DELETE: Refused => resumable::handle_resumable_request(app, caller, id, upload, request),
    }
    images/{id}/glimpse/v1/manifest: Token [ChunkApi, NeedsTrust, HostsGet] {
        GET: Refused => chunks::serve_image_manifest(app, caller, id, query),
    }
    images/{id}/glimpse/v1/delta: Token [ChunkApi] {
        PUT: ImageData [Transfer] => chunks::receive_delta_upload(app, caller, id, request),
    }
    images/{id}/glimpse/v1/chunks: TokenOrContinuation [ChunkApi, Download, NeedsTrust, HostsGet] {
        GET: Refused => chunks::serve_chunk_batch(app, caller, id, &into_request_head(request)),
    }
    images/{id}/glimpse/v1/bootset: Token [ChunkApi, HostsGet, HostsPost] {
        GET: Refused => chunks::boot_sets::show_boot_set(app, caller, id, query),
        POST: Allowed => chunks::boot_sets::record_boot(app, caller, id, request),
    }
    images/{id}/glimpse/v1/qcow2: Token [ChunkApi, NeedsTrust, HostsGet] {
        GET: Refused => chunks::qcow2::show_qcow2_check(app, caller, id, query),
    }
    images/{id}/glimpse/v1/hold: Token [ChunkApi, HoldApi, HostsPost] {
        POST: Refused => chunks::holds::grant_image_hold(app, caller, id, &into_request_head(request)),
    }
    images/{id}/glimpse/v1/hold/lease: ByHandler [ChunkApi, HoldApi] {
        PUT: Refused => chunks::holds::renew_hold(app, id, &into_request_head(request)),
        DELETE: Refused => chunks::holds::release_hold(app, id, &into_request_head(request)),
    }
    images/{id}/glimpse/v1/hold/chunks: ByHandler [ChunkApi, HoldApi, Download] {
        GET: Refused => chunks::holds::serve_chunks_by_hold_token(app, id, &into_request_head(request)),
    }
    glimpse/v1/events: ByHandler [ChunkApi] { POST: Allowed => chunks::events(app, request) }
    glimpse/v1/changes: Token [ChunkApi, HostsGet] {
        GET: Refused => chunks::changes::follow_changes(app, caller, query),
    }
    glimpse/v1/peers: Token [ChunkApi, HostsGet] {
        GET: Refused => ready(chunks::groups::show_group(app, caller, headers)),
    }
    images/{id}/stage: Token [Stage] {
        PUT: ImageData [Transfer] => image_data::receive_upload(app, caller, id, request, UploadTarget::Staging),
    }
    images/{id}/import: Token { POST: Allowed [Transfer] => import::start_import(app, caller, id, request) }
    images/{id}/tasks: Token { GET: Refused => tasks::list_image_tasks(app, caller, id) }
    images/{id}/locations: Token {
        GET: Allowed => locations::list_locations(app, caller, id),
        POST: Allowed [Transfer] => locations::start_add_location_task(app, caller, id, request),
    }
    images/{id}/actions/deactivate: Token {
        POST: Refused => actions::deactivate_or_reactivate_image(app, caller, id, headers, false),
    }
    images/{id}/actions/reactivate: Token {
        POST: Refused [Change] => actions::deactivate_or_reactivate_image(app, caller, id, headers, true),
    }
    images/{id}/actions/restore: Token { POST: Refused => actions::restore_image(app, caller, id, headers) }
    deleted_images: Token { GET: Refused => deleted::list_restorable_deleted_images(app, caller, query) }
    images/{id}/tags/{tag}: Token {
        PUT: Refused [Change] => tags::add_tag(app, caller, id, tag, headers),
        DELETE: Refused [Change] => tags::remove_tag(app, caller, id, tag, headers),
    }
    images/{id}/members: Token {
        GET: Refused => members::list_image_members(app, caller, id),
        POST: Allowed [Change] => members::add_member(app, caller, id, request),
    }
    images/{id}/members/{member}: Token {
        GET: Refused => members::show_image_member(app, caller, id, member),
        PUT: Allowed [Change] => members::set_image_member_status(app, caller, id, member, request),
        DELETE: Refused => members::delete_image_member(app, caller, id, member, headers),
    }
    stores/{store}/{id}: Token { DELETE: Refused => locations::remove_image_copy_from_store(app, caller, store, id, headers) }
    stores/{store}/{id}/tempurl: Token { GET: Refused => issued_urls::issue_temp_url(app, caller, store, id, headers) }

    schemas/metadefs/{name}: Token as SCHEMA { GET: Refused => ready(app.schemas.show(&format!("metadefs/{name}"))) }
    schemas/{name}: Token { GET: Refused => ready(app.schemas.show(name)) }
    info/import: Token { GET: Refused => ready(Ok(info::list_import_methods(app))) }
    info/import/detail: Token { GET: Refused => ready(info::show_import_details(app, caller)) }
    info/stores: Token { GET: Refused => ready(Ok(info::list_stores(app))) }
    info/stores/detail: Token { GET: Refused => ready(info::list_store_details(app, caller)) }
    info/usage: Token [HidesMethods] { GET: Allowed => info::show_project_quota_usage(app, caller) }

    tasks: Token {
        GET: Allowed => tasks::list_tasks(app, caller, query),
        POST: Allowed [Transfer] => tasks::create_task(app, caller, request),
    }
    tasks/{id}: Token [TaskId] {
        GET: Allowed => tasks::show_task(app, caller, id),
        DELETE: Allowed => ready(tasks::reject_task_deletion(app, caller)),
    }
    tasks/{id}/actions/cancel: Token [TaskId] { POST: Refused => tasks::cancel_task(app, caller, id) }

    cache: Token {
        GET: Refused => cache::list_cache_contents(app, caller, &into_request_head(request)),
        DELETE: Allowed [CacheChange] => cache::clear_cache_or_queue(app, caller, headers),
    }
    cache/clean: Token { POST: Allowed [CacheChange] => cache::evict_deleted_images(app, caller) }
    cache/prune: Token { POST: Allowed [CacheChange] => ready(cache::report_nothing_pruned(app, caller)) }
    cache/{id}: Token {
        PUT: Allowed [CacheChange] => cache::queue_image_for_caching(app, caller, id),
        DELETE: Allowed [CacheChange] => cache::evict_image(app, caller, id),
    }
    cache/nodes/{id}: Token { GET: Refused => cache::list_caching_nodes(app, caller, id, &into_request_head(request)) }
    cache/pins/{id}: Token {
        PUT: Refused [CacheChange] => cache::pin_image(app, caller, id),
        DELETE: Refused [CacheChange] => cache::unpin_image(app, caller, id),
    }
    cache/explain/{id}: Token { GET: Refused => explain::handle_cache_explain_request(app, caller, id, &into_request_head(request)) }
    cached_images: Token [LegacyCacheApi] {
        GET: Allowed => legacy::list_cached_images(app, &into_request_head(request)),
        DELETE: Allowed [CacheChange] => legacy::clear_cached_images(app, &into_request_head(request)),
    }
    cached_images/{id}: Token [LegacyCacheApi] { DELETE: Allowed [CacheChange] => legacy::evict_image_keeping_queued(app, id) }
    queued_images: Token [LegacyCacheApi] {
        GET: Allowed => legacy::list_queued_images(app, &into_request_head(request)),
        DELETE: Allowed [CacheChange] => legacy::clear_prefetch_queue(app, &into_request_head(request)),
    }
    queued_images/{id}: Token [LegacyCacheApi] {
        PUT: Allowed [CacheChange] => legacy::handle_legacy_prefetch_request(app, caller, id),
        DELETE: Allowed [CacheChange] => legacy::remove_from_prefetch_queue(app, id),
    }

    metadefs/namespaces: Token {
        GET: Allowed => namespaces::list_namespaces(app, caller, query),
        POST: Allowed [Change] => namespaces::create_namespace(app, caller, request),
    }
    metadefs/resource_types: Token { GET: Refused => metadefs::list_resource_types(app, caller) }
    metadefs/namespaces/{namespace}: Token {
        GET: Refused => namespaces::show_namespace(app, caller, namespace, query, headers),
        PUT: Allowed [Change] => namespaces::update_namespace(app, caller, namespace, request),
        DELETE: Refused [Change] => namespaces::delete_namespace(app, caller, namespace, headers),
    }
    metadefs/namespaces/{namespace}/resource_types: Token as DEFINITIONS {
        GET: Refused => Definitions::new(app, caller, namespace, Kind::ResourceType).list_definitions(query),
        POST: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::ResourceType).add_definition(request),
    }
    metadefs/namespaces/{namespace}/properties: Token as DEFINITIONS {
        GET: Refused => Definitions::new(app, caller, namespace, Kind::Property).list_definitions(query),
        POST: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::Property).add_definition(request),
        DELETE: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::Property).clear_definitions(),
    }
    metadefs/namespaces/{namespace}/objects: Token as DEFINITIONS {
        GET: Refused => Definitions::new(app, caller, namespace, Kind::Object).list_definitions(query),
        POST: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::Object).add_definition(request),
        DELETE: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::Object).clear_definitions(),
    }
    metadefs/namespaces/{namespace}/tags: Token as DEFINITIONS {
        GET: Refused => Definitions::new(app, caller, namespace, Kind::Tag).list_definitions(query),
        POST: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::Tag).replace_or_append_tags(request),
        DELETE: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::Tag).clear_definitions(),
    }
    metadefs/namespaces/{namespace}/resource_types/{name}: Token as DEFINITION {
        DELETE: Refused [Change] => Definitions::new(app, caller, namespace, Kind::ResourceType).remove(name, headers),
    }
    metadefs/namespaces/{namespace}/properties/{name}: Token as DEFINITION {
        GET: Allowed => Definitions::new(app, caller, namespace, Kind::Property).show(name, query, headers),
        PUT: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::Property).update(name, request),
        DELETE: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::Property).remove(name, headers),
    }
    metadefs/namespaces/{namespace}/objects/{name}: Token as DEFINITION {
        GET: Refused => Definitions::new(app, caller, namespace, Kind::Object).show(name, query, headers),
        PUT: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::Object).update(name, request),
        DELETE: Refused [Change] => Definitions::new(app, caller, namespace, Kind::Object).remove(name, headers),
    }
    metadefs/namespaces/{namespace}/tags/{name}: Token as DEFINITION {
        GET: Refused => Definitions::new(app, caller, namespace, Kind::Tag).show(name, query, headers),
        POST: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::Tag).add_tag(name),
        PUT: Allowed [Change] => Definitions::new(app, caller, namespace, Kind::Tag).update(name, request),
        DELETE: Refused [Change] => Definitions::new(app, caller, namespace, Kind::Tag).remove(name, headers),
    }
}

fn into_request_head(request: Request<Body>) -> Parts {
    request.into_parts().0
}
