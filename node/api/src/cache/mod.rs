//! The cache API: `/v2/cache` and the legacy `/v2/cached_images` and `/v2/queued_images`. It lists, queues, pins and
//! evicts images in this node's cache, or in every node's cache (see `fan_out`).
//!
//! The cache stores chunks, which images may share. An image is listed as cached when all its chunks are cached, or
//! when all its data was verified on one of the node's disks. Partly cached images and failed fetches are listed
//! separately, and only with `detail=true`, because the `glance` command treats every unknown list as queued images.

mod contents;
pub(crate) mod explain;
mod fan_out;
pub(crate) mod legacy;

use std::sync::Arc;

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use glimpse_auth::{Context, policy::image::check_project};
use glimpse_base::ImageId;
use glimpse_cache::Keep;
use glimpse_data::{cached, stores::locations::Locations};
use glimpse_model::{image::Image, status::Status};
use http::{HeaderMap, HeaderValue, Method, StatusCode, request::Parts};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use self::fan_out::PeerResponses;
use crate::{
    ApiError, ApiResult, authorize, concurrency, resource::Resource, responses, state::ApiState,
};

/// The path that this node requests from each peer to list the cached images of the whole cluster.
const LIST_PATH: &str = "/v2/cache?detail=true";

/// The request header that selects what `DELETE /v2/cache` clears: the cache, the queue or both.
const CLEAR_TARGET_HEADER: &str = "x-image-cache-clear-target";

/// Relays a request that changes the cache to the peers, if it asks for that. `changed` is this node's result.
pub(crate) async fn relay_cache_change(
    app: &ApiState,
    resource: &Resource<'_>,
    request: &Parts,
    changed: ApiResult,
) -> ApiResult {
    // Relay a DELETE despite a local 404: a peer may still track a deleted image that this node never cached.
    let may_be_gone = |error: &ApiError| {
        error.status == StatusCode::NOT_FOUND && request.method == Method::DELETE
    };
    // Relay the request even if this node has no room to queue or pin the image, because a peer may have room.
    let is_full = |error: &ApiError| {
        matches!(
            error.status,
            StatusCode::CONFLICT | StatusCode::SERVICE_UNAVAILABLE
        )
    };
    let refused = |error: &ApiError| !may_be_gone(error) && !is_full(error);
    if changed.as_ref().is_err_and(refused) {
        return changed;
    }
    let path = fill_path_template_id(resource.route.label, resource.id_parameter());
    let mut peers = PeerResponses::relay_if_requested(app, request, &request.method, &path).await;
    match changed {
        Err(error) if !peers.bodies.is_empty() => {
            if is_full(&error) {
                peers.record_missed_node(&app.config.node.name, &error.message);
            }
            Ok(peers.with_missed_nodes_header(responses::no_content()))
        }
        changed => changed.map(|response| peers.with_missed_nodes_header(response)),
    }
}

fn fill_path_template_id(template: &str, id: &str) -> String {
    let id = utf8_percent_encode(id, NON_ALPHANUMERIC).to_string();
    template.replace("{id}", &id)
}

/// `GET /v2/cache`. With `detail=true`, the response includes lists that Glance does not have.
pub(crate) async fn list_cache_contents(
    app: &Arc<ApiState>,
    context: &Context,
    request: &Parts,
) -> ApiResult {
    check_cache_access(app, context, "cache_list")?;
    let own = contents::list_local_cache_contents(app).await?;
    let (contents, peers) = contents::merge_peer_cache_contents(own, app, request, LIST_PATH).await;
    let query = request.uri.query().unwrap_or_default();
    if query.split('&').any(|pair| pair == "detail=true") {
        return peers.json_response(app, &contents);
    }
    let glance_lists = json!({
        "cached_images": contents.cached_images,
        "queued_images": contents.queued_images,
    });
    peers.json_response(app, &glance_lists)
}

/// `DELETE /v2/cache`
pub(crate) async fn clear_cache_or_queue(
    app: &Arc<ApiState>,
    context: &Context,
    headers: &HeaderMap,
) -> ApiResult {
    check_cache_access(app, context, "cache_delete")?;
    let target = headers.get(CLEAR_TARGET_HEADER).map(HeaderValue::as_bytes);
    let target = target.unwrap_or_default().to_ascii_lowercase();
    let (pool, queue) = match target.as_slice() {
        b"" => (true, true),
        b"cache" => (true, false),
        b"queue" => (false, true),
        _ => {
            return Err(ApiError::bad_request(format!(
                "If provided '{CLEAR_TARGET_HEADER}' must be 'cache', 'queue' or empty string."
            )));
        }
    };
    if queue {
        app.data.cached.clear_queue();
    }
    if pool {
        clear_chunk_cache(app).await?;
    }
    save_cache_state(app).await?;
    Ok(responses::no_content())
}

/// `PUT /v2/cache/{id}`
pub(crate) async fn queue_image_for_caching(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
) -> ApiResult {
    let image = find_cacheable_image(app, context, id).await?;
    enqueue_prefetch(app, &image).await?;
    Ok(StatusCode::ACCEPTED.into_response())
}

/// `DELETE /v2/cache/{id}`
pub(crate) async fn evict_image(app: &Arc<ApiState>, context: &Context, id: &str) -> ApiResult {
    let id = resolve_evictable_image_id(app, context, id).await?;
    evict_images(app, vec![id]).await?;
    Ok(responses::no_content())
}

/// `PUT /v2/cache/pins/{id}`: queues the image for fetching and protects it from eviction.
pub(crate) async fn pin_image(app: &Arc<ApiState>, context: &Context, id: &str) -> ApiResult {
    let image = find_cacheable_image(app, context, id).await?;
    if Locations::of(&image, &app.stores, &[]).keep() == Keep::Memory {
        return Err(ApiError::conflict(
            "The image cannot be pinned, because its store is excluded from the disk cache.",
        ));
    }
    if !app.data.cached.pin(image.id, true) {
        return Err(ApiError::unavailable(
            "Too many images are pinned. Unpin an image first.",
        ));
    }
    apply_pins(app).await?;
    if !app.data.cached.pins().contains(&image.id) {
        let max_bytes = app.config.cache.max_pinned_bytes();
        return Err(ApiError::conflict(format!(
            "Pinned images would take more than {max_bytes} bytes of the cache. Unpin an image, \
             or raise cache.pinned_size (capped at three quarters of cache.size)."
        )));
    }
    enqueue_prefetch(app, &image).await?;
    Ok(StatusCode::ACCEPTED.into_response())
}

/// `DELETE /v2/cache/pins/{id}`: makes the image evictable again.
pub(crate) async fn unpin_image(app: &Arc<ApiState>, context: &Context, id: &str) -> ApiResult {
    let id = resolve_evictable_image_id(app, context, id).await?;
    app.data.cached.pin(id, false);
    apply_pins(app).await?;
    save_cache_state(app).await?;
    Ok(responses::no_content())
}

/// `GET /v2/cache/nodes/{id}`: lists the URLs of the nodes that have the image fully cached.
pub(crate) async fn list_caching_nodes(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: &Parts,
) -> ApiResult {
    check_cache_access(app, context, "list_cached_nodes")?;
    let image = authorize::find_current_visible_image(app, context, id).await?;
    let image = image.id.to_string();
    let own = contents::list_local_cache_contents(app)
        .await?
        .cached_images;
    let mut nodes: Vec<String> = Vec::new();
    if own.iter().any(|entry| entry.image_id == image) {
        nodes.push(app.node_base_url(&request.headers));
    }
    let path = fill_path_template_id("/v2/cache/nodes/{id}", &image);
    let peers = PeerResponses::relay_to_all_peers(app, request, &Method::GET, &path).await;
    for response in &peers.bodies {
        nodes.extend(serde_json::from_slice::<Vec<String>>(response).unwrap_or_default());
    }
    peers.json_response(app, &nodes)
}

/// `POST /v2/cache/clean`: drops the cache's records of deleted images. Incomplete or corrupt data needs no cleanup,
/// because chunks are independent and each is verified before it is served.
pub(crate) async fn evict_deleted_images(app: &Arc<ApiState>, context: &Context) -> ApiResult {
    check_cache_access(app, context, "cache_clean")?;
    let known = app.data.cached.known();
    let view = app.registry.read().await?;
    let gone = cached::unreadable_images(&view, known)?;
    evict_images(app, gone).await?;
    Ok(Response::new(Body::empty()))
}

/// `POST /v2/cache/prune`: does nothing. Pruning would shrink the cache to `cache.size`, but that is a hard limit that
/// the cache never exceeds.
pub(crate) fn report_nothing_pruned(app: &ApiState, context: &Context) -> ApiResult {
    check_cache_access(app, context, "cache_prune")?;
    Ok(responses::json(
        "{\"total_files_pruned\":0,\"total_bytes_pruned\":0}",
    ))
}

/// Fails with 403 if the policy denies `rule`, or otherwise with 404 if the cache API is disabled.
fn check_cache_access(app: &ApiState, context: &Context, rule: &str) -> ApiResult<()> {
    check_project(&app.policy, rule, context)?;
    check_cache_api_enabled(app, context, rule)
}

/// Fails if the cache API is disabled: with 404 if the policy rule `rule` allows the caller, and otherwise with 403.
fn check_cache_api_enabled(app: &ApiState, context: &Context, rule: &str) -> ApiResult<()> {
    if app.config.cache.api {
        return Ok(());
    }
    check_project(&app.policy, rule, context)?;
    Err(ApiError::not_found(
        "Caching via API is not supported at this site. To use it, set cache.api = true and restart the nodes.",
    ))
}

/// Looks up an active image that the caller is allowed to cache.
async fn find_cacheable_image(
    app: &ApiState,
    context: &Context,
    id: &str,
) -> ApiResult<Arc<Image>> {
    check_cache_api_enabled(app, context, "cache_image")?;
    let image = authorize::find_allowed_image(app, context, id, "cache_image").await?;
    require_active_image(&image)?;
    Ok(image)
}

fn require_active_image(image: &Image) -> ApiResult<()> {
    if image.status == Status::Active {
        return Ok(());
    }
    Err(ApiError::bad_request(
        "Only images with status active can be targeted for queueing",
    ))
}

/// Resolves the ID of an image that the caller may evict. The image must exist or still be tracked by the cache.
async fn resolve_evictable_image_id(
    app: &ApiState,
    context: &Context,
    id: &str,
) -> ApiResult<ImageId> {
    check_cache_api_enabled(app, context, "cache_delete")?;
    let view = app.registry.read().await?;
    let found = authorize::find_visible_image(&view, context, id);
    match &found {
        Ok(image) => authorize::enforce_image_policy(app, "cache_delete", context, image)?,
        // The cache may still track a deleted image. Reveal that only to callers who may manage the cache.
        Err(_) => check_project(&app.policy, "cache_delete", context)?,
    }
    let tracked = id.parse().ok().filter(|id| app.data.cached.knows(*id));
    found
        .map(|image| image.id)
        .or_else(|error| tracked.ok_or(error))
}

async fn enqueue_prefetch(app: &Arc<ApiState>, image: &Image) -> ApiResult<()> {
    if !app.data.cached.enqueue(image.id) {
        return Err(ApiError::busy("cache prefetches"));
    }
    save_cache_state(app).await
}

/// Runs `scan` on a blocking thread, with a permit to scan the whole cache.
async fn run_cache_scan_with_permit<T: Send + 'static>(
    app: &Arc<ApiState>,
    scan: impl FnOnce(&ApiState) -> T + Send + 'static,
) -> ApiResult<T> {
    let acquire = Arc::clone(&app.data.cached.survey_limiter).acquire_owned();
    let permit = concurrency::acquire_with_timeout(app, acquire).await?;
    let app = Arc::clone(app);
    concurrency::run_blocking(move || {
        // The scan continues if the client disconnects, so it must own the permit.
        let _permit = permit;
        scan(&app)
    })
    .await
}

async fn evict_images(app: &Arc<ApiState>, images: Vec<ImageId>) -> ApiResult<()> {
    drop(app.registry.read().await?);
    run_cache_scan_with_permit(app, move |app| cached::evict_images(app, &images)).await??;
    apply_pins(app).await?;
    save_cache_state(app).await
}

async fn clear_chunk_cache(app: &Arc<ApiState>) -> ApiResult<()> {
    app.data.cached.clear();
    apply_pins(app).await?;
    let state = Arc::clone(app);
    let bytes = concurrency::run_blocking(move || state.cache.clear()).await?;
    tracing::info!(bytes, "the cache was cleared");
    Ok(())
}

async fn apply_pins(app: &Arc<ApiState>) -> ApiResult<()> {
    let known = app.data.cached.pins();
    let view = app.registry.read().await?;
    let app = Arc::clone(app);
    Ok(concurrency::run_blocking(move || cached::apply_pins(&app, &view, &known)).await??)
}

/// Saves the list of cached, queued and pinned images to disk. A handler that changes it must do so before responding.
async fn save_cache_state(app: &Arc<ApiState>) -> ApiResult<()> {
    let app = Arc::clone(app);
    let saved = concurrency::run_blocking(move || app.data.cached.save()).await?;
    saved.map_err(|cause| {
        tracing::warn!(cause, "cannot save the list of cached images");
        ApiError::unavailable(
            "The change could not be written to disk. See the node's log for the cause.",
        )
    })
}
