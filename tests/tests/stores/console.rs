//! Tests the web console in Chromium, on a node with a real Keystone and an RBD store.

use std::path::Path;

use glimpse_tests::{Keystone, random_bytes};
use serde_json::json;
use tokio::process::Command;

use crate::{
    backend::{TestBackend, run_tool, server_variable},
    helpers::{MIB, uploading_to},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Ceph, Keystone and Chromium: cargo xtask test --stage stores"]
async fn browser_shows_project_names_quotas_and_clones() {
    let (keystone, rbd) = tokio::join!(Keystone::start(), TestBackend::rbd());
    let (_, project) = keystone.create_user("demo", "research", &["member"]).await;
    let (service, _) = keystone
        .create_user("glance", "service", &["service"])
        .await;
    keystone.grant("/system", &service, &["reader"]).await;
    let registered = [
        ("image_count_total", 10),
        ("image_count_uploading", 10),
        ("image_size_total", 5),
    ];
    let own = [("image_count_total", 4), ("image_size_total", 8)];
    keystone.set_limits(&registered, &project, &own).await;
    let node = keystone
        .setup()
        .set("limits.unified", true)
        .with_store(toml::Table::try_from(&rbd.store).unwrap())
        .start()
        .await;

    let token = keystone.token("demo", "research").await;
    let client = uploading_to(&node.client().with_header("x-auth-token", &token), "rbd");
    let data = random_bytes(2 * MIB, 1);
    let id = client.create_active(json!({"name": "base"}), data).await;
    let pool = &rbd.name;
    run_tool(&format!("rbd clone {pool}/{id}@snap {pool}/volume")).await;

    let image_page = format!("image?id={id}");
    let pages = json!({
        "overview": ["Reads, changes and uploads work."],
        "stores": ["rbd", "available"],
        "usage": ["rbd", "Ceph pools", "trash", "research", "25%", "of 4", "of 8 MiB"],
        "images?by=owner&q=research": ["base", "research", "has clones"],
        image_page: ["research", project, "rbd", "healthy", "has clones", "Space and clones", format!("{pool}/volume")],
        "doctor": ["clones", "OK"],
    });
    let status = Command::new(server_variable("GLIMPSE_BROWSER_PYTHON"))
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("console/visit.py"))
        .arg(format!("http://{}/console/", node.admin_address()))
        .arg(node.data_dir().join("ADMIN_TOKEN"))
        .arg(server_variable("GLIMPSE_SCREENSHOTS"))
        .arg(pages.to_string())
        .status()
        .await
        .unwrap();
    assert!(status.success());
}
