//! Accepts or generates the id of a request, in the format of OpenStack services.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, StatusCode};

use crate::error::HttpError;

/// The header that carries the request ID.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-openstack-request-id");

/// Returns the client's request ID, prefixed with `req-` if necessary, or a new ID if the client sent none.
pub fn adopt_or_generate(
    sent: Option<&HeaderValue>,
    limit: usize,
) -> Result<HeaderValue, HttpError> {
    let text = sent.and_then(|value| value.to_str().ok());
    let Some(text) = text.filter(|text| !text.trim().is_empty()) else {
        return Ok(generate_id());
    };
    if text.len() > limit {
        return Err(HttpError::new(
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            format!("The request ID is longer than {limit} characters."),
        ));
    }
    if text.starts_with("req-") {
        // Copy the bytes, because cloning the header value would keep the connection's whole read buffer in memory.
        return Ok(HeaderValue::from_bytes(text.as_bytes()).unwrap_or_else(|_| generate_id()));
    }
    Ok(HeaderValue::try_from(format!("req-{text}")).unwrap_or_else(|_| generate_id()))
}

/// Generates a request ID: `req-` followed by a random UUID.
pub fn generate_id() -> HeaderValue {
    let mut text = *b"req-00000000-0000-0000-0000-000000000000";
    let id = uuid::Builder::from_random_bytes(rand::random()).into_uuid();
    if let Some(place) = text.last_chunk_mut::<{ uuid::fmt::Hyphenated::LENGTH }>() {
        id.hyphenated().encode_lower(place);
    }
    // The ID is always cloned. A copied slice would need a second allocation for that, and an owner does not.
    HeaderValue::from_maybe_shared(Bytes::from_owner(text))
        .unwrap_or(HeaderValue::from_static("req-"))
}
