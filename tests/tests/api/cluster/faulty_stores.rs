//! Tests that a store which hangs, is full or is missing harms no client that another member or store can serve.

use std::{
    fs,
    path::{Path, PathBuf},
};

use glimpse_tests::{MARKER, Node, RawConnection, Setup, eventually, random_bytes, wait_until};
use rustix::fs::{CWD, Mode, mkfifoat};
use serde_json::json;

use crate::cluster::{
    durable_uploads::{nodes_with_copy, start_two},
    health::{wait_for_healthcheck, wait_for_series},
    start_each, wait_for_leader, with_long_election_timeout,
};

/// Makes every read of a directory's marker hang, by replacing it with a FIFO. A store with one thread then completes
/// no call at all.
pub(super) struct Hang {
    marker: PathBuf,
    saved: PathBuf,
}

impl Hang {
    pub(super) fn begin(directory: &Path) -> Self {
        let marker = directory.join(MARKER);
        let saved = directory.with_extension("marker");
        let fifo = directory.with_extension("fifo");
        fs::hard_link(&marker, &saved).unwrap();
        mkfifoat(CWD, &fifo, Mode::RUSR | Mode::WUSR).unwrap();
        fs::rename(fifo, &marker).unwrap();
        Self { marker, saved }
    }

    pub(super) fn end(self) {
        // The waiting readers return when the last writer closes the FIFO.
        let _writer = fs::File::options()
            .read(true)
            .write(true)
            .open(&self.marker)
            .unwrap();
        fs::rename(&self.saved, &self.marker).unwrap();
    }
}

fn setup() -> Setup {
    with_long_election_timeout(Setup::new())
}

async fn wait_for_readiness(node: &Node, status: u16, text: &str) {
    wait_until(&format!("/ready is {status} with {text:?}"), async || {
        let ready = node.admin().get("/ready").await;
        ready.status == status && ready.text().contains(text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_hung_store_is_avoided_and_returns() {
    // With these timeouts, a read that waits for the hung store fails the test.
    let nodes = start_each(3, || {
        setup()
            .set_store_key("threads", 1)
            .set_store_key("timeout", "1h")
            .set("cache.fill_timeout", "1h")
    })
    .await;
    let sick = &nodes[0];
    let mut images = Vec::new();
    for seed in 0..4 {
        let data = random_bytes(1000, seed);
        images.push((
            sick.client().create_active(json!({}), data.clone()).await,
            data,
        ));
    }

    let hang = Hang::begin(&sick.store_dir());
    // This upload takes the store's thread, so the downloads begin before any node knows of the fault.
    let stuck = sick.client().create_queued(json!({})).await;
    let connection = sick.stalled_upload(&stuck, 1000).await;
    for (id, data) in &images {
        for node in nodes.iter().rev() {
            assert_eq!(node.client().download(id).await.expect(200).body, *data);
        }
    }
    drop(connection);

    let cause = "is not responding: its disk or share hangs";
    wait_for_healthcheck(sick, 503, "NODE DEGRADED").await;
    wait_for_readiness(sick, 503, cause).await;
    nodes[1]
        .wait_for_output(&["doctor", "cluster"], cause)
        .await;
    nodes[1]
        .wait_for_metric("images_short_of_reachable_copies", |value| value > 0.0)
        .await;
    for _ in 0..4 {
        let id = nodes[1].client().create_active(json!({}), "new").await;
        assert_eq!(nodes_with_copy(&nodes, &id, b"new"), [1, 2]);
    }
    assert!(
        !nodes[1]
            .complete_log()
            .await
            .contains("cannot write a copy to a peer")
    );

    hang.end();
    wait_for_healthcheck(sick, 200, "OK").await;
    wait_for_series(&nodes[1], "images_short_of_reachable_copies 0").await;
    sick.client().create_active(json!({}), "back").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_fault_takes_no_member_out() {
    let nodes = start_two(|_| setup()).await;
    let aside = |node: &Node| node.folder().join("aside");
    fs::rename(nodes[0].store_dir(), aside(&nodes[0])).unwrap();
    wait_for_healthcheck(&nodes[0], 503, "NODE DEGRADED").await;

    fs::rename(nodes[1].store_dir(), aside(&nodes[1])).unwrap();
    for node in &nodes {
        wait_for_healthcheck(node, 200, "OK").await;
        wait_for_readiness(node, 200, "").await;
    }

    fs::rename(aside(&nodes[0]), nodes[0].store_dir()).unwrap();
    wait_for_healthcheck(&nodes[1], 503, "NODE DEGRADED").await;
    wait_for_healthcheck(&nodes[0], 200, "OK").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_store_fails_readiness_while_no_peer_reports() {
    let mut nodes = start_two(|_| setup()).await;
    nodes[1].kill();
    let _hang = Hang::begin(&nodes[0].store_dir());
    wait_for_readiness(&nodes[0], 503, "the disks are not responding").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_member_leaves_only_while_a_peer_serves() {
    let mut nodes = start_two(|_| {
        let setup = setup();
        let file = setup.folder().join("disabled");
        setup.set("api.healthcheck_disable_file", file.to_str().unwrap())
    })
    .await;
    nodes[1].stop().await;
    nodes[1].configure("node.keep_free", "1024TiB");
    nodes[1].restart().await;
    wait_for_healthcheck(&nodes[1], 503, "NODE DEGRADED").await;
    nodes[1]
        .wait_for_output(&["doctor", "node"], "is full: it has room for 0 MiB")
        .await;
    wait_for_readiness(&nodes[1], 200, "").await;
    wait_until(
        "the probe of Kubernetes fails for the full member alone",
        async || {
            let healthy = nodes[0].admin().get("/ready?faults=all").await;
            let full = nodes[1].admin().get("/ready?faults=all").await;
            healthy.status == 200 && full.status == 503 && full.text().contains("is full")
        },
    )
    .await;

    fs::write(nodes[0].folder().join("disabled"), "").unwrap();
    wait_for_healthcheck(&nodes[1], 200, "OK").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_share_blocks_neither_stop_nor_start_nor_other_store() {
    let mut node = Setup::new()
        .add_file_store("archive")
        .set("limits.drain_timeout", "10s")
        .start()
        .await;
    let hang = Hang::begin(&node.folder().join("archive"));
    wait_for_readiness(&node, 503, "the disks are not responding").await;
    assert!(node.stop().await.success());

    node.restart_until(503).await;
    wait_for_readiness(&node, 503, "archive").await;
    let client = node.client();
    client.get("/healthcheck").await.expect(200);
    let id = client.create_active(json!({}), "data").await;
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    let archive = async || {
        let id = client.create_queued(json!({})).await;
        let request = client
            .upload_request(&id)
            .header("x-image-meta-store", "archive");
        request.body("data").send().await
    };
    archive().await.expect(503);

    hang.end();
    wait_for_readiness(&node, 200, "").await;
    archive().await.expect(204);
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_to_hung_store_leaves_its_slot_to_other_stores() {
    let node = Setup::new()
        .add_file_store("archive")
        .set("limits.concurrent_uploads", 1)
        .start()
        .await;
    let client = node.client();
    let archive = client.with_header("x-image-meta-store", "archive");
    let stuck = client.create_queued(json!({})).await;

    let hang = Hang::begin(&node.folder().join("archive"));
    let mut connection = RawConnection::connect(&node.address()).await;
    let request = format!(
        "PUT /v2/images/{stuck}/file HTTP/1.1\r\nhost: a\r\nx-image-meta-store: archive\r\n\
         content-type: application/octet-stream\r\ncontent-length: 4\r\n\r\ndata"
    );
    assert!(connection.send(request).await);
    client.wait_for_status(&stuck, "saving").await;
    client.create_active(json!({}), "data").await;
    assert_eq!(client.show(&stuck).await.field("status"), "saving");

    // A new upload to the hung store is refused without waiting for a slot.
    let slow = client.create_queued(json!({})).await;
    let holder = node.stalled_upload(&slow, 1000).await;
    let id = client.create_queued(json!({})).await;
    archive.upload(&id, "data").await.expect(503);
    assert_eq!(client.show(&slow).await.field("status"), "saving");

    drop(holder);
    hang.end();
    wait_for_readiness(&node, 200, "").await;
    archive.upload(&id, "data").await.expect(204);
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_that_leaves_the_load_balancer_hands_over() {
    let nodes = start_each(3, setup).await;
    let find_leader = async || {
        for (index, node) in nodes.iter().enumerate() {
            let status = node.admin().get("/status").await.json();
            if status["registry"]["leader"] == status["raft_id"] {
                return Some(index);
            }
        }
        None
    };
    let sick = eventually("a member leads", find_leader).await;

    fs::rename(nodes[sick].store_dir(), nodes[sick].folder().join("aside")).unwrap();
    eventually("another member leads", async || {
        find_leader().await.filter(|leader| *leader != sick)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn degraded_member_keeps_leadership_that_came_back() {
    let nodes = start_each(3, setup).await;
    let sick = wait_for_leader(&nodes).await;
    let node = &nodes[sick];
    fs::rename(node.store_dir(), node.folder().join("aside")).unwrap();

    // Hand it back each time, as a member does that is short of CPU time.
    let name = format!("node-{sick}");
    wait_until("the member keeps the leadership", async || {
        node.command(&["cluster", "transfer", &name]).await;
        node.log().contains("keeps it for now")
    })
    .await;
    assert_eq!(wait_for_leader(&nodes).await, sick);
}
