//! Tests what happens to a download through an edge when its token expires or its access is withdrawn on the way.

use bytes::Bytes;
use glimpse_tests::{Client, Node, Persona, Setup, random_bytes, wait_until};
use serde_json::json;

use super::{MIB, UpstreamNode, chunks_fetched, edge_setup, owner_client};
use crate::auth::keystone::{MockKeystone, client_with_new_token, token_body};

/// An image size that exceeds what the socket buffers and the read-ahead of `small_edge` can hold.
pub(super) const LARGE: usize = 40 * MIB;

const CONTINUATION: &str = "glimpse-continuation";

/// Returns the configuration for an edge that reads only one chunk ahead of a client.
pub(super) fn small_edge(upstream: &Node) -> Setup {
    edge_setup(&upstream.url()).set("cache.size", "8MiB")
}

/// Starts a download and leaves its body unread, which stalls it.
pub(super) async fn start_download(client: &Client, id: &str) -> reqwest::Response {
    let path = format!("/v2/images/{id}/file");
    let download = client.call("GET", &path).open().await;
    assert_eq!(download.status(), 200);
    download
}

/// An upstream with one large image. It asks its Keystone about every request.
struct KeystoneUpstream {
    keystone: MockKeystone,
    node: Node,
    id: String,
    data: Bytes,
}

impl KeystoneUpstream {
    async fn start(has_chunk_api: bool) -> Self {
        let keystone = MockKeystone::start().await;
        let data = random_bytes(LARGE, 1);
        keystone.respond_with("200 OK", &token_body(json!({})).to_string());
        let setup = keystone.setup().set("api.chunks", has_chunk_api);
        let node = setup
            .set("auth.keystone.token_cache_time", "0s")
            .start()
            .await;
        let client = client_with_new_token(&node);
        let id = client.create_active(json!({}), data.clone()).await;
        Self {
            keystone,
            node,
            id,
            data,
        }
    }

    fn expire_tokens(&self) {
        self.keystone.respond_with("404 Not Found", "{}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn running_download_outlives_its_token() {
    let upstream = KeystoneUpstream::start(true).await;
    let edge = small_edge(&upstream.node).start().await;
    let client = client_with_new_token(&edge);
    let download = start_download(&client, &upstream.id).await;
    upstream.expire_tokens();
    assert!(chunks_fetched(&edge).await < LARGE / MIB);
    // The edge still has this token's authorization in its cache.
    client.download(&upstream.id).await.expect(401);
    assert!(download.bytes().await.unwrap() == upstream.data);
}

#[tokio::test(flavor = "multi_thread")]
async fn download_through_two_edges_survives_token_expiry() {
    let upstream = KeystoneUpstream::start(true).await;
    let region = small_edge(&upstream.node).start().await;
    let host = small_edge(&region).start().await;
    let download = start_download(&client_with_new_token(&host), &upstream.id).await;
    upstream.expire_tokens();
    assert!(chunks_fetched(&region).await < LARGE / MIB);
    assert!(download.bytes().await.unwrap() == upstream.data);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_expiry_aborts_download_without_chunk_api() {
    let upstream = KeystoneUpstream::start(false).await;
    let edge = small_edge(&upstream.node).start().await;
    let mut download = start_download(&client_with_new_token(&edge), &upstream.id).await;
    upstream.expire_tokens();
    let mut received = Vec::new();
    while let Ok(piece) = download.chunk().await {
        received.extend_from_slice(&piece.expect("an aborted transfer"));
    }
    let valid = token_body(json!({})).to_string();
    upstream.keystone.respond_with("200 OK", &valid);
    let client = client_with_new_token(&edge);
    let rest = format!("bytes={}-", received.len());
    received.extend_from_slice(&client.range(&upstream.id, &rest).await.expect(206).body);
    assert!(received == upstream.data);
}

#[tokio::test]
async fn withdrawing_access_ends_running_download() {
    let upstream = UpstreamNode::start().await;
    let edge = small_edge(&upstream.node).start().await;
    let member = edge.client_of(&Persona::member("member"));
    let admin = upstream.admin();
    for (seed, how) in (0..).zip(["deactivate", "delete", "unshare"]) {
        let (id, _) = upstream.upload_image(LARGE, seed).await;
        admin.share(&id, "member").await.expect(200);
        let download = start_download(&member, &id).await;
        let membership = format!("/v2/images/{id}/members/member");
        let withdrawn = match how {
            "deactivate" => admin.post_action(&id, how).await,
            "delete" => admin.remove(&id).await,
            _ => admin.delete(&membership).await,
        };
        withdrawn.expect(204);
        assert!(download.bytes().await.is_err(), "{how}");
    }
}

async fn continuation_token(client: &Client, id: &str) -> Option<String> {
    let response = client.with_header(CONTINUATION, "?1").download(id).await;
    response.expect(200).header(CONTINUATION).map(str::to_owned)
}

fn first_chunk(id: &str) -> String {
    format!("/v2/images/{id}/glimpse/v1/chunks?at=0")
}

#[tokio::test]
async fn continuation_token_only_reads_chunks_of_its_image() {
    let node = Setup::trusted().start().await;
    let client = owner_client(&node).with_header("x-auth-token", "mine");
    let id = client.create_active(json!({}), "data").await;
    let other = client.create_active(json!({}), "data").await;
    let valid = continuation_token(&client, &id).await.unwrap();
    let holder = |auth_token: &str, continuation: &str| {
        let client = node.client().with_header("x-auth-token", auth_token);
        client.with_header(CONTINUATION, continuation)
    };
    holder("mine", &valid)
        .get(&first_chunk(&id))
        .await
        .expect(200);
    for path in [
        first_chunk(&other),
        format!("/v2/images/{id}"),
        format!("/v2/images/{id}/file"),
        format!("/v2/images/{id}/glimpse/v1/manifest"),
    ] {
        holder("mine", &valid).get(&path).await.expect(401);
    }
    // The claims are hex-encoded JSON. This changes the project from `owner` to `other`.
    let altered = valid.replace("6f776e6572", "6f74686572");
    for refused in [
        holder("another", &valid),
        holder("mine", &altered),
        holder("mine", "."),
        holder("mine", "?1"),
    ] {
        refused.get(&first_chunk(&id)).await.expect(401);
    }
}

#[tokio::test]
async fn only_download_progress_renews_continuation_token() {
    let node = Setup::trusted().start().await;
    let id = owner_client(&node)
        .create_active(json!({}), random_bytes(3 * MIB, 1))
        .await;
    let mut current = continuation_token(&owner_client(&node), &id).await.unwrap();
    for (index, renews) in [(1, true), (1, false), (0, false), (2, true), (2, false)] {
        let holder = node.client().with_header(CONTINUATION, &current);
        let path = format!("/v2/images/{id}/glimpse/v1/chunks?at={index}");
        let response = holder.get(&path).await.expect(200);
        let renewed = response.header(CONTINUATION).map(str::to_owned);
        assert_eq!(renewed.is_some(), renews, "chunk {index}");
        current = renewed.unwrap_or(current);
    }
}

#[tokio::test]
async fn continuation_token_needs_access_rule_for_chunks() {
    let keystone = MockKeystone::start().await;
    keystone.respond_with("200 OK", &token_body(json!({})).to_string());
    let node = keystone.setup().start().await;
    let id = client_with_new_token(&node)
        .create_active(json!({}), "data")
        .await;
    for (path, is_issued) in [("/v2/images/*/file", false), ("/v2/images/**", true)] {
        let rules = json!([{"service": "image", "method": "GET", "path": path}]);
        let restricted = token_body(json!({"application_credential": {"access_rules": rules}}));
        keystone.respond_with("200 OK", &restricted.to_string());
        let issued = continuation_token(&client_with_new_token(&node), &id).await;
        assert_eq!(issued.is_some(), is_issued, "{path}");
    }
}

#[tokio::test]
async fn continuation_tokens_respect_configured_ttl() {
    let with_ttl = |ttl: &str| Setup::trusted().set("api.continuation_ttl", ttl).start();
    let (short, disabled) = tokio::join!(with_ttl("1s"), with_ttl("0s"));
    let id = owner_client(&disabled)
        .create_active(json!({}), "data")
        .await;
    assert_eq!(
        continuation_token(&owner_client(&disabled), &id).await,
        None
    );
    let id = owner_client(&short).create_active(json!({}), "data").await;
    let issued = continuation_token(&owner_client(&short), &id)
        .await
        .unwrap();
    let holder = short.client().with_header(CONTINUATION, &issued);
    wait_until("the continuation token expires", async || {
        holder.get(&first_chunk(&id)).await.status == 401
    })
    .await;
}
