//! Tests how a host takes its hold again after a restore from a backup that lacks it.

use bytes::Bytes;
use glimpse_tests::{Client, Node, Persona, Setup, TestResponse, random_bytes, wait_until};
use serde_json::json;

use super::{
    MIB, assert_held_chunk, call_lease, create_public, data_query, eager_reaper, held_chunk,
    request_own_hold, wait_for_reaper, wait_for_removal,
};

const TOKEN: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

fn admin(node: &Node) -> Client {
    node.client_of(&Persona::admin())
}

/// A host's hold on an image, and what the host needs to take it again.
struct Held {
    id: String,
    data: Bytes,
    query: String,
}

impl Held {
    async fn take(node: &Node, (id, data): (String, Bytes)) -> Self {
        let query = data_query(&admin(node), &id).await;
        let held = Self { id, data, query };
        held.request(node, &held.query).await.expect(200);
        held
    }

    async fn request(&self, node: &Node, query: &str) -> TestResponse {
        let host = node.client_of(&Persona::member("hosts"));
        request_own_hold(&host, &self.id, TOKEN, query).await
    }

    async fn take_again(&self, node: &Node) {
        call_lease(node, "PUT", &self.id, TOKEN).await.expect(403);
        self.request(node, &self.query).await.expect(200);
        self.assert_readable(node, 0).await;
    }

    async fn assert_readable(&self, node: &Node, index: usize) {
        assert!(node.store_dir().join(&self.id).exists());
        assert_held_chunk(node, &self.id, TOKEN, &self.data, index).await;
    }
}

async fn back_up(node: &Node) -> String {
    let file = node.folder().join("backup").to_str().unwrap().to_owned();
    node.command_ok(&["backup", &file]).await;
    file
}

/// Returns a new node that has the store of `old`, and awaits the confirmation of its restore.
async fn restore(old: &mut Node, file: &str) -> Node {
    old.stop().await;
    let setup = eager_reaper().set("workers.reaper.max_orphan_percent", 100);
    let mut node = setup.prepare();
    std::fs::rename(old.store_dir(), node.store_dir()).unwrap();
    node.command_ok(&["restore", file]).await;
    node.restart().await;
    node
}

async fn confirm(node: &Node) {
    node.command_ok(&["restore", "--confirm"]).await;
}

#[tokio::test]
async fn lost_hold_is_taken_again_before_the_confirmation() {
    let mut old = Setup::trusted().start().await;
    let image = create_public(&admin(&old), 1).await;
    let file = back_up(&old).await;
    let held = Held::take(&old, image).await;
    let node = restore(&mut old, &file).await;

    // The registry cannot say who may read the image now, so only the digest counts.
    held.request(&node, "").await.expect(503);
    held.take_again(&node).await;

    confirm(&node).await;
    admin(&node).remove(&held.id).await.expect(204);
    wait_for_reaper(&node).await;
    held.assert_readable(&node, 2).await;
}

#[tokio::test]
async fn deletion_after_a_restore_keeps_the_data_for_a_silent_host() {
    let mut old = Setup::trusted().start().await;
    let image = create_public(&admin(&old), 1).await;
    let file = back_up(&old).await;
    let held = Held::take(&old, image).await;
    let node = restore(&mut old, &file).await;
    confirm(&node).await;

    let (ended, _) = create_public(&admin(&node), 2).await;
    let ended_query = data_query(&admin(&node), &ended).await;
    for id in [&held.id, &ended] {
        admin(&node).remove(id).await.expect(204);
    }
    // What an operator has ended stays ended.
    node.command_ok(&["hold", "end", &ended]).await;
    let again = request_own_hold(&admin(&node), &ended, TOKEN, &ended_query).await;
    again.expect(404);
    wait_for_removal(&node, &ended).await;

    held.request(&node, "").await.expect(404);
    held.request(&node, &ended_query).await.expect(404);
    held.take_again(&node).await;
}

#[tokio::test]
async fn restore_that_is_confirmed_at_once_also_keeps_deleted_data() {
    let mut old = Setup::trusted().start().await;
    let image = create_public(&admin(&old), 1).await;
    let file = back_up(&old).await;
    let held = Held::take(&old, image).await;
    old.stop().await;

    let mut node = eager_reaper().prepare();
    std::fs::rename(old.store_dir(), node.store_dir()).unwrap();
    node.command_ok(&["restore", &file, "--confirm"]).await;
    node.restart().await;
    admin(&node).remove(&held.id).await.expect(204);
    held.take_again(&node).await;
}

#[tokio::test]
async fn restored_image_whose_data_is_gone_cannot_be_held() {
    let mut old = Setup::trusted().start().await;
    let (id, _) = create_public(&admin(&old), 1).await;
    let query = data_query(&admin(&old), &id).await;
    let file = back_up(&old).await;
    admin(&old).remove(&id).await.expect(204);
    wait_for_removal(&old, &id).await;

    let node = restore(&mut old, &file).await;
    confirm(&node).await;
    let response = request_own_hold(&admin(&node), &id, TOKEN, &query).await;
    response.expect(404);
}

#[tokio::test]
async fn hold_is_taken_again_on_data_that_the_backup_lacks() {
    let mut old = Setup::trusted().start().await;
    let public = json!({"visibility": "public"});
    let queued = admin(&old).create_queued(public).await;
    let file = back_up(&old).await;

    let data = random_bytes(3 * MIB, 1);
    admin(&old).upload(&queued, data.clone()).await.expect(204);
    let uploaded = Held::take(&old, (queued, data)).await;
    let created = Held::take(&old, create_public(&admin(&old), 2).await).await;
    let node = restore(&mut old, &file).await;
    for held in [&uploaded, &created] {
        held.take_again(&node).await;
    }

    confirm(&node).await;
    wait_for_reaper(&node).await;
    for held in [&uploaded, &created] {
        held.assert_readable(&node, 1).await;
    }
    admin(&node).remove(&uploaded.id).await.expect(204);
    uploaded.assert_readable(&node, 2).await;
}

#[tokio::test]
async fn wrong_digest_gives_no_access_after_a_restore() {
    let mut old = Setup::trusted().start().await;
    let known = create_public(&admin(&old), 1).await;
    let file = back_up(&old).await;
    let known = Held::take(&old, known).await;
    let unknown = Held::take(&old, create_public(&admin(&old), 2).await).await;
    let node = restore(&mut old, &file).await;
    confirm(&node).await;
    let private = admin(&node)
        .replace(&known.id, "visibility", json!("private"))
        .await;
    private.expect(200);

    let wrong = format!("?manifest={}&size={}", "1".repeat(64), 3 * MIB);
    known.request(&node, &wrong).await.expect(404);
    held_chunk(&node, &known.id, TOKEN, 0).await.expect(403);
    known.take_again(&node).await;

    // Without a record, the digest can only be compared with the data itself.
    unknown.request(&node, &wrong).await;
    assert_ne!(held_chunk(&node, &unknown.id, TOKEN, 0).await.status, 200);
}

#[tokio::test]
async fn right_digest_gives_no_access_without_a_recent_loss() {
    let mut old = Setup::trusted().start().await;
    let held = Held::take(&old, create_public(&admin(&old), 1).await).await;
    call_lease(&old, "DELETE", &held.id, TOKEN)
        .await
        .expect(204);
    let private = admin(&old)
        .replace(&held.id, "visibility", json!("private"))
        .await;
    private.expect(200);
    held.request(&old, &held.query).await.expect(404);

    let file = back_up(&old).await;
    let mut node = restore(&mut old, &file).await;
    confirm(&node).await;
    node.stop().await;
    node.configure("api.hold_ttl", "1s");
    node.restart().await;
    wait_until("the loss is too long ago", async || {
        held.request(&node, &held.query).await.status == 404
    })
    .await;
}
