//! Tests how a node handles a Keystone that sends bad responses, disconnects or fails. None of these may ever grant
//! access.
//!
//! The mock Keystone here is a small TCP server that sends whatever a test chooses. `tests/keystone.rs` uses a real
//! Keystone.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering},
};

use futures_util::{future::join_all, stream};
use glimpse_tests::{
    Client, MockRequest, Node, Setup, WebPage, WebServer, assert_contains, wait_until,
};
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, net::TcpListener};

/// A mock Keystone that sends the same bytes for every validation and issues tokens for the node's service account.
pub(crate) struct MockKeystone {
    address: String,
    answer: Arc<Mutex<Vec<u8>>>,
    validations: Arc<AtomicUsize>,
    logins: Arc<AtomicUsize>,
}

impl MockKeystone {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mock = Self {
            address: listener.local_addr().unwrap().to_string(),
            answer: Arc::default(),
            validations: Arc::default(),
            logins: Arc::default(),
        };
        let response = Arc::clone(&mock.answer);
        let validations = Arc::clone(&mock.validations);
        let logins = Arc::clone(&mock.logins);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let request = MockRequest::read(&mut stream).await;
                let login = match request.as_ref().map(|request| request.method.as_str()) {
                    Ok("POST") => true,
                    Ok("GET") => false,
                    _ => continue,
                };
                let bytes = if login {
                    logins.fetch_add(1, Ordering::SeqCst);
                    let body = token_body(json!({})).to_string();
                    format!(
                        "HTTP/1.1 201 Created\r\nx-subject-token: own\r\nconnection: close\r\n\
                         content-length: {}\r\n\r\n{body}",
                        body.len()
                    )
                    .into_bytes()
                } else {
                    validations.fetch_add(1, Ordering::SeqCst);
                    response.lock().unwrap().clone()
                };
                // The node may disconnect before it has read the whole response.
                stream.write_all(&bytes).await.ok();
            }
        });
        mock
    }

    pub(crate) fn setup(&self) -> Setup {
        Setup::new()
            .set("auth.mode", "keystone")
            .set("auth.keystone.auth_url", format!("http://{}", self.address))
            .set("auth.keystone.password", "secret")
            .set("auth.keystone.timeout", "2s")
            .set("auth.keystone.http_request_max_retries", 1)
    }

    pub(crate) fn respond_with(&self, status: &str, body: &str) {
        self.respond_with_bytes(format!(
            "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        ));
    }

    fn respond_with_bytes(&self, bytes: impl Into<Vec<u8>>) {
        *self.answer.lock().unwrap() = bytes.into();
    }

    fn validations(&self) -> usize {
        self.validations.load(Ordering::SeqCst)
    }
}

/// Returns a long-lived token body for an admin of project `p`, with `fields` overriding the defaults.
pub(crate) fn token_body(fields: Value) -> Value {
    let mut token = json!({
        "expires_at": "2999-01-01T00:00:00.000000Z",
        "user": {"id": "u", "name": "u", "domain": {"id": "default"}},
        "project": {"id": "p", "name": "p", "domain": {"id": "default"}},
        "roles": [{"id": "1", "name": "admin"}, {"id": "2", "name": "member"}, {"id": "3", "name": "reader"}],
    });
    for (key, value) in fields.as_object().unwrap() {
        token[key] = value.clone();
    }
    json!({"token": token})
}

/// Returns a client with a new token, which the node cannot have cached.
pub(crate) fn client_with_new_token(node: &Node) -> Client {
    let token = format!("token-{}", uuid::Uuid::new_v4());
    node.client().with_header("x-auth-token", &token)
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_keystone_response_returns_503() {
    let mock = MockKeystone::start().await;
    let node = mock.setup().start().await;
    mock.respond_with("200 OK", &token_body(json!({})).to_string());
    client_with_new_token(&node).list("").await.expect(200);
    let long = format!("{{\"token\": \"{}\"}}", "x".repeat(2 << 20));
    for body in [
        "",
        "<html>It works!</html>",
        "{}",
        "null",
        "[]",
        "{\"token\": null}",
        "{\"token\": {\"token\": {}}}",
        &"[".repeat(100_000),
        &long,
        &token_body(json!({"user": null})).to_string(),
        &token_body(json!({"user": {"name": "u"}})).to_string(),
        &token_body(json!({"user": {"id": ""}})).to_string(),
        &token_body(json!({"user": {"id": ["u"]}})).to_string(),
        &token_body(json!({"project": {"id": ""}})).to_string(),
        &token_body(json!({"project": {"id": 7}})).to_string(),
        &token_body(json!({"system": {"all": true}})).to_string(),
        &token_body(json!({"domain": {"id": "d"}})).to_string(),
        &token_body(json!({"roles": "admin"})).to_string(),
        &token_body(json!({"roles": [{"id": "1"}]})).to_string(),
        &token_body(json!({"expires_at": null})).to_string(),
        &token_body(json!({"expires_at": "soon"})).to_string(),
        &token_body(json!({"application_credential": {"access_rules": "all"}})).to_string(),
    ] {
        mock.respond_with("200 OK", body);
        let response = client_with_new_token(&node).list("").await;
        let start = &body[..body.len().min(80)];
        assert_eq!(response.status, 503, "{start}");
        assert!(response.header("retry-after").is_some());
        assert!(
            !response.text().contains(&mock.address),
            "{}",
            response.text()
        );
    }
    for status in [
        "204 No Content",
        "300 Multiple Choices",
        "301 Moved Permanently",
        "400 Bad Request",
        "401 Unauthorized",
        "403 Forbidden",
        "418 I'm a teapot",
        "429 Too Many Requests",
        "500 Internal Server Error",
        "503 Service Unavailable",
    ] {
        mock.respond_with(status, &token_body(json!({})).to_string());
        assert_eq!(
            client_with_new_token(&node).list("").await.status,
            503,
            "{status}"
        );
    }
    for bytes in [
        "",
        "HTTP/1.1 200 OK\r\n",
        "HTTP/1.1 200 OK\r\ncontent-length: 5000\r\n\r\n{\"token\":",
        "SSH-2.0-OpenSSH_9.2p1\r\n",
    ] {
        mock.respond_with_bytes(bytes);
        assert_eq!(
            client_with_new_token(&node).list("").await.status,
            503,
            "{bytes}"
        );
    }
    // The node recovers as soon as Keystone does.
    mock.respond_with("200 OK", &token_body(json!({})).to_string());
    client_with_new_token(&node).list("").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_expiry_scope_and_roles_decide_access() {
    let mock = MockKeystone::start().await;
    let node = mock.setup().start().await;
    mock.respond_with("404 Not Found", "{}");
    client_with_new_token(&node).list("").await.expect(401);
    for (fields, status) in [
        // An expired token is rejected even if Keystone accepts it.
        (json!({"expires_at": "2020-01-01T00:00:00.000000Z"}), 401),
        (json!({"bind": {"kerberos": "u@REALM"}}), 401),
        (json!({"application_credential": {"access_rules": []}}), 401),
        (
            json!({"application_credential": {"access_rules": null}}),
            200,
        ),
        // The `admin` role grants nothing without a project scope.
        (json!({"project": null}), 403),
        (json!({"project": null, "system": {"all": true}}), 403),
        (json!({"project": null, "domain": {"id": "d"}}), 403),
        (json!({"roles": []}), 403),
        (json!({"roles": [{"name": "READER"}]}), 200),
    ] {
        mock.respond_with("200 OK", &token_body(fields.clone()).to_string());
        assert_eq!(
            client_with_new_token(&node).list("").await.status,
            status,
            "{fields}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_binding_follows_configured_mode() {
    let mock = MockKeystone::start().await;
    for (mode, by_kerberos, by_other) in [
        ("disabled", 200, 200),
        ("permissive", 401, 200),
        ("strict", 401, 401),
    ] {
        let setup = mock.setup().set("auth.keystone.enforce_token_bind", mode);
        let node = setup.start().await;
        for (bind, status) in [
            (json!({"kerberos": "u@REALM"}), by_kerberos),
            (json!({"x509": "u"}), by_other),
            (json!({}), 200),
        ] {
            mock.respond_with("200 OK", &token_body(json!({"bind": bind})).to_string());
            assert_eq!(
                client_with_new_token(&node).list("").await.status,
                status,
                "{mode} {bind}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keystone_rejections_are_cached_but_failures_retried() {
    let mock = MockKeystone::start().await;
    let node = mock
        .setup()
        .set("auth.keystone.invalid_token_cache_time", "1s")
        .start()
        .await;
    let client = client_with_new_token(&node);
    mock.respond_with("500 Internal Server Error", "");
    client.list("").await.expect(503);
    client.list("").await.expect(503);
    assert_eq!(mock.validations(), 2);
    // A 502 is retried within the same client request.
    mock.respond_with("502 Bad Gateway", "");
    client.list("").await.expect(503);
    assert_eq!(mock.validations(), 4);
    mock.respond_with("404 Not Found", "");
    client.list("").await.expect(401);
    let asked = mock.validations();
    client.list("").await.expect(401);
    assert_eq!(mock.validations(), asked);
    mock.respond_with("200 OK", &token_body(json!({})).to_string());
    wait_until("the token counts", async || {
        client.list("").await.status == 200
    })
    .await;
    // The node logged in with its service account only once.
    assert_eq!(mock.logins.load(Ordering::SeqCst), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_validation_queue_returns_503() {
    // This server accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let node = Setup::new()
        .set("auth.mode", "keystone")
        .set("auth.keystone.auth_url", format!("http://{address}"))
        .set("auth.keystone.password", "secret")
        .set("auth.keystone.timeout", "30s")
        .set("auth.keystone.queued_validations", 2)
        .start()
        .await;
    let waiting: Vec<_> = (0..2)
        .map(|_| {
            let client = client_with_new_token(&node);
            tokio::spawn(async move { client.list("").await.status })
        })
        .collect();
    node.wait_for_metric("auth_cache_misses_total", |value| value >= 2.0)
        .await;
    let started = std::time::Instant::now();
    client_with_new_token(&node).list("").await.expect(503);
    assert!(started.elapsed() < std::time::Duration::from_secs(20));
    for task in waiting {
        task.abort();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_rules_see_admin_project_flag() {
    let mock = MockKeystone::start().await;
    let folder = tempfile::tempdir().unwrap();
    let policy = folder.path().join("policy.yaml");
    std::fs::write(&policy, "get_images: is_admin_project:True").unwrap();
    let setup = mock.setup();
    let setup = setup.set("auth.policy_file", policy.to_str().unwrap());
    let node = setup.start().await;
    for (fields, status) in [
        (json!({}), 200),
        (json!({"is_admin_project": true}), 200),
        (json!({"is_admin_project": false}), 403),
    ] {
        mock.respond_with("200 OK", &token_body(fields).to_string());
        client_with_new_token(&node).list("").await.expect(status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unified_limits_work_without_keystone_auth() {
    let mock = MockKeystone::start().await;
    let limit = |count: i64, region: &str| json!({"resource_name": "image_count_total", "default_limit": count, "region_id": region});
    let response = json!({
        "services": [{"id": "s", "type": "image"}],
        "endpoint": {"service_id": "s", "region_id": "North"},
        "registered_limits": [limit(1, "North"), limit(9, "South")],
        "limits": [],
    });
    mock.respond_with("200 OK", &response.to_string());
    let url = format!("http://{}", mock.address);
    for (key, value) in [
        ("limits.keystone.region_name", "North"),
        ("limits.keystone.endpoint_id", "e"),
    ] {
        let node = Setup::trusted()
            .set("limits.unified", true)
            .set("limits.keystone.auth_url", url.as_str())
            .set("limits.keystone.password", "secret")
            .set(key, value)
            .start()
            .await;
        let client = node.client_of(&glimpse_tests::Persona::member("alpha"));
        client.create_queued(json!({})).await;
        client.create(json!({})).await.expect(413);
        let shown = client.get_json("/v2/info/usage").await;
        let count = &shown["usage"]["image_count_total"];
        assert_eq!(*count, json!({"usage": 1, "limit": 1}), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_of_several_regions_are_not_mixed() {
    let mock = MockKeystone::start().await;
    let limit = |region: &str| json!({"resource_name": "image_count_total", "default_limit": 9, "region_id": region});
    for (registered, status) in [
        (vec![limit("North")], 201),
        (vec![limit("North"), limit("South")], 503),
    ] {
        let response = json!({
            "services": [{"id": "s", "type": "image"}], "endpoints": [], "registered_limits": registered, "limits": [],
        });
        mock.respond_with("200 OK", &response.to_string());
        let url = format!("http://{}", mock.address);
        let node = Setup::trusted()
            .set("limits.unified", true)
            .set("limits.keystone.auth_url", url)
            .set("limits.keystone.password", "secret")
            .start()
            .await;
        let client = node.client_of(&glimpse_tests::Persona::member("alpha"));
        client.create(json!({})).await.expect(status);
    }
}

/// Returns one response body that serves both as the token of a member of project `p` and as the answer to every limits
/// lookup.
pub(crate) fn token_with_limits(limits: &[(&str, i64)]) -> String {
    let mut response = token_body(json!({"roles": [{"name": "member"}, {"name": "reader"}]}));
    response["catalog"] = json!([{"id": "s", "type": "image"}]);
    let registered = limits
        .iter()
        .map(|(name, limit)| json!({"resource_name": name, "default_limit": limit}));
    response["registered_limits"] = registered.collect();
    response["limits"] = json!([]);
    response.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn staging_quota_holds_under_concurrency() {
    const MIB: usize = 1 << 20;
    let mock = MockKeystone::start().await;
    mock.respond_with(
        "200 OK",
        &token_with_limits(&[
            ("image_size_total", 100),
            ("image_stage_total", 2),
            ("image_count_total", 100),
            ("image_count_uploading", 100),
        ]),
    );
    let node = mock
        .setup()
        .set("limits.unified", true)
        .allowing_loopback()
        .start()
        .await;
    let client = client_with_new_token(&node);
    let staged = async || {
        let shown = client.get_json("/v2/info/usage").await;
        shown["usage"]["image_stage_total"].clone()
    };
    assert_eq!(staged().await, json!({"usage": 0, "limit": 2}));
    let first = client.create_queued(json!({})).await;
    let much = vec![1; 2 * MIB + 1];
    let refused = client.stage(&first, much.clone()).await.expect(413);
    assert_contains(&refused.text(), "image_stage_total");
    let pieces: Vec<bytes::Bytes> = much
        .chunks(MIB / 4)
        .map(bytes::Bytes::copy_from_slice)
        .collect();
    let request = client
        .call("PUT", &format!("/v2/images/{first}/stage"))
        .header("content-type", "application/octet-stream");
    request
        .stream(stream::iter(pieces))
        .send()
        .await
        .expect(413);
    client.stage(&first, vec![1; MIB]).await.expect(204);
    assert_eq!(staged().await["usage"], 1);
    // Of four concurrent requests, only one fits in the remaining quota.
    let mut ids = Vec::new();
    for _ in 0..4 {
        ids.push(client.create_queued(json!({})).await);
    }
    let responses = join_all(ids.iter().map(|id| client.stage(id, vec![1; MIB]))).await;
    let mut statuses: Vec<u16> = responses.iter().map(|response| response.status).collect();
    statuses.sort_unstable();
    assert_eq!(statuses, [204, 413, 413, 413]);
    // `web-download` also counts against the staging quota.
    let mut page = WebPage::new(vec![1; MIB]);
    page.sends_length = false;
    let without_length = WebServer::serve(page).await;
    let web = WebServer::serve(WebPage::new(vec![1; MIB])).await;
    let download = json!({"method": {"name": "web-download", "uri": web.url()}});
    let mut fetched = String::new();
    for server in [&without_length, &web] {
        fetched = client.create_queued(json!({})).await;
        client.import_url(&fetched, &server.url()).await.expect(202);
        let message = client.wait_for_task(&fetched).await["message"].clone();
        assert!(
            message.as_str().unwrap().contains("image_stage_total"),
            "{message}"
        );
    }
    // A direct upload does not count, and imported data stops counting once it is in its stores.
    client.upload(&fetched, vec![1; 3 * MIB]).await.expect(204);
    client.import_staged(&first).await.expect(202);
    client.wait_for_status(&first, "active").await;
    assert_eq!(staged().await["usage"], 1);
    let fetched = client.create_queued(json!({})).await;
    client.import(&fetched, download).await.expect(202);
    client.wait_for_status(&fetched, "active").await;
    for id in ids {
        client.remove(&id).await.expect(204);
    }
    assert_eq!(staged().await["usage"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_share_one_limits_lookup() {
    let mock = MockKeystone::start().await;
    mock.respond_with("200 OK", &token_with_limits(&[("image_count_total", 100)]));
    let node = mock.setup().set("limits.unified", true).start().await;
    let client = client_with_new_token(&node);
    client.list("").await.expect(200);
    assert_eq!(mock.validations(), 1);
    let created = join_all((0..20).map(|_| client.create(json!({})))).await;
    assert!(created.iter().all(|answer| answer.status == 201));
    // Three more requests: the catalog, the registered limits and the project's own limits.
    assert_eq!(mock.validations(), 4);
}
