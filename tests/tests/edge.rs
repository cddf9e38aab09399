//! Tests an edge against real upstreams: Glance and a Glimpse node, both using a real Keystone, and nginx. `api/edge`
//! covers misbehaving upstreams.
//!
//! The `edge` stage installs the dependencies and sets these variables:
//!
//! - `GLIMPSE_REFERENCE`: Glance's Python environment.
//! - `GLIMPSE_CLIENTS`: the directory of the client programs.
//! - `GLIMPSE_FAKETIME`: the path of libfaketime.

#[path = "edge/authorization.rs"]
mod authorization;
#[path = "edge/clients.rs"]
mod clients;
#[path = "edge/clock.rs"]
mod clock;
#[path = "edge/cloud.rs"]
mod cloud;
#[path = "edge/nginx.rs"]
mod nginx;
#[path = "edge/statements.rs"]
mod statements;

use std::path::PathBuf;

use bytes::Bytes;
use glimpse_tests::{Client, Node, Setup, TestResponse, eventually, random_bytes};
use serde_json::Value;

/// The size of each test image in bytes: several full chunks and a partial one.
const SIZE: usize = (5 << 20) + 17;

fn path_from_env(name: &str) -> PathBuf {
    match std::env::var_os(name) {
        Some(path) => PathBuf::from(path),
        None => panic!("{name} is not set: run `cargo xtask test --stage edge`"),
    }
}

/// Returns image data that shares no chunk with any other image in this run.
fn fresh_data() -> Bytes {
    random_bytes(SIZE, rand::random())
}

/// Configures an edge for the upstream at `url`. The long health timeout makes it go offline only when connections
/// break, not when the machine is busy.
fn edge_setup(setup: Setup, url: &str) -> Setup {
    setup
        .set("edge.upstream", url)
        .set("edge.health_interval", "500ms")
        .set("edge.health_timeout", "1m")
}

/// Returns the `edge` section of the node's status.
async fn status(edge: &Node) -> Value {
    edge.admin().get("/status").await.expect(200).json()["edge"].take()
}

/// Downloads the whole image and asserts that it equals `data`.
async fn assert_downloads(client: &Client, id: &str, data: &Bytes) -> TestResponse {
    let response = client.download(id).await.expect(200);
    assert!(response.body == data, "other bytes than those of {id}");
    response
}

/// Returns true if all bytes of a download come from the edge's cache.
async fn is_hit(edge: &Node, client: &Client, id: &str, data: &Bytes) -> bool {
    let before = edge.metric("edge_hit_bytes_total").await;
    assert_downloads(client, id, data).await;
    edge.metric("edge_hit_bytes_total").await - before >= data.len() as f64
}

/// Downloads the image until the edge has cached and verified all of it. Returns the verification method.
async fn warm_cache(client: &Client, id: &str, data: &Bytes) -> String {
    eventually("the edge holds the image", async || {
        let response = assert_downloads(client, id, data).await;
        let proof = response.header("glimpse-verified")?;
        (proof != "no").then(|| proof.to_owned())
    })
    .await
}
