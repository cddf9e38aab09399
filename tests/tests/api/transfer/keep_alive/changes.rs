//! Tests that a change affects the very next request of an open connection.

use std::fs;

use glimpse_tests::{Node, Persona, Setup, wait_until};
use serde_json::json;

use super::reader::{Reader, any_image, identity_headers, warm_image};
use crate::{
    auth::keystone::{MockKeystone, token_body},
    cluster,
};

/// Changes an image through `writer` in every way that affects a member who reads it from `node`.
async fn assert_changes_take_effect(writer: &Node, node: &Node) {
    let owner = Persona::member("owner");
    let member = Persona::member("guest");
    let (id, _) = warm_image(writer, &owner, json!({"visibility": "shared", "a": "1"})).await;
    let client = writer.client_of(&owner);
    let admin = writer.client_of(&Persona::admin());
    client.share(&id, "guest").await.expect(200);
    let mut data = Reader::for_download(node, &id, &identity_headers(&member)).await;
    let mut record = Reader::for_show(node, &id, &identity_headers(&member)).await;
    for change in [
        "unrelated",
        "property",
        "deactivate",
        "private",
        "member",
        "delete",
    ] {
        data.get_ok().await;
        record.get_ok().await;
        match change {
            "unrelated" => {
                client.create_queued(json!({})).await;
                data.get_ok().await;
                record.get_ok().await;
            }
            "property" => {
                client.replace(&id, "a", json!("2")).await.expect(200);
                assert_eq!(record.get().await.json()["a"], "2");
            }
            "deactivate" => {
                admin.post_action(&id, "deactivate").await.expect(204);
                assert_eq!(data.get().await.status, 403);
                assert_eq!(record.get().await.json()["status"], "deactivated");
                admin.post_action(&id, "reactivate").await.expect(204);
            }
            "private" => {
                client
                    .replace(&id, "visibility", json!("private"))
                    .await
                    .expect(200);
                assert_eq!(
                    (data.get().await.status, record.get().await.status),
                    (404, 404)
                );
                client
                    .replace(&id, "visibility", json!("shared"))
                    .await
                    .expect(200);
            }
            "member" => {
                client
                    .delete(&format!("/v2/images/{id}/members/guest"))
                    .await
                    .expect(204);
                assert_eq!(
                    (data.get().await.status, record.get().await.status),
                    (404, 404)
                );
                client.share(&id, "guest").await.expect(200);
            }
            _ => {
                client.remove(&id).await.expect(204);
                assert_eq!(
                    (data.get().await.status, record.get().await.status),
                    (404, 404)
                );
            }
        }
    }
}

#[tokio::test]
async fn image_change_affects_next_request() {
    let node = Setup::trusted().start().await;
    assert_changes_take_effect(&node, &node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn change_on_another_node_affects_next_request() {
    let shared = tempfile::tempdir().unwrap();
    let setup = || cluster::setup(shared.path()).set("auth.mode", "trusted-headers");
    let nodes = cluster::start_each(3, setup).await;
    let leader = cluster::wait_for_leader(&nodes).await;
    assert_changes_take_effect(&nodes[leader], &nodes[(leader + 1) % 3]).await;
}

#[tokio::test]
async fn new_caller_on_connection_is_authorized_again() {
    let node = Setup::trusted().start().await;
    let owner = Persona::member("one");
    let (id, _) = warm_image(&node, &owner, json!({"visibility": "private"})).await;
    let mut reader = Reader::for_download(&node, &id, "").await;
    for (headers, status) in [
        (identity_headers(&Persona::member("two")), 404),
        (String::new(), 401),
        (identity_headers(&owner) + "If-None-Match: *\r\n", 304),
    ] {
        reader.headers = identity_headers(&owner);
        reader.get_ok().await;
        reader.headers = headers;
        assert_eq!(reader.get().await.status, status);
    }
}

#[tokio::test]
async fn reload_affects_next_request() {
    let setup = Setup::trusted();
    let policy = setup.folder().join("policy.yaml");
    fs::write(&policy, "download_image: \"@\"\n").unwrap();
    let mut node = setup
        .set("auth.policy_file", policy.to_str().unwrap())
        .start()
        .await;
    let owner = Persona::member("p");
    let (id, _) = warm_image(&node, &owner, json!({})).await;
    let mut record = Reader::for_show(&node, &id, &identity_headers(&owner)).await;
    assert!(record.get_ok().await.json()["direct_url"].is_null());
    node.configure("api.show_image_direct_url", true);
    node.write_config_file();
    assert_eq!(node.command(&["reload"]).await.code, Some(0));
    assert!(record.get().await.json()["direct_url"].is_string());

    let mut data = Reader::for_download(&node, &id, &identity_headers(&owner)).await;
    data.get_ok().await;
    fs::write(&policy, "download_image: \"!\"\n").unwrap();
    assert_eq!(node.command(&["reload"]).await.code, Some(0));
    assert_eq!(data.get().await.status, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_token_fails_after_cache_expiry() {
    let keystone = MockKeystone::start().await;
    keystone.respond_with("200 OK", &token_body(json!({})).to_string());
    let node = keystone
        .setup()
        .set("auth.keystone.token_cache_time", "1s")
        .start()
        .await;
    let client = node.client().with_header("x-auth-token", "one");
    let id = client.create_queued(json!({})).await;
    let mut reader = Reader::for_show(&node, &id, "X-Auth-Token: one\r\n").await;
    reader.get_ok().await;
    keystone.respond_with("404 Not Found", "");
    wait_until("another connection is refused", async || {
        client.show(&id).await.status == 401
    })
    .await;
    assert_eq!(reader.get().await.status, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_token_is_rejected_while_cached() {
    let keystone = MockKeystone::start().await;
    keystone.respond_with("200 OK", &token_body(json!({})).to_string());
    let setup = keystone.setup().set("limits.header_timeout", "10m");
    let node = setup.start().await;
    let client = node.client().with_header("x-auth-token", "lasting");
    let id = client.create_queued(json!({})).await;
    let expires_at = jiff::Timestamp::now() + jiff::SignedDuration::from_secs(4);
    let expiring = token_body(json!({"expires_at": format!("{expires_at:.6}")}));
    keystone.respond_with("200 OK", &expiring.to_string());
    let mut reader = Reader::for_show(&node, &id, "X-Auth-Token: expiring\r\n").await;
    reader.get_ok().await;
    wait_until("the token has expired", async || {
        jiff::Timestamp::now() > expires_at
    })
    .await;
    assert_eq!(reader.get().await.status, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn another_token_on_same_connection_is_validated() {
    let keystone = MockKeystone::start().await;
    keystone.respond_with("200 OK", &token_body(json!({})).to_string());
    let node = keystone.setup().start().await;
    let client = node.client().with_header("x-auth-token", "one");
    let id = client.create_queued(json!({})).await;
    let mut reader = Reader::for_show(&node, &id, "X-Auth-Token: one\r\n").await;
    reader.get_ok().await;
    let hits = node.metric("auth_cache_hits_total").await;
    reader.get_ok().await;
    assert_eq!(node.metric("auth_cache_hits_total").await, hits + 1.0);
    keystone.respond_with("404 Not Found", "");
    reader.headers = "X-Auth-Token: ONE\r\n".to_owned();
    assert_eq!(reader.get().await.status, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_quorum_refuses_next_request() {
    let (_shared, mut nodes) = cluster::start(3).await;
    let (id, _) = any_image(&nodes[0]).await;
    let mut reader = Reader::for_download(&nodes[0], &id, "").await;
    reader.get_ok().await;
    nodes[1].kill();
    nodes[2].kill();
    assert_eq!(reader.get().await.status, 503);
}
