//! Tests that a cluster with only local disks keeps two copies of each image while nodes fail, join and leave.

use std::{collections::BTreeSet, fs};

use bytes::Bytes;
use glimpse_tests::{
    Node, Setup, assert_contains, eventually, free_address, random_bytes, wait_until,
};
use serde_json::json;

use crate::{
    cluster::{
        self,
        membership::{join, member_address, named_setup},
        node_local_stores::with_one_copy,
        start_each, with_long_election_timeout,
    },
    workers::repair::{corrupt_file, wait_for_content, with_fast_workers, with_placement},
};

const MIB: usize = 1 << 20;

type Images = Vec<(String, Bytes)>;

fn with_two_copies(setup: Setup) -> Setup {
    let setup =
        with_fast_workers(with_long_election_timeout(setup)).set("workers.singleton_lease", "2s");
    with_placement(setup, json!([{"store": "local", "copies": 2}]))
}

/// Uploads `count` images, round-robin through the nodes.
async fn upload(nodes: &[Node], count: usize) -> Images {
    let mut images = Vec::new();
    for (number, node) in nodes.iter().cycle().take(count).enumerate() {
        let data = random_bytes(
            if number == 0 {
                2 * MIB + 1
            } else {
                1000 + number
            },
            number as u64,
        );
        images.push((
            node.client().create_active(json!({}), data.clone()).await,
            data,
        ));
    }
    images
}

fn images_stored_on(node: &Node) -> BTreeSet<String> {
    let name = |file: std::path::PathBuf| file.file_name().unwrap().to_str().unwrap().to_owned();
    node.stored_files().into_iter().map(name).collect()
}

/// Waits until the nodes hold exactly `copies` intact copies of each image and no other files, and no replicator has a
/// backlog.
pub(crate) async fn wait_for_copies(nodes: &[Node], images: &Images, copies: usize) {
    eventually(&format!("{copies} copies of each image"), async || {
        for node in nodes {
            let doctor = node.admin().call("POST", "/doctor/copies").send().await;
            let is_healthy = doctor.status == 200 && !doctor.text().contains("image ");
            let backlog = &node.wait_for_worker("replicator", |_| true).await["report"]["backlog"];
            (is_healthy && backlog == 0).then_some(())?;
        }
        let is_kept = |(id, data): &(String, Bytes)| {
            let intact = |node: &&Node| {
                fs::read(node.store_dir().join(id)).is_ok_and(|found| found == *data)
            };
            nodes.iter().filter(intact).count() == copies
        };
        let files: usize = nodes.iter().map(|node| images_stored_on(node).len()).sum();
        (images.iter().all(is_kept) && files == copies * images.len()).then_some(())
    })
    .await;
}

/// Runs a pass of the node's replicator over all images, and waits until the work that it found is done.
pub(crate) async fn run_replicator(node: &Node) {
    let passes = |status: &serde_json::Value| status["report"]["passes"].as_u64();
    let before = passes(&node.wait_for_worker("replicator", |_| true).await);
    node.command(&["worker", "run", "replicator"]).await;
    node.wait_for_worker("replicator", |status| {
        passes(status) > before && status["report"]["backlog"] == 0
    })
    .await;
}

/// Requests a drain of `node-1` until the command reports `reason` as the obstacle.
async fn wait_for_drain_obstacle(asked: &Node, reason: &str) {
    wait_until(reason, async || {
        let drain = ["cluster", "drain", "node-1", "--no-wait"];
        asked.command(&drain).await.stdout.contains(reason)
    })
    .await;
}

/// Asserts that every node serves every image, once the cluster has a leader.
async fn assert_all_served(nodes: &[Node], images: &Images) {
    for node in nodes {
        for (id, data) in images {
            let client = node.client();
            wait_until("a leader", async || client.show(id).await.status == 200).await;
            assert!(client.download(id).await.expect(200).body == *data);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn images_stay_available_during_node_replacement() {
    let setup = || with_two_copies(Setup::new()).set("workers.node_down_timeout", "3s");
    let mut nodes = start_each(3, setup).await;
    let images = upload(&nodes, 18).await;
    wait_for_copies(&nodes, &images, 2).await;

    // Move leadership to a node that survives. Without a leader no node responds, whatever is on its disk.
    cluster::make_first_node_lead(&nodes).await;
    let clients = [nodes[0].client(), nodes[1].client()];
    let read = images.clone();
    let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
    let reader = tokio::spawn(async move {
        while stopped.try_recv().is_err() {
            for client in &clients {
                for (id, data) in &read {
                    assert!(client.download(id).await.expect(200).body == *data);
                }
            }
        }
    });
    let mut destroyed = nodes.pop().unwrap();
    destroyed.kill();
    assert!(!images_stored_on(&destroyed).is_empty());
    fs::remove_dir_all(destroyed.data_dir()).unwrap();
    assert_all_served(&nodes, &images).await;
    wait_for_copies(&nodes, &images, 2).await;

    let door = member_address(&nodes[0], "node-0").await;
    nodes.push(join(named_setup(setup(), "node-2").0, &door, &["--replace"]).await);
    wait_until("the new node is being filled", async || {
        !images_stored_on(&nodes[2]).is_empty()
    })
    .await;
    assert_all_served(&nodes, &images).await;
    wait_for_copies(&nodes, &images, 2).await;
    stop.send(()).expect("a download has failed");
    reader.await.unwrap();

    for (id, _) in &images {
        nodes[1].client().remove(id).await.expect(204);
    }
    for node in &nodes {
        node.wait_for_file_count(0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_copy_is_repaired_from_peer() {
    let nodes = start_each(2, || with_two_copies(Setup::new())).await;
    let images = upload(&nodes, 2).await;
    wait_for_copies(&nodes, &images, 2).await;
    for (node, (id, data)) in nodes.iter().zip(&images) {
        let file = node.store_dir().join(id);
        corrupt_file(&file, 0);
        node.command(&["worker", "run", "store-auditor"]).await;
        wait_for_content(&file, data).await;
    }
    wait_for_copies(&nodes, &images, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_sole_copy_is_restored_from_peer_cache() {
    // Pin the image to this node. Otherwise the other node would take the image over if this node were killed before
    // the registry knew about it.
    let rule = json!([{"store": "local", "nodes": ["node-0"]}]);
    let mut nodes = start_each(2, || {
        with_placement(
            with_fast_workers(with_long_election_timeout(Setup::new())),
            rule.clone(),
        )
    })
    .await;
    let (id, data) = &upload(&nodes, 1).await[0];
    nodes[1].client().download(id).await.expect(200);
    nodes[0].kill();
    fs::remove_dir_all(nodes[0].data_dir().join("cache")).unwrap();
    nodes[0].restart().await;
    let file = nodes[0].store_dir().join(id);
    fs::remove_file(&file).unwrap();
    nodes[0].command(&["worker", "run", "store-scanner"]).await;
    wait_for_content(&file, data).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn placement_rules_put_copy_in_each_rack() {
    let rack = |nodes: &[&str]| json!({"store": "local", "nodes": nodes});
    let rules = json!([rack(&["node-0", "node-1"]), rack(&["node-2", "nod-3"])]);
    let nodes = start_each(3, || {
        with_placement(with_two_copies(Setup::new()), rules.clone())
    })
    .await;
    let images = upload(&nodes, 9).await;
    wait_for_copies(&nodes, &images, 2).await;
    assert_eq!(images_stored_on(&nodes[2]).len(), images.len());
    let reported = nodes[0].command(&["doctor", "copies"]).await.stdout;
    assert!(
        reported.contains(r#""nod-3" is not a member"#),
        "{reported}"
    );
    wait_until("the last of a rack is not drained", async || {
        let drain = ["cluster", "drain", "node-2", "--no-wait"];
        let reported = nodes[0].command(&drain).await;
        reported.stdout.contains("needs 2 nodes")
    })
    .await;
    assert_eq!(images_stored_on(&nodes[2]).len(), images.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_without_copies_keeps_the_second_copy() {
    let rules = json!([
        {"store": "local", "max_size": "1MiB"},
        {"store": "local", "min_size": "2MiB", "nodes": ["node-1", "node-2"]},
    ]);
    let nodes = start_each(3, || {
        with_placement(with_two_copies(Setup::new()), rules.clone())
    })
    .await;
    let images = upload(&nodes, 3).await;
    wait_for_copies(&nodes, &images, 2).await;

    let (large, _) = &images[0];
    wait_until("only the rule's nodes have the large image", async || {
        let holds = |node: &Node| images_stored_on(node).contains(large);
        Vec::from_iter(nodes.iter().map(holds)) == [false, true, true]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn placement_skips_node_with_full_disk() {
    let setup = || {
        with_two_copies(Setup::new())
            .set("workers.node_down_timeout", "4s")
            .set("workers.quarantine", "1h")
    };
    let mut nodes = start_each(3, setup).await;
    nodes[2].stop().await;
    nodes[2].configure("node.keep_free", "1024TiB");
    nodes[2].restart().await;
    cluster::wait_for_leader(&nodes).await;
    let images = upload(&nodes[..2], 16).await;
    wait_for_copies(&nodes, &images, 2).await;
    assert!(images_stored_on(&nodes[2]).is_empty());
    nodes[2].wait_for_log("node.keep_free").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_moves_restorable_deleted_image() {
    let setup =
        || with_fast_workers(with_one_copy(Setup::new())).set("workers.reaper.keep_deleted", "1h");
    let nodes = start_each(2, setup).await;
    let images = upload(&nodes[1..], 1).await;
    let id = images[0].0.as_str();
    nodes[1].client().remove(id).await.expect(204);
    wait_for_drain_obstacle(&nodes[0], "holds no copies").await;
    nodes[1].wait_for_file_count(0).await;
    nodes[0].command_ok(&["image", "restore", id]).await;
    wait_for_copies(&nodes[..1], &images, 1).await;
    assert_all_served(&nodes[..1], &images).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_verifies_copies_of_deleted_images() {
    let setup = || {
        with_fast_workers(with_long_election_timeout(Setup::new()))
            .set("workers.node_down_timeout", "2s")
            .set("workers.reaper.keep_deleted", "1h")
            .set("workers.replicator.keep_spooled", "1h")
    };
    let copies = |count: usize| json!([{"store": "local", "copies": count}]);
    let mut nodes = start_each(2, || with_placement(setup(), copies(2))).await;
    let images = upload(&nodes, 1).await;
    wait_for_copies(&nodes, &images, 2).await;
    let (id, data) = &images[0];
    nodes[0].client().remove(id).await.expect(204);
    wait_for_drain_obstacle(&nodes[0], "needs 2 nodes").await;

    // With only one copy required, the drain can proceed. But the other copy that the image record lists is gone.
    let other = nodes[0].store_dir().join(id);
    nodes.iter_mut().for_each(Node::kill);
    fs::remove_file(&other).unwrap();
    for node in &mut nodes {
        node.configure("placement", toml::Value::try_from(copies(1)).unwrap());
    }
    futures_util::future::join_all(nodes.iter_mut().map(Node::restart)).await;
    nodes[1].wait_for_file_count(0).await;
    assert!(fs::read(&other).unwrap() == *data);

    nodes[1].kill();
    let spool = nodes[1].data_dir().join("spool");
    fs::create_dir(&spool).unwrap();
    fs::write(spool.join(".glimpse-store"), "").unwrap();
    fs::write(spool.join(id), data).unwrap();
    nodes[1].restart().await;
    wait_for_drain_obstacle(&nodes[0], "in the node's spool").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_node_can_leave_cluster() {
    for copies in [1, 2] {
        let setup = || match copies {
            1 => {
                with_fast_workers(with_one_copy(Setup::new())).set("workers.singleton_lease", "2s")
            }
            _ => with_two_copies(Setup::new()),
        };
        let mut nodes = start_each(3, setup).await;
        let images = upload(&nodes, 12).await;
        wait_for_copies(&nodes, &images, copies).await;
        let drained = nodes[0].command(&["cluster", "drain", "node-2"]).await;
        assert!(
            drained
                .stdout
                .ends_with("node-2 holds no copies: it can be removed\n"),
            "{}",
            drained.stderr
        );
        nodes[2].wait_for_file_count(0).await;
        nodes[0].command_ok(&["cluster", "remove", "node-2"]).await;
        nodes.pop().unwrap().kill();
        wait_for_copies(&nodes, &images, copies).await;
        assert_all_served(&nodes, &images).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_preserves_required_copies_of_standalone_data() {
    let mut first = with_two_copies(Setup::new())
        .set("node.name", "one")
        .start()
        .await;
    let images = upload(std::slice::from_ref(&first), 3).await;
    first.stop().await;
    let address = free_address();
    first.configure("cluster.listen", address.as_str());
    first.restart().await;
    let second = join(
        named_setup(with_two_copies(Setup::new()), "two").0,
        &format!("one@{address}"),
        &[],
    )
    .await;
    let nodes = [first, second];
    wait_for_copies(&nodes, &images, 2).await;

    let output = nodes[1]
        .command(&["cluster", "drain", "one", "--no-wait"])
        .await;
    assert_contains(
        &output.stdout,
        "needs 2 nodes in store local, and 1 are left",
    );
    let doctor = nodes[0].command(&["doctor", "copies"]).await.stdout;
    assert!(doctor.contains("is being drained"), "{doctor}");
    nodes[1]
        .command(&["cluster", "drain", "one", "--cancel"])
        .await;
    wait_for_copies(&nodes, &images, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_directory_counts_as_one_copy() {
    let shared = tempfile::tempdir().unwrap();
    let nodes = start_each(3, || with_two_copies(cluster::setup(shared.path()))).await;
    let first = upload(&nodes, 1).await;
    for node in &nodes {
        node.wait_for_output(&["doctor", "copies"], "each node has its own directory")
            .await;
    }
    let images = [first, upload(&nodes, 6).await].concat();
    let drained = nodes[0].command(&["cluster", "drain", "node-2"]).await;
    assert!(
        drained.stdout.ends_with("it can be removed\n"),
        "{}",
        drained.stderr
    );
    for node in &nodes {
        run_replicator(node).await;
    }
    nodes[0]
        .wait_for_worker("reaper", |status| status["report"]["backlog"] == 0)
        .await;
    for (id, data) in &images {
        assert!(fs::read(shared.path().join("images").join(id)).unwrap() == *data);
    }
}
