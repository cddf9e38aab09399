//! HTTP range requests (RFC 9110 14).
//!
//! Every response is validated here. An HTTP client library does not detect a 200 in place of a 206, a range other than
//! the requested one, or a truncated body that had no declared length.

use std::ops::Range;

use futures_util::{StreamExt as _, stream};
use http::StatusCode;
use reqwest::Response;

use super::http_client::{self, Request};
use crate::{Pieces, Result, StoreError};

/// Adds the `Range` header for a non-empty range.
pub(crate) fn with_range_header(request: Request, range: &Range<u64>) -> Request {
    request.header("range", format!("bytes={}-{}", range.start, range.end - 1))
}

/// Validates a successful response to [`with_range_header`] and streams exactly the requested bytes. If `etag` is
/// given, the response must be for that version of the object.
pub(crate) fn stream_range(
    response: Response,
    range: &Range<u64>,
    etag: Option<&str>,
) -> Result<Pieces> {
    let content_range = http_client::header(&response, "content-range");
    let length = http_client::content_length(&response);
    validate_range_response(response.status(), content_range, length, range)?;
    if etag.is_some_and(|etag| http_client::etag(&response) != Some(etag)) {
        return Err(StoreError::changed());
    }
    let reading = (response, range.end - range.start);
    let pieces = stream::try_unfold(reading, |(mut response, left)| async move {
        match response
            .chunk()
            .await
            .map_err(http_client::transport_error)?
        {
            None if left == 0 => Ok(None),
            None => Err(StoreError::unavailable("the response is truncated")),
            Some(piece) => match left.checked_sub(piece.len() as u64) {
                Some(left) => Ok(Some((piece, (response, left)))),
                None => Err(StoreError::unavailable(
                    "the response is longer than requested",
                )),
            },
        }
    });
    Ok(pieces.boxed())
}

fn validate_range_response(
    status: StatusCode,
    content_range: Option<&str>,
    length: Option<u64>,
    wanted: &Range<u64>,
) -> Result<()> {
    let reported = match status {
        StatusCode::PARTIAL_CONTENT => content_range.and_then(parse_content_range),
        _ => length.map(|size| (0..size, size)),
    };
    let fits = length.is_none_or(|length| length == wanted.end - wanted.start);
    match reported {
        Some((_, size)) if size < wanted.end => Err(StoreError::too_short(size, wanted.end)),
        Some((range, _)) if range == *wanted && fits => Ok(()),
        _ => Err(StoreError::unavailable(
            "the response has a different byte range than requested",
        )),
    }
}

/// Parses a `Content-Range` value such as `bytes 0-9/100` into the range and the total size.
fn parse_content_range(content_range: &str) -> Option<(Range<u64>, u64)> {
    let (range, size) = content_range.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let end = last.parse::<u64>().ok()?.checked_add(1)?;
    Some((first.parse().ok()?..end, size.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_must_match_requested_range() {
        for (status, reported, length, wanted, verdict) in [
            (206, Some("bytes 5-9/20"), Some(5), 5..10, "taken"),
            (206, Some("bytes 5-9/20"), None, 5..10, "taken"),
            (200, None, Some(20), 0..20, "taken"),
            (206, Some("bytes 5-7/8"), Some(3), 5..10, "damaged"),
            (200, None, Some(0), 0..1, "damaged"),
            (206, Some("bytes 4-8/20"), Some(5), 5..10, "again"),
            (206, Some("bytes 5-9/20"), Some(6), 5..10, "again"),
            (
                206,
                Some("bytes 5-18446744073709551615/20"),
                None,
                5..10,
                "again",
            ),
            (206, None, Some(5), 5..10, "again"),
            (200, Some("bytes 5-9/20"), Some(20), 5..10, "again"),
            (200, None, None, 0..20, "again"),
        ] {
            let found = match validate_range_response(
                status.try_into().unwrap(),
                reported,
                length,
                &wanted,
            ) {
                Ok(()) => "taken",
                Err(StoreError::Damaged(_)) => "damaged",
                Err(_) => "again",
            };
            assert_eq!(found, verdict, "{status} {reported:?} {length:?}");
        }
    }
}
