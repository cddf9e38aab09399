//! Tests for `edge.socket` and the handling of Unix socket files.

use std::{os::unix::fs::PermissionsExt as _, path::Path};

use glimpse_tests::Setup;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
};

use super::{connect, edge_setup, socket_path, sparse_image_data, start_upstream};

async fn request_download(path: &Path, id: &str) -> UnixStream {
    let mut stream = UnixStream::connect(path).await.unwrap();
    let request =
        format!("GET /v2/images/{id}/file HTTP/1.1\r\nhost: edge\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

async fn can_download(path: &Path, id: &str) -> bool {
    let mut response = Vec::new();
    request_download(path, id)
        .await
        .read_to_end(&mut response)
        .await
        .unwrap();
    response.starts_with(b"HTTP/1.1 200") && response.ends_with(&sparse_image_data())
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_creates_reclaims_and_removes_its_unix_socket() {
    let (origin, id) = start_upstream().await;
    let setup = edge_setup(&origin.url(), &[]).set("edge.socket_mode", "0606");
    let path = setup.folder().join("api");
    let mut edge = setup
        .set("edge.socket", path.to_str().unwrap())
        .start()
        .await;
    assert!(can_download(&path, &id).await);
    for path in [&path, &socket_path(&edge)] {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o606);
    }

    let file = edge.folder().join("glimpse.toml");
    for taken in [&path, &file] {
        let second = Setup::new().set("edge.upstream", origin.url());
        second
            .set("edge.socket", taken.to_str().unwrap())
            .start_expecting_failure()
            .await;
    }
    assert!(can_download(&path, &id).await && file.is_file());

    edge.kill();
    assert!(path.exists() && socket_path(&edge).exists());
    edge.restart().await;
    assert!(can_download(&path, &id).await);
    let guest = connect(&edge).await.open(&id).await;
    assert!(edge.stop().await.success());
    assert_eq!(guest.wait_for_close().await, 0);
    assert!(!path.exists() && !socket_path(&edge).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_socket_client_is_disconnected() {
    let (origin, id) = start_upstream().await;
    let setup = edge_setup(&origin.url(), &[]).set("limits.slow_client_timeout", "1s");
    let path = setup.folder().join("api");
    let edge = setup
        .set("edge.socket", path.to_str().unwrap())
        .start()
        .await;
    let mut stalled_client = request_download(&path, &id).await;
    edge.wait_for_metric("http_failed_connections_total", |value| value > 0.0)
        .await;
    let mut response = Vec::new();
    stalled_client.read_to_end(&mut response).await.unwrap();
    assert!(response.starts_with(b"HTTP/1.1 200") && response.len() < sparse_image_data().len());
}
