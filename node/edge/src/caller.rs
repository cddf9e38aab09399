//! The identity of a client as an edge sees it: the headers that authenticate the client to the upstream, and a salted
//! hash of those headers.
//!
//! A request that the edge makes on a client's behalf carries these headers and no others from the client. Two clients
//! with the same hash therefore get the same response from the upstream, whatever other headers they send.

use std::{
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use axum::body::Body;
use glimpse_base::ImageId;
use glimpse_protocol::{
    image_use,
    tickets::{SUBSCRIBER, boolean_header_value},
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    error::EdgeError,
    headers::{copy_sensitive_header_value, edge_names_in_via_header},
};

const CREDENTIALS: [&str; 4] = [
    "x-auth-token",
    "x-storage-token",
    "x-service-token",
    "authorization",
];

/// Maximum total size of a client's credential headers. Larger ones could make the upstream reject a chunk request that
/// carries them, which would also fail the other clients that wait for that chunk.
const MAX_CREDENTIAL_BYTES: usize = 4 << 10;

/// Maximum number of `Via` entries of other edges that are forwarded. They are used to detect loops.
const MAX_HOPS: usize = 8;

/// The salted hash of a client's credential headers.
pub(crate) type CallerKey = [u8; 32];

/// The id of a client's project. It is empty for anonymous clients and for tokens that are not scoped to a project.
pub(crate) type Project = Arc<str>;

/// A client's credential headers, their hash and its address. The credentials are secret, so this type is never
/// persisted and does not implement `Debug`.
pub struct Caller {
    /// The hash of the credentials.
    pub key: CallerKey,
    pub(crate) address: IpAddr,
    /// True if the credential headers are too large. The edge makes no requests of its own on behalf of such a client.
    pub(crate) is_oversized: bool,
    /// True if the credentials are the edge's own, used for the client of a temporary URL.
    pub(crate) is_temp_url: bool,
    /// True if the credentials are those of `[edge.nova]`, which stand for the host itself.
    pub(crate) is_host_login: bool,
    /// The client's project. An authorization sets it, if the project is known.
    pub(crate) project: OnceLock<Project>,
    /// The continuation token of the download that the client started with this request, and when the edge last
    /// received or requested one.
    pub(crate) continuation: Mutex<Option<(HeaderValue, Instant)>>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Caller {
    /// Returns the name under which the client's downloads are limited and take turns. A client whose project is
    /// unknown counts as a project of its own.
    pub(crate) fn project_for_limits(&self) -> String {
        match self.project.get() {
            Some(project) => project.to_string(),
            None => hex::encode(&self.key[..8]),
        }
    }

    /// Identifies the client that sent `headers` from `address`. `salt` keys the hash.
    pub(crate) fn from_headers(salt: &[u8; 32], headers: &HeaderMap, address: IpAddr) -> Arc<Self> {
        let mut hash = blake3::Hasher::new_keyed(salt);
        let mut kept = Vec::new();
        for (name, value) in headers {
            let text = name.as_str();
            if !(CREDENTIALS.contains(&text) || glimpse_auth::IDENTITY_HEADERS.contains(&text)) {
                continue;
            }
            // A newline is a safe separator, because neither a name nor a value can contain one.
            for part in [text.as_bytes(), b"\n", value.as_bytes(), b"\n"] {
                hash.update(part);
            }
            kept.extend(
                copy_sensitive_header_value(value, usize::MAX).map(|value| (name.clone(), value)),
            );
        }
        let hops = edge_names_in_via_header(headers).take(MAX_HOPS);
        let hops = hops.filter_map(|hop| HeaderValue::try_from(format!("1.1 {hop}")).ok());
        kept.extend(hops.map(|hop| (header::VIA, hop)));
        Arc::new(Self {
            key: hash.finalize().into(),
            is_oversized: hash.count() > MAX_CREDENTIAL_BYTES as u64,
            is_temp_url: false,
            is_host_login: false,
            address,
            project: OnceLock::new(),
            continuation: Mutex::default(),
            headers: kept,
        })
    }

    /// Returns the caller that serves temporary URLs with these credentials. It has its own cached authorizations.
    pub(crate) fn for_temp_url(&self) -> Arc<Self> {
        Arc::new(Self {
            key: blake3::keyed_hash(&self.key, b"temporary URL").into(),
            is_temp_url: true,
            project: OnceLock::new(),
            continuation: Mutex::default(),
            headers: self.headers.clone(),
            ..*self
        })
    }

    /// Returns a caller with these credentials that stands for the host itself.
    pub(crate) fn for_host_login(&self) -> Arc<Self> {
        Arc::new(Self {
            is_host_login: true,
            project: OnceLock::new(),
            continuation: Mutex::default(),
            headers: self.headers.clone(),
            ..*self
        })
    }

    /// Denies a temporary URL the image with this record if it is deactivated. The upstream would serve an admin.
    pub(crate) fn reject_temp_url_if_deactivated(&self, record: &[u8]) -> Result<(), EdgeError> {
        let is_deactivated = |record: Value| record["status"] == "deactivated";
        if self.is_temp_url && serde_json::from_slice(record).is_ok_and(is_deactivated) {
            return Err(EdgeError::UpstreamStatus(StatusCode::FORBIDDEN));
        }
        Ok(())
    }

    /// Returns true if both clients count against the same limits: they are in one project, or have the same
    /// credentials.
    pub(crate) fn shares_limits_with(&self, other: &Self) -> bool {
        let project = self.project.get();
        self.key == other.key || (project.is_some() && project == other.project.get())
    }

    /// Builds a request with the client's credentials.
    pub fn build_authenticated_request(&self, method: Method, path: &str) -> Request<Body> {
        let mut request = anonymous_request(method, path);
        request.headers_mut().extend(self.headers.iter().cloned());
        request
    }

    /// Builds a `HEAD` request for an image's data, with the client's credentials and the boolean header `flag` set.
    pub fn head_request_with_flag(&self, id: ImageId, flag: HeaderName) -> Request<Body> {
        let mut request =
            self.build_authenticated_request(Method::HEAD, &format!("/v2/images/{id}/file"));
        request
            .headers_mut()
            .insert(flag, boolean_header_value(true));
        request
    }

    /// Returns the client's headers, for verifying its credentials locally.
    pub(crate) fn headers(&self) -> HeaderMap {
        self.headers.iter().cloned().collect()
    }
}

/// Builds a request from the edge itself, without credentials. It does not count as a use of an image.
pub(crate) fn anonymous_request(method: Method, path: &str) -> Request<Body> {
    let mut request = Request::new(Body::empty());
    *request.method_mut() = method;
    // Parsing cannot fail, because the paths consist of ids and numbers.
    *request.uri_mut() = Uri::try_from(path).unwrap_or_default();
    let agent = HeaderValue::from_static(concat!("glimpse-edge/", env!("CARGO_PKG_VERSION")));
    request.headers_mut().insert(header::USER_AGENT, agent);
    request
        .headers_mut()
        .insert(image_use::HEADER, boolean_header_value(false));
    request
}

/// Gives a request a JSON body.
pub(crate) fn with_json_body(mut request: Request<Body>, json: &Value) -> Request<Body> {
    let media_type = HeaderValue::from_static("application/json");
    request
        .headers_mut()
        .insert(header::CONTENT_TYPE, media_type);
    request.map(|_| json.to_string().into())
}

/// Builds a request to the upstream's event stream, which takes subscriber keys instead of credentials.
pub(crate) fn events_request(keys: &[HeaderValue], json: &Value) -> Request<Body> {
    let mut request = anonymous_request(Method::POST, "/v2/glimpse/v1/events");
    let headers = keys.iter().map(|key| (SUBSCRIBER, key.clone()));
    request.headers_mut().extend(headers);
    with_json_body(request, json)
}
