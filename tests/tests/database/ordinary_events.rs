//! Tests that a crash of the database, a new login, a wrong clock and a lagging replica cost users nothing.

use futures_util::stream;
use glimpse_tests::{
    Client, Database, MariaDb, Node, Persona, RawConnection, Setup, eventually, random_bytes,
};
use jiff::Timestamp;
use serde_json::json;

use crate::{assert_consistent, id, migrate_and_start, new_image};

/// Returns a node's setup with trusted headers and frequent renewals of its leases.
fn with_short_leases(database: &Database) -> Setup {
    Setup::trusted()
        .with_database(database)
        .set("workers.singleton_lease", "4s")
}

async fn wait_for_next_commit(database: &Database) {
    let version = || database.sql("SELECT version FROM glimpse_head");
    let before = version();
    eventually("a commit", async || (version() != before).then_some(())).await;
}

async fn wait_until_served(client: &Client) {
    eventually("the node serves", async || {
        (client.list("").await.status == 200).then_some(())
    })
    .await;
}

fn has_gone_back(database: &Database) -> bool {
    let sql = "SELECT COUNT(*) FROM glimpse_records WHERE name = 'note/database-went-back'";
    database.sql(sql) == "1"
}

async fn take_hold(client: &Client, id: &str) {
    let path = format!("/v2/images/{id}/glimpse/v1/hold");
    client.call("POST", &path).send().await.expect(200);
}

/// Asserts that a deletion frees its space, and that no one can take a hold on an image that is hidden from them.
async fn assert_nothing_is_protected(node: &Node) {
    let admin = node.client_of(&Persona::admin());
    let id = admin.create_active(json!({}), "data").await;
    let path = format!("/v2/images/{id}/glimpse/v1");
    let manifest = admin.get(&format!("{path}/manifest")).await.expect(200);
    let digest = manifest.header("etag").unwrap().trim_matches('"');
    let stranger = node.client_of(&Persona::member("other"));
    let stranger = stranger.with_header("glimpse-hold", &"a".repeat(64));
    let take = format!("{path}/hold?manifest={digest}&size=4");
    stranger.call("POST", &take).send().await.expect(404);

    admin.remove(&id).await.expect(204);
    eventually("the data is deleted", async || {
        (!node.store_dir().join(&id).exists()).then_some(())
    })
    .await;
    let confirmed = node.command_ok(&["restore", "--confirm"]).await;
    assert!(confirmed.contains("needs no confirmation"), "{confirmed}");
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn crashes_of_an_idle_database_start_no_protection() {
    // With this setting of Kolla-Ansible, a crash loses the commits of up to a second.
    let server = MariaDb::start("innodb-flush-log-at-trx-commit = 0");
    let database = server.create_database().migrated();
    let node = with_short_leases(&database).start().await;
    let admin = node.client_of(&Persona::admin());
    let held = admin.create_active(json!({}), "held").await;
    take_hold(&admin, &held).await;
    database.sql("FLUSH ENGINE LOGS");

    let tenant = node.client_of(&Persona::member("other"));
    for _ in 0..30 {
        wait_for_next_commit(&database).await;
        server.kill().await;
        server.restart().await;
        wait_until_served(&tenant).await;
    }

    assert!(has_gone_back(&database), "no crash has lost a commit");
    assert_nothing_is_protected(&node).await;
    assert_consistent(&node).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn deleted_data_is_kept_only_if_a_crash_has_lost_a_hold() {
    for loses_hold in [false, true] {
        let server = MariaDb::start("");
        let database = server.create_database().migrated();
        let node = with_short_leases(&database).start().await;
        let admin = node.client_of(&Persona::admin());
        let id = admin.create_active(json!({}), "data").await;
        server.save_files();
        if loses_hold {
            take_hold(&admin, &id).await;
        }
        wait_for_next_commit(&database).await;
        wait_until_served(&admin).await;

        server.kill_and_lose_later_writes().await;
        server.restart().await;
        wait_until_served(&admin).await;

        assert!(has_gone_back(&database));
        admin.remove(&id).await.expect(204);
        let holds = node.command_ok(&["hold", "list"]).await;
        assert_eq!(holds.contains(&id), loses_hold, "{holds}");
        if !loses_hold {
            assert_nothing_is_protected(&node).await;
        }
    }
}

/// Restarts the node with a new user of its database.
async fn switch_to_new_user(node: &mut Node, database: &Database) {
    database.sql("GRANT ALL ON * TO second@'127.0.0.1' IDENTIFIED BY 'imagepass'");
    node.stop().await;
    let url = database.url().replace("//image:", "//second:");
    node.configure("registry.url", url);
    node.restart().await;
}

/// Asserts that both the node and another service can write, and that the node sees the other's write.
async fn assert_writable(node: &Node, database: &Database, other_id: &str) {
    node.client().create_active(json!({"a": "b"}), "data").await;
    database.sql(&new_image(other_id, "queued", "2020-01-01 00:00:00"));
    node.client().show(other_id).await.expect(200);
    assert_consistent(node).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn node_writes_after_the_former_user_has_lost_its_access() {
    for removal in ["DROP USER", "REVOKE ALL PRIVILEGES, GRANT OPTION FROM"] {
        let server = MariaDb::start("");
        let (mut node, database) = migrate_and_start(server.create_database()).await;
        switch_to_new_user(&mut node, &database).await;

        database.sql(&format!("{removal} image@'127.0.0.1'"));

        assert_writable(&node, &database, &id(1)).await;
    }
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn check_warns_of_the_former_user_until_a_migration_can_replace_it() {
    let server = MariaDb::start("log-bin = binlog\nserver-id = 1");
    let database = server.create_database();
    database.sql("SET GLOBAL log_bin_trust_function_creators = ON");
    let (mut node, database) = migrate_and_start(database).await;
    database.sql("SET GLOBAL log_bin_trust_function_creators = OFF");
    switch_to_new_user(&mut node, &database).await;

    node.command_ok(&["registry", "migrate"]).await;
    let report = node.command_ok(&["check"]).await;
    assert!(report.contains("run as image@127.0.0.1"), "{report}");
    assert_writable(&node, &database, &id(1)).await;

    database.sql("SET GLOBAL log_bin_trust_function_creators = ON");
    node.command_ok(&["registry", "migrate"]).await;
    database.sql("SET GLOBAL log_bin_trust_function_creators = OFF");
    let report = node.command_ok(&["check"]).await;
    assert!(!report.contains("triggers"), "{report}");
    database.sql("DROP USER image@'127.0.0.1'");
    assert_writable(&node, &database, &id(2)).await;
}

async fn assert_dates_images_correctly(node: &Node) {
    let created = node.client().create(json!({})).await.expect(201);
    let time: Timestamp = created.field("created_at").parse().unwrap();
    let error = time.duration_since(Timestamp::now());
    assert!(error.as_secs().abs() < 3600, "{time}");
}

#[tokio::test]
#[ignore = "needs MariaDB and libfaketime: cargo xtask test --servers --stage database"]
async fn node_that_boots_with_a_wrong_clock_takes_the_servers_time() {
    let library = std::env::var("GLIMPSE_FAKETIME").expect("the path of libfaketime");
    let (right, database) = migrate_and_start(Database::mysql()).await;
    assert_dates_images_correctly(&right).await;

    for (offset, direction) in [("+30d", "ahead"), ("-30d", "behind")] {
        let wrong = Setup::new()
            .with_database(&database)
            .env("LD_PRELOAD", &library)
            .env("FAKETIME", offset)
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
            .env("NO_FAKE_STAT", "1")
            .start()
            .await;
        assert_dates_images_correctly(&wrong).await;
        assert_dates_images_correctly(&right).await;
        let fault = format!("is 4 weeks {direction}");
        wrong.wait_for_status_text(&fault).await;
    }
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn lagging_replica_does_not_hide_the_first_attempt_of_an_upload() {
    const REQUEST: &str = "req-11111111-2222-3333-4444-555555555555";
    const SENT: usize = 32 << 10;
    let (first, database) = migrate_and_start(Database::mysql()).await;
    let id = first.client().create_queued(json!({})).await;
    // A replica that has stopped replicating.
    let replica = Database::mysql();
    replica.sql(&database.dump());
    let setup = Setup::new().with_database(&database);
    let second = setup.set("registry.read_url", replica.url()).start().await;

    let disk = random_bytes(3 * SENT, 1);
    let path = format!("/v2/images/{id}/file");
    let head = format!(
        "PUT {path} HTTP/1.1\r\nhost: a\r\ncontent-type: application/octet-stream\r\n\
         x-openstack-request-id: {REQUEST}\r\ntransfer-encoding: chunked\r\n\r\n{SENT:x}\r\n"
    );
    let mut connection = RawConnection::connect(&first.address()).await;
    let start = [head.as_bytes(), &disk[..SENT], b"\r\n"].concat();
    connection.send(start).await;
    first.client().wait_for_status(&id, "saving").await;
    connection.shutdown_write().await;
    connection.read_to_end().await;
    first.client().wait_for_status(&id, "queued").await;

    let repetition = second
        .client()
        .call("PUT", &path)
        .header("content-type", "application/octet-stream")
        .header("x-openstack-request-id", REQUEST)
        .stream(stream::iter([disk.slice(SENT..)]));
    repetition.send().await.expect(409);
    first.client().wait_for_status(&id, "queued").await;
}
