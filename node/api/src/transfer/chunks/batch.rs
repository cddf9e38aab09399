//! `GET .../chunks?at=3,4,9`: returns selected chunks of an image, one frame per chunk. [`glimpse_protocol::batch`]
//! defines the format. If the request offers a base image ([`delta_base`]), frames may hold block deltas. If it comes
//! from a host that shares chunks, they may hold referrals to other hosts. If it selects [`parts`], they may hold
//! only those.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use glimpse_auth::Context;
use glimpse_cache::{CHUNK_SIZE, ChunkRef, chunk_len};
use glimpse_data::{
    download::{
        ChunkStream, ImageReader,
        open::{SMALL_PART, unreadable},
    },
    manifests::{LoadedManifest, get_or_build},
    stores::read_limiter::{ReadPriority, Reader},
    usage::last_use,
};
use glimpse_derived::base_indexes::{BaseStatus, base_status};
use glimpse_http::{serve::Client, slots::Slot};
use glimpse_model::image::Image;
use glimpse_protocol::{
    batch,
    blocks::BlockIndex,
    chunk_use::ChunkUse,
    delta_base::{self, BaseOffer},
    image_use,
    parts::{self, Selection},
    sharing::BOOT_WAITING,
    tickets::{CONTINUATION, boolean_header_value},
};
use http::{header, request::Parts};

use super::{
    continuation, deltas_accepted_response, edges::EdgeApiState, find_downloadable_image,
    groups::Applicant, wait_to_download,
};
use crate::{ApiError, ApiResult, authorize, responses, state::ApiState};

const CHUNK_LEN: u64 = CHUNK_SIZE as u64;

pub(crate) async fn serve_chunk_batch(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: &Parts,
) -> ApiResult {
    let Some(image) = find_downloadable_image(app, context, id).await? else {
        return Ok(responses::no_content());
    };
    let query = request.uri.query().unwrap_or_default();
    let offer =
        BaseOffer::from_query(query).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let Some((image, slot)) = wait_to_download(app, context, id, image).await? else {
        return Ok(responses::no_content());
    };

    if let Some(offer) = &offer
        && delta_base::is_inquiry(query)
    {
        let status =
            delta_base_status(app, context, &image, offer, delta_base::MAX_INDEX_WAIT).await;
        if matches!(status, BaseStatus::Unused) {
            return Ok(responses::no_content());
        }
        return Ok(deltas_accepted_response());
    }
    let options = BatchOptions {
        offer,
        applicant: Applicant::from_request(context, &request.headers),
    };
    stream_requested_chunks(app, context, &image, request, options, slot).await
}

/// What a caller accepts instead of whole chunks.
#[derive(Default)]
pub(super) struct BatchOptions<'a> {
    /// The base image for block deltas.
    offer: Option<BaseOffer>,
    /// The caller as a host that takes referrals.
    applicant: Option<Applicant<'a>>,
}

/// Responds with the chunks that `request` lists. The caller must have authorized the request.
pub(super) async fn stream_requested_chunks(
    app: &Arc<ApiState>,
    context: &Context,
    image: &Arc<Image>,
    request: &Parts,
    options: BatchOptions<'_>,
    slot: Slot,
) -> ApiResult {
    let edges = &app.edges;
    let known = get_or_build(app, image).await?;
    let count = known.manifest.chunk_count();
    let indexes = batch::indexes(request.uri.query(), count).ok_or_else(|| {
        let max = batch::MAX_CHUNKS_PER_REQUEST;
        ApiError::bad_request(format!(
            "'at' must list 1 to {max} chunk indexes below {count}"
        ))
    })?;
    let lens = Vec::from_iter(
        indexes
            .iter()
            .map(|index| chunk_len(known.manifest.length(), *index)),
    );
    let selections = parts::from_query(request.uri.query().unwrap_or_default(), &lens)
        .map_err(|error| ApiError::bad_request(error.to_string()))?;

    if image_use::counts_as_image_use(&request.method, &request.headers) {
        last_use::record_image_use(app, image.id);
    }

    // Refer the host first, so that the node reads only the chunks that it has to send.
    let referrals = VecDeque::from_iter(indexes.iter().map(|index| {
        let applicant = options.applicant.as_ref()?;
        let chunk = (image.id, *index, known.manifest.chunk(*index).name()?);
        if !selections.is_empty() {
            let is_shared = edges
                .groups
                .should_share_whole(applicant, chunk, is_urgent(request));
            return is_shared.then(|| batch::ask_for_whole_frame(*index));
        }
        let referrals = edges.groups.refer(applicant, chunk, is_urgent(request));
        batch::referrals_frame(
            *index,
            chunk_len(known.manifest.length(), *index),
            &referrals,
        )
    }));
    let to_send = indexes.iter().zip(&referrals);
    let to_send =
        Vec::from_iter(to_send.filter_map(|(index, frame)| frame.is_none().then_some(*index)));

    let project = context.project_id.as_deref().unwrap_or_default();
    if is_urgent(request) && !to_send.is_empty() {
        edges.recent_boots.record(project);
    }
    let has_peers = options.applicant.is_some() || request.headers.contains_key(BOOT_WAITING);
    let is_boot_waiting = has_peers && !is_urgent(request) && edges.recent_boots.contains(project);

    let client = Reader {
        class: if indexes.len() as u64 * CHUNK_LEN <= SMALL_PART {
            ReadPriority::Part
        } else {
            ReadPriority::Whole
        },
        project: context.project_id.as_deref().map(Arc::from),
        client: request.extensions.get::<Client>().map(Client::address),
    };
    let reader = ImageReader::new(app, image, Arc::clone(&known), client);
    let used = request.extensions.get::<Arc<ChunkUse>>();
    let used = used.cloned().unwrap_or_default();
    let etag = known.etag.clone();
    let chunks = reader.chunks(&to_send, used, slot).await;
    let chunks = chunks.map_err(|error| unreadable(app, error))?;

    let renewed =
        continuation::renew_continuation_token(app, image, &request.headers, &indexes).await;
    let mut base = None;
    if let Some(offer) = options.offer
        && let BaseStatus::Ready(index) =
            delta_base_status(app, context, image, &offer, Duration::ZERO).await
    {
        base = Some((Arc::downgrade(&index), Arc::new(offer)));
    }

    let frames = Frames {
        base,
        edges: Arc::clone(edges),
        loaded: known,
        compresses: batch::wants_compression(&request.headers),
        referrals,
        selections: selections.into(),
        chunks,
    };
    let frames = stream::try_unfold(frames, |mut frames| async move {
        let frame = frames.next_frame().await?;
        io::Result::Ok(frame.map(|parts| (stream::iter(parts.map(io::Result::Ok)), frames)))
    });
    let body = Body::from_stream(frames.try_flatten());

    let mut response = responses::typed_body_response("application/octet-stream", body);
    response
        .headers_mut()
        .extend(renewed.map(|token| (CONTINUATION, token)));
    if is_boot_waiting {
        response = responses::with_header(response, BOOT_WAITING, boolean_header_value(true));
    }
    Ok(responses::with_header(response, header::ETAG, etag))
}

/// Returns true unless the request's priority (RFC 9218) is that of an edge's copy or prefetch.
fn is_urgent(request: &Parts) -> bool {
    let priority = request.headers.get("priority");
    priority.is_none_or(|priority| priority != "u=5" && priority != "u=7")
}

/// Returns whether `image` can be sent as deltas against the offered base. A base that the caller may not download,
/// or that the image's owner cannot see, gives the same result as one that does not exist.
async fn delta_base_status(
    app: &Arc<ApiState>,
    context: &Context,
    image: &Arc<Image>,
    offer: &BaseOffer,
    wait: Duration,
) -> BaseStatus {
    let id = offer.image.to_string();
    let base = find_downloadable_image(app, context, &id)
        .await
        .ok()
        .flatten();

    let owner = authorize::owner_scope(image);
    let is_visible =
        |base: &Arc<Image>| matches!(app.registry.read_local().visible(base, &owner), Ok(true));
    match base.filter(is_visible) {
        Some(base) => base_status(&app.plane, image, &base, wait).await,
        None => BaseStatus::Unused,
    }
}

struct Frames {
    /// The index and the offered chunks of the base image, if deltas can be sent. The reference is weak, so that slow
    /// clients cannot keep evicted indexes in memory.
    base: Option<(Weak<BlockIndex>, Arc<BaseOffer>)>,
    edges: Arc<EdgeApiState>,
    loaded: Arc<LoadedManifest>,
    compresses: bool,
    /// For each remaining chunk, the frame with its referrals, or `None` if it is the next one of `chunks`.
    referrals: VecDeque<Option<[Bytes; 2]>>,
    /// The requested parts of each remaining chunk. Empty if the request is for whole chunks.
    selections: VecDeque<Selection>,
    chunks: ChunkStream,
}

impl Frames {
    async fn next_frame(&mut self) -> io::Result<Option<[Bytes; 2]>> {
        let selection = self.selections.pop_front();
        if let Some(frame) = self.referrals.pop_front().flatten() {
            return Ok(Some(frame));
        }
        let Some((index, chunk)) = self.chunks.next_chunk().await.map_err(io::Error::other)? else {
            return Ok(None);
        };
        let encoder = &self.edges.encoder;

        // A delta gives the caller the whole chunk, so it may be as large as the parts are before their compression.
        if let Some((base, offer)) = self.base.clone()
            && let Some(base) = base.upgrade()
            && let Some(frame) = encoder.delta_frame(index, chunk.clone(), base, offer).await
            && selection.is_none_or(|selection| frame[1].len() <= selection.size())
        {
            return Ok(Some(frame));
        }
        if let Some(selection) = selection
            && let ChunkRef::Data(digest) = self.loaded.manifest.chunk(index)
            && let Some(frame) = encoder
                .parts_frame(index, digest, chunk.clone(), selection)
                .await
        {
            return Ok(Some(frame));
        }
        Ok(Some(match self.loaded.manifest.chunk(index) {
            ChunkRef::Data(_) if !self.compresses => batch::plain_frame(index, chunk),
            ChunkRef::Data(digest) => encoder.cached_frame(index, digest, chunk).await?,
            ChunkRef::Zero => encoder.frame(index, chunk).await?,
        }))
    }
}
