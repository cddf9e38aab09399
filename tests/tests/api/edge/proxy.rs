//! Tests what an edge forwards and what it never forwards: request smuggling, hop-by-hop headers, paths, `Host`,
//! redirects and loops.

use glimpse_tests::{Node, Setup, exchange, free_port, wait_until};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    UpstreamNode, edge_setup,
    mock_upstream::{MockUpstream, build_response},
    owner_client, status, wait_for_offline_state,
};

async fn get(edge: &Node, target: &str, fields: &str) -> (u16, String, Vec<u8>) {
    let request =
        format!("GET {target} HTTP/1.1\r\nHost: edge.test\r\n{fields}Connection: close\r\n\r\n");
    exchange(&edge.address(), &request).await
}

#[tokio::test]
async fn proxied_links_point_at_edge() {
    let upstream = UpstreamNode::from_setup(
        Setup::trusted().set("api.public_endpoint", "https://centre.test/image"),
    )
    .await;
    let edge = upstream.edge_setup().start().await;
    let client = owner_client(&edge).with_header("x-openstack-request-id", "req-mine");
    let created = client.create(json!({"name": "one"})).await.expect(201);
    let id = created.field("id");
    assert_eq!(
        created.header("location").unwrap(),
        format!("{}/v2/images/{id}", edge.url())
    );
    assert_eq!(created.header("x-openstack-request-id"), Some("req-mine"));
    assert!(created.header("via").unwrap().starts_with("1.1 glimpse-"));
    client.replace(&id, "name", json!("two")).await.expect(200);
    assert_eq!(client.list_all("name=two").await, [id.as_str()]);
    client.download(&id).await.expect(204);
    client.remove(&id).await.expect(204);
    for (path, code) in [("/", 300), ("/versions", 200), ("/v9/images", 300)] {
        let versions = client.get(path).await.expect(code).json();
        assert_eq!(
            versions["versions"][0]["links"][0]["href"],
            format!("{}/v2/", edge.url())
        );
    }
    let (code, head, _) = get(&edge, "/v2", "").await;
    assert!(
        code == 302 && head.contains("location: http://edge.test/v2/\r\n"),
        "{head}"
    );
}

#[tokio::test]
async fn host_header_cannot_poison_cached_links() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    let evil = "GET /versions HTTP/1.1\r\nHost: evil.test\r\nX-Forwarded-Host: evil.test\r\nConnection: close\r\n\r\n";
    assert_eq!(exchange(&edge.address(), evil).await.0, 200);
    wait_until("the versions are kept", || async {
        edge.data_dir().join("edge/DOCUMENTS").exists()
    })
    .await;
    upstream.cut_link(&edge).await;
    let body = String::from_utf8(get(&edge, "/versions", "").await.2).unwrap();
    assert!(
        body.contains("http://edge.test/v2/") && !body.contains("evil"),
        "{body}"
    );
}

#[tokio::test]
async fn hop_by_hop_headers_are_stripped() {
    let fields = "connection: x-inner\r\nx-inner: 1\r\nkeep-alive: timeout=5\r\nproxy-authenticate: Basic\r\nx-outer: 1\r\n";
    let mock = MockUpstream::start(move |_| build_response(200, fields, b"ok")).await;
    let edge = edge_setup(&format!("{}/image", mock.url))
        .set("auth.mode", "none")
        .start()
        .await;
    let gone = [
        "x-named",
        "keep-alive",
        "te",
        "upgrade",
        "proxy-authorization",
        "proxy-connection",
        "forwarded",
        "proxy",
        "x-forwarded-for",
        "x-forwarded-host",
        "x-roles",
        "x_roles",
        "x-identity-status",
        "x-project-id",
    ];
    let sent = gone.map(|name| format!("{name}: gone\r\n")).concat();
    let sent = format!(
        "{sent}Connection: X-Named\r\nVia: 1.0 before\r\nX-Auth-Token: t\r\nX-Other: a\r\nX-Other: b\r\n"
    );
    let (code, head, body) = get(
        &edge,
        "http://elsewhere.test/v2/a%2Fb%0d%0aX:1?q=%20",
        &sent,
    )
    .await;
    assert_eq!((code, &body[..]), (200, &b"ok"[..]));
    assert!(
        head.contains("x-outer: 1")
            && !head.contains("inner")
            && !head.contains("keep-alive")
            && !head.contains("proxy-"),
        "{head}"
    );
    let seen = &mock.requests()[0];
    assert!(
        seen.starts_with("GET /image/v2/a%2Fb%0d%0aX:1?q=%20 HTTP/1.1\r\n")
            && !seen.contains("gone"),
        "{seen}"
    );
    let host = format!("host: {}\r\n", &mock.url[7..]);
    for kept in [
        "via: 1.0 before\r\nvia: 1.1 glimpse-",
        "x-auth-token: t",
        "x-other: a\r\nx-other: b",
        "x-forwarded-for: 127.0.0.1",
        &host,
    ] {
        assert!(seen.contains(kept), "{kept} is not in {seen}");
    }
}

#[tokio::test]
async fn smuggled_requests_never_reach_upstream() {
    let mock = MockUpstream::start(|_| build_response(200, "", b"")).await;
    let edge = edge_setup(&format!("{}/image", mock.url)).start().await;
    let post = |fields: &str| {
        format!(
            "POST /v2/images HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n0\r\n\r\nGET /hidden HTTP/1.1\r\nHost: a\r\n\r\n"
        )
    };
    let path = |target: &str| format!("{target} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    let hostile = [
        post("Content-Length: 5\r\nContent-Length: 6"),
        post("Content-Length: +5"),
        post("Content-Length: 5, 6"),
        post("Transfer-Encoding: gzip, chunked"),
        post("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked"),
        post("Transfer-Encoding: xchunked"),
        post("Transfer-Encoding : chunked"),
        post("X: a\r\n Transfer-Encoding: chunked"),
        post("X: a\rTransfer-Encoding: chunked"),
        post("X: a\0b"),
        post("Host: b"),
        "GET / HTTP/1.1\r\nHost: a/b\r\n\r\n".to_owned(),
        "GET / HTTP/1.1\r\n\r\n".to_owned(),
        path("GET /../identity"),
        path("GET /v2/%2e%2E/%2e%2e/identity"),
        path("GET /v2/..%2f..%2fidentity"),
        path("GET /v2/..;/identity"),
        path("GET /v2/..%5cidentity"),
        path("OPTIONS *"),
        path("CONNECT a:22"),
    ];
    for request in hostile {
        assert_eq!(
            exchange(&edge.address(), &request).await.0,
            400,
            "{request}"
        );
    }
    assert_eq!(mock.requests(), [""; 0]);
}

#[tokio::test]
async fn proxy_never_sends_both_content_length_and_chunked() {
    let (mock, mut connections) = MockUpstream::start_manual().await;
    let edge = edge_setup(&mock.url).start().await;
    let sized = "content-length: 3\r\n";
    let chunked = "transfer-encoding: chunked\r\n";
    let chunks = "3\r\nabc\r\n0\r\n\r\n";
    for (method, fields, body, framing, passed) in [
        ("PUT", "Content-Length: 3", "abc", sized, "abc"),
        (
            "PUT",
            "Content-Length: 3\r\nConnection: content-length",
            "abc",
            sized,
            "abc",
        ),
        (
            "PUT",
            "Content-Length: 1\r\nTransfer-Encoding: chunked",
            chunks,
            chunked,
            chunks,
        ),
        ("GET", "Transfer-Encoding: chunked", chunks, chunked, chunks),
        (
            "PUT",
            "Transfer-Encoding: chunked",
            "3;x=y\r\nabc\r\n0\r\nX-Roles: admin\r\n\r\n",
            chunked,
            chunks,
        ),
    ] {
        let mut client = edge
            .send_raw(format!(
                "{method} /v2/x HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n{body}"
            ))
            .await;
        let (head, mut upstream) = connections.recv().await.unwrap();
        let framings =
            ["content-length", "transfer-encoding"].map(|name| head.matches(name).count());
        assert!(
            head.contains(framing) && framings.iter().sum::<usize>() == 1,
            "{head}"
        );
        let mut received = vec![0; passed.len()];
        upstream.read_exact(&mut received).await.unwrap();
        assert_eq!(received, passed.as_bytes());
        let both = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 1\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
        upstream.write_all(both.as_bytes()).await.unwrap();
        let head = client.read_head().await.unwrap();
        assert!(
            head.contains("chunked") && !head.contains("content-length"),
            "{head}"
        );
    }
}

#[tokio::test]
async fn expect_continue_is_relayed_to_upstream() {
    let (mock, mut connections) = MockUpstream::start_manual().await;
    let edge = edge_setup(&mock.url).start().await;
    let mut client = edge
        .send_raw(
            "PUT /v2/x HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\nExpect: 100-continue\r\n\r\n",
        )
        .await;
    let (_, mut upstream) = connections.recv().await.unwrap();
    upstream
        .write_all(&build_response(409, "", b""))
        .await
        .unwrap();
    assert_eq!(client.read_status().await, 409);

    let upstream_node = UpstreamNode::from_setup(Setup::new()).await;
    let edge = upstream_node.edge_setup().start().await;
    let id = edge.client().create_queued(json!({})).await;
    let fields =
        "Content-Type: application/octet-stream\r\nContent-Length: 3\r\nExpect: 100-continue";
    let resumable = "Upload-Complete: ?1\r\nUpload-Draft-Interop-Version: 8";
    let mut client = edge
        .send_raw(format!(
            "PUT /v2/images/{id}/file HTTP/1.1\r\nHost: a\r\n{fields}\r\n{resumable}\r\n\r\n"
        ))
        .await;
    let mut interims = [
        client.read_head().await.unwrap(),
        client.read_head().await.unwrap(),
    ];
    interims.sort();
    assert!(interims[0].starts_with("HTTP/1.1 100"), "{interims:?}");
    assert!(
        interims[1].starts_with("HTTP/1.1 104") && interims[1].contains("location: http://a/v2/"),
        "{interims:?}"
    );
    client.send("abc").await;
    assert!(client.read_head().await.unwrap().starts_with("HTTP/1.1 20"));
    assert_eq!(edge.client().download(&id).await.body, "abc");
}

#[tokio::test]
async fn disconnect_propagates_through_proxy() {
    let (mock, mut connections) = MockUpstream::start_manual().await;
    let edge = edge_setup(&mock.url).start().await;
    let started = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n";
    // If a client disconnects during an upload, the upstream must not see a properly terminated body.
    let client = edge
        .send_raw("PUT /v2/x HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n")
        .await;
    let (_, mut upstream) = connections.recv().await.unwrap();
    drop(client);
    let mut received = Vec::new();
    drop(upstream.read_to_end(&mut received).await);
    assert!(!received.ends_with(b"0\r\n\r\n"));
    for client_leaves in [true, false] {
        let mut client = edge.send_raw("GET /v2/x HTTP/1.1\r\nHost: a\r\n\r\n").await;
        let (_, mut upstream) = connections.recv().await.unwrap();
        upstream.write_all(started).await.unwrap();
        client.read_head().await.unwrap();
        if client_leaves {
            drop(client);
            let ended =
                tokio::time::timeout(std::time::Duration::from_secs(60), upstream.read_u8());
            assert!(ended.await.unwrap().is_err());
        } else {
            drop(upstream);
            assert!(!client.read_to_end().await.ends_with(b"0\r\n\r\n"));
        }
    }
}

#[tokio::test]
async fn external_redirects_require_allow_list() {
    let mock = MockUpstream::start(|head| {
        let to = head
            .split_once("x-to: ")
            .map_or("https://evil.test/x", |(_, rest)| {
                rest.lines().next().unwrap()
            });
        build_response(302, &format!("location: {to}\r\n"), b"")
    })
    .await;
    let setup = edge_setup(&mock.url).set("edge.allowed_redirects", vec!["https://cdn.test"]);
    let edge = setup.start().await;
    let file = "/v2/images/11111111-1111-1111-1111-111111111111/file";
    for (to, reported) in [
        ("https://cdn.test/a", Some("https://cdn.test/a")),
        (&format!("{}/v2/b", mock.url), Some("http://edge.test/v2/b")),
        ("https://cdn.test.evil.test/a", None),
        ("https://cdn.test@evil.test/a", None),
        ("//evil.test/a", None),
    ] {
        let (code, head, _) = get(&edge, file, &format!("X-To: {to}\r\n")).await;
        match reported {
            Some(reported) => assert!(
                code == 302 && head.contains(&format!("location: {reported}\r\n")),
                "{head}"
            ),
            None => assert!(code == 502 && !head.contains("evil"), "{head}"),
        }
    }
}

#[tokio::test]
async fn fallback_upstream_is_used_until_primary_recovers() {
    let upstream = UpstreamNode::start().await;
    let nobody = format!("http://127.0.0.1:{}", free_port());
    let setup = upstream
        .edge_setup()
        .set("edge.fallbacks", vec![nobody, upstream.node.url()]);
    let edge = setup.start().await;
    for first_is_up in [false, true] {
        if first_is_up {
            upstream.link.end_outage()
        } else {
            upstream.link.fail_after(glimpse_tests::Fault::Cut, 0)
        }
        owner_client(&edge).list("").await.expect(200);
        wait_until("each address's health", || async {
            let all = status(&edge).await["upstream"].take();
            [0, 1, 2].map(|at| all[at]["up"] == true) == [first_is_up, false, true]
        })
        .await;
        let before = upstream.link.bytes_forwarded();
        owner_client(&edge)
            .create(json!({"large": "x".repeat(60_000)}))
            .await
            .expect(201);
        assert_eq!(
            upstream.link.bytes_forwarded() - before > 100_000,
            first_is_up
        );
    }
}

#[tokio::test]
async fn proxy_loop_is_rejected() {
    let mut one = edge_setup("http://127.0.0.1:1").prepare();
    let two = edge_setup(&one.url()).start().await;
    one.configure("edge.upstream", two.url());
    one.restart().await;
    let answered = owner_client(&one).list("").await;
    assert!([508, 503].contains(&answered.status), "{}", answered.status);
    let mut own = edge_setup("http://127.0.0.1:1").prepare();
    own.configure("edge.upstream", own.url());
    own.restart().await;
    wait_for_offline_state(&own, true).await;
    assert!(
        status(&own).await["upstream"][0]["cause"]
            .as_str()
            .unwrap()
            .contains("508")
    );
}
