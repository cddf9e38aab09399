//! The heads of a request and of its response, with gaps for the few values that differ between repetitions.
//!
//! A repeated request is compared with its template, not parsed. The template accepts only the plainest spelling of
//! the request that hyper has parsed, so the two cannot disagree about where a request ends or what it means.

use std::{
    mem,
    ops::Range,
    time::{SystemTime, UNIX_EPOCH},
};

use axum::response::Response;
use bytes::Bytes;
use http::{HeaderName, HeaderValue, Request, Version, header};

use super::READ_BUFFER;
use crate::{range, request_id::REQUEST_ID};

/// The request headers that announce a body or change what happens on the connection.
const FRAMING_HEADERS: [HeaderName; 5] = [
    header::CONTENT_LENGTH,
    header::TRANSFER_ENCODING,
    header::EXPECT,
    header::UPGRADE,
    header::TE,
];

/// A request head in which the values of `Range` and of the request ID may vary.
pub(super) struct RequestTemplate {
    line: Vec<u8>,
    headers: Vec<(HeaderName, RequestValue)>,
}

enum RequestValue {
    Fixed(Vec<u8>),
    Range,
    RequestId,
}

/// A request that is equal to the prepared one, except for these values.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RepeatedRequest<'a> {
    /// The value of `Range`, if the prepared request has that header.
    pub range: Option<&'a str>,
    /// The client's request ID, if the prepared request has one.
    pub request_id: Option<&'a str>,
}

impl RequestTemplate {
    /// Returns `None` unless the request is a short, bodiless one that keeps an HTTP/1.1 connection open.
    pub(super) fn from_request<B>(request: &Request<B>) -> Option<Self> {
        let headers = request.headers();
        let keeps_alive =
            |value: &HeaderValue| value.as_bytes().eq_ignore_ascii_case(b"keep-alive");
        let header_bytes = headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len());
        let is_plain = request.version() == Version::HTTP_11
            && header_bytes.sum::<usize>() < READ_BUFFER
            && headers.len() == headers.keys_len()
            && headers.get(header::CONNECTION).is_none_or(keeps_alive)
            && !FRAMING_HEADERS
                .iter()
                .any(|name| headers.contains_key(name));
        let headers = headers.iter().map(|(name, value)| {
            let value = if *name == header::RANGE {
                RequestValue::Range
            } else if *name == REQUEST_ID {
                RequestValue::RequestId
            } else {
                RequestValue::Fixed(value.as_bytes().to_vec())
            };
            (name.clone(), value)
        });
        is_plain.then(|| Self {
            line: format!("{} {} HTTP/1.1\r\n", request.method(), request.uri()).into_bytes(),
            headers: headers.collect(),
        })
    }

    /// Returns true if both templates have the same method and target.
    pub(super) fn has_same_target(&self, other: &Self) -> bool {
        self.line == other.line
    }

    /// If `bytes` begin with a complete repetition of the request, returns it and its length.
    pub(super) fn match_request<'a>(
        &self,
        bytes: &'a [u8],
    ) -> Option<(RepeatedRequest<'a>, usize)> {
        let mut request = RepeatedRequest::default();
        let mut rest = bytes.strip_prefix(self.line.as_slice())?;
        for (name, value) in &self.headers {
            let name = name.as_str().as_bytes();
            let (sent, after) = rest.split_at_checked(name.len())?;
            if !sent.eq_ignore_ascii_case(name) {
                return None;
            }
            let after = after.strip_prefix(b": ")?;
            let after = match value {
                RequestValue::Fixed(value) => after.strip_prefix(value.as_slice())?,
                RequestValue::Range => take_visible_ascii_prefix(after, &mut request.range)?,
                RequestValue::RequestId => {
                    take_visible_ascii_prefix(after, &mut request.request_id)?
                }
            };
            rest = after.strip_prefix(b"\r\n")?;
        }
        let rest = rest.strip_prefix(b"\r\n")?;
        Some((request, bytes.len() - rest.len()))
    }
}

/// Stores the visible ASCII characters at the start of `bytes` in `word`, and returns what follows them.
fn take_visible_ascii_prefix<'a>(bytes: &'a [u8], word: &mut Option<&'a str>) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at(bytes.iter().position(|byte| !byte.is_ascii_graphic())?);
    *word = Some(std::str::from_utf8(taken).ok()?);
    Some(rest)
}

/// The parts of a response that may differ from the prepared one.
pub struct ResponseParts<'a> {
    /// The request ID.
    pub request_id: &'a HeaderValue,
    /// For a 206, the range and the length of the whole representation.
    pub content_range: Option<(Range<u64>, u64)>,
    /// The body, in up to two pieces. Only the second may be empty.
    pub body: [&'a Bytes; 2],
}

/// A response head as hyper writes it: the headers in order, then `Content-Length` if it is missing, then `Date`.
pub(super) struct ResponseTemplate {
    /// Each gap, with the text before it.
    pieces: Vec<(Vec<u8>, Gap)>,
    /// The `Date` of the last response, and its time in seconds since the Unix epoch.
    date: (String, Option<u64>),
}

enum Gap {
    ContentLength,
    ContentRange,
    RequestId,
    Date,
}

impl ResponseTemplate {
    pub(super) fn from_response(response: &Response) -> Self {
        let mut text = format!("HTTP/1.1 {}", response.status()).into_bytes();
        let mut pieces = Vec::new();
        let mut add = |name: &HeaderName, value: &[u8]| {
            for part in ["\r\n", name.as_str(), ": "] {
                text.extend_from_slice(part.as_bytes());
            }
            let gaps = [
                (header::CONTENT_LENGTH, Gap::ContentLength),
                (header::CONTENT_RANGE, Gap::ContentRange),
                (REQUEST_ID, Gap::RequestId),
                (header::DATE, Gap::Date),
            ];
            match gaps.into_iter().find(|(varying, _)| varying == name) {
                Some((_, gap)) => pieces.push((mem::take(&mut text), gap)),
                None => text.extend_from_slice(value),
            }
        };
        let headers = response.headers();
        for (name, value) in headers.iter().filter(|(name, _)| **name != header::DATE) {
            add(name, value.as_bytes());
        }
        if !headers.contains_key(header::CONTENT_LENGTH) {
            add(&header::CONTENT_LENGTH, b"");
        }
        add(&header::DATE, b"");
        Self {
            pieces,
            date: (String::new(), None),
        }
    }

    /// Appends the head of a response to `out`.
    pub(super) fn write_head(&mut self, out: &mut Vec<u8>, parts: &ResponseParts<'_>) {
        let now = SystemTime::now().max(UNIX_EPOCH);
        let second = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        if self.date.1 != Some(second) {
            self.date = (httpdate::fmt_http_date(now), Some(second));
        }
        for (text, gap) in &self.pieces {
            out.extend_from_slice(text);
            match gap {
                Gap::ContentLength => {
                    let [first, second] = parts.body;
                    range::append_decimal(out, (first.len() + second.len()) as u64);
                }
                Gap::ContentRange => {
                    if let Some((part, length)) = &parts.content_range {
                        range::write_content_range(out, part, *length);
                    }
                }
                Gap::RequestId => out.extend_from_slice(parts.request_id.as_bytes()),
                Gap::Date => out.extend_from_slice(self.date.0.as_bytes()),
            }
        }
        out.extend_from_slice(b"\r\n\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "GET /a HTTP/1.1\r\nHost: h\r\nRange: bytes=1-2\r\nX-Auth-Token: t\r\n\r\n";

    fn template() -> RequestTemplate {
        let request = Request::get("/a")
            .header("host", "h")
            .header("range", "bytes=0-0")
            .header("x-auth-token", "t");
        RequestTemplate::from_request(&request.body(()).unwrap()).unwrap()
    }

    #[test]
    fn request_template_matches_only_complete_headers() {
        let bytes = [HEAD, "GET"].concat().into_bytes();
        let (request, length) = template().match_request(&bytes).unwrap();
        assert_eq!((request.range, length), (Some("bytes=1-2"), HEAD.len()));
        for end in 0..HEAD.len() {
            assert_eq!(template().match_request(&bytes[..end]), None, "{end}");
        }
    }

    #[test]
    fn template_rejects_changed_requests() {
        for (from, to) in [
            ("GET", "get"),
            ("/a", "/A"),
            ("1.1", "1.0"),
            (": t", ": T"),
            (": t", ": tt"),
            ("Host: h\r\n", ""),
            ("1-2", "1-2\nContent-Length: 1"),
            ("1-2", "1-2\r\n more"),
            ("\r\n\r\n", "\r\nContent-Length: 1\r\n\r\n"),
        ] {
            let head = HEAD.replace(from, to);
            assert_eq!(template().match_request(head.as_bytes()), None, "{head:?}");
        }
    }
}
