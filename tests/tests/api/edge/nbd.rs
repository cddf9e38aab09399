//! Tests for an edge's local interfaces: NBD, and the API on a Unix socket. `tests/boot.rs` covers real clients.

pub(crate) mod access;
mod client;
mod holds;
mod protocol;
mod socket;

use std::path::PathBuf;

use bytes::Bytes;
use glimpse_tests::{Node, Setup, random_bytes};
use serde_json::json;
use toml::Table;

use self::client::NbdClient;

const MIB: usize = 1 << 20;

/// Returns image data with one random chunk, two chunks of zeros, another random chunk and a short final chunk.
fn sparse_image_data() -> Bytes {
    let (first, last) = (random_bytes(MIB, 1), random_bytes(MIB + 777, 2));
    [&first[..], &vec![0; 2 * MIB], &last[..]].concat().into()
}

/// Starts a node with one test image and returns the node and the image ID.
async fn start_upstream() -> (Node, String) {
    let node = Node::start().await;
    let id = node
        .client()
        .create_active(json!({}), sparse_image_data())
        .await;
    (node, id)
}

/// Returns the configuration for an edge with one NBD listener at [`socket_path`]. `keys` are extra settings for the
/// listener.
pub(super) fn edge_setup(upstream: &str, keys: &[(&str, &str)]) -> Setup {
    let setup = Setup::new()
        .set("edge.upstream", upstream)
        .set("edge.health_timeout", "1m");
    let socket = setup.folder().join("nbd");
    let keys = keys
        .iter()
        .copied()
        .chain([("socket", socket.to_str().unwrap())]);
    let nbd: Table = keys
        .map(|(key, value)| (key.to_owned(), value.into()))
        .collect();
    setup.set("edge.nbd", vec![nbd])
}

fn socket_path(edge: &Node) -> PathBuf {
    edge.folder().join("nbd")
}

pub(super) async fn connect(edge: &Node) -> NbdClient {
    NbdClient::connect_unix(&socket_path(edge)).await
}
