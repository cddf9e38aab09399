//! Handlers for `/v2/images/{id}/tags/{tag}`.

use glimpse_auth::Context;
use glimpse_protocol::attribute;
use glimpse_registry::{Error::Rejected, outcome::Rejection};
use http::HeaderMap;

use crate::{ApiError, ApiResult, authorize, request::precondition, responses, state::ApiState};

/// `PUT`: adds the tag. Also returns 204 if the image already has it.
pub(crate) async fn add_tag(
    app: &ApiState,
    context: &Context,
    id: &str,
    tag: &str,
    headers: &HeaderMap,
) -> ApiResult {
    attribute::check_tag(tag)?;
    let image = authorize::find_allowed_image(app, context, id, "modify_image").await?;
    let registry = precondition::registry_with_if_match(&app.registry, headers, &image)?;
    let quota = app.config.limits.image_tag_quota;
    match registry.add_tag(image.id, tag.to_owned(), quota).await {
        Err(Rejected(Rejection::CountQuota {
            attempted, limit, ..
        })) => Err(ApiError::too_large(format!(
            "Image tag limit exceeded for image {id}: attempted: {attempted}, maximum: {limit}."
        ))),
        Err(error) => Err(error.into()),
        Ok(()) => Ok(responses::no_content()),
    }
}

/// `DELETE`: removes the tag, or fails with 404 if the image does not have it.
pub(crate) async fn remove_tag(
    app: &ApiState,
    context: &Context,
    id: &str,
    tag: &str,
    headers: &HeaderMap,
) -> ApiResult {
    let image = authorize::find_allowed_image(app, context, id, "modify_image").await?;
    let registry = precondition::registry_with_if_match(&app.registry, headers, &image)?;
    registry.remove_tag(image.id, tag.to_owned()).await?;
    Ok(responses::no_content())
}
