//! Handlers for `POST /v2/images/{id}/actions/{deactivate, reactivate, restore}`.

use axum::response::Response;
use glimpse_auth::Context;
use glimpse_http::error::ApiError;
use glimpse_registry::{
    Error as RegistryError, image::ImageId, outcome::Rejection, status::Status,
};
use http::{HeaderMap, StatusCode};

use crate::{authorize, request::precondition, responses, state::ApiState};

/// Deactivates an image, so that only admins can download it. Also returns 204 if it is already deactivated.
pub(crate) async fn deactivate(
    app: &ApiState,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    set_active(app, context, id, headers, "deactivate", Status::Deactivated).await
}

/// Reactivates an image. Also returns 204 if it is already active.
pub(crate) async fn reactivate(
    app: &ApiState,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    set_active(app, context, id, headers, "reactivate", Status::Active).await
}

/// Restores a deleted image whose data is still retained. Non-admins get 404.
pub(crate) async fn restore(
    app: &ApiState,
    context: &Context,
    id: &str,
) -> Result<Response, ApiError> {
    let key = id.parse::<ImageId>().ok().filter(|_| context.is_admin);
    let key = key.ok_or_else(|| ApiError::no_image(id))?;
    match app.registry.restore_image(key).await {
        Ok(()) => Ok(responses::no_content()),
        Err(RegistryError::Rejected(Rejection::ImageNotFound)) => Err(ApiError::no_image(id)),
        Err(error) => Err(error.into()),
    }
}

async fn set_active(
    app: &ApiState,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
    action: &'static str,
    to: Status,
) -> Result<Response, ApiError> {
    let image = authorize::find_current(app, context, id).await?;
    authorize::check(&app.policy, action, context, &image)?;
    // The registry's own check is not enough: it allows `queued` → `active` for uploads, which is not a valid
    // reactivation.
    if !matches!(image.status, Status::Active | Status::Deactivated) {
        return Err(ApiError::forbidden(format!(
            "Not allowed to {action} image in status '{}'",
            image.status.as_str()
        )));
    }
    precondition::guarded_registry(&app.registry, headers, &image)?
        .set_status(image.id, to)
        .await
        .map_err(|error| ApiError::moving(error, StatusCode::FORBIDDEN))?;
    Ok(responses::no_content())
}
