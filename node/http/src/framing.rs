//! Validates the `Host` and `Transfer-Encoding` headers before routing. A request's target host and body length must be
//! unambiguous (RFC 9112 3.2, 6.1), or a proxy and this server could interpret it differently.

use std::net::Ipv6Addr;

use http::{HeaderValue, Request, Version, header};

use crate::error::HttpError;

/// Fails with 400 and closes the connection if the request's host or framing is ambiguous.
pub fn check<B>(request: &Request<B>) -> Result<(), HttpError> {
    let headers = request.headers();
    let mut hosts = headers.get_all(header::HOST).iter();
    let host = hosts.next();
    if hosts.next().is_some() || (host.is_none() && request.version() >= Version::HTTP_11) {
        return Err(bad_request_closing_connection(
            "A request must have exactly one Host header.",
        ));
    }
    if host.is_some_and(|host| !is_authority(host.as_bytes())) {
        return Err(bad_request_closing_connection(
            "The Host header must be a host and a port.",
        ));
    }
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    if let Some(coding) = codings.next() {
        let chunked = coding
            .as_bytes()
            .trim_ascii()
            .eq_ignore_ascii_case(b"chunked");
        if !chunked || codings.next().is_some() {
            return Err(bad_request_closing_connection(
                "The only supported Transfer-Encoding is a single \"chunked\".",
            ));
        }
    }
    Ok(())
}

/// Returns whether `host` is a host with an optional port, or is empty (RFC 9110 7.2). The value is used to build
/// links, so characters that could end or escape from a link are rejected.
pub fn is_authority(host: &[u8]) -> bool {
    let host = match host.iter().rposition(|byte| *byte == b':') {
        Some(colon) if host[colon + 1..].iter().all(u8::is_ascii_digit) => &host[..colon],
        _ => host,
    };
    if let Some(address) = host
        .strip_prefix(b"[")
        .and_then(|rest| rest.strip_suffix(b"]"))
    {
        return std::str::from_utf8(address).is_ok_and(|text| text.parse::<Ipv6Addr>().is_ok());
    }
    host.iter()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(byte))
}

fn bad_request_closing_connection(message: &str) -> HttpError {
    HttpError::bad_request(message)
        .with_header(header::CONNECTION, HeaderValue::from_static("close"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(version: Version, headers: &[(&'static str, &'static str)]) -> u16 {
        let mut request = Request::builder().version(version);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        check(&request.body(()).unwrap()).map_or_else(|error| error.status.as_u16(), |()| 200)
    }

    #[test]
    fn exactly_one_host_header_is_required() {
        assert_eq!(status(Version::HTTP_11, &[("host", "a")]), 200);
        assert_eq!(status(Version::HTTP_11, &[("host", "")]), 200);
        assert_eq!(status(Version::HTTP_11, &[]), 400);
        assert_eq!(status(Version::HTTP_10, &[]), 200);
        for version in [Version::HTTP_10, Version::HTTP_11] {
            assert_eq!(status(version, &[("host", "a"), ("host", "a")]), 400);
        }
    }

    #[test]
    fn invalid_host_is_rejected() {
        for host in [
            "images.example.org",
            "images_1.example.org:9292",
            "127.0.0.1:80",
            "[::1]",
            "[2001:db8::1]:9292",
            "a:",
        ] {
            assert_eq!(status(Version::HTTP_11, &[("host", host)]), 200, "{host}");
        }
        for host in [
            "a\", error=\"x",
            "a/b",
            "a?b",
            "a#b",
            "user@a",
            "a b",
            "a,b",
            "<a>",
            "a:b",
            "a:1:2",
            "::1",
            "[::1",
            "[a]",
            "[::1]x",
            "a%22",
        ] {
            assert_eq!(status(Version::HTTP_11, &[("host", host)]), 400, "{host}");
        }
    }

    #[test]
    fn only_single_chunked_encoding_is_accepted() {
        let coded = |codings: &[&'static str]| {
            let codings = codings.iter().map(|coding| ("transfer-encoding", *coding));
            let headers: Vec<_> = std::iter::once(("host", "a")).chain(codings).collect();
            status(Version::HTTP_11, &headers)
        };
        assert_eq!(coded(&["chunked"]), 200);
        assert_eq!(coded(&["Chunked"]), 200);
        for bad in [
            &["gzip"][..],
            &["gzip, chunked"],
            &["chunked, chunked"],
            &["chunked", "chunked"],
            &["identity"],
            &[""],
        ] {
            assert_eq!(coded(bad), 400, "{bad:?}");
        }
    }
}
