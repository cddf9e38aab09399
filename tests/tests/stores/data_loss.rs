//! Tests for protection against data loss on storage servers: each object has one owner, a restore fences the old
//! cluster, and unknown objects are quarantined.

use glimpse_tests::eventually;
use serde_json::json;

use crate::{
    backend::TestBackend,
    helpers::{
        add_location, assert_serves, multipart_data, post_location, restart_with_cold_cache, setup,
        small_data, uploading_to, wait_for_store_state,
    },
};

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn store_object_cannot_be_added_to_second_image() {
    let backends = TestBackend::create_all().await;
    let node = setup(&backends).start().await;
    let client = node.client();
    for backend in &backends {
        let first = client.create_queued(json!({})).await;
        let second = client.create_queued(json!({})).await;
        backend.put("golden", &small_data()).await;
        let url = backend.url("golden").await;
        add_location(&client, &first, backend.kind, &url)
            .await
            .expect(200);
        add_location(&client, &second, backend.kind, &url)
            .await
            .expect(409);
        post_location(&client, &second, &url).await.expect(409);

        assert_eq!(
            node.command(&["worker", "pause", "reaper"]).await.code,
            Some(0)
        );
        client.remove(&first).await.expect(204);
        add_location(&client, &second, backend.kind, &url)
            .await
            .expect(409);
        assert_eq!(
            node.command(&["worker", "resume", "reaper"]).await.code,
            Some(0)
        );
        backend.wait_until_empty().await;
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn shared_object_stays_until_last_image_deletion() {
    let backends = TestBackend::create_all().await;
    let mut node = setup(&backends).start().await;
    for backend in &backends {
        for first_deleted in 0..2 {
            // An image may always refer to the object named after its ID, even if, as here, another image already
            // refers to that object.
            let client = node.client();
            let data = small_data();
            let id = uuid::Uuid::new_v4().to_string();
            backend.put(&id, &data).await;
            let url = backend.url(&id).await;
            let other = client.create_queued(json!({})).await;
            add_location(&client, &other, backend.kind, &url)
                .await
                .expect(200);
            client.create_queued(json!({"id": id})).await;
            add_location(&client, &id, backend.kind, &url)
                .await
                .expect(200);

            let ids = [id, other];
            client.remove(&ids[first_deleted]).await.expect(204);
            let is_reaped =
                async || (node.metric("reaper_pending_deletes").await == 0.0).then_some(());
            eventually("an empty queue", is_reaped).await;
            let client = restart_with_cold_cache(&mut node).await;
            let last = &ids[1 - first_deleted];
            assert_serves(&client, last, &data).await;
            client.remove(last).await.expect(204);
            backend.wait_until_empty().await;
        }
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn backup_restore_blocks_old_cluster_from_shared_stores() {
    let backends = TestBackend::create_all().await;
    let data = small_data();
    let mut old = setup(&backends).start().await;
    let mut ids = Vec::new();
    for backend in &backends {
        ids.push(
            uploading_to(&old.client(), backend.kind)
                .create_active(json!({}), data.clone())
                .await,
        );
    }
    // Keep the backup outside the first node's directory, so that it outlives that node.
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup").display().to_string();
    assert_eq!(
        old.command(&["cluster", "snapshot", "save", &file])
            .await
            .code,
        Some(0)
    );
    // The second restore also fences the cluster that the first restore created.
    for _ in 0..2 {
        let mut new = setup(&backends).prepare();
        std::fs::create_dir(new.store_dir()).unwrap();
        std::fs::write(new.store_dir().join(glimpse_tests::MARKER), "").unwrap();
        new.command_ok(&["cluster", "snapshot", "restore", &file])
            .await;
        new.restart().await;
        // Until the confirmation, only the old cluster writes.
        for backend in &backends {
            for (node, status) in [(&new, 503), (&old, 204)] {
                let client = uploading_to(&node.client(), backend.kind);
                let id = client.create_queued(json!({})).await;
                client.upload(&id, "early").await.expect(status);
            }
        }
        new.command_ok(&["restore", "--confirm"]).await;
        for (backend, id) in backends.iter().zip(&ids) {
            let client = uploading_to(&old.client(), backend.kind);
            client
                .upload(&client.create_queued(json!({})).await, "late")
                .await
                .expect(503);
            client.remove(id).await.expect(204);
            // In the second round the old cluster was itself restored, and so holds what it deletes.
            old.command(&["hold", "end", id]).await;
        }
        let are_refused = async || {
            (old.log()
                .matches("deleted data could not be removed")
                .count()
                >= ids.len())
            .then_some(())
        };
        eventually("the deletes are refused", are_refused).await;
        restart_with_cold_cache(&mut old).await;
        for (backend, id) in backends.iter().zip(&ids) {
            wait_for_store_state(&old, backend.kind, false).await;
            assert_serves(&new.client(), id, &data).await;
            uploading_to(&new.client(), backend.kind)
                .create_active(json!({}), "new")
                .await;
        }
        assert!(
            old.command(&["status"])
                .await
                .stdout
                .contains("a restore has assigned the store to another cluster")
        );
        old = new;
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn unrecorded_object_is_quarantined() {
    let backends = TestBackend::create_all().await;
    let data = multipart_data();
    let mut node = setup(&backends)
        .set("workers.reaper.orphan_quarantine", "1d")
        .set("workers.reaper.sweep_interval", "1s")
        .set("workers.reaper.orphan_grace", "1ms")
        .start()
        .await;
    let mut ids = Vec::new();
    for _ in &backends {
        ids.push(node.client().create_queued(json!({})).await);
    }
    node.stop().await;
    let [registry, older] = [
        node.data_dir().join("registry"),
        node.folder().join("older"),
    ]
    .map(|path| path.display().to_string());
    crate::backend::run("cp", &["-a", &registry, &older]).await;
    node.restart().await;
    for (backend, id) in backends.iter().zip(&ids) {
        uploading_to(&node.client(), backend.kind)
            .upload(id, data.clone())
            .await
            .expect(204);
    }
    node.stop().await;
    std::fs::remove_dir_all(&registry).unwrap();
    std::fs::rename(older, registry).unwrap();
    node.restart().await;

    for (backend, id) in backends.iter().zip(&ids) {
        let url = eventually("the doctor lists it", async || {
            let doctor = node.command(&["doctor", "orphans"]).await.stdout;
            let mut urls = doctor
                .split("glimpse store get ")
                .skip(1)
                .filter_map(|rest| rest.split(' ').next());
            urls.find(|url| url.contains(&format!("{id}-quarantine-")))
                .map(str::to_owned)
        })
        .await;
        node.command_ok(&["store", "get", &url, backend.kind]).await;
        assert!(std::fs::read(node.folder().join(backend.kind)).unwrap() == data);
        let client = uploading_to(&node.client(), backend.kind);
        eventually("the image takes data again", async || {
            (client.upload(id, "again").await.status == 204).then_some(())
        })
        .await;
    }
}
