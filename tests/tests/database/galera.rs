//! Tests that need a three-node Galera cluster. One of them kills a server, so they run last and one at a time.

use std::{
    cell::{Cell, RefCell},
    io::Write as _,
    process::Stdio,
};

use futures_util::future::join_all;
use glimpse_tests::{Database, Node, Setup, eventually, glimpse};
use serde_json::json;

use crate::{assert_consistent, sql_fault_proxy::SqlFaultProxy};

fn setup_for_server(database: &Database, port: u16) -> Setup {
    let setup = Setup::new()
        .with_database(database)
        .set("registry.timeout", "60s");
    setup.set("registry.url", database.url_at(port))
}

#[tokio::test]
#[ignore = "needs Galera: cargo xtask test --servers --stage database"]
async fn no_update_is_lost_without_causal_reads() {
    let database = Database::mysql().migrated();
    let start = |port: &u16| {
        setup_for_server(&database, *port)
            .set("registry.causal_reads", false)
            .start()
    };
    // Start a node on each server first, so that every server is known to have the tables.
    let first = setup_for_server(&database, database.ports()[0])
        .start()
        .await;
    let id = first.client().create_queued(json!({})).await;
    for port in database.ports() {
        setup_for_server(&database, *port).start().await;
    }
    let nodes = join_all(database.ports().iter().map(start)).await;
    let counts = async |node: &Node| {
        for _ in 0..10 {
            eventually("an update", async || {
                let read = node.client().show(&id).await.expect(200);
                let next = json!(read.json()["min_ram"].as_u64().unwrap() + 1);
                let client = node
                    .client()
                    .with_header("if-match", read.header("etag").unwrap());
                match client.replace(&id, "min_ram", next).await {
                    written if written.status == 200 => Some(()),
                    refused => Some(refused.expect(412)).and(None),
                }
            })
            .await;
        }
    };

    join_all(nodes.iter().map(counts)).await;

    assert_eq!(database.sql("SELECT min_ram FROM images"), "30");
}

#[tokio::test]
#[ignore = "needs Galera: cargo xtask test --servers --stage database"]
async fn galera_certification_failure_is_retried() {
    let database = Database::mysql().migrated();
    let nodes = join_all(
        database.ports()[..2]
            .iter()
            .map(|port| setup_for_server(&database, *port).start()),
    )
    .await;
    let lost = || {
        database.sql(
            "SELECT SUM(variable_value) FROM information_schema.global_status \
             WHERE variable_name IN ('wsrep_local_cert_failures', 'wsrep_local_bf_aborts')",
        )
    };
    let before = lost();
    let created = Cell::new(0);

    eventually("a write that loses", async || {
        let create = async |node: &Node| node.client().create_queued(json!({})).await;
        created.set(
            created.get()
                + join_all(nodes.iter().cycle().take(8).map(create))
                    .await
                    .len(),
        );
        (lost() != before).then_some(())
    })
    .await;

    assert_eq!(
        database.sql("SELECT COUNT(*) FROM images"),
        created.get().to_string()
    );
}

#[tokio::test]
#[ignore = "needs Galera: cargo xtask test --servers --stage database"]
async fn silently_rolled_back_transaction_is_retried() {
    let database = Database::mysql().migrated();
    let proxy = SqlFaultProxy::start(database.ports()[0]).await;
    let node = setup_for_server(&database, proxy.port).start().await;
    let client = node.client();
    let mut made = 0;

    for commands in 0..40 {
        proxy.roll_back_after(commands);
        while !proxy.was_cut() {
            let id = client
                .create_queued(json!({"os": "a", "tags": ["t"]}))
                .await;
            client.remove(&id).await.expect(204);
            made += 1;
        }
    }

    for table in ["images", "image_tags", "image_properties"] {
        let rows = database.sql(&format!("SELECT COUNT(*), MIN(deleted) FROM {table}"));
        assert_eq!(rows, format!("{made}|1"), "{table}");
    }
    assert_consistent(&node).await;
}

/// Runs the command with which a container or a unit begins when it is restarted.
async fn assert_db_sync_creates_no_trigger(database: &Database) {
    let folder = tempfile::tempdir().unwrap();
    let url = database.url_at(database.ports()[1]);
    let config = format!("[database]\nconnection = {url}\n");
    std::fs::write(folder.path().join("glance-api.conf"), config).unwrap();

    let args = [
        "glance-manage",
        "--config-file",
        "glance-api.conf",
        "db_sync",
    ];
    let output = glimpse(folder.path(), &args, &[]).await;
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(
        output.stderr.contains("would block the Galera"),
        "{output:?}"
    );
}

/// Loads a dump through another server than the node's. The load stands still, with a table locked, until the node has
/// noticed that the triggers of that table are missing.
async fn restore_dump_that_stalls(dump_args: &[&str]) {
    const LOCK: &str = "LOCK TABLES `image_properties` WRITE;\n";
    let database = Database::mysql().migrated();
    let setup = setup_for_server(&database, database.ports()[1]);
    let node = setup.set("registry.timeout", "10s").start().await;
    let client = node.client();
    let saved = client.create_queued(json!({"os": "a"})).await;
    // This also waits until the server that makes the dump has the image.
    assert_eq!(database.sql("SELECT id FROM images"), saved);
    let dump = database.dump_with(dump_args);
    let late = client.create_queued(json!({})).await;

    let (start, rest) = dump.split_once(LOCK).unwrap();
    let mut shell = database.sql_shell_command();
    let mut load = shell.stdin(Stdio::piped()).spawn().unwrap();
    let mut input = load.stdin.take().unwrap();
    write!(input, "{start}{LOCK}").unwrap();
    eventually("the dump has created the table anew", async || {
        let sql = "SELECT COUNT(*) FROM information_schema.triggers \
                   WHERE trigger_schema = DATABASE() AND event_object_table = 'image_properties'";
        let tables = database.sql("SHOW TABLES LIKE 'image_properties'");
        (database.sql(sql) == "0" && !tables.is_empty()).then_some(())
    })
    .await;

    // The first write comes before the node's periodic check, and the second one after it.
    client.create(json!({"os": "b"})).await.expect(503);
    node.wait_for_log("would block the Galera cluster").await;
    client.create(json!({"os": "b"})).await.expect(503);
    assert_db_sync_creates_no_trigger(&database).await;
    write!(input, "{rest}").unwrap();
    drop(input);
    assert!(load.wait().unwrap().success());

    if dump_args.contains(&"--skip-triggers") {
        node.command_ok(&["registry", "migrate"]).await;
    }
    eventually("the node serves the dump", async || {
        (client.show(&late).await.status == 404).then_some(())
    })
    .await;
    assert_eq!(client.show(&saved).await.expect(200).json()["os"], "a");
    client.create_queued(json!({})).await;
    assert_consistent(&node).await;
}

#[tokio::test]
#[ignore = "needs Galera: cargo xtask test --servers --stage database"]
async fn slow_dump_loads_through_another_server() {
    restore_dump_that_stalls(&["--triggers"]).await;
}

#[tokio::test]
#[ignore = "needs Galera: cargo xtask test --servers --stage database"]
async fn slow_dump_without_triggers_waits_for_a_migration() {
    restore_dump_that_stalls(&["--skip-triggers"]).await;
}

#[tokio::test]
#[ignore = "needs Galera: cargo xtask test --servers --stage database"]
async fn slow_dump_of_only_glances_tables_meets_no_write() {
    restore_dump_that_stalls(&["image_properties", "images"]).await;
}

#[tokio::test]
#[ignore = "needs Galera: cargo xtask test --servers --stage database"]
async fn writes_apply_once_across_server_failover() {
    let database = Database::mysql().migrated();
    let [first, second, third] = database.ports().try_into().expect("three servers");
    let proxy = SqlFaultProxy::start(third).await;
    let nodes = [
        setup_for_server(&database, first).start().await,
        setup_for_server(&database, proxy.port).start().await,
    ];
    let created = RefCell::new(Vec::new());
    let write = async |node: &Node| {
        for _ in 0..60 {
            let id = node.client().create_queued(json!({"os": "a"})).await;
            created.borrow_mut().push(id);
        }
    };
    let kill = async {
        eventually("some writes", async || {
            (created.borrow().len() >= 10).then_some(())
        })
        .await;
        proxy.redirect_to(second);
        Database::kill_server(third);
    };

    tokio::join!(write(&nodes[0]), write(&nodes[1]), write(&nodes[1]), kill);

    let mut created = created.into_inner();
    created.sort();
    assert_eq!(
        database.sql("SELECT image_id FROM image_properties ORDER BY 1"),
        created.join("\n")
    );
    assert_eq!(nodes[1].client().list_all("").await.len(), 180);
    assert_consistent(&nodes[0]).await;
}
