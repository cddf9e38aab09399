//! Tests for version documents, version negotiation and the health check.

use glimpse_tests::{Node, Setup, exchange};

/// The API versions that a node advertises, newest first.
const ADVERTISED: [&str; 20] = [
    "v2.19", "v2.18", "v2.17", "v2.16", "v2.15", "v2.14", "v2.13", "v2.12", "v2.11", "v2.10",
    "v2.9", "v2.8", "v2.7", "v2.6", "v2.5", "v2.4", "v2.3", "v2.2", "v2.1", "v2.0",
];

/// The versions that signal support for the cache API.
const CACHE: [&str; 3] = ["v2.18", "v2.16", "v2.14"];

#[tokio::test]
async fn root_lists_versions_with_300() {
    let node = Node::start().await;
    let response = node.client().get("/").await.expect(300);
    let document = response.json();
    let versions = document["versions"].as_array().unwrap();
    let ids: Vec<&str> = versions
        .iter()
        .map(|row| row["id"].as_str().unwrap())
        .collect();
    assert_eq!(ids, ADVERTISED);
    for row in versions {
        let wanted = if row["id"] == "v2.19" {
            "CURRENT"
        } else {
            "SUPPORTED"
        };
        assert_eq!(row["status"], wanted, "{row}");
        assert_eq!(row["links"][0]["rel"], "self");
        assert_eq!(
            row["links"][0]["href"],
            format!("http://{}/v2/", node.address())
        );
    }
}

#[tokio::test]
async fn versions_path_lists_versions_with_200() {
    let node = Node::start().await;
    let root = node.client().get("/").await.expect(300);
    for path in ["/versions", "/versions/"] {
        let response = node.client().get(path).await.expect(200);
        assert_eq!(response.json(), root.json());
    }
}

#[tokio::test]
async fn version_discovery_needs_no_authentication() {
    let node = Setup::trusted().start().await;
    node.client().get("/").await.expect(300);
    node.client().get("/versions").await.expect(200);
    node.client().get("/healthcheck").await.expect(200);
    node.client().get("/v2/images").await.expect(401);
}

#[tokio::test]
async fn public_endpoint_is_base_of_absolute_urls() {
    let node = Setup::new()
        .set("api.public_endpoint", "https://images.example.org/base")
        .start()
        .await;
    let document = node.client().get_json("/versions").await;
    assert_eq!(
        document["versions"][0]["links"][0]["href"],
        "https://images.example.org/base/v2/"
    );
}

#[tokio::test]
async fn bare_v2_path_redirects() {
    let node = Node::start().await;
    let response = node.client().get("/v2").await.expect(302);
    let location = response.header("location").unwrap();
    assert!(location.ends_with("/v2/"), "{location}");
    node.client().get("/v2/").await.expect(404);
}

#[tokio::test]
async fn only_advertised_versions_are_served() {
    let node = Node::start().await;
    for version in ADVERTISED.into_iter().chain(["v2"]) {
        node.client()
            .get(&format!("/{version}/images"))
            .await
            .expect(200);
    }
    for path in [
        "/v1/images",
        "/v3",
        "/v2.99/images",
        "/images",
        "/v2.20/images",
        "/v20/images",
    ] {
        let response = node.client().get(path).await.expect(300);
        assert!(response.json()["versions"].is_array(), "{path}");
    }
}

#[tokio::test]
async fn disabled_cache_api_hides_its_versions() {
    let node = Setup::new().set("cache.api", false).start().await;
    let document = node.client().get("/").await.expect(300).json();
    let versions = document["versions"].as_array().unwrap();
    let ids: Vec<&str> = versions
        .iter()
        .map(|row| row["id"].as_str().unwrap())
        .collect();
    let wanted: Vec<&str> = ADVERTISED
        .into_iter()
        .filter(|version| !CACHE.contains(version))
        .collect();
    assert_eq!(ids, wanted);
    assert_eq!(
        (&versions[0]["id"], &versions[0]["status"]),
        (&"v2.19".into(), &"CURRENT".into())
    );
    for version in CACHE {
        let path = format!("/{version}/images");
        node.client().get(&path).await.expect(300);
    }
}

#[tokio::test]
async fn accept_header_can_name_version() {
    let node = Node::start().await;
    let client = node
        .client()
        .with_header("accept", "application/vnd.openstack.images-v2.5");
    let response = client.get("/images").await.expect(200);
    assert!(response.json()["images"].is_array());
}

#[tokio::test]
async fn healthcheck_format_follows_accept_header() {
    let node = Node::start().await;
    let text = node
        .client()
        .with_header("accept", "text/plain")
        .get("/healthcheck")
        .await
        .expect(200);
    assert_eq!(text.text(), "OK");
    assert!(
        text.header("content-type")
            .unwrap()
            .starts_with("text/plain")
    );
    let json = node.client().get_json("/healthcheck").await;
    assert_eq!(
        json,
        serde_json::json!({"detailed": false, "reasons": ["OK"]})
    );
    let request = "HEAD /healthcheck HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    assert_eq!(exchange(&node.address(), request).await.0, 204);
}
