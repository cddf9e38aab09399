//! Handlers for `POST /v2/images/{id}/actions/{deactivate, reactivate, restore}`.

use glimpse_auth::Context;
use glimpse_base::ImageId;
use glimpse_model::status::Status;
use glimpse_registry::{Error::Rejected, outcome::Rejection};
use http::{HeaderMap, StatusCode};

use crate::{
    ApiError, ApiResult, authorize, images::encryption::KeyConsumer, request::precondition,
    responses, state::ApiState,
};

/// Restores a deleted image whose data is still retained. Non-admins get 404.
pub(crate) async fn restore_image(
    app: &ApiState,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
) -> ApiResult {
    let key = if context.is_admin {
        id.parse::<ImageId>().ok()
    } else {
        None
    };
    let key = key.ok_or_else(|| ApiError::no_image(id))?;

    let image = app.registry.read().await?.image(key)?;
    if let Some(image) = &image
        && image.is_deleted()
        && image.locations.is_empty()
        && image.size > Some(0)
    {
        return Err(ApiError::conflict(
            "The image cannot be restored, because it has no location. Glance's own purge removes the locations of \
             deleted images. To find the data and upload it as a new image, run `glimpse doctor orphans` on each node.",
        ));
    }

    match app.registry.restore_image(key).await {
        Err(Rejected(Rejection::ImageNotFound)) => return Err(ApiError::no_image(id)),
        result => result?,
    }

    let token = glimpse_auth::token(headers);
    if let Some(consumer) = image.and_then(|image| KeyConsumer::new(key, &image.attributes, token))
    {
        consumer.register_if_possible(app).await;
    }
    Ok(responses::no_content())
}

/// Deactivates an image, so that only admins can download it, or reactivates it. Also returns 204 if the image already
/// has that status.
pub(crate) async fn deactivate_or_reactivate_image(
    app: &ApiState,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
    active: bool,
) -> ApiResult {
    let (action, to) = if active {
        ("reactivate", Status::Active)
    } else {
        ("deactivate", Status::Deactivated)
    };
    let image = authorize::find_allowed_image(app, context, id, action).await?;
    // Check the status here too. The registry allows `queued` → `active` for uploads, so it would let a client
    // reactivate an image that has no data.
    if !matches!(image.status, Status::Active | Status::Deactivated) {
        return Err(ApiError::forbidden(format!(
            "Not allowed to {action} image in status '{}'",
            image.status.as_str()
        )));
    }
    precondition::registry_with_if_match(&app.registry, headers, &image)?
        .set_status(image.id, to)
        .await
        .map_err(|error| ApiError::from_status_change(error, StatusCode::FORBIDDEN))?;
    Ok(responses::no_content())
}
