//! Tests that metrics, commands, the health check and the log show what is wrong with a cluster, and nothing else.

use futures_util::future::join_all;
use glimpse_tests::{
    Fault, FaultProxy, Node, Setup, Signal, assert_contains, free_address, free_port, glimpse,
    wait_until,
};
use serde_json::{Value, json};

use crate::cluster::{
    make_first_node_lead,
    membership::{join, member_address, named_setup},
    start, start_each, wait_for_leader, with_long_election_timeout,
};

/// Starts a cluster in which each node has its own store directory.
async fn start_with_local_disks(count: usize, copies: i64) -> Vec<Node> {
    start_each(count, || {
        with_long_election_timeout(Setup::new()).set("cluster.copies", copies)
    })
    .await
}

/// Waits until a scrape has the given line.
pub(super) async fn wait_for_series(node: &Node, series: &str) {
    wait_until(series, async || {
        let text = node.admin().get("/metrics").await.expect(200).text();
        text.lines().any(|line| line == series)
    })
    .await;
}

async fn wait_for_doctor_to_pass(node: &Node) {
    node.wait_for_success(&["doctor", "cluster", "copies"])
        .await;
}

pub(crate) async fn wait_for_healthcheck(node: &Node, status: u16, reason: &str) {
    wait_until(reason, async || {
        let response = node.client().get("/healthcheck").await;
        let has_reason = response.status == status && response.json()["reasons"] == json!([reason]);
        // HAProxy's default check must agree.
        let options = node.client().call("OPTIONS", "/").send().await;
        has_reason && options.status == status
    })
    .await;
}

async fn command_json(node: &Node, args: &[&str]) -> Value {
    let output = node.command(&[args, &["-o", "json"]].concat()).await;
    output.json()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_reports_dead_voter() {
    let mut nodes = start_with_local_disks(3, 2).await;
    let dead = (wait_for_leader(&nodes).await + 1) % 3;
    let name = format!("node-{dead}");
    let others = [(dead + 1) % 3, (dead + 2) % 3];
    // The replicator may move copies. With this many images, the node keeps some of them.
    for _ in 0..16 {
        nodes[dead].client().create_active(json!({}), "data").await;
    }
    let reachable = |value: u8| format!("cluster_peer_reachable{{peer=\"{name}\"}} {value}");
    for node in others.map(|number| &nodes[number]) {
        wait_for_series(
            node,
            &format!("cluster_peer_lag_entries{{peer=\"{name}\"}} 0"),
        )
        .await;
        wait_for_series(node, "cluster_quorum_margin 1").await;
        wait_for_doctor_to_pass(node).await;
    }

    nodes[dead].kill();
    for node in others.map(|number| &nodes[number]) {
        wait_for_series(node, &reachable(0)).await;
        wait_for_series(node, "cluster_quorum_margin 0").await;
        node.wait_for_metric("images_short_of_reachable_copies", |value| value > 0.0)
            .await;
        // The replicator still waits for the node to come back.
        assert_eq!(node.metric("images_short_of_copies").await, 0.0);

        let status = command_json(node, &["status"]).await;
        let peer = &status["cluster"]["peers"][&name];
        assert_eq!(peer["reachable"], false, "{status}");
        assert_eq!(status["cluster"]["quorum"]["margin"], 0, "{status}");
        assert_eq!(peer["feature_level"], status["feature_level"]);
        assert!(status["images"]["short_of_reachable_copies"].as_u64() > Some(0));
        assert!(status["warnings"].to_string().contains(&name), "{status}");

        let table = node.command(&["cluster", "status"]).await.stdout;
        let row = table.lines().find(|line| line.starts_with(&name)).unwrap();
        assert!(row.ends_with("unreachable"), "{table}");
        assert!(
            table.contains("2 of 3 voters reachable, margin 0"),
            "{table}"
        );
        assert!(
            table.contains("images: 0 lost, ")
                && !table.contains(", 0 short")
                && table.contains("with only one recorded copy"),
            "{table}"
        );

        let doctor = node.command(&["doctor", "cluster", "copies"]).await;
        assert_eq!(doctor.code, Some(1));
        for text in [
            "is unreachable",
            "has no margin",
            &format!("unreachable: {name}"),
        ] {
            assert_contains(&doctor.stdout, text);
        }
        node.client().get("/healthcheck").await.expect(200);
    }

    nodes[dead].restart().await;
    for node in others.map(|number| &nodes[number]) {
        wait_for_series(node, &reachable(1)).await;
        wait_for_series(node, "images_short_of_reachable_copies 0").await;
        wait_for_doctor_to_pass(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_are_unknown_until_replacement_has_scanned() {
    let mut nodes = start_with_local_disks(3, 2).await;
    let asked = wait_for_leader(&nodes).await;
    let lost = (asked + 1) % 3;
    let id = nodes[lost].client().create_active(json!({}), "data").await;
    nodes[lost].kill();
    let node = &nodes[asked];
    node.command_ok(&["worker", "pause", "store-scanner"]).await;
    let member = member_address(node, &format!("node-{asked}")).await;
    let setup = with_long_election_timeout(Setup::new()).set("cluster.copies", 2);
    let (setup, _) = named_setup(setup, &format!("node-{lost}"));
    let replacement = join(setup, &member, &["--replace"]).await;

    node.wait_for_output(&["doctor", "copies"], "has not yet checked")
        .await;
    wait_for_series(node, "images_short_of_reachable_copies 0").await;
    node.wait_for_output(&["cluster", "status"], "images: unknown")
        .await;

    replacement
        .command_ok(&["worker", "resume", "store-scanner"])
        .await;
    wait_for_doctor_to_pass(node).await;
    node.wait_for_output(&["cluster", "status"], "0 lost, 0 short")
        .await;
    let stores = [node, &nodes[(asked + 2) % 3], &replacement].map(Node::store_dir);
    assert!(stores.iter().filter(|dir| dir.join(&id).exists()).count() >= 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_peer_is_reported_until_caught_up() {
    // Probes and heartbeats have their own connections and are small, so only a large log entry cannot reach node-2.
    let listen = free_address();
    let proxy = FaultProxy::start(listen.clone(), Fault::Cut, 48_000, usize::MAX).await;
    let advertised = proxy.url().replace("http://", "");
    let proxy_port: u16 = advertised.rsplit_once(':').unwrap().1.parse().unwrap();
    let ports = [free_port(), free_port(), proxy_port];
    let member = |number| with_long_election_timeout(Setup::new()).member(&ports, number);
    let lagging = member(2)
        .set("cluster.listen", listen.as_str())
        .set("cluster.advertise", advertised.as_str());
    let nodes = join_all([member(0), member(1), lagging].map(Setup::start)).await;
    make_first_node_lead(&nodes).await;

    let large = json!({"text": "x".repeat(60_000)});
    nodes[0].client().create(large).await.expect(201);
    for node in &nodes[..2] {
        wait_for_series(node, "cluster_peer_far_behind{peer=\"node-2\"} 1").await;
        let lag = node.metric_with_labels("cluster_peer_lag_entries", &["node-2"]);
        assert!(lag.await > 0.0);

        let status = command_json(node, &["status"]).await;
        let peer = &status["cluster"]["peers"]["node-2"];
        assert!(
            peer["reachable"] == true && peer["far_behind"] == true,
            "{status}"
        );
        assert!(peer["behind"].as_u64() > Some(0), "{status}");
        let problem = "is far behind";
        assert!(status["warnings"].to_string().contains(problem), "{status}");

        let table = node.command(&["cluster", "status"]).await.stdout;
        let row = table.lines().find(|line| line.starts_with("node-2"));
        assert!(row.unwrap().ends_with("far behind"), "{table}");

        let doctor = node.command(&["doctor", "cluster"]).await;
        assert!(
            doctor.code == Some(1) && doctor.stdout.contains(problem),
            "{doctor:?}"
        );
    }

    proxy.cancel_remaining_faults();
    for node in &nodes[..2] {
        wait_for_series(node, "cluster_peer_far_behind{peer=\"node-2\"} 0").await;
        wait_for_doctor_to_pass(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_small_cluster_passes_doctor() {
    for count in [1, 2] {
        let nodes = start_with_local_disks(count, 0).await;
        nodes[0].client().create_active(json!({}), "data").await;
        for node in &nodes {
            wait_for_doctor_to_pass(node).await;
            node.client().get("/healthcheck").await.expect(200);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_peer_is_reported_as_unreachable() {
    let (_shared, nodes) = start(3).await;
    let asked = wait_for_leader(&nodes).await;
    let frozen = (asked + 1) % 3;
    nodes[frozen].signal(Signal::STOP);
    let (doctor, status, reload) = tokio::join!(
        nodes[asked].command(&["doctor", "cluster"]),
        nodes[frozen].command(&["status"]),
        nodes[frozen].command(&["reload"]),
    );
    assert_contains(&doctor.stdout, "is unreachable");
    assert_contains(&doctor.stderr, "waiting for the checks");
    assert_contains(&status.stderr, "waiting for the status");
    assert_contains(&reload.stderr, "to reload its configuration");
    let series = format!("cluster_peer_reachable{{peer=\"node-{frozen}\"}} 0");
    wait_for_series(&nodes[asked], &series).await;
    nodes[frozen].signal(Signal::CONT);
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_fails_its_healthcheck() {
    let (_shared, nodes) = start(3).await;
    nodes[0]
        .command_ok(&["cluster", "drain", "node-2", "--no-wait"])
        .await;
    wait_for_series(&nodes[1], "cluster_peer_draining{peer=\"node-2\"} 1").await;
    let status = command_json(&nodes[1], &["status"]).await;
    assert_eq!(status["cluster"]["draining"], json!(["node-2"]));
    let status = command_json(&nodes[1], &["cluster", "status"]).await;
    assert_eq!(status["nodes"][2]["draining"], true, "{status}");
    let doctor = nodes[1].command(&["doctor", "copies"]).await;
    assert!(
        doctor.code == Some(1) && doctor.stdout.contains("is being drained"),
        "{doctor:?}"
    );

    nodes[0].command_ok(&["cluster", "remove", "node-2"]).await;
    wait_until("the removed node fails its health check", async || {
        nodes[2].client().get("/healthcheck").await.status == 503
    })
    .await;
    wait_until("the removed node has no series", async || {
        let text = nodes[1].admin().get("/metrics").await.text();
        !text.contains("node-2")
    })
    .await;
    wait_for_doctor_to_pass(&nodes[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn change_of_leader_does_not_fail_healthcheck() {
    let (_shared, mut nodes) = start(3).await;
    let old = wait_for_leader(&nodes).await;
    nodes.remove(old).kill();
    wait_until("a new leader", async || {
        let mut has_leader = false;
        for node in &nodes {
            node.client().get("/healthcheck").await.expect(200);
            has_leader |= node.metric("registry_leader").await == 1.0;
        }
        has_leader
    })
    .await;
    nodes[0].wait_for_log("the cluster has a leader").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_quorum_fails_healthcheck() {
    let mut nodes = start_each(2, || Setup::new().set("registry.timeout", "5s")).await;
    nodes[1].kill();
    wait_for_healthcheck(&nodes[0], 503, "NO QUORUM").await;
    wait_for_series(&nodes[0], "cluster_quorum_margin -1").await;
    nodes[0]
        .wait_for_log("waiting for a quorum of the voters")
        .await;
    let drain = nodes[0].command(&["cluster", "drain", "node-1"]).await;
    drain.assert_stderr(1, "waiting for the cluster");

    nodes[1].restart().await;
    wait_for_healthcheck(&nodes[0], 200, "OK").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_on_dead_node_is_not_reported_corrupt() {
    let mut nodes = start_with_local_disks(3, 1).await;
    let asked = wait_for_leader(&nodes).await;
    let dead = (asked + 1) % 3;
    // Otherwise the replicator may move the only copy to another node.
    nodes[dead]
        .command_ok(&["worker", "pause", "replicator"])
        .await;
    let id = nodes[dead].client().create_active(json!({}), "data").await;
    nodes[dead].kill();

    let node = &nodes[asked];
    node.client().download(&id).await.expect(503);
    node.wait_for_log("cannot reach the data of an image").await;
    assert_eq!(node.command(&["doctor", "objects"]).await.code, Some(0));
    let log = node.log();
    for text in [
        "damaged",
        "defective",
        "cannot compute",
        "cannot get the manifest",
    ] {
        assert!(!log.contains(text), "{text}");
    }
    for name in [
        "images_lost",
        "audit_suspected_copies",
        "cache_corrupt_sources_total",
    ] {
        assert_eq!(node.metric(name).await, 0.0, "{name}");
    }
    let refused = node.metric_with_labels("download_refused_total", &["manifest"]);
    assert_eq!(refused.await, 0.0);
}

#[tokio::test]
async fn cluster_status_requires_configuration() {
    let folder = tempfile::tempdir().unwrap();
    let output = glimpse(folder.path(), &["cluster", "status"], &[]).await;
    assert!(
        output.code == Some(1) && output.stderr.contains("--config"),
        "{output:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_name_unrecorded_unknown_and_unreachable_copies() {
    let mut nodes = start_with_local_disks(3, 1).await;
    let asked = wait_for_leader(&nodes).await;
    let holder = (asked + 1) % 3;
    nodes[asked]
        .wait_for_output(&["cluster", "status"], "images: 0 lost")
        .await;
    for worker in ["replicator", "reaper"] {
        nodes[holder].command_ok(&["worker", "pause", worker]).await;
    }
    nodes[asked]
        .wait_for_output(&["cluster", "status"], "images: unknown")
        .await;

    let id = nodes[holder]
        .client()
        .create_active(json!({}), "data")
        .await;
    std::fs::write(nodes[asked].store_dir().join(&id), "data").unwrap();
    // Nothing has noticed yet that the recorded copy is damaged.
    std::fs::write(nodes[holder].store_dir().join(&id), "date").unwrap();
    for text in ["has an unrecorded copy", "leave it in place"] {
        nodes[asked]
            .wait_for_output(&["doctor", "orphans"], text)
            .await;
    }

    nodes[holder].kill();
    let name = format!("node-{holder}");
    nodes[asked]
        .wait_for_output(&["doctor", "objects"], "is unreachable")
        .await;
    let drain = ["cluster", "drain", &name, "--no-wait"];
    nodes[asked]
        .wait_for_output(&drain, "the node is unreachable")
        .await;
}
