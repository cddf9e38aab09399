//! Tests for a connected node that comes back with its name, but with an empty data directory and an empty store.

use glimpse_tests::{Database, Node, Setup, eventually, free_port};
use serde_json::json;

use crate::wait_for_readiness;

fn member(database: &Database, name: &str, port: u16) -> Setup {
    Setup::new()
        .with_database(database)
        .set("node.name", name)
        .set("cluster.listen", format!("127.0.0.1:{port}"))
}

/// Starts the nodes `one` and `two`, and uploads an image of which each has a copy. `port` is that of `two`.
async fn start_pair(database: &Database, port: u16) -> (Node, Node, String) {
    let one = member(database, "one", free_port()).start().await;
    let two = member(database, "two", port).start().await;
    let client = one.client();
    let image = client.create_queued(json!({})).await;
    eventually("the nodes accept an upload", async || {
        (client.upload(&image, "data").await.status == 204).then_some(())
    })
    .await;
    one.wait_for_file_count(1).await;
    two.wait_for_file_count(1).await;
    (one, two, image)
}

async fn health(node: &Node) -> u16 {
    node.client().get("/healthcheck").await.status
}

#[tokio::test]
#[ignore = "cargo xtask test --servers --stage database"]
async fn rebuilt_node_rejoins_and_gets_its_copies_again() {
    let database = Database::sqlite().migrated();
    let port = free_port();
    let (_one, mut two, image) = start_pair(&database, port).await;

    // It comes back first at the same address, and then at another.
    for port in [port, free_port()] {
        drop(two);
        two = member(&database, "two", port).start().await;

        assert_eq!(health(&two).await, 200);
        let data = two.client().download(&image).await.expect(200);
        assert_eq!(data.text(), "data");
        two.wait_for_file_count(1).await;
    }
}

#[tokio::test]
#[ignore = "cargo xtask test --servers --stage database"]
async fn rebuilt_node_is_unhealthy_until_it_reaches_a_member() {
    let database = Database::sqlite().migrated();
    let port = free_port();
    let (mut one, two, image) = start_pair(&database, port).await;
    drop(two);
    one.kill();

    let mut two = member(&database, "two", port).prepare();
    two.restart_until(503).await;
    let reasons = wait_for_readiness(&two, 503).await;
    assert!(reasons.contains("has not reached any other"), "{reasons}");
    assert_eq!(health(&two).await, 503);

    one.restart().await;
    wait_for_readiness(&two, 200).await;
    two.client().download(&image).await.expect(200);

    // From then on, it does not depend on the other members.
    one.kill();
    two.kill();
    two.restart().await;
    assert_eq!(health(&two).await, 200);
}

#[tokio::test]
#[ignore = "cargo xtask test --servers --stage database"]
async fn node_does_not_take_the_name_of_a_running_member() {
    let database = Database::sqlite().migrated();
    let (_one, two, image) = start_pair(&database, free_port()).await;

    let mut duplicate = member(&database, "two", free_port()).prepare();
    duplicate.restart_until(503).await;

    let reasons = wait_for_readiness(&duplicate, 503).await;
    assert!(reasons.contains("is running at"), "{reasons}");
    assert_eq!((health(&duplicate).await, health(&two).await), (503, 200));
    two.client().download(&image).await.expect(200);
}
