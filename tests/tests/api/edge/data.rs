//! Tests that an edge serves correct data and fetches each chunk over the link only once.

use bytes::Bytes;
use futures_util::{future::join_all, stream};
use glimpse_tests::{Fault, md5_hex, random_bytes};
use serde_json::json;

use super::{
    MIB, UpstreamNode, chunk_start_range, chunks_fetched, edge_setup, owner, status, url,
    wait_for_offline_state,
};

#[tokio::test]
async fn many_readers_of_a_cold_image_cost_the_link_each_chunk_once() {
    for (upstream, verified) in [
        (UpstreamNode::start().await, "chunks"),
        (UpstreamNode::without_chunk_api().await, "hash"),
    ] {
        let edge = upstream.edge().start().await;
        let client = owner(&edge);
        let (id, data) = upstream.image(9 * MIB + 7, 1).await;
        let part = client.range(&id, "bytes=1048570-1048589").await.expect(206);
        assert_eq!(part.body, data[MIB - 6..MIB + 14]);
        assert_eq!(part.header("cache-status"), Some("edge; fwd=miss"));
        assert_eq!(chunks_fetched(&edge).await, 2);
        let more = client.range(&id, "bytes=1048576-2097152").await.expect(206);
        assert_eq!(more.header("cache-status"), Some("edge; fwd=partial"));
        for response in join_all((0..8).map(|_| client.download(&id))).await {
            assert!(response.expect(200).body == data);
        }
        let warm = client.download(&id).await.expect(200);
        assert_eq!(warm.header("cache-status"), Some("edge; hit"));
        assert_eq!(warm.header("glimpse-verified"), Some(verified));
        assert_eq!(warm.header("content-md5").unwrap(), md5_hex(&data));
        let theirs = owner(&upstream.node).download(&id).await;
        assert_eq!(warm.header("etag"), theirs.header("etag"));
        client
            .with_header("if-none-match", warm.header("etag").unwrap())
            .download(&id)
            .await
            .expect(304);
        client.range(&id, "bytes=99999999-").await.expect(416);
        assert_eq!(chunks_fetched(&edge).await, 9);
        let reported = status(&edge).await;
        assert_eq!(reported["served_bytes"], 9 * data.len() + MIB + 21);
        assert!(reported["hit_bytes"].as_u64().unwrap() >= data.len() as u64);
    }
}

#[tokio::test]
async fn zeros_known_chunks_and_what_compresses_spare_the_link() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge().start().await;
    let (first, known) = upstream.image(2 * MIB, 2).await;
    owner(&edge).download(&first).await.expect(200);
    let text = "a line of a log\n".repeat(MIB / 4);
    let data = [&known[..], &vec![0; 4 * MIB], text.as_bytes()].concat();
    let second = owner(&upstream.node)
        .create_active(json!({}), data.clone())
        .await;
    assert!(owner(&edge).download(&second).await.body == data);
    assert_eq!(chunks_fetched(&edge).await, 2);
}

#[tokio::test]
async fn an_upload_through_the_edge_lands_upstream_and_need_not_come_back() {
    for upstream in [
        UpstreamNode::start().await,
        UpstreamNode::without_chunk_api().await,
    ] {
        let edge = upstream.edge().start().await;
        let client = owner(&edge);
        for (seed, is_sized) in [(3, true), (4, false)] {
            let id = client.create_queued(json!({})).await;
            let data = random_bytes(3 * MIB + 5, seed);
            let request = client.call("PUT", &format!("/v2/images/{id}/file"));
            let request = request.header("content-type", "application/octet-stream");
            let pieces: Vec<_> = data.chunks(70_000).map(Bytes::copy_from_slice).collect();
            let request = if is_sized {
                request.body(data.clone())
            } else {
                request.stream(stream::iter(pieces))
            };
            request.send().await.expect(204);
            assert!(owner(&upstream.node).download(&id).await.body == data);
            let back = client.download(&id).await;
            assert!(back.body == data);
            assert_eq!(back.header("cache-status"), Some("edge; hit"));
            assert_ne!(back.header("glimpse-verified"), Some("no"));
        }
        assert_eq!(chunks_fetched(&edge).await, 0);
    }
}

#[tokio::test]
async fn a_download_goes_on_when_a_link_that_was_cut_or_silent_returns() {
    for fault in [Fault::Cut, Fault::Stall] {
        let upstream = UpstreamNode::start().await;
        let (id, data) = upstream.image(24 * MIB, 5).await;
        let edge = upstream
            .edge()
            .set("edge.health_timeout", "2s")
            .set("edge.link.patience", "2m")
            .start()
            .await;
        let client = owner(&edge);
        // Cache the first chunk, so that the response starts no matter which chunks arrive first.
        client.range(&id, &chunk_start_range(0)).await.expect(206);
        upstream.link.fail_after(fault, 6 * MIB as u64);
        let (response, ()) = tokio::join!(client.download(&id), async {
            wait_for_offline_state(&edge, true).await;
            upstream.link.end_outage();
        });
        assert!(response.expect(200).body == data);
        assert!(chunks_fetched(&edge).await < 30);
    }
}

#[tokio::test]
async fn a_chunk_that_is_damaged_on_the_link_is_fetched_again() {
    let mut upstream = UpstreamNode::start().await;
    upstream.link =
        glimpse_tests::FaultProxy::start(upstream.node.address(), Fault::Flip, MIB as u64 / 2, 1)
            .await;
    let edge = upstream.edge().start().await;
    let (id, data) = upstream.image(MIB, 6).await;
    assert!(owner(&edge).download(&id).await.body == data);
    assert_eq!(
        (
            upstream.link.faults_remaining(),
            chunks_fetched(&edge).await
        ),
        (0, 2)
    );
}

#[tokio::test]
async fn an_image_larger_than_the_cache_passes_through_it() {
    for upstream in [
        UpstreamNode::start().await,
        UpstreamNode::without_chunk_api().await,
    ] {
        let edge = upstream
            .edge()
            .set("cache.size", "8MiB")
            .set("cache.memory", "0")
            .start()
            .await;
        let (id, data) = upstream.image(30 * MIB, 7).await;
        assert!(owner(&edge).download(&id).await.body == data);
        // A prefetched chunk may be evicted before it is used, and then be fetched again.
        assert!(chunks_fetched(&edge).await < 45);
        let part = owner(&edge).range(&id, &chunk_start_range(0)).await;
        assert_ne!(part.header("glimpse-verified"), Some("no"));
    }
}

#[tokio::test]
async fn an_edge_below_an_edge_gets_chunks_from_it_also_while_that_one_is_cut_off() {
    let upstream = UpstreamNode::start().await;
    let region = upstream.edge().start().await;
    let host = edge_setup(&url(&region)).start().await;
    let (id, data) = upstream.image(3 * MIB, 8).await;
    let first = owner(&host)
        .range(&id, &chunk_start_range(1))
        .await
        .expect(206);
    assert_eq!(first.header("glimpse-verified"), Some("chunks"));
    owner(&region).download(&id).await.expect(200);
    host.client_of(&glimpse_tests::Persona::member("other"))
        .download(&id)
        .await
        .expect(404);
    upstream.cut_link(&region).await;
    assert!(owner(&host).download(&id).await.body == data);
    assert_eq!(chunks_fetched(&region).await, 3);
    upstream.restore_link(&region).await;
    upstream
        .admin()
        .post_action(&id, "deactivate")
        .await
        .expect(204);
    super::wait_for_download_status(&owner(&host), &id, 403).await;
}

#[tokio::test]
async fn the_links_rate_holds_a_prefetch_back_and_it_tells_how_far_it_is() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge().set("edge.link.rate", "4MiB").start().await;
    let (id, data) = upstream.image(6 * MIB, 9).await;
    let path = format!("/v2/images/{id}/glimpse/v1/prefetch");
    let started = std::time::Instant::now();
    let lines = owner(&edge)
        .call("POST", &path)
        .send()
        .await
        .expect(200)
        .text();
    // Check only a lower bound, because a slow machine can take longer.
    assert!(started.elapsed().as_secs() >= 1);
    assert!(lines.lines().count() > 1, "{lines}");
    let last = lines
        .lines()
        .last()
        .unwrap()
        .parse::<serde_json::Value>()
        .unwrap();
    assert_eq!(
        last,
        json!({"done": data.len(), "total": data.len(), "end": "ok"})
    );
    assert_eq!(
        owner(&edge).download(&id).await.header("cache-status"),
        Some("edge; hit")
    );
}

#[tokio::test]
async fn a_prefetch_waits_for_its_window_and_clients_do_not() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream
        .edge()
        .set("edge.link.prefetch_window", "0 0 29 2 *")
        .start()
        .await;
    let (id, data) = upstream.image(2 * MIB, 10).await;
    let mut lines = owner(&edge)
        .call("POST", &format!("/v2/images/{id}/glimpse/v1/prefetch"))
        .open()
        .await;
    for _ in 0..3 {
        let line = lines.chunk().await.unwrap().unwrap();
        assert!(line.starts_with(b"{\"done\":0,"), "{line:?}");
    }
    let running = status(&edge).await["transfers"].take();
    assert_eq!(
        running,
        json!([{"image": id, "held_bytes": 0, "size": data.len()}])
    );
    assert!(owner(&edge).download(&id).await.body == data);
}

#[tokio::test]
async fn a_download_outlasts_a_link_that_flaps() {
    let upstream = UpstreamNode::start().await;
    let (id, data) = upstream.image(24 * MIB, 11).await;
    let edge = upstream.edge().start().await;
    owner(&edge)
        .range(&id, &chunk_start_range(0))
        .await
        .expect(206);
    upstream.link.fail_after(Fault::Cut, 2 * MIB as u64);
    let client = owner(&edge);
    let flaps = async {
        for flap in 0..4 {
            super::eventually("the next cut", || async {
                (edge.log().matches("serving only from the cache").count() > flap).then_some(())
            })
            .await;
            upstream.link.fail_after(Fault::Cut, 3 * MIB as u64);
        }
        upstream.link.end_outage();
        std::future::pending().await
    };
    tokio::select! {
    answer = client.download(&id) => assert!(answer.expect(200).body == data),
    () = flaps => {}
    }
}

#[tokio::test]
async fn an_edge_does_not_start_in_the_data_directory_of_a_node() {
    let mut node = glimpse_tests::Node::start().await;
    node.stop().await;
    let setup =
        edge_setup("http://127.0.0.1:1").set("node.data_dir", node.data().display().to_string());
    let refusal = setup.start_expecting_failure().await;
    assert!(
        refusal.output.contains("belongs to a node with a registry"),
        "{}",
        refusal.output
    );
}

#[tokio::test]
async fn what_was_staged_through_the_edge_need_not_come_back_after_its_import() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge().start().await;
    let client = owner(&edge);
    let data = random_bytes(3 * MIB, 12);
    let id = client.create_queued(json!({})).await;
    client.stage(&id, data.clone()).await.expect(204);
    client
        .import(&id, json!({"method": {"name": "glance-direct"}}))
        .await
        .expect(202);
    client.wait_for_status(&id, "active").await;
    assert!(client.download(&id).await.body == data);
    assert_eq!(chunks_fetched(&edge).await, 0);
}

#[tokio::test]
async fn an_upload_is_kept_also_where_the_upstream_makes_another_hash() {
    let setup = glimpse_tests::Setup::trusted().set("api.chunks", false);
    let upstream = UpstreamNode::from_setup(setup.set("api.hashing_algorithm", "sha256")).await;
    let edge = upstream.edge().start().await;
    let data = random_bytes(3 * MIB, 13);
    let id = owner(&edge).create_active(json!({}), data.clone()).await;
    assert!(owner(&edge).download(&id).await.body == data);
    let again = owner(&edge).download(&id).await;
    assert_eq!(
        (
            again.header("glimpse-verified"),
            chunks_fetched(&edge).await
        ),
        (Some("hash"), 0)
    );
}
