//! Decides which header fields are forwarded, and which are removed at the edge.

use std::fmt::Write as _;

use glimpse_http::serve::Client;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

/// Hop-by-hop headers (RFC 9110 7.6.1), in addition to those that `Connection` lists.
const HOP_BY_HOP: [&str; 10] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "http2-settings",
];

/// Removes the hop-by-hop headers. Also removes a `Content-Length` that accompanies a `Transfer-Encoding`, because it
/// does not describe the message (RFC 9112 6.3).
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    let lists = headers.get_all(header::CONNECTION).iter();
    let named = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    let named: Vec<_> = named
        .filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok())
        .collect();
    for name in named {
        headers.remove(name);
    }
    remove_matching_headers(headers, |name| HOP_BY_HOP.contains(&name.as_str()));
}

/// Removes the headers in which a proxy describes its client, such as `X-Forwarded-For`, because the upstream may trust
/// forged ones that come through this edge. Also removes names with `_`, which WSGI treats like `-`.
pub(crate) fn remove_spoofable_headers(headers: &mut HeaderMap, passes_identity: bool) {
    remove_matching_headers(headers, |name| {
        let name = name.as_str();
        name.contains('_')
            || name.starts_with("x-forwarded-")
            || matches!(name, "forwarded" | "x-real-ip" | "proxy")
            || (!passes_identity && glimpse_auth::IDENTITY_HEADERS.contains(&name))
    });
}

fn remove_matching_headers(headers: &mut HeaderMap, matches: impl Fn(&HeaderName) -> bool) {
    let names: Vec<_> = headers
        .keys()
        .filter(|name| matches(name))
        .cloned()
        .collect();
    for name in names {
        headers.remove(name);
    }
}

/// Builds the headers of a request to the upstream. `Content-Length` or `Transfer-Encoding` is set from the body's real
/// `length` (`None` if unknown), so that the upstream and this edge agree on where the request ends.
pub(super) fn upstream_headers(
    sent: &HeaderMap,
    length: Option<u64>,
    client: Option<&Client>,
) -> HeaderMap {
    let mut headers = sent.clone();
    headers.remove(header::HOST);
    let had_length = headers.remove(header::CONTENT_LENGTH).is_some();
    match length {
        None => headers.insert(
            header::TRANSFER_ENCODING,
            HeaderValue::from_static("chunked"),
        ),
        Some(0) if !had_length => None,
        Some(length) => headers.insert(header::CONTENT_LENGTH, length.into()),
    };
    if let Some(address) =
        client.and_then(|client| HeaderValue::from_str(client.address_text()).ok())
    {
        headers.insert("x-forwarded-for", address);
    }
    headers
}

/// Serializes an interim (1xx) response for HTTP/1.1.
pub(super) fn encode_interim_response(status: StatusCode, headers: &HeaderMap) -> String {
    let reason = status.canonical_reason().unwrap_or("Interim");
    let mut head = format!("HTTP/1.1 {} {reason}\r\n", status.as_u16());
    for (name, value) in headers {
        if *name != header::CONTENT_LENGTH
            && let Ok(value) = value.to_str()
        {
            let _ = write!(head, "{name}: {value}\r\n");
        }
    }
    head + "\r\n"
}
