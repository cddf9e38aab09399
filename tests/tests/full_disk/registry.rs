//! Tests that a registry whose disk fills up refuses writes in time, and keeps serving reads and deletions.

use std::cell::RefCell;

use futures_util::future::join_all;
use glimpse_tests::{
    Client, Database, Node, Persona, Random, Setup, SmallDisk, eventually, free_port,
};
use serde_json::{Value, json};

/// How many clients write at once.
const WRITERS: usize = 4;

/// Returns a configuration in which everything is small, and the disk for its data directory.
fn on_small_disk(setup: Setup) -> (Setup, SmallDisk) {
    let disk = SmallDisk::mount(setup.folder().join("data"), "64m");
    let setup = setup
        .set("cache.size", "4MiB")
        .set("node.keep_free", "0")
        .set("registry.segment_size", "4MiB")
        .set("registry.checkpoint_size", "1MiB");
    (setup, disk)
}

/// Returns properties of any size up to the largest record.
fn random_properties(random: &mut Random) -> Value {
    let length = 1 << random.below(16);
    let length = length + random.below(length).min(27_000);
    let properties =
        (0..=random.below(16)).map(|number| (format!("p{number}"), json!("x".repeat(length))));
    Value::Object(properties.collect())
}

/// Creates and changes images until several writes in a row are refused. Returns the IDs of the images.
async fn write_until_full(client: Client, mut random: Random) -> Vec<String> {
    let mut ids: Vec<String> = Vec::new();
    let mut refusals = 0;
    while refusals < 5 {
        let response = match random.below(4) {
            0 if !ids.is_empty() => {
                client
                    .tag(
                        &ids[random.below(ids.len())],
                        &random.below(100).to_string(),
                    )
                    .await
            }
            1 if !ids.is_empty() => {
                let value = "y".repeat(random.below(60_000));
                let patch = json!([{"op": "add", "path": "/more", "value": value}]);
                client.patch(&ids[random.below(ids.len())], patch).await
            }
            _ => client.create(random_properties(&mut random)).await,
        };
        match response.status {
            201 => ids.push(response.field("id")),
            200 | 204 => {}
            503 => {
                refusals += usize::from(response.text().contains("disk"));
                continue;
            }
            _ => panic!("{response:?}"),
        }
        refusals = 0;
    }
    ids
}

async fn wait_for_status(
    what: &str,
    status: u16,
    request: impl AsyncFn() -> glimpse_tests::TestResponse,
) {
    eventually(what, async || {
        (request().await.status == status).then_some(())
    })
    .await;
}

/// Fills the disks of a new cluster, restarts it, deletes all images, and expects room for a new one.
async fn fill_and_recover(count: usize, random: &mut Random) {
    let ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
    let setups = (0..count).map(|number| match count {
        1 => on_small_disk(Setup::new()),
        _ => on_small_disk(Setup::new().member(&ports, number)),
    });
    let (setups, _disks): (Vec<_>, Vec<_>) = setups.unzip();
    let mut nodes: Vec<Node> = join_all(setups.into_iter().map(Setup::start)).await;
    let writers = nodes.iter().cycle().take(WRITERS);
    let writers = writers
        .map(|node| write_until_full(node.client(), Random::new(random.below(usize::MAX) as u64)));
    let ids = join_all(writers).await.concat();
    for node in &mut nodes {
        assert!(node.is_running(), "{}", node.log());
        node.kill();
    }
    join_all(nodes.iter_mut().map(Node::restart)).await;
    for (id, node) in ids.iter().zip(nodes.iter().cycle()) {
        let client = node.client();
        wait_for_status("a read", 200, async || client.show(id).await).await;
        eventually("a deletion", async || {
            matches!(client.remove(id).await.status, 204 | 404).then_some(())
        })
        .await;
    }
    for node in &mut nodes {
        let client = node.client();
        wait_for_status("a write", 201, async || client.create(json!({})).await).await;
        let log = node.complete_log().await;
        assert!(!log.contains("damage"), "{log}");
    }
}

/// Runs `FULL_DISK_ROUNDS` rounds, by default two. `FULL_DISK_SEED` replays the writes.
async fn run_rounds(nodes: usize) {
    let rounds = std::env::var("FULL_DISK_ROUNDS").map_or(2, |value| value.parse().unwrap());
    let mut random = Random::from_env("FULL_DISK_SEED");
    for round in 1..=rounds {
        fill_and_recover(nodes, &mut random).await;
        println!("{nodes} nodes: round {round} of {rounds} passed");
    }
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn one_node_survives_random_writes_that_fill_its_disk() {
    run_rounds(1).await;
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn three_nodes_survive_random_writes_that_fill_their_disks() {
    run_rounds(3).await;
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn nearly_full_leader_hands_over_and_writes_continue() {
    let ports = [free_port(), free_port(), free_port()];
    let member = |number| Setup::new().member(&ports, number);
    let (small, disk) = on_small_disk(member(0));
    let nodes = join_all([small, member(1), member(2)].map(Setup::start)).await;
    nodes[0]
        .command_ok(&["cluster", "transfer", "node-0"])
        .await;

    // Leave more than the 1 MiB at which the disk is full, and less than the 17 MiB that are enough.
    let reserved = nodes[0].data_dir().join("reserved");
    std::fs::write(&reserved, vec![1_u8; 10 * crate::MIB]).unwrap();
    disk.fill();
    std::fs::remove_file(reserved).unwrap();
    nodes[0]
        .wait_for_metric("registry_leader", |leads| leads == 0.0)
        .await;
    for node in &nodes {
        let client = node.client();
        wait_for_status("a write", 201, async || client.create(json!({})).await).await;
    }
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn node_starts_on_full_disk() {
    let (setup, disk) = on_small_disk(Setup::new());
    let mut node = setup.start().await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    node.kill();
    disk.fill();
    // The node is not ready, so that a load balancer prefers the others, but it serves.
    node.restart_until(503).await;
    wait_for_status("a read", 200, async || client.show(&id).await).await;
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    client.create(json!({})).await.expect(503);
    let status = node.command(&["status"]).await.stdout;
    assert!(status.contains("disk is nearly full"), "{status}");
    client.remove(&id).await.expect(204);
    disk.free();
    wait_for_status("a write", 201, async || client.create(json!({})).await).await;
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn one_project_cannot_exhaust_registry_space() {
    let (setup, _disk) = on_small_disk(Setup::trusted());
    let node = setup.start().await;
    let greedy = node.client_of(&Persona::member("greedy"));
    let large = json!({"text": "x".repeat(60_000)});
    let refused = loop {
        let response = greedy.create(large.clone()).await;
        if response.status != 201 {
            break response.expect(503);
        }
    };
    assert!(refused.text().contains("share"), "{refused:?}");
    for other in [Persona::member("modest"), Persona::admin()] {
        node.client_of(&other)
            .create(large.clone())
            .await
            .expect(201);
    }
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn snapshot_install_waits_for_disk_space() {
    let port = free_port();
    let setup = Setup::new().set("registry.checkpoint_size", "1MiB");
    let mut first = setup.member(&[port], 0).start().await;
    let mut last = String::new();
    for _ in 0..100 {
        last = first
            .client()
            .create_queued(json!({"text": "x".repeat(60_000)}))
            .await;
    }
    // A clean stop compacts the log, so that a new member needs a snapshot.
    first.stop().await;
    first.restart().await;
    let (setup, _disk) = on_small_disk(Setup::new());
    let mut second = setup
        .set("node.name", "second")
        .set("cluster.listen", format!("127.0.0.1:{}", free_port()))
        .prepare();
    let member = format!("node-0@127.0.0.1:{port}");
    second.command_ok(&["cluster", "join", &member]).await;
    // This leaves room for the log and for receiving 6 MB, but not for installing them.
    let filler = second.data_dir().join("filler");
    std::fs::write(&filler, vec![1_u8; 42 * crate::MIB]).unwrap();
    second.spawn();
    second.wait_for_log("installing the snapshot needs").await;
    assert!(second.is_running(), "{}", second.log());
    std::fs::remove_file(filler).unwrap();
    let client = second.client();
    wait_for_status("a read", 200, async || client.show(&last).await).await;
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn node_survives_disk_filling_during_checkpoints() {
    let (setup, disk) = on_small_disk(Setup::new());
    let mut node = setup.start().await;
    let client = node.client();
    let ids = RefCell::new(Vec::new());
    let create = async || {
        let response = client.create(json!({"text": "x".repeat(60_000)})).await;
        ids.borrow_mut()
            .extend((response.status == 201).then(|| response.field("id")));
        response.status
    };
    for _ in 0..10 {
        for _ in 0..4 {
            eventually("a write", async || (create().await == 201).then_some(())).await;
        }
        // The node deletes its spare log segment to make room for a checkpoint, and the filler takes that space.
        let refusal = eventually("a refusal", async || (create().await == 503).then_some(()));
        disk.keep_full_during(refusal).await;
    }
    assert!(node.is_running(), "{}", node.log());
    node.kill();
    node.restart().await;
    for id in &ids.into_inner() {
        client.show(id).await.expect(200);
    }
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn node_with_database_serves_while_its_own_disk_is_full() {
    let database = Database::sqlite().migrated();
    let (setup, disk) = on_small_disk(Setup::new().with_database(&database));
    let mut node = setup
        .set("registry.checkpoint_interval", "1s")
        .set("registry.table_cache", "4MiB")
        .start()
        .await;
    let client = node.client();
    let ids = RefCell::new(Vec::new());
    let write_until_logged = async |message: &str| {
        eventually(message, async || {
            let response = client.create(json!({"text": "x".repeat(20_000)})).await;
            ids.borrow_mut().push(response.expect(201).field("id"));
            node.log().contains(message).then_some(())
        })
        .await;
    };
    let message = "a checkpoint waits in memory";
    disk.keep_full_during(write_until_logged(message)).await;
    write_until_logged("wrote the checkpoint that waited").await;

    // The restarted node has more changes to fetch than it normally keeps in memory.
    disk.fill();
    for _ in 0..100 {
        let response = client.create(json!({"text": "x".repeat(60_000)})).await;
        ids.borrow_mut().push(response.expect(201).field("id"));
    }
    assert!(node.stop().await.success(), "{}", node.log());
    node.restart_until(503).await;
    for id in &ids.into_inner() {
        client.show(id).await.expect(200);
    }
    assert!(node.stop().await.success(), "{}", node.log());
    assert!(!node.log().contains("rebuilding"), "{}", node.log());
}
