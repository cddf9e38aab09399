//! Tests for sources that announce a small image, and then send data without end.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use glimpse_tests::{Setup, read_request_head, sha512_hex};
use serde_json::json;
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
};
use uuid::Uuid;

use super::glance_download::{import_request, importing_node, register_region};
use crate::auth::keystone::{MockKeystone, client_with_new_token};

const ANNOUNCED_SIZE: usize = 1000;

/// More than the buffers of a few connections can hold, and far less than the default `limits.image_size_cap`.
const MAX_SENT: usize = 256 << 20;

/// An image service and web server. An image's record and `HEAD` give [`ANNOUNCED_SIZE`], but its `/file` never ends.
struct EndlessSource {
    address: String,
    sent: Arc<AtomicUsize>,
}

impl EndlessSource {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let sent = Arc::new(AtomicUsize::new(0));

        let counter = Arc::clone(&sent);
        tokio::spawn(async move {
            while let Ok((connection, _)) = listener.accept().await {
                tokio::spawn(respond(connection, Arc::clone(&counter)));
            }
        });
        Self { address, sent }
    }

    fn assert_was_cut_off(&self) {
        let sent = self.sent.load(Ordering::Relaxed);
        assert!(sent > ANNOUNCED_SIZE && sent < MAX_SENT, "{sent} bytes");
    }
}

async fn respond(mut connection: TcpStream, sent: Arc<AtomicUsize>) -> std::io::Result<()> {
    const HEAD: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\n";
    let request = read_request_head(&mut connection).await?;
    if request.starts_with("HEAD") {
        let response = format!("{HEAD}content-length: {ANNOUNCED_SIZE}\r\n\r\n");
        return connection.write_all(response.as_bytes()).await;
    }
    if !request.contains("/file") {
        let record = json!({
            "status": "active", "size": ANNOUNCED_SIZE, "disk_format": "raw", "container_format": "bare",
        })
        .to_string();
        let response = format!("{HEAD}content-length: {}\r\n\r\n{record}", record.len());
        return connection.write_all(response.as_bytes()).await;
    }

    let head = format!("{HEAD}transfer-encoding: chunked\r\n\r\n");
    connection.write_all(head.as_bytes()).await?;
    let data = "x".repeat(64 << 10);
    let chunk = format!("{:x}\r\n{data}\r\n", data.len());
    loop {
        sent.fetch_add(data.len(), Ordering::Relaxed);
        connection.write_all(chunk.as_bytes()).await?;
    }
}

#[tokio::test]
async fn endless_image_of_another_region_is_cut_off() {
    let source = EndlessSource::start().await;
    let keystone = MockKeystone::start().await;
    register_region(&keystone, &source.address);
    let node = importing_node(&keystone).start().await;
    let client = client_with_new_token(&node);

    let id = client.create_queued(json!({})).await;
    let request = import_request("north", &Uuid::new_v4().to_string());
    client.import(&id, request).await.expect(202);

    let task = client.wait_for_task(&id).await;
    assert_eq!(task["status"], "failure", "{task}");
    assert_eq!(client.show(&id).await.field("status"), "queued");
    assert!(node.staged_files().is_empty());
    source.assert_was_cut_off();
}

#[tokio::test]
async fn hashing_of_an_endless_location_is_cut_off() {
    let source = EndlessSource::start().await;
    let node = Setup::new()
        .http_store("web")
        .set("cache.manifest_retry_delay", "100ms")
        .start()
        .await;
    let client = node.client();

    let id = client.create_queued(json!({})).await;
    let location = json!({
        "url": format!("http://{}/file", source.address),
        "validation_data": {"os_hash_algo": "sha512", "os_hash_value": sha512_hex(b"other data")},
    });
    let path = format!("/v2/images/{id}/locations");
    client.post(&path, location).await.expect(202);

    let task = client.wait_for_task(&id).await;
    assert_eq!(task["status"], "failure", "{task}");
    assert_eq!(client.show(&id).await.field("status"), "queued");
    source.assert_was_cut_off();
}
