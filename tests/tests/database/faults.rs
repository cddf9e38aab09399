//! Tests for database servers that fail, lose committed data, run out of space or are configured unusually.

use std::sync::Arc;

use futures_util::future::join_all;
use glimpse_tests::{Database, MariaDb, Setup, SmallDisk, TestAuthority, eventually};
use serde_json::json;

use crate::{
    assert_consistent, id, migrate_and_start, new_image, sql_fault_proxy::SqlFaultProxy,
    wait_for_readiness,
};

/// Returns the configuration for a node with a short database timeout.
fn with_short_timeout(database: &Database) -> Setup {
    Setup::new()
        .set("registry.timeout", "4s")
        .with_database(database)
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn writes_apply_once_despite_connection_loss() {
    let database = Database::mysql().migrated();
    let proxy = SqlFaultProxy::start(database.ports()[0]).await;
    let setup = Setup::new()
        .with_database(&database)
        .set("registry.url", database.url_at(proxy.port));
    let node = setup.set("registry.timeout", "60s").start().await;
    let client = node.client();

    for arrives in [false, true] {
        // Both operations would be rejected if they were applied twice.
        let create = async || {
            client
                .create_queued(json!({"os": "a", "tags": ["t"]}))
                .await
        };
        for messages in 0..60 {
            proxy.cut_after(messages, arrives);
            while !proxy.was_cut() {
                client.remove(&create().await).await.expect(204);
            }
        }
        // Repeat, because the cut may hit a worker's commit instead.
        for _ in 0..3 {
            proxy.cut_at_commit(arrives);
            let id = create().await;
            assert!(proxy.was_cut());
            proxy.cut_at_commit(arrives);
            client.remove(&id).await.expect(204);
            assert!(proxy.was_cut());
        }
    }
    let counts = "SELECT COUNT(*), MIN(deleted) FROM";
    let counts = database.sql(&format!(
        "{counts} images; {counts} image_tags; {counts} image_properties"
    ));
    let first = counts.lines().next().unwrap();
    assert!(
        first.ends_with("|1") && counts.lines().all(|line| line == first),
        "{counts}"
    );
    assert_consistent(&node).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn deadlocked_write_has_bounded_retries() {
    let database = Arc::new(Database::mysql().migrated());
    let setup = Setup::new()
        .with_database(&database)
        .set("registry.retries", 3);
    let node = setup.set("registry.timeout", "60s").start().await;
    let client = node.client();
    let rival = Arc::clone(&database);
    let id = client.create_queued(json!({})).await;
    // Provoke a deadlock. The rival locks the image, waits until the node holds `glimpse_head` and is blocked, and
    // then locks `glimpse_head` too. The server aborts the node's transaction, because it has written less.
    let rival = tokio::task::spawn_blocking(move || {
        rival.sql(
            "CREATE TABLE weight (n INT); BEGIN; INSERT INTO weight SELECT seq FROM seq_1_to_1000; \
             SELECT 1 FROM images FOR UPDATE; DO GET_LOCK(DATABASE(), 0);\nDELIMITER //\n\
             WHILE NOT EXISTS (SELECT 1 FROM information_schema.innodb_lock_waits JOIN information_schema.innodb_trx \
             ON trx_id = blocking_trx_id WHERE trx_mysql_thread_id = CONNECTION_ID()) DO DO SLEEP(0.2); END WHILE//\n\
             SELECT 1 FROM glimpse_head FOR UPDATE// COMMIT//",
        )
    });
    let has_image = async || (database.sql("SELECT IS_FREE_LOCK(DATABASE())") == "0").then_some(());
    eventually("the rival", has_image).await;

    client.tag(&id, "once").await.expect(204);
    rival.await.unwrap();

    // Simulate a deadlock on every attempt. The attempts are counted in a MyISAM table, which is not rolled back.
    database.sql(
        "CREATE TABLE tries (n INT) ENGINE = MyISAM;\nDELIMITER //\n\
         CREATE TRIGGER loses BEFORE INSERT ON image_tags FOR EACH ROW BEGIN \
         INSERT INTO tries VALUES (1); SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213; END//",
    );
    client.tag(&id, "never").await.expect(503);
    assert_eq!(
        database.sql("SELECT COUNT(*) FROM tries; SELECT value FROM image_tags"),
        "4\nonce"
    );
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn node_makes_database_reload_broken_trigger() {
    let (node, database) = migrate_and_start(Database::mysql()).await;
    // The trigger is so long that the statement timeout fires while the server is parsing it.
    database.sql(&format!(
        "DELIMITER //\nCREATE TRIGGER lengthy BEFORE DELETE ON images FOR EACH ROW BEGIN {} END//",
        "DO 1;".repeat(5000)
    ));
    let write = "UPDATE images SET min_ram = min_ram + 1";
    node.client().create_queued(json!({})).await;
    eventually("the server misreads it", async || {
        database.try_sql_error(
            "FLUSH TABLE images; SET max_statement_time = 0.002; SELECT 1 FROM images",
        );
        let refusal = database.try_sql_error(write)?;
        assert!(refusal.contains("has an error in its body"), "{refusal}");
        Some(())
    })
    .await;
    database.sql_error(write);

    node.client().create_queued(json!({})).await;

    database.sql(write);
    assert_consistent(&node).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn each_read_uses_one_sql_statement() {
    let database = Database::mysql().migrated();
    let proxy = SqlFaultProxy::start(database.ports()[0]).await;
    let node = Setup::new()
        .with_database(&database)
        .set("registry.url", database.url_at(proxy.port))
        .start()
        .await;
    let client = node.client();
    join_all((0..25).map(|_| client.create_queued(json!({"os": "a", "tags": ["t"]})))).await;
    join_all((0..25).map(|_| client.list(""))).await;
    let connections = "SELECT COUNT(*) FROM information_schema.processlist WHERE db = DATABASE() AND user = 'image'";
    // The connection from the node's initial check may not have closed yet.
    eventually("two connections", async || {
        (database.sql(connections) == "2").then_some(())
    })
    .await;
    let show = format!("/v2/images/{}", client.create_queued(json!({})).await);

    for path in ["/v2/images?limit=25", &show] {
        let mut counts = Vec::new();
        for _ in 0..21 {
            let before = proxy.message_count();
            client.get(path).await.expect(200);
            counts.push(proxy.message_count() - before);
        }
        // Take the median, because workers also send queries occasionally.
        counts.sort_unstable();
        assert_eq!(counts[10], 1, "{path}: {counts:?}");
    }
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn database_outage_allows_only_stale_reads() {
    let database = Database::mysql().migrated();
    let proxy = SqlFaultProxy::start(database.ports()[0]).await;
    let node = with_short_timeout(&database)
        .set("registry.url", database.url_at(proxy.port))
        .start()
        .await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;

    proxy.set_down(true);
    let (write, read) = tokio::join!(client.create(json!({})), client.show(&id));
    write.expect(503);
    assert_eq!(
        read.expect(503).field("message"),
        "The database is unavailable; try again later"
    );
    let lenient = client.with_header("cache-control", "max-stale=60");
    assert_eq!(lenient.download(&id).await.expect(200).text(), "data");
    assert!(
        wait_for_readiness(&node, 503)
            .await
            .contains("the database is unreachable")
    );

    proxy.set_down(false);
    wait_for_readiness(&node, 200).await;
    assert_eq!(client.list_all("").await, [id]);
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn node_resumes_when_lost_commits_return() {
    let database = Database::mysql().migrated();
    let proxy = SqlFaultProxy::start(database.ports()[0]).await;
    let node = with_short_timeout(&database)
        .set("registry.url", database.url_at(proxy.port))
        .start()
        .await;
    let client = node.client();
    let lagging = database.dump();
    let id = client.create_active(json!({}), "data").await;
    // Simulate a failover: the same address leads to a server with different contents.
    let fail_over = async |to: &str| {
        proxy.set_down(true);
        wait_for_readiness(&node, 503).await;
        let left = database.dump();
        database.sql(to);
        proxy.set_down(false);
        left
    };

    let whole = fail_over(&lagging).await;
    node.wait_until_unready("the database is missing committed changes")
        .await;
    client.show(&id).await.expect(503);
    client.create(json!({})).await.expect(503);

    fail_over(&whole).await;
    wait_for_readiness(&node, 200).await;
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn node_waits_for_lagging_replica_after_failover() {
    const POSITION: &str = "SELECT @@gtid_binlog_pos";
    let servers = [
        MariaDb::start("log-bin = changes\nlog-bin-trust-function-creators = ON"),
        MariaDb::start("server-id = 2"),
    ];
    let primary = servers[0].create_database();
    let replica = servers[1].database_named_like(&primary);
    replica.sql(&format!(
        "SET GLOBAL gtid_slave_pos = '{}'; CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT = {}, \
         MASTER_USER = 'root', MASTER_USE_GTID = slave_pos; START SLAVE",
        primary.sql(POSITION),
        primary.ports()[0]
    ));
    let primary = primary.migrated();
    let catches_up = || {
        let waited = replica.sql(&format!(
            "SELECT MASTER_GTID_WAIT('{}', 60)",
            primary.sql(POSITION)
        ));
        assert_eq!(waited, "0", "{}", replica.sql("SHOW SLAVE STATUS"));
    };
    let proxy = SqlFaultProxy::start(primary.ports()[0]).await;
    let setup = with_short_timeout(&primary).set("registry.url", primary.url_at(proxy.port));
    let node = setup.start().await;
    let client = node.client();
    let early = client.create_queued(json!({"os": "a"})).await;
    catches_up();
    replica.sql("STOP SLAVE");
    let late = client.create_active(json!({}), "data").await;
    primary.sql(&new_image(&id(1), "queued", "2020-01-01 00:00:00"));

    proxy.redirect_to(replica.ports()[0]);
    proxy.set_down(true);
    wait_for_readiness(&node, 503).await;
    proxy.set_down(false);

    node.wait_until_unready("the database is missing committed changes")
        .await;
    client.show(&early).await.expect(503);
    client.create(json!({})).await.expect(503);
    replica.sql("START SLAVE");
    catches_up();
    wait_for_readiness(&node, 200).await;
    assert_eq!(client.download(&late).await.expect(200).text(), "data");
    client.show(&id(1)).await.expect(200);
    client.create_queued(json!({})).await;
    assert_eq!(replica.sql("SELECT COUNT(*) FROM images"), "4");
    assert_consistent(&node).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn replica_reads_include_own_writes() {
    let database = Database::mysql().migrated();
    let replica = Database::mysql();
    let proxy = SqlFaultProxy::start(database.ports()[0]).await;
    let setup = with_short_timeout(&database).set("registry.url", database.url_at(proxy.port));
    let mut node = setup.start().await;
    node.stop().await;
    // A replica that has stopped replicating.
    replica.sql(&database.dump());
    node.configure("registry.read_url", replica.url());
    node.restart().await;
    let id = node.client().create_queued(json!({})).await;

    proxy.set_down(true);
    node.client().show(&id).await.expect(200);
    node.client().create(json!({})).await.expect(503);
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn node_tolerates_unusual_database_server_settings() {
    let server = MariaDb::start(
        "max-allowed-packet = 256K\ndefault-time-zone = +09:00\ninit-connect = 'SET timestamp = 86400'",
    );
    let (node, database) = migrate_and_start(server.create_database()).await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    let created_at = database
        .sql("SELECT created_at FROM images")
        .replace(' ', "T")
        + "Z";
    let age = jiff::Timestamp::now().duration_since(created_at.parse().unwrap());
    assert!(age.as_secs().abs() < 3600, "{created_at}");
    assert_eq!(client.show(&id).await.field("created_at"), created_at);

    let large = |count| {
        json!(serde_json::Map::from_iter((0..count).map(|index| (
            format!("p{index}"),
            json!("v".repeat(60_000))
        ))))
    };
    assert!(
        client
            .create(large(5))
            .await
            .expect(400)
            .text()
            .contains("max_allowed_packet")
    );
    client.create(large(2)).await.expect(201);
    let row = |index| {
        format!(
            "INSERT INTO image_properties (image_id, name, value, created_at, deleted) VALUES ('{id}', 'p{index}', REPEAT('v', 60000), NOW(), 0);"
        )
    };
    database.sql(&String::from_iter((0..5).map(row)));
    client.tag(&id, "t").await.expect(204);
    node.wait_for_log("served without its properties").await;
    assert_eq!(
        database.sql("SELECT COUNT(*) FROM image_properties WHERE deleted = 0"),
        "7"
    );

    database.sql("SET GLOBAL read_only = 1");
    client.create(json!({})).await.expect(503);
    node.wait_for_log("the database is read-only").await;
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    node.admin().get("/ready").await.expect(200);
    let status = node.command(&["status"]).await;
    let statement = "uploads fail: the database is read-only";
    assert!(status.stdout.contains(statement), "{status:?}");

    database.sql("SET GLOBAL read_only = 0");
    client.create(json!({})).await.expect(201);
    let status = node.command(&["status"]).await;
    assert!(!status.stdout.contains(statement), "{status:?}");
}

/// Writes until the full disk makes a write fail. MariaDB may shut down at that point, and is then restarted.
async fn write_until_full(database: Database, disk: &SmallDisk, server: Option<&MariaDb>) {
    let (node, _database) = migrate_and_start(database).await;
    let client = node.client();
    let mut made = Vec::new();
    made.push(client.create_active(json!({}), "data").await);

    disk.fill();
    let refused = loop {
        let response = client.create(json!({"large": "v".repeat(60_000)})).await;
        match response.status {
            201 => made.push(response.field("id")),
            _ => break response.expect(503),
        }
    };
    if server.is_none() {
        assert!(refused.text().contains("is full"));
        assert_eq!(client.download(&made[0]).await.expect(200).text(), "data");
    }

    disk.free();
    if let Some(server) = server {
        server.restart().await;
    }
    made.push(
        client
            .create_queued(json!({"large": "v".repeat(60_000)}))
            .await,
    );
    let there = client.list_all("").await;
    assert!(made.iter().all(|id| there.contains(id)));
    assert_consistent(&node).await;
}

#[tokio::test]
#[ignore = "needs root and MariaDB: cargo xtask test --servers --stage database"]
async fn full_database_disk_loses_no_data() {
    let folder = tempfile::tempdir().unwrap();
    let place = folder.path().join("disk");
    let disk = SmallDisk::mount(place.clone(), "128m");
    write_until_full(Database::sqlite_in(&place), &disk, None).await;
    let server = MariaDb::start_in(&place, "");
    write_until_full(server.create_database(), &disk, Some(&server)).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn database_login_uses_tls_with_password_file() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [files, others] = folders
        .each_ref()
        .map(|folder| TestAuthority::generate().write(folder.path(), "127.0.0.1"));
    let server = MariaDb::start(&format!(
        "ssl-cert = {}\nssl-key = {}",
        files["cert"], files["key"]
    ));
    let database = server.create_database().migrated();
    let password = folders[0].path().join("password");
    database.sql("ALTER USER 'image'@'127.0.0.1' REQUIRE SSL");
    let setup = |authority: &toml::Table, secret: &str| {
        std::fs::write(&password, secret).unwrap();
        let url = format!(
            "{}?ssl_ca={}",
            database.url().replace(":imagepass", ""),
            authority["ca"].as_str().unwrap()
        );
        Setup::new()
            .with_database(&database)
            .set("registry.url", url)
            .set("registry.password_file", password.to_str().unwrap())
    };

    let refused = setup(&others, "imagepass\n")
        .start_expecting_failure()
        .await
        .output;
    assert!(refused.contains("certificate"), "{refused}");
    let refused = setup(&files, "wrong")
        .start_expecting_failure()
        .await
        .output;
    assert!(refused.contains("Access denied"), "{refused}");
    setup(&files, "imagepass\n")
        .start()
        .await
        .client()
        .create_queued(json!({}))
        .await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn mirror_rebuild_survives_repeated_disconnects() {
    let database = Database::mysql().migrated();
    let setup = || {
        Setup::new()
            .with_database(&database)
            .set("registry.history", 8)
            .set("registry.page", 1)
    };
    let first = setup().start().await;
    for _ in 0..200 {
        first.client().create_queued(json!({})).await;
    }
    let proxy = SqlFaultProxy::start(database.ports()[0]).await;
    let setup = setup().set("registry.url", database.url_at(proxy.port));

    proxy.cut_every(70);
    let second = setup.start().await;

    assert!(proxy.was_cut());
    assert!(
        !second
            .complete_log()
            .await
            .contains("rebuilding the local mirror")
    );
    assert_eq!(
        second.client().list_all("").await,
        first.client().list_all("").await
    );
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn node_reconnects_after_primary_demotion() {
    let old = MariaDb::start("");
    let new = Database::mysql();
    let was = old.database_named_like(&new).migrated();
    let proxy = SqlFaultProxy::start(was.ports()[0]).await;
    let node = Setup::new()
        .with_database(&was)
        .set("registry.url", was.url_at(proxy.port))
        .start()
        .await;
    let id = node.client().create_queued(json!({})).await;

    was.sql("SET GLOBAL read_only = 1");
    new.sql(&was.dump());
    proxy.redirect_to(new.ports()[0]);
    new.sql("UPDATE images SET name = 'since'");

    assert_eq!(
        node.client().show(&id).await.expect(200).field("name"),
        "since"
    );
    node.client().tag(&id, "t").await.expect(204);
    assert_eq!(
        [&was, &new].map(|database| database.sql("SELECT COUNT(*) FROM image_tags")),
        ["0", "1"]
    );
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn reads_return_503_until_external_changes_are_loaded() {
    let database = Database::mysql().migrated();
    let setup = Setup::new()
        .with_database(&database)
        .set("registry.timeout", "2s");
    let node = setup.set("registry.page", 1).start().await;

    database.sql(
        "INSERT INTO images (id, status, created_at, deleted, min_disk, min_ram, visibility) \
         SELECT UUID(), 'queued', '2024-01-01' + INTERVAL seq MINUTE, 0, 0, seq, 'public' FROM seq_1_to_4000",
    );

    node.client().list("").await.expect(503);
    // Each image takes one transaction, so the deadline applies to every 500 images rather than to all of them.
    let backlog = || -> u32 {
        let count = database.sql("SELECT COUNT(*) FROM glimpse_inbox");
        count.trim().parse().unwrap()
    };
    let page = loop {
        let before = backlog();
        let page = eventually("a listing or a shorter inbox", async || {
            let page = node.client().list("limit=1").await;
            (page.status != 503 || backlog() + 500 <= before).then_some(page)
        })
        .await;
        if page.status != 503 {
            break page;
        }
    };
    assert_eq!(page.json()["images"][0]["min_ram"], 4000);
    wait_for_readiness(&node, 200).await;
}
