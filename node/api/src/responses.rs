//! Builds the kinds of response that many handlers return.

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use glimpse_http::error::ApiError;
use http::{HeaderValue, StatusCode, header};

use crate::memory::{self, MemoryReservation};

/// Builds a 200 response with a JSON body of any size. The body counts against the memory budget until it has been
/// sent.
pub(crate) fn budgeted_json(
    mut room: MemoryReservation,
    mut out: Vec<u8>,
) -> Result<Response, ApiError> {
    if out.capacity() > memory::MAX_UNCOUNTED_BYTES {
        out.shrink_to_fit();
    }
    room.resize(out.len())?;
    Ok(json(room.attach(out)))
}

/// Builds a 200 JSON response outside the memory budget. The body must be small or shared between responses.
pub(crate) fn json(body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    response
}

/// Builds a 204 response.
pub(crate) fn no_content() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// Adds `Connection: close` to an error, because a connection with a partly read body cannot be reused.
pub(crate) fn with_connection_close(mut error: ApiError) -> ApiError {
    error
        .headers
        .push((header::CONNECTION, HeaderValue::from_static("close")));
    error
}
