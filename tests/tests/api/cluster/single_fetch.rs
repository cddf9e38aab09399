//! Tests that a cluster reads each chunk from a remote store only once, whichever nodes the clients ask.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{Node, Origin, Setup, TestAuthority, random_bytes, wait_until};
use rustix::process::Signal;

use crate::cluster::{
    durable_uploads::start_two,
    failing_sources::{create_uncached, start_behind, start_refusing_proxy},
    start_each, with_long_election_timeout,
};

const MIB: usize = 1 << 20;

/// Starts a cluster with long timeouts. A chunk whose request timed out would be fetched again elsewhere, and so be
/// read twice.
pub(crate) async fn start(count: usize, set: impl Fn(Setup) -> Setup) -> Vec<Node> {
    start_each(count, || set(setup_with_long_timeouts())).await
}

pub(super) fn setup_with_long_timeouts() -> Setup {
    with_long_election_timeout(Setup::new())
        .http_store("web")
        .set("api.show_multiple_locations", true)
        .set("outbound.idle_timeout", "1m")
        .set("cache.peer_timeout", "20s")
}

/// Downloads the given ranges concurrently, spread round-robin over the nodes, and checks the bytes.
async fn download(nodes: &[Node], id: &str, data: &Bytes, parts: Vec<Range<usize>>) {
    let clients = nodes.iter().map(Node::client).cycle();
    let all = clients.zip(parts).map(|(client, part)| {
        let id = id.to_owned();
        let data = data.clone();
        tokio::spawn(async move {
            let response = if part.len() == data.len() {
                client.download(&id).await.expect(200)
            } else {
                let range = format!("bytes={}-{}", part.start, part.end - 1);
                client.range(&id, &range).await.expect(206)
            };
            response.body == data[part]
        })
    });
    for right in join_all(all.collect::<Vec<_>>()).await {
        assert!(right.unwrap());
    }
}

/// Runs `clients` concurrent downloads of the whole image.
async fn download_whole(nodes: &[Node], id: &str, data: &Bytes, clients: usize) {
    let parts = std::iter::repeat_n(0..data.len(), clients).collect();
    download(nodes, id, data, parts).await;
}

pub(super) async fn clear_caches(nodes: &[Node]) {
    for node in nodes {
        node.client().delete("/v2/cache").await.expect(204);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_reads_origin_once() {
    const CLIENTS: usize = 60;
    let nodes = start(3, |setup| setup).await;
    let origin = Origin::start().await;
    let mut data = random_bytes(9 * MIB + 77, 1).to_vec();
    data[3 * MIB..5 * MIB].fill(0);
    let data = Bytes::from(data);
    origin.put("image", &data);
    // The origin cuts off every response after 2.5 MB, and no node has the manifest yet.
    let id = nodes[0]
        .client()
        .create_with_location(&origin.faulty_url("close:2500000", "image"))
        .await;
    origin.reset_counters();
    download_whole(&nodes, &id, &data, CLIENTS).await;
    assert_eq!(origin.bytes_sent(), data.len());
    // This time the manifest is known, but no node has any chunk cached.
    clear_caches(&nodes).await;
    let parts = (0..CLIENTS).map(|number| number * 1013..data.len() - number * 777);
    download(&nodes, &id, &data, parts.collect()).await;
    let zeros = 2 * MIB;
    assert_eq!(origin.bytes_sent(), 2 * data.len() - zeros);
    let mut from_nodes = 0.0;
    for node in &nodes {
        from_nodes += node.metric("cache_from_nodes_bytes_total").await;
    }
    assert!(from_nodes >= (data.len() - zeros) as f64, "{from_nodes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn both_cache_tiers_serve_peers_over_tls() {
    let authority = TestAuthority::generate();
    let data = random_bytes(9 * MIB + 77, 21);
    for memory in ["32MiB", "0MiB"] {
        let nodes = start_two(|name| {
            let setup = setup_with_long_timeouts().set("cache.memory", memory);
            let tls = authority.write(setup.folder(), name);
            setup.set("cluster.tls", tls)
        })
        .await;
        let origin = Origin::start().await;
        origin.put("image", &data);
        let id = nodes[0]
            .client()
            .create_with_location(&origin.faulty_url("ok", "image"))
            .await;
        origin.reset_counters();
        download_whole(&nodes, &id, &data, 6).await;
        // A node that received a damaged or incomplete chunk would have read it from the origin.
        assert_eq!(origin.bytes_sent(), data.len(), "cache.memory = {memory}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_cached_on_peer_are_not_read_from_store() {
    let set = |setup: Setup| setup.set("cache.inventory_interval", "100ms");
    let mut nodes = start(3, set).await;
    let origin = Origin::start().await;
    let data = random_bytes(8 * MIB, 4);
    origin.put("image", &data);
    let id = nodes[0]
        .client()
        .create_with_location(&origin.faulty_url("ok", "image"))
        .await;
    origin.reset_counters();
    download_whole(&nodes[..1], &id, &data, 1).await;
    // Leave the chunks on only one node, and restart the others so that they forget what their peers have cached.
    clear_caches(&nodes[1..]).await;
    for node in &mut nodes[1..] {
        node.stop().await;
        node.restart().await;
    }
    download_whole(&nodes[1..], &id, &data, 2).await;
    assert_eq!(origin.bytes_sent(), data.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_share_serving_of_popular_chunk() {
    let nodes = start(5, |setup| setup).await;
    let origin = Origin::start().await;
    let data = random_bytes(MIB, 5);
    origin.put("image", &data);
    let id = nodes[0]
        .client()
        .create_with_location(&origin.faulty_url("ok", "image"))
        .await;
    origin.reset_counters();
    for node in &nodes {
        download_whole(std::slice::from_ref(node), &id, &data, 1).await;
    }
    assert_eq!(origin.bytes_sent(), data.len());
    let given = nodes
        .iter()
        .map(|node| node.metric("cache_to_nodes_bytes_total"));
    let given = join_all(given).await;
    assert!(
        given.iter().all(|bytes| *bytes <= 2.0 * MIB as f64),
        "{given:?}"
    );
    assert!(given.iter().sum::<f64>() >= 4.0 * MIB as f64, "{given:?}");
    for node in &nodes {
        assert!(
            !node
                .complete_log()
                .await
                .contains("a peer is not responding")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_chunk_owner_is_skipped() {
    let set = |setup: Setup| setup.set("cache.peer_timeout", "300ms");
    let mut nodes = start(3, set).await;
    let origin = Origin::start().await;
    let data = random_bytes(24 * MIB, 2);
    origin.put("image", &data);
    let id = nodes[0]
        .client()
        .create_with_location(&origin.url("image"))
        .await;
    download_whole(&nodes[..2], &id, &data, 2).await;
    let another = nodes[0]
        .client()
        .create_with_location(&origin.url("image"))
        .await;
    clear_caches(&nodes).await;
    // A stopped process still accepts connections but never responds.
    nodes[2].signal(Signal::STOP);
    wait_until("a leader among the others", async || {
        let shown = nodes[0].client().show(&id).await;
        shown.status == 200
    })
    .await;
    download_whole(&nodes[..2], &id, &data, 2).await;
    download_whole(&nodes[..2], &another, &data, 2).await;
    nodes[2].signal(Signal::CONT);
    nodes[2].kill();
    clear_caches(&nodes[..2]).await;
    download_whole(&nodes[..2], &id, &data, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_chunk_owner_is_skipped() {
    // The first node's proxy never responds, so its reads of the store hang.
    let hanging = start_refusing_proxy().await;
    hanging.pause_after(0);
    let nodes = start_behind(&[Some(&hanging), None, None], "2s").await;
    let origin = Origin::start().await;
    let data = random_bytes(24 * MIB, 7);
    origin.put("image", &data);
    let id = create_uncached(&nodes, &origin.faulty_url("ok", "image")).await;

    let before = origin.bytes_sent();
    download_whole(&nodes[1..], &id, &data, 8).await;

    // The other nodes have asked the first one, and have not waited until its reads failed.
    assert!(hanging.open_connections() > 0);
    assert_eq!(nodes[0].metric("cache_failed_sources_total").await, 0.0);
    let sent = origin.bytes_sent() - before;
    assert!(sent <= data.len() / 4 * 5, "{sent}");
}

#[tokio::test(flavor = "multi_thread")]
async fn store_errors_are_not_blamed_on_peers() {
    let nodes = start(3, |setup| setup).await;
    let origin = Origin::start().await;
    origin.put("image", random_bytes(2 * MIB, 6));
    // Repeat with several images, so that different nodes own the chunks.
    for _ in 0..4 {
        let id = nodes[0]
            .client()
            .create_with_location(&origin.url("image"))
            .await;
        origin.remove("image");
        for node in &nodes {
            node.client().download(&id).await.expect(503);
        }
        origin.put("image", random_bytes(2 * MIB, 6));
    }
    for node in &nodes {
        assert!(
            !node
                .complete_log()
                .await
                .contains("a peer is not responding")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_peer_chunk_falls_back_to_store() {
    // Use only the disk cache, whose pages the test can overwrite from outside.
    let set = |setup: Setup| setup.set("cache.memory", "0B");
    let nodes = start(3, set).await;
    let origin = Origin::start().await;
    let data = random_bytes(12 * MIB, 3);
    origin.put("image", &data);
    let id = nodes[0]
        .client()
        .create_with_location(&origin.url("image"))
        .await;
    download_whole(&nodes[..1], &id, &data, 1).await;
    clear_caches(&nodes[2..]).await;
    for node in &nodes[..2] {
        let segments = node.data_dir().join("cache/segments");
        for segment in std::fs::read_dir(segments).unwrap() {
            let path = segment.unwrap().path();
            let slots = std::fs::metadata(&path).unwrap().len() / MIB as u64;
            let file = std::fs::File::options().write(true).open(path).unwrap();
            for slot in 0..slots {
                let at = slot * MIB as u64 + 1000;
                std::os::unix::fs::FileExt::write_all_at(&file, b"damage", at).unwrap();
            }
        }
    }
    download_whole(&nodes[2..], &id, &data, 1).await;
    assert!(nodes[2].metric("cache_corrupt_sources_total").await > 0.0);
    nodes[2].wait_for_log("a peer returned damaged data").await;
}
