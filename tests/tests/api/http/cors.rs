//! Tests for cross-origin requests from browsers (CORS) and for the options of the health check.

use glimpse_tests::{Client, Node, Setup, TestResponse, assert_contains, wait_until};
use serde_json::json;

use crate::auth::keystone::{MockKeystone, client_with_new_token, token_body};

const PAGE: &str = "https://dashboard.example";

fn header<'a>(response: &'a TestResponse, name: &str) -> &'a str {
    response.header(name).unwrap_or_default()
}

fn allowing_origins(origins: &[&str]) -> Setup {
    let origins: Vec<String> = origins.iter().map(|origin| (*origin).to_owned()).collect();
    Setup::new().set("api.cors.allowed_origin", origins)
}

async fn preflight(client: &Client, path: &str, method: &str, headers: &str) -> TestResponse {
    client
        .call("OPTIONS", path)
        .header("origin", PAGE)
        .header("access-control-request-method", method)
        .header("access-control-request-headers", headers)
        .send()
        .await
        .expect(200)
}

/// Uploads the way Horizon does: the browser sends a preflight request and then the `PUT` with the file.
#[tokio::test]
async fn allowed_origin_can_upload() {
    let node = allowing_origins(&[PAGE]).start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let path = format!("/v2/images/{id}/file");
    let asked = preflight(&client, &path, "PUT", "content-type,x-auth-token").await;
    assert_eq!(header(&asked, "access-control-allow-origin"), PAGE);
    assert_eq!(header(&asked, "access-control-allow-methods"), "PUT");
    assert_eq!(
        header(&asked, "access-control-allow-headers"),
        "content-type,x-auth-token"
    );
    assert_eq!(header(&asked, "access-control-max-age"), "3600");
    assert_eq!(header(&asked, "vary"), "Origin");
    let sent = client
        .call("PUT", &path)
        .header("origin", PAGE)
        .header("content-type", "application/octet-stream")
        .body("data")
        .send()
        .await
        .expect(204);
    assert_eq!(header(&sent, "access-control-allow-origin"), PAGE);
    assert!(
        header(&sent, "access-control-expose-headers").contains("X-OpenStack-Request-ID"),
        "{sent:?}"
    );
    assert_eq!(client.download(&id).await.expect(200).body, "data");
    // Error responses carry CORS headers too, so that pages can read them.
    let absent = client.call("GET", "/v2/images/absent");
    let absent = absent.header("origin", PAGE).send().await.expect(404);
    assert_eq!(header(&absent, "access-control-allow-origin"), PAGE);
}

#[tokio::test]
async fn preflight_grants_only_configured_access() {
    let node = allowing_origins(&[PAGE]).start().await;
    let client = node.client();
    for path in ["/", "/v2/images", "/v2/nothing", "/nothing"] {
        let asked = preflight(&client, path, "GET", "x-auth-token").await;
        assert_eq!(
            header(&asked, "access-control-allow-origin"),
            PAGE,
            "{path}"
        );
    }
    for (method, headers) in [("TRACE", ""), ("GET", "x-other")] {
        let asked = preflight(&client, "/v2/images", method, headers).await;
        assert_eq!(header(&asked, "access-control-allow-origin"), "");
    }
    let other = client
        .call("GET", "/v2/images")
        .header("origin", "https://other.example");
    let other = other.send().await.expect(200);
    assert_eq!(header(&other, "access-control-allow-origin"), "");
}

#[tokio::test]
async fn preflight_grants_nothing_without_allowed_origins() {
    let node = Node::start().await;
    let asked = preflight(&node.client(), "/v2/images", "GET", "").await;
    assert!(asked.body.is_empty());
    assert_eq!(header(&asked, "access-control-allow-origin"), "");
    assert_eq!(header(&asked, "vary"), "");
}

#[tokio::test]
async fn invalid_cors_settings_are_reported() {
    let refusal = Setup::new()
        .set("api.cors.expose_headers", vec!["a\nb".to_owned()])
        .start_expecting_failure()
        .await;
    assert_eq!(refusal.code, Some(2), "{}", refusal.output);
    assert_contains(&refusal.output, "api.cors.expose_headers");
    let mut node = allowing_origins(&["https://dashboard.example/"])
        .start()
        .await;
    node.stop().await;
    node.wait_for_log("api.cors.allowed_origin").await;
}

#[tokio::test]
async fn healthcheck_fails_without_enable_file() {
    let setup = Setup::new();
    let file = setup.folder().join("mounted");
    let node = setup
        .set(
            "api.healthcheck_enable_files",
            vec![file.to_str().unwrap().to_owned()],
        )
        .start()
        .await;
    let missing = node.client().get("/healthcheck").await.expect(503);
    assert_contains(&missing.text(), "FILE PATH MISSING");
    std::fs::write(&file, "").unwrap();
    node.client().get("/healthcheck").await.expect(200);
}

#[tokio::test]
async fn healthcheck_admits_only_allowed_sources() {
    let of = |ranges: &str| Setup::new().env("GLIMPSE_API__HEALTHCHECK_ALLOWED_SOURCES", ranges);
    let node = of("10.0.0.0/8,127.0.0.0/8").start().await;
    node.client().get("/healthcheck").await.expect(200);
    let node = of("10.0.0.0/8,2001:db8::/32").start().await;
    node.client().get("/healthcheck").await.expect(404);
    let refusal = of("10.0.0.0/33").start_expecting_failure().await;
    assert_contains(&refusal.output, "api.healthcheck_allowed_sources");
    let node = Setup::new()
        .set("api.healthcheck_ignore_proxied", true)
        .start()
        .await;
    let client = node.client();
    client.get("/healthcheck").await.expect(200);
    let proxied = client
        .call("GET", "/healthcheck")
        .header("x-forwarded-for", "192.0.2.1");
    proxied.send().await.expect(404);
}

/// Sends a cross-origin `POST` that a browser would send without a preflight, and returns the status.
async fn post_from(client: &Client, origin: &str, path: &str) -> u16 {
    let request = client.call("POST", path).header("origin", origin);
    let request = request.header("content-type", "text/plain").body("{}");
    request.send().await.status
}

#[tokio::test]
async fn cross_origin_writes_are_rejected() {
    let node =
        allowing_origins(&[PAGE]).set("api.public_endpoint", "https://cloud.example:443/image");
    let node = node.start().await;
    let edge = Setup::new().set("edge.upstream", node.url());
    let edge = edge.start().await;
    let id = node.client().create_active(json!({}), "data").await;
    let image = format!("/v2/images/{id}");
    let own_host = node.url();
    for origin in ["https://other.example", "null", &own_host] {
        for client in [node.client(), edge.client()] {
            for path in ["/v2/images", &format!("{image}/actions/deactivate")] {
                assert_eq!(
                    post_from(&client, origin, path).await,
                    403,
                    "{origin} {path}"
                );
            }
            let page = client.with_header("origin", origin);
            page.remove(&id).await.expect(403);
            assert_eq!(page.show(&id).await.expect(200).field("status"), "active");
        }
    }
    assert_eq!(node.client().list_all("").await, [id]);
    // Glance would execute these requests, so the edge must not forward them.
    assert_eq!(
        node.metric_with_labels("http_requests_total", &["POST", "4xx"])
            .await,
        6.0
    );
    for client in [node.client(), edge.client()] {
        assert_eq!(post_from(&client, PAGE, "/v2/images").await, 201);
    }
    assert_eq!(
        post_from(&node.client(), "https://cloud.example", "/v2/images").await,
        201
    );
    for (admin, path) in [
        (node.admin(), "/reload"),
        (node.admin(), "/snapshot"),
        (edge.admin(), "/boot-sets/learn"),
    ] {
        assert_eq!(post_from(&admin, PAGE, path).await, 403, "{path}");
        admin.call("POST", path).send().await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn same_origin_write_needs_validated_token() {
    let keystone = MockKeystone::start().await;
    keystone.respond_with("200 OK", &token_body(json!({})).to_string());
    let node = keystone.setup().start().await;
    let open = Node::start().await;
    let post = async |client: Client| post_from(&client, PAGE, "/v2/images").await;

    for (name, value, status) in [
        ("sec-fetch-site", "same-origin", 201),
        ("host", "dashboard.example", 201),
        ("x-forwarded-host", "dashboard.example", 201),
        ("sec-fetch-site", "same-site", 403),
        ("host", "dashboard.example:9292", 403),
    ] {
        assert_eq!(
            post(client_with_new_token(&node).with_header(name, value)).await,
            status,
            "{name}: {value}"
        );
        assert_eq!(post(node.client().with_header(name, value)).await, 403);
        assert_eq!(
            post(client_with_new_token(&open).with_header(name, value)).await,
            403
        );
    }

    keystone.respond_with("404 Not Found", "{}");
    assert_eq!(
        post(client_with_new_token(&node).with_header("host", "dashboard.example")).await,
        401
    );
}

#[tokio::test]
async fn refused_preflight_is_logged_with_its_key() {
    let node = allowing_origins(&[PAGE]).start().await;
    let without_cors = Node::start().await;
    for (node, method, headers, key) in [
        (&node, "TRACE", "", "allow_methods"),
        (&without_cors, "PUT", "", "allowed_origin"),
        (&node, "PUT", "x-other", "allow_headers"),
    ] {
        wait_until(key, || async move {
            preflight(&node.client(), "/v2/images", method, headers).await;
            let words = ["WARN", "refused a CORS preflight", PAGE, key];
            node.log()
                .lines()
                .any(|line| words.iter().all(|word| line.contains(word)))
        })
        .await;
    }
}
