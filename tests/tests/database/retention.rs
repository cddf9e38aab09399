//! Tests that nodes keep the data of Glance's delayed deletions as long as Glance's scrubber would.

use glimpse_tests::{Database, Node, Setup};
use serde_json::json;

use crate::{assert_consistent, migration::run_registry_command, on_both};

on_both!(
    postponed_and_restored_images_keep_their_data,
    import_keeps_pending_deletions,
    glances_purge_leaves_a_deleted_image_restorable,
    image_with_purged_locations_is_not_restored_and_keeps_its_data,
);

const LONG_AGO: &str = "2020-01-01 00:00:00";

/// Writes what Glance leaves after a delayed delete.
fn delete_like_glance(database: &Database, id: &str, deleted_at: &str) {
    let set = format!(
        "status = 'pending_delete', deleted = 1, deleted_at = '{deleted_at}', updated_at = '{LONG_AGO}'"
    );
    database.sql(&format!(
        "UPDATE image_locations SET {set} WHERE image_id = '{id}'; UPDATE images SET {set} WHERE id = '{id}'"
    ));
}

/// Does what Glance's own `db purge` does.
fn purge_like_glance(database: &Database) {
    for table in ["properties", "tags", "members", "locations"] {
        database.sql(&format!("DELETE FROM image_{table} WHERE deleted = 1"));
    }
}

/// Waits until the reaper has had time to find an orphan twice, and to remove it.
async fn wait_for_scans(node: &Node) {
    node.wait_for_worker("reaper", |worker| {
        worker["report"]["passes"].as_u64() >= Some(4)
    })
    .await;
}

fn eager_reaper() -> Setup {
    Setup::new()
        .set("workers.reaper.sweep_interval", "100ms")
        .set("workers.reaper.orphan_grace", "1ms")
}

async fn postponed_and_restored_images_keep_their_data(database: Database) {
    let database = database.migrated();
    let setup = eager_reaper().set("workers.reaper.keep_deleted", "1h");
    let mut node = setup.with_database(&database).start().await;
    let postponed = node.client().create_active(json!({}), "postponed").await;
    let restored = node.client().create_active(json!({}), "restored").await;
    let due = node.client().create_active(json!({}), "due").await;
    node.stop().await;

    let now = jiff::Timestamp::now().strftime("%F %T").to_string();
    delete_like_glance(&database, &postponed, &now);
    delete_like_glance(&database, &restored, LONG_AGO);
    delete_like_glance(&database, &due, LONG_AGO);
    // `glance-scrubber --restore` changes only this row, and leaves the image without a location.
    database.sql(&format!(
        "UPDATE images SET status = 'active', deleted = 0 WHERE id = '{restored}'"
    ));
    node.restart().await;
    wait_for_scans(&node).await;
    node.wait_for_file_count(2).await;

    assert!(node.store_dir().join(&restored).exists());
    let client = node.client();
    client.post_action(&postponed, "restore").await.expect(204);
    let data = client.download(&postponed).await.expect(200).text();
    assert_eq!(data, "postponed");
}

async fn import_keeps_pending_deletions(database: Database) {
    let database = database.migrated();
    let old = Setup::new().with_database(&database).start().await;
    let id = old.client().create_active(json!({}), "data").await;
    delete_like_glance(&database, &id, LONG_AGO);

    let store = old.store_dir();
    let setup = eager_reaper().set_store_key("path", store.to_str().unwrap());
    let mut node = setup.prepare();
    run_registry_command(&node, &["import", "--from", &database.url(), "--cut-over"]).await;
    node.restart().await;
    wait_for_scans(&node).await;

    node.wait_for_log("images in pending_delete").await;
    let client = node.client();
    client.post_action(&id, "restore").await.expect(204);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    assert_consistent(&node).await;
}

async fn glances_purge_leaves_a_deleted_image_restorable(database: Database) {
    let database = database.migrated();
    let setup = eager_reaper().set("workers.reaper.keep_deleted", "1h");
    let node = setup.with_database(&database).start().await;
    let client = node.client();
    let fields = json!({"os_distro": "debian", "tags": ["kept"]});
    let id = client.create_active(fields, "data").await;
    client.remove(&id).await.expect(204);

    purge_like_glance(&database);

    client.post_action(&id, "restore").await.expect(204);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    let record = client.show(&id).await.expect(200).json();
    assert_eq!(record["os_distro"], "debian");
    assert_eq!(record["tags"], json!(["kept"]));
    assert_eq!(database.sql("SELECT status FROM image_locations"), "active");
    assert_consistent(&node).await;
}

async fn image_with_purged_locations_is_not_restored_and_keeps_its_data(database: Database) {
    let database = database.migrated();
    let setup = eager_reaper().set("workers.reaper.keep_deleted", "1h");
    let mut node = setup.with_database(&database).start().await;
    let id = node.client().create_active(json!({}), "data").await;
    node.stop().await;

    // No node sees the deletion before the purge.
    let now = jiff::Timestamp::now().strftime("%F %T").to_string();
    delete_like_glance(&database, &id, &now);
    purge_like_glance(&database);
    node.restart().await;
    wait_for_scans(&node).await;

    let refusal = node.client().post_action(&id, "restore").await.expect(409);
    assert!(refusal.text().contains("glimpse doctor orphans"));
    assert_eq!(database.sql("SELECT status FROM images"), "pending_delete");
    assert!(node.store_dir().join(&id).exists());
    let found = node.command(&["doctor", "orphans"]).await.stdout;
    assert!(found.contains("still retained"), "{found}");
    assert!(!found.contains("is an orphan"), "{found}");
}
