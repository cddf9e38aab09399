//! Tests for soft-deleted rows that have not been purged. Clients never see them, but they are migrated with the
//! registry.

use glimpse_tests::{Database, Node, Setup};
use serde_json::json;

use crate::{
    assert_consistent, id,
    migration::{assert_equal, run_registry_command},
    new_image, on_both,
};

on_both!(
    deleted_rows_export_with_every_column,
    export_to_original_database_duplicates_no_rows,
    rows_purged_before_cutover_are_not_migrated,
);

const TIMES: &str = "created_at, updated_at, deleted_at, deleted";
const GONE: &str = "'2020-01-01 01:02:03', '2020-02-02 00:00:00', '2020-03-03 00:00:00', 1";

/// The number of soft-deleted rows that [`with_soft_deleted_rows`] creates.
const ROWS: usize = 18;

/// Fills the database with soft-deleted rows. Image 1 is deleted, image 2 is live and image 3 is pending deletion. Each
/// has soft-deleted rows in every child table. Task 4 is deleted.
fn with_soft_deleted_rows(database: Database) -> Database {
    let database = database.migrated();
    let [gone, living, pending, task] = [1, 2, 3, 4].map(id);
    database.sql(&format!(
        "INSERT INTO images (id, name, status, visibility, protected, os_hidden, owner, disk_format, container_format, min_disk, min_ram, \
         size, virtual_size, checksum, os_hash_algo, os_hash_value, {TIMES}) \
         VALUES ('{gone}', 'w\u{e4}s', 'deleted', 'community', 1, 1, 'p', 'raw', 'bare', 2, 3, 9007199254740993, 5, 'c', 'a', 'h', {GONE}); \
         {} {} \
         INSERT INTO image_properties (image_id, name, value, {TIMES}) SELECT id, 'os', NULL, {GONE} FROM images; \
         INSERT INTO image_tags (image_id, value, {TIMES}) SELECT id, 'twice', {GONE} FROM images; \
         INSERT INTO image_tags (image_id, value, {TIMES}) SELECT id, 'twice', {GONE} FROM images; \
         INSERT INTO image_members (image_id, `member`, can_share, status, {TIMES}) SELECT id, 'm', 1, 'accepted', {GONE} FROM images; \
         INSERT INTO image_locations (image_id, value, meta_data, status, {TIMES}) \
         SELECT id, 'swift://user:secret@host/object', 'no JSON', 'deleted', {GONE} FROM images; \
         UPDATE images SET visibility = 'shared' WHERE id = '{living}'; \
         UPDATE images SET deleted = 1, deleted_at = created_at WHERE id = '{pending}'; \
         INSERT INTO image_tags (image_id, value, {TIMES}) \
         SELECT id, 'went with it', created_at, NULL, created_at, 1 FROM images WHERE id = '{pending}'; \
         INSERT INTO tasks (id, type, status, owner, image_id, request_id, user_id, expires_at, {TIMES}) \
         VALUES ('{task}', 'import', 'failure', 'p', '{gone}', 'r', 'u', '2020-02-04 00:00:00', {GONE}); \
         INSERT INTO task_info VALUES ('{task}', '{{}}', NULL, 'why')",
        new_image(&living, "queued", "2020-01-01 00:00:00"),
        new_image(&pending, "pending_delete", "2021-01-01 00:00:00"),
    ));
    database
}

/// Returns all columns of the soft-deleted rows except their serial IDs, in a form that is the same for both SQL
/// dialects.
fn soft_deleted_rows(database: &Database) -> Vec<String> {
    let old = "WHERE deleted_at < '2021-01-01'";
    let own = format!("SELECT * FROM images {old}; SELECT * FROM tasks; SELECT * FROM task_info");
    let children = ["properties", "tags", "members", "locations"]
        .map(|table| format!("SELECT * FROM image_{table} {old};"));
    let (own, children) = (database.sql(&own), database.sql(&children.concat()));
    let children = children.lines().map(|row| row.split_once('|').unwrap().1);
    let rows = own.lines().chain(children);
    let mut rows = Vec::from_iter(rows.map(|row| row.replace(".000000", "")));
    rows.sort();
    rows
}

/// Prepares a node with a replicated registry and a small page size. Its retention period keeps image 3 pending
/// deletion.
fn prepare_replicated_node() -> Node {
    let setup = Setup::new().set("workers.reaper.keep_deleted", "36500d");
    setup.set("registry.page", 2).prepare()
}

/// Imports the database with a cut-over, starts the node, and returns the number of soft-deleted rows imported.
async fn import(node: &mut Node, from: &Database) -> usize {
    let output = run_registry_command(node, &["import", "--from", &from.url(), "--cut-over"]).await;
    node.restart().await;
    let count = &output["carried"]["deleted_rows"];
    assert_eq!(
        run_registry_command(node, &["stats"]).await["deleted_rows"],
        *count
    );
    count.as_u64().unwrap() as usize
}

async fn export(node: &Node, to: &Database) {
    let output = run_registry_command(node, &["export", "--to", &to.url()]).await;
    assert_eq!(output["left_out"], json!([]));
    assert_equal(node, "this", &to.url()).await;
}

async fn deleted_rows_export_with_every_column(database: Database) {
    let database = with_soft_deleted_rows(database);
    let mut node = prepare_replicated_node();
    let before = soft_deleted_rows(&database);
    let old = Setup::new().with_database(&database).prepare();
    assert_eq!(before.len(), ROWS);
    assert_eq!(
        run_registry_command(&old, &["backup", "all"]).await["deleted_rows"],
        ROWS
    );
    assert_eq!(import(&mut node, &database).await, ROWS);
    assert_consistent(&node).await;

    for empty in [Database::sqlite(), Database::mysql()] {
        for _ in 0..2 {
            export(&node, &empty).await;
            assert_eq!(soft_deleted_rows(&empty), before);
        }
        assert_eq!(empty.sql("SELECT COUNT(*) FROM image_tags"), "7");
    }

    let restored = Database::sqlite();
    let file = old.folder().join("all");
    let other = Setup::new().with_database(&restored).prepare();
    run_registry_command(&other, &["restore", file.to_str().unwrap()]).await;
    assert_eq!(soft_deleted_rows(&restored), before);
    assert_consistent(&other).await;
}

async fn export_to_original_database_duplicates_no_rows(database: Database) {
    let database = with_soft_deleted_rows(database);
    let mut node = prepare_replicated_node();
    let living = id(2);
    import(&mut node, &database).await;
    let revival = json!([{"op": "add", "path": "/os", "value": "again"}]);
    node.client().patch(&living, revival).await.expect(200);
    node.client().share(&living, "m").await.expect(200);

    for to in [database, Database::sqlite()] {
        export(&node, &to).await;

        assert_eq!(soft_deleted_rows(&to).len(), ROWS - 2);
        for table in ["image_properties", "image_members"] {
            let sql = format!("SELECT deleted FROM {table} WHERE image_id = '{living}'");
            assert_eq!(to.sql(&sql), "0");
        }
    }
}

async fn rows_purged_before_cutover_are_not_migrated(database: Database) {
    let database = with_soft_deleted_rows(database);
    let mut node = prepare_replicated_node();
    run_registry_command(&node, &["import", "--from", &database.url()]).await;
    database.sql("DELETE FROM image_members; DELETE FROM task_info; DELETE FROM tasks");
    assert_eq!(import(&mut node, &database).await, ROWS - 5);
    run_registry_command(&node, &["export", "--to", &database.url(), "--cut-over"]).await;
    assert_eq!(soft_deleted_rows(&database).len(), ROWS - 5);

    let [gone, living] = [1, 2].map(id);
    database.sql(&format!(
        "UPDATE images SET name = 'other' WHERE id = '{gone}'; DELETE FROM image_locations WHERE image_id = '{living}'"
    ));
    let args = ["registry", "compare", "this", &database.url()];
    assert_eq!(
        node.command(&args).await.stdout,
        format!(
            "image/{gone}: a deleted row of images is missing or differs in B\n\
             image/{living}: a deleted row of image_locations is missing or differs in B\n2 differences\n"
        )
    );
}

#[tokio::test]
#[ignore = "needs sqlite3: cargo xtask test --servers --stage database"]
async fn delete_during_cutover_is_migrated() {
    let database = with_soft_deleted_rows(Database::sqlite());
    database.sql(&format!(
        "CREATE TRIGGER last AFTER INSERT ON glimpse_records WHEN NEW.name = 'note/closed' BEGIN \
         UPDATE images SET status = 'deleted', deleted = 1 WHERE id = '{living}'; \
         UPDATE glimpse_records SET version = NEW.version WHERE name = 'image/{living}'; END",
        living = id(2)
    ));

    assert_eq!(
        import(&mut prepare_replicated_node(), &database).await,
        ROWS + 1
    );
}

#[tokio::test]
#[ignore = "needs sqlite3: cargo xtask test --servers --stage database"]
async fn import_skips_deleted_row_with_case_colliding_id() {
    let database = with_soft_deleted_rows(Database::sqlite());
    database.sql(&new_image(
        &id(1).to_uppercase(),
        "deleted",
        "2022-01-01 00:00:00",
    ));

    let output = run_registry_command(
        &prepare_replicated_node(),
        &["import", "--from", &database.url(), "--dry-run"],
    )
    .await;

    assert_eq!(output["carried"]["deleted_rows"], ROWS);
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn rejected_deleted_rows_do_not_stop_export() {
    let from = with_soft_deleted_rows(Database::sqlite());
    let to = Database::mysql();
    let mut node = prepare_replicated_node();
    let [gone, task] = [1, 4].map(id);
    from.sql(&format!(
        "UPDATE tasks SET owner = '\u{1f600}'; INSERT INTO image_properties (image_id, name, {TIMES}) VALUES ('{gone}', 'OS', {GONE})"
    ));
    import(&mut node, &from).await;

    let output = run_registry_command(&node, &["export", "--to", &to.url(), "--cut-over"]).await;

    let expected = [
        format!(
            "image/{gone}: a deleted row of image_properties is missing or differs in the database"
        ),
        format!("task/{task}: a deleted row of tasks is missing or differs in the database"),
        format!("task/{task}: a deleted row of task_info is missing or differs in the database"),
    ];
    assert_eq!(output["left_out"], json!(expected));
    assert_eq!(output["cut_over"], true);
    assert_eq!(soft_deleted_rows(&to).len(), ROWS - 2);
}

#[tokio::test]
#[ignore = "needs sqlite3: cargo xtask test --servers --stage database"]
async fn deleted_locations_are_encrypted_where_database_has_key() {
    let from = with_soft_deleted_rows(Database::sqlite());
    let to = Database::sqlite();
    let mut node = prepare_replicated_node();
    let url = to.url();
    let earlier = "under an earlier key";
    from.sql(&format!(
        "UPDATE image_locations SET value = '{earlier}' WHERE id = 1"
    ));
    import(&mut node, &from).await;
    std::fs::write(node.folder().join("key"), "a key of 16 byte").unwrap();

    let args = ["export", "--to", &url, "--encryption-key-file", "key"];
    assert_eq!(
        run_registry_command(&node, &args).await["left_out"],
        json!([])
    );

    let stored = to.sql("SELECT value FROM image_locations");
    assert_eq!(stored.lines().count(), 3);
    assert!(
        !stored.contains("secret") && stored.contains(earlier),
        "{stored}"
    );
    // With the key, the encrypted locations compare equal to the plain ones.
    let args = ["compare", "this", &url, "--encryption-key-file", "key"];
    assert_eq!(
        run_registry_command(&node, &args).await,
        json!({"differences": []})
    );
}

#[tokio::test]
#[ignore = "needs sqlite3: cargo xtask test --servers --stage database"]
async fn purging_image_id_drops_its_soft_deleted_rows() {
    let from = with_soft_deleted_rows(Database::sqlite());
    let to = Database::sqlite();
    let mut node = prepare_replicated_node();
    import(&mut node, &from).await;
    node.stop().await;
    node.configure("workers.purger.keep_ids", "30d");
    node.restart().await;

    glimpse_tests::eventually("a free id", async || {
        (node.client().create(json!({"id": id(1)})).await.status == 201).then_some(())
    })
    .await;

    export(&node, &to).await;
    let mut expected = soft_deleted_rows(&from);
    expected.retain(|row| !row.starts_with(&id(1)));
    assert_eq!(soft_deleted_rows(&to), expected);
}
