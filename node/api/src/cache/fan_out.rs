//! Fans cache API requests out to the whole cluster. With `everywhere=true`, the node that receives a request relays it
//! to its peers with the caller's credentials and merges their responses with its own. Unresponsive peers time out and
//! are named in a response header. Without the parameter, a request applies to one node's cache, as Glance clients
//! expect.

use std::{io, sync::Arc};

use axum::{
    body::{Body, to_bytes},
    response::Response,
};
use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_cluster::{Cluster, Peer, RequestPurpose, wire::Relayed};
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, header, request::Parts};
use serde::Serialize;
use tokio::time::timeout;

use crate::{ApiError, ApiResult, responses, state::ApiState};

/// The response header that lists the nodes that did not carry out the request, each with a reason.
const MISSED_NODES_HEADER: HeaderName = HeaderName::from_static("x-glimpse-missed-nodes");

/// Maximum size in bytes of a peer's response.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Why a peer did not carry out a request.
#[derive(Debug, thiserror::Error)]
enum RelayError {
    #[error("not responding")]
    Unresponsive,
    #[error("the request path is invalid")]
    InvalidPath,
    #[error("timed out")]
    TimedOut,
    #[error("{0}")]
    Status(StatusCode),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The peers' responses to a relayed request.
#[derive(Default)]
pub(super) struct PeerResponses {
    /// The bodies of the successful responses.
    pub(super) bodies: Vec<Bytes>,
    missed: Vec<String>,
}

impl PeerResponses {
    /// Sends `method` and `path` to all peers on the caller's behalf if the request has `everywhere=true`.
    pub(super) async fn relay_if_requested(
        app: &ApiState,
        request: &Parts,
        method: &Method,
        path: &str,
    ) -> Self {
        let query = request.uri.query().unwrap_or_default();
        if query.split('&').any(|pair| pair == "everywhere=true") {
            Self::relay_to_all_peers(app, request, method, path).await
        } else {
            Self::default()
        }
    }

    /// Sends `method` and `path` to all peers on the caller's behalf, unless the request was itself relayed by a peer.
    pub(super) async fn relay_to_all_peers(
        app: &ApiState,
        request: &Parts,
        method: &Method,
        path: &str,
    ) -> Self {
        let mut results = Self::default();
        let is_relayed = request.extensions.get::<Relayed>().is_some();
        if is_relayed {
            return results;
        }
        let Some(cluster) = app.cluster.as_ref() else {
            return results;
        };
        let peers = cluster.others(None);
        let calls = peers.iter().map(|peer| {
            let relayed = build_bodyless_relay_request(request, method, path);
            relay_to_peer(cluster, peer, relayed)
        });
        for (peer, response) in peers.iter().zip(join_all(calls).await) {
            match response {
                Ok(response) => results.bodies.extend(response),
                Err(error) => {
                    let error = error.to_string();
                    results.record_missed_node(&peer.name, &error);
                    tracing::warn!(
                        peer.name = peer.name,
                        path,
                        error,
                        "cannot forward a cache API request to a node"
                    );
                }
            }
        }
        results
    }

    /// Records that a node did not carry out the request.
    pub(super) fn record_missed_node(&mut self, node: &str, cause: &str) {
        self.missed.push(format!("{node}: {cause}"));
    }

    /// Returns a sentence for an error message that names the nodes that did not carry out the request, if any.
    pub(super) fn missed_nodes_message(&self) -> String {
        if self.missed.is_empty() {
            return String::new();
        }
        let nodes = self.missed.join("; ");
        format!(" These nodes could not be queried: {nodes}.")
    }

    /// Builds a 200 response with `found` as JSON. A header names any nodes that did not carry out the request.
    pub(super) fn json_response(&self, app: &ApiState, found: &impl Serialize) -> ApiResult {
        let text = serde_json::to_vec(found);
        let text = text.map_err(|error| ApiError::unavailable(error.to_string()))?;
        let response = responses::budgeted_json_response(app.memory.reservation(), text)?;
        Ok(self.with_missed_nodes_header(response))
    }

    /// Adds `x-glimpse-missed-nodes` to a response if any node did not carry out the request.
    pub(super) fn with_missed_nodes_header(&self, mut response: Response) -> Response {
        if !self.missed.is_empty()
            && let Ok(names) = HeaderValue::try_from(self.missed.join("; ").into_bytes())
        {
            response.headers_mut().insert(MISSED_NODES_HEADER, names);
        }
        response
    }
}

/// Builds the request to relay. It has the caller's headers but no body, since cache requests do not use one.
fn build_bodyless_relay_request(
    request: &Parts,
    method: &Method,
    path: &str,
) -> Option<Request<Body>> {
    let mut relayed = Request::new(Body::empty());
    *relayed.method_mut() = method.clone();
    *relayed.uri_mut() = path.parse().ok()?;
    *relayed.headers_mut() = request.headers.clone();
    relayed.headers_mut().remove(header::CONTENT_LENGTH);
    // Drop `Accept`: it may name an API version, and the peer must take the version from the path instead.
    relayed.headers_mut().remove(header::ACCEPT);
    // This node parses the response, so it must not be compressed.
    relayed.headers_mut().remove(header::ACCEPT_ENCODING);
    Some(relayed)
}

/// Relays the request to one peer and returns the response body, or `None` if the peer responds with 404.
async fn relay_to_peer(
    cluster: &Arc<Cluster>,
    peer: &Peer,
    request: Option<Request<Body>>,
) -> Result<Option<Bytes>, RelayError> {
    if !cluster.is_responsive(peer) {
        return Err(RelayError::Unresponsive);
    }
    let request = request.ok_or(RelayError::InvalidPath)?;
    let response = async {
        let response = cluster
            .relay(peer.raft_id, RequestPurpose::Client, request)
            .await?;
        let status = response.status();
        let body = to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await;
        let body = body.map_err(io::Error::other)?;
        match status {
            _ if status.is_success() => Ok(Some(body)),
            StatusCode::NOT_FOUND => Ok(None),
            _ => Err(RelayError::Status(status)),
        }
    };
    let response = timeout(cluster.request_timeout(), response).await;
    response.unwrap_or(Err(RelayError::TimedOut))
}
