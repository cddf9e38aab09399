//! `GET .../chunks?at=3,4,9`: returns selected chunks of an image, one frame per chunk. [`glimpse_protocol::batch`]
//! defines the format. If the request offers a base image ([`delta_base`]), frames may hold block deltas.

use std::{
    collections::VecDeque,
    io,
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use glimpse_auth::Context;
use glimpse_cache::{CHUNK_SIZE, ChunkRef};
use glimpse_data::{
    base_indexes::BaseStatus,
    download::{
        ChunkBody,
        locations::Locations,
        open::{SMALL_PART, download_slot, unreadable},
    },
    manifests::{LoadedManifest, pass_progress::ChunkDigests},
    stores::read_limiter::{ReadPriority, Reader},
};
use glimpse_http::{error::ApiError, serve::Client};
use glimpse_protocol::{
    batch,
    blocks::BlockIndex,
    chunk_use::ChunkUse,
    delta_base::{self, BaseOffer},
    tickets::CONTINUATION,
};
use glimpse_registry::image::Image;
use http::{header, request::Parts};
use http_body_util::BodyExt as _;

use super::{continuation, edges::EdgeApiState, find_downloadable};
use crate::{ApiResult, responses, state::ApiState};

const CHUNK_LEN: u64 = CHUNK_SIZE as u64;

pub(crate) async fn batch(
    app: &Arc<ApiState>,
    edges: &Arc<EdgeApiState>,
    context: &Context,
    id: &str,
    request: &Parts,
) -> ApiResult {
    let Some(image) = find_downloadable(app, context, id).await? else {
        return Ok(responses::no_content());
    };
    let query = request.uri.query().unwrap_or_default();
    let offer =
        BaseOffer::from_query(query).map_err(|error| ApiError::bad_request(error.to_string()))?;
    if let Some(offer) = &offer
        && delta_base::is_inquiry(query)
    {
        let _slot = download_slot(app, context)?;
        let status = base_status(app, context, &image, offer, delta_base::MAX_INDEX_WAIT).await;
        let mut response = responses::no_content();
        if !matches!(status, BaseStatus::Unused) {
            response
                .headers_mut()
                .insert(delta_base::HEADER, delta_base::ACCEPTED);
        }
        return Ok(response);
    }
    send_chunks(app, edges, context, &image, request, offer).await
}

/// Responds with the chunks that `request` lists. The caller must have authorized the request.
pub(super) async fn send_chunks(
    app: &Arc<ApiState>,
    edges: &Arc<EdgeApiState>,
    context: &Context,
    image: &Arc<Image>,
    request: &Parts,
    offer: Option<BaseOffer>,
) -> ApiResult {
    let slot = download_slot(app, context)?;
    let known = app.data.manifests.of(image, app).await?;
    let (count, length) = (known.manifest.chunk_count(), known.manifest.length());
    let indexes = batch::indexes(request.uri.query(), count).ok_or_else(|| {
        let max = batch::MAX_CHUNKS_PER_REQUEST;
        ApiError::bad_request(format!(
            "'at' must list 1 to {max} chunk indexes below {count}"
        ))
    })?;
    let reader = Reader {
        class: match indexes.len() as u64 * CHUNK_LEN <= SMALL_PART {
            true => ReadPriority::Part,
            false => ReadPriority::Whole,
        },
        project: context.project_id.as_deref().map(Arc::from),
        client: request.extensions.get::<Client>().map(Client::address),
    };
    let locations = Arc::new(Locations::of(image, &app.stores, &[]).wanted_by(reader));
    let used = request.extensions.get::<Arc<ChunkUse>>();
    let used = used.cloned().unwrap_or_default();
    let mut runs = byte_ranges(&indexes, length);
    let (etag, run) = (known.etag.clone(), runs.pop_front().unwrap_or_default());
    let plane = Arc::clone(&app.plane);
    let names = ChunkDigests::Known(Arc::clone(&known));
    let mut data =
        ChunkBody::from_plane(plane, names, locations, used, run.clone(), slot).of_part();
    let begun = data.first().await;
    begun.map_err(|error| unreadable(app, &error))?;
    let renewed = continuation::renew(app, edges, image, &request.headers, &indexes).await;
    let mut base = None;
    if let Some(offer) = offer
        && let BaseStatus::Ready(index) =
            base_status(app, context, image, &offer, Duration::ZERO).await
    {
        base = Some((Arc::downgrade(&index), Arc::new(offer)));
    }
    let frames = Frames {
        base,
        edges: Arc::clone(edges),
        loaded: known,
        data,
        run,
        runs,
    };
    let frames = stream::try_unfold(frames, |mut frames| async move {
        let frame = frames.next_frame().await?;
        io::Result::Ok(frame.map(|parts| (stream::iter(parts.map(io::Result::Ok)), frames)))
    });
    let body = Body::from_stream(frames.try_flatten());
    let mut response = responses::typed("application/octet-stream", body);
    response
        .headers_mut()
        .extend(renewed.map(|token| (CONTINUATION, token)));
    Ok(responses::with_header(response, header::ETAG, etag))
}

/// Returns whether `image` can be sent as deltas against the offered base. A base that the caller may not download
/// gives the same result as one that does not exist.
async fn base_status(
    app: &Arc<ApiState>,
    context: &Context,
    image: &Arc<Image>,
    offer: &BaseOffer,
    wait: Duration,
) -> BaseStatus {
    let id = offer.image.to_string();
    let base = find_downloadable(app, context, &id).await.ok().flatten();
    match base {
        Some(base) => app.plane.base_status(image, &base, wait).await,
        None => BaseStatus::Unused,
    }
}

/// Converts chunk indexes to byte ranges. Consecutive chunks are merged into one range, so that read-ahead applies to
/// them.
fn byte_ranges(indexes: &[u32], length: u64) -> VecDeque<Range<u64>> {
    let runs = indexes.chunk_by(|index, next| index + 1 == *next);
    let bytes = |run: &[u32]| {
        let start = u64::from(*run.first()?) * CHUNK_LEN;
        Some(start..length.min(start + run.len() as u64 * CHUNK_LEN))
    };
    runs.filter_map(bytes).collect()
}

struct Frames {
    /// The index and the offered chunks of the base image, if deltas can be sent. The reference is weak, so that slow
    /// clients cannot keep evicted indexes in memory.
    base: Option<(Weak<BlockIndex>, Arc<BaseOffer>)>,
    edges: Arc<EdgeApiState>,
    loaded: Arc<LoadedManifest>,
    data: ChunkBody,
    /// The bytes of the current run of consecutive requested chunks that have not yet been read from `data`.
    run: Range<u64>,
    runs: VecDeque<Range<u64>>,
}

impl Frames {
    async fn next_frame(&mut self) -> io::Result<Option<[Bytes; 2]>> {
        if self.run.is_empty() {
            let Some(run) = self.runs.pop_front() else {
                return Ok(None);
            };
            self.data.go_to(run.clone());
            self.run = run;
        }
        let index = (self.run.start / CHUNK_LEN) as u32;
        let len = CHUNK_LEN.min(self.run.end - self.run.start);
        self.run.start += len;
        let mut chunk = self.read_piece().await?;
        while (chunk.len() as u64) < len {
            chunk = [chunk, self.read_piece().await?].concat().into();
        }
        let encoder = &self.edges.encoder;
        if let Some((base, offer)) = self.base.clone()
            && let Some(base) = base.upgrade()
            && let Some(frame) = encoder.delta_frame(index, chunk.clone(), base, offer).await
        {
            return Ok(Some(frame));
        }
        Ok(Some(match self.loaded.manifest.chunk(index) {
            ChunkRef::Data(digest) => encoder.cached_frame(index, digest, chunk).await?,
            ChunkRef::Zero => encoder.frame(index, chunk).await?,
        }))
    }

    /// Reads the next buffer of image data from the download. A buffer never crosses a chunk boundary.
    async fn read_piece(&mut self) -> io::Result<Bytes> {
        let frame = self.data.frame().await.transpose();
        let piece = frame.map_err(io::Error::other)?;
        let piece = piece.and_then(|frame| frame.into_data().ok());
        piece.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}
