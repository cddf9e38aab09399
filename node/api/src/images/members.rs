//! Handlers for `/v2/images/{id}/members`, the projects that an image is shared with.

use std::sync::Arc;

use axum::{body::Body, response::Response};
use glimpse_auth::Context;
use glimpse_base::timestamp;
use glimpse_model::image::{Image, Member, MemberStatus, Visibility};
use glimpse_protocol::attribute;
use glimpse_registry::{Error::Rejected, View, outcome::Rejection};
use http::{HeaderMap, Request, StatusCode};
use serde_json::Value;

use crate::{
    ApiError, ApiResult, authorize,
    images::image_view::{write_comma_separated, write_json_string},
    request::{body, precondition},
    responses,
    state::ApiState,
};

/// Maximum length of a member's project ID, in characters.
const MAX_MEMBER_LENGTH: usize = 255;

/// `GET .../members`
pub(crate) async fn list_image_members(app: &ApiState, context: &Context, id: &str) -> ApiResult {
    let view = app.registry.read().await?;
    let image = authorize::find_visible_image(&view, context, id)?;
    require_shared_image(app, context, &image)?;
    authorize::enforce_image_policy(app, "get_members", context, &image)?;
    let members = view.members(image.id)?;
    let mut out = Vec::with_capacity(64 + members.len() * 256);
    out.extend_from_slice(b"{\"members\":[");
    let visible = members
        .iter()
        .filter(|member| may_see_member(app, context, &image, &member.member_id));
    write_comma_separated(&mut out, visible, write_member_json);
    out.extend_from_slice(b"],\"schema\":\"/v2/schemas/members\"}");
    responses::budgeted_json_response(app.memory.reservation(), out)
}

/// `POST .../members`
pub(crate) async fn add_member(
    app: &ApiState,
    context: &Context,
    id: &str,
    request: Request<Body>,
) -> ApiResult {
    let headers = request.headers().clone();
    let expected = "Expected a member in the form: {\"member\": \"project_id\"}";
    let member = read_request_body_string_field(app, request, "member", expected).await?;
    if member.is_empty() {
        return Err(ApiError::bad_request("Member can't be empty"));
    }
    if member.chars().count() > MAX_MEMBER_LENGTH {
        return Err(ApiError::bad_request(format!(
            "Member can't be longer than {MAX_MEMBER_LENGTH} characters"
        )));
    }
    attribute::reject_4_byte_chars(&member)?;
    let image = authorize::find_current_visible_image(app, context, id).await?;
    require_shared_image(app, context, &image)?;
    authorize::enforce_image_policy(app, "add_member", context, &image)?;
    let quota = app.config.limits.image_member_quota;
    let added = precondition::registry_with_if_match(&app.registry, &headers, &image)?
        .add_member(image.id, member.clone(), quota)
        .await;
    match added {
        Err(Rejected(Rejection::MemberExists)) => Err(ApiError::conflict(format!(
            "Member {member} is duplicated for image {id}"
        ))),
        Err(Rejected(Rejection::CountQuota {
            attempted, limit, ..
        })) => Err(ApiError::too_large(format!(
            "Image member limit exceeded for image {id}: attempted: {attempted}, maximum: {limit}."
        ))),
        result => Ok(image_member_response(&result?)),
    }
}

/// `GET .../members/{member}`. A denial is reported as 404 rather than 403.
pub(crate) async fn show_image_member(
    app: &ApiState,
    context: &Context,
    id: &str,
    member: &str,
) -> ApiResult {
    let view = app.registry.read().await?;
    let image = authorize::find_visible_image(&view, context, id)?;
    require_shared_image(app, context, &image)
        .and_then(|()| find_visible_member(app, context, &view, &image, member))
        .map(|found| image_member_response(&found))
        .map_err(|error| match error.status {
            StatusCode::FORBIDDEN => ApiError::not_found(error.0.message),
            _ => error,
        })
}

/// `PUT .../members/{member}`
pub(crate) async fn set_image_member_status(
    app: &ApiState,
    context: &Context,
    id: &str,
    member: &str,
    request: Request<Body>,
) -> ApiResult {
    let headers = request.headers().clone();
    let expected = "Expected a status in the form: {\"status\": \"status\"}";
    let status = read_request_body_string_field(app, request, "status", expected).await?;
    let image = find_image_with_member(app, context, id, member).await?;
    authorize::check_member_policy(&app.policy, "modify_member", context, &image, member)?;
    let status = MemberStatus::parse(&status).ok_or_else(|| {
        ApiError::bad_request(
            "Incorrect request: Status must be \"pending\", \"accepted\" or \"rejected\".",
        )
    })?;
    let updated = precondition::registry_with_if_match(&app.registry, &headers, &image)?
        .set_member_status(image.id, member.to_owned(), status)
        .await?;
    Ok(image_member_response(&updated))
}

/// `DELETE .../members/{member}`
pub(crate) async fn delete_image_member(
    app: &ApiState,
    context: &Context,
    id: &str,
    member: &str,
    headers: &HeaderMap,
) -> ApiResult {
    let image = find_image_with_member(app, context, id, member).await?;
    authorize::check_member_policy(&app.policy, "delete_member", context, &image, member)?;
    precondition::registry_with_if_match(&app.registry, headers, &image)?
        .remove_member(image.id, member.to_owned())
        .await?;
    Ok(responses::no_content())
}

/// Looks up a shared image and checks that it has this member and that the caller may see the member.
async fn find_image_with_member(
    app: &ApiState,
    context: &Context,
    id: &str,
    member: &str,
) -> ApiResult<Arc<Image>> {
    let view = app.registry.read().await?;
    let image = authorize::find_visible_image(&view, context, id)?;
    require_shared_image(app, context, &image)?;
    // Like Glance, return 403 before looking up the member, so that the response does not reveal whether it exists.
    authorize::enforce_image_policy(app, "get_member", context, &image)?;
    find_visible_member(app, context, &view, &image, member)?;
    Ok(image)
}

fn find_visible_member(
    app: &ApiState,
    context: &Context,
    view: &View,
    image: &Image,
    member: &str,
) -> ApiResult<Member> {
    if may_see_member(app, context, image, member)
        && let Some(found) = view.member(image.id, member)?
    {
        return Ok(found);
    }
    Err(ApiError::not_found(format!(
        "{member} not found in the member list of the image {}.",
        image.id
    )))
}

/// Returns whether the caller may see this member of the image. The owner and admins see all members, and any other
/// project only itself. As in Glance, the policy rule `get_member` can hide more members but not reveal more.
fn may_see_member(app: &ApiState, context: &Context, image: &Image, member: &str) -> bool {
    authorize::check_member_policy(&app.policy, "get_member", context, image, member).is_ok()
}

/// Fails with 403 unless the image is shared. `get_image` is checked first, so that the error reveals nothing about an
/// image that the caller may not see.
fn require_shared_image(app: &ApiState, context: &Context, image: &Image) -> ApiResult<()> {
    authorize::enforce_image_policy(app, "get_image", context, image)?;
    if image.attributes.visibility == Visibility::Shared {
        Ok(())
    } else {
        Err(ApiError::forbidden("Only shared images have members."))
    }
}

/// Reads a JSON object from the request body and returns its string field `name`.
async fn read_request_body_string_field(
    app: &ApiState,
    request: Request<Body>,
    name: &str,
    expected: &str,
) -> ApiResult<String> {
    let (Value::Object(mut members), _) = body::read_json_body(request, app).await? else {
        return Err(ApiError::bad_request(expected));
    };
    match members.remove(name) {
        Some(Value::String(text)) => Ok(text),
        Some(_) => Err(ApiError::bad_request(expected)),
        None => Err(ApiError::bad_request(format!("{name} not specified"))),
    }
}

fn image_member_response(member: &Member) -> Response {
    let mut out = Vec::with_capacity(256);
    write_member_json(&mut out, member);
    responses::json(out)
}

fn write_member_json(out: &mut Vec<u8>, member: &Member) {
    out.extend_from_slice(b"{\"member_id\":");
    write_json_string(out, &member.member_id);
    out.extend_from_slice(b",\"image_id\":\"");
    out.extend_from_slice(member.image_id.to_string().as_bytes());
    out.extend_from_slice(b"\",\"status\":\"");
    out.extend_from_slice(member.status.as_str().as_bytes());
    out.extend_from_slice(b"\",\"created_at\":\"");
    timestamp::write(out, member.created_at);
    out.extend_from_slice(b"\",\"updated_at\":\"");
    timestamp::write(out, member.updated_at);
    out.extend_from_slice(b"\",\"schema\":\"/v2/schemas/member\"}");
}
