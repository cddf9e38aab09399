//! Tests for rolling upgrades, in which nodes of the last release and of this build form one cluster.

mod load;
mod raw_view;

use glimpse_tests::{Node, Setup, earlier_binary, eventually, free_port};
use serde_json::{Value, json};

use self::load::{ROLLING_UPGRADE, Step, upgrade_under_load};
use crate::{
    cluster::{
        membership::{join, named_setup},
        setup, start_members, with_long_election_timeout,
    },
    operations::traces::Collector,
};

/// Pairs of an image ID and a text that is both the image's data and its `text` property.
type KnownImages = Vec<(String, String)>;

/// Creates, updates and deletes images through each node, and checks that every node sees the changes.
async fn run_workload(nodes: &[Node], known: &mut KnownImages) {
    for node in nodes {
        let client = node.client();
        let text = format!("data {}", known.len());
        let id = client.create_active(json!({}), text.clone()).await;
        let change = json!([{"op": "add", "path": "/text", "value": text}]);
        client.patch(&id, change).await.expect(200);
        let gone = client.create_queued(json!({})).await;
        client.remove(&gone).await.expect(204);
        for other in nodes {
            assert_image_served(other, &id, &text).await;
            other.client().show(&gone).await.expect(404);
        }
        known.push((id, text));
    }
}

async fn assert_image_served(node: &Node, id: &str, text: &str) {
    let client = node.client();
    assert_eq!(client.show(id).await.expect(200).field("text"), text);
    assert_eq!(client.download(id).await.expect(200).text(), text);
}

async fn transfer_leadership(node: &Node, name: &str) {
    node.wait_for_success(&["cluster", "transfer", name]).await;
}

/// Makes each node the leader in turn and runs the workload under each.
async fn lead_in_turn(nodes: &[Node], known: &mut KnownImages) {
    for (number, node) in nodes.iter().enumerate() {
        transfer_leadership(node, &format!("node-{number}")).await;
        run_workload(nodes, known).await;
    }
    for node in nodes {
        for (id, text) in known.iter() {
            assert_image_served(node, id, text).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn shared_store_upgrade_stays_available() {
    let shared = tempfile::tempdir().unwrap();
    upgrade_under_load(ROLLING_UPGRADE, false, || setup(shared.path())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn local_disk_upgrade_stays_available() {
    upgrade_under_load(ROLLING_UPGRADE, true, || {
        with_long_election_timeout(Setup::new())
    })
    .await;
}

/// The release has the feature level and the formats of this build, so a rollback needs no snapshot.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn finished_upgrade_rolls_back_under_load() {
    let steps = [[0, 1, 2].map(Step::Upgrade), [0, 1, 2].map(Step::RollBack)].concat();
    upgrade_under_load(&steps, true, || with_long_election_timeout(Setup::new())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn cluster_status_shows_each_build() {
    let before = earlier_binary();
    let mut nodes = start_members(3, || {
        with_long_election_timeout(Setup::new()).binary(&before)
    })
    .await;
    nodes[0].stop().await;
    nodes[0].set_binary(None);
    nodes[0].restart().await;
    let own = nodes[0].admin().get_json("/status").await;
    let old = nodes[1].admin().get_json("/status").await;
    assert!(old["commit"].is_string());
    assert_ne!(old["commit"], own["commit"]);

    for leader in ["node-0", "node-1"] {
        transfer_leadership(&nodes[0], leader).await;
        let listed = eventually("both builds are registered", async || {
            let output = nodes[0].command(&["cluster", "status", "-o", "json"]).await;
            let status: Value = serde_json::from_str(&output.stdout).ok()?;
            let listed = &status["nodes"];
            (listed[0]["commit"] == own["commit"] && listed[1]["commit"] == old["commit"])
                .then(|| listed.clone())
        })
        .await;
        assert_eq!(listed[0]["version"], own["version"]);
        assert_eq!(listed[1]["version"], old["version"]);
    }
}

/// Upgrades a cluster node by node, with one rollback, while nodes of both versions join.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn rolling_upgrade_can_roll_back() {
    let before = earlier_binary();
    let shared = tempfile::tempdir().unwrap();
    // Keep the log short, so that a joining node has to receive a snapshot.
    let setup = || {
        setup(shared.path())
            .set("registry.checkpoint_interval", "1s")
            .set("registry.keep_entries", 1)
    };
    let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    let start = |number| setup().binary(&before).member(&ports, number).start();
    let mut nodes = futures_util::future::join_all((0..3).map(start)).await;
    let mut known = KnownImages::new();
    lead_in_turn(&nodes, &mut known).await;
    let member = |number: usize| format!("node-{number}@127.0.0.1:{}", ports[number]);
    for (number, program) in [(0, None), (0, Some(&*before)), (0, None), (1, None)] {
        nodes[number].stop().await;
        nodes[number].set_binary(program);
        nodes[number].restart().await;
        lead_in_turn(&nodes, &mut known).await;
    }
    // Node 2 still runs the old version and is the leader.
    let new = join(named_setup(setup(), "new").0, &member(2), &[]).await;
    transfer_leadership(&nodes[0], "node-0").await;
    let old = join(
        named_setup(setup().binary(&before), "old").0,
        &member(0),
        &[],
    )
    .await;
    for node in [&new, &old] {
        for (id, text) in &known {
            assert_image_served(node, id, text).await;
        }
    }
    nodes.extend([new, old]);
    run_workload(&nodes, &mut known).await;
    let pause = ["worker", "pause", "reaper"];
    nodes[0].command_ok(&pause).await;
    nodes[2].command_ok(&["worker", "resume", "reaper"]).await;
    assert_eq!(nodes[0].audit().await, json!({}));
    run_workload(&nodes, &mut known).await;
    for node in [2, 4] {
        nodes[node].stop().await;
        nodes[node].set_binary(None);
        nodes[node].restart().await;
    }
    run_workload(&nodes, &mut known).await;
    nodes[0].wait_for_success(&pause).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn peers_accept_trace_context() {
    let before = earlier_binary();
    let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    let start = |number| {
        let setup = with_long_election_timeout(Setup::new()).binary(&before);
        setup.member(&ports, number).start()
    };
    let mut nodes = futures_util::future::join_all((0..3).map(start)).await;
    let id = nodes[0].client().create_active(json!({}), "data").await;
    let collector = Collector::start().await;
    let upgraded = &mut nodes[2];
    upgraded.stop().await;
    upgraded.set_binary(None);
    upgraded.configure("tracing.endpoint", collector.0.url.as_str());
    upgraded.configure("tracing.sample_ratio", 1.0);
    upgraded.restart().await;
    assert_eq!(
        upgraded.client().download(&id).await.expect(200).text(),
        "data"
    );
    eventually("a span with a peer's response", async || {
        collector.spans().into_iter().find(|span| {
            let status = span.attributes.get("http.response.status_code");
            span.name.starts_with("peer GET")
                && status.is_some_and(|status| status.starts_with('2'))
        })
    })
    .await;
}
