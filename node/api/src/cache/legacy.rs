//! Handlers for Glance's legacy cache API, `/v2/cached_images` and `/v2/queued_images`. The router checks
//! the policy rule [`RULE`] before it calls any of them.

use std::sync::Arc;

use axum::response::Response;
use glimpse_auth::Context;
use glimpse_protocol::reports::cache::CacheContents;
use http::request::Parts;
use serde_json::json;

use super::{
    clear_chunk_cache, contents, enqueue_prefetch, evict_images, fan_out::PeerResponses,
    require_active_image, save_cache_state,
};
use crate::{ApiResult, authorize, responses, state::ApiState};

/// The policy rule for every request to the legacy API.
pub(crate) const RULE: &str = "manage_image_cache";

/// `GET /v2/cached_images`
pub(crate) async fn list_cached_images(app: &Arc<ApiState>, request: &Parts) -> ApiResult {
    let (contents, peers) = collect_cached_images(app, request).await?;
    peers.json_response(app, &json!({ "cached_images": contents.cached_images }))
}

/// `DELETE /v2/cached_images`
pub(crate) async fn clear_cached_images(app: &Arc<ApiState>, request: &Parts) -> ApiResult {
    let (contents, _) = collect_cached_images(app, request).await?;
    clear_chunk_cache(app).await?;
    save_cache_state(app).await?;
    Ok(deleted_count_response(contents.cached_images.len()))
}

/// `DELETE /v2/cached_images/{id}`
pub(crate) async fn evict_image_keeping_queued(app: &Arc<ApiState>, id: &str) -> ApiResult {
    // Deleting an image that is not cached succeeds, so an ID that does not parse is not an error either.
    if let Ok(id) = id.parse() {
        let was_queued = app.data.cached.queue().contains(&id);
        evict_images(app, vec![id]).await?;
        if was_queued {
            app.data.cached.enqueue(id);
            save_cache_state(app).await?;
        }
    }
    Ok(responses::json("null"))
}

/// `GET /v2/queued_images`
pub(crate) async fn list_queued_images(app: &Arc<ApiState>, request: &Parts) -> ApiResult {
    let (contents, peers) = collect_prefetch_queues(app, request).await;
    peers.json_response(app, &json!({ "queued_images": contents.queued_images }))
}

/// `DELETE /v2/queued_images`
pub(crate) async fn clear_prefetch_queue(app: &Arc<ApiState>, request: &Parts) -> ApiResult {
    let (contents, _) = collect_prefetch_queues(app, request).await;
    app.data.cached.clear_queue();
    save_cache_state(app).await?;
    Ok(deleted_count_response(contents.queued_images.len()))
}

/// `PUT /v2/queued_images/{id}`
pub(crate) async fn handle_legacy_prefetch_request(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
) -> ApiResult {
    let image = authorize::find_current_visible_image(app, context, id).await?;
    require_active_image(&image)?;
    enqueue_prefetch(app, &image).await?;
    Ok(responses::json("null"))
}

/// `DELETE /v2/queued_images/{id}`
pub(crate) async fn remove_from_prefetch_queue(app: &Arc<ApiState>, id: &str) -> ApiResult {
    if let Ok(id) = id.parse() {
        app.data.cached.dequeue(id);
        save_cache_state(app).await?;
    }
    Ok(responses::json("null"))
}

async fn collect_cached_images(
    app: &Arc<ApiState>,
    request: &Parts,
) -> ApiResult<(CacheContents, PeerResponses)> {
    let own = contents::list_local_cache_contents(app).await?;
    Ok(contents::merge_peer_cache_contents(own, app, request, "/v2/cached_images").await)
}

async fn collect_prefetch_queues(
    app: &ApiState,
    request: &Parts,
) -> (CacheContents, PeerResponses) {
    let own = contents::list_local_prefetch_queue(app);
    contents::merge_peer_cache_contents(own, app, request, "/v2/queued_images").await
}

fn deleted_count_response(count: usize) -> Response {
    responses::json(json!({ "num_deleted": count }).to_string())
}
