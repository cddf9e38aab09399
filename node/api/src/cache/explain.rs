//! `GET /v2/cache/explain/{id}`. Given an image ID, it reports where each chunk currently is on each node. Given a
//! request ID, it reports where each chunk of that download came from and the reason for each cache miss.

use std::sync::Arc;

use glimpse_auth::Context;
use glimpse_base::ImageId;
use glimpse_cluster::wire::Relayed;
use glimpse_data::cached::chunk_runs;
use glimpse_protocol::reports::cache::{ChunkRun, ExplainResponse, Explanation};
use http::{Method, request::Parts};

use super::{
    check_cache_access, contents::micros_to_fractional_seconds, fan_out::PeerResponses,
    fill_path_template_id,
};
use crate::{ApiError, ApiResult, authorize, concurrency, state::ApiState};

pub(crate) async fn handle_cache_explain_request(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: &Parts,
) -> ApiResult {
    check_cache_access(app, context, "cache_list")?;
    let explained = match id.parse::<ImageId>() {
        Ok(_) => vec![explain_image_chunk_states(app, context, id).await?],
        Err(_) => explain_download_chunk_sources(app, context, id).await?,
    };
    let mut all = ExplainResponse { explained };
    let path = fill_path_template_id("/v2/cache/explain/{id}", id);
    let peers = PeerResponses::relay_if_requested(app, request, &Method::GET, &path).await;
    for body in &peers.bodies {
        if let Ok(other) = serde_json::from_slice::<ExplainResponse>(body) {
            all.explained.extend(other.explained);
        }
    }
    if all.explained.is_empty() && request.extensions.get::<Relayed>().is_none() {
        let limit = app.config.cache.max_download_traces;
        return Err(ApiError::not_found(format!(
            "No download trace exists for request ID {id}. The request was rejected or returned \
             no image data (see the access log), was never received, is still running, or is \
             older than the last {limit} downloads of its node (cache.max_download_traces).{}",
            peers.missed_nodes_message()
        )));
    }
    peers.json_response(app, &all)
}

/// Reports the recent downloads with this request ID, for images that the caller can see.
async fn explain_download_chunk_sources(
    app: &Arc<ApiState>,
    context: &Context,
    request: &str,
) -> ApiResult<Vec<Explanation>> {
    let view = app.registry.read().await?;
    let visible = app
        .data
        .downloads
        .recents
        .of(request)
        .into_iter()
        .filter(|recent| {
            authorize::find_visible_image(&view, context, &recent.image.to_string()).is_ok()
        });
    let explanations = visible.map(|recent| Explanation {
        node: app.config.node.name.clone(),
        image_id: recent.image.to_string(),
        ended_at: Some(micros_to_fractional_seconds(recent.at.0)),
        held: Some(recent.chunks.hit_count()),
        missed: recent.chunks.worst_outcome().map(|(_, missed)| missed),
        error: recent.chunks.failure(),
        chunks: Vec::from_iter(recent.chunks.runs().into_iter().map(|run| ChunkRun {
            first: run.first,
            count: run.count,
            state: run.way.to_owned(),
            from: run.from,
        })),
    });
    Ok(explanations.collect())
}

/// Reports where each chunk of an image is on this node.
async fn explain_image_chunk_states(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
) -> ApiResult<Explanation> {
    let image = authorize::find_current_visible_image(app, context, id).await?;
    let app = Arc::clone(app);
    concurrency::run_blocking(move || {
        let runs = chunk_runs(&app, &image, false);
        let unknown = if image.locations.is_empty() {
            "the image has no data"
        } else {
            "this node has no manifest for the image, because the image has not been read in \
                 full yet"
        };
        Explanation {
            node: app.config.node.name.clone(),
            image_id: image.id.to_string(),
            error: runs.is_none().then(|| unknown.to_owned()),
            chunks: runs.unwrap_or_default(),
            ..Explanation::default()
        }
    })
    .await
}
