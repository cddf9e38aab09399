//! `POST .../hold` and `GET .../hold/chunks`: let an edge finish an image that guests already run on, even if it is
//! deleted, deactivated or made private. [`glimpse_data::records::holds`] stores the holds.
//!
//! A hold reveals nothing that its caller could not have downloaded when it was granted, so any authenticated caller who
//! may download an image can hold it.

use std::sync::Arc;

use glimpse_auth::Context;
use glimpse_data::{
    download::open::wait_for_download_slot,
    records::holds::{self, Hold},
};
use glimpse_model::image::Image;
use glimpse_protocol::hold::{GONE, HEADER, HoldGrant};
use http::{HeaderValue, request::Parts};
use serde_json::json;

use super::{batch, edges::EdgeApiState, find_downloadable_image};
use crate::{ApiError, ApiResult, concurrency, responses, state::ApiState};

/// Returns a hold that is valid for at least half of `api.hold_ttl`. All callers of a project share it, so a boot on
/// many hosts costs one write for each node at most.
pub(crate) async fn grant_image_hold(
    app: &Arc<ApiState>,
    edges: &EdgeApiState,
    context: &Context,
    id: &str,
) -> ApiResult {
    let (registry, ttl) = (&app.registry, app.config.api.hold_ttl);
    let image = find_downloadable_image(app, context, id).await?;
    let found = image.and_then(|image| Some((image.manifest?, image)));
    let (manifest, image) =
        found.ok_or_else(|| ApiError::conflict("the image has no data or no manifest yet"))?;
    let guard = concurrency::acquire_with_timeout(app, edges.hold_lock.lock()).await?;
    let needed_until = registry.shared_clock().plus(ttl / 2);
    let existing = holds::valid_at(&registry.read_local(), image.id, needed_until)?;
    let project = &context.project_id;
    let is_usable = |hold: &Hold| hold.manifest == manifest && hold.project == *project;
    let hold = match existing.into_iter().find(is_usable) {
        Some(hold) => hold,
        None => Hold::create(project.clone(), registry, image.id, manifest, ttl).await?,
    };
    drop(guard);
    // If the image was deleted before the hold was stored, the reaper may have removed its data.
    find_downloadable_image(app, context, id).await?;
    let grant = HoldGrant {
        expires_in: hold.until.since(registry.shared_clock()).as_secs(),
        token: hold.token,
    };
    Ok(responses::json(json!(grant).to_string()))
}

/// Serves chunks like `GET .../chunks`. The token from `POST .../hold` replaces authentication and the policy check.
/// The read counts against the project that took the hold.
pub(crate) async fn serve_chunks_by_hold_token(
    app: &Arc<ApiState>,
    edges: &Arc<EdgeApiState>,
    id: &str,
    request: &Parts,
) -> ApiResult {
    let (hold, mut image) = require_hold(app, id, request).await?;
    let context = Context {
        project_id: hold.project.clone(),
        ..Context::default()
    };
    let slot = wait_for_download_slot(app, &context).await?;
    if slot.has_waited() {
        (_, image) = require_hold(app, id, request).await?;
    }
    let options = batch::BatchOptions::default();
    batch::stream_requested_chunks(app, edges, &context, &image, request, options, slot).await
}

/// Returns the hold that the request's token names and its image, or fails with 403.
async fn require_hold(app: &ApiState, id: &str, request: &Parts) -> ApiResult<(Hold, Arc<Image>)> {
    let held = find_image_by_hold_token(app, id, request).await?;
    held.ok_or_else(|| ApiError::forbidden("The hold is unknown or has expired."))
}

/// Fails with a 404 that has the header [`GONE`] if the image is deleted for good and no hold keeps its data. An image
/// that is only hidden from the caller, can be restored or is unknown to this registry is not gone.
pub(crate) async fn reject_if_gone(app: &ApiState, id: &str) -> ApiResult<()> {
    let (Ok(image), Ok(value)) = (id.parse(), HeaderValue::try_from(id)) else {
        return Ok(());
    };
    let view = app.registry.read().await?;
    let now = app.registry.expiry_clock(app.config.api.hold_ttl);
    if view.deleted_at(image)?.is_some() && holds::valid_at(&view, image, now)?.is_empty() {
        return Err(ApiError::no_image(id).with_header(GONE, value));
    }
    Ok(())
}

async fn find_image_by_hold_token(
    app: &ApiState,
    id: &str,
    request: &Parts,
) -> ApiResult<Option<(Hold, Arc<Image>)>> {
    let (Ok(id), Some(token)) = (id.parse(), request.headers.get(HEADER)) else {
        return Ok(None);
    };
    let view = app.registry.read().await?;
    let holds = holds::valid_at(
        &view,
        id,
        app.registry.expiry_clock(app.config.api.hold_ttl),
    )?;
    match holds
        .into_iter()
        .find(|hold| hold.has_token(token.as_bytes()))
    {
        Some(hold) => Ok(hold.record(&view, &app.stores)?.map(|image| (hold, image))),
        None => Ok(None),
    }
}
