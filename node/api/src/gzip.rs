//! Compresses JSON responses for clients that accept gzip (`api.gzip`), as Glance's `gzip` filter does.
//!
//! Image data and streams are never compressed. The `ETag` is left unchanged, because it identifies the record's
//! version and clients send it back in `If-Match`.

use std::{io::Write as _, sync::Arc};

use axum::{
    body::{Body, to_bytes},
    response::Response,
};
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body::Body as _;

use crate::{
    ApiError, ApiResult, concurrency,
    memory::{self, MemoryBudget},
};

/// Returns whether `Accept-Encoding` allows gzip. An explicit `gzip` entry overrides `*` (RFC 9110 12.5.3).
pub(crate) fn client_accepts_gzip(request: &HeaderMap) -> bool {
    let lines = request.get_all(header::ACCEPT_ENCODING).iter();
    let lines = lines.filter_map(|line| line.to_str().ok());
    let mut by_wildcard = false;
    for entry in lines.flat_map(|line| line.split(',')) {
        let (coding, parameter) = entry.split_once(';').unwrap_or((entry, ""));
        let quality = parameter.split_once('=').map_or("1", |(_, number)| number);
        let is_allowed = quality
            .trim()
            .parse::<f32>()
            .is_ok_and(|quality| quality > 0.0);
        match coding.trim() {
            "*" => by_wildcard = is_allowed,
            coding if coding.eq_ignore_ascii_case("gzip") => return is_allowed,
            _ => {}
        }
    }
    by_wildcard
}

/// Adds `Vary` to a JSON response and compresses it if the client accepts gzip. The response is sent uncompressed if
/// the compressed copy does not fit in `limits.json_memory`.
pub(crate) async fn compress_response(
    memory: &Arc<MemoryBudget>,
    mut response: Response,
    is_accepted: bool,
) -> ApiResult {
    if !is_compressible_json_response(&response) {
        return Ok(response);
    }
    let vary = HeaderValue::from_static("Accept-Encoding");
    response.headers_mut().append(header::VARY, vary);
    if !is_accepted {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let plain = to_bytes(body, usize::MAX).await;
    let plain = plain.map_err(|error| ApiError::unavailable(error.to_string()))?;
    let compressed = if plain.len() <= memory::MAX_UNCOUNTED_BYTES {
        gzip_bytes(&plain)
    } else {
        let plain = plain.clone();
        concurrency::run_blocking(move || gzip_bytes(&plain)).await?
    };
    let mut reserved = memory.reservation();
    let body = match compressed {
        Ok(compressed) if reserved.resize(compressed.len()).is_ok() => {
            head.headers.remove(header::CONTENT_LENGTH);
            let gzip = HeaderValue::from_static("gzip");
            head.headers.insert(header::CONTENT_ENCODING, gzip);
            reserved.attach_to_bytes(compressed)
        }
        Ok(_) | Err(_) => plain,
    };
    Ok(Response::from_parts(head, Body::from(body)))
}

/// Returns whether the response is a 200 or 201 with an unencoded JSON body of known length. A 300 stays uncompressed
/// because edges rewrite the API version list in its body. Errors stay uncompressed because they are short.
fn is_compressible_json_response(response: &Response) -> bool {
    let headers = response.headers();
    let media = headers.get(header::CONTENT_TYPE);
    let length = response.body().size_hint().exact();
    matches!(response.status(), StatusCode::OK | StatusCode::CREATED)
        && media.is_some_and(|media| media.as_bytes().starts_with(b"application/json"))
        && length.is_some_and(|length| length > 0)
        && !headers.contains_key(header::CONTENT_ENCODING)
}

fn gzip_bytes(plain: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(plain)?;
    encoder.finish()
}
