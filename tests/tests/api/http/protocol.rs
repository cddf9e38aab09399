//! Tests for behavior that applies to every request: methods, bodies, errors and request IDs.

use std::collections::BTreeSet;

use glimpse_tests::{Node, Random, Setup, assert_contains, eventually, exchange};
use serde_json::json;

const UNKNOWN: &str = "11111111-2222-3333-4444-555555555555";

#[tokio::test]
async fn wrong_method_returns_405_with_allow_header() {
    let node = Node::start().await;
    let client = node.client();
    let table: &[(&str, &[&str])] = &[
        ("/v2/images", &["GET", "POST"]),
        ("/v2/images/{id}", &["GET", "PATCH", "DELETE"]),
        ("/v2/images/{id}/file", &["GET", "PUT"]),
        ("/v2/images/{id}/glimpse/v1/manifest", &["GET"]),
        ("/v2/images/{id}/glimpse/v1/delta", &["PUT"]),
        ("/v2/images/{id}/glimpse/v1/chunks", &["GET"]),
        ("/v2/images/{id}/glimpse/v1/bootset", &["GET", "POST"]),
        ("/v2/images/{id}/glimpse/v1/qcow2", &["GET"]),
        ("/v2/images/{id}/glimpse/v1/hold", &["POST"]),
        ("/v2/images/{id}/glimpse/v1/hold/lease", &["PUT", "DELETE"]),
        ("/v2/images/{id}/glimpse/v1/hold/chunks", &["GET"]),
        ("/v2/glimpse/v1/events", &["POST"]),
        ("/v2/glimpse/v1/changes", &["GET"]),
        ("/v2/images/{id}/tags/x", &["PUT", "DELETE"]),
        ("/v2/images/{id}/members", &["GET", "POST"]),
        ("/v2/images/{id}/members/p", &["GET", "PUT", "DELETE"]),
        ("/v2/images/{id}/actions/deactivate", &["POST"]),
        ("/v2/images/{id}/actions/reactivate", &["POST"]),
        ("/v2/deleted_images", &["GET"]),
        ("/v2/schemas/image", &["GET"]),
        ("/v2/schemas/images", &["GET"]),
        ("/v2/schemas/member", &["GET"]),
        ("/v2/schemas/members", &["GET"]),
        ("/v2/info/import", &["GET"]),
        ("/v2/info/import/detail", &["GET"]),
        ("/v2/info/stores", &["GET"]),
    ];
    for (path, allowed) in table {
        let path = path.replace("{id}", UNKNOWN);
        for method in ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD"] {
            let head_of_data = method == "HEAD" && path.ends_with("/file");
            if allowed.contains(&method) || head_of_data {
                continue;
            }
            let response = client.call(method, &path).send().await.expect(405);
            let shown: BTreeSet<&str> = response
                .header("allow")
                .unwrap_or_else(|| panic!("{method} {path}: no Allow"))
                .split(", ")
                .filter(|name| *name != "HEAD")
                .collect();
            assert_eq!(shown, allowed.iter().copied().collect(), "{method} {path}");
        }
    }
}

#[tokio::test]
async fn options_succeeds_and_unknown_http_methods_are_rejected() {
    let node = Node::start().await;
    let response = node
        .client()
        .call("OPTIONS", "/v2/images")
        .send()
        .await
        .expect(200);
    assert!(response.body.is_empty());
    let brew = async |path: &str| node.client().call("BREW", path).send().await;
    brew("/v2/nothing").await.expect(501);
    brew("/v2/images/").await.expect(501);
    // On a path that exists, an unknown method gets a 405 with the allowed methods.
    let refused = brew("/v2/images").await.expect(405);
    assert_eq!(refused.header("allow"), Some("GET, POST"));
}

/// Tries a large number of requests, because the route table is long and only a request can reveal a panic.
#[tokio::test]
async fn no_route_causes_internal_error() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    let args = [
        "images",
        &id,
        "file",
        "tags",
        "x",
        "members",
        "actions",
        "deactivate",
        "schemas",
        "image",
        "info",
        "stores",
        "cache",
        "tasks",
        "metadefs",
        "namespaces",
        "%00",
        "%2e%2e",
        "%ff",
        "",
    ];
    let mut random = Random::from_env("GLIMPSE_PATH_SEED");
    for _ in 0..600 {
        let mut path = "/v2".to_owned();
        for _ in 0..random.below(5) {
            path = format!("{path}/{}", random.pick(&args));
        }
        let methods = ["GET", "PUT", "POST", "PATCH", "HEAD", "OPTIONS", "BREW"];
        let method = *random.pick(&methods);
        let response = client.call(method, &path).send().await;
        let fine = response.status < 500 || (response.status == 501 && method == "BREW");
        assert!(
            fine,
            "{method} {path}: {} {}",
            response.status,
            response.text()
        );
        assert!(
            response.header("x-openstack-request-id").is_some(),
            "{method} {path}"
        );
    }
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
async fn unknown_paths_return_404() {
    let node = Node::start().await;
    let id = node.client().create_queued(json!({})).await;
    for path in [
        format!("/v2/images/{id}/"),
        "/v2/images/".to_owned(),
        "/v2/nothing".to_owned(),
        format!("/v2/images/{id}/nothing"),
        "/v2/images/not-a-uuid".to_owned(),
        format!("/v2/images/{UNKNOWN}"),
    ] {
        node.client().get(&path).await.expect(404);
    }
}

#[tokio::test]
async fn unexpected_request_body_is_rejected() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let of_image = |rest: &str| format!("/v2/images/{id}{rest}");
    for (method, path) in [
        ("GET", of_image("")),
        ("DELETE", of_image("")),
        ("GET", of_image("/file")),
        ("GET", of_image("/tasks")),
        ("GET", of_image("/glimpse/v1/manifest")),
        ("GET", of_image("/glimpse/v1/chunks?at=0")),
        ("GET", of_image("/glimpse/v1/bootset")),
        ("GET", of_image("/glimpse/v1/qcow2")),
        ("POST", of_image("/glimpse/v1/hold")),
        ("PUT", of_image("/glimpse/v1/hold/lease")),
        ("DELETE", of_image("/glimpse/v1/hold/lease")),
        ("GET", of_image("/glimpse/v1/hold/chunks?at=0")),
        ("POST", of_image("/actions/deactivate")),
        ("POST", of_image("/actions/reactivate")),
        ("PUT", of_image("/tags/blue")),
        ("DELETE", of_image("/tags/blue")),
        ("GET", of_image("/members")),
        ("GET", of_image("/members/p")),
        ("DELETE", of_image("/members/p")),
        ("DELETE", format!("/v2/stores/local/{id}")),
        ("GET", "/v2/schemas/image".to_owned()),
        ("GET", "/v2/schemas/images".to_owned()),
        ("GET", "/v2/schemas/member".to_owned()),
        ("GET", "/v2/schemas/members".to_owned()),
        ("GET", "/v2/info/import".to_owned()),
        ("GET", "/v2/info/import/detail".to_owned()),
        ("GET", format!("/v2/stores/local/{id}/tempurl")),
        ("GET", "/v2/info/stores".to_owned()),
        ("GET", "/v2/info/stores/detail".to_owned()),
    ] {
        let request = || client.call(method, &path);
        request().body("surprise").send().await.expect(400);
        if matches!(method, "POST" | "PUT") {
            let chunked = futures_util::stream::iter([bytes::Bytes::from_static(b"surprise")]);
            request().stream(chunked).send().await.expect(400);
        }
    }
    let image = client.record(&id).await;
    assert_eq!(
        (&image["status"], &image["tags"]),
        (&json!("queued"), &json!([]))
    );
}

/// As in Glance's route table, the list route accepts a body and ignores it.
#[tokio::test]
async fn list_and_usage_requests_ignore_request_body() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    for path in ["/v2/images", "/v2/info/usage"] {
        for _ in 0..2 {
            let response = client.call("GET", path).body("surprise").send().await;
            response.expect(200);
        }
    }
    assert_eq!(client.list_all("").await, [id]);
}

#[tokio::test]
async fn json_parsing_ignores_content_type() {
    let node = Node::start().await;
    let client = node.client();
    for body in [
        "",
        "not json",
        "[]",
        "3",
        "null",
        "\"text\"",
        "{\"name\":",
        "[{\"name\": 1}]",
    ] {
        client
            .call("POST", "/v2/images")
            .body(body)
            .send()
            .await
            .expect(400);
    }
    client
        .call("POST", "/v2/images")
        .header("content-type", "text/plain")
        .body(r#"{"name": "typed wrongly"}"#)
        .send()
        .await
        .expect(201);
    // A byte sequence that is not UTF-8.
    client
        .call("POST", "/v2/images")
        .body(&b"{\"name\": \"\xff\"}"[..])
        .send()
        .await
        .expect(400);
}

#[tokio::test]
async fn deeply_nested_json_is_rejected() {
    let node = Node::start().await;
    let body = format!("{{\"name\": {}{}}}", "[".repeat(50_000), "]".repeat(50_000));
    node.client()
        .call("POST", "/v2/images")
        .body(body)
        .send()
        .await
        .expect(400);
    node.client().get("/v2/images").await.expect(200);
}

#[tokio::test]
async fn error_format_follows_accept_header() {
    let node = Node::start().await;
    let path = format!("/v2/images/{UNKNOWN}");
    let json = node.client().get(&path).await.expect(404);
    assert!(
        json.header("content-type")
            .unwrap()
            .starts_with("application/json")
    );
    let body = json.json();
    assert_eq!(body["code"], "404 Not Found");
    assert_eq!(body["title"], "Not Found");
    assert!(
        body["message"].as_str().unwrap().contains(UNKNOWN),
        "{body}"
    );

    for accept in ["text/html", "*/*"] {
        let html = node
            .client()
            .with_header("accept", accept)
            .get(&path)
            .await
            .expect(404);
        assert!(
            html.header("content-type")
                .unwrap()
                .starts_with("text/html"),
            "{accept}"
        );
        assert_contains(&html.text(), "<title>404 Not Found</title>");
    }

    let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    let (status, head, body) = exchange(&node.address(), &request).await;
    assert_eq!(status, 404);
    assert!(head.contains("content-type: text/plain"), "{head}");
    let body = String::from_utf8(body).unwrap();
    assert!(
        body.starts_with("404 Not Found") && body.contains(UNKNOWN),
        "{body}"
    );
}

#[tokio::test]
async fn html_errors_escape_user_input() {
    let node = Node::start().await;
    let response = node
        .client()
        .with_header("accept", "text/html")
        .get("/v2/images?sort_key=%3Cscript%3Ealert(1)%3C%2Fscript%3E")
        .await
        .expect(400);
    assert!(!response.text().contains("<script>"), "{}", response.text());
}

#[tokio::test]
async fn every_response_has_request_id() {
    let node = Node::start().await;
    let ours = node.client().get("/v2/images").await.expect(200);
    assert!(
        ours.header("x-openstack-request-id")
            .unwrap()
            .starts_with("req-")
    );
    let other = node.client().get("/v2/images").await.expect(200);
    assert_ne!(
        ours.header("x-openstack-request-id"),
        other.header("x-openstack-request-id"),
        "ids repeat"
    );
    for (sent, shown) in [("abc", "req-abc"), ("req-abc", "req-abc")] {
        let client = node.client().with_header("x-openstack-request-id", sent);
        for path in ["/v2/images", "/v2/images/unknown"] {
            let response = client.get(path).await;
            assert_eq!(
                response.header("x-openstack-request-id"),
                Some(shown),
                "{path}"
            );
        }
    }
}

#[tokio::test]
async fn oversized_request_id_returns_431() {
    let node = Node::start().await;
    let longest = format!("req-{}", "x".repeat(60));
    node.client()
        .with_header("x-openstack-request-id", &longest)
        .get("/v2/images")
        .await
        .expect(200);
    let longer = format!("req-{}", "x".repeat(61));
    node.client()
        .with_header("x-openstack-request-id", &longer)
        .get("/v2/images")
        .await
        .expect(431);
}

#[tokio::test]
async fn non_bmp_characters_are_rejected_on_write() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({"visibility": "shared"})).await;
    for body in [
        json!({"name": "grin 😀"}),
        json!({"tags": ["😀"]}),
        json!({"color": "😀"}),
        json!({"😀": "key"}),
    ] {
        client.create(body).await.expect(400);
    }
    client.replace(&id, "name", json!("😀")).await.expect(400);
    client.tag(&id, "%F0%9F%98%80").await.expect(400);
    client.share(&id, "😀").await.expect(400);
    client
        .replace(&id, "name", json!("ünïcödé 漢字"))
        .await
        .expect(200);
    assert_eq!(client.show(&id).await.field("name"), "ünïcödé 漢字");
}

#[tokio::test]
async fn trusted_headers_without_confirmed_identity_return_401() {
    let node = Setup::trusted().start().await;
    node.client().get("/v2/images").await.expect(401);
    let invalid = node
        .client()
        .with_header("x-identity-status", "Invalid")
        .with_header("x-project-id", "p");
    invalid
        .with_header("x-roles", "admin")
        .get("/v2/images")
        .await
        .expect(401);
    let old_name = node
        .client()
        .with_header("x-identity-status", "Confirmed")
        .with_header("x-user-id", "u")
        .with_header("x-tenant-id", "p")
        .with_header("x-roles", "member,reader");
    let image = old_name.create(json!({})).await.expect(201);
    assert_eq!(image.field("owner"), "p");
}

#[tokio::test]
async fn disabled_auth_makes_every_caller_admin() {
    let node = Node::start().await;
    let image = node
        .client()
        .create(json!({"visibility": "public"}))
        .await
        .expect(201);
    assert_eq!(image.field("owner"), "default");
    // Identity headers are ignored when authentication is off.
    let client = node
        .client()
        .with_header("x-project-id", "other")
        .with_header("x-roles", "reader");
    let image = client.create(json!({})).await.expect(201);
    assert_eq!(image.field("owner"), "default");
}

#[tokio::test]
async fn invalid_host_is_rejected_without_echo() {
    let node = Setup::trusted()
        .set("auth.keystone.auth_url", "https://identity.example.org/v3")
        .start()
        .await;
    let ask = async |host: &str, path: &str| {
        let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        let (status, head, body) = exchange(&node.address(), &request).await;
        (status, format!("{head}{}", String::from_utf8_lossy(&body)))
    };
    let (status, response) = ask("evil.example.org", "/v2/images").await;
    assert_eq!(status, 401);
    let wanted = "www-authenticate: keystone uri=\"https://identity.example.org/v3\"\r\n";
    assert!(response.contains(wanted), "{response}");
    assert!(!response.contains("evil"), "{response}");
    for host in ["a\", error=\"evil", "evil/x", "x@evil", "evil:x", "<evil>"] {
        for path in ["/", "/versions", "/v2/images"] {
            let (status, response) = ask(host, path).await;
            assert_eq!(status, 400, "{host} {path}");
            assert!(!response.contains("evil"), "{response}");
        }
    }
    let (status, response) = ask("images.example.org:9292", "/versions").await;
    assert_eq!(status, 200);
    assert!(
        response.contains("http://images.example.org:9292/v2/"),
        "{response}"
    );
}

#[tokio::test]
async fn disable_file_fails_healthcheck() {
    let setup = Setup::new();
    let file = setup.folder().join("disabled");
    let path = file.to_str().unwrap().to_owned();
    let node = setup
        .set("api.healthcheck_disable_file", path)
        .start()
        .await;
    let ask = async |method: &str, accept: &str| {
        let request = format!(
            "{method} /healthcheck HTTP/1.1\r\nhost: a\r\naccept: {accept}\r\n\
             connection: close\r\n\r\n"
        );
        let (status, head, body) = exchange(&node.address(), &request).await;
        (status, head, String::from_utf8(body).unwrap())
    };
    assert_eq!(ask("GET", "*/*").await.0, 200);
    assert_eq!(ask("HEAD", "*/*").await.0, 204);
    // These are the requests of HAProxy's `option httpchk`, without arguments and with a path.
    let options = async |path: &str| {
        let request = format!("OPTIONS {path} HTTP/1.0\r\n\r\n");
        exchange(&node.address(), &request).await.0
    };
    assert_eq!(
        [options("/").await, options("/healthcheck").await],
        [200; 2]
    );

    std::fs::write(&file, "").unwrap();
    assert_eq!(
        [options("/").await, options("/healthcheck").await],
        [503; 2]
    );
    assert_eq!(options("/v2/images").await, 200);
    let preflight = "OPTIONS / HTTP/1.0\r\norigin: https://example.org\r\n\r\n";
    assert_eq!(exchange(&node.address(), preflight).await.0, 200);
    for (accept, form, wanted) in [
        ("*/*", "text/plain", "DISABLED BY FILE"),
        (
            "application/json",
            "application/json",
            r#"{"detailed":false,"reasons":["DISABLED BY FILE"]}"#,
        ),
        ("text/html", "text/html", "<p>DISABLED BY FILE</p>"),
    ] {
        let (status, head, body) = ask("GET", accept).await;
        assert_eq!(status, 503, "{accept}");
        assert!(
            head.contains(&format!("content-type: {form}")),
            "{accept}: {head}"
        );
        assert!(body.contains(wanted), "{accept}: {body}");
    }
    let (status, _, body) = ask("HEAD", "*/*").await;
    assert_eq!((status, body.as_str()), (503, ""));
    std::fs::remove_file(&file).unwrap();
    assert_eq!(ask("GET", "*/*").await.0, 200);
}

#[tokio::test]
async fn forwarded_headers_affect_links_only_when_enabled() {
    let forwarded = |node: &Node| {
        node.client()
            .with_header("x-forwarded-proto", "https")
            .with_header("x-forwarded-host", "images.example.org")
            .with_header("x-forwarded-prefix", "/image")
    };
    let href = async |client: glimpse_tests::Client| {
        let document = client.get_json("/versions").await;
        let link = &document["versions"][0]["links"][0]["href"];
        link.as_str().unwrap().to_owned()
    };
    let node = Node::start().await;
    let plain = format!("http://{}/v2/", node.address());
    assert_eq!(href(forwarded(&node)).await, plain);

    let node = Setup::new()
        .set("api.enable_proxy_headers_parsing", true)
        .start()
        .await;
    let plain = format!("http://{}/v2/", node.address());
    assert_eq!(href(node.client()).await, plain);
    assert_eq!(
        href(forwarded(&node)).await,
        "https://images.example.org/image/v2/"
    );
    let created = forwarded(&node).create(json!({})).await.expect(201);
    let location = created.header("location").unwrap();
    assert!(
        location.starts_with("https://images.example.org/image/v2/images/"),
        "{location}"
    );
    let first = "proto=https;host=\"a.example.org:8\", host=b.example.org";
    assert_eq!(
        href(node.client().with_header("forwarded", first)).await,
        "https://a.example.org:8/v2/"
    );
    for name in [
        "x-forwarded-host",
        "x-forwarded-proto",
        "x-forwarded-prefix",
    ] {
        let client = node.client().with_header(name, "evil.example.org/\"x");
        assert_eq!(href(client).await, plain, "{name}");
    }
}

#[tokio::test]
async fn malformed_request_is_logged_with_cause() {
    let node = Node::start().await;
    let request = "GET /v2/images?name=\"a\" HTTP/1.1\r\nhost: a\r\n\r\n";
    assert_eq!(exchange(&node.address(), request).await.0, 400);
    let line = eventually("a line of the refusal", async || {
        let log = node.log();
        let line = log.lines().find(|line| line.contains("is not HTTP"))?;
        Some(line.to_owned())
    })
    .await;
    assert!(line.contains("client.address"), "{line}");
    assert!(line.contains("127.0.0.1"), "{line}");
    assert!(line.contains("cause"), "{line}");
}
