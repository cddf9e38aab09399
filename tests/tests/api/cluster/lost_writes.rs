//! Tests for a cluster that loses acknowledged writes, because a voter is put back to a snapshot of its machine while no
//! other member can notice.

use std::fs;

use glimpse_tests::{Node, Persona, Setup, Signal, assert_contains, eventually, wait_until};
use serde_json::json;

use super::{
    membership::{copy_directory, join, member_address, named_setup},
    start_each, with_long_election_timeout,
};

const DATA: &str = "the only copy";
const REPORT: &str = "acknowledged writes were lost";
const CONFIRM: &str = "glimpse restore --confirm";

fn setup() -> Setup {
    with_long_election_timeout(Setup::new())
}

/// Uploads an image until that is acknowledged. An election may cause a 503.
async fn upload(node: &Node) -> String {
    let client = node.client_of(&Persona::admin());
    eventually("an acknowledged upload", async || {
        let formats = json!({"disk_format": "raw", "container_format": "bare"});
        let created =
            Some(client.create(formats).await).filter(|response| response.status != 503)?;
        let id = created.expect(201).field("id");
        (client.upload(&id, DATA).await.status == 204).then_some(id)
    })
    .await
}

/// Makes node-0 and node-1 carry on without an upload that node-2 still has, and then starts node-2. `leader` leads
/// when the snapshot of node-1 is taken. Returns the nodes and the ID of the lost image.
async fn lose_an_upload(leader: usize) -> (Vec<Node>, String) {
    let mut nodes = start_each(3, setup).await;
    let lost = lose_writes(&mut nodes, leader, async |_: &Node| {}).await;
    (nodes, lost)
}

/// Does what [`lose_an_upload`] does to running nodes, and also loses what `write` does through node-2.
async fn lose_writes(nodes: &mut [Node], leader: usize, write: impl AsyncFnOnce(&Node)) -> String {
    let name = format!("node-{leader}");
    nodes[leader]
        .wait_for_success(&["cluster", "transfer", &name])
        .await;
    upload(&nodes[1]).await;

    let data_dir = nodes[1].data_dir();
    let snapshot = nodes[1].folder().join("snapshot");
    nodes[1].signal(Signal::STOP);
    copy_directory(&data_dir, &snapshot);
    nodes[1].signal(Signal::CONT);

    nodes[0].kill();
    let lost = upload(&nodes[2]).await;
    write(&nodes[2]).await;
    nodes[2].kill();
    nodes[1].kill();
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(&snapshot, &data_dir).unwrap();
    fs::remove_file(nodes[1].store_dir().join(&lost)).unwrap();

    nodes[1].spawn();
    nodes[0].restart().await;
    upload(&nodes[0]).await;
    let admin = nodes[0].client_of(&Persona::admin());
    admin.show(&lost).await.expect(404);
    nodes[2].restart_until(503).await;
    lost
}

async fn wait_for_report(node: &Node, check: &str) {
    wait_until("a report of the loss", async || {
        let report = node.command(&["doctor", check]).await.stdout;
        report.contains(REPORT) && report.contains("Recover lost writes")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_lost_writes_is_reported_and_keeps_them() {
    let (mut nodes, lost) = lose_an_upload(2).await;
    for node in &nodes {
        wait_for_report(node, "cluster").await;
    }
    wait_for_report(&nodes[2], "node").await;

    // The finding outlasts the processes that took part in it.
    for node in &mut nodes {
        node.kill();
    }
    nodes[1].spawn();
    nodes[0].restart().await;
    wait_for_report(&nodes[0], "cluster").await;
    let status = nodes[0].command(&["cluster", "status"]).await.stdout;
    assert_eq!(status.matches("diverged").count(), 1, "{status}");

    let saved = nodes[2].folder().join("saved").display().to_string();
    let data = nodes[2].store_dir().join(&lost).display().to_string();
    let salvage = ["cluster", "snapshot", "save", "--salvage", &saved];
    nodes[2].command_ok(&salvage).await;
    let compare = ["registry", "compare", &saved, "this"];
    let differences = nodes[0].command(&compare).await;
    assert_contains(&differences.stdout, &lost);
    // An upload shows that node-1 is ready to take a copy.
    upload(&nodes[0]).await;
    let restore = ["restore", &saved, "--image", &lost, "--data", &data];
    nodes[0].command_ok(&restore).await;
    let restored = nodes[0].client().download(&lost).await;
    assert_eq!(restored.expect(200).text(), DATA);

    let member = member_address(&nodes[0], "node-0").await;
    let (replacement, _) = named_setup(setup(), "node-2");
    let _replacement = join(replacement, &member, &["--replace"]).await;
    nodes[0].wait_for_success(&["doctor", "cluster"]).await;
}

/// Repeats a change of visibility until that is acknowledged. An election may cause a 503.
async fn set_visibility(node: &Node, id: &str, visibility: &str) {
    let admin = node.client_of(&Persona::admin());
    wait_until("an acknowledged change", async || {
        let response = admin.replace(id, "visibility", json!(visibility)).await;
        response.status == 200
    })
    .await;
}

/// Waits until each node responds with `status` and `text` to a tenant who asks for the image.
async fn wait_for_tenant_response(nodes: &[Node], id: &str, status: u16, text: &str) {
    for node in nodes {
        let tenant = node.client_of(&Persona::member("other"));
        wait_until("the response to a tenant", async || {
            let response = tenant.show(id).await;
            response.status == status && response.text().contains(text)
        })
        .await;
    }
}

async fn restart_first_two(nodes: &mut [Node]) {
    nodes[0].kill();
    nodes[1].kill();
    nodes[1].spawn();
    nodes[0].restart().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_with_lost_writes_serves_only_admins_until_confirmed() {
    let mut nodes = start_each(3, || setup().set("auth.mode", "trusted-headers")).await;
    let id = upload(&nodes[0]).await;
    set_visibility(&nodes[0], &id, "public").await;
    wait_for_tenant_response(&nodes, &id, 200, "public").await;

    let make_private = async |node: &Node| set_visibility(node, &id, "private").await;
    lose_writes(&mut nodes, 2, make_private).await;
    wait_for_tenant_response(&nodes[..2], &id, 503, CONFIRM).await;
    let tenant = nodes[0].client_of(&Persona::member("other"));
    for response in [tenant.download(&id).await, tenant.list("").await] {
        assert!(response.expect(503).text().contains(CONFIRM));
    }
    let status = nodes[0].admin().get_json("/status").await;
    assert!(status.to_string().contains(CONFIRM), "{status}");

    restart_first_two(&mut nodes).await;
    wait_for_tenant_response(&nodes[..1], &id, 503, CONFIRM).await;
    set_visibility(&nodes[0], &id, "private").await;
    let printed = nodes[0].command_ok(&["restore", "--confirm"]).await;
    assert!(printed.contains("confirmed"), "{printed}");
    wait_for_tenant_response(&nodes[..1], &id, 404, &id).await;

    // The member is still diverged, but the confirmation holds.
    restart_first_two(&mut nodes).await;
    wait_for_report(&nodes[0], "cluster").await;
    wait_for_tenant_response(&nodes[..1], &id, 404, &id).await;
    let printed = nodes[0].command_ok(&["restore", "--confirm"]).await;
    assert!(printed.contains("needs no confirmation"), "{printed}");
}

/// The election that node-1 forgets and the one after its return usually have the same term.
#[tokio::test(flavor = "multi_thread")]
async fn lost_writes_are_reported_after_a_forgotten_election() {
    let (nodes, lost) = lose_an_upload(0).await;

    wait_for_report(&nodes[0], "cluster").await;
    wait_for_report(&nodes[2], "cluster").await;
    let kept = fs::read_to_string(nodes[2].store_dir().join(&lost));
    assert_eq!(kept.unwrap(), DATA);
    upload(&nodes[0]).await;
}

async fn applied_index(node: &Node) -> u64 {
    let status = node.admin().get_json("/status").await;
    status["registry"]["applied"].as_u64().unwrap()
}

/// Reverts node-0 and node-1 to snapshots that lack some lease renewals, and what `write` does to an image through node-2.
/// Starts node-2 last. Returns the nodes and the image, which is public.
async fn revert_two_members(write: impl AsyncFnOnce(&Node, &str)) -> (Vec<Node>, String) {
    let mut nodes = start_each(3, || {
        setup()
            .set("auth.mode", "trusted-headers")
            .set("workers.singleton_lease", "4s")
    })
    .await;
    let id = upload(&nodes[0]).await;
    set_visibility(&nodes[0], &id, "public").await;
    wait_for_tenant_response(&nodes, &id, 200, "public").await;
    for node in &nodes[..2] {
        node.signal(Signal::STOP);
        copy_directory(&node.data_dir(), &node.folder().join("snapshot"));
        node.signal(Signal::CONT);
    }

    write(&nodes[2], &id).await;
    let later = applied_index(&nodes[2]).await + 10;
    wait_until("more lease renewals", async || {
        applied_index(&nodes[2]).await > later
    })
    .await;
    for node in &mut nodes {
        node.kill();
    }
    for node in &nodes[..2] {
        fs::remove_dir_all(node.data_dir()).unwrap();
        fs::rename(node.folder().join("snapshot"), node.data_dir()).unwrap();
    }

    nodes[1].spawn();
    nodes[0].restart().await;
    wait_for_tenant_response(&nodes[..1], &id, 200, "public").await;
    nodes[2].restart_until(503).await;
    (nodes, id)
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_members_that_are_reverted_serve_all_users() {
    let (mut nodes, id) = revert_two_members(async |_: &Node, _: &str| {}).await;

    // The member stays out, also after its restart.
    for _ in 0..2 {
        nodes[2]
            .wait_for_output(&["doctor", "cluster"], "was rolled back")
            .await;
        nodes[2].kill();
        nodes[2].restart_until(503).await;
    }

    wait_for_tenant_response(&nodes[..2], &id, 200, "public").await;
    let printed = nodes[0].command_ok(&["restore", "--confirm"]).await;
    assert!(printed.contains("needs no confirmation"), "{printed}");
    let admin = nodes[0].client_of(&Persona::admin());
    admin.remove(&id).await.expect(204);
    nodes[0].wait_for_file_count(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_hold_counts_as_a_lost_write() {
    let take_hold = async |node: &Node, id: &str| {
        let admin = node.client_of(&Persona::admin());
        let path = format!("/v2/images/{id}/glimpse/v1/hold");
        wait_until("an acknowledged hold", async || {
            admin.call("POST", &path).send().await.status == 200
        })
        .await;
    };
    let (nodes, id) = revert_two_members(take_hold).await;

    wait_for_tenant_response(&nodes[..1], &id, 503, CONFIRM).await;
}
