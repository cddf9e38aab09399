//! Tests of which downloads a node or an edge still serves while it is short of CPU time.

use std::time::Duration;

use glimpse_tests::{Node, Persona, Setup, Signal, eventually, random_bytes};
use serde_json::json;

const SMALL_RANGE_BYTES: usize = 256 << 10;

fn sensitive_setup() -> Setup {
    Setup::trusted().set("limits.max_lateness", "100ms")
}

/// Suspends the server again and again, so that its scheduling delay stays above the limit. Never returns.
async fn starve_of_cpu(server: &Node) {
    loop {
        server.signal(Signal::STOP);
        tokio::time::sleep(Duration::from_millis(300)).await;
        server.signal(Signal::CONT);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Uploads an image to `origin`, and checks which requests for it `server` rejects under overload.
async fn check_only_small_ranges_are_served(origin: &Node, server: &Node) {
    let owner = Persona::member("owner");
    let data = random_bytes(300 << 10, 1);
    let uploader = origin.client_of(&owner);
    let id = uploader.create_active(json!({}), data.clone()).await;
    let client = server.client_of(&owner);
    let path = format!("/v2/images/{id}/file");
    eventually("a first download", async || {
        (client.download(&id).await.status == 200).then_some(())
    })
    .await;
    let small = format!("bytes=1-{SMALL_RANGE_BYTES}");
    let large = format!("bytes=0-{SMALL_RANGE_BYTES}");
    let checked = eventually("rejections around a small range", async || {
        let too_large = client.range(&id, &large).await;
        let served = client.range(&id, &small).await.expect(206);
        assert!(served.body == data.slice(1..=SMALL_RANGE_BYTES));
        let open_ended = client.range(&id, "bytes=1-").await;
        // The response to this request would be the whole image, because the ETag does not match.
        let request = client.call("GET", &path).header("range", "bytes=0-0");
        let conditional = request.header("if-range", "\"other\"").send().await;
        let others = [too_large, open_ended, conditional];
        others.iter().all(|other| other.status == 503).then_some(())
    });
    tokio::select! {
        () = checked => {}
        () = starve_of_cpu(server) => unreachable!(),
    }
    server.signal(Signal::CONT);
}

#[tokio::test(flavor = "multi_thread")]
async fn overloaded_node_serves_only_small_ranges() {
    let node = sensitive_setup().start().await;
    check_only_small_ranges_are_served(&node, &node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overloaded_edge_serves_only_small_ranges() {
    let upstream = Setup::trusted().start().await;
    let url = format!("http://{}", upstream.address());
    let edge = sensitive_setup()
        .set("edge.upstream", url.as_str())
        .set("edge.health_timeout", "1m")
        .set("cache.size", "128MiB")
        .set("cache.memory", "32MiB")
        .start()
        .await;
    check_only_small_ranges_are_served(&upstream, &edge).await;
}
