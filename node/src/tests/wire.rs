//! Tests what clients see over real HTTP connections, served by hyper as in production: rejections before and during a
//! body, dropped connections and aborted transfers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use glimpse_base::ImageId;
use glimpse_config::AuthMode;
use glimpse_http::serve::{Counters, Server, Settings};
use glimpse_model::status::Status;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_util::sync::CancellationToken;

use super::harness::{MIB, TestNode, random_bytes};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Creates a node without authentication, since these clients send no identity.
fn node_without_auth() -> TestNode {
    TestNode::with_config(|config| config.auth.mode = AuthMode::None)
}

fn serve(rig: &TestNode) -> SocketAddr {
    let settings = Settings::api(&rig.app.config.limits);
    let any = "127.0.0.1:0".parse().unwrap();
    let server = Server::bind(any, settings, Counters::default()).unwrap();
    let address = server.address();
    let mappings = rig.app.cache.mappings().clone();
    Arc::clone(&rig.app.state).spawn(server, mappings, CancellationToken::new());
    address
}

async fn connect(address: SocketAddr, head: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    stream
}

fn request_head(id: ImageId, more: &str) -> String {
    format!(
        "PUT /v2/images/{id}/file HTTP/1.1\r\nHost: x\r\nContent-Type: application/octet-stream\r\n{more}\r\n"
    )
}

/// Reads until the server closes the connection.
async fn read_until_close(stream: &mut TcpStream) -> (Vec<u8>, std::io::Result<()>) {
    let mut answer = Vec::new();
    let end = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut answer))
        .await
        .expect("the connection stays open");
    (answer, end.map(|_| ()))
}

fn assert_starts_with(answer: &[u8], with: &str) {
    let text = String::from_utf8_lossy(answer.get(..200).unwrap_or(answer)).into_owned();
    assert!(text.starts_with(with), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_receives_upload_rejection_after_sending_whole_body() {
    let rig = node_without_auth();
    let address = serve(&rig);
    let id = rig.image().await;
    rig.put(id, "data").await.unwrap();
    let body = random_bytes(1, 6 * MIB);
    let mut stream = connect(
        address,
        &request_head(id, &format!("Content-Length: {}\r\n", body.len())),
    )
    .await;
    stream.write_all(&body).await.unwrap();
    let (answer, end) = read_until_close(&mut stream).await;
    end.unwrap();
    assert_starts_with(&answer, "HTTP/1.1 409");
    let answer = String::from_utf8(answer).unwrap().to_lowercase();
    assert!(answer.contains("connection: close"), "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_upload_gets_no_100_continue() {
    let rig = node_without_auth();
    let address = serve(&rig);
    let unknown = ImageId([3; 16]);
    let more = "Content-Length: 1000\r\nExpect: 100-continue\r\n";
    let mut stream = connect(address, &request_head(unknown, more)).await;
    let (answer, _) = read_until_close(&mut stream).await;
    assert_starts_with(&answer, "HTTP/1.1 404");
    // An acceptable request gets `100 Continue`.
    let id = rig.image().await;
    let more = "Content-Length: 4\r\nExpect: 100-continue\r\nConnection: close\r\n";
    let mut stream = connect(address, &request_head(id, more)).await;
    let mut go_on = [0; 25];
    stream.read_exact(&mut go_on).await.unwrap();
    assert_starts_with(&go_on, "HTTP/1.1 100 Continue\r\n\r\n");
    stream.write_all(b"data").await.unwrap();
    let (answer, end) = read_until_close(&mut stream).await;
    end.unwrap();
    assert_starts_with(&answer, "HTTP/1.1 204");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnect_during_upload_leaves_no_data() {
    let rig = node_without_auth();
    let address = serve(&rig);
    let id = rig.image().await;
    let data = random_bytes(2, 2 * MIB);
    for (more, prefix) in [
        ("Content-Length: 9999999\r\n", ""),
        // The connection drops between two HTTP chunks, so only the missing final chunk shows that the body is cut off.
        ("Transfer-Encoding: chunked\r\n", "200000\r\n"),
    ] {
        let mut stream = connect(address, &request_head(id, more)).await;
        stream.write_all(prefix.as_bytes()).await.unwrap();
        stream.write_all(&data).await.unwrap();
        if !prefix.is_empty() {
            stream.write_all(b"\r\n").await.unwrap();
        }
        rig.wait_for_status(id, Status::Saving).await;
        drop(stream);
        rig.wait_until("queued", async || {
            rig.status(id).await == Some(Status::Queued) && rig.app.upload_slots.running() == 0
        })
        .await;
        rig.assert_untouched(id, more).await;
    }
    assert_eq!(rig.put(id, data).await.unwrap().status(), 204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_aborts_idle_upload() {
    let rig = node_without_auth();
    let address = serve(&rig);
    let id = rig.image().await;
    let mut upload = connect(
        address,
        &format!(
            "PUT /v2/images/{id}/file HTTP/1.1\r\nHost: x\r\n\
             Content-Type: application/octet-stream\r\nContent-Length: 1000\r\n\r\nsome"
        ),
    )
    .await;
    rig.wait_until("saving", async || {
        rig.status(id).await == Some(Status::Saving) && rig.store_files().len() == 1
    })
    .await;
    let delete = format!("DELETE /v2/images/{id} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    let mut deletion = connect(address, &delete).await;
    let (answer, _) = read_until_close(&mut deletion).await;
    assert_starts_with(&answer, "HTTP/1.1 204");
    // The upload ends long before a lease renewal would notice the deletion.
    let (answer, _) = read_until_close(&mut upload).await;
    assert_starts_with(&answer, "HTTP/1.1 410");
    assert_eq!(rig.store_files().len(), 0);
    let view = rig.app.registry.read().await.unwrap();
    assert_eq!(view.uploads(None, 10).unwrap(), []);
    assert_eq!(view.usage("p").unwrap(), (0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_download_aborts_connection() {
    let rig = node_without_auth();
    let address = serve(&rig);
    let id = rig.image().await;
    let data = random_bytes(4, 6 * MIB);
    rig.put(id, data.clone()).await.unwrap();
    let file = rig.store_files().pop().unwrap();
    let mut content = std::fs::read(&file).unwrap();
    content[4 * MIB] ^= 1;
    std::fs::write(&file, content).unwrap();
    // Use keep-alive, so that the connection closes only if the server aborts the response.
    let mut stream = connect(
        address,
        &format!("GET /v2/images/{id}/file HTTP/1.1\r\nHost: x\r\n\r\n"),
    )
    .await;
    let (answer, _) = read_until_close(&mut stream).await;
    assert_starts_with(&answer, "HTTP/1.1 200");
    let end = answer
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .unwrap()
        + 4;
    let got = &answer[end..];
    assert!(got.len() < data.len(), "{} bytes", got.len());
    assert!(*got == data[..got.len()], "other bytes");
    assert_eq!(rig.app.data.metrics.download_broken.get(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn head_returns_length_without_body() {
    let rig = node_without_auth();
    let address = serve(&rig);
    let id = rig.image().await;
    rig.put(id, random_bytes(4, 12_345)).await.unwrap();
    let request =
        format!("HEAD /v2/images/{id}/file HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    let mut stream = connect(address, &request).await;
    let (answer, end) = read_until_close(&mut stream).await;
    end.unwrap();
    let answer = String::from_utf8(answer).unwrap().to_lowercase();
    assert!(answer.contains("content-length: 12345\r\n"), "{answer}");
    assert!(answer.contains("accept-ranges: bytes\r\n"), "{answer}");
    assert!(answer.ends_with("\r\n\r\n"), "{answer}");
}
