//! Tests for `glimpse doctor clones` that need no Ceph cluster.

use glimpse_tests::{Node, Setup, eventually, samples};
use serde_json::json;

#[tokio::test]
async fn doctor_says_nothing_about_clones_without_an_rbd_store() {
    let node = Node::start().await;
    let id = node.client().create_active(json!({}), "data").await;
    node.client().download(&id).await.expect(200);

    let report = node.command_ok(&["doctor"]).await;
    assert!(!report.contains("clone"), "{report}");
}

#[tokio::test]
async fn doctor_names_downloaded_disks_that_cannot_be_cloned() {
    let setup = Setup::new()
        .add_file_store("ceph")
        .last_store("type", "rbd");
    let rbd = toml::toml! { ceph_conf = "/nonexistent" };
    let node = setup.last_store("rbd", rbd).start().await;
    let client = node.client();

    let qcow2 = json!({"disk_format": "qcow2"});
    let _unused = client
        .create_active(qcow2.clone(), samples::qcow2(1 << 20))
        .await;
    let qcow2 = client.create_active(qcow2, samples::qcow2(1 << 20)).await;
    let raw = client.create_active(json!({}), "data").await;
    let iso = client
        .create_active(json!({"disk_format": "iso"}), samples::iso())
        .await;
    let kernel = json!({"disk_format": "aki", "container_format": "aki"});
    let kernel = client.create_active(kernel, "data").await;
    let encrypted = json!({"cinder_encryption_key_id": "a-key"});
    let encrypted = client.create_active(encrypted, "data").await;
    for id in [&iso, &kernel, &encrypted, &qcow2, &raw] {
        client.download(id).await.expect(200);
    }

    // A download is counted just after its response has ended.
    let report = eventually("both disks are named", async || {
        let report = node.command_ok(&["doctor", "clones"]).await;
        (report.contains(&qcow2) && report.contains(&raw)).then_some(report)
    })
    .await;
    assert!(report.starts_with("clones: 2 warnings"), "{report}");
    for (id, reason) in [(&qcow2, "is not raw"), (&raw, "no copy in an RBD store")] {
        let mut lines = report.lines();
        assert!(
            lines.any(|line| line.contains(id.as_str()) && line.contains(reason)),
            "{report}"
        );
    }
    assert!(
        report.contains("glance_api_servers") && report.contains("glimpse image copy"),
        "{report}"
    );
}

#[tokio::test]
async fn clones_check_can_be_turned_off() {
    for is_on in [true, false] {
        let setup = Setup::new()
            .set("admin.report_clones", is_on)
            .add_file_store("ceph")
            .last_store("type", "rbd");
        let rbd = toml::toml! { ceph_conf = "/nonexistent" };
        let node = setup.last_store("rbd", rbd).start().await;

        let report = node.command(&["doctor"]).await.stdout;
        let has_check = report.lines().any(|line| line.starts_with("clones"));
        assert_eq!(has_check, is_on, "{report}");
    }
}

#[tokio::test]
async fn check_says_how_to_clone_while_locations_are_hidden() {
    for is_shown in [true, false] {
        let setup = Setup::new()
            .set("api.show_image_direct_url", is_shown)
            .add_file_store("ceph")
            .last_store("type", "rbd");
        let rbd = toml::toml! { ceph_conf = "/nonexistent" };
        let node = setup.last_store("rbd", rbd).start().await;

        let report = node.command(&["check"]).await.stdout;
        assert_eq!(
            report.contains("add /raw to its URL"),
            !is_shown,
            "{report}"
        );
    }
}
