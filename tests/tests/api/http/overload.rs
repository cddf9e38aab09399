//! Tests of which downloads a node or an edge delays while it is short of CPU time.

use std::time::Duration;

use futures_util::future::join_all;
use glimpse_tests::{Node, Persona, Setup, Signal, random_bytes, wait_until};
use serde_json::json;

const SMALL_RANGE_BYTES: usize = 256 << 10;

fn sensitive_setup() -> Setup {
    Setup::trusted().set("limits.max_scheduling_delay", "100ms")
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

/// Uploads an image to `origin`, and checks which requests for it `server` delays under overload.
async fn check_all_but_small_ranges_wait(origin: &Node, server: &Node) {
    let owner = Persona::member("owner");
    let data = random_bytes(300 << 10, 1);
    let uploader = origin.client_of(&owner);
    let id = uploader.create_active(json!({}), data.clone()).await;
    let client = server.client_of(&owner);
    let path = format!("/v2/images/{id}/file");
    client.download(&id).await.expect(200);

    let download = async |range: &str, is_conditional: bool| {
        let request = client.call("GET", &path).header("range", range);
        if is_conditional {
            // The response is the whole image, because the ETag does not match.
            request
                .header("if-range", "\"other\"")
                .send()
                .await
                .expect(200)
        } else {
            request.send().await.expect(206)
        }
    };
    let keep_downloading = async |range: &str, is_conditional: bool| {
        loop {
            join_all((0..6).map(|_| download(range, is_conditional))).await;
        }
    };
    let small = format!("bytes=1-{SMALL_RANGE_BYTES}");
    let large = format!("bytes=0-{SMALL_RANGE_BYTES}");
    let checked = async {
        server
            .wait_for_metric("process_lateness_milliseconds", |late| late >= 100.0)
            .await;
        let (served, waiting) = tokio::join!(
            join_all((0..6).map(|_| download(&small, false))),
            server.waiting_transfers("overload")
        );
        assert!(served[0].body == data.slice(1..=SMALL_RANGE_BYTES));
        assert_eq!(waiting, 0);

        for (range, is_conditional) in [
            (large.as_str(), false),
            ("bytes=1-", false),
            ("bytes=0-0", true),
        ] {
            let delayed = wait_until("a delayed download", async || {
                server.waiting_transfers("overload").await > 0
            });
            tokio::select! {
                () = delayed => {}
                () = keep_downloading(range, is_conditional) => unreachable!(),
            }
            server.wait_for_queue("overload", 0).await;
        }

        // Downloads finish even though the overload lasts.
        assert!(client.download(&id).await.expect(200).body == data);
    };
    tokio::select! {
        () = checked => {}
        () = starve_of_cpu(server) => unreachable!(),
    }
    server.signal(Signal::CONT);
    assert_eq!(server.metric("download_refused_total").await, 0.0);
    server.wait_for_log("limits.max_scheduling_delay").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overloaded_node_delays_all_but_small_ranges() {
    let node = sensitive_setup().start().await;
    check_all_but_small_ranges_wait(&node, &node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overloaded_edge_delays_all_but_small_ranges() {
    let upstream = Setup::trusted().start().await;
    let url = upstream.url();
    let edge = sensitive_setup()
        .set("edge.upstream", url.as_str())
        .set("edge.health_timeout", "1m")
        .set("cache.size", "128MiB")
        .set("cache.memory", "32MiB")
        .start()
        .await;
    check_all_but_small_ranges_wait(&upstream, &edge).await;
}
