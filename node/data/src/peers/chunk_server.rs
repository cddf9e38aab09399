//! Answers a peer's request for a chunk: with referrals, or with the chunk's frame.
//!
//! A frame that ends early tells the requester to ask again, and an empty body that this node cannot get the chunk.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, Error, Permit, Source, Turn, Work};
use glimpse_http::{admin::json, fields};
use glimpse_model::image::Image;
use glimpse_protocol::batch;
use glimpse_sharing::{AHEAD_OF, RELAY, relay::Availability};
use http::{HeaderMap, StatusCode};
use tokio::time::timeout;

use super::chunk_request::{ChunkRequest, Effort};
use crate::{
    download::ImageReader,
    plane::DataPlane,
    stores::read_limiter::{ReadLimiter, Reader},
};

/// Answers a chunk request from the node `from`.
pub(crate) fn serve_chunk_request(
    plane: &Arc<DataPlane>,
    wanted: ChunkRequest,
    headers: &HeaderMap,
    from: u64,
) -> Response {
    let sharing = &plane.data.sharing;
    let name = wanted.name;
    if matches!(
        wanted.effort,
        Effort::Refer
            | Effort::ReadStore {
                may_refer: true,
                ..
            }
    ) {
        let earlier = sharing.refer(name, from);
        if wanted.effort == Effort::Refer || !earlier.is_empty() {
            return json(StatusCode::MULTIPLE_CHOICES, &earlier);
        }
    }

    if wanted.effort == Effort::Follow
        && let Some(follower) = sharing.relays.follow(&name, Some(name))
    {
        let received = fields::integer(headers, &AHEAD_OF).and_then(|bytes| bytes.try_into().ok());
        if received.is_some_and(|bytes| !follower.is_ahead_of(bytes)) {
            return StatusCode::NO_CONTENT.into_response();
        }
        return send(
            plane,
            Availability::Arriving,
            follower.into_stream(CHUNK_SIZE as usize),
        );
    }

    // The headers go out before the chunk is read, so that the requester can tell a slow store from a dead node.
    let availability = match plane.cache.count_held(&[name]) {
        0 => Availability::Arriving,
        _ => Availability::Stored,
    };
    let reading_plane = Arc::clone(plane);
    let frame = async move {
        let found = read_requested_chunk(&reading_plane, &wanted).await;
        let found = found.inspect_err(
            |error| tracing::debug!(chunk = ?name, %error, "cannot serve a chunk to a peer"),
        );
        stream::iter(
            found
                .into_iter()
                .flat_map(|chunk| batch::plain_frame(0, chunk)),
        )
    };
    send(plane, availability, stream::once(frame).flatten())
}

fn send(
    plane: &Arc<DataPlane>,
    availability: Availability,
    frame: impl Stream<Item = Bytes> + Send + 'static,
) -> Response {
    let plane = Arc::clone(plane);
    let body = frame.map(move |piece| {
        plane.data.metrics.cache_to_nodes.inc_by(piece.len() as u64);
        Ok::<_, !>(piece)
    });
    (
        [(RELAY, availability.header_value())],
        Body::from_stream(body),
    )
        .into_response()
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

/// Returns a chunk from this node's cache without fetching it. Unless the request is [`Effort::CachedOnly`], a fetch
/// that is in progress counts too.
pub(super) async fn find_cached_chunk(
    plane: &DataPlane,
    wanted: &ChunkRequest,
) -> anyhow::Result<Bytes> {
    let cache = &plane.cache;
    let name = wanted.name;
    if let Some(bytes) = cache.get(name) {
        return Ok(bytes);
    }
    let is_available = if wanted.effort == Effort::CachedOnly {
        cache.count_held(&[name]) > 0
    } else {
        cache.is_cached_or_filling(name)
    };
    ensure!(is_available, "the chunk is not cached");
    let source = Arc::new(CacheOnlySource {
        verify_limiter: Arc::clone(&plane.data.downloads.checks),
        reader: wanted.reader.clone(),
    });
    let _waiting = plane.data.sharing.record_waiting_peer(name);
    let found = cache.chunk(name, wanted.length, source, Turn::Due);
    // Use a timeout: the disk may hang or the chunk may still be in flight, and the requester has other sources.
    let time_limit = if wanted.effort == Effort::Follow {
        plane.config.cache.fill_timeout
    } else {
        plane.config.cache.peer_timeout
    };
    let found = timeout(time_limit, found).await;
    Ok(found.context("the chunk is not available yet")??.bytes)
}

/// A chunk source that always fails, for requests that may be served only from the cache.
struct CacheOnlySource {
    verify_limiter: Arc<ReadLimiter>,
    reader: Reader,
}

impl Source for CacheOnlySource {
    async fn permit(&self, work: Work) -> Option<Permit> {
        match work {
            Work::Check => Some(Box::new(self.verify_limiter.take(&self.reader).await)),
            Work::Read => None,
        }
    }

    async fn read(&self, _len: u32) -> Result<Vec<Bytes>, String> {
        Err("the chunk is no longer cached".to_owned())
    }
}
