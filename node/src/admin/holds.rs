//! Admin endpoints for holds: `GET /holds` and `POST /holds/{image}/end`. They accept only requests from the local
//! machine, because they name tenants' projects.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    extract::{Path, Request, State},
    response::Response,
};
use glimpse_base::{Finding, timestamp};
use glimpse_data::{
    plane::DataPlane,
    records::holds::{self, HeldImage},
};
use glimpse_http::admin::{error_response, json};
use glimpse_model::status::Status;
use glimpse_protocol::reports::operations::HoldStatus;
use http::StatusCode;
use indicatif::HumanBytes;
use serde_json::json;

use super::{Admin, service_unavailable_response, usage::project_names, workers::is_local_request};

/// How many images a warning names.
const MAX_NAMED_IMAGES: usize = 3;

fn forbidden_response() -> Response {
    let message = "holds can be managed only from the node's own machine";
    error_response(StatusCode::FORBIDDEN, message)
}

pub(super) async fn list_held_images(
    State(admin): State<Arc<Admin>>,
    request: Request,
) -> Response {
    if !is_local_request(&admin, &request) {
        return forbidden_response();
    }
    let registry = &admin.app.registry;
    let (view, names) = tokio::join!(registry.read(), project_names(&admin.app));
    let describe = |held: &HeldImage| {
        let ids = held.projects.iter();
        let known =
            BTreeMap::from_iter(ids.filter_map(|id| Some((id.clone(), names.get(id)?.clone()))));
        HoldStatus {
            image: held.id.to_string(),
            status: held.status.as_str().to_owned(),
            size: held.size,
            projects: held.projects.clone(),
            project_names: (!known.is_empty()).then_some(known),
            expires_at: timestamp::text(held.until),
        }
    };
    let now = registry.expiry_clock(admin.app.config.api.hold_ttl);
    match view.and_then(|view| holds::held_images(&view, now)) {
        Ok(images) => json(StatusCode::OK, &Vec::from_iter(images.iter().map(describe))),
        Err(error) => service_unavailable_response(error),
    }
}

pub(super) async fn release_image_holds(
    State(admin): State<Arc<Admin>>,
    Path(image): Path<String>,
    request: Request,
) -> Response {
    if !is_local_request(&admin, &request) {
        return forbidden_response();
    }
    let Ok(id) = image.parse() else {
        return error_response(StatusCode::BAD_REQUEST, "the image must be given by its ID");
    };
    match holds::end_image_holds(&admin.app.registry, id).await {
        Ok(0) => error_response(StatusCode::NOT_FOUND, "the image has no hold"),
        Ok(count) => {
            tracing::info!(image.id = %id, count, "an operator ended the holds on an image");
            admin.app.data.workers.reaper_wake.send_replace(());
            json(StatusCode::OK, &json!({"image": image, "ended": count}))
        }
        Err(error) => service_unavailable_response(error),
    }
}

/// Returns a warning if holds still serve images that were deleted or deactivated.
pub(super) fn finding(plane: &DataPlane, may_name_images: bool) -> Option<Finding> {
    let registry = &plane.registry;
    let now = registry.expiry_clock(plane.config.api.hold_ttl);
    // The readiness checks report a registry that cannot be read.
    let mut images = holds::held_images(&registry.read_local(), now).ok()?;
    images.retain(|held| held.status != Status::Active);
    let bytes = HumanBytes(images.iter().map(|held| held.size).sum());
    let mut ids = Vec::from_iter(
        images
            .iter()
            .take(MAX_NAMED_IMAGES)
            .map(|image| image.id.to_string()),
    );
    if images.len() > ids.len() {
        ids.push(format!("{} more", images.len() - ids.len()));
    }
    let names = if may_name_images {
        format!(": {}", ids.join(", "))
    } else {
        String::new()
    };
    let message = format!(
        "holds still keep and serve {bytes} of deleted or deactivated images{names}; see `glimpse hold list`"
    );
    let remedy = "wait until the hosts have released their holds, or run `glimpse hold end IMAGE`";
    (!images.is_empty()).then(|| Finding::new("api.hold_ttl", message, remedy).warning())
}
