//! Tests for `glimpse restore --image`, which brings back one deleted image.

use std::fs;

use glimpse_tests::{Database, Node, Output, Persona, Setup, random_bytes};
use serde_json::{Value, json};

async fn restore(node: &Node, id: &str, data: &[u8]) -> Output {
    fs::write(node.folder().join("copy"), data).unwrap();
    node.command(&["restore", "saved", "--image", id, "--data", "copy"])
        .await
}

fn without_times(mut image: Value) -> Value {
    image["created_at"] = Value::Null;
    image["updated_at"] = Value::Null;
    image
}

#[tokio::test]
async fn deleted_image_comes_back_only_with_its_own_data() {
    let database = Database::sqlite().migrated();
    for setup in [
        Setup::trusted(),
        Setup::trusted().with_database(&database),
        Setup::trusted().set("workers.reaper.keep_deleted", "1h"),
    ] {
        let node = setup.start().await;
        let owner = node.client_of(&Persona::member("owner"));
        let guest = node.client_of(&Persona::member("guest"));
        let data = random_bytes(1_500_000, 1);
        let id = owner
            .create_active(
                json!({"name": "one", "tags": ["a"], "k": "v"}),
                data.clone(),
            )
            .await;
        owner.share(&id, "guest").await.expect(200);
        guest
            .set_member_status(&id, "guest", "accepted")
            .await
            .expect(200);
        let before = without_times(owner.show(&id).await.json());
        node.command_ok(&["backup", "saved"]).await;
        restore(&node, &id, &data)
            .await
            .assert_printed(1, "only a deleted image");

        owner.remove(&id).await.expect(204);
        restore(&node, &id, &random_bytes(data.len(), 2))
            .await
            .assert_printed(1, "does not match");
        owner.show(&id).await.expect(404);

        restore(&node, &id, &data).await.assert_printed(0, "active");
        assert_eq!(without_times(owner.show(&id).await.json()), before);
        assert_eq!(guest.list_all("").await, [id.as_str()]);
        assert!(guest.download(&id).await.expect(200).body == data);
        node.command_ok(&["registry", "check"]).await;
    }
}

#[tokio::test]
async fn data_of_another_size_is_refused_unread() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    node.command_ok(&["backup", "saved"]).await;
    client.remove(&id).await.expect(204);

    // The large file is sparse. Hashing it would take far longer than a command may run.
    let copy = fs::File::create(node.folder().join("copy")).unwrap();
    for length in [3, 1 << 40] {
        copy.set_len(length).unwrap();
        let refused = node
            .command(&["restore", "saved", "--image", &id, "--data", "copy"])
            .await;
        refused.assert_printed(1, &format!("has {length} bytes, but the backup records 4"));
    }
    client.show(&id).await.expect(404);
}

#[tokio::test]
async fn interrupted_image_restore_accepts_no_other_data() {
    let setup = Setup::new()
        .http_store("web")
        .set("api.show_multiple_locations", true);
    let mut node = setup.start().await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    let empty = client.create_queued(json!({})).await;
    client.post_action(&id, "deactivate").await.expect(204);
    let before = without_times(client.show(&id).await.json());
    node.command_ok(&["backup", "saved"]).await;
    client.remove(&id).await.expect(204);
    restore(&node, &empty, b"")
        .await
        .assert_printed(1, "no hash");

    node.stop().await;
    node.configure("limits.image_size_cap", 3);
    node.restart().await;
    restore(&node, &id, b"data")
        .await
        .assert_printed(1, "run the command again");
    let client = node.client();
    assert_eq!(client.show(&id).await.json()["visibility"], "private");
    let url = format!("http://{}/versions", node.address());
    for response in [
        client.upload(&id, "x").await,
        client.stage(&id, "x").await,
        client
            .import(&id, json!({"method": {"name": "web-download", "uri": url}}))
            .await,
        client
            .post(&format!("/v2/images/{id}/locations"), json!({"url": url}))
            .await,
        client.add_location(&id, &url).await,
    ] {
        assert!(response.expect(409).text().contains("being restored"));
    }

    node.stop().await;
    node.configure("limits.image_size_cap", "1GiB");
    node.configure("api.hashing_algorithm", "sha256");
    node.restart().await;
    restore(&node, &id, b"data")
        .await
        .assert_printed(0, "deactivated");
    let after = node.client().show(&id).await.json();
    assert_eq!(after["visibility"], before["visibility"]);
    assert_eq!(after["os_hash_value"], before["os_hash_value"]);
}

#[tokio::test]
async fn refused_image_restore_leaves_no_reservation() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_staged("data").await;
    client.import_staged(&id).await.expect(202);
    client.wait_for_task(&id).await;
    node.command_ok(&["backup", "saved"]).await;
    client.remove(&id).await.expect(204);

    restore(&node, &id, b"data")
        .await
        .assert_printed(1, "task expires");
    node.command_ok(&["backup", "after"]).await;
    let after = fs::read(node.folder().join("after")).unwrap();
    assert!(!String::from_utf8_lossy(&after).contains("restoring/"));
}

/// The fixture is the backup of an unconfirmed cluster, in which the restore of an image has failed.
#[tokio::test]
async fn stored_restore_records_stay_readable() {
    let mut node = Setup::new().set("registry.type", "replicated").prepare();
    let backup = include_bytes!("../../../fixtures/restore-1/unfinished.snapshot");
    fs::write(node.folder().join("saved"), backup).unwrap();
    node.command_ok(&["restore", "saved"]).await;
    fs::create_dir_all(node.store_dir()).unwrap();
    fs::write(node.store_dir().join(".glimpse-store"), "").unwrap();
    node.restart().await;

    let id = "0a1b2c3d-0000-4000-8000-00000000000f";
    let refused = node.client().upload(id, "x").await;
    assert!(refused.expect(409).text().contains("being restored"));

    // Only the stored record names the cluster that the backup's cluster was to replace.
    node.command_ok(&["restore", "--confirm"]).await;
    node.wait_for_log("f611c829-c5c9-42d6-ab11-7fdd1156298f")
        .await;
}
