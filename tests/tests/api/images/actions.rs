//! Tests for image actions: deactivating, reactivating and restoring images.

use glimpse_tests::{Node, Persona, Setup, assert_contains};
use serde_json::json;

#[tokio::test]
async fn only_admins_download_deactivated_image() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let admin = node.client_of(&Persona::admin());
    let id = owner.create_active(json!({}), "data").await;
    owner.post_action(&id, "deactivate").await.expect(204);
    owner.post_action(&id, "deactivate").await.expect(204);
    assert_eq!(
        owner.show(&id).await.expect(200).field("status"),
        "deactivated"
    );
    owner.download(&id).await.expect(403);
    owner.range(&id, "bytes=0-1").await.expect(403);
    assert_eq!(admin.download(&id).await.expect(200).text(), "data");
    owner.post_action(&id, "reactivate").await.expect(204);
    owner.post_action(&id, "reactivate").await.expect(204);
    assert_eq!(owner.download(&id).await.expect(200).text(), "data");
    owner.post_action(&id, "deactivate").await.expect(204);
    owner.remove(&id).await.expect(204);
}

#[tokio::test]
async fn only_image_with_data_can_be_deactivated() {
    let node = Node::start().await;
    let id = node.client().create_queued(json!({})).await;
    node.client()
        .post_action(&id, "deactivate")
        .await
        .expect(403);
    node.client()
        .post_action(&id, "reactivate")
        .await
        .expect(403);
    node.client()
        .post_action("11111111-2222-3333-4444-555555555555", "deactivate")
        .await
        .expect(404);
    node.client().post_action(&id, "explode").await.expect(404);
}

#[tokio::test]
async fn deactivation_requires_modify_permission() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let other = node.client_of(&Persona::member("beta"));
    let public = owner
        .create_active(json!({"visibility": "community"}), "data")
        .await;
    let private = owner
        .create_active(json!({"visibility": "private"}), "data")
        .await;
    other.post_action(&public, "deactivate").await.expect(403);
    other.post_action(&private, "deactivate").await.expect(404);
    node.client_of(&Persona::reader("alpha"))
        .post_action(&public, "deactivate")
        .await
        .expect(403);
    assert_eq!(other.download(&public).await.expect(200).text(), "data");
}

#[tokio::test]
async fn deactivated_data_cannot_be_replaced() {
    let node = Node::start().await;
    let id = node.client().create_active(json!({}), "data").await;
    node.client()
        .post_action(&id, "deactivate")
        .await
        .expect(204);
    node.client().upload(&id, "other").await.expect(409);
    node.client()
        .post_action(&id, "reactivate")
        .await
        .expect(204);
    assert_eq!(node.client().download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
async fn admin_restores_retained_deleted_image() {
    let mut node = Setup::trusted()
        .set("workers.reaper.keep_deleted", "1h")
        .set("workers.reaper.sweep_interval", "100ms")
        .set("workers.reaper.orphan_grace", "1ms")
        .set("limits.user_storage_quota", "6B")
        .start()
        .await;
    let owner = node.client_of(&Persona::member("alpha"));
    let admin = node.client_of(&Persona::admin());
    let id = owner.create_active(json!({"tags": ["t"]}), "data").await;
    owner.post_action(&id, "restore").await.expect(404);
    admin.post_action(&id, "restore").await.expect(404);
    owner.remove(&id).await.expect(204);

    // The deleted image is invisible to everyone and does not count against the quota.
    for client in [&owner, &admin] {
        client.show(&id).await.expect(404);
        client.remove(&id).await.expect(404);
        client.download(&id).await.expect(404);
        client.replace(&id, "name", json!("x")).await.expect(404);
        assert!(client.list_all("status=pending_delete").await.is_empty());
    }
    admin.create(json!({"id": id})).await.expect(409);
    let second = owner.create_active(json!({}), "other").await;
    owner.remove(&second).await.expect(204);

    owner.get("/v2/deleted_images").await.expect(403);
    let listed = admin.get_json("/v2/deleted_images").await;
    assert_eq!(listed["images"][1]["id"], second);

    // Its data survives both a restart and the orphan scan.
    node.stop().await;
    node.restart().await;
    let orphan = node
        .client_of(&Persona::admin())
        .create_queued(json!({}))
        .await;
    std::fs::write(node.store_dir().join(orphan), "left behind").unwrap();
    node.wait_for_file_count(3).await;
    node.wait_for_file_count(2).await;
    node.client_of(&Persona::member("alpha"))
        .post_action(&id, "restore")
        .await
        .expect(404);
    node.client_of(&Persona::admin())
        .post_action(&id, "restore")
        .await
        .expect(204);
    let owner = node.client_of(&Persona::member("alpha"));
    let shown = owner.show(&id).await.expect(200);
    assert_eq!(shown.field("status"), "active");
    assert_eq!(shown.json()["tags"], json!(["t"]));
    assert_eq!(owner.download(&id).await.expect(200).text(), "data");
    node.wait_for_file_count(2).await;
}

#[tokio::test]
async fn nobody_destroys_a_deactivated_image_despite_retention() {
    let setup = Setup::trusted().set("workers.reaper.keep_deleted", "1h");
    let node = setup.start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let admin = node.client_of(&Persona::admin());
    let id = owner.create_active(json!({}), "data").await;
    admin.post_action(&id, "deactivate").await.expect(204);

    for client in [&owner, &admin] {
        let refusal = client.remove(&id).await.expect(400);
        assert_contains(&refusal.text(), "Reactivate the image first");
    }

    assert_eq!(admin.download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
async fn deleted_data_is_removed_after_retention() {
    let node = Setup::new()
        .set("workers.reaper.keep_deleted", "1s")
        .start()
        .await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    client.remove(&id).await.expect(204);
    node.wait_for_file_count(0).await;
    client.post_action(&id, "restore").await.expect(404);
    client.create(json!({"id": id})).await.expect(409);
}
