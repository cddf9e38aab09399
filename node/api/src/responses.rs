//! Builds the kinds of response that many handlers return.

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use glimpse_protocol::list_query;
use http::{HeaderName, HeaderValue, StatusCode, header};
use serde_json::Value;

use crate::{
    ApiError, ApiResult,
    memory::{self, MemoryReservation},
    state::ApiState,
};

/// Builds a 200 response with a JSON body of any size. The body counts against the memory budget until it has been
/// sent.
pub(crate) fn budgeted_json_response(
    mut reserved: MemoryReservation,
    mut out: Vec<u8>,
) -> ApiResult {
    if out.capacity() > memory::MAX_UNCOUNTED_BYTES {
        out.shrink_to_fit();
    }
    reserved.resize(out.len())?;
    Ok(json(reserved.attach_to_bytes(out)))
}

/// Serializes `value` into a response that counts against the memory budget.
pub(crate) fn budgeted_json_value(app: &ApiState, value: &Value) -> ApiResult {
    budgeted_json_response(app.memory.reservation(), value.to_string().into_bytes())
}

/// Builds a 200 JSON response outside the memory budget. The body must be small or shared between responses.
pub(crate) fn json(body: impl Into<Body>) -> Response {
    typed_body_response("application/json", body)
}

/// Builds a 200 response with the given `Content-Type`.
pub(crate) fn typed_body_response(media_type: &'static str, body: impl Into<Body>) -> Response {
    let media_type = HeaderValue::from_static(media_type);
    with_header(Response::new(body.into()), header::CONTENT_TYPE, media_type)
}

pub(crate) fn no_content() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

pub(crate) fn with_status(mut response: Response, status: StatusCode) -> Response {
    *response.status_mut() = status;
    response
}

pub(crate) fn with_header(
    mut response: Response,
    name: HeaderName,
    value: HeaderValue,
) -> Response {
    response.headers_mut().insert(name, value);
    response
}

/// Turns a response into a 201 with `url` as its `Location`. The header is omitted if `url` is not a valid value.
pub(crate) fn created_with_location(mut response: Response, url: String) -> Response {
    // The base URL can contain non-ASCII characters, which `HeaderValue` accepts only as bytes.
    if let Ok(url) = HeaderValue::try_from(url.into_bytes()) {
        response.headers_mut().insert(header::LOCATION, url);
    }
    with_status(response, StatusCode::CREATED)
}

/// Builds the link to the first page of a list, or to the page after `marker`.
pub(crate) fn pagination_link(
    path: &str,
    query: &[(String, String)],
    marker: Option<String>,
) -> String {
    let marker = marker.map(|marker| ("marker".to_owned(), marker));
    let mut out = path.as_bytes().to_vec();
    for (index, (name, value)) in query.iter().chain(&marker).enumerate() {
        out.push(if index == 0 { b'?' } else { b'&' });
        list_query::encode(&mut out, name);
        out.push(b'=');
        list_query::encode(&mut out, value);
    }
    String::from_utf8_lossy(&out).into_owned()
}

/// Adds `Connection: close` to an error, because a connection with a partly read body cannot be reused.
pub(crate) fn with_connection_close(error: ApiError) -> ApiError {
    error.with_header(header::CONNECTION, HeaderValue::from_static("close"))
}
