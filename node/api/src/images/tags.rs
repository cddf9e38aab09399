//! Handlers for `/v2/images/{id}/tags/{tag}`.

use axum::response::Response;
use glimpse_auth::Context;
use glimpse_http::error::ApiError;
use glimpse_protocol::attribute;
use glimpse_registry::{Error as RegistryError, Registry, image::ImageId, outcome::Rejection};
use http::HeaderMap;

use crate::{authorize, request::precondition, responses, state::ApiState};

/// `PUT`: adds the tag. Also returns 204 if the image already has it.
pub(crate) async fn add(
    app: &ApiState,
    context: &Context,
    id: &str,
    tag: &str,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    attribute::check_tag(tag)?;
    let (image, registry) = check_modifiable(app, context, id, headers).await?;
    let quota = app.config.limits.image_tag_quota;
    match registry.add_tag(image, tag.to_owned(), quota).await {
        Err(RegistryError::Rejected(Rejection::CountQuota {
            attempted, limit, ..
        })) => Err(ApiError::too_large(format!(
            "Image tag limit exceeded for image {id}: attempted: {attempted}, maximum: {limit}."
        ))),
        result => {
            result?;
            Ok(responses::no_content())
        }
    }
}

/// `DELETE`: removes the tag, or fails with 404 if the image does not have it.
pub(crate) async fn remove(
    app: &ApiState,
    context: &Context,
    id: &str,
    tag: &str,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let (image, registry) = check_modifiable(app, context, id, headers).await?;
    registry.remove_tag(image, tag.to_owned()).await?;
    Ok(responses::no_content())
}

/// Checks that the caller may modify the image. Returns its ID and a registry handle that enforces the request's
/// `If-Match`.
async fn check_modifiable(
    app: &ApiState,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
) -> Result<(ImageId, Registry), ApiError> {
    let image = authorize::find_current(app, context, id).await?;
    authorize::check(&app.policy, "modify_image", context, &image)?;
    let registry = precondition::guarded_registry(&app.registry, headers, &image)?;
    Ok((image.id, registry))
}
