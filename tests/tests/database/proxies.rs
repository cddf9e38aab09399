//! Tests for nodes behind a proxy that shares the server's sessions among its clients, or replaces them.

use glimpse_tests::{Database, Node, Setup};
use serde_json::json;

use crate::{assert_consistent, sql_fault_proxy::SqlFaultProxy};

async fn start_behind_proxy() -> (Node, SqlFaultProxy, Database) {
    let database = Database::mysql().migrated();
    // On Galera, the node and the test's own statements then use different servers.
    let proxy = SqlFaultProxy::start(*database.ports().last().unwrap()).await;
    let setup = Setup::new()
        .with_database(&database)
        .set("registry.url", database.url_at(proxy.port))
        .set("registry.timeout", "60s");
    (setup.start().await, proxy, database)
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn node_sees_what_other_clients_write_in_its_sessions() {
    let (node, proxy, database) = start_behind_proxy().await;
    let client = node.client();
    proxy.share_sessions(&[
        "INSERT INTO images (id, name, status, created_at, deleted, min_disk, min_ram, visibility) \
         VALUES (UUID(), 'theirs', 'queued', '2020-01-01', 0, 0, 0, 'public')",
        "COMMIT",
    ]);
    for _ in 0..3 {
        let id = client.create_queued(json!({})).await;
        client.remove(&id).await.expect(204);
    }
    proxy.share_sessions(&[]);

    let ids = database.sql("SELECT id FROM images WHERE name = 'theirs'");
    assert!(ids.lines().count() >= 6, "{ids}");
    for id in ids.lines() {
        client.show(id).await.expect(200);
    }
    assert_consistent(&node).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn settings_of_other_clients_cause_no_stale_read_or_wrong_text() {
    let (node, proxy, database) = start_behind_proxy().await;
    let client = node.client();
    for settings in ["SET autocommit = 0", "SET wsrep_sync_wait = 0"] {
        proxy.share_sessions(&[
            settings,
            "SET NAMES latin1, sql_mode = '', @glimpse = NULL",
            "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ",
        ]);
        let id = client.create_queued(json!({"name": "Grüße"})).await;
        let stored = database.sql(&format!(
            "SELECT CHAR_LENGTH(name) FROM images WHERE id = '{id}'"
        ));
        assert_eq!(stored, "5");

        for min_ram in 1..10 {
            database.sql(&format!("UPDATE images SET min_ram = {min_ram}"));
            let image = client.show(&id).await.expect(200).json();
            assert_eq!(image["min_ram"], min_ram);
            assert_eq!(image["name"], "Grüße");
        }
    }
    assert_consistent(&node).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn silently_replaced_session_fails_no_request() {
    let (node, proxy, database) = start_behind_proxy().await;
    let client = node.client();
    let mut created = 0;
    for commands in 0..12 {
        proxy.reset_session_after(commands);
        while !proxy.was_cut() {
            let id = client.create_queued(json!({"tags": ["t"]})).await;
            client.remove(&id).await.expect(204);
            created += 1;
        }
    }

    let rows = database.sql("SELECT COUNT(*), MIN(deleted) FROM images");
    assert_eq!(rows, format!("{created}|1"));
    assert_consistent(&node).await;
}
