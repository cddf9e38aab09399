//! `GET` and `POST .../bootset`: lets edges share an image's boot set, the chunks they saw being read in the first
//! minutes of a boot.

use std::sync::Arc;

use axum::{body::Body, response::Response};
use glimpse_auth::Context;
use glimpse_cache::CHUNK_SIZE;
use glimpse_data::{records::stored_boots::StoredBoots, usage::last_use};
use glimpse_model::image::Image;
use glimpse_protocol::boot_set::MAX_BOOT_CHUNKS;
use http::Request;
use serde::Deserialize;
use serde_json::json;

use super::{edges::EdgeApiState, find_downloadable_image};
use crate::{ApiError, ApiResult, concurrency, request::body, responses, state::ApiState};

#[derive(Deserialize)]
struct BootReport {
    chunks: Vec<u32>,
}

pub(crate) async fn show_boot_set(app: &Arc<ApiState>, context: &Context, id: &str) -> ApiResult {
    let Some(image) = find_downloadable_image(app, context, id).await? else {
        return Ok(boot_set_response(&StoredBoots::default(), 0));
    };
    let boots = StoredBoots::load(&app.registry.read_local(), image.id)?;
    Ok(boot_set_response(&boots, image_chunk_count(&image)))
}

pub(crate) async fn record_chunks_read_during_boot(
    app: &Arc<ApiState>,
    edges: &EdgeApiState,
    context: &Context,
    id: &str,
    request: Request<Body>,
) -> ApiResult {
    let (report, _reserved) = body::read_json_body(request, app).await?;
    let image = find_downloadable_image(app, context, id).await?;
    let image = image.ok_or_else(|| ApiError::conflict("the image has no data"))?;
    let count = image_chunk_count(&image);
    let invalid = || {
        ApiError::bad_request(format!(
            "'chunks' must list 1 to {MAX_BOOT_CHUNKS} chunk indexes below {count}"
        ))
    };
    let BootReport { chunks } = serde_json::from_value(report).map_err(|_| invalid())?;
    let _permit = crate::shares::acquire_project_permit(app, &edges.boot_reports, context).await?;
    // This lock covers only this node, so if two edges report a boot to different nodes at once, one boot may be lost.
    // That is acceptable, because a boot set is only a prefetch hint.
    let _guard = concurrency::acquire_with_timeout(app, edges.boot_set_lock.lock()).await?;
    let before = StoredBoots::load(&app.registry.read_local(), image.id)?;
    let mut boots = before.clone();
    if !boots.add(context.project_id.as_deref(), chunks, count) {
        return Err(invalid());
    }
    last_use::record_image_use(app, image.id);
    if boots != before {
        boots.save(&app.registry, image.id).await?;
    }
    Ok(boot_set_response(&boots, count))
}

fn image_chunk_count(image: &Image) -> u32 {
    let count = image.size.unwrap_or(0).div_ceil(CHUNK_SIZE.into());
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn boot_set_response(boots: &StoredBoots, count: u32) -> Response {
    responses::json(json!(boots.boot_set(count)).to_string())
}
