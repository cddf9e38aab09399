//! Tests of resource limits and error responses, which send whole requests to a node's API without a network listener.

use std::{sync::Arc, time::Duration};

use axum::{body::Body, response::Response};
use glimpse_auth::policy::Sources;
use glimpse_base::{ImageId, concurrency::fair_share::ProjectSemaphores};
use glimpse_config::Config;
use glimpse_data::testing::{Fixture, attributes};
use glimpse_model::image::Visibility;
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;

use crate::{metrics::ApiMetrics, state::ApiState};

const V21: &str = "application/openstack-images-v2.1-json-patch";

struct Node {
    rig: Fixture,
    api: Arc<ApiState>,
}

impl Node {
    fn with_config(change: impl FnOnce(&mut Config)) -> Self {
        let rig = Fixture::with(change);
        let api = Arc::new(ApiState::new(Arc::clone(&rig.services)));
        Self { rig, api }
    }

    /// Sends a request as a member of project "p".
    async fn send(&self, method: Method, path: &str, body: &str) -> Response {
        self.send_as("p", "member,reader", method, path, body).await
    }

    async fn send_as(
        &self,
        project: &str,
        roles: &str,
        method: Method,
        path: &str,
        body: &str,
    ) -> Response {
        let content_type = if method == Method::POST {
            "application/json"
        } else {
            V21
        };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "images.example.org")
            .header("x-identity-status", "Confirmed")
            .header("x-project-id", project)
            .header("x-roles", roles)
            .header(header::CONTENT_TYPE, content_type)
            .header(header::CONTENT_LENGTH, body.len())
            .body(Body::from(body.to_owned()))
            .unwrap();
        self.api.answer_forwarded(request).await
    }

    async fn get(&self, path: &str) -> Response {
        self.send(Method::GET, path, "").await
    }

    /// Creates an image with a property of `size` bytes.
    async fn create_image(&self, size: usize) -> ImageId {
        let id = ImageId::from_random(rand::random());
        let mut attributes = attributes("p", Visibility::Private);
        let text = "x".repeat(size);
        attributes.properties.insert("p".to_owned(), Some(text));
        let registry = &self.rig.services.registry;
        registry.create_image(id, attributes).await.unwrap();
        id
    }
}

fn assert_rejected(response: &Response) {
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(response.headers().contains_key(header::RETRY_AFTER));
}

async fn read_json(response: Response) -> Value {
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    serde_json::from_slice(&bytes).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_large_responses_respect_memory_budget() {
    const LARGE: usize = 100 << 10;
    let node = Node::with_config(|config| config.limits.json_memory = LARGE + LARGE / 2);
    let large = format!("/v2/images/{}", node.create_image(LARGE).await);
    let small = format!("/v2/images/{}", node.create_image(10).await);
    let held = node.get(&large).await;
    assert_eq!(held.status(), 200);
    assert_rejected(&node.get(&large).await);
    assert_rejected(&node.get("/v2/images").await);
    assert_rejected(&node.get("/v2/images?sort_key=name").await);
    for path in [&small, "/v2/images?limit=1", "/v2/schemas/image"] {
        assert_eq!(node.get(path).await.status(), 200, "{path}");
    }
    // A write is rejected before it takes effect, and a no-op patch is rejected because of its response size.
    let rename = r#"[{"op": "replace", "path": "/name", "value": "new"}]"#;
    for body in ["[]", rename] {
        assert_rejected(&node.send(Method::PATCH, &large, body).await);
    }
    drop(held);
    assert_eq!(read_json(node.get(&large).await).await["name"], Value::Null);
    assert_eq!(node.get("/v2/images").await.status(), 200);
    assert_eq!(node.api.memory.held(), 0);
    assert_eq!(node.api.memory.refused(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_request_of_project_may_exceed_memory_share() {
    let node = Node::with_config(|config| {
        config.auth.mode = glimpse_config::AuthMode::TrustedHeaders;
        config.limits.json_memory = 1 << 20;
    });
    // The body and the largest possible response take about 700 KiB together.
    let text = "x".repeat(50_000);
    let large = json!({"a": text, "b": text}).to_string();
    let unread = node.send(Method::POST, "/v2/images", &large).await;
    assert_eq!(unread.status(), 201);

    assert_rejected(&node.send(Method::POST, "/v2/images", &large).await);
    let other = node.send_as(
        "modest",
        "member,reader",
        Method::POST,
        "/v2/images",
        &large,
    );
    assert_eq!(other.await.status(), 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn image_json_fits_reserved_size() {
    let node = Node::with_config(|_| {});
    let mut attributes = attributes("p", Visibility::Private);
    for at in 0..128 {
        let text = "\u{1}".repeat(if at == 0 { 0 } else { 200 });
        attributes.properties.insert(format!("p{at}"), Some(text));
        attributes
            .tags
            .insert(format!("{at}{}", "\u{2}".repeat(250)));
    }
    attributes.name = Some("\u{3}".repeat(255));
    let most = super::images::image_view::max_image_json_bytes(&attributes);
    let id = ImageId::from_random(rand::random());
    let registry = &node.api.registry;
    registry.create_image(id, attributes).await.unwrap();
    let shown = node.get(&format!("/v2/images/{id}")).await.into_body();
    let shown = shown.collect().await.unwrap().to_bytes().len();
    assert!(shown <= most && shown > most / 2, "{shown} of {most}");
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_timeout_gives_503() {
    let node = Node::with_config(|config| {
        config.limits.concurrent_pages = 1;
        config.limits.queue_timeout = Duration::from_millis(10);
    });
    let id = node.create_image(10).await;
    let page = node.api.page_limiter.acquire().await.unwrap();
    assert_rejected(&node.get("/v2/images?sort_key=name").await);
    assert_eq!(node.get("/v2/images").await.status(), 200);
    drop(page);
    assert_eq!(node.get("/v2/images?sort_key=name").await.status(), 200);

    let turn = super::concurrency::acquire_with_timeout(
        &node.api,
        node.api.retry_locks.lock_for(id).lock(),
    );
    let first = turn.await.unwrap();
    let turn = super::concurrency::acquire_with_timeout(
        &node.api,
        node.api.retry_locks.lock_for(id).lock(),
    );
    let error = turn.await.unwrap_err();
    assert_eq!(error.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(error.retry_after.is_some());
    drop(first);
    let metrics = node.api.metrics.group::<ApiMetrics>();
    assert_eq!(metrics.http_refused_turns.get(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn expensive_requests_are_limited_per_project() {
    let node = Node::with_config(|config| {
        config.auth.mode = glimpse_config::AuthMode::TrustedHeaders;
        config.limits.queue_timeout = Duration::from_millis(10);
    });
    let shares = &node.api.shares;
    let _all = [&shares.pages, &shares.lookups].map(take_all_permits);
    let import = r#"{"method": {"name": "web-download", "uri": "http://127.0.0.1/"}}"#;
    let formats = r#"{"disk_format": "raw", "container_format": "bare"}"#;
    // The filter refuses the import's address with 400.
    for (project, roles, expected) in [
        ("p", "member,reader", [503, 503]),
        ("modest", "member,reader", [200, 400]),
        ("operators", "admin,member,reader", [200, 400]),
    ] {
        let created = node
            .send_as(project, roles, Method::POST, "/v2/images", formats)
            .await;
        let image = read_json(created).await;
        let path = format!("/v2/images/{}/import", image["id"].as_str().unwrap());
        let listed = node
            .send_as(project, roles, Method::GET, "/v2/images?sort_key=name", "")
            .await;
        let imported = node
            .send_as(project, roles, Method::POST, &path, import)
            .await;
        assert_eq!([listed.status(), imported.status()], expected, "{project}");
    }
}

/// Takes the whole share of project "p".
fn take_all_permits(semaphores: &ProjectSemaphores) -> OwnedSemaphorePermit {
    let semaphore = semaphores.for_project(Some("p"));
    let permits = semaphore.available_permits() as u32;
    semaphore.try_acquire_many_owned(permits).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn large_writes_are_limited_per_project() {
    let node =
        Node::with_config(|config| config.auth.mode = glimpse_config::AuthMode::TrustedHeaders);
    let all = take_all_permits(&node.api.shares.large_writes);
    let large = json!({"text": "x".repeat(20_000)}).to_string();
    let mut waiting = Box::pin(node.send(Method::POST, "/v2/images", &large));
    for (project, roles, body) in [
        ("modest", "member,reader", large.as_str()),
        ("operators", "admin,member,reader", large.as_str()),
        ("p", "member,reader", "{}"),
    ] {
        let create = node.send_as(project, roles, Method::POST, "/v2/images", body);
        tokio::select! {
            biased;
            response = &mut waiting => panic!("a write beyond the share got {}", response.status()),
            response = create => assert_eq!(response.status(), 201),
        }
    }
    drop(all);
    assert_eq!(waiting.await.status(), 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn pagination_reveals_no_hidden_images() {
    let node = Node::with_config(|_| {});
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("policy.yaml");
    std::fs::write(&file, "get_image: project_id:%(project_id)s").unwrap();
    let sources = Sources {
        file: Some(file),
        ..Sources::none()
    };
    node.api.policy.replace(sources).unwrap();
    let shown = node.create_image(10).await;
    let mut hidden = Vec::new();
    for _ in 0..2 {
        // A public image matches everyone's query, but this policy shows it only to its owner.
        let attributes = attributes("another", Visibility::Public);
        let id = ImageId::from_random(rand::random());
        let registry = &node.api.registry;
        registry.create_image(id, attributes).await.unwrap();
        hidden.push(id.to_string());
    }
    let page = read_json(node.get("/v2/images?limit=2").await).await;
    assert_eq!(page["images"], json!([]));
    assert!(page.get("next").is_none(), "{page}");
    let page = read_json(node.get("/v2/images?limit=3").await).await;
    assert_eq!(page["images"][0]["id"], shown.to_string());
    assert_eq!(
        page["next"],
        format!("/v2/images?limit=3&marker={shown}"),
        "{page}"
    );
    let text = page.to_string();
    assert!(!hidden.iter().any(|id| text.contains(id)), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_host_header_is_never_reflected() {
    let node = Node::with_config(|config| {
        config.auth.keystone.auth_url = "https://identity.example.org/v3".to_owned();
    });
    let ask = async |host: &'static str, path: &str| -> (StatusCode, HeaderMap, String) {
        let request = Request::get(path)
            .header(header::HOST, host)
            .body(Body::empty())
            .unwrap();
        let (head, body) = node.api.answer_forwarded(request).await.into_parts();
        let body = body.collect().await.unwrap().to_bytes().to_vec();
        (head.status, head.headers, String::from_utf8(body).unwrap())
    };
    let (status, headers, _) = ask("evil.example.org", "/v2/images").await;
    assert_eq!(status, 401);
    assert_eq!(
        headers[header::WWW_AUTHENTICATE],
        "Keystone uri=\"https://identity.example.org/v3\""
    );
    for host in ["a\", error=\"evil", "evil/", "evil@a", "<evil>"] {
        for path in ["/v2/images", "/versions", "/"] {
            let (status, headers, body) = ask(host, path).await;
            assert_eq!(status, 400, "{host} {path}");
            let shown = format!("{headers:?}{body}");
            assert!(!shown.contains("evil"), "{shown}");
        }
    }
    let (status, _, body) = ask("[::1]:9292", "/versions").await;
    assert_eq!(status, 200);
    assert!(body.contains("http://[::1]:9292/v2/"), "{body}");
}
