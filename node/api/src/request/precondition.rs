//! Evaluates `If-Match` and `If-None-Match` against an image record (RFC 9110 13.1.1, 13.1.2, 13.2.2). The record's
//! version is its strong `ETag`. That of a list's page is the hash of its content.

use axum::response::{IntoResponse as _, Response};
use glimpse_http::conditional::{self, Condition};
use glimpse_model::image::{Image, Version};
use glimpse_registry::Registry;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

use crate::{ApiError, ApiResult, memory::MemoryReservation, responses};

/// Formats a record version as an `ETag`.
fn etag(version: Version) -> HeaderValue {
    // The fallback is never used, because digits and quotes always form a valid header value.
    HeaderValue::try_from(version_as_quoted_etag(version))
        .unwrap_or(HeaderValue::from_static("\"0\""))
}

/// Sets the `ETag` of a response to a record version.
pub(crate) fn with_etag(response: Response, version: Version) -> Response {
    responses::with_header(response, header::ETAG, etag(version))
}

/// Returns whether the request has `If-Match` or `If-None-Match`.
pub(crate) fn has_etag_precondition(headers: &HeaderMap) -> bool {
    headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH)
}

/// Evaluates the preconditions of a GET. Calls `render` unless the client already has this version of the record.
pub(crate) fn respond_if_modified(
    headers: &HeaderMap,
    version: Version,
    render: impl FnOnce() -> ApiResult,
) -> ApiResult {
    match evaluate_etag_preconditions(&Method::GET, headers, version) {
        Condition::Proceed => render(),
        Condition::NotModified => Ok(with_etag(StatusCode::NOT_MODIFIED.into_response(), version)),
        Condition::Failed => Err(ApiError::record_changed()),
    }
}

/// Responds with a page of a list, or with 304 if the client has it. Only a request with `If-None-Match` gets an `ETag`,
/// so that no other pays for the hash.
pub(crate) fn respond_if_page_changed(
    headers: &HeaderMap,
    reserved: MemoryReservation,
    page: Vec<u8>,
) -> ApiResult {
    if !headers.contains_key(header::IF_NONE_MATCH) {
        return responses::budgeted_json_response(reserved, page);
    }
    let tag = format!("\"{}\"", blake3::hash(&page).to_hex());
    let mut response = match conditional::evaluate(&Method::GET, headers, Some(&tag)) {
        Condition::Proceed => responses::budgeted_json_response(reserved, page)?,
        Condition::NotModified => StatusCode::NOT_MODIFIED.into_response(),
        Condition::Failed => return Err(ApiError::record_changed()),
    };
    if let Ok(tag) = HeaderValue::try_from(tag) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    Ok(response)
}

/// Evaluates the preconditions of a PATCH or DELETE.
pub(crate) fn check_write_preconditions(headers: &HeaderMap, version: Version) -> ApiResult<()> {
    match evaluate_etag_preconditions(&Method::PATCH, headers, version) {
        Condition::Proceed => Ok(()),
        Condition::NotModified | Condition::Failed => Err(ApiError::record_changed()),
    }
}

/// Returns the registry handle for a write to an image's subresource (members, tags, data or actions). With `If-Match`,
/// the handle writes only while the record is still at the version that the client knows. `If-None-Match` is ignored,
/// because it would refer to the subresource, which has no `ETag`.
pub(crate) fn registry_with_if_match(
    registry: &Registry,
    headers: &HeaderMap,
    image: &Image,
) -> ApiResult<Registry> {
    check_subresource_if_match(headers, image)?;
    Ok(match headers.get(header::IF_MATCH) {
        Some(tags) if tags != "*" => registry.with_expected_version(image.id, image.version),
        Some(_) | None => registry.clone(),
    })
}

/// Checks `If-Match` once, before a write to an image's subresource. The registry does not check the version again when
/// it applies the write, so use this only if nothing else can change the image's record in the meantime.
pub(crate) fn check_subresource_if_match(headers: &HeaderMap, image: &Image) -> ApiResult<()> {
    if conditional::if_match_holds(headers, Some(&version_as_quoted_etag(image.version))) {
        Ok(())
    } else {
        Err(ApiError::record_changed())
    }
}

fn evaluate_etag_preconditions(
    method: &Method,
    headers: &HeaderMap,
    version: Version,
) -> Condition {
    if !has_etag_precondition(headers) {
        return Condition::Proceed;
    }
    conditional::evaluate(method, headers, Some(&version_as_quoted_etag(version)))
}

fn version_as_quoted_etag(version: Version) -> String {
    format!("\"{version}\"")
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    fn headers(pairs: &[(HeaderName, &'static str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in pairs {
            map.append(name, HeaderValue::from_static(value));
        }
        map
    }

    fn read_status(headers: &HeaderMap, version: Version) -> Result<u16, u16> {
        respond_if_modified(headers, version, || Ok(StatusCode::OK.into_response()))
            .map(|response| response.status().as_u16())
            .map_err(|error| error.status.as_u16())
    }

    #[test]
    fn etag_is_quoted_version() {
        assert_eq!(etag(0), "\"0\"");
        assert_eq!(etag(1024), "\"1024\"");
        assert_eq!(etag(u64::MAX), "\"18446744073709551615\"");
    }

    #[test]
    fn if_match_accepts_version_or_wildcard() {
        for (value, holds) in [
            ("\"7\"", true),
            ("*", true),
            ("\"1\", \"7\"", true),
            ("\"8\"", false),
            ("W/\"7\"", false),
            ("7", false),
            ("", false),
            ("\"77\"", false),
        ] {
            let headers = headers(&[(header::IF_MATCH, value)]);
            assert_eq!(
                check_write_preconditions(&headers, 7).is_ok(),
                holds,
                "{value}"
            );
            assert_eq!(read_status(&headers, 7).is_ok(), holds, "{value}");
        }
    }

    #[test]
    fn if_none_match_status_depends_on_method() {
        for (value, matches) in [
            ("\"7\"", true),
            ("W/\"7\"", true),
            ("*", true),
            ("\"8\"", false),
        ] {
            let headers = headers(&[(header::IF_NONE_MATCH, value)]);
            let expected = if matches { 304 } else { 200 };
            assert_eq!(read_status(&headers, 7), Ok(expected), "{value}");
            assert_eq!(
                check_write_preconditions(&headers, 7).is_err(),
                matches,
                "{value}"
            );
        }
    }

    #[test]
    fn etags_match_across_header_lines() {
        let both = headers(&[(header::IF_MATCH, "\"1\""), (header::IF_MATCH, "\"7\"")]);
        assert_eq!(check_write_preconditions(&both, 7), Ok(()));
    }

    #[test]
    fn if_match_takes_precedence_over_if_none_match() {
        let both = headers(&[
            (header::IF_MATCH, "\"8\""),
            (header::IF_NONE_MATCH, "\"7\""),
        ]);
        assert_eq!(read_status(&both, 7), Err(412));
        assert_eq!(read_status(&headers(&[]), 7), Ok(200));
        assert!(!has_etag_precondition(&headers(&[])));
    }
}
