//! Sends GET requests to the data endpoints of a peer.

use std::{io, sync::Arc};

use axum::{
    body::{Body, to_bytes},
    response::Response,
};
use bytes::Bytes;
use glimpse_cluster::{Cluster, Peer, RequestPurpose};
use http::Request;

/// Sends a GET request and returns the response, whatever its status.
pub(crate) async fn get_from_peer(
    cluster: &Arc<Cluster>,
    node: &Peer,
    purpose: RequestPurpose,
    path: &str,
) -> io::Result<Response> {
    let request = Request::get(path).body(Body::empty());
    let request = request.map_err(io::Error::other)?;
    cluster.call(node.raft_id, purpose, request).await
}

/// Returns the body of a GET response, or `None` if the request fails or the body exceeds `max_bytes`.
pub(crate) async fn get_body_from_peer(
    cluster: &Arc<Cluster>,
    node: &Peer,
    path: &str,
    max_bytes: usize,
) -> Option<Bytes> {
    let response = get_from_peer(cluster, node, RequestPurpose::Data, path)
        .await
        .ok()?;
    to_bytes(response.into_body(), max_bytes).await.ok()
}
