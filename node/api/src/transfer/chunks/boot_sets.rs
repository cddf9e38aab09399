//! `GET` and `POST .../bootset`: lets edges share an image's boot set, which is what machines read while they boot.
//! A tenant gets only the boots of its own project.

use std::{sync::Arc, time::Duration};

use axum::{body::Body, response::Response};
use glimpse_auth::Context;
use glimpse_cache::CHUNK_SIZE;
use glimpse_data::{records::stored_boots::StoredBoots, usage::last_use};
use glimpse_model::image::Image;
use glimpse_protocol::boot_set::{Answer, MAX_LISTED_CHUNKS, RANGES_QUERY, Report};
use http::Request;
use serde_json::json;

use super::{find_downloadable_image, relatives};
use crate::{ApiError, ApiResult, concurrency, request::body, responses, state::ApiState};

/// How long a request waits for an inherited set, and how long if a running boot can be sent instead.
const MAX_INHERITANCE_WAIT: Duration = Duration::from_secs(3);
const SHORT_INHERITANCE_WAIT: Duration = Duration::from_millis(200);

pub(crate) async fn show_boot_set(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    query: &str,
) -> ApiResult {
    let Some(image) = find_downloadable_image(app, context, id).await? else {
        return Ok(chunk_lists_response(&StoredBoots::default()));
    };
    let boots = StoredBoots::load(&app.registry.read_local(), image.id)?;
    let boots = visible_boots(&boots, context);
    if !asks_for_ranges(query) {
        return Ok(chunk_lists_response(&boots));
    }

    let mut answer = Answer {
        set: boots.boot_set(image_chunk_count(&image)),
        provisional: boots.running(),
        is_stored: false,
    };
    if answer.set.boot_count() == 0 {
        let wait = if boots.is_empty() {
            MAX_INHERITANCE_WAIT
        } else {
            SHORT_INHERITANCE_WAIT
        };
        if let Some(inherited) = relatives::inherit_boot_set(app, context, image.id, wait).await {
            answer.provisional = answer.provisional.followed_by(&inherited);
        }
    }
    Ok(responses::json(json!(answer).to_string()))
}

pub(crate) async fn record_boot(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: Request<Body>,
) -> ApiResult {
    let wants_ranges = asks_for_ranges(request.uri().query().unwrap_or_default());
    let (report, _reserved) = body::read_json_body(request, app).await?;
    let image = find_downloadable_image(app, context, id).await?;
    let image = image.ok_or_else(|| ApiError::conflict("the image has no data"))?;
    let count = image_chunk_count(&image);
    let invalid = || {
        ApiError::bad_request(format!(
            "'ranges' must lie within the image, or 'chunks' must list 1 to {MAX_LISTED_CHUNKS} chunk indexes \
             below {count}"
        ))
    };
    let report: Report = serde_json::from_value(report).map_err(|_| invalid())?;

    let _permit =
        crate::shares::acquire_project_permit(app, &app.edges.boot_reports, context).await?;
    // The lock keeps the reports to this node from making each other repeat their writes.
    let _guard = concurrency::acquire_with_timeout(app, app.edges.boot_set_lock.lock()).await?;
    let mut is_valid = false;
    let record = |boots: &mut StoredBoots| {
        is_valid = boots.record(context.project_id.as_deref(), &report, count);
    };
    let (boots, is_stored) = StoredBoots::update(&app.registry, image.id, record).await?;
    if !is_valid {
        return Err(invalid());
    }
    last_use::record_image_use(app, image.id);

    let boots = visible_boots(&boots, context);
    if !wants_ranges {
        return Ok(chunk_lists_response(&boots));
    }
    let mut answer = Answer {
        is_stored,
        ..Answer::default()
    };
    if !report.is_running {
        answer.set = boots.boot_set(count);
    }
    Ok(responses::json(json!(answer).to_string()))
}

/// Returns the boots that the caller may see. Only hosts and admins learn what other projects have read.
pub(super) fn visible_boots(boots: &StoredBoots, context: &Context) -> StoredBoots {
    if context.is_admin || context.is_image_host {
        boots.of_all_projects()
    } else {
        boots.of_project(context.project_id.as_deref())
    }
}

fn asks_for_ranges(query: &str) -> bool {
    query.split('&').any(|pair| pair == RANGES_QUERY)
}

pub(super) fn image_chunk_count(image: &Image) -> u32 {
    let count = image.size.unwrap_or(0).div_ceil(CHUNK_SIZE.into());
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn chunk_lists_response(boots: &StoredBoots) -> Response {
    responses::json(json!({"boots": boots.chunk_lists()}).to_string())
}
