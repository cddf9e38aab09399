//! Tests images whose data Glance has accepted, and which this node has not read yet.

use glimpse_tests::{
    Database, Node, Origin, Setup, eventually, md5_hex, random_bytes, samples, sha512_hex,
};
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
    origin.put("added", samples::qcow2(1 << 20));
    origin.put("accepted", &data);

    // Unsafe data is refused as a new location, so it takes the place of safe data afterwards.
    let patched = client.create_queued(json!({})).await;
    let value = json!({"url": origin.url("added"), "metadata": {}});
    let add = json!([{"op": "add", "path": "/locations/-", "value": value}]);
    client.patch(&patched, add).await.expect(200);
    origin.put("added", &data);
    client.download(&patched).await.expect(503);

    let posted = client.create_queued(json!({})).await;
    let path = format!("/v2/images/{posted}/locations");
    let location = json!({"url": origin.url("added")});
    client.post(&path, location).await.expect(202);
    let task = client.wait_for_task(&posted).await;
    assert!(task.to_string().contains("backing_file"), "{task}");
    client.download(&posted).await.expect(204);

    // A location that another service has written into the table is one that Glance has accepted.
    let url = origin.url("accepted");
    database.sql(&format!(
        "UPDATE image_locations SET value = '{url}' WHERE image_id = '{patched}'"
    ));
    assert!(client.download(&patched).await.expect(200).body == data);
}

/// Starts another node on the database and the store of `first`.
async fn start_beside(first: &Node, database: &Database) -> Node {
    let setup = Setup::new().set_store_key("path", first.store_dir().to_str().unwrap());
    setup.with_database(database).start().await
}

fn flip_last_bit(node: &Node, id: &str) {
    let file = node.store_dir().join(id);
    let mut data = std::fs::read(&file).unwrap();
    *data.last_mut().unwrap() ^= 1;
    std::fs::write(file, data).unwrap();
}

/// Counts the internal records whose keys start with `prefix`.
fn count_records(database: &Database, prefix: &str) -> String {
    database.sql(&format!(
        "SELECT COUNT(*) FROM glimpse_records WHERE name LIKE 'note/{prefix}%' AND record IS NOT NULL"
    ))
}

async fn range_waits_for_a_manifest_that_the_database_lacks(database: Database) {
    let (mut first, database) = migrate_and_start(database).await;
    let client = first.client();
    let data = random_bytes(9 << 20, 1);
    let intact = client.create_active(json!({}), data.clone()).await;
    let damaged = client
        .create_active(json!({}), random_bytes(9 << 20, 2))
        .await;
    let verified = client.range(&intact, "bytes=0-9").await.expect(206);

    // The database is now as release 0.2.0 leaves it.
    first.stop().await;
    database.sql("DELETE FROM glimpse_records WHERE name LIKE 'note/manifest%'");
    flip_last_bit(&first, &damaged);
    let second = start_beside(&first, &database).await;
    let client = second.client();
    client.range(&damaged, "bytes=9437180-").await.expect(503);
    let range = client.range(&intact, "bytes=0-9").await.expect(206);
    assert_eq!(range.body, data[..10]);
    assert_eq!(range.header("etag"), verified.header("etag"));
    assert!(client.download(&intact).await.expect(200).body == data);
    assert_eq!(count_records(&database, "manifest/"), "1");
}

async fn manifest_leaves_the_database_with_its_last_image(database: Database) {
    let database = database.migrated();
    let setup = Setup::new()
        .set("workers.reaper.interval", "100ms")
        .set("workers.reaper.sweep_interval", "100ms");
    let mut node = setup.with_database(&database).start().await;
    let client = node.client();
    let mut images = Vec::new();
    for seed in [1, 1, 2] {
        let data = random_bytes(9 << 20, seed);
        images.push(client.create_active(json!({}), data).await);
    }
    // Each manifest has a header and one part.
    assert_eq!(count_records(&database, "manifest"), "4");

    // The grace period was needed while the uploads ran.
    node.stop().await;
    node.configure("workers.reaper.orphan_grace", "1ms");
    node.restart().await;
    for (id, left) in [(&images[0], "4"), (&images[2], "2"), (&images[1], "0")] {
        client.remove(id).await.expect(204);
        eventually("only the manifests in use are left", async || {
            (count_records(&database, "manifest") == left).then_some(())
        })
        .await;
    }
}

async fn wrong_data_that_one_node_has_found_is_refused_by_all(database: Database) {
    let (mut first, database) = migrate_and_start(database).await;
    let id = first.client().create_active(json!({}), "data").await;
    // The record loses its manifest, and the file does not match the new hashes.
    let data = random_bytes(3 << 20, 1);
    std::fs::write(first.store_dir().join(&id), &data).unwrap();
    flip_last_bit(&first, &id);
    database.sql(&format!(
        "UPDATE images SET size = {}, checksum = '{}', os_hash_value = '{}' WHERE id = '{id}'",
        data.len(),
        md5_hex(&data),
        sha512_hex(&data),
    ));
    let manifest = format!("/v2/images/{id}/glimpse/v1/manifest");
    first.client().get(&manifest).await.expect(503);
    first.stop().await;

    let mut second = start_beside(&first, &database).await;
    let client = second.client();
    client.range(&id, "bytes=3145720-").await.expect(503);

    // The finding does not keep a repaired image from being served, and is removed with the image.
    second.stop().await;
    flip_last_bit(&first, &id);
    second.configure("workers.reaper.interval", "100ms");
    second.configure("workers.reaper.sweep_interval", "100ms");
    second.restart().await;
    let range = client.range(&id, "bytes=3145720-").await.expect(206);
    assert_eq!(range.body, data[3_145_720..]);
    assert_eq!(count_records(&database, "wrong-data/"), "1");
    client.remove(&id).await.expect(204);
    eventually("the finding is gone", async || {
        (count_records(&database, "wrong-data/") == "0").then_some(())
    })
    .await;
}

on_both!(
    data_that_fails_the_inspection_is_served_and_copied,
    only_locations_added_through_glimpse_are_inspected,
    range_waits_for_a_manifest_that_the_database_lacks,
    manifest_leaves_the_database_with_its_last_image,
    wrong_data_that_one_node_has_found_is_refused_by_all,
);
