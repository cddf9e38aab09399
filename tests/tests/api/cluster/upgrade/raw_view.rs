//! Tests how an upgrade changes the format under `/raw` of an image that 0.3.0 has judged by other rules.

use std::cell::Cell;

use glimpse_tests::{
    Database, Node, Setup, earlier_binary, eventually, samples, sparse_disk, wait_until,
};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use crate::cluster::{
    clocks::{set_clock, with_fake_clock},
    setup, start_members,
};

/// Returns a qcow2 file whose disk has an invalid partition table, and is larger than the buffers of a socket.
fn refused_file() -> Vec<u8> {
    let mut disk = samples::gpt(0x33, 1);
    disk.resize(64 << 20, 0);
    samples::qcow2_of_disk(&disk)
}

async fn upload(node: &Node, file: Vec<u8>) -> String {
    let attributes = json!({"disk_format": "qcow2"});
    node.client().create_active(attributes, file).await
}

async fn shown_format(node: &Node, id: &str) -> String {
    let shown = node.raw_view_client().show(id).await;
    shown.expect(200).field("disk_format")
}

async fn upgrade(node: &mut Node) {
    node.stop().await;
    node.set_binary(None);
    node.restart().await;
}

/// Sets the time of the running nodes to so many minutes after the real one.
async fn move_time(nodes: &[Node], minutes: i64) {
    for node in nodes {
        set_clock(node.folder(), &format!("+{minutes}m"));
    }
    let wanted = Timestamp::now() + SignedDuration::from_mins(minutes - 1);
    for node in nodes {
        wait_until("the node has the new time", async || {
            node.command(&["clock", "reset", "--yes"]).await;
            let created = node.client().create(json!({})).await.expect(201);
            let date: Timestamp = created.field("created_at").parse().unwrap();
            date > wanted
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary and libfaketime: cargo xtask test --stage upgrade"]
async fn format_changes_once_all_nodes_are_upgraded_and_the_image_is_unused() {
    let (before, shared) = (earlier_binary(), tempfile::tempdir().unwrap());
    let old_setup = || with_fake_clock(setup(shared.path())).binary(&before);
    let mut nodes = start_members(3, old_setup).await;
    let refused = upload(&nodes[0], refused_file()).await;
    let good = upload(&nodes[0], samples::qcow2_of_disk(&sparse_disk(1))).await;
    for id in [&refused, &good] {
        assert_eq!(shown_format(&nodes[0], id).await, "raw");
    }

    // While a node of the release remains, the others judge as it does, however long an image is unused.
    upgrade(&mut nodes[0]).await;
    upgrade(&mut nodes[1]).await;
    let added = upload(&nodes[0], refused_file()).await;
    for minutes in [20, 40] {
        move_time(&nodes, minutes).await;
        for id in [&refused, &added] {
            assert_eq!(shown_format(&nodes[0], id).await, "raw");
        }
    }

    upgrade(&mut nodes[2]).await;
    for node in &nodes {
        wait_until("a new image is judged by the new rules", async || {
            let id = upload(node, refused_file()).await;
            shown_format(node, &id).await == "qcow2"
        })
        .await;
    }
    for id in [&refused, &added, &good] {
        assert_eq!(shown_format(&nodes[0], id).await, "raw");
    }

    // A use through one node counts on the others.
    for (node, minutes) in [(1, 50), (2, 60)] {
        move_time(&nodes, minutes).await;
        assert_eq!(shown_format(&nodes[node], &refused).await, "raw");
    }

    move_time(&nodes, 80).await;
    for node in &nodes {
        assert_eq!(shown_format(node, &refused).await, "qcow2");
        let download = node.raw_view_client().download(&refused).await;
        assert!(download.expect(200).body == refused_file());
        assert_eq!(shown_format(node, &added).await, "qcow2");
        assert_eq!(shown_format(node, &good).await, "raw");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary, libfaketime and sqlite3: cargo xtask test --stage upgrade"]
async fn running_download_keeps_the_format_and_a_rollback_keeps_the_revision() {
    let (before, database) = (earlier_binary(), Database::sqlite().migrated());
    let old_setup = with_fake_clock(Setup::new().with_database(&database)).binary(&before);
    let mut node = old_setup.start().await;
    let downloaded = upload(&node, refused_file()).await;
    let unused = upload(&node, refused_file()).await;
    for id in [&downloaded, &unused] {
        assert_eq!(shown_format(&node, id).await, "raw");
    }
    let stored = |key: &str| {
        database.sql(&format!(
            "SELECT HEX(record) FROM glimpse_records WHERE CAST(name AS TEXT) = 'note/{key}'"
        ))
    };

    upgrade(&mut node).await;
    wait_until("the node has recorded its start", async || {
        !stored("raw-view-upgraded").is_empty()
    })
    .await;
    let request = format!("GET /raw/v2/images/{downloaded}/file HTTP/1.1\r\nhost: a\r\n\r\n");
    let mut download = node.send_raw(request).await;
    let head = download.read_head().await.unwrap_or_default();
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");

    let key = format!("raw-view-used/{downloaded}");
    let first_use = stored(&key);
    move_time(std::slice::from_ref(&node), 20).await;
    wait_until("the download counts as a use", async || {
        stored(&key) != first_use
    })
    .await;
    assert_eq!(shown_format(&node, &downloaded).await, "raw");
    assert_eq!(shown_format(&node, &unused).await, "qcow2");
    drop(download);

    node.stop().await;
    node.set_binary(Some(&before));
    node.restart().await;
    assert_eq!(shown_format(&node, &downloaded).await, "raw");
    assert_eq!(shown_format(&node, &unused).await, "qcow2");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary and libfaketime: cargo xtask test --stage upgrade"]
async fn large_disk_becomes_raw_and_is_qcow2_again_after_a_rollback() {
    let before = earlier_binary();
    let mut node = with_fake_clock(Setup::new()).binary(&before).start().await;
    let file = samples::qcow2_with_one_table(500 << 30, 300);
    let id = upload(&node, file.clone()).await;
    assert_eq!(shown_format(&node, &id).await, "qcow2");

    // Hosts need not wait for the revision.
    upgrade(&mut node).await;
    let check = format!("/v2/images/{id}/glimpse/v1/qcow2?disk=true");
    let report = eventually("the check for lazy boots ends", async || {
        let report = node.client().get_json(&check).await;
        (report["state"] != "running").then_some(report)
    })
    .await;
    assert!(
        report["state"] == "passed" && report["disk"]["tables"] == 300,
        "{report}"
    );
    assert_eq!(shown_format(&node, &id).await, "qcow2");

    move_time(std::slice::from_ref(&node), 20).await;
    assert_eq!(shown_format(&node, &id).await, "raw");

    node.stop().await;
    node.set_binary(Some(&before));
    node.restart().await;
    assert_eq!(shown_format(&node, &id).await, "qcow2");
    assert!(node.raw_view_client().download(&id).await.expect(200).body == file);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary and libfaketime: cargo xtask test --stage upgrade"]
async fn nodes_agree_on_a_large_disk_during_a_rollback_and_the_next_upgrade() {
    let shared = tempfile::tempdir().unwrap();
    let mut nodes = start_members(3, || with_fake_clock(setup(shared.path()))).await;
    let file = samples::qcow2_with_one_table(500 << 30, 300);
    let upload_until_raw = async |node: &Node| {
        eventually("a new large disk is raw", async || {
            let id = upload(node, file.clone()).await;
            (shown_format(node, &id).await == "raw").then_some(id)
        })
        .await
    };
    let id = upload_until_raw(&nodes[0]).await;

    nodes[2].stop().await;
    nodes[2].set_binary(Some(&earlier_binary()));
    nodes[2].restart().await;
    for node in &nodes {
        wait_until("the node shows what 0.3.0 does", async || {
            shown_format(node, &id).await == "qcow2"
        })
        .await;
        assert!(node.raw_view_client().download(&id).await.expect(200).body == file);
    }

    // An operation may have read the record just before the upgrade ended.
    upgrade(&mut nodes[2]).await;
    for node in &nodes {
        upload_until_raw(node).await;
        assert_eq!(shown_format(node, &id).await, "qcow2");
    }

    // The nodes take a moment to begin the quiet period, and may do so only after the time has moved.
    let minutes = Cell::new(0);
    wait_until("the disk is revised", async || {
        minutes.set(minutes.get() + 20);
        move_time(&nodes, minutes.get()).await;
        shown_format(&nodes[0], &id).await == "raw"
    })
    .await;
    for node in &nodes {
        assert_eq!(shown_format(node, &id).await, "raw");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn doctor_asks_for_no_conversion_of_a_disk_that_awaits_its_revision() {
    let setup = Setup::new()
        .add_file_store("ceph")
        .last_store("type", "rbd")
        .last_store("rbd", toml::toml! { ceph_conf = "/nonexistent" });
    let mut node = setup.binary(&earlier_binary()).start().await;
    let id = upload(&node, samples::qcow2_with_one_table(500 << 30, 300)).await;
    assert_eq!(shown_format(&node, &id).await, "qcow2");

    upgrade(&mut node).await;
    node.client().download(&id).await.expect(200);
    let report = eventually("the image is named", async || {
        let report = node.command_ok(&["doctor", "clones"]).await;
        report.contains(&id).then_some(report)
    })
    .await;
    assert!(
        report.contains("upgrade all nodes") && !report.contains("qemu-img"),
        "{report}"
    );
}
