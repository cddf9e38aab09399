//! Evaluates a download's conditional and range headers and builds the response headers. Nodes and edges share this
//! code.

use std::time::Duration;

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use futures_util::{TryStreamExt as _, stream};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header, request::Parts,
};

use crate::{
    conditional::{self, Condition},
    error::HttpError,
    range::{self, RequestedRange},
};

const CONTENT_MD5: HeaderName = HeaderName::from_static("content-md5");

/// How long a range waits for the verification of its image before it gets 503.
pub const MAX_VERIFICATION_WAIT: Duration = Duration::from_secs(300);

/// Returns the answer to an edge's authorization check, which asks for one byte, while ranges must wait for the image's
/// verification. That wait would also delay the edge's whole downloads. Edges know the status from Glance's stores
/// without ranges, and the header tells them to ask with `HEAD` instead.
pub fn ranges_are_delayed() -> HttpError {
    HttpError::bad_request("Ranges of this image must wait until its data is verified.")
        .with_header(header::ACCEPT_RANGES, HeaderValue::from_static("none"))
}

/// Returns true if the client downloads with `python-requests`, which may accept a body that is shorter than announced.
pub(crate) fn uses_python_requests(user_agent: &str) -> bool {
    user_agent.contains("python-glanceclient") || user_agent.contains("python-requests")
}

/// Fails with 505 if a download without a hash would need chunks to show this client a cut, and cannot have them.
pub fn reject_python_over_http_1_0(request: &Parts) -> Result<(), HttpError> {
    if request.version == Version::HTTP_10
        && let Some(agent) = request.headers.get(header::USER_AGENT)
        && agent.to_str().is_ok_and(uses_python_requests)
    {
        return Err(HttpError::new(
            StatusCode::HTTP_VERSION_NOT_SUPPORTED,
            "This image has no hash, so its download needs HTTP/1.1. In nginx, set proxy_http_version 1.1.",
        ));
    }
    Ok(())
}

/// The metadata needed to respond to a download, known before any data is read.
pub struct Delivery<'a> {
    /// The size of the image data in bytes.
    pub length: u64,
    /// The data's `ETag`, or `None` if the image has no manifest yet.
    pub etag: Option<HeaderValue>,
    /// The MD5 checksum in hex.
    pub checksum: Option<&'a str>,
    /// Whether the image's record has any hash with which the client can verify these bytes.
    pub has_hash: bool,
}

impl Delivery<'_> {
    /// Returns the bytes that the request asks for, or `None` if the client's copy is current and the response should
    /// be [`Delivery::not_modified`]. Fails with 412 if a precondition fails, with 400 or 416 for a bad range, and with 505
    /// if the client could not tell that the download was cut off.
    pub fn requested_range(&self, request: &Parts) -> Result<Option<RequestedRange>, HttpError> {
        let wanted = self.evaluate_headers(request)?;
        if let Some(wanted) = &wanted
            && self.is_unprotected(request, wanted)
        {
            reject_python_over_http_1_0(request)?;
        }
        Ok(wanted)
    }

    fn evaluate_headers(&self, request: &Parts) -> Result<Option<RequestedRange>, HttpError> {
        let (method, headers) = (&request.method, &request.headers);
        let tag = self.etag.as_ref().and_then(|etag| etag.to_str().ok());
        let tag = tag.unwrap_or_default();
        match conditional::evaluate(method, headers, Some(tag)) {
            Condition::NotModified => Ok(None),
            Condition::Failed => Err(HttpError::new(
                StatusCode::PRECONDITION_FAILED,
                "the image data's ETag does not match If-Match",
            )),
            // RFC 9110 14.2: `Range` applies only to GET.
            Condition::Proceed
                if *method == Method::GET && conditional::if_range_holds(headers, tag) =>
            {
                let wanted = range::requested_range(headers, self.length);
                wanted
                    .map(Some)
                    .map_err(|error| HttpError::from_range(error, self.length))
            }
            Condition::Proceed => Ok(Some(RequestedRange::Whole)),
        }
    }

    /// Builds a 304 response.
    pub fn not_modified(self) -> Response {
        let mut response = StatusCode::NOT_MODIFIED.into_response();
        response
            .headers_mut()
            .extend(self.etag.map(|etag| (header::ETAG, etag)));
        response
    }

    /// Builds a 200 or 206 response around `body`.
    pub fn build_response(
        self,
        request: &Parts,
        wanted: &RequestedRange,
        mut body: Body,
    ) -> Response {
        let part = wanted.bytes(self.length);
        // Leave capacity for the headers added later, to avoid reallocating the map.
        let mut out = HeaderMap::with_capacity(12);
        out.insert(
            header::CONTENT_TYPE,
            const { HeaderValue::from_static("application/octet-stream") },
        );
        if self.is_unprotected(request, wanted) && request.version != Version::HTTP_10 {
            body = without_declared_length(body, self.length);
        } else {
            out.insert(header::CONTENT_LENGTH, (part.end - part.start).into());
        }
        out.insert(
            header::ACCEPT_RANGES,
            const { HeaderValue::from_static("bytes") },
        );
        if let Some(etag) = self.etag {
            out.insert(header::ETAG, etag);
        }
        // Image API clients expect `Content-MD5` to be the hex MD5 of the whole image, even in a 206 response.
        let md5 = self
            .checksum
            .filter(|md5| !md5.is_empty())
            .and_then(|md5| HeaderValue::from_bytes(md5.as_bytes()).ok());
        if let Some(md5) = md5 {
            out.insert(CONTENT_MD5, md5);
        }
        let mut response = Response::new(body);
        if let RequestedRange::Part(part) = wanted {
            out.insert(
                header::CONTENT_RANGE,
                range::content_range(part, self.length),
            );
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        *response.headers_mut() = out;
        response
    }

    /// Returns true if only the framing can tell the client that its download was cut off.
    ///
    /// urllib3 1.26, and so OpenStack up to 2025.2, accepts a body that is shorter than its `Content-Length`, but not a
    /// chunked body without its end. HTTP/1.0 has no chunks, so there the length is the only protection. The listener
    /// hides that version if it can only be a proxy's (`serve/http_version.rs`).
    fn is_unprotected(&self, request: &Parts, wanted: &RequestedRange) -> bool {
        !self.has_hash
            && self.length > 0
            && *wanted == RequestedRange::Whole
            && request.method == Method::GET
    }
}

/// Hides the body's length from the server, which then sends it in chunks. The server can no longer compare the two, so
/// the new body fails unless it has `length` bytes.
fn without_declared_length(body: Body, length: u64) -> Body {
    let start = (body.into_data_stream(), 0);
    Body::from_stream(stream::try_unfold(
        start,
        move |(mut pieces, sent)| async move {
            match pieces.try_next().await? {
                Some(piece) => {
                    let sent = sent + piece.len() as u64;
                    Ok(Some((piece, (pieces, sent))))
                }
                None if sent == length => Ok(None),
                None => Err(axum::Error::new(format!(
                    "the data has {sent} bytes instead of {length}"
                ))),
            }
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn chunked_body_of_another_length_fails() {
        for (length, is_complete) in [(3, false), (4, true), (5, false)] {
            let body = without_declared_length(Body::from("data"), length);
            let read = axum::body::to_bytes(body, 100).await;
            assert_eq!(read.is_ok(), is_complete, "{length}");
        }
    }
}
