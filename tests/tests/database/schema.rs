//! Tests which databases and data directories a node accepts, and the `glimpse registry` commands.

use glimpse_tests::{Database, MariaDb, Node, Setup};
use serde_json::json;

use crate::{
    assert_consistent, id, migrate_and_start, migration::run_registry_command, new_image, on_both,
};

on_both!(
    doctor_finds_missing_trigger,
    unsuitable_database_is_rejected_with_reason,
    preexisting_images_are_listed_newest_first,
    lost_or_stale_mirror_is_rebuilt,
    earlier_glance_schemas_are_supported,
    later_glance_schemas_with_the_same_tables_are_supported,
    database_snapshot_restores_as_replicated_registry,
    unmigrate_spares_the_tables_of_a_running_node,
);

async fn start_failure(database: &Database) -> String {
    let refused = Setup::new()
        .with_database(database)
        .start_expecting_failure()
        .await;
    assert_eq!(refused.code, Some(1), "{}", refused.output);
    assert!(!refused.output.contains("imagepass"), "{}", refused.output);
    refused.output
}

async fn unsuitable_database_is_rejected_with_reason(database: Database) {
    assert!(
        start_failure(&database)
            .await
            .contains("run `glimpse registry migrate --config ")
    );
    let database = database.migrated();
    let node = Setup::new().with_database(&database).prepare();
    let revision = |name| format!("UPDATE alembic_version SET version_num = '{name}'");
    let half = "2024_1_expand01";
    let whole = "2024_1_contract01";

    for (damage, mend, expected_text) in [
        (
            &*revision("ussuri_contract01"),
            &*revision(whole),
            "ussuri_contract01",
        ),
        (&revision(half), &revision(whole), "glance-manage db sync"),
        (
            "ALTER TABLE tasks RENAME COLUMN user_id TO other",
            "ALTER TABLE tasks RENAME COLUMN other TO user_id",
            "the table tasks does not match the schema revision",
        ),
        (
            "UPDATE glimpse_head SET revision = 9",
            "UPDATE glimpse_head SET revision = 1",
            "at revision 9",
        ),
    ] {
        database.sql(damage);
        let start = start_failure(&database).await;
        let migrate = node.command(&["registry", "migrate"]).await;
        assert!(
            start.contains(expected_text) && migrate.stderr.contains(expected_text),
            "{start} {migrate:?}"
        );
        database.sql(mend);
    }
    // Running the migration again repairs whatever an interrupted migration left behind.
    for (damage, expected_text) in [
        (
            "DROP TRIGGER glimpse_image_tags_delete",
            "no trigger glimpse_image_tags_delete",
        ),
        ("UPDATE glimpse_head SET revision = 0", "has not finished"),
        (
            "UPDATE glimpse_head SET revision = 0; DROP TABLE alembic_version; DROP TABLE metadef_tags",
            "revisions []",
        ),
    ] {
        database.sql(damage);
        let start = start_failure(&database).await;
        assert!(start.contains(expected_text), "{start}");
        assert_eq!(node.command(&["registry", "migrate"]).await.code, Some(0));
        assert_consistent(&node).await;
    }
}

async fn preexisting_images_are_listed_newest_first(database: Database) {
    let database = database.migrated();
    let mut node = Setup::new()
        .set("registry.page", 7)
        .with_database(&database)
        .prepare();
    assert_eq!(node.command(&["registry", "unmigrate"]).await.code, Some(2));
    assert_eq!(
        node.command(&["registry", "unmigrate", "--yes"]).await.code,
        Some(0)
    );
    let second = |number: u32| number * 7 % 10;
    let rows = (0..40).map(|index| {
        new_image(
            &id(index),
            "queued",
            &format!("2020-01-01 00:00:0{}", second(index)),
        )
    });
    database.sql(&rows.collect::<String>());

    let migrated = node.command(&["registry", "migrate", "-o", "json"]).await;
    assert!(
        migrated.stdout.contains("\"to_take_over\": 40"),
        "{migrated:?}"
    );
    node.restart().await;

    let mut wanted = Vec::from_iter(0..40);
    wanted.sort_by_key(|number| std::cmp::Reverse((second(*number), *number)));
    assert_eq!(
        node.client().list_all("limit=6").await,
        Vec::from_iter(wanted.into_iter().map(id))
    );
    let stats = node
        .command(&["registry", "stats", "-o", "json"])
        .await
        .stdout;
    assert!(
        stats.contains("\"images\": 40") && stats.contains("\"glimpse_inbox\": 0"),
        "{stats}"
    );
}

async fn lost_or_stale_mirror_is_rebuilt(database: Database) {
    let database = database.migrated();
    let setup = || {
        Setup::new()
            .set("registry.history", 8)
            .set("registry.page", 3)
            .with_database(&database)
    };
    let (mut away, other) = tokio::join!(setup().start(), setup().start());
    let client = away.client();
    let theirs = other.client();
    let kept = client.create_active(json!({}), "data").await;
    let purged = client.create_queued(json!({})).await;
    let etag = async || client.show(&kept).await.header("etag").unwrap().to_owned();
    let before = etag().await;

    away.stop().await;
    database.sql(&format!("DELETE FROM images WHERE id = '{purged}'"));
    for _ in 0..30 {
        theirs.create_queued(json!({})).await;
    }
    assert_eq!(
        database.sql("SELECT COUNT(*) FROM glimpse_records WHERE record IS NULL"),
        "0"
    );
    away.restart().await;
    away.wait_for_log("too far behind").await;
    assert_eq!(client.list_all("").await, theirs.list_all("").await);

    away.stop().await;
    std::fs::write(away.data_dir().join("registry/mirror.redb"), "rubbish").unwrap();
    away.restart().await;
    assert_eq!(client.list_all("").await, theirs.list_all("").await);
    assert_eq!(etag().await, before);
    assert_eq!(client.download(&kept).await.expect(200).text(), "data");
}

async fn database_snapshot_restores_as_replicated_registry(database: Database) {
    let (mut node, _database) = migrate_and_start(database).await;
    let client = node.client();
    let id = client.create_active(json!({"os": "a"}), "data").await;
    let before = client.show(&id).await.json();
    assert_eq!(
        node.command(&["cluster", "snapshot", "save", "all"])
            .await
            .code,
        Some(0)
    );
    node.stop().await;
    let refused = node
        .command(&["cluster", "snapshot", "restore", "all"])
        .await;
    assert!(
        refused.stderr.contains("registry.type is a database"),
        "{refused:?}"
    );

    node.configure("registry.type", "replicated");
    node.configure("registry.url", "");
    node.spawn();
    assert_eq!(node.wait_for_exit().await.code(), Some(1));
    node.wait_for_log("is the data directory of a database")
        .await;
    std::fs::remove_dir_all(node.data_dir()).unwrap();
    node.command_ok(&["cluster", "snapshot", "restore", "all"])
        .await;
    node.restart().await;

    assert_eq!(client.show(&id).await.json(), before);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    client.tag(&id, "goes on").await.expect(204);
}

#[tokio::test]
#[ignore = "cargo xtask test --servers --stage database"]
async fn data_directory_of_another_registry_is_refused() {
    let (mut on_database, _first) = migrate_and_start(Database::sqlite()).await;
    let mut replicated = Node::start().await;
    let second = Database::sqlite().migrated();
    for (node, message) in [
        (&mut on_database, "another database"),
        (&mut replicated, "a replicated registry"),
    ] {
        node.stop().await;
        node.configure("registry.type", "sqlite");
        node.configure("registry.url", second.url());
        node.spawn();
        assert_eq!(node.wait_for_exit().await.code(), Some(1));
        node.wait_for_log(message).await;
    }
}

async fn doctor_finds_missing_trigger(database: Database) {
    let (node, database) = migrate_and_start(database).await;
    assert_eq!(node.command(&["doctor"]).await.code, Some(0));

    database.sql("DROP TRIGGER glimpse_images_update");

    let output = node.command(&["doctor"]).await;
    assert!(
        output.code == Some(1) && output.stdout.contains("glimpse_images_update"),
        "{output:?}"
    );
}

async fn unmigrate_spares_the_tables_of_a_running_node(database: Database) {
    let (mut node, _database) = migrate_and_start(database).await;
    let unmigrate = ["registry", "unmigrate", "--yes"];
    let image = node.client().create_active(json!({}), "data").await;
    node.command_ok(&["worker", "run", "reaper"]).await;

    let refused = node.command(&unmigrate).await;
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains("stop all nodes"), "{refused:?}");
    assert_eq!(node.client().download(&image).await.text(), "data");
    assert_consistent(&node).await;

    node.kill();
    node.command_ok(&unmigrate).await;
}

async fn earlier_glance_schemas_are_supported(database: Database) {
    let database = database.migrated();
    let mut node = Setup::new().with_database(&database).prepare();
    run_registry_command(&node, &["unmigrate", "--yes"]).await;
    database.sql("DROP TABLE cached_images; DROP TABLE node_reference");
    database.sql(&new_image(&id(1), "queued", "2020-01-01 00:00:00"));
    for release in ["wallaby", "zed", "2023_1"] {
        database.sql(&format!(
            "UPDATE alembic_version SET version_num = '{release}_contract01'"
        ));
        run_registry_command(&node, &["migrate"]).await;
    }
    node.restart().await;
    node.client().show(&id(1)).await.expect(200);
    assert_consistent(&node).await;
    run_registry_command(&node, &["stats"]).await;

    let successor = Setup::new().prepare();
    let url = database.url();
    let imported = run_registry_command(&successor, &["import", "--from", &url]).await;
    assert_eq!(imported["carried"]["images"], 1, "{imported}");
    // Glance's own `db sync` creates the cache tables later, and would fail if they existed.
    database.sql_error("SELECT 1 FROM cached_images");
}

async fn later_glance_schemas_with_the_same_tables_are_supported(database: Database) {
    let database = database.migrated();
    let mut node = Setup::new().with_database(&database).prepare();
    database.sql(&new_image(&id(1), "queued", "2020-01-01 00:00:00"));

    // The first is the state in the middle of Glance's rolling upgrade.
    for revisions in [
        "('2024_1_contract01'), ('2027_1_expand01')",
        "('2027_1_contract01')",
        "('2031_1_contract01')",
    ] {
        database.sql(&format!(
            "DELETE FROM alembic_version; INSERT INTO alembic_version VALUES {revisions}"
        ));
        run_registry_command(&node, &["migrate"]).await;
    }

    for (change, undo, expected_text) in [
        (
            "ALTER TABLE images ADD COLUMN readers TEXT",
            "ALTER TABLE images DROP COLUMN readers",
            "the column images.readers is new",
        ),
        (
            "ALTER TABLE tasks RENAME COLUMN user_id TO other",
            "ALTER TABLE tasks RENAME COLUMN other TO user_id",
            "the column tasks.user_id is missing",
        ),
        (
            "CREATE TABLE image_readers (id INTEGER PRIMARY KEY)",
            "DROP TABLE image_readers",
            "the table image_readers is new",
        ),
    ] {
        database.sql(change);
        let start = start_failure(&database).await;
        assert!(
            start.contains(expected_text) && start.contains("2031_1_contract01"),
            "{start}"
        );
        database.sql(undo);
    }

    node.restart().await;
    node.client().show(&id(1)).await.expect(200);
    assert_consistent(&node).await;

    // Glance must find its own revision after going back.
    node.kill();
    run_registry_command(&node, &["unmigrate", "--yes"]).await;
    let revision = database.sql("SELECT version_num FROM alembic_version");
    assert_eq!(revision.trim(), "2031_1_contract01");
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn missing_trigger_privilege_is_detected_early() {
    let server = MariaDb::start("log-bin = binlog\nserver-id = 1");
    let (database, empty) = (server.create_database(), server.create_database());
    let trust = |value: &str| {
        database.sql(&format!(
            "SET GLOBAL log_bin_trust_function_creators = {value}"
        ))
    };
    let assert_refused = async |node: &Node, args: &[&str]| {
        let output = node.command(&[&["registry"], args].concat()).await;
        let has_advice = output.stderr.contains("until the cut-over has ended");
        assert!(output.code == Some(1) && has_advice, "{output:?}");
    };
    let node = Setup::new().with_database(&database).prepare();
    assert_refused(&node, &["migrate"]).await;
    assert_eq!(database.sql("SHOW TABLES"), "");
    trust("ON");
    run_registry_command(&node, &["migrate"]).await;

    trust("OFF");
    let successor = Setup::new().prepare();
    let url = database.url();
    let dry_run = run_registry_command(&successor, &["import", "--from", &url, "--dry-run"]).await;
    assert!(
        dry_run["flaws"].to_string().contains("triggers"),
        "{dry_run}"
    );
    assert_refused(&successor, &["import", "--from", &url]).await;
    let replicated = Setup::new().start().await;
    assert_refused(&replicated, &["export", "--to", &empty.url(), "--dry-run"]).await;

    trust("ON");
    let imported =
        run_registry_command(&successor, &["import", "--from", &url, "--cut-over"]).await;
    assert_eq!(imported["cut_over"], true);
}

#[tokio::test]
#[ignore = "needs MariaDB and openssl: cargo xtask test --servers --stage database"]
async fn database_x509_v1_certificate_error_suggests_disabling_tls() {
    let folder = tempfile::tempdir().unwrap();
    // Since OpenSSL 3.2, `openssl x509 -req` creates version 3 certificates, and `req -x509v1` is needed for
    // version 1.
    let script = "openssl req -newkey rsa:2048 -nodes -subj /CN=db -keyout key.pem -out request.pem && \
                  { openssl req -x509v1 -in request.pem -key key.pem -out cert.pem || \
                    openssl x509 -req -in request.pem -signkey key.pem -out cert.pem; }";
    let mut shell = std::process::Command::new("sh");
    let created = shell.args(["-c", script]).current_dir(&folder).output();
    assert!(created.unwrap().status.success());
    let path = folder.path().display();
    let server = MariaDb::start(&format!(
        "ssl-cert = {path}/cert.pem\nssl-key = {path}/key.pem"
    ));

    let database = server.create_database();
    let output = Setup::new()
        .with_database(&database)
        .start_expecting_failure()
        .await
        .output;
    let names_both = output.contains("X.509 version 1") && output.contains("ssl_mode=disabled");
    assert!(names_both, "{output}");
    let url = format!("{}?ssl_mode=disabled", database.url());
    let setup = Setup::new()
        .with_database(&database)
        .set("registry.url", url);
    let mut node = setup.prepare();
    run_registry_command(&node, &["migrate"]).await;
    node.restart().await;
    node.client().create_queued(json!({})).await;
}

/// Deployment tools migrate before each start of a node.
#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn repeated_migration_writes_nothing() {
    let server = MariaDb::start("");
    let database = server.create_database().migrated();
    database.sql("SET GLOBAL read_only = 1");

    let node = Setup::new().with_database(&database).prepare();
    node.command_ok(&["registry", "migrate"]).await;
    let again = node.command(&["registry", "migrate", "--again"]).await;
    assert!(again.stderr.contains("read-only"), "{again:?}");
}
