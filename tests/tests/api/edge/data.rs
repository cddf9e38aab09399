//! Tests that an edge serves correct data and fetches each chunk over the link only once.

use bytes::Bytes;
use futures_util::{future::join_all, stream};
use glimpse_tests::{Fault, Persona, assert_contains, md5_hex, random_bytes, wait_until};
use serde_json::json;

use super::{
    MIB, UpstreamNode, chunk_start_range, chunks_fetched, edge_setup, owner_client, status,
    wait_for_offline_state,
};

#[tokio::test]
async fn concurrent_readers_fetch_each_chunk_once() {
    for (upstream, verified) in [
        (UpstreamNode::start().await, "chunks"),
        (UpstreamNode::without_chunk_api().await, "hash"),
    ] {
        let edge = upstream.edge_setup().set("edge.unverified", "serve");
        let edge = edge.start().await;
        let client = edge.client_of(&Persona::admin());
        let (id, data) = upstream.upload_image(9 * MIB + 7, 1).await;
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
        let theirs = owner_client(&upstream.node).download(&id).await;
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
async fn zero_duplicate_or_compressible_chunks_save_bandwidth() {
    let upstream = UpstreamNode::start().await;
    // Loopback can be too fast for compression.
    let setup = upstream.edge_setup().set("edge.link.rate", "100MiB");
    let edge = setup.start().await;
    let (first, known) = upstream.upload_image(2 * MIB, 2).await;
    owner_client(&edge).download(&first).await.expect(200);
    let text = "a line of a log\n".repeat(MIB / 4);
    let data = [&known[..], &vec![0; 4 * MIB], text.as_bytes()].concat();
    let second = owner_client(&upstream.node)
        .create_active(json!({}), data.clone())
        .await;
    assert!(owner_client(&edge).download(&second).await.body == data);
    assert_eq!(chunks_fetched(&edge).await, 2);
}

#[tokio::test]
async fn node_and_edge_compress_chunks_unless_the_caller_declines() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    let text = Bytes::from("a line of a log\n".repeat(MIB / 16));
    let id = owner_client(&upstream.node)
        .create_active(json!({}), text.clone())
        .await;
    assert!(owner_client(&edge).download(&id).await.body == text);

    let path = format!("/v2/images/{id}/glimpse/v1/chunks?at=0");
    for client in [&upstream.node, &edge].map(owner_client) {
        assert!(client.get(&path).await.expect(200).body.len() < MIB / 10);
        let declining = client.call("GET", &path).header("glimpse-compress", "?0");
        assert!(declining.send().await.expect(200).body.ends_with(&text));
    }
}

#[tokio::test]
async fn upload_through_edge_fills_its_cache() {
    for upstream in [
        UpstreamNode::start().await,
        UpstreamNode::without_chunk_api().await,
    ] {
        let edge = upstream.edge_setup().start().await;
        let client = owner_client(&edge);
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
            assert!(owner_client(&upstream.node).download(&id).await.body == data);
            let back = edge.client_of(&Persona::admin()).download(&id).await;
            assert!(back.body == data);
            assert_eq!(back.header("cache-status"), Some("edge; hit"));
            assert_ne!(back.header("glimpse-verified"), Some("no"));
        }
        assert_eq!(chunks_fetched(&edge).await, 0);
    }
}

#[tokio::test]
async fn download_resumes_when_link_returns() {
    for fault in [Fault::Cut, Fault::Stall] {
        let upstream = UpstreamNode::start().await;
        let (id, data) = upstream.upload_image(24 * MIB, 5).await;
        let edge = upstream
            .edge_setup()
            .set("edge.health_timeout", "2s")
            .set("edge.link.retry_timeout", "2m")
            .start()
            .await;
        let client = owner_client(&edge);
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
async fn chunk_corrupted_in_transit_is_refetched() {
    let mut upstream = UpstreamNode::start().await;
    upstream.link =
        glimpse_tests::FaultProxy::start(upstream.node.address(), Fault::Flip, MIB as u64 / 2, 1)
            .await;
    let edge = upstream.edge_setup().start().await;
    let (id, data) = upstream.upload_image(MIB, 6).await;
    assert!(owner_client(&edge).download(&id).await.body == data);
    assert_eq!(
        (
            upstream.link.faults_remaining(),
            chunks_fetched(&edge).await
        ),
        (0, 2)
    );
}

#[tokio::test]
async fn image_larger_than_cache_is_served() {
    for upstream in [
        UpstreamNode::start().await,
        UpstreamNode::without_chunk_api().await,
    ] {
        let edge = upstream
            .edge_setup()
            .set("cache.size", "8MiB")
            .set("cache.memory", "0")
            .start()
            .await;
        let (id, data) = upstream.upload_image(30 * MIB, 7).await;
        assert!(owner_client(&edge).download(&id).await.body == data);
        // A prefetched chunk may be evicted before it is used, and then be fetched again.
        assert!(chunks_fetched(&edge).await < 45);
        let part = owner_client(&edge).range(&id, &chunk_start_range(0)).await;
        assert_ne!(part.header("glimpse-verified"), Some("no"));
    }
}

#[tokio::test]
async fn child_edge_downloads_while_parent_edge_lacks_upstream() {
    let upstream = UpstreamNode::start().await;
    let region = upstream.edge_setup().start().await;
    let host = edge_setup(&region.url()).start().await;
    let (id, data) = upstream.upload_image(3 * MIB, 8).await;
    let first = owner_client(&host)
        .range(&id, &chunk_start_range(1))
        .await
        .expect(206);
    assert_eq!(first.header("glimpse-verified"), Some("chunks"));
    owner_client(&region).download(&id).await.expect(200);
    host.client_of(&glimpse_tests::Persona::member("other"))
        .download(&id)
        .await
        .expect(404);
    upstream.cut_link(&region).await;
    assert!(owner_client(&host).download(&id).await.body == data);
    assert_eq!(chunks_fetched(&region).await, 3);
    upstream.restore_link(&region).await;
    upstream
        .admin()
        .post_action(&id, "deactivate")
        .await
        .expect(204);
    super::wait_for_download_status(&owner_client(&host), &id, 403).await;
}

#[tokio::test]
async fn prefetch_respects_link_rate() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream
        .edge_setup()
        .set("edge.link.rate", "4MiB")
        .start()
        .await;
    let (id, data) = upstream.upload_image(6 * MIB, 9).await;
    let path = format!("/v2/images/{id}/glimpse/v1/prefetch");
    let started = std::time::Instant::now();
    let lines = owner_client(&edge)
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
        edge.client_of(&Persona::admin())
            .download(&id)
            .await
            .header("cache-status"),
        Some("edge; hit")
    );
}

#[tokio::test]
async fn closed_prefetch_window_does_not_delay_downloads() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream
        .edge_setup()
        .set("edge.link.prefetch_window", "0 0 29 2 *")
        .start()
        .await;
    let (id, data) = upstream.upload_image(2 * MIB, 10).await;
    let mut lines = owner_client(&edge)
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
    assert!(owner_client(&edge).download(&id).await.body == data);
}

#[tokio::test]
async fn download_survives_flapping_link() {
    let upstream = UpstreamNode::start().await;
    let (id, data) = upstream.upload_image(24 * MIB, 11).await;
    let edge = upstream.edge_setup().start().await;
    owner_client(&edge)
        .range(&id, &chunk_start_range(0))
        .await
        .expect(206);
    let cut_after = |bytes: usize| {
        let total = upstream.link.bytes_forwarded() + bytes as u64;
        upstream.link.fail_after(Fault::Cut, bytes as u64);
        total
    };
    let mut cut_at = cut_after(2 * MIB);
    let client = owner_client(&edge);
    let flaps = async {
        for _ in 0..4 {
            wait_until("the next cut", async || {
                upstream.link.bytes_forwarded() >= cut_at
            })
            .await;
            wait_for_offline_state(&edge, true).await;
            cut_at = cut_after(3 * MIB);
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
async fn edge_rejects_data_directory_of_node() {
    let mut node = glimpse_tests::Node::start().await;
    node.stop().await;
    let setup = edge_setup("http://127.0.0.1:1")
        .set("node.data_dir", node.data_dir().display().to_string());
    let refusal = setup.start_expecting_failure().await;
    assert_contains(&refusal.output, "belongs to a node with a registry");
}

#[tokio::test]
async fn staging_through_edge_fills_its_cache() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    let client = owner_client(&edge);
    let data = random_bytes(3 * MIB, 12);
    let id = client.create_staged(data.clone()).await;
    client.import_staged(&id).await.expect(202);
    client.wait_for_status(&id, "active").await;
    assert!(client.download(&id).await.body == data);
    assert_eq!(chunks_fetched(&edge).await, 0);
}

#[tokio::test]
async fn upload_is_cached_with_other_hash_algorithm() {
    let setup = glimpse_tests::Setup::trusted().set("api.chunks", false);
    let upstream = UpstreamNode::from_setup(setup.set("api.hashing_algorithm", "sha256")).await;
    let edge = upstream.edge_setup().start().await;
    let (id, data) = owner_client(&edge).create_random(3 * MIB, 13).await;
    assert!(owner_client(&edge).download(&id).await.body == data);
    let again = owner_client(&edge).download(&id).await;
    assert_eq!(
        (
            again.header("glimpse-verified"),
            chunks_fetched(&edge).await
        ),
        (Some("hash"), 0)
    );
}
