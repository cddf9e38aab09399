//! Answers a peer's request for a chunk, from the cache or by reading the chunk from its store.

use std::{future::ready, sync::Arc};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_base::ImageId;
use glimpse_cache::Error;
use glimpse_cluster::messages;
use glimpse_model::image::Image;
use http::StatusCode;

use super::{
    chunks::{ChunkRequest, Effort, REDIRECT_HEADER, find_cached_chunk},
    follow,
};
use crate::{download::ImageReader, plane::DataPlane};

/// Answers a chunk request from node `from` with the chunk, an empty response or a redirect.
pub(super) fn serve_chunk_request(
    plane: &Arc<DataPlane>,
    wanted: ChunkRequest,
    from: u64,
) -> Response {
    if let Effort::Track { holder_backlog } = wanted.effort {
        let earlier = follow::assign(plane, &wanted, from, holder_backlog);
        return earlier.map_or_else(|| Response::new(Body::empty()), redirect_to);
    }

    let inventories = &plane.data.peer_inventories;
    if matches!(wanted.effort, Effort::ReadStore { insists: false, .. })
        && let Some(other) = inventories.record_requester_and_choose_redirect(wanted.name, from)
        && plane.cache.is_cached_or_filling(wanted.name)
    {
        return redirect_to(other);
    }
    Response::new(chunk_response_body(plane, wanted))
}

fn redirect_to(node: u64) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SEE_OTHER;
    response.headers_mut().insert(REDIRECT_HEADER, node.into());
    response
}

fn chunk_response_body(plane: &Arc<DataPlane>, wanted: ChunkRequest) -> Body {
    let plane = Arc::clone(plane);
    let chunk = async move {
        let found = read_requested_chunk(&plane, &wanted).await;
        let found = found.inspect_err(|error| {
            let error = error.to_string();
            tracing::debug!(chunk = ?wanted.name, error, "cannot serve a chunk to a peer");
        });
        let bytes = found.ok()?;
        plane.data.metrics.cache_to_nodes.inc_by(bytes.len() as u64);
        Some(bytes)
    };
    messages::body(stream::once(chunk).filter_map(ready))
}

async fn read_requested_chunk(
    plane: &Arc<DataPlane>,
    wanted: &ChunkRequest,
) -> anyhow::Result<Bytes> {
    let Effort::ReadStore { image, offset, .. } = wanted.effort else {
        return find_cached_chunk(plane, wanted).await;
    };
    let name = wanted.name;
    if let Some(bytes) = plane.cache.get(name) {
        return Ok(bytes);
    }
    let read = async |image: Arc<Image>| {
        let reader = ImageReader::new(plane, &image, (), wanted.reader.clone());
        reader
            .read_chunk_for_peer(name, offset, wanted.length)
            .await
    };
    let known = plane.registry.read_local().image(image).ok().flatten();
    let mut found = match &known {
        Some(known) => read(Arc::clone(known)).await,
        None => Err(Error::Source("there is no such image".to_owned())),
    };
    if found.is_err()
        && let Some(current) = reload_image_if_stale(plane, image, known.as_deref()).await
    {
        found = read(current).await;
    }
    Ok(found?)
}

/// Reads the latest image record. Returns it only if this node's copy, `known`, was missing or had other locations.
async fn reload_image_if_stale(
    plane: &DataPlane,
    id: ImageId,
    known: Option<&Image>,
) -> Option<Arc<Image>> {
    let current = plane.registry.read().await.ok()?.image(id).ok()??;
    let has_changed = known.is_none_or(|known| known.locations != current.locations);
    has_changed.then_some(current)
}
