//! Tests what an edge saves on its link: block deltas against a cached image, and chunk requests in batches.

mod with_tools;

use std::io::Write as _;

use bytes::Bytes;
use flate2::{Compression, write::DeflateEncoder};
use glimpse_tests::{Node, Persona, Setup, random_bytes, rebuilt_image, wait_until};
use serde_json::{Value, json};

use super::{
    MIB, UpstreamNode, chunks_fetched, edge_setup, owner_client,
    token_expiry::{LARGE, start_download},
};
use crate::storage::integrity::flip_bit_in_files;

const CHUNKS_ROUTE: &str = "/v2/images/{id}/glimpse/v1/chunks";

/// Uploads an image of 12 MiB, and caches it at the edge.
async fn cached_base(
    upstream: &UpstreamNode,
    edge: &Node,
    name: &str,
    seed: u64,
) -> (String, Bytes) {
    let data = random_bytes(12 * MIB, seed);
    let id = owner_client(&upstream.node)
        .create_active(json!({"name": name}), data.clone())
        .await;
    assert!(owner_client(edge).download(&id).await.expect(200).body == data);
    (id, data)
}

/// Uploads an image and downloads it through the edge. Returns the bytes on the link as a share of the image's size.
async fn link_share(upstream: &UpstreamNode, edge: &Node, attributes: Value, data: Bytes) -> f64 {
    let id = owner_client(&upstream.node)
        .create_active(attributes, data.clone())
        .await;
    let before = edge.metric("edge_link_bytes_total").await;
    assert!(owner_client(edge).download(&id).await.expect(200).body == data);
    (edge.metric("edge_link_bytes_total").await - before) / data.len() as f64
}

#[tokio::test]
async fn delta_reduces_transfer_of_rebuilt_image() {
    let upstream = UpstreamNode::start().await;
    let mut edge = upstream.edge_setup().start().await;
    let (old, base) = cached_base(&upstream, &edge, "debian", 1).await;
    let renamed = owner_client(&upstream.node)
        .replace(&old, "name", json!("retired"))
        .await;
    renamed.expect(200);
    edge.stop().await;
    edge.restart().await;
    let share = link_share(
        &upstream,
        &edge,
        json!({"name": "debian"}),
        rebuilt_image(&base, 2),
    )
    .await;
    assert!(share < 0.25, "{share}");
    assert!(edge.metric("delta_reused_bytes_total").await > (9 * MIB) as f64);
    assert_eq!(edge.metric("delta_fallbacks_total").await, 0.0);
}

#[tokio::test]
async fn property_selects_delta_base() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    let (old, base) = cached_base(&upstream, &edge, "bookworm", 1).await;
    cached_base(&upstream, &edge, "trixie", 2).await;
    let attributes = json!({"name": "trixie", "glimpse_delta_base": old});
    let share = link_share(&upstream, &edge, attributes, rebuilt_image(&base, 3)).await;
    assert!(share < 0.25, "{share}");
}

#[tokio::test]
async fn snapshot_gets_deltas_against_its_parent() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    let (parent, base) = cached_base(&upstream, &edge, "debian", 1).await;
    let attributes = json!({"name": "web server", "base_image_ref": parent});

    let mut changed = base.to_vec();
    for chunk in changed.chunks_mut(MIB) {
        chunk[8192..12_288].fill(7);
    }
    let share = link_share(&upstream, &edge, attributes.clone(), changed.into()).await;
    assert!(share < 0.15, "{share}");

    // This one has all chunks of its parent, so a sample of the chunks that differ has nothing to compare.
    let grown = [&base[..], &base[4096..]].concat();
    let share = link_share(&upstream, &edge, attributes, grown.into()).await;
    assert!(share < 0.1, "{share}");
    assert_eq!(edge.metric("delta_fallbacks_total").await, 0.0);
}

#[tokio::test]
async fn boot_offers_the_parent_although_its_first_chunk_is_cached() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    let (parent, base) = cached_base(&upstream, &edge, "debian", 1).await;
    let data = Bytes::from([&base[..MIB], &base[MIB + 4096..]].concat());
    let attributes = json!({"name": "web server", "base_image_ref": parent});
    let id = owner_client(&upstream.node)
        .create_active(attributes, data)
        .await;

    let requests = async || {
        upstream
            .node
            .metric_with_labels("http_requests_total", &[CHUNKS_ROUTE])
            .await
    };
    let before = requests().await;
    owner_client(&edge)
        .range(&id, "bytes=0-511")
        .await
        .expect(206);
    wait_until("the edge has offered the parent", async || {
        requests().await > before
    })
    .await;
    assert_eq!(chunks_fetched(&edge).await, 12);
}

#[tokio::test]
async fn rebuilt_compressed_image_is_transferred_without_deltas() {
    // The data must be compressible: Deflate copies random data unchanged, so the two images would share blocks.
    let disk = Vec::from_iter(random_bytes(12 * MIB, 1).iter().map(|byte| byte & 0x0f));
    let moved = [&disk[..4096], &disk[..]].concat();
    let [base, data] = [disk, moved].map(|plain| {
        let mut file = Vec::new();
        for cluster in plain.chunks(64 << 10) {
            let mut encoder = DeflateEncoder::new(&mut file, Compression::fast());
            encoder.write_all(cluster).unwrap();
            encoder.finish().unwrap();
        }
        Bytes::from(file)
    });
    let upstream = UpstreamNode::start().await;
    let client = owner_client(&upstream.node);
    let edge = upstream.edge_setup().start().await;
    let mut ids = Vec::new();
    for image in [base, data] {
        let attributes = json!({"name": "debian"});
        let id = client.create_active(attributes, image.clone()).await;
        assert!(owner_client(&edge).download(&id).await.expect(200).body == image);
        ids.push(id);
    }
    assert_eq!(edge.metric("delta_reused_bytes_total").await, 0.0);
    assert_eq!(edge.metric("delta_fallbacks_total").await, 0.0);
    let offer = format!("/v2/images/{}/glimpse/v1/chunks?base={}", ids[1], ids[0]);
    let response = client.get(&offer).await.expect(204);
    assert_eq!(response.header("glimpse-delta"), None);
}

#[tokio::test]
async fn delta_replaces_parts_unless_it_is_larger() {
    const DELTA: u8 = 3;
    const PARTS: u8 = 5;
    let node = Setup::trusted().start().await;
    let client = owner_client(&node);
    let base = random_bytes(12 * MIB, 1);
    let mut changed = base.to_vec();
    for chunk in changed.chunks_mut(MIB) {
        chunk[..24 << 10].copy_from_slice(&random_bytes(24 << 10, 2));
    }
    let old = client.create_active(json!({}), base).await;
    let new = client.create_active(json!({}), changed).await;
    let offer = format!("/v2/images/{new}/glimpse/v1/chunks?base={old}");
    client.get(&offer).await.expect(204);

    // The delta has 24 KiB, and the masks select 16 and 32 KiB.
    for (mask, coding) in [(1, PARTS), (3, DELTA)] {
        let path = format!("{offer}&at=1&parts={mask}");
        let frame = client.get(&path).await.expect(200);
        assert_eq!(frame.body[4], coding, "{mask}");
    }
}

#[tokio::test]
async fn delta_uses_only_cached_part_of_base() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    let (old, base) = upstream.upload_image(12 * MIB, 1).await;
    let second_half = format!("bytes={}-", 6 * MIB);
    owner_client(&edge)
        .range(&old, &second_half)
        .await
        .expect(206);
    let share = link_share(&upstream, &edge, json!({}), rebuilt_image(&base, 2)).await;
    assert!((0.5..0.7).contains(&share), "{share}");
    assert_eq!(edge.metric("delta_fallbacks_total").await, 0.0);
}

#[tokio::test]
async fn unavailable_deltas_fall_back_to_whole_chunks() {
    for (memory, is_on, is_chained) in [
        ("0B", true, false),
        ("1MiB", false, false),
        ("1MiB", true, true),
    ] {
        let upstream =
            UpstreamNode::from_setup(Setup::trusted().set("cache.delta_index_memory", memory))
                .await;
        let region = upstream.edge_setup().start().await;
        let source = if is_chained { &region } else { &upstream.node };
        let setup = edge_setup(&source.url());
        let edge = setup.set("edge.link.delta", is_on).start().await;
        let (_, base) = cached_base(&upstream, &edge, "image", 1).await;
        let share = link_share(&upstream, &edge, json!({}), rebuilt_image(&base, 2)).await;
        assert!((1.0..1.01).contains(&share), "{memory} {is_on}: {share}");
    }
}

#[tokio::test]
async fn unrelated_forbidden_or_missing_delta_base_is_declined() {
    let upstream = UpstreamNode::start().await;
    let client = owner_client(&upstream.node);
    let stranger = upstream.node.client_of(&Persona::member("stranger"));
    let (old, base) = upstream.upload_image(6 * MIB, 1).await;
    let (unrelated, _) = upstream.upload_image(6 * MIB, 2).await;
    let new = client
        .create_active(json!({}), rebuilt_image(&base, 3))
        .await;
    client.share(&new, "stranger").await.expect(200);
    let missing = uuid::Uuid::new_v4().to_string();
    let path = |query: &str| format!("/v2/images/{new}/glimpse/v1/chunks?{query}");
    for (caller, base, is_used) in [
        (&client, &old, true),
        (&client, &unrelated, false),
        (&stranger, &old, false),
        (&stranger, &missing, false),
    ] {
        let response = caller.get(&path(&format!("base={base}"))).await.expect(204);
        assert_eq!(response.header("glimpse-delta"), is_used.then_some("?1"));
        let frame = caller
            .get(&path(&format!("at=1&base={base}")))
            .await
            .expect(200);
        assert_eq!(frame.body.len() < MIB, is_used);
    }

    // Like an admin, a host sees both images, but it would fetch the deltas for the stranger's guest.
    let guess = stranger
        .create_active(json!({}), rebuilt_image(&base, 3))
        .await;
    let admin = upstream.node.client_of(&Persona::admin());
    for (id, is_used) in [(&new, true), (&guess, false)] {
        let path = format!("/v2/images/{id}/glimpse/v1/chunks?base={old}");
        let response = admin.get(&path).await.expect(204);
        assert_eq!(response.header("glimpse-delta"), is_used.then_some("?1"));
    }

    for bad in ["at=1&base=x".to_owned(), format!("at=1&base={old}&held=3")] {
        client.get(&path(&bad)).await.expect(400);
    }
}

#[tokio::test]
async fn failed_delta_falls_back_to_whole_chunk() {
    // Two upstreams have different data under one ID. The edge caches the first and then fails over to the second.
    let first = UpstreamNode::start().await;
    let second = UpstreamNode::from_setup(Setup::trusted().set("api.events.max_streams", 1)).await;
    let setup = first
        .edge_setup()
        .set("edge.fallbacks", vec![second.link.url()]);
    let edge = setup.start().await;
    let (old, _) = cached_base(&first, &edge, "image", 1).await;
    let base = random_bytes(12 * MIB, 2);
    owner_client(&second.node)
        .create_active(json!({"id": old}), base.clone())
        .await;
    // Take the second upstream's only event stream, through which the edge would learn that the base differs.
    let client = owner_client(&second.node).with_header("glimpse-ticket", "?1");
    let response = client.range(&old, "bytes=0-0").await.expect(206);
    let tickets = json!({"tickets": {&old: response.header("glimpse-ticket").unwrap()}});
    let request = second.node.client().call("POST", "/v2/glimpse/v1/events");
    let stream = request.json(&tickets).open().await;
    assert_eq!(stream.status(), 200);
    first.link.fail_after(glimpse_tests::Fault::Cut, 0);
    link_share(&second, &edge, json!({}), rebuilt_image(&base, 3)).await;
    assert!(edge.metric("delta_fallbacks_total").await > 0.0);
    assert_eq!(edge.metric("edge_mismatches_total").await, 0.0);
    for name in ["cache_corrupt_sources_total", "cache_corrupt_slots_total"] {
        assert_eq!(edge.metric(name).await, 0.0, "{name}");
    }
}

/// An edge that has begun to rebuild an image, and has stopped because the client is not reading.
struct PausedTransfer {
    centre: UpstreamNode,
    edge: Node,
    base_id: String,
    base: Bytes,
    data: Bytes,
    download: reqwest::Response,
}

impl PausedTransfer {
    async fn start() -> Self {
        let centre = UpstreamNode::start().await;
        // The edge reads only two chunks ahead, and verifies a cached chunk on disk at every read.
        let setup = centre.edge_setup().set("edge.link.max_parallel", 2);
        let edge = setup
            .set("cache.memory", 0)
            .set("cache.audit_interval", "0s")
            .start()
            .await;
        let (base_id, base) = centre.upload_image(LARGE, 1).await;
        owner_client(&edge).download(&base_id).await.expect(200);
        let data = rebuilt_image(&base, 2);
        let id = owner_client(&centre.node)
            .create_active(json!({}), data.clone())
            .await;
        let download = start_download(&owner_client(&edge), &id).await;
        edge.wait_for_metric("delta_reused_bytes_total", |value| value > 0.0)
            .await;
        Self {
            centre,
            edge,
            base_id,
            base,
            data,
            download,
        }
    }
}

#[tokio::test]
async fn download_survives_deletion_of_delta_base() {
    let paused = PausedTransfer::start().await;
    owner_client(&paused.centre.node)
        .remove(&paused.base_id)
        .await
        .expect(204);
    assert!(paused.download.bytes().await.unwrap() == paused.data);
    let reused = paused.edge.metric("delta_reused_bytes_total").await;
    assert!(reused < (LARGE / 4 * 3) as f64, "{reused}");
}

#[tokio::test]
async fn download_survives_eviction_of_base_chunk() {
    let paused = PausedTransfer::start().await;
    // The successor keeps these bytes. Corrupting them makes the cache drop their chunk at the next read.
    let needle = &paused.base[LARGE - MIB / 4 * 3..][..64];
    wait_until("the chunk is on disk", async || {
        flip_bit_in_files(&paused.edge.data_dir().join("cache"), needle) > 0
    })
    .await;
    assert!(paused.download.bytes().await.unwrap() == paused.data);
    assert!(paused.edge.metric("delta_fallbacks_total").await > 0.0);
    assert_eq!(paused.edge.metric("edge_mismatches_total").await, 0.0);
}

#[tokio::test]
async fn download_batches_chunk_requests_without_repeats() {
    let upstream = UpstreamNode::start().await;
    // Keep a busy machine from lowering the link's concurrency, on which the size of a batch depends.
    let edge = upstream
        .edge_setup()
        .set("edge.link.target_delay", "10m")
        .start()
        .await;
    let (id, data) = upstream.upload_image(60 * MIB, 1).await;
    assert!(owner_client(&edge).download(&id).await.expect(200).body == data);
    assert_eq!(chunks_fetched(&edge).await, 60);
    let requests = upstream
        .node
        .metric_with_labels("http_requests_total", &[CHUNKS_ROUTE])
        .await;
    // A batch has at most four chunks. How many batches are full depends on when earlier requests end.
    assert!((15.0..60.0).contains(&requests), "{requests}");
}
