//! Sets up a node in front of the test stores, and provides the helpers that most tests use.

use bytes::Bytes;
use glimpse_tests::{Client, Node, RawConnection, Setup, TestResponse, eventually, random_bytes};
use serde_json::{Value, json};

use crate::backend::TestBackend;

pub const MIB: usize = 1 << 20;

/// The number of uploaded bytes after which every kind of store has received at least one part.
pub const FIRST_PART_BYTES: usize = 8 * MIB;

/// Returns new random data that is small enough to be a single object in every store.
pub fn small_data() -> Bytes {
    random_bytes(70_001, rand::random())
}

/// Returns new random data that spans three parts.
pub fn multipart_data() -> Bytes {
    random_bytes(11 * MIB + 7, rand::random())
}

/// Returns the configuration for a node with `local` and one store for each of `backends`.
pub fn setup<'a>(backends: impl IntoIterator<Item = &'a TestBackend>) -> Setup {
    let setup = Setup::new()
        .set("api.show_multiple_locations", true)
        // Use long timeouts. The servers keep the same disk busy, and uploads stall while a test waits for other
        // things.
        .set("registry.timeout", "1m")
        .set("limits.upload_idle_timeout", "10m")
        // Most tests expect the servers to be empty in the end; `data_loss` covers the quarantine.
        .set("workers.reaper.orphan_quarantine", "0s")
        .set("workers.max_backoff", "1s")
        .set("workers.reaper.max_backoff", "1s");
    let keys = |backend: &TestBackend| toml::Table::try_from(&backend.store).unwrap();
    backends
        .into_iter()
        .map(keys)
        .fold(setup, Setup::with_store)
}

/// Restarts the node with an empty cache. Also asserts that it exits cleanly, which Ceph's threads must not prevent.
pub async fn restart_with_cold_cache(node: &mut Node) -> Client {
    assert_eq!(node.stop().await.code(), Some(0));
    std::fs::remove_dir_all(node.data_dir().join("cache")).unwrap();
    node.restart().await;
    node.client()
}

/// Returns a copy of the client whose uploads go to the given store.
pub fn uploading_to(client: &Client, store: &str) -> Client {
    client.with_header("x-image-meta-store", store)
}

/// Creates an image and starts an upload that stalls after `sent` bytes of `data`.
pub async fn start_stalled_upload(
    node: &Node,
    store: &str,
    data: &[u8],
    sent: usize,
) -> (String, RawConnection) {
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let mut upload = RawConnection::connect(&node.address()).await;
    let head = format!(
        "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\nx-image-meta-store: {store}\r\n\
         content-type: application/octet-stream\r\ncontent-length: {}\r\n\r\n",
        data.len()
    );
    let is_sent = upload.send(head).await && upload.send(&data[..sent]).await;
    tokio::select! {
        () = client.wait_for_status(&id, "saving"), if is_sent => {}
        answer = upload.read_head() => panic!("the upload of {id} to {store} has ended early: {answer:?}"),
    }
    (id, upload)
}

/// Sends the rest of a stalled upload and asserts the response status.
pub async fn finish_upload(mut upload: RawConnection, rest: &[u8], status: u16) {
    upload.send(rest).await;
    let head = upload.read_head().await.unwrap();
    assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
}

/// Imports a new image into all stores and returns its ID and the finished task.
pub async fn import(client: &Client, data: &Bytes, all_must_succeed: bool) -> (String, Value) {
    let id = client.create_queued(json!({})).await;
    client.stage(&id, data.clone()).await.expect(204);
    let request = json!({
        "method": {"name": "glance-direct"}, "all_stores": true, "all_stores_must_succeed": all_must_succeed,
    });
    client.import(&id, request).await.expect(202);
    let task = client.wait_for_task(&id).await;
    (id, task)
}

/// Creates an image with a copy in every store.
pub async fn import_to_all_stores(client: &Client, data: &Bytes) -> String {
    let (id, task) = import(client, data, true).await;
    assert_eq!(task["status"], "success", "{task}");
    id
}

/// Adds a location with `PATCH`.
pub async fn add_location(client: &Client, id: &str, store: &str, url: &str) -> TestResponse {
    let value = json!({"url": url, "metadata": {"store": store}});
    let operation = json!([{"op": "add", "path": "/locations/-", "value": value}]);
    client.patch(id, operation).await
}

/// Adds a location with `POST`, which starts a task.
pub async fn post_location(client: &Client, id: &str, url: &str) -> TestResponse {
    let path = format!("/v2/images/{id}/locations");
    client.post(&path, json!({"url": url})).await
}

/// Returns the URL of an image's first location.
pub async fn location(client: &Client, id: &str) -> String {
    let image = client.show(id).await.expect(200).json();
    image["locations"][0]["url"].as_str().unwrap().to_owned()
}

/// Asserts that the image serves `data`, both in full and for a range that crosses a part boundary of [`multipart_data`].
pub async fn assert_serves(client: &Client, id: &str, data: &Bytes) {
    let (first, last) = (data.len() / 3, data.len() / 2);
    let range = client.range(id, &format!("bytes={first}-{last}")).await;
    assert!(range.expect(206).body == data[first..=last]);
    assert!(client.download(id).await.expect(200).body == data);
}

/// Returns the number of bytes that the node has read from a store since it started.
pub async fn bytes_read_from(node: &Node, store: &str) -> usize {
    node.metric_with_labels("store_bytes_total", &[store, "read"])
        .await as usize
}

/// Asserts that the node has read exactly `bytes` from the store.
pub async fn assert_read_once(node: &Node, store: &str, bytes: usize) {
    assert_eq!(bytes_read_from(node, store).await, bytes, "{store}");
}

/// Waits until `/ready` and the metrics report the store as up or down, according to `up`. The node must be ready
/// either way.
pub async fn wait_for_store_state(node: &Node, store: &str, up: bool) {
    eventually(&format!("{store} is up: {up}"), async || {
        let ready = node.admin().get("/ready").await.expect(200).json();
        let is_degraded = ready["degraded"].to_string().contains(store);
        let gauge = node.metric_with_labels("store_up", &[store]).await;
        (is_degraded != up && gauge == f64::from(up)).then_some(())
    })
    .await;
}

/// Returns an image's entry in a list with its use. Whether it has clones is unknown while Ceph is slow to respond.
pub async fn image_with_known_clones(client: &Client, id: &str) -> Value {
    let query = format!("id={id}&os_glance_last_use=show");
    eventually("Ceph says whether the image has clones", async || {
        let image = client.list(&query).await.expect(200).json()["images"][0].take();
        image["os_glance_has_clones"].is_boolean().then_some(image)
    })
    .await
}
