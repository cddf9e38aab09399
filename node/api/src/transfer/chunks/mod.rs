//! `/v2/images/{id}/glimpse/v1/`: chunk-level access to image data, under the same policies as `/file`.
//!
//! Knowing a chunk's digest never grants access to it. No endpoint looks up a chunk by digest alone: the caller must
//! name an image that it may download. Edges use this API to fetch chunks (`batch`), share boot sets (`boot_sets`), and
//! learn when a cached authorization may have become invalid (`tickets`, `events`, `subscribers`). With
//! `continuation`, a download through an edge outlives its auth token. With `holds`, an edge can finish fetching an
//! image that has been deleted. `changes` tells it of new images. `groups` lets hosts get chunks from each other.

mod batch;
pub(crate) mod boot_sets;
pub(crate) mod changes;
pub(crate) mod continuation;
pub(crate) mod continuation_keys;
pub(crate) mod edges;
mod events;
mod expansion;
pub(crate) mod groups;
pub(crate) mod holds;
pub(crate) mod qcow2;
mod recent_boots;
mod relatives;
mod subscribers;
pub(crate) mod tickets;

use std::sync::Arc;

use axum::{body::Body, response::Response};
use glimpse_auth::Context;
use glimpse_data::{
    download::open::{has_data, wait_for_download_slot},
    manifests::get_or_build,
    stores::location_repair,
};
use glimpse_http::slots::Slot;
use glimpse_model::{events::IMAGE_SEND, image::Image};
use glimpse_protocol::{delta_base, image_use::REPORTS_DOWNLOADS};
use http::{HeaderValue, Request, header};

pub(crate) use self::{batch::serve_chunk_batch, events::events, expansion::expand_delta};
use crate::{
    ApiError, ApiResult, authorize,
    responses::{self, with_connection_close},
    state::ApiState,
    transfer::image_data::{self, UploadTarget, drain_body_and_reject},
};

const SIZE_HEADER: &str = "x-openstack-image-size";

/// `GET .../manifest`: returns the encoded manifest. The `ETag` is the manifest's digest, which is also the `ETag` of
/// the image data. Every successful response also says that the node accepts block deltas in uploads.
pub(crate) async fn serve_image_manifest(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    query: &str,
) -> ApiResult {
    let waits = !query.split('&').any(|pair| pair == "wait=false");
    let image = find_downloadable_image(app, context, id).await?;
    let Some(image) = image.filter(|image| waits || image.manifest.is_some()) else {
        return Ok(deltas_accepted_response());
    };
    let Some((image, _slot)) = wait_to_download(app, context, id, image).await? else {
        return Ok(deltas_accepted_response());
    };
    let known = get_or_build(app, &image).await?;
    let etag = known.etag.clone();
    let mut response = responses::typed_body_response("application/octet-stream", known.body());
    let headers = response.headers_mut();
    headers.insert(header::ETAG, etag);
    headers.insert(delta_base::HEADER, delta_base::ACCEPTED);
    if app.registry.records_event(IMAGE_SEND) {
        headers.insert(REPORTS_DOWNLOADS, HeaderValue::from_static("?1"));
    }
    Ok(response)
}

/// Builds a 204 that says that block deltas can be used.
fn deltas_accepted_response() -> Response {
    let response = responses::no_content();
    responses::with_header(response, delta_base::HEADER, delta_base::ACCEPTED)
}

/// `PUT .../delta`: expands a delta (see `glimpse_protocol::delta`) and stores the result like a regular upload.
pub(crate) async fn receive_delta_upload(
    app: &Arc<ApiState>,
    context: &Arc<Context>,
    id: &str,
    request: Request<Body>,
) -> ApiResult {
    let (parts, body) = request.into_parts();
    let headers = parts.headers;
    let expects_continue = headers.contains_key(header::EXPECT);
    let size =
        image_data::parse_byte_count_header(&headers, SIZE_HEADER).and_then(|size| match size {
            None => Err(ApiError::bad_request(format!("{SIZE_HEADER} is required"))),
            size => Ok(size),
        });
    let accepted =
        image_data::check_upload_before_body(app, context, id, &headers, size, UploadTarget::Store);
    let accepted = match accepted.await {
        Ok(accepted) => accepted,
        Err(error) => return drain_body_and_reject(app, context, error, body, expects_continue),
    };
    let size = accepted.declared.unwrap_or_default();
    let (data, mut refusal) = expand_delta(app, context, headers, body, 0..size);
    let stored = image_data::store_upload(app, id, accepted, data, expects_continue).await;
    if stored.is_ok() {
        prepare_first_boot(app, context, id);
    }
    // If expanding the delta failed, the upload saw only a broken body, so return the expansion's error instead.
    stored.map_err(|error| refusal.try_recv().map_or(error, with_connection_close))
}

/// Starts what the first lazy boot of a newly uploaded image will need, in the background.
pub(crate) fn prepare_first_boot(app: &Arc<ApiState>, context: &Context, id: &str) {
    qcow2::start_check_of_upload(app, id);
    relatives::prepare_inherited_boot_set(app, context, id);
}

fn no_manifest_error() -> ApiError {
    ApiError::conflict("the image has no data or no manifest yet")
}

/// Looks up an image and checks that the caller may download it. Returns `None` if it has no data.
async fn find_downloadable_image(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
) -> ApiResult<Option<Arc<Image>>> {
    let image = authorize::find_current_visible_image(app, context, id).await?;
    image_data::check_download_access(app, context, &image, &[])?;
    let image = location_repair::repair_and_save(app, image).await;
    Ok(Some(image).filter(|image| has_data(image)))
}

/// Waits for a permit to download `image`, which [`find_downloadable_image`] has returned. After a wait, it looks the
/// image up again, and returns `None` if that has no data any more.
async fn wait_to_download(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    image: Arc<Image>,
) -> ApiResult<Option<(Arc<Image>, Slot)>> {
    let slot = wait_for_download_slot(app, context).await?;
    if !slot.has_waited() {
        return Ok(Some((image, slot)));
    }
    let current = find_downloadable_image(app, context, id).await?;
    Ok(current.map(|image| (image, slot)))
}
