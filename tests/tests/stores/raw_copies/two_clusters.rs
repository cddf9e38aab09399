//! Tests the raw copies of a node that has stores in two Ceph clusters.

use std::{
    fs,
    io::Read as _,
    process::{Child, Command, Stdio},
    time::Duration,
};

use glimpse_tests::{Client, eventually, samples, sparse_disk};
use serde_json::json;
use tempfile::TempDir;

use super::{Pool, image_name, upload_qcow2};
use crate::{
    backend::run_tool,
    helpers::{location, small_data, uploading_to},
};

/// The first of the second cluster's ports, which follow those of the stages' other servers.
const PORT: &str = "10700";

/// A cluster of one monitor and one OSD with the pool `images`. It is private to the test, which can therefore pause it.
struct SecondCluster {
    script: Child,
    folder: TempDir,
}

impl SecondCluster {
    /// Blocks until the pool takes writes.
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/servers/ceph.sh"))
            .arg("serve")
            .env("SERVERS_DIR", folder.path())
            .envs([
                ("CEPH_PORT", PORT),
                ("CEPH_SIZE_GB", "4"),
                ("CEPH_RGW", "0"),
                ("CEPH_MGR", "0"),
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut cluster = Self { script, folder };

        let mut variables = String::new();
        let mut output = cluster.script.stdout.take().unwrap();
        output.read_to_string(&mut variables).unwrap();
        assert!(
            !variables.is_empty(),
            "the second Ceph cluster did not start"
        );
        cluster
    }

    fn path(&self, name: &str) -> String {
        format!("{}/ceph/{name}", self.folder.path().display())
    }

    async fn run_tool(&self, line: &str) {
        run_tool(&format!("{line} --conf {}", self.path("ceph.conf"))).await;
    }

    /// Returns the image's location in this cluster, which a consumer recognizes by the cluster's ID.
    async fn location(&self, client: &Client, id: &str) -> Option<String> {
        let fsid = fs::read_to_string(self.path("fsid")).unwrap();
        let prefix = format!("rbd://{}/", fsid.trim());
        let image = client.show(id).await.expect(200).json();
        let locations = image["locations"].as_array().unwrap();
        let mut urls = locations.iter().map(|at| at["url"].as_str().unwrap());
        urls.find(|url| url.starts_with(&prefix)).map(str::to_owned)
    }

    async fn clone_and_read(&self, url: &str, disk: &str) -> Vec<u8> {
        let (copy, file) = (image_name(url), self.path(disk));
        self.run_tool(&format!("rbd clone images/{copy}@snap images/{disk}"))
            .await;
        self.run_tool(&format!("rbd export images/{disk} {file}"))
            .await;
        fs::read(file).unwrap()
    }
}

impl Drop for SecondCluster {
    fn drop(&mut self) {
        // `wait` closes the script's standard input, which makes it stop the cluster.
        self.script.wait().ok();
    }
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn each_cluster_gets_a_copy_and_one_that_hangs_does_not_hold_up_the_other() {
    let west = SecondCluster::start();
    let east = Pool::new().await;
    // With these times, the node does not notice by itself that the cluster hangs.
    let store = json!({
        "name": "west", "type": "rbd", "timeout": "10m", "probe_interval": "1h",
        "rbd": {"ceph_conf": west.path("client.conf"), "user": "image", "pool": "images"},
    });
    let store = toml::Table::try_from(&store).unwrap();
    let node = east.setup().with_store(store).start().await;
    let (tenant, raw) = (node.client(), node.raw_view_client());
    uploading_to(&tenant, "west")
        .create_active(json!({}), small_data())
        .await;
    let disk = sparse_disk(1);
    let file = samples::qcow2_of_disk(&disk);

    let id = upload_qcow2(&tenant, file.clone()).await;
    let url = west
        .location(&raw, &id)
        .await
        .expect("the first response has a location in the second cluster");
    assert!(west.clone_and_read(&url, "first").await == disk);

    // These are more images than a node converts at once.
    west.run_tool("ceph osd pause").await;
    let mut ids = Vec::new();
    for _ in 0..3 {
        let id = upload_qcow2(&tenant, file.clone()).await;
        let answered = tokio::time::timeout(Duration::from_secs(20), location(&raw, &id)).await;
        let url = answered.expect("the request does not wait for the cluster that hangs");
        let volume = format!("volume-{id}");
        east.clone_from(&url, &volume).await;
        assert!(east.read(&volume).await == disk);
        ids.push(id);
    }

    west.run_tool("ceph osd unpause").await;
    for id in &ids {
        let url = eventually("the second cluster gets its copy", async || {
            west.location(&raw, id).await
        })
        .await;
        assert!(west.clone_and_read(&url, &format!("volume-{id}")).await == disk);
    }
}
