//! Tests for nodes that start without a data directory: a node that had one must not begin an empty registry.

use std::fs;

use glimpse_tests::{Node, Setup, TestAuthority, assert_contains};
use serde_json::json;

use crate::cluster::membership::named_setup;

/// Starts the node, and checks that it exits with `reason` and creates no data directory.
async fn assert_refuses_to_start(node: &mut Node, reason: &str) {
    node.spawn();
    assert_eq!(node.wait_for_exit().await.code(), Some(1));
    assert!(node.log().contains(reason), "{}", node.log());
    assert!(!node.data_dir().exists());
}

#[tokio::test]
async fn node_with_claimed_store_creates_no_second_data_directory() {
    let setup = Setup::new().set("registry.type", "replicated");
    let mut node = setup.start().await;
    let id = node.client().create_active(json!({}), "data").await;
    node.command_ok(&["backup", "saved"]).await;
    node.stop().await;
    fs::remove_dir_all(node.data_dir()).unwrap();

    assert_refuses_to_start(&mut node, "belongs to store").await;

    node.command_ok(&["restore", "saved"]).await;
    node.restart().await;
    assert_eq!(node.client().download(&id).await.expect(200).text(), "data");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_own_certificates_founds_a_cluster_only_after_init() {
    let (setup, member) = named_setup(Setup::new(), "one");
    let tls = TestAuthority::generate().write(setup.folder(), "one");
    // A host name does not count as a loopback address.
    let advertised = member.replace("one@127.0.0.1", "localhost");
    let mut node = setup
        .set("cluster.tls", tls)
        .set("cluster.advertise", advertised)
        .prepare();
    assert_refuses_to_start(&mut node, "glimpse cluster init").await;

    node.command_ok(&["cluster", "init"]).await;
    node.restart().await;
    let id = node.client().create_active(json!({}), "data").await;
    node.command_ok(&["cluster", "init"]).await;
    node.stop().await;

    // The disk is not mounted, and no other member calls.
    let directories = [node.data_dir(), node.store_dir()];
    for directory in &directories {
        fs::rename(directory, directory.with_extension("disk")).unwrap();
    }
    assert_refuses_to_start(&mut node, "glimpse cluster init").await;

    for directory in &directories {
        fs::rename(directory.with_extension("disk"), directory).unwrap();
    }
    node.restart().await;
    assert_eq!(node.client().download(&id).await.expect(200).text(), "data");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_was_started_by_mistake_keeps_its_images_and_does_not_join() {
    let (first, member) = named_setup(Setup::new(), "one");
    let _first = first.start().await;
    let mut node = named_setup(Setup::new(), "two").0.start().await;
    let id = node.client().create_active(json!({}), "data").await;
    node.stop().await;

    let refused = node.command(&["cluster", "join", &member]).await;
    refused.assert_stderr(1, "is already initialized");

    node.restart().await;
    assert_eq!(node.client().download(&id).await.expect(200).text(), "data");
}

mod with_tools {
    use super::*;

    #[tokio::test]
    #[ignore = "needs unshare and mount: cargo xtask test --stage tools"]
    async fn node_does_not_start_before_its_disk_is_mounted() {
        let setup = Setup::new();
        let folder = setup.folder().display().to_string();
        let fstab = format!("tmpfs {folder}/disk tmpfs nofail 0 0\n");
        fs::write(setup.folder().join("fstab"), fstab).unwrap();
        let disk = setup.folder().join("disk");
        fs::create_dir(&disk).unwrap();
        let script = format!(
            "mount --bind {folder}/fstab /etc/fstab
             if [ -e {folder}/attached ]; then mount -t tmpfs tmpfs {folder}/disk; fi
             exec \"$@\""
        );

        let failure = setup
            .set("node.data_dir", format!("{folder}/disk/data"))
            .wrapped_in(&["unshare", "-rm", "sh", "-ec", &script, "sh"])
            .start_expecting_failure()
            .await;
        assert_eq!(failure.code, Some(1));
        assert_contains(&failure.output, "is in /etc/fstab but is not mounted");
        assert_eq!(fs::read_dir(&disk).unwrap().count(), 0);

        let mut node = failure.node;
        fs::write(node.folder().join("attached"), "").unwrap();
        node.restart().await;
        node.client().create_queued(json!({})).await;
    }
}
