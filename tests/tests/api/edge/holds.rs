//! Tests the holds with which an edge finishes an image that is deleted, deactivated or made private.

mod lost;
mod own;
mod renewal;

use bytes::Bytes;
use glimpse_tests::{
    Client, Node, Persona, Setup, TestResponse, assert_contains, random_bytes, wait_until,
};
use serde_json::json;

use crate::{
    cluster::{node_local_stores::with_one_copy, start_each},
    edge::edge_setup,
    storage::moved_directories::with_fast_orphan_scan,
    workers::repair::with_fast_workers,
};

const MIB: usize = 1 << 20;

/// The size of a frame's header. Random data follows it uncompressed.
const FRAME_HEADER_BYTES: usize = 9;

/// Returns a node whose reaper removes whatever it may at once.
fn eager_reaper() -> Setup {
    Setup::trusted()
        .set("workers.reaper.interval", "50ms")
        .set("workers.reaper.sweep_interval", "100ms")
        .set("workers.reaper.orphan_grace", "1ms")
}

async fn create_public(admin: &Client, seed: u64) -> (String, Bytes) {
    let data = random_bytes(3 * MIB, seed);
    let attributes = json!({"visibility": "public"});
    (admin.create_active(attributes, data.clone()).await, data)
}

async fn request_hold(client: &Client, id: &str) -> TestResponse {
    let path = format!("/v2/images/{id}/glimpse/v1/hold");
    client.call("POST", &path).send().await
}

pub(crate) async fn acquire_hold(client: &Client, id: &str) -> String {
    let grant = request_hold(client, id).await.expect(200).json();
    grant["token"].as_str().unwrap().to_owned()
}

/// Requests a chunk with a hold's token and no other credentials.
pub(crate) async fn held_chunk(node: &Node, id: &str, token: &str, index: usize) -> TestResponse {
    let path = format!("/v2/images/{id}/glimpse/v1/hold/chunks?at={index}");
    let holder = node.client().with_header("glimpse-hold", token);
    holder.get(&path).await
}

/// Asks for a hold with a token that the caller has chosen. `query` is empty, or starts with a question mark.
async fn request_own_hold(client: &Client, id: &str, token: &str, query: &str) -> TestResponse {
    let path = format!("/v2/images/{id}/glimpse/v1/hold{query}");
    let request = client.call("POST", &path).header("glimpse-hold", token);
    request.send().await
}

/// Renews a hold with `PUT` or releases it with `DELETE`, and sends no credentials but its token.
async fn call_lease(node: &Node, method: &str, id: &str, token: &str) -> TestResponse {
    let path = format!("/v2/images/{id}/glimpse/v1/hold/lease");
    let holder = node.client().with_header("glimpse-hold", token);
    holder.call(method, &path).send().await
}

/// Returns the query with which a host names the data of an image from [`create_public`].
async fn data_query(client: &Client, id: &str) -> String {
    let path = format!("/v2/images/{id}/glimpse/v1/manifest");
    let manifest = client.get(&path).await.expect(200);
    let digest = manifest.header("etag").unwrap().trim_matches('"');
    format!("?manifest={digest}&size={}", 3 * MIB)
}

/// Waits until the reaper has looked at all earlier deletions, which it does in their order.
async fn wait_for_reaper(node: &Node) {
    let admin = node.client_of(&Persona::admin());
    let id = admin.create_active(json!({}), "data").await;
    admin.remove(&id).await.expect(204);
    // After a restore, the deletion itself has made a hold. Otherwise the command finds none.
    node.command(&["hold", "end", &id]).await;
    wait_for_removal(node, &id).await;
}

async fn wait_for_removal(node: &Node, id: &str) {
    wait_until("the data is removed", async || {
        !node.store_dir().join(id).exists()
    })
    .await;
}

async fn assert_held_chunk(node: &Node, id: &str, token: &str, data: &Bytes, index: usize) {
    let frame = held_chunk(node, id, token, index).await.expect(200);
    assert!(frame.body[FRAME_HEADER_BYTES..] == data[index * MIB..][..MIB]);
}

#[tokio::test]
async fn hold_token_reads_deactivated_private_or_deleted_image() {
    let mut node = eager_reaper().start().await;
    let admin = node.client_of(&Persona::admin());
    let host = node.client_of(&Persona::member("host"));
    let (id, data) = create_public(&admin, 1).await;
    let (without_hold, _) = create_public(&admin, 2).await;
    let token = acquire_hold(&host, &id).await;

    admin.post_action(&id, "deactivate").await.expect(204);
    host.download(&id).await.expect(403);
    request_hold(&host, &id).await.expect(403);
    assert_held_chunk(&node, &id, &token, &data, 0).await;

    let private = admin.replace(&id, "visibility", json!("private")).await;
    private.expect(200);
    request_hold(&host, &id).await.expect(404);
    assert_held_chunk(&node, &id, &token, &data, 1).await;

    // The reaper deletes data in queue order. Once the second image's data is gone, it has skipped the held image.
    admin.remove(&id).await.expect(204);
    admin.show(&id).await.expect(404);
    admin.remove(&without_hold).await.expect(204);
    node.wait_for_file_count(1).await;
    node.stop().await;
    node.restart().await;
    assert_held_chunk(&node, &id, &token, &data, 2).await;
    assert!(node.store_dir().join(&id).exists());
}

#[tokio::test]
async fn only_deleted_image_without_hold_is_confirmed_gone() {
    let node = Setup::trusted().start().await;
    let edge = edge_setup(&node.url()).start().await;
    let admin = node.client_of(&Persona::admin());
    let host = edge.client_of(&Persona::member("host"));
    let is_gone = async |id: &str| {
        let response = host.with_header("glimpse-gone", "?1").show(id).await;
        response.expect(404).header("glimpse-gone") == Some(id)
    };
    assert!(!is_gone("0a1b2c3d-0000-4000-8000-00000000000f").await);

    let id = admin.create_active(json!({}), random_bytes(4096, 1)).await;
    assert!(!is_gone(&id).await);
    let holder = node.client_of(&Persona::new("host", &["image-host"]));
    acquire_hold(&holder, &id).await;
    admin.remove(&id).await.expect(204);
    assert!(!is_gone(&id).await);

    // Another project cannot tell that the image is held.
    let stranger = edge.client_of(&Persona::member("stranger"));
    let response = stranger.with_header("glimpse-gone", "?1").show(&id).await;
    assert_eq!(response.header("glimpse-gone"), Some(id.as_str()));

    node.command_ok(&["hold", "end", &id]).await;
    assert!(is_gone(&id).await);
    assert_eq!(host.show(&id).await.header("glimpse-gone"), None);
}

#[tokio::test]
async fn hold_on_deleted_image_survives_restore() {
    let mut old = Node::start().await;
    let (id, data) = create_public(&old.client(), 1).await;
    let token = acquire_hold(&old.client(), &id).await;
    old.client().remove(&id).await.expect(204);
    let file = old.folder().join("backup");
    let file = file.to_str().unwrap();
    old.command_ok(&["backup", file]).await;
    old.stop().await;

    let mut node = with_fast_orphan_scan().prepare();
    std::fs::rename(old.store_dir(), node.store_dir()).unwrap();
    node.command_ok(&["restore", file]).await;
    node.restart().await;
    node.command_ok(&["doctor", "orphans"]).await;
    assert_held_chunk(&node, &id, &token, &data, 2).await;

    node.command_ok(&["hold", "end", &id]).await;
    held_chunk(&node, &id, &token, 2).await.expect(403);
}

#[tokio::test]
async fn hold_token_reads_soft_deleted_image() {
    let setup = eager_reaper().set("workers.reaper.keep_deleted", "1h");
    let node = setup.start().await;
    let admin = node.client_of(&Persona::admin());
    let (id, data) = create_public(&admin, 1).await;
    let token = acquire_hold(&admin, &id).await;
    admin.remove(&id).await.expect(204);
    assert_held_chunk(&node, &id, &token, &data, 2).await;
}

#[tokio::test]
async fn hold_token_is_scoped_to_its_image() {
    let node = Setup::trusted().start().await;
    let admin = node.client_of(&Persona::admin());
    let (id, _) = create_public(&admin, 1).await;
    let (same_data, _) = create_public(&admin, 1).await;
    let token = acquire_hold(&admin, &id).await;
    acquire_hold(&admin, &same_data).await;

    held_chunk(&node, &same_data, &token, 0).await.expect(403);
    held_chunk(&node, "no-id", &token, 0).await.expect(403);
    held_chunk(&node, &id, &token, 3).await.expect(400);
    for wrong in ["", &token[1..], &format!("{token}0")] {
        held_chunk(&node, &id, wrong, 0).await.expect(403);
    }
    let holder = node.client().with_header("glimpse-hold", &token);
    for rest in ["", "/file", "/glimpse/v1/chunks?at=0"] {
        let path = format!("/v2/images/{id}{rest}");
        holder.get(&path).await.expect(401);
    }
    request_hold(&holder, &id).await.expect(401);
}

#[tokio::test]
async fn whoever_may_download_an_image_can_hold_it() {
    let setup = Setup::trusted().set("auth.allow_anonymous", true);
    let node = setup.start().await;
    let [owner, member, stranger] =
        ["alpha", "beta", "gamma"].map(|project| node.client_of(&Persona::member(project)));
    let reader = node.client_of(&Persona::reader("alpha"));

    for (visibility, of_member, of_stranger) in [
        ("community", 200, 200),
        ("shared", 200, 404),
        ("private", 404, 404),
    ] {
        let attributes = json!({"visibility": visibility});
        let id = owner.create_active(attributes, "data").await;
        if visibility == "shared" {
            owner.share(&id, "beta").await.expect(200);
        }
        request_hold(&owner, &id).await.expect(200);
        request_hold(&member, &id).await.expect(of_member);
        request_hold(&stranger, &id).await.expect(of_stranger);
        request_hold(&reader, &id).await.expect(403);
        request_hold(&node.client(), &id).await.expect(403);
    }

    let queued = owner.create_queued(json!({})).await;
    request_hold(&owner, &queued).await.expect(409);
}

#[tokio::test]
async fn image_hold_token_is_stable_per_project() {
    let node = Setup::trusted().start().await;
    let (id, _) = create_public(&node.client_of(&Persona::admin()), 1).await;
    let first = acquire_hold(&node.client_of(&Persona::member("alpha")), &id).await;
    let second = request_hold(&node.client_of(&Persona::member("beta")), &id).await;
    let second = second.expect(200).json();
    assert_ne!(second["token"], first);
    assert_eq!(
        acquire_hold(&node.client_of(&Persona::member("alpha")), &id).await,
        first
    );
    assert!(second["expires_in"].as_u64().unwrap() > 95 * 3600);
}

#[tokio::test]
async fn operator_can_list_and_release_image_holds() {
    let node = eager_reaper().start().await;
    let admin = node.client_of(&Persona::admin());
    let (id, _) = create_public(&admin, 1).await;
    let token = acquire_hold(&node.client_of(&Persona::member("alpha")), &id).await;
    acquire_hold(&node.client_of(&Persona::member("beta")), &id).await;
    admin.remove(&id).await.expect(204);
    for (command, end) in [
        ("status", "; see".to_owned()),
        ("doctor", format!(": {id}")),
    ] {
        let output = node.command(&[command]).await;
        let warning = format!("3.00 MiB of deleted or deactivated images{end}");
        assert_contains(&output.stdout, &warning);
    }
    let listed = node.command(&["hold", "list", "-o", "json"]).await;
    let listed = listed.json();
    assert_eq!(listed[0]["image"], id);
    assert_eq!(listed[0]["size"], 3 * MIB);
    assert_eq!(listed[0]["projects"], json!(["alpha", "beta"]));
    assert!(node.command(&["hold", "list"]).await.stdout.contains(&id));

    assert_eq!(node.command(&["hold", "end", &id]).await.code, Some(0));
    held_chunk(&node, &id, &token, 0).await.expect(403);
    node.wait_for_file_count(0).await;
    assert_eq!(node.command(&["hold", "end", &id]).await.code, Some(1));
}

#[tokio::test]
async fn hold_expiry_frees_deleted_image_data() {
    let node = eager_reaper().set("api.hold_ttl", "2s").start().await;
    let admin = node.client_of(&Persona::admin());
    let (id, _) = create_public(&admin, 1).await;
    let token = acquire_hold(&admin, &id).await;
    admin.remove(&id).await.expect(204);
    node.wait_for_file_count(0).await;
    held_chunk(&node, &id, &token, 0).await.expect(403);
}

#[tokio::test]
async fn disabling_holds_frees_held_data() {
    let mut node = Setup::new().start().await;
    let (id, _) = create_public(&node.client(), 1).await;
    let token = acquire_hold(&node.client(), &id).await;
    node.client().remove(&id).await.expect(204);
    node.stop().await;
    node.configure("api.hold_ttl", "0s");
    node.restart().await;
    held_chunk(&node, &id, &token, 0).await.expect(404);
    node.wait_for_file_count(0).await;
    let (other, _) = create_public(&node.client(), 2).await;
    request_hold(&node.client(), &other).await.expect(404);
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_works_through_any_node_or_edge() {
    let nodes = start_each(3, || with_fast_workers(with_one_copy(Setup::new()))).await;
    let edge = edge_setup(&nodes[1].url()).start().await;
    let (id, data) = create_public(&nodes[0].client(), 1).await;
    let (without_hold, _) = create_public(&nodes[0].client(), 2).await;
    let token = acquire_hold(&edge.client(), &id).await;
    for id in [&id, &without_hold] {
        nodes[2].client().remove(id).await.expect(204);
    }
    nodes[0].wait_for_file_count(1).await;
    for (index, through) in [&nodes[2], &edge, &nodes[0]].into_iter().enumerate() {
        assert_held_chunk(through, &id, &token, &data, index).await;
    }
}

#[tokio::test]
async fn hold_serves_deleted_image_from_http_store() {
    let origin = glimpse_tests::Origin::start().await;
    let data = random_bytes(3 * MIB, 1);
    origin.put("image", &data);
    let mut node = crate::storage::http_store::start_with_long_timeout(Setup::new()).await;
    let client = node.client();
    let id = client.create_with_location(&origin.url("image")).await;
    client.download(&id).await.expect(200);
    wait_until("the image has a manifest", async || {
        request_hold(&client, &id).await.status == 200
    })
    .await;
    let grant = request_hold(&client, &id).await.expect(200);
    assert_eq!(grant.json()["is_external"], true);
    let token = grant.field("token");
    client.remove(&id).await.expect(204);
    node.stop().await;
    std::fs::remove_dir_all(node.data_dir().join("cache")).unwrap();
    node.restart().await;
    assert_held_chunk(&node, &id, &token, &data, 1).await;
}
