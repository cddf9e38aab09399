//! Who asks, as far as an edge knows: the headers that prove it to the upstream, and a salted hash of them.
//!
//! What an edge asks in a caller's name has these headers and no other of the caller's. So two callers with one hash get
//! the same answer, whatever else they send.

use std::{net::IpAddr, sync::Arc};

use axum::body::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, header};

use super::Edge;
use crate::auth;

const CREDENTIALS: [&str; 4] = [
    "x-auth-token",
    "x-storage-token",
    "x-service-token",
    "authorization",
];

/// They go along, and say nothing of who asks.
const TRAIL: [&str; 2] = ["via", "x-openstack-request-id"];

/// The salted hash.
pub(super) type Key = [u8; 32];

/// See the module. It is never written down, and has no `Debug`.
pub(crate) struct Caller {
    pub(super) key: Key,
    pub(super) address: IpAddr,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Caller {
    /// Who sends these headers from there.
    pub(crate) fn of(edge: &Edge, headers: &HeaderMap, address: IpAddr) -> Arc<Self> {
        let mut hash = blake3::Hasher::new_keyed(&edge.rights.salt);
        let mut kept = Vec::new();
        for (name, value) in headers {
            let text = name.as_str();
            if CREDENTIALS.contains(&text) || auth::IDENTITY_HEADERS.contains(&text) {
                // Neither can have a line break.
                for part in [text.as_bytes(), b"\n", value.as_bytes(), b"\n"] {
                    hash.update(part);
                }
            } else if !TRAIL.contains(&text) {
                continue;
            }
            // A copy: what was sent keeps the buffer that it was read into.
            if let Ok(mut value) = HeaderValue::from_bytes(value.as_bytes()) {
                value.set_sensitive(true);
                kept.push((name.clone(), value));
            }
        }
        Arc::new(Self {
            key: hash.finalize().into(),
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
