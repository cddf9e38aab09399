//! Tests that a client can tell when a download without a hash is cut off, even if it ignores `Content-Length`.

use glimpse_tests::{Node, Origin, Setup, exchange, samples, sparse_disk};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::edge_setup;
use crate::storage::http_store::start_with_long_timeout;

const LAST_CHUNK: &[u8] = b"\r\n0\r\n\r\n";

/// Returns the head of the response, and its body as it was on the wire.
async fn send(node: &Node, request_line: &str) -> (String, Vec<u8>) {
    let request = format!("{request_line}\r\nhost: a\r\nconnection: close\r\n\r\n");
    let (status, head, body) = exchange(&node.address(), &request).await;
    assert_eq!(status, 200, "{head}");
    (head, body)
}

fn is_chunked(head: &str) -> bool {
    head.contains("transfer-encoding: chunked") && !head.contains("content-length")
}

async fn start_edge(node: &Node) -> Node {
    edge_setup(&node.url())
        .set("auth.mode", "none")
        .start()
        .await
}

async fn upload_qcow2(node: &Node, file: Vec<u8>) -> String {
    let attributes = json!({"disk_format": "qcow2"});
    node.client().create_active(attributes, file).await
}

#[tokio::test]
async fn only_a_whole_download_without_a_hash_is_chunked() {
    let node = Node::start().await;
    let edge = start_edge(&node).await;
    let disk = sparse_disk(1);
    let id = upload_qcow2(&node, samples::qcow2_of_disk(&disk)).await;
    let path = format!("/v2/images/{id}/file");
    let length = format!("content-length: {}\r\n", disk.len());

    for server in [&node, &edge] {
        let (head, body) = send(server, &format!("GET /raw{path} HTTP/1.1")).await;
        assert!(is_chunked(&head) && body.ends_with(LAST_CHUNK), "{head}");

        let (head, body) = send(server, &format!("GET /raw{path} HTTP/1.0")).await;
        assert!(head.contains(&length) && body == disk, "{head}");
        let (head, _) = send(server, &format!("HEAD /raw{path} HTTP/1.1")).await;
        assert!(head.contains(&length), "{head}");
        let part = server.raw_view_client().range(&id, "bytes=5-9").await;
        assert_eq!(part.expect(206).header("content-length"), Some("5"));

        let (head, _) = send(server, &format!("GET {path} HTTP/1.1")).await;
        assert!(head.contains("content-length"), "{head}");
    }
}

#[tokio::test]
async fn python_client_gets_chunks_through_a_proxy_that_speaks_http_1_0() {
    let node = Node::start().await;
    let edge = start_edge(&node).await;
    let id = upload_qcow2(&node, samples::qcow2_of_disk(&sparse_disk(1))).await;

    for server in [&node, &edge] {
        for (agent, gets_chunks) in [
            ("python-glanceclient", true),
            ("keystoneauth1/5.12.0 python-requests/2.32.4", true),
            ("ApacheBench/2.3", false),
        ] {
            let request = format!("GET /raw/v2/images/{id}/file HTTP/1.0\r\nUser-Agent: {agent}");
            let (head, body) = send(server, &request).await;
            assert_eq!(is_chunked(&head), gets_chunks, "{agent}: {head}");
            assert_eq!(body.ends_with(LAST_CHUNK), gets_chunks, "{agent}");
        }
    }
}

#[tokio::test]
async fn python_client_is_refused_on_a_reused_connection_with_http_1_0() {
    let node = Node::start().await;
    let edge = start_edge(&node).await;
    let id = upload_qcow2(&node, samples::qcow2_of_disk(&sparse_disk(1))).await;
    let requests = format!(
        "HEAD /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\n\r\n\
         GET /raw/v2/images/{id}/file HTTP/1.0\r\nhost: a\r\nuser-agent: python-glanceclient\r\n\r\n"
    );

    for server in [&node, &edge] {
        let mut stream = TcpStream::connect(server.address()).await.unwrap();
        stream.write_all(requests.as_bytes()).await.unwrap();
        let mut responses = Vec::new();
        stream.read_to_end(&mut responses).await.unwrap();
        let responses = String::from_utf8_lossy(&responses);
        assert!(responses.contains("HTTP/1.0 505") && responses.contains("proxy_http_version"));
    }
}

#[tokio::test]
async fn damaged_raw_download_lacks_its_last_chunk() {
    let node = Node::start().await;
    let edge = start_edge(&node).await;

    for server in [&node, &edge] {
        // The damage comes after more than a megabyte of good data, so the response has begun by then.
        let file = samples::qcow2_with_damaged_cluster(&sparse_disk(1), (6 << 20) + 200_000);
        let id = upload_qcow2(&node, file).await;
        let (head, body) = send(server, &format!("GET /raw/v2/images/{id}/file HTTP/1.1")).await;
        assert!(is_chunked(&head) && !body.ends_with(LAST_CHUNK), "{head}");
    }
}

#[tokio::test]
async fn image_without_a_hash_is_chunked_on_the_ordinary_endpoint() {
    let node = start_with_long_timeout(Setup::new()).await;
    let edge = start_edge(&node).await;
    let origin = Origin::start().await;
    origin.put("image", bytes::Bytes::from_static(b"data"));

    for server in [&node, &edge] {
        let id = node
            .client()
            .create_with_location(&origin.url("image"))
            .await;
        let (head, body) = send(server, &format!("GET /v2/images/{id}/file HTTP/1.1")).await;
        assert!(is_chunked(&head), "{head}");
        assert_eq!(body, b"4\r\ndata\r\n0\r\n\r\n");
    }
}
