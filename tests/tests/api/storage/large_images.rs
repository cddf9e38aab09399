//! Tests for images above `cache.large_image_size`, whose chunks go straight to the disk cache when they are uploaded
//! or read.

use futures_util::stream;
use glimpse_tests::{Node, Setup, random_bytes};
use serde_json::json;

const MIB: usize = 1 << 20;
/// The size of a large image in these tests. Its last chunk is short.
const LARGE: usize = 4 * MIB + 100;
const CHUNKS: f64 = 5.0;

fn setup() -> Setup {
    Setup::on_disk()
        .set_store_key("cache", "pool")
        .set("cache.large_image_size", "2MiB")
        .set("cache.warm_uploads", true)
        // With this window, all chunks can be written at once, so none is skipped.
        .set("limits.upload_window", "32MiB")
}

async fn wait_for_cached_chunks(node: &Node, count: f64) {
    node.wait_for_metric("cache_used_slots", |value| value == count)
        .await;
}

#[tokio::test]
async fn first_download_after_large_upload_reads_no_store() {
    let mut node = setup().start().await;
    let client = node.client();
    let (id, data) = client.create_random(LARGE, 1).await;
    wait_for_cached_chunks(&node, CHUNKS).await;
    let listed = client.get_json("/v2/cache").await;
    assert_eq!(listed["cached_images"][0]["image_id"], json!(id));
    assert!(client.download(&id).await.expect(200).body == data);
    assert_eq!(node.metric("cache_fill_bytes_total").await, 0.0);
    // After a restart, each chunk is verified against its digest.
    node.stop().await;
    node.restart().await;
    let client = node.client();
    assert!(client.download(&id).await.expect(200).body == data);
    assert_eq!(node.metric("cache_fill_bytes_total").await, 0.0);
    client.delete(&format!("/v2/cache/{id}")).await.expect(204);
    wait_for_cached_chunks(&node, 0.0).await;
}

#[tokio::test]
async fn refused_upload_leaves_nothing_in_cache() {
    let node = setup().start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let pieces = stream::iter([random_bytes(LARGE, 2)]);
    let upload = client
        .upload_request(&id)
        .header("x-openstack-image-size", &(2 * LARGE).to_string());
    upload.stream(pieces).send().await.expect(400);
    let data = random_bytes(LARGE, 3);
    client.upload(&id, data.clone()).await.expect(204);
    wait_for_cached_chunks(&node, CHUNKS).await;
    assert!(client.download(&id).await.expect(200).body == data);
    assert_eq!(node.metric("cache_used_slots").await, CHUNKS);
}

#[tokio::test]
async fn small_or_uncacheable_uploads_stay_uncached() {
    for (cache, size) in [
        ("auto", 2 * MIB),
        ("pool", 2 * MIB),
        ("none", LARGE),
        ("trust", LARGE),
    ] {
        let node = setup().set_store_key("cache", cache).start().await;
        let client = node.client();
        client.create_active(json!({}), random_bytes(size, 4)).await;
        assert_eq!(node.metric("cache_used_slots").await, 0.0, "{cache}");
    }
}

#[tokio::test]
async fn large_image_goes_directly_to_disk_cache() {
    let node = setup().set("cache.warm_uploads", false).start().await;
    let client = node.client();
    let (id, data) = client.create_random(LARGE, 5).await;
    assert_eq!(node.metric("cache_used_slots").await, 0.0);
    assert!(client.download(&id).await.expect(200).body == data);
    wait_for_cached_chunks(&node, CHUNKS).await;
    assert!(client.download(&id).await.expect(200).body == data);
    assert_eq!(node.metric("cache_fill_bytes_total").await, LARGE as f64);
    assert_eq!(node.metric("cache_checks_total").await, 0.0);
}
