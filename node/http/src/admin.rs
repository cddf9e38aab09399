//! Responses and middleware that the admin listeners of nodes and edges share.

use axum::{
    extract::Request,
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use http::{
    StatusCode,
    header::{CONTENT_TYPE, ORIGIN},
};
use serde::Serialize;

/// Rejects state-changing requests that a browser sent on behalf of a web page, recognized by the `Origin` header.
pub async fn reject_browser_requests(request: Request, next: Next) -> Response {
    if !request.method().is_safe() && request.headers().contains_key(ORIGIN) {
        return error_response(
            StatusCode::FORBIDDEN,
            "the admin listener accepts no changes from web pages",
        );
    }
    next.run(request).await
}

/// Builds an error response with the JSON body `{"error": why}`.
pub fn error_response(status: StatusCode, why: impl ToString) -> Response {
    json(status, &serde_json::json!({"error": why.to_string()}))
}

/// Builds a JSON response, or a 500 response if `value` cannot be serialized.
pub fn json(status: StatusCode, value: &impl Serialize) -> Response {
    match serde_json::to_string(value) {
        Ok(text) => (status, [(CONTENT_TYPE, "application/json")], text + "\n").into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
