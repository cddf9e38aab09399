//! Tests for `DELETE /v2/images/{id}` and the removal of the image's data.

use glimpse_tests::{Node, Persona, Setup, eventually, random_bytes, wait_until};
use serde_json::json;

#[tokio::test]
async fn deleted_image_disappears_immediately() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_active(json!({"tags": ["t"]}), "data").await;
    client.remove(&id).await.expect(204);
    client.show(&id).await.expect(404);
    client.download(&id).await.expect(404);
    client.remove(&id).await.expect(404);
    client.tag(&id, "x").await.expect(404);
    client.replace(&id, "name", json!("x")).await.expect(404);
    client.upload(&id, "data").await.expect(404);
    client
        .get(&format!("/v2/images/{id}/members"))
        .await
        .expect(404);
    assert!(client.list_all("").await.is_empty());
}

#[tokio::test]
async fn deleted_image_data_is_removed_from_store() {
    let node = Node::start().await;
    let client = node.client();
    let kept = client.create_active(json!({}), random_bytes(5000, 1)).await;
    let id = client.create_active(json!({}), random_bytes(5000, 2)).await;
    assert_eq!(node.stored_files().len(), 2);
    client.remove(&id).await.expect(204);
    node.wait_for_file_count(1).await;
    assert_eq!(
        client.download(&kept).await.expect(200).body,
        random_bytes(5000, 1)
    );
}

#[tokio::test]
async fn data_queued_for_deletion_is_removed_after_restart() {
    let mut node = Node::start().await;
    let client = node.client();
    let mut ids = Vec::new();
    for seed in 0..20 {
        ids.push(
            client
                .create_active(json!({}), random_bytes(1000, seed))
                .await,
        );
    }
    for id in &ids {
        client.remove(id).await.expect(204);
    }
    node.kill();
    node.restart().await;
    node.wait_for_file_count(0).await;
}

#[tokio::test]
async fn missing_file_does_not_block_delete() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_active(json!({}), "one").await;
    for file in node.stored_files() {
        std::fs::remove_file(file).unwrap();
    }
    client.remove(&id).await.expect(204);
    let other = client.create_active(json!({}), "two").await;
    client.remove(&other).await.expect(204);
    node.wait_for_file_count(0).await;
}

#[tokio::test]
async fn protected_image_cannot_be_deleted() {
    let node = Node::start().await;
    let client = node.client();
    let id = client
        .create_active(json!({"protected": true}), "data")
        .await;
    client.remove(&id).await.expect(403);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    client
        .replace(&id, "protected", json!(false))
        .await
        .expect(200);
    client.remove(&id).await.expect(204);
}

#[tokio::test]
async fn only_owner_or_admin_deletes() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let other = node.client_of(&Persona::member("beta"));
    let admin = node.client_of(&Persona::admin());
    let private = owner.create_queued(json!({"visibility": "private"})).await;
    let community = owner
        .create_queued(json!({"visibility": "community"}))
        .await;
    other.remove(&private).await.expect(404);
    other.remove(&community).await.expect(403);
    node.client_of(&Persona::reader("alpha"))
        .remove(&private)
        .await
        .expect(403);
    owner.remove(&private).await.expect(204);
    admin.remove(&community).await.expect(204);
    admin.show(&private).await.expect(404);
}

#[tokio::test]
async fn delete_aborts_running_upload() {
    // The timeouts are so long that only the delete can end the upload during this test.
    let node = Setup::new()
        .set("limits.upload_idle_timeout", "1h")
        .set("limits.upload_lease", "1h")
        .set("limits.concurrent_uploads", 1)
        .set("limits.user_storage_quota", "4MiB")
        .start()
        .await;
    let client = node.client();
    for chunked in [false, true] {
        let id = client.create_queued(json!({})).await;
        let length = if chunked {
            "transfer-encoding: chunked"
        } else {
            "content-length: 3145728"
        };
        let mut upload = node
            .send_raw(format!(
                "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\n\
                 content-type: application/octet-stream\r\n{length}\r\n\r\n"
            ))
            .await;
        if chunked {
            upload.send("100000\r\n").await;
        }
        upload.send(random_bytes(1 << 20, 1)).await;
        // Wait until the node has read everything. Unread data would cause a TCP reset when the node closes the
        // connection.
        eventually("the megabyte in the store", async || {
            let files = node.stored_files();
            let length = std::fs::metadata(files.first()?).ok()?.len();
            (length == 1 << 20).then_some(())
        })
        .await;
        client.remove(&id).await.expect(204);
        client.show(&id).await.expect(404);
        node.wait_for_file_count(0).await;
        // The upload permit and the whole quota are free again.
        let next = client.create_queued(json!({})).await;
        wait_until("room for as much as the quota has", async || {
            let response = client.upload(&next, random_bytes(4 << 20, 2)).await;
            assert!(matches!(response.status, 204 | 413), "{}", response.text());
            response.status == 204
        })
        .await;
        // The client gets a response even though it sends nothing more.
        let head = upload.read_head().await.unwrap();
        assert!(head.starts_with("HTTP/1.1 410 "), "{head}");
        assert!(upload.wait_for_close().await);
        client.remove(&next).await.expect(204);
        node.wait_for_file_count(0).await;
    }
}
