//! Evaluates a download's conditional and range headers and builds the response headers. Nodes and edges share this
//! code.

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header, request::Parts};

use crate::{
    conditional::{self, Condition},
    error::HttpError,
    range::{self, RequestedRange},
};

const CONTENT_MD5: HeaderName = HeaderName::from_static("content-md5");

/// The metadata needed to respond to a download, known before any data is read.
pub struct Delivery<'a> {
    /// The size of the image data in bytes.
    pub length: u64,
    /// The data's `ETag`, or `None` if the image has no manifest yet.
    pub etag: Option<HeaderValue>,
    /// The MD5 checksum in hex.
    pub checksum: Option<&'a str>,
}

impl Delivery<'_> {
    /// Returns the bytes that the request asks for, or `None` if the client's copy is current and the response should
    /// be [`Delivery::not_modified`]. Fails with 412 if a precondition fails, and with 400 or 416 for a bad range.
    pub fn requested_range(&self, request: &Parts) -> Result<Option<RequestedRange>, HttpError> {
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
    pub fn build_response(self, wanted: &RequestedRange, body: Body) -> Response {
        let part = wanted.bytes(self.length);
        // Leave capacity for the headers added later, to avoid reallocating the map.
        let mut out = HeaderMap::with_capacity(12);
        out.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/octet-stream"),
        );
        out.insert(header::CONTENT_LENGTH, (part.end - part.start).into());
        out.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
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
}
