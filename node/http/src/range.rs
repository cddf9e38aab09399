//! Determines which bytes a request asks for, from `Range` (RFC 9110 14.2) or from `Content-Range`, which the Image API
//! also accepts as a legacy request header. The functions are pure, and the caller must evaluate `If-Range` first.

use std::{io::Write as _, ops::Range};

use http::{HeaderMap, HeaderValue, header};

/// The largest range for which [`is_small`] is true.
const MAX_SMALL_RANGE_BYTES: u64 = 256 << 10;

/// The part of a representation of known length that a request asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestedRange {
    /// The whole representation, sent with status 200.
    Whole,
    /// A byte range, sent with status 206. It is never empty and never extends past the end.
    Part(Range<u64>),
}

impl RequestedRange {
    /// Returns the requested byte range for a representation of `length` bytes.
    pub fn bytes(&self, length: u64) -> Range<u64> {
        match self {
            Self::Whole => 0..length,
            Self::Part(part) => part.clone(),
        }
    }
}

/// The reason why a range request cannot be served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RangeError {
    /// The request has more than one range. The response is 400.
    #[error("requests with several ranges are not supported; ask for one range at a time")]
    Several,
    /// The range is malformed, uses another unit, is reversed, or starts past the end. The response is 416.
    #[error("the requested range cannot be satisfied")]
    Unsatisfiable,
}

/// Parses the range headers of a request for a representation of `length` bytes. `Range` takes precedence over the
/// legacy `Content-Range`.
pub fn requested_range(headers: &HeaderMap, length: u64) -> Result<RequestedRange, RangeError> {
    let part = if let Some(value) = single_range_header(headers, header::RANGE)? {
        parse_range(value, length)
    } else if let Some(value) = single_range_header(headers, header::CONTENT_RANGE)? {
        parse_content_range(value, length)
    } else {
        return Ok(RequestedRange::Whole);
    };
    Ok(RequestedRange::Part(part.ok_or(RangeError::Unsatisfiable)?))
}

/// Returns true if the request asks for a small range, whatever the length of the image. `If-Range` rules that out,
/// because it can turn the response into the whole image.
///
/// An overloaded server does not delay such a request. It takes little CPU time, and a running machine may be waiting
/// for it.
pub fn is_small(headers: &HeaderMap) -> bool {
    let Ok(RequestedRange::Part(part)) = requested_range(headers, u64::MAX) else {
        return false;
    };
    part.end - part.start <= MAX_SMALL_RANGE_BYTES && !headers.contains_key(header::IF_RANGE)
}

/// Formats the `Content-Range` header of a 206 response, in which the end is inclusive.
pub fn content_range(range: &Range<u64>, length: u64) -> HeaderValue {
    let mut text = [0; 80];
    let mut rest = text.as_mut_slice();
    let numbers = [range.start, range.end.saturating_sub(1), length];
    for (before, number) in ["bytes ", "-", "/"].into_iter().zip(numbers) {
        // `std::fmt` would cost as much as the image lookup of a small range request. The longest numbers fit.
        let _ = rest.write_all(before.as_bytes());
        let _ = serde_json::to_writer(&mut rest, &number);
    }
    let unused = rest.len();
    let value = HeaderValue::from_bytes(&text[..text.len() - unused]);
    value.unwrap_or(const { HeaderValue::from_static("bytes */*") })
}

/// Formats the `Content-Range` header of a 416 response.
pub(crate) fn unsatisfied_range(length: u64) -> HeaderValue {
    HeaderValue::try_from(format!("bytes */{length}"))
        .unwrap_or(HeaderValue::from_static("bytes */*"))
}

/// Returns the single value of a range header. Several values, on one line or on many, are an error because they are
/// several ranges.
fn single_range_header(
    headers: &HeaderMap,
    name: header::HeaderName,
) -> Result<Option<&str>, RangeError> {
    let mut values = headers.get_all(name).iter();
    let Some(first) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() || first.as_bytes().contains(&b',') {
        return Err(RangeError::Several);
    }
    first
        .to_str()
        .map(Some)
        .map_err(|_| RangeError::Unsatisfiable)
}

/// Parses `bytes=a-b`, `bytes=a-` or `bytes=-n` (the last `n` bytes). An end beyond the image is cut back to its
/// length. Returns `None` for anything else, including several ranges, and for a range that cannot be satisfied.
fn parse_range(value: &str, length: u64) -> Option<Range<u64>> {
    let (unit, set) = value.split_once('=')?;
    if !unit.trim().eq_ignore_ascii_case("bytes") {
        return None;
    }
    let (first, last) = set.split_once('-')?;
    let range = match (first.trim(), last.trim()) {
        ("", count) => length.saturating_sub(parse_digits(count)?)..length,
        (first, "") => parse_digits(first)?..length,
        (first, last) => parse_digits(first)?..parse_digits(last)?.saturating_add(1).min(length),
    };
    (!range.is_empty()).then_some(range)
}

/// Parses `bytes a-b/*` or `bytes a-b/length`. Unlike with `Range`, an end beyond the image is rejected.
fn parse_content_range(value: &str, length: u64) -> Option<Range<u64>> {
    let value = value.trim();
    let (unit, rest) = value.split_at_checked(5)?;
    if !unit.eq_ignore_ascii_case("bytes") {
        return None;
    }
    let (range, complete) = rest.strip_prefix([' ', '='])?.split_once('/')?;
    if complete.trim() != "*" && parse_digits(complete.trim())? != length {
        return None;
    }
    let (first, last) = range.split_once('-')?;
    let (first, last) = (parse_digits(first.trim())?, parse_digits(last.trim())?);
    (first <= last && last < length).then_some(first..last.saturating_add(1))
}

/// Parses a number that consists only of decimal digits. A value that overflows is larger than any image, so it
/// saturates.
fn parse_digits(text: &str) -> Option<u64> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(text.parse().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn range_for_header(
        name: header::HeaderName,
        value: &str,
        length: u64,
    ) -> Result<RequestedRange, RangeError> {
        let mut headers = HeaderMap::new();
        headers.insert(name, HeaderValue::from_str(value).unwrap());
        requested_range(&headers, length)
    }

    #[test]
    fn single_ranges_are_parsed() {
        let part = |range| Ok(RequestedRange::Part(range));
        let refused = Err(RangeError::Unsatisfiable);
        let several = Err(RangeError::Several);
        let table: &[(&str, u64, Result<RequestedRange, RangeError>)] = &[
            ("bytes=0-4", 10, part(0..5)),
            ("bytes=9-9", 10, part(9..10)),
            ("bytes=3-", 10, part(3..10)),
            ("bytes=-3", 10, part(7..10)),
            ("bytes=-30", 10, part(0..10)),
            ("bytes=5-100", 10, part(5..10)),
            ("bytes=5-99999999999999999999999999", 10, part(5..10)),
            ("bytes=0-18446744073709551615", 10, part(0..10)),
            ("Bytes=0-4", 10, part(0..5)),
            ("bytes = 0 - 4", 10, part(0..5)),
            ("bytes=10-", 10, refused.clone()),
            ("bytes=10-20", 10, refused.clone()),
            ("bytes=99999999999999999999999999-", 10, refused.clone()),
            ("bytes=-0", 10, refused.clone()),
            ("bytes=5-2", 10, refused.clone()),
            ("bytes=-", 10, refused.clone()),
            ("bytes=", 10, refused.clone()),
            ("bytes", 10, refused.clone()),
            ("", 10, refused.clone()),
            ("bytes=a-b", 10, refused.clone()),
            ("bytes=+1-2", 10, refused.clone()),
            ("bytes=1--2", 10, refused.clone()),
            ("items=0-4", 10, refused.clone()),
            ("bytes=0-", 0, refused.clone()),
            ("bytes=-5", 0, refused),
            ("bytes=0-1,3-4", 10, several.clone()),
            ("bytes=0-1,", 10, several),
        ];
        for (value, length, expected) in table {
            assert_eq!(
                &range_for_header(header::RANGE, value, *length),
                expected,
                "{value:?} of {length}"
            );
        }
    }

    #[test]
    fn legacy_content_range_is_parsed() {
        let part = |range| Ok(RequestedRange::Part(range));
        let refused = Err(RangeError::Unsatisfiable);
        let table: &[(&str, u64, Result<RequestedRange, RangeError>)] = &[
            ("bytes 0-4/*", 10, part(0..5)),
            ("bytes 9-9/*", 10, part(9..10)),
            ("bytes 0-9/10", 10, part(0..10)),
            ("bytes 0-9/11", 10, refused.clone()),
            ("bytes 0-10/*", 10, refused.clone()),
            ("bytes 10-10/*", 10, refused.clone()),
            ("bytes 4-1/*", 10, refused.clone()),
            ("bytes */10", 10, refused.clone()),
            ("bytes 0-4", 10, refused.clone()),
            ("byte\u{fffd}", 10, refused.clone()),
            ("bytes 0-18446744073709551615/*", 10, refused.clone()),
            ("bytes 0-0/*", 0, refused),
        ];
        for (value, length, expected) in table {
            let mut headers = HeaderMap::new();
            headers.insert(
                header::CONTENT_RANGE,
                HeaderValue::from_bytes(value.as_bytes()).unwrap(),
            );
            assert_eq!(&requested_range(&headers, *length), expected, "{value:?}");
        }
    }

    #[test]
    fn absent_or_repeated_range_headers_are_recognized() {
        assert_eq!(
            requested_range(&HeaderMap::new(), 10),
            Ok(RequestedRange::Whole)
        );
        let mut headers = HeaderMap::new();
        headers.append(header::RANGE, HeaderValue::from_static("bytes=0-1"));
        headers.append(header::RANGE, HeaderValue::from_static("bytes=2-3"));
        assert_eq!(requested_range(&headers, 10), Err(RangeError::Several));
    }

    #[test]
    fn content_range_end_is_inclusive() {
        assert_eq!(content_range(&(0..5), 10), "bytes 0-4/10");
        assert_eq!(unsatisfied_range(10), "bytes */10");
    }

    proptest! {
        #[test]
        fn parsed_ranges_never_exceed_length(
            value in prop_oneof![
                proptest::collection::vec(any::<u8>(), 0..40),
                "(bytes|Bytes|items)?[= ]?[0-9]{0,22}-?[0-9]{0,22}(/[0-9*]{0,5})?(,.*)?"
                    .prop_map(String::into_bytes),
            ],
            length in prop_oneof![Just(0), Just(u64::MAX), any::<u64>(), 0..100u64],
            legacy in any::<bool>(),
        ) {
            let Ok(value) = HeaderValue::from_bytes(&value) else { return Ok(()) };
            let mut headers = HeaderMap::new();
            headers.insert(if legacy { header::CONTENT_RANGE } else { header::RANGE }, value);
            if let Ok(RequestedRange::Part(range)) = requested_range(&headers, length) {
                prop_assert!(range.start < range.end && range.end <= length);
            }
        }

        #[test]
        fn valid_range_is_returned_exactly(length in 1..u64::MAX, a: u64, b: u64) {
            let (a, b) = (a % length, b % length);
            let (first, last) = (a.min(b), a.max(b));
            let answer = range_for_header(header::RANGE, &format!("bytes={first}-{last}"), length);
            prop_assert_eq!(answer, Ok(RequestedRange::Part(first..last + 1)));
        }
    }
}
