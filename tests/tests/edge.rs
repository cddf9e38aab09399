//! An edge before upstreams that are the real thing: the reference service and a node, both behind a real Keystone, and
//! nginx. Upstreams that lie are in `api/edge`. Stage `edge` installs what these need, and names the Python environment of
//! the reference in `GLIMPSE_REFERENCE`, the folder of the clients' programs in `GLIMPSE_CLIENTS`, and libfaketime in
//! `GLIMPSE_FAKETIME`.

#[path = "edge/clients.rs"]
mod clients;
#[path = "edge/clock.rs"]
mod clock;
#[path = "edge/cloud.rs"]
mod cloud;
#[path = "edge/nginx.rs"]
mod nginx;
#[path = "edge/rights.rs"]
mod rights;

use std::path::PathBuf;

use bytes::Bytes;
use glimpse_tests::{Answer, Client, Node, Setup, eventually, random_bytes};
use serde_json::Value;

/// Bytes of each image: some chunks and a piece.
const SIZE: usize = (5 << 20) + 17;

fn variable(name: &str) -> PathBuf {
    match std::env::var_os(name) {
        Some(path) => PathBuf::from(path),
        None => panic!("{name} is not set: run `cargo xtask test --stage edge`"),
    }
}

/// Data that has no chunk in common with any other of this run.
fn fresh_data() -> Bytes {
    random_bytes(SIZE, rand::random())
}

/// An edge of the service at that URL. It is cut off when its connections break, not when the machine is busy.
fn edge_of(setup: Setup, url: &str) -> Setup {
    setup
        .set("edge.upstream", url)
        .set("edge.health_interval", "500ms")
        .set("edge.health_timeout", "1m")
}

/// What the edge says of itself.
async fn status(edge: &Node) -> Value {
    edge.admin().get("/status").await.expect(200).json()["edge"].take()
}

/// A whole download that must give this data.
async fn gets(client: &Client, id: &str, data: &Bytes) -> Answer {
    let answer = client.download(id).await.expect(200);
    assert!(answer.body == data, "other bytes than those of {id}");
    answer
}

fn is_hit(answer: &Answer) -> bool {
    let caches = answer.header("cache-status");
    caches.is_some_and(|caches| caches.ends_with("edge; hit"))
}

/// Downloads until the edge has all of the image and has proved it; returns by what.
async fn warms(client: &Client, id: &str, data: &Bytes) -> String {
    eventually("the edge holds the image", async || {
        let answer = gets(client, id, data).await;
        let proof = answer.header("glimpse-verified")?;
        (is_hit(&answer) && proof != "no").then(|| proof.to_owned())
    })
    .await
}
