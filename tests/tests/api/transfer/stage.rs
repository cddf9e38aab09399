//! Tests for staging data with `PUT /v2/images/{id}/stage`.

use glimpse_tests::{Node, Persona, Setup, eventually, random_bytes};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

#[tokio::test]
async fn staging_sets_uploading_status() {
    let node = Node::start().await;
    let client = node.client();
    // Data can be staged before the formats are set.
    let id = client
        .create(json!({"name": "x"}))
        .await
        .expect(201)
        .field("id");
    client.stage(&id, random_bytes(MIB, 1)).await.expect(204);
    let image = client.record(&id).await;
    assert_eq!(
        (&image["status"], &image["size"], &image["checksum"]),
        (&json!("uploading"), &json!(MIB), &Value::Null)
    );
    assert!(image.get("os_glance_importing_to_stores").is_none());
    let staged = node.staged_files();
    assert_eq!(staged[0].file_name().unwrap().to_str(), Some(id.as_str()));
    assert_eq!(std::fs::read(&staged[0]).unwrap(), random_bytes(MIB, 1));
    assert_eq!(node.stored_files(), Vec::<std::path::PathBuf>::new());
    client.download(&id).await.expect(204);
    client.stage(&id, "again").await.expect(409);
    client.upload(&id, "again").await.expect(409);
    // A format that was never set can still be set after staging, but only once.
    let direct = json!({"method": {"name": "glance-direct"}});
    client.import(&id, direct.clone()).await.expect(409);
    for (name, value) in [("disk_format", "raw"), ("container_format", "bare")] {
        client.replace(&id, name, json!(value)).await;
        let change = json!([{"op": "replace", "path": format!("/{name}"), "value": "ami"}]);
        client.patch(&id, change).await.expect(403);
    }
    client.import(&id, direct).await.expect(202);
    client.wait_for_status(&id, "active").await;
}

#[tokio::test]
async fn delete_frees_staged_data() {
    let node = Setup::trusted()
        .set("limits.user_storage_quota", "3MiB")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    for round in 0..3 {
        let id = client.create_staged(random_bytes(2 * MIB, round)).await;
        // Staged data counts against the quota.
        let other = client.create_queued(json!({})).await;
        client
            .stage(&other, random_bytes(2 * MIB, 9))
            .await
            .expect(413);
        client.remove(&id).await.expect(204);
        node.wait_for_staged_count(0).await;
    }
}

#[tokio::test]
async fn staging_space_is_limited() {
    let node = Setup::new()
        .set("import.staging_size", "4MiB")
        .set("limits.reserve_step", "1MiB")
        .start()
        .await;
    let client = node.client();
    let first = client.create_staged(random_bytes(3 * MIB, 1)).await;
    let second = client.create_queued(json!({})).await;
    client
        .stage(&second, random_bytes(2 * MIB, 2))
        .await
        .expect(413);
    let pieces = (0..32).map(|_| random_bytes(MIB / 16, 3));
    let chunked = client
        .call("PUT", &format!("/v2/images/{second}/stage"))
        .header("content-type", "application/octet-stream")
        .stream(futures_util::stream::iter(pieces.collect::<Vec<_>>()));
    chunked.send().await.expect(413);
    client.wait_for_status(&second, "queued").await;
    client.remove(&first).await.expect(204);
    node.wait_for_staged_count(0).await;
    // The node releases the space once the removal is durable, a moment after the file has disappeared.
    let staged = eventually("space for the second image", async || {
        let staged = client.stage(&second, random_bytes(4 * MIB, 2)).await;
        (staged.status != 413).then_some(staged)
    });
    staged.await.expect(204);
}

#[tokio::test]
async fn invalid_stage_requests_are_rejected() {
    let node = Setup::trusted()
        .set("limits.image_size_cap", "1MiB")
        .start()
        .await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner.create_queued(json!({"visibility": "shared"})).await;
    owner.share(&id, "beta").await.expect(200);
    let member = node.client_of(&Persona::member("beta"));
    member.stage(&id, "x").await.expect(403);
    let stranger = node.client_of(&Persona::member("gamma"));
    stranger.stage(&id, "x").await.expect(404);
    let typeless = owner.call("PUT", &format!("/v2/images/{id}/stage"));
    typeless.body("x").send().await.expect(415);
    owner.stage(&id, random_bytes(MIB + 1, 1)).await.expect(413);
    owner.wait_for_status(&id, "queued").await;
    owner.stage(&id, "x").await.expect(204);
}

#[tokio::test]
async fn kill_keeps_only_completely_staged_data() {
    let mut node = Node::start().await;
    let client = node.client();
    let whole = client.create_staged(random_bytes(MIB, 1)).await;
    let half = client.create_queued(json!({})).await;
    let _connection = node
        .send_raw(format!(
            "PUT /v2/images/{half}/stage HTTP/1.1\r\nhost: a\r\n\
             content-type: application/octet-stream\r\ncontent-length: 1000\r\n\r\nabc"
        ))
        .await;
    client.wait_for_status(&half, "uploading").await;
    node.kill();
    let orphan = node
        .data_dir()
        .join("staging/11111111-2222-3333-4444-555555555555");
    std::fs::write(orphan, "nobody's").unwrap();
    node.restart().await;
    let client = node.client();
    client.wait_for_status(&half, "queued").await;
    node.wait_for_staged_count(1).await;
    let image = client.record(&whole).await;
    assert_eq!(image["status"], "uploading");
    client.import_staged(&whole).await.expect(202);
    client.wait_for_status(&whole, "active").await;
    let data = client.download(&whole).await.expect(200);
    assert_eq!(data.body, random_bytes(MIB, 1));
    client.stage(&half, "anew").await.expect(204);
}

#[tokio::test]
async fn hung_staging_directory_leaves_the_upload_slots_to_the_stores() {
    let setup = Setup::new().set("limits.concurrent_uploads", 1);
    let node = setup.start().await;
    let client = node.client();
    let stuck = client.create_queued(json!({})).await;
    let _upload = {
        // Every write first reads the marker, and opening a FIFO blocks.
        let marker = node.data_dir().join("staging").join(glimpse_tests::MARKER);
        let fifo = node.folder().join("fifo");
        let made = std::process::Command::new("mkfifo").arg(&fifo).status();
        assert!(made.unwrap().success());
        std::fs::rename(fifo, marker).unwrap();

        let (client, id) = (client.clone(), stuck.clone());
        tokio::spawn(async move { client.stage(&id, "data").await })
    };
    client.wait_for_status(&stuck, "uploading").await;

    client.create_active(json!({}), "data").await;

    let refused = client.create_queued(json!({})).await;
    client.stage(&refused, "data").await.expect(503);
}
