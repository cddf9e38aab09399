//! Tests images whose data Glance has accepted, and which this node has not read yet.

use glimpse_tests::{Database, Origin, Setup, md5_hex, random_bytes, samples, sha512_hex};
use serde_json::json;

use crate::{migrate_and_start, on_both};

async fn data_that_fails_the_inspection_is_served_and_copied(database: Database) {
    let database = database.migrated();
    let setup = Setup::new().add_file_store("b");
    let node = setup.with_database(&database).start().await;
    let client = node.client();
    let odd_vmdk = samples::vmdk_descriptor("monolithicFlat", "RW 2048 FLAT \"disk.img\" 0");
    for (format, data) in [
        ("qcow2", samples::qcow2_with_backing_file()),
        ("qcow2", samples::qcow2_with_data_file(true)),
        ("qcow2", samples::qcow2(1 << 20)[..600].to_vec()),
        ("qcow2", samples::iso()),
        ("vmdk", samples::vmdk(&odd_vmdk)),
    ] {
        for is_copied_first in [false, true] {
            // A record loses its manifest when its hashes change.
            let id = client.create_active(json!({}), "data").await;
            std::fs::write(node.store_dir().join(&id), &data).unwrap();
            database.sql(&format!(
                "UPDATE images SET disk_format = '{format}', container_format = 'bare', size = {}, \
                 checksum = '{}', os_hash_value = '{}' WHERE id = '{id}'",
                data.len(),
                md5_hex(&data),
                sha512_hex(&data),
            ));
            if is_copied_first {
                let copy = json!({"method": {"name": "copy-image"}, "stores": ["b"]});
                client.import(&id, copy).await.expect(202);
                let task = client.wait_for_task(&id).await;
                assert_eq!(task["status"], "success", "{format}: {task}");
            }
            assert!(client.download(&id).await.expect(200).body == data);
        }
    }
}

async fn only_locations_added_through_glimpse_are_inspected(database: Database) {
    let database = database.migrated();
    let setup = Setup::new()
        .http_store("web")
        .set("api.show_multiple_locations", true);
    let node = setup.with_database(&database).start().await;
    let client = node.client();
    let origin = Origin::start().await;
    let data = samples::qcow2_with_backing_file();
    origin.put("added", &data);
    origin.put("accepted", &data);

    let patched = client.create_queued(json!({})).await;
    let value = json!({"url": origin.url("added"), "metadata": {}});
    let add = json!([{"op": "add", "path": "/locations/-", "value": value}]);
    client.patch(&patched, add).await.expect(200);
    let posted = client.create_queued(json!({})).await;
    let path = format!("/v2/images/{posted}/locations");
    let location = json!({"url": origin.url("added")});
    client.post(&path, location).await.expect(202);
    client.wait_for_task(&posted).await;
    for id in [&patched, &posted] {
        client.download(id).await.expect(503);
    }

    // A location that another service has written into the table is one that Glance has accepted.
    let url = origin.url("accepted");
    database.sql(&format!(
        "UPDATE image_locations SET value = '{url}' WHERE image_id = '{patched}'"
    ));
    assert!(client.download(&patched).await.expect(200).body == data);
}

async fn node_without_the_recorded_manifest_does_not_wait_for_it(database: Database) {
    let (mut node, _database) = migrate_and_start(database).await;
    let client = node.client();
    let data = random_bytes(3 << 20, 1);
    let id = client.create_active(json!({}), data.clone()).await;
    let verified = client.range(&id, "bytes=0-9").await.expect(206);

    // The node is now like one that shares only the database and the store with the node that has the manifest.
    node.stop().await;
    std::fs::remove_dir_all(node.data_dir().join("manifests")).unwrap();
    node.restart().await;
    let early = client.range(&id, "bytes=0-9").await.expect(206);
    assert_eq!(early.body, data[..10]);
    assert_eq!(early.header("etag"), verified.header("etag"));
    assert_eq!(early.header("cache-status"), Some("glimpse; fwd=miss"));
    assert!(client.download(&id).await.expect(200).body == data);
}

on_both!(
    data_that_fails_the_inspection_is_served_and_copied,
    only_locations_added_through_glimpse_are_inspected,
    node_without_the_recorded_manifest_does_not_wait_for_it,
);
