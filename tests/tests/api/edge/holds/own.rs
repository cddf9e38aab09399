//! Tests how holds are renewed and released, and what they cost their holder.

use glimpse_tests::{Persona, Setup, wait_until};
use serde_json::json;

use super::{
    acquire_hold, assert_held_chunk, call_lease, create_public, data_query, eager_reaper,
    held_chunk, request_own_hold, wait_for_reaper, wait_for_removal,
};

#[tokio::test]
async fn data_stays_until_the_last_host_releases_its_hold() {
    let node = eager_reaper().start().await;
    let admin = node.client_of(&Persona::admin());
    let hosts = node.client_of(&Persona::member("hosts"));
    let (id, data) = create_public(&admin, 1).await;
    let query = data_query(&hosts, &id).await;
    let [first, second] = ["a", "b"].map(|digit| digit.repeat(64));
    // A repeated request makes no further hold.
    for token in [&first, &second, &second] {
        let grant = request_own_hold(&hosts, &id, token, &query)
            .await
            .expect(200);
        assert_eq!(grant.field("token"), *token);
        assert_eq!(grant.json()["is_external"], false);
    }
    admin.remove(&id).await.expect(204);

    for _ in 0..2 {
        call_lease(&node, "DELETE", &id, &first).await.expect(204);
    }
    held_chunk(&node, &id, &first, 0).await.expect(403);
    call_lease(&node, "PUT", &id, &first).await.expect(403);
    wait_for_reaper(&node).await;
    assert!(node.store_dir().join(&id).exists());
    assert_held_chunk(&node, &id, &second, &data, 1).await;

    call_lease(&node, "DELETE", &id, &second).await.expect(204);
    wait_for_removal(&node, &id).await;
}

#[tokio::test]
async fn shared_hold_is_separate_and_cannot_be_released() {
    let node = Setup::trusted().start().await;
    let admin = node.client_of(&Persona::admin());
    let (id, data) = create_public(&admin, 1).await;
    let own = "a".repeat(64);
    request_own_hold(&admin, &id, &own, "").await.expect(200);
    let shared = acquire_hold(&admin, &id).await;
    assert_ne!(shared, own);

    // Naming the shared token does not make the hold the caller's own.
    request_own_hold(&admin, &id, &shared, "").await.expect(200);
    admin.remove(&id).await.expect(204);
    call_lease(&node, "DELETE", &id, &shared).await.expect(204);
    assert_held_chunk(&node, &id, &shared, &data, 0).await;
}

#[tokio::test]
async fn reads_and_renewals_keep_a_hosts_hold_on_a_deleted_image() {
    let node = eager_reaper().set("api.hold_ttl", "5s").start().await;
    let admin = node.client_of(&Persona::admin());
    let (read, read_data) = create_public(&admin, 1).await;
    let (renewed, renewed_data) = create_public(&admin, 2).await;
    let (silent, _) = create_public(&admin, 3).await;
    let token = "a".repeat(64);
    let host = node.client_of(&Persona::new("hosts", &["image-host"]));
    for id in [&read, &renewed, &silent] {
        request_own_hold(&host, id, &token, "").await.expect(200);
        admin.remove(id).await.expect(204);
    }

    // This hold was taken last, so the others would have expired before it.
    wait_until("the unused hold expires", async || {
        held_chunk(&node, &read, &token, 0).await.expect(200);
        let grant = call_lease(&node, "PUT", &renewed, &token).await.expect(200);
        assert_eq!(grant.field("token"), token);
        !node.store_dir().join(&silent).exists()
    })
    .await;
    call_lease(&node, "PUT", &silent, &token).await.expect(403);
    assert_held_chunk(&node, &read, &token, &read_data, 2).await;
    assert_held_chunk(&node, &renewed, &token, &renewed_data, 2).await;
}

#[tokio::test]
async fn invalid_requests_for_a_hold_are_refused() {
    let node = Setup::trusted().start().await;
    let admin = node.client_of(&Persona::admin());
    let (id, _) = create_public(&admin, 1).await;
    let (other, _) = create_public(&admin, 2).await;
    let token = "a".repeat(64);

    for wrong in ["short".to_owned(), "z".repeat(64), "a".repeat(65)] {
        request_own_hold(&admin, &id, &wrong, "").await.expect(400);
    }
    for wrong in [
        "?size=1",
        "?manifest=00&size=1",
        &format!("?manifest={token}"),
    ] {
        request_own_hold(&admin, &id, &token, wrong)
            .await
            .expect(400);
    }
    let other_data = data_query(&admin, &other).await;
    request_own_hold(&admin, &id, &token, &other_data)
        .await
        .expect(409);
    call_lease(&node, "PUT", &id, &token).await.expect(403);
}

#[tokio::test]
async fn held_data_of_a_deleted_image_counts_against_the_holder() {
    let node = eager_reaper()
        .set("limits.user_storage_quota", "6B")
        .start()
        .await;
    let [owner, holder] =
        ["owner", "holder"].map(|project| node.client_of(&Persona::member(project)));
    let id = owner
        .create_active(json!({"visibility": "community"}), "data")
        .await;
    let tokens = ["a", "b"].map(|digit| digit.repeat(64));
    for token in &tokens {
        request_own_hold(&holder, &id, token, "").await.expect(200);
    }
    let assert_upload = async |data: &'static str, status: u16| {
        let image = holder.create_queued(json!({})).await;
        holder.upload(&image, data).await.expect(status);
        holder.remove(&image).await.expect(204);
        wait_for_removal(&node, &image).await;
    };
    assert_upload("123456", 204).await;

    // Two holds on one image count once, and the owner is not charged for them.
    owner.remove(&id).await.expect(204);
    assert_upload("123", 413).await;
    assert_upload("12", 204).await;
    owner.create_active(json!({}), "123456").await;

    for token in &tokens {
        call_lease(&node, "DELETE", &id, token).await.expect(204);
    }
    assert_upload("123456", 204).await;
}
