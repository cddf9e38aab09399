//! Tests nodes whose system clock is wrong, using libfaketime.

use std::{fs, path::Path};

use glimpse_tests::{Node, Setup, wait_until};
use jiff::Timestamp;
use serde_json::json;

const RESET: &[&str] = &["clock", "reset", "--yes"];

/// The file is replaced atomically, because libfaketime reads it on every clock access.
pub(super) fn set_clock(folder: &Path, offset: &str) {
    fs::write(folder.join("clock.next"), offset).unwrap();
    fs::rename(folder.join("clock.next"), folder.join("clock")).unwrap();
}

fn setup() -> Setup {
    with_fake_clock(Setup::new().set("workers.reaper.keep_deleted", "7d"))
}

/// Gives the node a system clock that [`set_clock`] can change.
pub(super) fn with_fake_clock(setup: Setup) -> Setup {
    set_clock(setup.folder(), "+0");
    let clock = setup.folder().join("clock");
    let library = std::env::var("GLIMPSE_FAKETIME").expect("the path of libfaketime");
    setup
        .env("LD_PRELOAD", &library)
        .env("FAKETIME_TIMESTAMP_FILE", clock.to_str().unwrap())
        .env("FAKETIME_NO_CACHE", "1")
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        .env("NO_FAKE_STAT", "1")
}

/// Restarts nodes so that, as after a reboot, they cannot tell how long they were down.
async fn reboot(nodes: &mut [Node], offset: &str) {
    for node in nodes.iter_mut() {
        node.stop().await;
        drop(fs::remove_file(node.data_dir().join("CLOCK")));
        set_clock(node.folder(), offset);
    }
    futures_util::future::join_all(nodes.iter_mut().map(Node::restart)).await;
}

async fn days_ahead(node: &Node, id: &str) -> i64 {
    let created = node.client().show(id).await.expect(200).field("created_at");
    let ahead = created
        .parse::<Timestamp>()
        .unwrap()
        .duration_since(Timestamp::now());
    (ahead.as_hours() + 12).div_euclid(24)
}

async fn create_and_check_date(node: &Node, days: i64) -> String {
    let id = node.client().create_active(json!({}), "data").await;
    assert_eq!(days_ahead(node, &id).await, days);
    id
}

async fn wait_for_report(node: &Node, text: &str) {
    for command in ["status", "doctor"] {
        node.wait_for_output(&[command], text).await;
    }
}

/// Makes the reaper search for expired images, and waits until it has done so.
async fn run_reaper(node: &Node) {
    let passes = |status: &serde_json::Value| status["report"]["passes"].as_u64();
    // The first pass that ends may have begun before the request.
    for _ in 0..2 {
        let before = passes(&node.wait_for_worker("reaper", |_| true).await);
        node.command_ok(&["worker", "run", "reaper"]).await;
        node.wait_for_worker("reaper", |status| passes(status) > before)
            .await;
    }
}

async fn check_reset(nodes: &mut [Node], future: &str) {
    reboot(nodes, "+0").await;
    wait_for_report(&nodes[0], "the registry's time is").await;
    nodes[0].command_ok(RESET).await;
    for node in nodes.iter_mut() {
        create_and_check_date(node, 0).await;
        node.kill();
        node.restart().await;
        create_and_check_date(node, 0).await;
        assert_eq!(days_ahead(node, future).await, 0);
    }
}

async fn check_single_node(setup: Setup) {
    let mut nodes = [setup.start().await];
    let client = nodes[0].client();
    let id = create_and_check_date(&nodes[0], 0).await;
    let hold = format!("/v2/images/{id}/glimpse/v1/hold");
    client.call("POST", &hold).send().await.expect(200);
    client.remove(&id).await.expect(204);

    set_clock(nodes[0].folder(), "+30d");
    wait_for_report(&nodes[0], "4 weeks ahead").await;
    run_reaper(&nodes[0]).await;
    nodes[0].kill();
    nodes[0].restart().await;
    create_and_check_date(&nodes[0], 0).await;

    reboot(&mut nodes, "+30d").await;
    let future = create_and_check_date(&nodes[0], 30).await;
    run_reaper(&nodes[0]).await;
    assert!(nodes[0].command_ok(&["hold", "list"]).await.contains(&id));

    check_reset(&mut nodes, &future).await;
    let client = nodes[0].client();
    client.post_action(&id, "restore").await.expect(204);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
}

mod with_tools {
    use glimpse_tests::Database;

    use super::*;
    use crate::cluster::{start_each, with_long_election_timeout};

    #[tokio::test]
    #[ignore = "needs libfaketime: cargo xtask test --stage tools"]
    async fn single_node_keeps_retained_and_held_images_when_its_clock_jumps() {
        check_single_node(setup()).await;
    }

    #[tokio::test]
    #[ignore = "needs libfaketime and sqlite3: cargo xtask test --stage tools"]
    async fn database_keeps_retained_and_held_images_when_a_clock_jumps() {
        let database = Database::sqlite().migrated();
        check_single_node(setup().with_database(&database)).await;
    }

    #[tokio::test]
    #[ignore = "needs libfaketime and sqlite3: cargo xtask test --stage tools"]
    async fn reset_reaches_all_nodes_of_a_database() {
        let database = Database::sqlite().migrated();
        let mut nodes = Vec::new();
        for _ in 0..2 {
            nodes.push(setup().with_database(&database).start().await);
        }
        reboot(&mut nodes, "+30d").await;
        let future = create_and_check_date(&nodes[1], 30).await;
        check_reset(&mut nodes, &future).await;
        nodes[0].command_ok(&["registry", "check"]).await;
    }

    #[tokio::test]
    #[ignore = "needs libfaketime and sqlite3: cargo xtask test --stage tools"]
    async fn database_node_that_boots_behind_grants_valid_holds_and_follows_the_correction() {
        let database = Database::sqlite().migrated();
        let right = setup().with_database(&database).start().await;
        let id = create_and_check_date(&right, 0).await;
        let late = setup().with_database(&database);
        set_clock(late.folder(), "-30d");
        let late = late.start().await;
        wait_for_report(&late, "the registry's time is").await;

        let hold = format!("/v2/images/{id}/glimpse/v1/hold");
        let client = late.client();
        let grant = client.call("POST", &hold).send().await.expect(200).json();
        assert!(grant["expires_in"].as_u64().unwrap() < 30 * 24 * 3600);
        assert!(right.command_ok(&["hold", "list"]).await.contains(&id));

        set_clock(late.folder(), "+0");
        late.wait_for_log("has followed a change of the clocks")
            .await;
        wait_until("the clock is no longer a fault", async || {
            late.metric_with_labels("node_faults", &["clock"]).await == 0.0
        })
        .await;
    }

    #[tokio::test]
    #[ignore = "needs libfaketime: cargo xtask test --stage tools"]
    async fn one_member_cannot_move_the_time_of_a_cluster() {
        let mut nodes = start_each(3, || with_long_election_timeout(setup())).await;
        set_clock(nodes[2].folder(), "+30d");
        wait_for_report(&nodes[0], "the clock of node node-2 is 4 weeks ahead").await;
        create_and_check_date(&nodes[2], 0).await;
        reboot(&mut nodes[2..], "+30d").await;
        create_and_check_date(&nodes[2], 0).await;
        assert_eq!(nodes[2].command(RESET).await.code, Some(1));

        reboot(&mut nodes, "+30d").await;
        let future = create_and_check_date(&nodes[1], 30).await;
        check_reset(&mut nodes, &future).await;
    }
}
