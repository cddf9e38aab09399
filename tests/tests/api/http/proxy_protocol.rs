//! Tests for the PROXY protocol on the API listener. Stage `monitoring` repeats the main cases behind HAProxy.

use glimpse_tests::{Node, RawConnection, Setup, TestCertificate, assert_contains, random_bytes};
use serde_json::json;

const SOURCES: &str = "api.proxy_protocol_sources";
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

fn behind_proxy() -> Setup {
    Setup::new().set(SOURCES, vec!["127.0.0.0/8"])
}

fn proxy_v1_header(client: &str) -> Vec<u8> {
    format!("PROXY TCP4 {client} 192.0.2.200 40000 9292\r\n").into_bytes()
}

/// Returns a version 2 header for the client 192.0.2.2, with a padding field of the given length.
fn proxy_v2_header(padding: u16) -> Vec<u8> {
    let mut header = [V2_SIGNATURE, &[0x21, 0x11]].concat();
    header.extend((padding + 15).to_be_bytes());
    header.extend([192, 0, 2, 2, 192, 0, 2, 200, 0x9c, 0x40, 0x24, 0x4c, 0x04]);
    header.extend(padding.to_be_bytes());
    header.resize(header.len() + usize::from(padding), 0);
    header
}

/// Sends `header` and a request in one write. Returns the status, if there is a response, and the open connection.
async fn get(node: &Node, header: &[u8], path: &str) -> (Option<u16>, RawConnection) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: images\r\n\r\n");
    let mut connection = node.send_raw([header, request.as_bytes()].concat()).await;
    let head = connection.read_head().await;
    (head.map(|head| head[9..12].parse().unwrap()), connection)
}

async fn wait_for_client(node: &Node, address: &str) {
    let field = format!("\"client.address\":\"{address}\"");
    node.wait_for_log(&field).await;
}

#[tokio::test]
async fn proxied_client_address_is_logged() {
    let upstream = Node::start().await;
    let data = random_bytes(3 << 20, 1);
    let client = upstream.client();
    let id = client.create_active(json!({}), data.clone()).await;
    let url = upstream.url();
    let edge = behind_proxy().set("edge.upstream", url).start().await;
    let node = behind_proxy().start().await;
    let v6 = b"PROXY TCP6 2001:db8::3 2001:db8::200 40000 9292\r\n".to_vec();
    for (header, address) in [
        (proxy_v1_header("192.0.2.1"), "192.0.2.1"),
        (proxy_v2_header(1000), "192.0.2.2"),
        (v6, "2001:db8::3"),
    ] {
        assert_eq!(get(&node, &header, "/v2/images").await.0, Some(200));
        wait_for_client(&node, address).await;
        let (status, mut connection) = get(&edge, &header, &format!("/v2/images/{id}/file")).await;
        assert_eq!(status, Some(200));
        assert!(connection.read_body(data.len()).await == data);
        wait_for_client(&edge, address).await;
    }
}

#[tokio::test]
async fn incomplete_proxy_header_blocks_no_other_connection() {
    let setup = behind_proxy().set("limits.header_timeout", "5m");
    let node = setup.start().await;
    for header in [proxy_v1_header("192.0.2.1"), proxy_v2_header(0)] {
        let mut slow = RawConnection::connect(&node.address()).await;
        for part in header.chunks(7) {
            slow.send(part).await;
            assert_eq!(
                get(&node, &proxy_v2_header(0), "/v2/images").await.0,
                Some(200)
            );
        }
        slow.send("GET /v2/images HTTP/1.1\r\nHost: a\r\n\r\n")
            .await;
        assert_eq!(slow.read_status().await, 200);
    }
}

#[tokio::test]
async fn invalid_or_late_proxy_header_is_rejected() {
    let setup = behind_proxy().set("limits.header_timeout", "1s");
    let node = setup.start().await;
    assert_eq!(get(&node, b"", "/v2/images").await.0, None);
    node.wait_for_log("does not begin with a valid header")
        .await;
    for header in [
        proxy_v1_header("not-an-address"),
        proxy_v1_header(&"1".repeat(200)),
        proxy_v2_header(40_000),
    ] {
        assert_eq!(get(&node, &header, "/v2/images").await.0, None);
    }
    let mut silent = node.send_raw("PROXY TCP4 ").await;
    assert_eq!(silent.read_head().await, None);
}

#[tokio::test]
async fn proxy_header_from_untrusted_address_is_rejected() {
    let node = Setup::new().set(SOURCES, vec!["192.0.2.100"]).start().await;
    for header in [proxy_v1_header("192.0.2.2"), proxy_v2_header(0)] {
        let (status, _) = get(&node, &header, "/v2/images").await;
        assert!(matches!(status, Some(400) | None), "{status:?}");
    }
    assert_eq!(get(&node, b"", "/v2/images").await.0, Some(200));
    node.wait_for_log("\"http.route\":\"/v2/images\"").await;
    assert!(!node.log().contains("192.0.2.2"), "{}", node.log());
}

#[tokio::test]
async fn healthcheck_admits_proxy_but_not_its_clients() {
    let setup = behind_proxy().set("api.healthcheck_allowed_sources", vec!["127.0.0.1"]);
    let node = setup.start().await;
    let local = [V2_SIGNATURE, &[0x20, 0, 0, 0]].concat();
    for (header, status) in [
        (local, 200),
        (b"PROXY UNKNOWN\r\n".to_vec(), 200),
        (proxy_v1_header("192.0.2.1"), 404),
    ] {
        assert_eq!(get(&node, &header, "/healthcheck").await.0, Some(status));
    }
}

#[tokio::test]
async fn connection_limit_applies_per_proxied_client() {
    let setup = behind_proxy().set("limits.connections_per_peer", 1);
    let node = setup.start().await;
    let mut open = Vec::new();
    for (client, expected) in [("192.0.2.1", 200), ("192.0.2.2", 200), ("192.0.2.1", 503)] {
        let (status, connection) = get(&node, &proxy_v1_header(client), "/v2/images").await;
        assert_eq!(status, Some(expected), "{client}");
        open.push(connection);
    }
    assert_eq!(node.metric("http_refused_connections_total").await, 1.0);
}

#[tokio::test]
async fn proxy_header_cannot_disable_tls() {
    let node = behind_proxy()
        .with_tls(&TestCertificate::generate())
        .start()
        .await;
    let header = b"PROXY TCP4 127.0.0.1 127.0.0.1 0 9292\r\n";
    assert_eq!(get(&node, header, "/v2/images").await.0, None);
}

#[tokio::test]
async fn invalid_proxy_source_network_is_rejected() {
    let setup = Setup::new().set(SOURCES, vec!["balancer"]);
    let failure = setup.start_expecting_failure().await;
    assert_eq!(failure.code, Some(2));
    assert_contains(&failure.output, SOURCES);
}
