//! Tests that commands and requests send no statement for each row, and read no rows that they do not need.

use glimpse_tests::{Database, Setup};
use serde_json::json;

use crate::{
    assert_consistent, id, migrate_and_start,
    migration::{assert_equal, run_registry_command},
    new_image,
    sql_fault_proxy::SqlFaultProxy,
};

const CREATED: &str = "2020-01-01 00:00:00";

/// Returns a database in which another service has made `count` each of shared images, deleted images, tasks and
/// metadata tags.
fn filled_database(count: u32) -> Database {
    let mut sql = String::new();
    for number in 0..count {
        sql += &new_image(&id(number), "queued", CREATED);
        sql += &new_image(&id(count + number), "deleted", CREATED);
    }
    let live = "FROM images WHERE status = 'queued'";
    for member in ["one", "other"] {
        sql += &format!(
            "INSERT INTO image_members (image_id, `member`, can_share, created_at, deleted) \
             SELECT id, '{member}', 0, created_at, 0 {live};"
        );
    }
    sql += &format!(
        "UPDATE images SET deleted = 1, deleted_at = created_at WHERE status = 'deleted'; \
         INSERT INTO tasks (id, type, status, owner, created_at, deleted) \
         SELECT id, 'import', 'failure', 'p', NOW(), 0 {live}; \
         INSERT INTO task_info SELECT id, '{{}}', NULL, 'why' FROM tasks; \
         INSERT INTO metadef_namespaces (id, namespace, owner, created_at) VALUES (1, 'A', 'p', '{CREATED}'); \
         INSERT INTO metadef_tags (namespace_id, name, created_at) SELECT 1, id, created_at {live};"
    );

    let database = Database::mysql().migrated();
    database.sql(&sql);
    database
}

/// Runs a `glimpse registry` command, and returns how many messages it sent to the server.
async fn count_messages(database: &Database, args: &[&str]) -> usize {
    let proxy = SqlFaultProxy::start(database.ports()[0]).await;
    let setup = Setup::new()
        .with_database(database)
        .set("registry.url", database.url_at(proxy.port))
        .set("registry.page", 500);
    run_registry_command(&setup.prepare(), args).await;
    proxy.message_count()
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn restore_sends_no_statement_for_each_row() {
    let mut messages = Vec::new();
    for count in [2, 150] {
        let (source, target) = (filled_database(count), Database::mysql());
        let node = Setup::new().with_database(&source).prepare();
        let file = node.folder().join("saved");
        let file = file.to_str().unwrap();
        run_registry_command(&node, &["backup", file]).await;

        messages.push(count_messages(&target, &["restore", file]).await);

        assert_equal(&node, file, &target.url()).await;
        let counts = "SELECT COUNT(*) FROM image_members; SELECT COUNT(*) FROM task_info; \
                      SELECT COUNT(*) FROM metadef_tags; SELECT COUNT(*) FROM images WHERE name = 'theirs'";
        assert_eq!(target.sql(counts), source.sql(counts));
    }

    assert!(messages[1] < messages[0] + 100, "{messages:?}");
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn backup_has_the_changes_that_fired_no_trigger() {
    let database = filled_database(2);
    let mut node = Setup::new().with_database(&database).start().await;
    node.stop().await;
    database.sql(&format!(
        "SET @glimpse = 1; TRUNCATE image_members; UPDATE images SET name = 'reloaded' WHERE id = '{}'; \
         DELETE FROM images WHERE id = '{}'; UPDATE task_info SET message = 'other'; DELETE FROM metadef_tags; {}",
        id(0),
        id(1),
        new_image(&id(9), "queued", CREATED),
    ));
    let file = node.folder().join("saved");
    let file = file.to_str().unwrap();

    run_registry_command(&node, &["backup", file]).await;

    assert_equal(&node, file, &database.url()).await;
    let target = Database::mysql();
    let restored = Setup::new().with_database(&target).prepare();
    run_registry_command(&restored, &["restore", file]).await;
    let counts = "SELECT COUNT(*) FROM image_members WHERE deleted = 0; \
                  SELECT COUNT(*) FROM images WHERE name = 'reloaded'";
    assert_eq!(target.sql(counts), database.sql(counts));
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn write_to_a_namespace_reads_no_other_namespace() {
    const NAMESPACES: &str = "/v2/metadefs/namespaces";
    let (node, database) = migrate_and_start(Database::mysql()).await;
    let client = node.client();
    for name in ["A", "B"] {
        client
            .post(NAMESPACES, json!({"namespace": name}))
            .await
            .expect(201);
    }
    // These changes fire no trigger, so the node learns only of those whose rows it reads.
    database.sql(&format!(
        "SET @glimpse = 1; UPDATE metadef_namespaces SET description = 'theirs'; \
         INSERT INTO metadef_namespaces (namespace, owner, created_at) VALUES ('C', 'p', '{CREATED}')"
    ));
    let description = async |name: &str| {
        let shown = client.get(&format!("{NAMESPACES}/{name}")).await;
        shown.expect(200).json()["description"].clone()
    };

    let objects = format!("{NAMESPACES}/A/objects");
    client
        .post(&objects, json!({"name": "o"}))
        .await
        .expect(201);

    assert_eq!(description("A").await, "theirs");
    assert_ne!(description("B").await, "theirs");
    client
        .post(NAMESPACES, json!({"namespace": "C"}))
        .await
        .expect(409);
    assert_consistent(&node).await;
}
