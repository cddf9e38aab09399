//! Tests for nodes that join a cluster, leave it or replace each other, and for nodes that must be rejected.

use std::{path::Path, pin::pin, time::Duration};

use futures_util::future::join_all;
use glimpse_tests::{
    Node, Setup, Signal, TestAuthority, assert_contains, eventually, free_address, free_port,
    wait_until,
};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cluster::{setup, start, start_each, wait_for_leader, with_long_election_timeout};

/// Gives the node a name and a cluster address. Returns the configuration and the node's `name@address`.
pub(crate) fn named_setup(setup: Setup, name: &str) -> (Setup, String) {
    let address = free_address();
    let setup = setup
        .set("node.name", name)
        .set("cluster.listen", address.as_str());
    (setup, format!("{name}@{address}"))
}

/// Returns the `name@address` of the named member, as `cluster join` expects it. Waits until `node` knows a leader.
pub(crate) async fn member_address(node: &Node, name: &str) -> String {
    eventually("where a member listens", async || {
        let output = node.command(&["cluster", "status", "-o", "json"]).await;
        let status: Value = serde_json::from_str(&output.stdout).ok()?;
        let mut listed = status["nodes"].as_array()?.iter();
        let address = listed.find(|one| one["name"] == name)?["address"].as_str()?;
        (output.code == Some(0)).then(|| format!("{name}@{address}"))
    })
    .await
}

/// Returns each node's role from `glimpse cluster status`, keyed by node name.
async fn roles(node: &Node) -> Value {
    let output = node.command(&["cluster", "status", "-o", "json"]).await;
    if output.code != Some(0) {
        return json!({"error": output.stderr});
    }
    let status = output.json();
    let nodes = status["nodes"].as_array().unwrap().iter();
    let roles = nodes.map(|node| {
        (
            node["name"].as_str().unwrap().to_owned(),
            node["role"].clone(),
        )
    });
    Value::Object(roles.collect())
}

async fn wait_for_voters(node: &Node, names: &[&str]) {
    eventually(&format!("{names:?} vote"), async || {
        let roles = roles(node).await;
        let roles = roles.as_object()?;
        let votes = |name: &&str| {
            let role = roles.get(*name).and_then(Value::as_str);
            role.is_some_and(|role| ["leader", "voter"].contains(&role))
        };
        (roles.len() == names.len() && names.iter().all(votes)).then_some(())
    })
    .await;
}

/// Joins a new node to the cluster through `member`, and starts it.
pub(crate) async fn join(setup: Setup, member: &str, more: &[&str]) -> Node {
    let mut node = setup.prepare();
    node.command_ok(&[&["cluster", "join", member], more].concat())
        .await;
    node.restart().await;
    node
}

/// Asserts that a new node cannot join under an existing member's name without `--replace`.
async fn assert_name_rejected(another: &Node, member: &str) {
    let refused = another.command(&["cluster", "join", member]).await;
    refused.assert_stderr(1, "has this name");
}

#[tokio::test(flavor = "multi_thread")]
async fn grown_cluster_survives_removal_of_founder() {
    let shared = tempfile::tempdir().unwrap();
    let mut first = setup(shared.path()).set("node.name", "one").start().await;
    let id = first.client().create_active(json!({}), "data").await;
    first.stop().await;
    let address = free_address();
    first.configure("cluster.listen", address.as_str());
    first.restart().await;
    let member = format!("one@{address}");
    let (second, _) = named_setup(setup(shared.path()), "two");
    let second = join(second, &member, &[]).await;
    // The second node stays a learner, because an even number of voters would tolerate no extra failure.
    wait_until("the second node learns", async || {
        roles(&first).await["two"] == "learner"
    })
    .await;
    assert_eq!(
        second.client().download(&id).await.expect(200).text(),
        "data"
    );
    let (third, _) = named_setup(setup(shared.path()), "three");
    let third = join(third, &member, &[]).await;
    wait_for_voters(&third, &["one", "two", "three"]).await;
    first.kill();
    let created = eventually("a write without the first node", async || {
        let created = second.client().create(json!({})).await;
        (created.status == 201).then(|| created.field("id"))
    })
    .await;
    third.client().show(&created).await.expect(200);
    third.client().show(&id).await.expect(200);
    // Remove the first node permanently. It is rejected when it comes back.
    second.command_ok(&["cluster", "remove", "one"]).await;
    wait_for_voters(&second, &["two", "three"]).await;
    first.restart_until(503).await;
    first
        .wait_until_unready("the peer rejected this node")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_node_is_replaced_under_its_name() {
    let (shared, mut nodes) = start(3).await;
    let names = ["node-0", "node-1", "node-2"];
    wait_for_voters(&nodes[0], &names).await;
    let id = nodes[0].client().create_active(json!({}), "data").await;
    let lost = (wait_for_leader(&nodes).await + 1) % 3;
    let left = &nodes[(lost + 1) % 3];
    let member = member_address(left, names[(lost + 1) % 3]).await;
    let (another, _) = named_setup(setup(shared.path()), names[lost]);
    let another = another.prepare();
    assert_name_rejected(&another, &member).await;
    let replace = ["cluster", "join", &member, "--replace"];
    let refused = another.command(&replace).await;
    assert_contains(&refused.stderr, "is still running");
    drop(another);
    nodes[lost].kill();
    let left = &nodes[(lost + 1) % 3];
    let (another, _) = named_setup(setup(shared.path()), names[lost]);
    let another = join(another, &member, &["--replace"]).await;
    wait_for_voters(left, &names).await;
    assert_eq!(
        another.client().download(&id).await.expect(200).text(),
        "data"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn replacement_waits_for_unresponsive_node() {
    let shared = tempfile::tempdir().unwrap();
    let patient = || setup(shared.path()).set("cluster.timeout", "10s");
    let nodes = start_each(3, patient).await;
    let names = ["node-0", "node-1", "node-2"];
    wait_for_voters(&nodes[0], &names).await;
    let leader = wait_for_leader(&nodes).await;
    let stalled = (leader + 1) % 3;
    let member = member_address(&nodes[leader], names[leader]).await;
    let replacement = || named_setup(patient(), names[stalled]).0;
    let replace = ["cluster", "join", &member, "--replace"];

    // A node that answers within `cluster.timeout` keeps its place.
    let too_early = replacement().prepare();
    nodes[stalled].signal(Signal::STOP);
    let mut command = pin!(too_early.command(&replace));
    let during_stall = timeout(Duration::from_secs(2), &mut command).await;
    nodes[stalled].signal(Signal::CONT);
    assert!(
        during_stall.is_err(),
        "the command did not wait for the node"
    );
    let stderr = command.await.stderr;
    assert!(stderr.contains("is still running"), "{stderr}");

    // A machine that has lost power neither answers nor refuses connections.
    nodes[stalled].signal(Signal::STOP);
    let joined = join(replacement(), &member, &["--replace"]).await;
    wait_for_voters(&joined, &names).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn never_started_bootstrap_node_is_replaceable() {
    let shared = tempfile::tempdir().unwrap();
    let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    let there = (0..2).map(|number| setup(shared.path()).member(&ports, number).start());
    let mut there = join_all(there).await;
    wait_for_voters(&there[0], &["node-0", "node-1", "node-2"]).await;
    let member = member_address(&there[0], "node-0").await;
    let (another, _) = named_setup(setup(shared.path()), "node-2");
    let another = another.prepare();
    assert_name_rejected(&another, &member).await;
    drop(another);
    let (another, _) = named_setup(setup(shared.path()), "node-2");
    let another = join(another, &member, &["--replace"]).await;
    wait_for_voters(&there[1], &["node-0", "node-1", "node-2"]).await;
    // The two remaining nodes form a quorum only if the replacement has taken the vote of the node that never started.
    there[0].kill();
    wait_until("a write without the first node", async || {
        let created = another.client().create(json!({})).await;
        created.status == 201
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_keeps_voting_while_needed_for_quorum() {
    let (_shared, mut nodes) = start(3).await;
    wait_for_voters(&nodes[0], &["node-0", "node-1", "node-2"]).await;
    let leads = wait_for_leader(&nodes).await;
    let leaves = (leads + 1) % 3;
    let away = (leads + 2) % 3;
    nodes[away].kill();
    let client = nodes[leads].client();
    eventually("that it is missed", async || {
        let output = nodes[leads]
            .command(&["cluster", "status", "-o", "json"])
            .await;
        let status: Value = serde_json::from_str(&output.stdout).ok()?;
        let mut silent = status["nodes"].as_array()?.iter();
        silent
            .any(|node| node["silent_ms"].as_u64() > Some(1500))
            .then_some(())
    })
    .await;
    let name = format!("node-{leaves}");
    nodes[leads].command_ok(&["cluster", "remove", &name]).await;
    // Keep writing for longer than it takes nodes to disconnect and a leader to step down.
    let started = std::time::Instant::now();
    while started.elapsed() < std::time::Duration::from_secs(5) {
        client.create_queued(json!({})).await;
    }
    assert_eq!(roles(&nodes[leads]).await[&name], "leaving");
    nodes[away].restart().await;
    let stay = [format!("node-{leads}"), format!("node-{away}")];
    wait_for_voters(&nodes[leads], &[&stay[0], &stay[1]]).await;
    client.create_queued(json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standalone_node_moves_to_another_machine() {
    let shared = tempfile::tempdir().unwrap();
    let (first, member) = named_setup(setup(shared.path()), "one");
    let mut first = first.start().await;
    let id = first.client().create_active(json!({}), "data").await;
    wait_until("a refusal, since it is the last one", async || {
        let refused = first.command(&["cluster", "remove", "one"]).await;
        assert_eq!(refused.code, Some(1));
        refused.stderr.contains("the last node")
    })
    .await;
    let (second, _) = named_setup(setup(shared.path()), "two");
    let second = join(second, &member, &[]).await;
    second.command_ok(&["cluster", "remove", "one"]).await;
    wait_for_voters(&second, &["two"]).await;
    first.stop().await;
    let client = second.client();
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    client.create_queued(json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_leads_without_write_stall() {
    let (_shared, mut nodes) = start(3).await;
    wait_for_voters(&nodes[0], &["node-0", "node-1", "node-2"]).await;
    let before = wait_for_leader(&nodes).await;
    let next = (before + 1) % 3;
    let third = (before + 2) % 3;
    nodes[next].stop().await;
    nodes[next].restart().await;
    let name = format!("node-{next}");
    // Retry, because the target may have to catch up first.
    nodes[before]
        .wait_for_success(&["cluster", "transfer", &name])
        .await;
    let started = std::time::Instant::now();
    nodes[third].client().create_queued(json!({})).await;
    // The write must not wait for `registry.timeout`, as it would if it had been sent to the node's previous process.
    assert!(started.elapsed() < std::time::Duration::from_secs(5));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_moves_to_another_address() {
    let (_shared, mut nodes) = start(3).await;
    let names = ["node-0", "node-1", "node-2"];
    wait_for_voters(&nodes[0], &names).await;
    let moves = (wait_for_leader(&nodes).await + 1) % 3;
    nodes[moves].stop().await;
    let address = free_address();
    nodes[moves].configure("cluster.listen", address.as_str());
    // `cluster.bootstrap` applies only to the first start.
    nodes[moves].configure("cluster.bootstrap", Vec::<String>::new());
    nodes[moves].restart().await;
    nodes[moves].client().create_queued(json!({})).await;
    let stays = &nodes[(moves + 1) % 3];
    stays
        .wait_for_output(&["cluster", "status"], &address)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_leader_hands_over_without_failed_writes() {
    let (_shared, mut nodes) = start(3).await;
    wait_for_voters(&nodes[0], &["node-0", "node-1", "node-2"]).await;
    for _ in 0..3 {
        let old = wait_for_leader(&nodes).await;
        let others: Vec<_> = (0..3)
            .filter(|n| *n != old)
            .map(|n| nodes[n].client())
            .collect();
        let writers = others.into_iter().map(|client| {
            tokio::spawn(async move {
                for _ in 0..150 {
                    client.create(json!({})).await.expect(201);
                }
            })
        });
        let writers: Vec<_> = writers.collect();
        nodes[old].stop().await;
        for written in join_all(writers).await {
            written.unwrap();
        }
        let log = nodes[old].log();
        assert!(!log.contains("no other node took over"), "{log}");
        nodes[old].restart().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_disk_cannot_rejoin() {
    let (_shared, mut nodes) = start(3).await;
    wait_for_voters(&nodes[0], &["node-0", "node-1", "node-2"]).await;
    let restored = (wait_for_leader(&nodes).await + 1) % 3;
    nodes[restored].stop().await;
    let data = nodes[restored].data_dir();
    let backup = nodes[restored].folder().join("backup");
    copy_directory(&data, &backup);
    nodes[restored].restart().await;
    nodes[restored].client().create_queued(json!({})).await;
    nodes[restored].stop().await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&backup, &data).unwrap();
    nodes[restored].restart_until(503).await;
    let kept = &nodes[(restored + 1) % 3];
    kept.wait_for_status_text("was rolled back").await;
    kept.client().create_queued(json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_member_stays_out_whoever_leads() {
    let (shared, mut nodes) = start(3).await;
    nodes[0]
        .command_ok(&["cluster", "transfer", "node-0"])
        .await;
    // A copy from the same run differs only in the length of its log.
    let data = nodes[1].data_dir();
    let backup = nodes[1].folder().join("backup");
    nodes[1].signal(Signal::STOP);
    copy_directory(&data, &backup);
    nodes[1].signal(Signal::CONT);
    // The write needs node-1's acknowledgement while node-2 is down.
    nodes[2].kill();
    nodes[0].client().create_queued(json!({})).await;
    nodes[2].restart().await;
    nodes[1].kill();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&backup, &data).unwrap();
    nodes[1].spawn();
    for other in [0, 2] {
        nodes[other].wait_for_status_text("was rolled back").await;
    }

    for node in &mut nodes {
        node.kill();
    }
    nodes[1].restart_until(503).await;
    nodes[2].restart_until(503).await;
    wait_until("node-2 refuses it without the old leader", async || {
        let ready = nodes[2].admin().get("/ready").await;
        assert_eq!(ready.status, 503);
        let status = nodes[2].command(&["status"]).await;
        status.stdout.contains("was rolled back")
    })
    .await;

    nodes[1].kill();
    nodes[0].restart().await;
    let member = member_address(&nodes[0], "node-0").await;
    let (replacement, _) = named_setup(setup(shared.path()), "node-1");
    let replacement = join(replacement, &member, &["--replace"]).await;
    replacement.client().create_queued(json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_or_erased_node_rejects_clients() {
    let shared = tempfile::tempdir().unwrap();
    let (first, member) = named_setup(setup(shared.path()), "one");
    let mut first = first.start().await;
    first.client().create_queued(json!({})).await;
    let (second, _) = named_setup(setup(shared.path()), "two");
    let second = join(second, &member, &[]).await;
    let (third, _) = named_setup(with_long_election_timeout(Setup::new()), "three");
    let mut third = join(third, &member, &[]).await;
    wait_for_voters(&first, &["one", "two", "three"]).await;
    first.command_ok(&["cluster", "remove", "two"]).await;
    second.wait_until_unready("was removed").await;
    third.stop().await;
    for lost in [third.data_dir(), third.store_dir()] {
        std::fs::remove_dir_all(lost).unwrap();
    }
    third.spawn();
    assert!(!third.wait_for_exit().await.success());
    assert!(third.log().contains("cluster join --replace") && !third.data_dir().exists());
    // If its peers are down at that moment, nothing tells the node that it belonged to a cluster.
    first.stop().await;
    drop(second);
    third.restart().await;
    first.spawn();
    third.wait_until_unready("are trying to reach it").await;
    // It refuses requests, because any write it accepted would be lost when it rejoins.
    third.client().get("/v2/images").await.expect(503);
    let health = third.client().get("/healthcheck").await.expect(503);
    assert_eq!(health.json()["reasons"], json!(["DATA DIRECTORY LOST"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_sole_bootstrap_node_refuses_to_start() {
    let shared = tempfile::tempdir().unwrap();
    let mut first = setup(shared.path()).member(&[free_port()], 0).start().await;
    let address = member_address(&first, "node-0").await;
    let second = join(named_setup(setup(shared.path()), "two").0, &address, &[]).await;
    let _third = join(named_setup(setup(shared.path()), "three").0, &address, &[]).await;
    wait_for_voters(&second, &["node-0", "two", "three"]).await;
    first.kill();
    std::fs::remove_dir_all(first.data_dir()).unwrap();
    first.spawn();
    assert!(!first.wait_for_exit().await.success());
    assert!(
        first.log().contains("cluster join --replace"),
        "{}",
        first.log()
    );
    assert!(!first.data_dir().exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_member_with_bootstrap_list_waits_for_quorum() {
    let shared = tempfile::tempdir().unwrap();
    let (first, one) = named_setup(setup(shared.path()), "one");
    let mut first = first.start().await;
    let id = first.client().create_queued(json!({})).await;
    let (second, two) = named_setup(setup(shared.path()), "two");
    let mut second = join(second, &one, &[]).await;
    for node in [&mut first, &mut second] {
        node.kill();
        node.configure("cluster.bootstrap", vec![one.clone(), two.clone()]);
    }
    std::fs::remove_dir_all(second.data_dir()).unwrap();
    second.restart_until(503).await;
    let ready = second.admin().get("/ready").await.expect(503);
    assert_contains(&ready.text(), "waiting for a quorum");
    // The list has no effect on a node that still has its disk.
    first.restart().await;
    first.client().show(&id).await.expect(200);
    second.client().get("/v2/images").await.expect(503);
}

pub(super) fn copy_directory(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp")
        .args(["-a", "--sparse=always"])
        .args([from, to])
        .status();
    assert!(copied.unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_authenticate_with_named_certificates() {
    let shared = tempfile::tempdir().unwrap();
    let authority = TestAuthority::generate();
    let certified = |name: &str, authority: &TestAuthority, for_name: &str| {
        let (setup, member) = named_setup(setup(shared.path()), name);
        let tls = authority.write(setup.folder(), for_name);
        (setup.set("cluster.tls", tls), member)
    };
    let (first, member) = certified("one", &authority, "one");
    let first = first.start().await;
    let id = first.client().create_active(json!({}), "data").await;
    for (name, signed_by, for_name, reported) in [
        ("two", &authority, "other", "does not match its node.name"),
        ("two", &TestAuthority::generate(), "two", "one"),
    ] {
        let (stranger, _) = certified(name, signed_by, for_name);
        let stranger = stranger.prepare();
        let refused = stranger.command(&["cluster", "join", &member]).await;
        refused.assert_stderr(1, reported);
        assert!(!stranger.data_dir().exists());
    }
    // A node without a certificate is rejected too.
    let (plain, _) = named_setup(setup(shared.path()), "two");
    let refused = plain.prepare().command(&["cluster", "join", &member]).await;
    assert_eq!(refused.code, Some(1));
    let second = join(certified("two", &authority, "two").0, &member, &[]).await;
    let third = join(certified("three", &authority, "three").0, &member, &[]).await;
    wait_for_voters(&second, &["one", "two", "three"]).await;
    assert_eq!(
        third.client().download(&id).await.expect(200).text(),
        "data"
    );
    second.command_ok(&["cluster", "transfer", "two"]).await;
    assert_eq!(roles(&first).await["two"], "leader");
    // New certificate files take effect for new connections without a restart.
    let next = TestAuthority::generate();
    for (node, name) in [(&first, "one"), (&second, "two"), (&third, "three")] {
        next.write(node.folder(), name);
    }
    let (late, _) = certified("late", &authority, "late");
    let refused = late.prepare().command(&["cluster", "join", &member]).await;
    assert_eq!(refused.code, Some(1));
    let fourth = join(certified("four", &next, "four").0, &member, &[]).await;
    fourth.client().show(&id).await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_do_not_block_peers() {
    let (setup, member) = named_setup(Setup::new(), "one");
    let node = setup.set("cluster.requests", 1).start().await;
    let (_, address) = member.split_once('@').unwrap();
    let mut silent = Vec::new();
    // The last connections come from 127.0.0.1, the address that the operator's command uses.
    for last in (1..=9).rev() {
        for _ in 0..8 {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket
                .bind(format!("127.0.0.{last}:0").parse().unwrap())
                .unwrap();
            silent.push(socket.connect(address.parse().unwrap()).await.unwrap());
        }
    }
    assert_eq!(roles(&node).await, json!({"one": "leader"}));
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_peer_port_gets_clear_error() {
    let (setup, _) = named_setup(Setup::new(), "one");
    let node = setup.start().await;
    let (another, _) = named_setup(Setup::new(), "two");
    let another = another.prepare();
    let member = format!("one@{}", node.address());
    let refused = another.command(&["cluster", "join", &member]).await;
    refused.assert_stderr(1, "check that the address is its cluster.listen");
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_manifest_rebuild_is_retried_after_a_join() {
    let shared = tempfile::tempdir().unwrap();
    let (first, member) = named_setup(setup(shared.path()), "one");
    let mut first = first.set("cache.manifest_retry_delay", "1h").start().await;
    let id = first.client().create_active(json!({}), "data").await;
    first.stop().await;
    std::fs::remove_dir_all(first.data_dir().join("manifests")).unwrap();
    let object = shared.path().join("images").join(&id);
    let aside = shared.path().join("aside");
    std::fs::rename(&object, &aside).unwrap();
    first.restart().await;
    first.client().download(&id).await.expect(503);
    std::fs::rename(&aside, &object).unwrap();
    // The delay applies while the members are the same.
    first.client().download(&id).await.expect(503);

    let (second, _) = named_setup(setup(shared.path()), "two");
    let _second = join(second, &member, &[]).await;
    let download = eventually("a download after the join", async || {
        let response = first.client().download(&id).await;
        (response.status == 200).then_some(response)
    })
    .await;
    assert_eq!(download.text(), "data");
}
