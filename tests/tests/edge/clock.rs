//! Tests an edge whose wall clock jumps while it runs, using libfaketime.

use std::{
    fs,
    path::{Path, PathBuf},
};

use glimpse_tests::{Fault, FaultProxy, Node, Setup, eventually};
use serde_json::json;

use crate::{assert_downloads, edge_setup, fresh_data, path_from_env, status};

/// Sets the clock offset. The file is replaced atomically, because libfaketime reads it on every clock access.
fn set_clock_offset(clock: &Path, offset: &str) {
    let next = clock.with_extension("next");
    fs::write(&next, offset).unwrap();
    fs::rename(next, clock).unwrap();
}

/// Starts an edge under libfaketime, and returns it with the path of the file that holds its clock offset.
async fn edge_with_clock(setup: Setup, url: &str) -> (Node, PathBuf) {
    let clock = setup.folder().join("clock");
    set_clock_offset(&clock, "+0");
    let edge = edge_setup(setup, url)
        .env(
            "LD_PRELOAD",
            path_from_env("GLIMPSE_FAKETIME").to_str().unwrap(),
        )
        .env("FAKETIME_TIMESTAMP_FILE", clock.to_str().unwrap())
        .env("FAKETIME_NO_CACHE", "1")
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    (edge.start().await, clock)
}

/// Waits until the edge's log shows that its clock has jumped by a number of years that satisfies `wanted`.
async fn wait_for_logged_jump(edge: &Node, wanted: impl Fn(i32) -> bool) {
    eventually("the clock has jumped", async || {
        let log = edge.log();
        let stamps = log
            .split(['"', ' ', '\n'])
            .filter_map(|word| word.parse::<jiff::Timestamp>().ok());
        let years: Vec<i32> = stamps
            .map(|at| at.to_string()[..4].parse().unwrap())
            .collect();
        wanted(years.last()? - years.first()?).then_some(())
    })
    .await;
}

async fn cut_link(line: &FaultProxy, edge: &Node) {
    line.fail_after(Fault::Cut, 0);
    eventually("the edge is cut off", || async {
        status(edge).await["offline_seconds"].as_u64()
    })
    .await;
}

#[tokio::test]
#[ignore = "needs libfaketime: cargo xtask test --stage edge"]
async fn forward_clock_jump_expires_no_authorization() {
    let origin = Node::start().await;
    let data = fresh_data();
    let id = origin.client().create_active(json!({}), data.clone()).await;
    let proxy = FaultProxy::start(origin.address(), Fault::Cut, 0, 0).await;
    let (edge, clock) = edge_with_clock(Setup::new(), &proxy.url()).await;
    assert_downloads(&edge.client(), &id, &data).await;
    set_clock_offset(&clock, "+20y");
    cut_link(&proxy, &edge).await;
    let response = assert_downloads(&edge.client(), &id, &data).await;
    for seconds in ["age", "glimpse-offline"] {
        assert!(response.header(seconds).unwrap().parse::<u32>().unwrap() < 3600);
    }
    wait_for_logged_jump(&edge, |years| years > 15).await;
}

#[tokio::test]
#[ignore = "needs libfaketime: cargo xtask test --stage edge"]
async fn backward_clock_jump_extends_no_authorization() {
    let origin = Setup::new().set("api.chunks", false).start().await;
    let data = fresh_data();
    let proxy = FaultProxy::start(origin.address(), Fault::Cut, 0, 0).await;
    let setup = Setup::new()
        .set("edge.authorization_ttl", "2s")
        .set("edge.offline_grace", "4s");
    let (edge, clock) = edge_with_clock(setup, &proxy.url()).await;
    let client = edge.client();
    let mut ids = Vec::new();
    for _ in 0..2 {
        let id = origin.client().create_active(json!({}), data.clone()).await;
        assert_downloads(&client, &id, &data).await;
        ids.push(id);
    }
    let comes_to = async |id: &str, wanted: u16| {
        let condition =
            async || (client.range(id, "bytes=0-9").await.status == wanted).then_some(());
        eventually("the right has ended", condition).await;
    };
    origin.client().remove(&ids[0]).await.expect(204);
    set_clock_offset(&clock, "-20y");
    comes_to(&ids[0], 404).await;
    cut_link(&proxy, &edge).await;
    comes_to(&ids[1], 503).await;
    wait_for_logged_jump(&edge, |years| years < -15).await;
}
