//! Tests for several nodes that share one database. With Galera, each node connects to a different server.

use futures_util::future::join_all;
use glimpse_tests::{Database, Node, Setup, free_port};
use serde_json::json;

use crate::assert_consistent;

async fn start_three_nodes(database: &Database, setup: impl Fn(usize) -> Setup) -> Vec<Node> {
    let url = |number: usize| database.url_at(database.ports()[number % database.ports().len()]);
    join_all((0..3).map(|index| {
        setup(index)
            .with_database(database)
            .set("registry.url", url(index))
            .start()
    }))
    .await
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn nodes_sharing_database_lose_no_update() {
    let database = Database::mysql().migrated();
    let nodes = start_three_nodes(&database, |_| Setup::new().set("registry.timeout", "60s")).await;
    let id = nodes[0].client().create_queued(json!({})).await;

    for number in 0..30 {
        let written = nodes[number % 3]
            .client()
            .replace(&id, "min_disk", json!(number))
            .await
            .expect(200);
        let read = nodes[(number + 1) % 3].client().show(&id).await;
        assert_eq!(
            (read.json(), read.header("etag")),
            (written.json(), written.header("etag"))
        );
    }
    let counts = async |node: &Node| {
        let client = node.client();
        let mut done = 0;
        while done < 8 {
            let read = client.show(&id).await.expect(200);
            let next = json!(read.json()["min_ram"].as_u64().unwrap() + 1);
            match client
                .with_header("if-match", read.header("etag").unwrap())
                .replace(&id, "min_ram", next)
                .await
            {
                written if written.status == 200 => done += 1,
                refused => drop(refused.expect(412)),
            }
        }
    };
    join_all(nodes.iter().map(counts)).await;

    assert_eq!(database.sql("SELECT min_ram FROM images"), "24");
    assert_consistent(&nodes[0]).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn nodes_discover_peers_through_database() {
    let database = Database::mysql().migrated();
    let member = |number| {
        let setup = Setup::new().set("node.name", format!("node-{number}"));
        setup
            .set("cluster.copies", 1)
            .set("cluster.listen", format!("127.0.0.1:{}", free_port()))
    };
    let mut nodes = start_three_nodes(&database, member).await;
    let id = nodes[0].client().create_active(json!({}), "data").await;

    for node in &nodes {
        assert_eq!(node.client().download(&id).await.expect(200).text(), "data");
    }
    nodes[0].kill();
    nodes[0].restart().await;
    let status = nodes[1].command(&["cluster", "status"]).await;
    assert!(
        (0..3).all(|index| status.stdout.contains(&format!("node-{index}"))),
        "{status:?}"
    );
    nodes[2].client().remove(&id).await.expect(204);
    for node in &nodes {
        node.wait_for_file_count(0).await;
    }
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn replicated_node_cannot_join_database_nodes() {
    let [theirs, own] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let member = |name, at: &str| {
        Setup::new()
            .set("node.name", name)
            .set("cluster.listen", at)
    };
    let database = Database::mysql().migrated();
    let node = member("shared", &theirs)
        .with_database(&database)
        .start()
        .await;

    let join = ["cluster", "join", &format!("shared@{theirs}")];
    let refused = member("stranger", &own).prepare().command(&join).await;

    assert!(
        refused.code == Some(1) && refused.stderr.contains("keeps its registry in a database"),
        "{refused:?}"
    );
    let status = node.command(&["cluster", "status"]).await.stdout;
    assert!(
        status.contains("shared") && !status.contains("stranger"),
        "{status}"
    );
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn peer_cleans_up_upload_of_dead_node() {
    let database = Database::mysql().migrated();
    let store = tempfile::tempdir().unwrap();
    let setup = |_| {
        Setup::new()
            .set_store_key("path", store.path().to_str().unwrap())
            .set("limits.upload_lease", "12s")
            .set("workers.singleton_lease", "4s")
    };
    let mut nodes = start_three_nodes(&database, setup).await;
    let client = nodes[1].client();
    let whole = client.create_queued(json!({})).await;
    let dead = client.create_queued(json!({})).await;

    let mut going_on = nodes[1].stalled_upload(&whole, 4).await;
    let _standing = nodes[0].stalled_upload(&dead, 4).await;
    nodes[2].kill();
    nodes[2].restart().await;
    nodes[0].kill();
    client.wait_for_status(&dead, "queued").await;

    assert_eq!(database.sql("SELECT COUNT(*) FROM glimpse_records WHERE name = 'cluster' AND INSTR(record, 'reaper')"), "1");

    going_on.send("d").await;
    client.wait_for_status(&whole, "active").await;
    assert_eq!(nodes[2].client().download(&whole).await.text(), "abcd");
}
