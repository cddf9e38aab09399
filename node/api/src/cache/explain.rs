//! `GET /v2/cache/explain/{id}`. Given an image ID, it reports where each chunk currently is on each node. Given a
//! request ID, it reports where each chunk of that download came from and the reason for each cache miss.
//! Admins also learn why the downloads took their time, and who deleted an image.

use std::sync::Arc;

use glimpse_auth::Context;
use glimpse_base::ImageId;
use glimpse_cluster::wire::Relayed;
use glimpse_data::{cached::chunk_runs, records::deletions};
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
    let mut all = match id.parse::<ImageId>() {
        Ok(image) => explain_image(app, context, image).await?,
        Err(_) => explain_download_chunk_sources(app, context, id).await?,
    };

    let path = fill_path_template_id("/v2/cache/explain/{id}", id);
    let peers = PeerResponses::relay_if_requested(app, request, &Method::GET, &path).await;
    for body in &peers.bodies {
        if let Ok(other) = serde_json::from_slice::<ExplainResponse>(body) {
            all.explained.extend(other.explained);
            all.downloads.extend(other.downloads);
        }
    }
    all.downloads
        .sort_by(|a, b| b.ended_at.total_cmp(&a.ended_at));

    if all.explained.is_empty()
        && all.deletion.is_none()
        && request.extensions.get::<Relayed>().is_none()
    {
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

/// Reports what this node knows about an image.
async fn explain_image(
    app: &Arc<ApiState>,
    context: &Context,
    id: ImageId,
) -> ApiResult<ExplainResponse> {
    let mut report = ExplainResponse::default();
    // A policy may open `cache_list` to tenants, who must not learn what other projects have done.
    if context.is_admin {
        let recents = &app.data.downloads.recents;
        report.downloads = recents.summarize_last(id, &app.config.node.name);
        report.deletion = deletions::find(&app.registry.read().await?, id)?;
    }

    if report.deletion.is_none() {
        let chunks = explain_image_chunk_states(app, context, &id.to_string()).await?;
        report.explained.push(chunks);
    }
    Ok(report)
}

/// Reports the recent downloads with this request ID, for images that the caller can see.
async fn explain_download_chunk_sources(
    app: &Arc<ApiState>,
    context: &Context,
    request: &str,
) -> ApiResult<ExplainResponse> {
    let view = app.registry.read().await?;
    let mut visible = app.data.downloads.recents.of(request);
    visible.retain(|recent| {
        authorize::find_visible_image(&view, context, &recent.image.to_string()).is_ok()
    });

    let mut report = ExplainResponse::default();
    if context.is_admin {
        let node = &app.config.node.name;
        report.downloads = visible
            .iter()
            .map(|recent| recent.summarize(node))
            .collect();
    }
    let explanations = visible.iter().map(|recent| Explanation {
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
    report.explained = explanations.collect();
    Ok(report)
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
