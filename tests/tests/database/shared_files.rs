//! Tests images that Glance has given the same `file://` location.

use glimpse_tests::{Database, eventually};
use serde_json::json;

use crate::{migrate_and_start, on_both};

async fn shared_file_is_deleted_with_last_image(database: Database) {
    let (mut node, database) = migrate_and_start(database).await;
    let client = node.client();
    let first = client.create_active(json!({}), "data").await;
    let second = client.create_active(json!({}), "data").await;
    let unrelated = client.create_active(json!({}), "other data").await;
    node.stop().await;
    database.sql(&format!(
        "UPDATE image_locations SET value = REPLACE(value, '{second}', '{first}') WHERE image_id = '{second}'"
    ));
    std::fs::remove_file(node.store_dir().join(&second)).unwrap();
    node.restart().await;
    // The reaper works in order, so it has handled the first image once the unrelated file is gone.
    client.remove(&first).await.expect(204);
    client.remove(&unrelated).await.expect(204);
    eventually("the unrelated file is gone", async || {
        (!node.store_dir().join(&unrelated).exists()).then_some(())
    })
    .await;
    assert!(node.store_dir().join(&first).exists());
    assert_eq!(client.download(&second).await.expect(200).text(), "data");
    client.remove(&second).await.expect(204);
    node.wait_for_file_count(0).await;
}

on_both!(shared_file_is_deleted_with_last_image);
