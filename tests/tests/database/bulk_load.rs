//! Tests loading and checking a database whose images fill many pages.

use glimpse_tests::{Database, Node, Setup};

use crate::{
    assert_consistent, id, migration::run_registry_command, new_image, on_both, run_registry_check,
};

on_both!(
    backlog_is_loaded_in_order,
    repeated_backlog_entries_are_loaded_once,
    orphaned_rows_are_found_around_every_page,
);

const IMAGES: u32 = 50;
const CREATED: &str = "2020-01-01 00:00:00";

fn setup(database: &Database) -> Setup {
    Setup::new().with_database(database).set("registry.page", 3)
}

fn new_property(id: &str) -> String {
    format!(
        "INSERT INTO image_properties (image_id, name, value, created_at, deleted) \
         VALUES ('{id}', 'own_id', '{id}', '{CREATED}', 0);"
    )
}

/// Adds images with even numbers, and lets a migration queue them. Returns a node that has not started.
async fn queue_backlog(database: &Database) -> Node {
    let node = setup(database).prepare();
    run_registry_command(&node, &["unmigrate", "--yes"]).await;
    let mut sql = String::new();
    for number in 1..=IMAGES {
        let id = id(number * 2);
        sql += &new_image(&id, "queued", CREATED);
        sql += &new_property(&id);
    }
    database.sql(&sql);
    run_registry_command(&node, &["migrate"]).await;
    node
}

async fn assert_all_loaded(node: &Node) {
    let newest_first = Vec::from_iter((1..=IMAGES).rev().map(|number| id(number * 2)));
    assert_eq!(node.client().list_all("").await, newest_first);
    for id in newest_first {
        assert_eq!(node.client().show(&id).await.field("own_id"), id.as_str());
    }
    // The check fills a new mirror from the stored records, and compares it with the rows.
    assert_consistent(node).await;
}

async fn backlog_is_loaded_in_order(database: Database) {
    let database = database.migrated();
    let mut node = queue_backlog(&database).await;

    node.restart().await;

    assert_all_loaded(&node).await;
}

async fn repeated_backlog_entries_are_loaded_once(database: Database) {
    let database = database.migrated();
    let mut node = queue_backlog(&database).await;
    let first = id(2);
    database.sql(&format!(
        "INSERT INTO image_locations (image_id, value, created_at, deleted) \
         VALUES ('{first}', 'file:///missing/image', '{CREATED}', 0); \
         DELETE FROM glimpse_inbox WHERE id > 0 OR subject = '{first}'; \
         INSERT INTO glimpse_inbox (id, kind, subject) \
         VALUES (-5000000000000000001, 'image', '{first}'), (-5000000000000000000, 'image', '{first}')"
    ));

    node.restart().await;

    assert_all_loaded(&node).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn existing_images_load_despite_different_table_collations() {
    let database = Database::mysql().migrated();
    let mut node = queue_backlog(&database).await;
    database.sql("ALTER TABLE glimpse_inbox CONVERT TO CHARACTER SET utf8 COLLATE utf8_unicode_ci");

    node.restart().await;

    assert_all_loaded(&node).await;
}

async fn orphaned_rows_are_found_around_every_page(database: Database) {
    let database = database.migrated();
    let mut node = queue_backlog(&database).await;
    node.restart().await;
    let unchecked = if database.kind() == "mysql" {
        "SET foreign_key_checks = 0;"
    } else {
        ""
    };

    // Before the first page, inside it, between two pages, and after the last.
    for orphan in [1, 3, 7, IMAGES * 2 + 1].map(id) {
        database.sql(&format!("{unchecked} {}", new_property(&orphan)));
        let findings = run_registry_check(&node).await;
        let expected = format!("its image \"{orphan}\" has no row");
        assert_eq!(findings.matches(&expected).count(), 1, "{findings}");
        database.sql(&format!(
            "DELETE FROM image_properties WHERE image_id = '{orphan}'"
        ));
    }
}
