//! Tests for overload and slow clients. Exceeding a limit must produce a response, and metadata requests must keep
//! working.

use bytes::Bytes;
use futures_util::stream;
use glimpse_tests::{
    Node, Persona, RawConnection, Setup, WebPage, WebServer, exchange, random_bytes, wait_until,
};
use serde_json::json;

const MIB: usize = 1 << 20;

#[tokio::test]
async fn json_body_size_is_limited() {
    let node = Setup::new().set("limits.json_body", "4KiB").start().await;
    let client = node.client();
    let big = json!({"name": "x", "color": "y".repeat(5000)});
    client.create(big.clone()).await.expect(413);
    let chunked = stream::iter([Bytes::from(big.to_string())]);
    client
        .call("POST", "/v2/images")
        .stream(chunked)
        .send()
        .await
        .expect(413);
    let id = client.create_queued(json!({})).await;
    client
        .replace(&id, "name", json!("y".repeat(5000)))
        .await
        .expect(413);
    client.share(&id, &"y".repeat(5000)).await.expect(413);
    assert_eq!(client.list_all("").await.len(), 1);
}

#[tokio::test]
async fn request_header_size_is_limited() {
    let node = Setup::new()
        .set("limits.header_size", "16KiB")
        .start()
        .await;
    let big = "x".repeat(20_000);
    let request =
        format!("GET /v2/images HTTP/1.1\r\nhost: a\r\nx-big: {big}\r\nconnection: close\r\n\r\n");
    assert_eq!(exchange(&node.address(), &request).await.0, 431);
    let many = "x-many: y\r\n".repeat(2000);
    let request = format!("GET /v2/images HTTP/1.1\r\nhost: a\r\n{many}connection: close\r\n\r\n");
    assert_eq!(exchange(&node.address(), &request).await.0, 431);
    node.client().get("/v2/images").await.expect(200);
}

#[tokio::test]
async fn node_survives_non_http_input() {
    let node = Node::start().await;
    for junk in [
        "\0\0\0\0\r\n\r\n",
        "GET\r\n\r\n",
        "\x16\x03\x01\x02\x00\x01\x00\x01\r\n\r\n",
        "GET / HTTP/9.9\r\n\r\n",
        "POST /v2/images HTTP/1.1\r\nhost: a\r\ncontent-length: -1\r\n\r\n",
        "POST /v2/images HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\ncontent-length: 6\r\n\r\n",
        "POST /v2/images HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n",
    ] {
        let mut connection = node.send_raw(junk).await;
        if let Some(head) = connection.read_head().await {
            assert!(
                head.starts_with("HTTP/1.1 4") || head.starts_with("HTTP/1.0 4"),
                "{head}"
            );
        }
    }
    node.client().get("/v2/images").await.expect(200);
}

#[tokio::test]
async fn connection_limit_returns_503() {
    let node = Setup::new().set("limits.connections", 4).start().await;
    let mut held = Vec::new();
    for _ in 0..4 {
        let mut connection = node
            .send_raw("GET /healthcheck HTTP/1.1\r\nhost: a\r\n\r\n")
            .await;
        assert_eq!(connection.read_status().await, 200);
        held.push(connection);
    }
    let request = "GET /healthcheck HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    let (status, head, _) = exchange(&node.address(), request).await;
    assert_eq!(status, 503);
    assert!(head.contains("retry-after: "), "{head}");
    drop(held);
    wait_until("a free slot", async || {
        exchange(&node.address(), request).await.0 == 200
    })
    .await;
}

#[tokio::test]
async fn incomplete_request_headers_time_out() {
    let node = Setup::new()
        .set("limits.header_timeout", "1s")
        .start()
        .await;
    let mut slow = node
        .send_raw("GET /v2/images HTTP/1.1\r\nhost: a\r\nx-slow:")
        .await;
    let mut idle = RawConnection::connect(&node.address()).await;
    assert!(slow.wait_for_close().await);
    assert!(idle.wait_for_close().await);
}

#[tokio::test]
async fn stalled_upload_requeues_image() {
    let node = Setup::new()
        .set("limits.upload_idle_timeout", "1s")
        .start()
        .await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let mut connection = node.stalled_upload(&id, MIB).await;
    assert!(connection.wait_for_close().await);
    client.wait_for_status(&id, "queued").await;
    node.wait_for_file_count(0).await;
    client.upload(&id, "data").await.expect(204);
}

#[tokio::test]
async fn stalled_json_body_returns_408() {
    let node = Setup::new().set("limits.json_timeout", "1s").start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    for head in [
        "POST /v2/images HTTP/1.1\r\ncontent-length: 100".to_owned(),
        "POST /v2/images HTTP/1.1\r\ntransfer-encoding: chunked".to_owned(),
        format!(
            "PATCH /v2/images/{id} HTTP/1.1\r\ncontent-length: 100\r\n\
             content-type: application/openstack-images-v2.1-json-patch"
        ),
        format!("POST /v2/images/{id}/members HTTP/1.1\r\ncontent-length: 100"),
    ] {
        let chunk = if head.contains("chunked") {
            "8\r\n"
        } else {
            ""
        };
        let mut connection = node
            .send_raw(format!("{head}\r\nhost: a\r\n\r\n{chunk}{{\"name\":"))
            .await;
        let response = connection.read_head().await.unwrap();
        assert!(response.starts_with("HTTP/1.1 408"), "{head}: {response}");
        assert!(connection.wait_for_close().await);
    }
    assert_eq!(client.list_all("").await, [id]);
}

#[tokio::test]
async fn stalled_download_client_is_disconnected() {
    let node = Setup::new()
        .set("limits.slow_client_timeout", "1s")
        .set("limits.concurrent_downloads", 1)
        .start()
        .await;
    let client = node.client();
    let id = client
        .create_active(json!({}), random_bytes(32 * MIB, 1))
        .await;
    let mut held = node.stalled_download(&id).await;
    // This request waits for the stalled client's slot.
    client.range(&id, "bytes=0-0").await.expect(206);
    let received = held.read_to_end().await.len();
    assert!(received < 32 * MIB, "the stalled client got everything");
}

#[tokio::test]
async fn metadata_works_while_transfer_slots_are_full() {
    const SLOTS: u32 = 3;
    let node = Setup::new()
        .set("limits.concurrent_uploads", SLOTS)
        .set("limits.concurrent_downloads", SLOTS)
        .start()
        .await;
    let client = node.client();
    let id = client
        .create_active(json!({}), random_bytes(32 * MIB, 1))
        .await;
    let queued = client.create_queued(json!({})).await;
    let mut held = Vec::new();
    for _ in 0..SLOTS {
        let target = client.create_queued(json!({})).await;
        held.push(node.stalled_upload(&target, MIB).await);
        let download = node.stalled_download(&id).await;
        held.push(download);
    }
    let meanwhile = async {
        node.wait_for_queue("upload_limit", 1).await;
        node.wait_for_queue("download_limit", 2).await;
        for round in 0..20 {
            let new = client.create_queued(json!({"name": "new"})).await;
            client.show(&new).await.expect(200);
            client.show(&id).await.expect(200);
            let name = json!(format!("name-{round}"));
            client.replace(&queued, "name", name).await.expect(200);
            client.tag(&queued, "tag").await.expect(204);
            client.list("").await.expect(200);
            client.remove(&new).await.expect(204);
        }
        let image = client.show(&queued).await.expect(200);
        assert_eq!(image.field("status"), "queued");
        drop(held);
    };
    let path = format!("/v2/images/{id}/file");
    let (upload, head, range, ()) = tokio::join!(
        client.upload(&queued, "data"),
        client.call("HEAD", &path).send(),
        client.range(&id, "bytes=0-0"),
        meanwhile
    );
    assert_eq!([upload.status, head.status, range.status], [204, 200, 206]);
    assert_eq!(client.download(&queued).await.expect(200).text(), "data");
}

#[tokio::test]
async fn unread_list_responses_use_bounded_memory() {
    // Allow pages larger than the socket buffers, so that the node has to keep them in memory.
    let node = Setup::new()
        .set("limits.page_size", "24MiB")
        .set("limits.json_memory", "40MiB")
        .start()
        .await;
    let client = node.client();
    let small = client.create_queued(json!({"name": "small"})).await;
    let mut large = json!({"name": "large"});
    for at in 0..14 {
        large[format!("p{at}")] = json!("x".repeat(60_000));
    }
    for _ in 0..32 {
        client.create(large.clone()).await.expect(201);
    }
    let mut held = node
        .send_raw("GET /v2/images?limit=1000 HTTP/1.1\r\nhost: a\r\n\r\n")
        .await;
    assert_eq!(held.read_status().await, 200);
    for _ in 0..3 {
        let refused = client.list("limit=1000").await.expect(503);
        assert!(refused.header("retry-after").is_some());
        client.list("name=small").await.expect(200);
        client.show(&small).await.expect(200);
        client.create_queued(json!({})).await;
    }
    assert!(node.metric("http_held_bytes").await > 16.0 * MIB as f64);
    drop(held);
    wait_until("room", async || {
        client.list("limit=1000").await.status == 200
    })
    .await;
}

#[tokio::test]
async fn unfinished_json_bodies_use_bounded_memory() {
    let node = Setup::new()
        .set("limits.page_size", "64KiB")
        .set("limits.image_properties_size", "64KiB")
        .set("limits.json_memory", "1MiB")
        .start()
        .await;
    let client = node.client();
    let mut held = node
        .send_raw("POST /v2/images HTTP/1.1\r\nhost: a\r\ncontent-length: 1000000\r\n\r\n")
        .await;
    held.send(" ".repeat(900_000)).await;
    // Pad a small object with whitespace.
    let padded = format!("{}{}", " ".repeat(600_000), json!({"name": "padded"}));
    let create = async || {
        let request = client.call("POST", "/v2/images").body(padded.clone());
        request.send().await.status
    };
    node.wait_for_metric("http_held_bytes", |value| value > 900_000.0)
        .await;
    for _ in 0..3 {
        assert_eq!(create().await, 503);
    }
    client.create_queued(json!({})).await;
    client.list("").await.expect(200);
    drop(held);
    wait_until("room", async || create().await == 201).await;
}

#[tokio::test]
async fn downloads_are_limited_per_project() {
    let node = Setup::trusted()
        .set("limits.concurrent_downloads", 2)
        .set("limits.concurrent_downloads_per_project", 1)
        .start()
        .await;
    let admin = node.client_of(&Persona::admin());
    let public = json!({"visibility": "public"});
    let id = admin.create_active(public, random_bytes(32 * MIB, 1)).await;
    let mut held = node
        .send_raw(format!(
            "GET /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\nx-identity-status: Confirmed\r\n\
         x-project-id: alpha\r\nx-roles: member,reader\r\n\r\n"
        ))
        .await;
    assert_eq!(held.read_status().await, 200);
    let alpha = node.client_of(&Persona::member("alpha"));
    let (waited, ()) = tokio::join!(alpha.range(&id, "bytes=0-0"), async {
        node.wait_for_queue("download_limit", 1).await;
        alpha.show(&id).await.expect(200);
        let beta = node.client_of(&Persona::member("beta"));
        beta.range(&id, "bytes=0-0").await.expect(206);
        assert_eq!(node.waiting_transfers("download_limit").await, 1);
        drop(held);
    });
    waited.expect(206);
}

#[tokio::test]
async fn ossn_0057_image_creation_is_rate_limited() {
    let mut node = Setup::trusted()
        .set("limits.create_rate", 1)
        .set("limits.create_burst", 3)
        .allowing_loopback()
        .start()
        .await;
    let policy = node.folder().join("policy.yaml");
    std::fs::write(&policy, "tasks_api_access: role:member\n").unwrap();
    node.configure("auth.policy_file", policy.to_string_lossy().into_owned());
    let reload = async |node: &Node| {
        node.write_config_file();
        node.admin()
            .call("POST", "/reload")
            .send()
            .await
            .expect(200);
    };
    reload(&node).await;
    let alpha = node.client_of(&Persona::member("alpha"));
    for _ in 0..3 {
        alpha.create_queued(json!({})).await;
    }
    // An invalid request gets its 400 first and does not count against the rate limit.
    alpha.create(json!({"min_ram": -1})).await.expect(400);
    let web = WebServer::serve(WebPage::new("data")).await;
    let task = json!({"type": "import", "input": {
        "import_from": web.url(),
        "import_from_format": "raw",
        "image_properties": {"name": "x"},
    }});
    for refused in [
        alpha.create(json!({})).await.expect(429),
        alpha.post("/v2/tasks", task).await.expect(429),
    ] {
        let after: u32 = refused.header("retry-after").unwrap().parse().unwrap();
        assert!((1..=60).contains(&after), "{after}");
    }
    assert_eq!(alpha.list_all("").await.len(), 3);
    assert_eq!(node.metric("http_refused_creates_total").await, 2.0);
    // Other projects are unaffected, and admins and services are exempt from the limit.
    node.client_of(&Persona::member("beta"))
        .create_queued(json!({}))
        .await;
    for persona in [
        Persona::admin(),
        Persona::new("services", &["service", "member"]),
    ] {
        for _ in 0..5 {
            node.client_of(&persona).create_queued(json!({})).await;
        }
    }
    node.configure("limits.create_rate", 0);
    reload(&node).await;
    alpha.create_queued(json!({})).await;
}
