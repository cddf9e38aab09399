//! Tests for large images that are verified in their store's own file and sent from there.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
};

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{
    Client, Node, Origin, Setup, TestCertificate, eventually, random_bytes, wait_until,
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

const MIB: usize = 1 << 20;
/// The size of most images in these tests. The last chunk is short.
const SIZE: usize = 4 * MIB + 100;

fn setup() -> Setup {
    Setup::on_disk()
        .set_store_key("cache", "auto")
        .set("cache.large_image_size", "1KiB")
}

async fn upload(node: &Node, size: usize) -> (String, Bytes) {
    node.client().create_random(size, 1).await
}

fn stored_file(node: &Node, id: &str) -> File {
    let path = node.store_dir().join(id);
    File::options().read(true).write(true).open(path).unwrap()
}

fn flip_byte(file: &File) {
    let offset = MIB as u64 + 5;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[!byte[0]], offset).unwrap();
}

fn truncate(file: &File) {
    file.set_len(MIB as u64 + 5).unwrap();
}

/// Counts the node's descriptors of files in its store, including deleted files.
fn count_open_files(node: &Node) -> usize {
    let store = node.store_dir().canonicalize().unwrap();
    let descriptors = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap();
    descriptors
        .filter_map(|entry| fs::read_link(entry.ok()?.path()).ok())
        .filter(|target| target.parent() == Some(store.as_path()))
        .count()
}

async fn assert_cache_is_empty(node: &Node) {
    assert_eq!(node.metric("cache_used_slots").await, 0.0);
    assert_eq!(node.metric("cache_used_memory_slots").await, 0.0);
}

#[tokio::test]
async fn local_image_is_served_without_writing_to_cache() {
    for sendfile in [true, false] {
        let setup = setup().set("cache.warm_uploads", true);
        let node = setup.set("cache.sendfile", sendfile).start().await;
        let client = node.client();
        let (id, data) = upload(&node, SIZE).await;
        for response in join_all((0..4).map(|_| client.download(&id))).await {
            assert!(response.expect(200).body == data);
        }
        assert_cache_is_empty(&node).await;
        let range = format!("bytes={}-{}", MIB - 10, MIB + 9);
        for _ in 0..10 {
            let response = client.range(&id, &range).await.expect(206);
            assert!(response.body == data.slice(MIB - 10..MIB + 10));
        }
        assert_eq!(node.metric("cache_fill_bytes_total").await, SIZE as f64);
        let listed = client.get_json("/v2/cache").await;
        assert_eq!(listed["cached_images"][0]["image_id"], json!(id));
    }
}

#[tokio::test]
async fn only_frequent_long_ranges_bring_a_chunk_into_the_cache() {
    let node = setup().start().await;
    let client = node.client();
    let (id, data) = upload(&node, SIZE).await;
    for _ in 0..100 {
        assert!(client.range(&id, "bytes=0-4095").await.expect(206).body == data.slice(..4096));
    }
    assert_cache_is_empty(&node).await;

    let range = format!("bytes={MIB}-{}", 2 * MIB - 1);
    let read = async || {
        assert!(client.range(&id, &range).await.expect(206).body == data.slice(MIB..2 * MIB));
    };
    wait_until("the chunk is cached", async || {
        read().await;
        node.metric("cache_used_slots").await > 0.0
    })
    .await;
    assert_eq!(node.metric("cache_used_slots").await, 1.0);
    assert!(client.download(&id).await.expect(200).body == data);

    flip_byte(&stored_file(&node, &id));
    read().await;
}

#[tokio::test]
async fn store_on_another_file_system_uses_the_cache() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let path = dir.path().join("images");
    let node = setup()
        .set_store_key("path", path.to_str().unwrap())
        .start()
        .await;
    let (id, data) = upload(&node, SIZE).await;
    assert!(node.client().download(&id).await.expect(200).body == data);
    node.wait_for_metric("cache_used_slots", |value| value == 5.0)
        .await;
}

#[tokio::test]
async fn local_file_is_reverified_after_audit_interval() {
    let node = setup().set("cache.audit_interval", "0s").start().await;
    let (id, data) = upload(&node, SIZE).await;
    for checks in [0.0, 5.0, 10.0] {
        assert!(node.client().download(&id).await.expect(200).body == data);
        assert_eq!(node.metric("cache_checks_total").await, checks);
    }
    assert_cache_is_empty(&node).await;
}

#[tokio::test]
async fn damaged_local_file_fails_only_affected_reads() {
    for (damage, metric) in [
        (flip_byte as fn(&File), "cache_corrupt_sources_total"),
        (truncate as fn(&File), "cache_failed_sources_total"),
    ] {
        for earlier_reads in [0, 10] {
            let node = setup().set("cache.residency_interval", "0s").start().await;
            let client = node.client();
            let (id, data) = upload(&node, SIZE).await;
            let range = format!("bytes={MIB}-{}", MIB + 9);
            for _ in 0..earlier_reads {
                client.range(&id, &range).await.expect(206);
            }
            damage(&stored_file(&node, &id));
            client.range(&id, &range).await.expect(503);
            assert!(node.metric(metric).await > 0.0, "{metric}");
            let whole = client.call("GET", &format!("/v2/images/{id}/file"));
            assert!(whole.try_send().await.is_err());
            assert!(client.range(&id, "bytes=0-9").await.expect(206).body == data.slice(..10));
        }
    }
}

#[tokio::test]
async fn damaged_chunk_comes_from_another_copy() {
    let setup = setup().http_store("web");
    let node = setup.set("api.show_multiple_locations", true).start().await;
    let client = node.client();
    let (id, data) = upload(&node, SIZE).await;
    let origin = Origin::start().await;
    origin.put(&id, data.clone());
    client.add_location(&id, &origin.url(&id)).await.expect(200);
    client.delete("/v2/cache").await.expect(204);
    assert!(client.download(&id).await.expect(200).body == data);
    flip_byte(&stored_file(&node, &id));
    assert!(client.download(&id).await.expect(200).body == data);
    assert!(node.metric("cache_corrupt_sources_total").await > 0.0);
    node.wait_for_log("a store returned damaged data").await;
}

#[tokio::test]
async fn changing_the_file_aborts_a_running_download() {
    let node = setup().start().await;
    for damage in [flip_byte, truncate] {
        let (id, data) = upload(&node, 48 * MIB).await;
        let mut download = node.stalled_download(&id).await;
        damage(&stored_file(&node, &id));
        assert!(download.read_to_end().await.len() < data.len());
        node.client().show(&id).await.expect(200);
    }
}

#[tokio::test]
async fn changing_the_file_does_not_change_bytes_in_the_socket() {
    // The whole response fits into the socket, and is large enough for the kernel to send it from the file.
    const LENGTH: usize = 48 << 10;
    let node = setup().start().await;
    let cut: fn(&File) = |file| file.set_len(LENGTH as u64 - 100).unwrap();
    let overwrite: fn(&File) = |file| file.write_all_at(&[0; 100], LENGTH as u64 - 100).unwrap();
    let range = format!("range: bytes=0-{}\r\n", LENGTH - 1);
    for (header, earlier_reads) in [("", 0), (range.as_str(), 0), (range.as_str(), 10)] {
        for damage in [cut, overwrite] {
            let (id, data) = upload(&node, LENGTH).await;
            let request = format!("GET /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\n{header}\r\n");
            let mut socket = TcpStream::connect(node.address()).await.unwrap();
            for read in 0..=earlier_reads {
                socket.write_all(request.as_bytes()).await.unwrap();
                let mut response = eventually("the response is in the socket", async || {
                    let mut buffer = vec![0; 2 * LENGTH];
                    let count = socket.peek(&mut buffer).await.unwrap();
                    buffer.truncate(count);
                    buffer.ends_with(&data).then_some(buffer)
                })
                .await;
                if read == earlier_reads {
                    damage(&stored_file(&node, &id));
                }
                socket.read_exact(&mut response).await.unwrap();
                assert!(response.ends_with(&data), "{header:?}, read {read}");
            }
        }
    }
}

/// Empties an image's file while the node waits to send slices of its mapping. Reading those would kill the node.
async fn assert_node_survives_truncation(node: &Node, client: &Client) {
    // The last 40 MiB are copied instead.
    let (id, data) = client.create_random(56 * MIB, 1).await;
    let request = || client.call("GET", &format!("/v2/images/{id}/file"));
    // This download can grow the connection's receive buffer until the whole image fits, so the next needs a new one.
    let first = request().header("connection", "close").send().await;
    assert!(first.expect(200).body == data);
    assert_cache_is_empty(node).await;
    let download = request().header("accept-encoding", "gzip").open().await;
    assert_eq!(download.status(), 200);
    wait_until("the node waits for the client", async || {
        let sent = node.metric("http_sent_bytes_total").await;
        node.metric("http_sent_bytes_total").await == sent
    })
    .await;
    stored_file(node, &id).set_len(0).unwrap();
    assert!(download.bytes().await.is_err());
    client.range(&id, "bytes=0-9").await.expect(503);
    client.show(&id).await.expect(200);
}

#[tokio::test]
async fn node_survives_file_truncation_during_tls_download() {
    let setup = setup().set("api.gzip", true);
    let certificate = TestCertificate::generate();
    let setup = setup.with_tls(&certificate);
    let node = setup.start().await;
    let client = Client::with_tls(&format!("https://{}", node.address()), &certificate, None);
    assert_node_survives_truncation(&node, &client).await;
}

#[tokio::test]
async fn node_survives_file_truncation_without_sendfile() {
    let node = setup().set("cache.sendfile", false).start().await;
    assert_node_survives_truncation(&node, &node.client()).await;
}

#[tokio::test]
async fn replaced_and_deleted_files_are_closed() {
    let node = setup().start().await;
    let client = node.client();
    let (id, data) = upload(&node, SIZE).await;
    assert!(client.download(&id).await.expect(200).body == data);
    let copy = node.folder().join("copy");
    fs::write(&copy, &data).unwrap();
    fs::rename(&copy, node.store_dir().join(&id)).unwrap();
    // The connection stays open, and must not keep the file open.
    for _ in 0..10 {
        assert!(client.range(&id, "bytes=0-9").await.expect(206).body == data.slice(..10));
    }
    assert_cache_is_empty(&node).await;
    wait_for_open_files(&node, 1).await;
    node.client().remove(&id).await.expect(204);
    node.wait_for_file_count(0).await;
    wait_for_open_files(&node, 0).await;
}

#[tokio::test]
async fn store_files_kept_open_are_limited() {
    let node = setup().start().await;
    let client = node.client();
    let data = random_bytes(2000, 2);
    for _ in 0..70 {
        let id = client.create_active(json!({}), data.clone()).await;
        assert!(client.download(&id).await.expect(200).body == data);
    }
    wait_for_open_files(&node, 64).await;
    assert_cache_is_empty(&node).await;
}

async fn wait_for_open_files(node: &Node, count: usize) {
    wait_until("the node has closed the other files", async || {
        count_open_files(node) == count
    })
    .await;
}
