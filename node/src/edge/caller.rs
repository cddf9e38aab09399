//! Who asks, as far as an edge knows: the headers that prove it to the upstream, and a salted hash of them.
//!
//! What an edge asks in a caller's name has these headers and no other of the caller's. So two callers with one hash get
//! the same answer, whatever else they send.

use std::{net::IpAddr, sync::Arc};

use axum::body::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, header};

use super::{Edge, proxy::fields};
use crate::auth;

const CREDENTIALS: [&str; 4] = [
    "x-auth-token",
    "x-storage-token",
    "x-service-token",
    "authorization",
];

/// Bytes of them at most. Near a server's own bound a caller could have it refuse what the edge asks for all.
const MOST_BYTES: usize = 4 << 10;

/// Edges that a request has passed which are passed on at most, so that a loop is seen.
const MOST_HOPS: usize = 8;

/// The salted hash.
pub(super) type Key = [u8; 32];

/// See the module. It is never written down, and has no `Debug`.
pub(crate) struct Caller {
    pub(super) key: Key,
    pub(super) address: IpAddr,
    /// Nothing is asked in its name.
    pub(super) is_outsized: bool,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Caller {
    /// Who sends these headers from there.
    pub(crate) fn of(edge: &Edge, headers: &HeaderMap, address: IpAddr) -> Arc<Self> {
        let mut hash = blake3::Hasher::new_keyed(&edge.rights.salt);
        let mut kept = Vec::new();
        for (name, value) in headers {
            let text = name.as_str();
            if !(CREDENTIALS.contains(&text) || auth::IDENTITY_HEADERS.contains(&text)) {
                continue;
            }
            // Neither can have a line break.
            for part in [text.as_bytes(), b"\n", value.as_bytes(), b"\n"] {
                hash.update(part);
            }
            // A copy: what was sent keeps the buffer that it was read into.
            if let Ok(mut value) = HeaderValue::from_bytes(value.as_bytes()) {
                value.set_sensitive(true);
                kept.push((name.clone(), value));
            }
        }
        let hops = fields::edges_passed(headers).take(MOST_HOPS);
        let hops = hops.filter_map(|hop| HeaderValue::try_from(format!("1.1 {hop}")).ok());
        kept.extend(hops.map(|hop| (header::VIA, hop)));
        Arc::new(Self {
            key: hash.finalize().into(),
            is_outsized: hash.count() > MOST_BYTES as u64,
            address,
            headers: kept,
        })
    }

    /// A request in its name.
    pub(super) fn request(&self, method: Method, path: &str) -> Request<Body> {
        let mut request = anonymous(method, path);
        request.headers_mut().extend(self.headers.iter().cloned());
        request
    }

    /// Its headers, for whoever verifies them here.
    pub(super) fn headers(&self) -> HeaderMap {
        self.headers.iter().cloned().collect()
    }
}

/// A request of the edge's own.
pub(super) fn anonymous(method: Method, path: &str) -> Request<Body> {
    let mut request = Request::new(Body::empty());
    *request.method_mut() = method;
    // Paths are made of ids and numbers.
    *request.uri_mut() = Uri::try_from(path).unwrap_or_default();
    let agent = HeaderValue::from_static(concat!("glimpse-edge/", env!("CARGO_PKG_VERSION")));
    request.headers_mut().insert(header::USER_AGENT, agent);
    request
}
