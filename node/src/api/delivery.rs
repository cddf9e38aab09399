//! What a download's conditions and range come to, and the fields of its answer (image-api 1.4): the same at a node and
//! at an edge.

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header, request::Parts};

use super::error::ApiError;
use crate::http::{
    conditional::{self, Condition},
    range::{self, Wanted},
};

/// What is known of an image's data before a byte of it is read.
pub(crate) struct Delivery<'a> {
    /// Bytes.
    pub(crate) length: u64,
    /// None: no manifest vouches for it yet.
    pub(crate) etag: Option<HeaderValue>,
    /// MD5, in hex.
    pub(crate) checksum: Option<&'a str>,
}

impl Delivery<'_> {
    /// What a request wants of it; none: the client has it, and gets [`Delivery::not_modified`]. Fails with 412, and with 400 or
    /// 416 for its range.
    pub(crate) fn wanted(&self, request: &Parts) -> Result<Option<Wanted>, ApiError> {
        let (method, headers) = (&request.method, &request.headers);
        let tag = self.etag.as_ref().and_then(|etag| etag.to_str().ok());
        let tag = tag.unwrap_or_default();
        match conditional::evaluate(method, headers, Some(tag)) {
            Condition::NotModified => Ok(None),
            Condition::Failed => Err(ApiError::new(
                StatusCode::PRECONDITION_FAILED,
                "the image data is not what If-Match names",
            )),
            // RFC 9110 14.2: a range means something to GET only.
            Condition::Proceed
                if *method == Method::GET && conditional::if_range_holds(headers, tag) =>
            {
                let wanted = range::wanted(headers, self.length);
                wanted
                    .map(Some)
                    .map_err(|error| ApiError::of_range(error, self.length))
            }
            Condition::Proceed => Ok(Some(Wanted::Whole)),
        }
    }

    /// 304
    pub(crate) fn not_modified(self) -> Response {
        let mut response = StatusCode::NOT_MODIFIED.into_response();
        response
            .headers_mut()
            .extend(self.etag.map(|etag| (header::ETAG, etag)));
        response
    }

    /// 200 or 206, with the bytes that were wanted.
    pub(crate) fn answer(self, wanted: &Wanted, body: Body) -> Response {
        let part = wanted.bytes(self.length);
        // With those that are added later: past its room the map is made anew.
        let mut out = HeaderMap::with_capacity(12);
        out.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/octet-stream"),
        );
        out.insert(header::CONTENT_LENGTH, (part.end - part.start).into());
        out.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        out.extend(self.etag.map(|etag| (header::ETAG, etag)));
        // Hex of the whole image, as clients expect it, also on 206.
        let md5 = self
            .checksum
            .and_then(|md5| HeaderValue::from_str(md5).ok());
        out.extend(md5.map(|md5| (HeaderName::from_static("content-md5"), md5)));
        let mut response = Response::new(body);
        if let Wanted::Part(part) = wanted {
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
