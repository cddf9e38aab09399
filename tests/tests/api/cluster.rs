//! Tests for clusters. This module has the shared setup, and checks that every node shows an acknowledged write.

mod backup;
mod build_identity;
mod clocks;
mod copied_directories;
mod data_loss;
pub(crate) mod durable_uploads;
mod erased_disks;
mod failing_sources;
mod faulty_stores;
mod handover;
pub(crate) mod health;
mod join_tokens;
mod last_copy;
mod links;
mod lost_writes;
mod maintenance;
pub(crate) mod membership;
mod node_keys;
pub(crate) mod node_local_stores;
mod replicas;
mod restored_names;
mod resumed_imports;
mod rolling_restart;
mod single_fetch;
mod sparse_copies;
mod thundering_herd;
mod unconnected;
mod unmounted_disks;
mod upgrade;

use std::{cmp::Reverse, path::Path};

use futures_util::future::join_all;
use glimpse_tests::{
    Client, Node, Persona, Setup, eventually, free_port, random_bytes, wait_until,
};
use serde_json::{Value, json};
use tempfile::TempDir;

const MIB: usize = 1 << 20;

/// Starts a cluster of `count` nodes that share one file store.
pub(crate) async fn start(count: usize) -> (TempDir, Vec<Node>) {
    let shared = tempfile::tempdir().unwrap();
    let nodes = start_each(count, || setup(shared.path())).await;
    (shared, nodes)
}

/// Starts a new cluster and waits until every node has announced its disks.
///
/// A node reports ready before it has announced them. Until then it does not know which copies are its own, and the
/// placement of a copy can still change, which leaves an extra file until the next audit.
pub(crate) async fn start_each(count: usize, setup: impl Fn() -> Setup) -> Vec<Node> {
    let nodes = start_members(count, setup).await;
    wait_for_announcements(&nodes).await;
    nodes
}

/// Starts a new cluster, without waiting until its nodes have announced their disks.
pub(crate) async fn start_members(count: usize, setup: impl Fn() -> Setup) -> Vec<Node> {
    let ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
    join_all((0..count).map(|number| setup().member(&ports, number).start())).await
}

pub(crate) async fn wait_for_announcements(nodes: &[Node]) {
    for node in nodes {
        let has_announced = |status: &Value| status["report"]["details"]["announced"] == true;
        node.wait_for_worker("presence", has_announced).await;
    }
}

pub(crate) fn setup(shared: &Path) -> Setup {
    let images = shared.join("images").to_string_lossy().into_owned();
    with_long_election_timeout(Setup::new().set_store_key("path", images))
}

/// Lengthens the election timeout, so that a busy machine is not mistaken for a lost leader.
pub(crate) fn with_long_election_timeout(setup: Setup) -> Setup {
    setup.set("registry.election_ticks", 30)
}

/// Waits for a leader and returns its index in `nodes`.
pub(crate) async fn wait_for_leader(nodes: &[Node]) -> usize {
    eventually("a leader", async || {
        for (number, node) in nodes.iter().enumerate() {
            let status = node.admin().get_json("/status").await;
            if status["registry"]["leader"] == status["raft_id"] {
                return Some(number);
            }
        }
        None
    })
    .await
}

/// Transfers the leadership to `node-0`.
async fn make_first_node_lead(nodes: &[Node]) {
    wait_until("the first node leads", async || {
        nodes[0].command(&["cluster", "transfer", "node-0"]).await;
        wait_for_leader(nodes).await == 0
    })
    .await;
}

/// Waits until `node` lists exactly `count` members, all of which vote.
async fn wait_for_voter_count(node: &Node, count: usize) {
    eventually(&format!("{count} voters"), async || {
        let output = node.command(&["cluster", "status", "-o", "json"]).await;
        let status: Value = serde_json::from_str(&output.stdout).ok()?;
        let listed = status["nodes"].as_array()?;
        let votes = |node: &Value| node["role"] == "leader" || node["role"] == "voter";
        (listed.len() == count && listed.iter().all(votes)).then_some(())
    })
    .await;
}

async fn raft_ids(nodes: &[Node]) -> Vec<u64> {
    let mut ids = Vec::new();
    for node in nodes {
        let status = node.admin().get_json("/status").await;
        ids.push(status["raft_id"].as_u64().unwrap());
    }
    ids
}

/// Returns the indexes of `raft_ids` by falling rendezvous score for `key`, which all versions must compute alike.
fn rank_owners(raft_ids: &[u64], key: &[u8]) -> Vec<usize> {
    let key = u64::from_le_bytes(*key.first_chunk().unwrap());
    let mut owners = Vec::from_iter(0..raft_ids.len());
    owners.sort_by_key(|at| {
        let mut x = key ^ raft_ids[*at].wrapping_mul(0x9e37_79b9_7f4a_7c15);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Reverse(x ^ (x >> 31))
    });
    owners
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_leader_kill() {
    let (_shared, mut nodes) = start(3).await;
    let mut known = Vec::new();
    for node in &nodes {
        let id = node.client().create_queued(json!({})).await;
        let data = random_bytes(2 * MIB + 1, known.len() as u64);
        node.client().upload(&id, data.clone()).await.expect(204);
        for other in &nodes {
            let other = other.client();
            assert_eq!(other.show(&id).await.expect(200).field("status"), "active");
            assert_eq!(other.download(&id).await.expect(200).body, data);
        }
        known.push(id);
    }
    // Stage the data on one node and import it through another.
    let id = nodes[0].client().create_queued(json!({})).await;
    nodes[0].client().stage(&id, "staged").await.expect(204);
    nodes[1].client().import_staged(&id).await.expect(202);
    nodes[2].client().wait_for_status(&id, "active").await;
    let lost = wait_for_leader(&nodes).await;
    nodes[lost].kill();
    let left: Vec<&Node> = (0..3).filter(|n| *n != lost).map(|n| &nodes[n]).collect();
    let id = eventually("a write without the old leader", async || {
        let created = left[0].client().create(json!({})).await;
        (created.status == 201).then(|| created.field("id"))
    })
    .await;
    left[1].client().show(&id).await.expect(200);
    nodes[lost].restart().await;
    let back = nodes[lost].client();
    for id in known.iter().chain([&id]) {
        back.show(id).await.expect(200);
    }
    back.remove(&known[0]).await.expect(204);
    for node in &nodes {
        node.client().show(&known[0]).await.expect(404);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_access_applies_on_every_node() {
    let shared = tempfile::tempdir().unwrap();
    let trusting = || setup(shared.path()).set("auth.mode", "trusted-headers");
    let nodes = start_each(3, trusting).await;
    let of = |project: &str| {
        let persona = Persona::member(project);
        let clients = nodes.iter().map(|node| node.client_of(&persona));
        clients.collect::<Vec<_>>()
    };
    let (owners, members) = (of("alpha"), of("beta"));
    let admin = nodes[1].client_of(&Persona::admin());
    let data = random_bytes(2 * MIB, 4);
    let id = owners[0]
        .create_active(json!({"visibility": "shared"}), data.clone())
        .await;
    let expect = async |clients: &[Client], status: u16| {
        for client in clients {
            let response = client.download(&id).await.expect(status);
            assert_eq!(response.body == data, status == 200);
        }
    };
    owners[0].share(&id, "beta").await.expect(200);
    expect(&owners, 200).await;
    expect(&members, 200).await;
    let member = format!("/v2/images/{id}/members/beta");
    owners[2].delete(&member).await.expect(204);
    expect(&members, 404).await;
    admin.post_action(&id, "deactivate").await.expect(204);
    expect(&owners, 403).await;
    admin.post_action(&id, "reactivate").await.expect(204);
    expect(&owners, 200).await;
    owners[0].remove(&id).await.expect(204);
    expect(&owners, 404).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_reads_work_without_quorum() {
    let (_shared, mut nodes) = start(3).await;
    let id = nodes[0].client().create_queued(json!({})).await;
    let data = random_bytes(MIB, 1);
    nodes[0]
        .client()
        .upload(&id, data.clone())
        .await
        .expect(204);
    let taking = |age: &str| nodes[2].client().with_header("cache-control", age);
    let old = taking("max-stale=3600");
    // A slightly stale view on that node is acceptable to this client.
    wait_until("an answer that tells its age", async || {
        let response = old.show(&id).await;
        let is_active = response.status == 200 && response.field("status") == "active";
        is_active && response.header("age").is_some()
    })
    .await;
    let fresh = nodes[2].client();
    let newest = taking("max-stale=0");
    nodes[0].kill();
    nodes[1].kill();
    fresh.show(&id).await.expect(503);
    let shown = old.show(&id).await.expect(200);
    assert_eq!(shown.field("status"), "active");
    assert!(shown.header("age").unwrap().parse::<u64>().unwrap() < 3600);
    let listed = old.list("").await.expect(200).json();
    assert_eq!(listed["images"][0]["id"], id.as_str());
    assert_eq!(old.download(&id).await.expect(200).body, data);
    newest.show(&id).await.expect(503);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_without_images_keeps_serving_after_rejecting_wiped_member() {
    let (_shared, mut nodes) = start(3).await;
    // A member rejects the new disk only if it has seen the old one.
    for node in &nodes {
        eventually("all disks are known", async || {
            let members = std::fs::read_to_string(node.data_dir().join("MEMBERS")).ok()?;
            (members.matches("founder-").count() == 3).then_some(())
        })
        .await;
    }
    let lost = (wait_for_leader(&nodes).await + 1) % 3;
    nodes[lost].kill();
    std::fs::remove_dir_all(nodes[lost].data_dir()).unwrap();
    nodes[lost].restart_until(503).await;
    for kept in [&nodes[(lost + 1) % 3], &nodes[(lost + 2) % 3]] {
        kept.wait_for_log("rejected a connection from a node").await;
        kept.client().list("").await.expect(200);
        kept.client().get("/healthcheck").await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_erased_disk_cannot_rejoin() {
    let (_shared, mut nodes) = start(3).await;
    let id = nodes[0].client().create_queued(json!({})).await;
    let lost = (wait_for_leader(&nodes).await + 1) % 3;
    nodes[lost].kill();
    std::fs::remove_dir_all(nodes[lost].data_dir()).unwrap();
    nodes[lost].restart_until(503).await;
    let kept = &nodes[(lost + 1) % 3];
    wait_until("a word about it", async || {
        let reported = "rejected a connection from a node";
        kept.log().contains(reported)
    })
    .await;
    kept.client().show(&id).await.expect(200);
    kept.client().create_queued(json!({})).await;
    // The rejected node gets no messages from its peers and keeps reporting that it has no leader.
    nodes[lost].client().show(&id).await.expect(503);
    let reason = nodes[lost].admin().get("/ready").await.expect(503).text();
    assert!(reason.contains("no leader"), "{reason}");
}
