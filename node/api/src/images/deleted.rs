//! `GET /v2/deleted_images`: lists, in creation order, the deleted images that an admin can still restore
//! (`workers.reaper.keep_deleted`).

use glimpse_auth::Context;
use glimpse_base::{Timestamp, timestamp};
use glimpse_model::{image::Image, status::Status};
use glimpse_protocol::list_query::{self, BadQuery};
use serde_json::{Value, json};

use crate::{ApiError, ApiResult, responses, state::ApiState};

/// Returns one page of restorable images. The pagination marker is the registry's row number, not an image ID, because
/// an ID would no longer identify a position once its image is purged.
pub(crate) async fn list_restorable_deleted_images(
    app: &ApiState,
    context: &Context,
    query: &str,
) -> ApiResult {
    if !context.is_admin {
        return Err(ApiError::forbidden("Only admins may list deleted images."));
    }
    let limits = &app.config.limits;
    let mut first = 0;
    let mut limit = limits.limit_param_default;
    for (name, value) in list_query::decode(query)? {
        match name.as_str() {
            "limit" => limit = list_query::parse_limit(&value)?,
            "marker" => {
                let row = value.parse();
                let name = "marker";
                first = row.map_err(|_| BadQuery::Value { name, value })?;
            }
            _ => {}
        }
    }
    let view = app.registry.read().await?;
    let limit = limit.min(limits.api_limit_max);
    let page = view.pending_delete_images_from(first, Timestamp(u64::MAX), limit)?;
    let mut body = json!({"images": Value::from_iter(page.iter().map(|image| render_deleted_image(app, image)))});
    if let Some(last) = page.last()
        && page.len() == limit
    {
        let marker = last.row.saturating_add(1);
        body["next"] = format!("/v2/deleted_images?limit={limit}&marker={marker}").into();
    }
    responses::budgeted_json_value(app, &body)
}

/// Refuses to delete a deactivated image, as Glance does for admins. Only an active image can be retained, so the
/// deletion would destroy data that the operator expects to be able to restore.
pub(super) fn refuse_deletion_without_retention(image: &Image) -> ApiResult<()> {
    if image.status == Status::Deactivated {
        return Err(ApiError::bad_request(
            "Image status transition from deactivated to pending_delete is not allowed. Reactivate the image first.",
        ));
    }
    Ok(())
}

fn render_deleted_image(app: &ApiState, image: &Image) -> Value {
    let kept_until = image
        .updated_at
        .plus(app.config.workers.reaper.keep_deleted);
    json!({
        "id": image.id.to_string(),
        "name": image.attributes.name,
        "owner": image.attributes.owner,
        "size": image.size,
        "deleted_at": timestamp::text(image.updated_at),
        "kept_until": timestamp::text(kept_until),
    })
}
