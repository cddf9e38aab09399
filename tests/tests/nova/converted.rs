//! Tests for seeded images that the edge converts with qemu-img, as Nova's `force_raw_images` demands.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    process::Command,
};

use glimpse_tests::{Node, Setup, eventually, random_bytes, samples};
use serde_json::{Value, json};
use sha1::{Digest as _, Sha1};
use tempfile::TempDir;

const MIB: usize = 1 << 20;

pub(crate) fn qemu_img(folder: &Path, arguments: &str) {
    let output = Command::new("qemu-img")
        .args(arguments.split(' '))
        .current_dir(folder)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// An upstream with one public qcow2 image, and an edge that seeds it.
struct Host {
    _upstream: Node,
    edge: Node,
    instances: TempDir,
    qcow2: Vec<u8>,
    entry: PathBuf,
}

impl Host {
    async fn start(disk: &[u8], force_raw_images: bool) -> Self {
        let upstream = Node::start().await;
        let instances = TempDir::new().unwrap();
        fs::write(upstream.folder().join("disk.raw"), disk).unwrap();
        qemu_img(
            upstream.folder(),
            "convert -c -f raw -O qcow2 disk.raw disk.qcow2",
        );
        let qcow2 = fs::read(upstream.folder().join("disk.qcow2")).unwrap();
        let attributes = json!({"visibility": "public", "disk_format": "qcow2"});
        let id = upstream
            .client()
            .create_active(attributes, qcow2.clone())
            .await;
        let name: String = Sha1::digest(id.as_bytes())
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let edge = Setup::new()
            .set("edge.upstream", format!("http://{}", upstream.address()))
            .set(
                "edge.nova.instances_path",
                instances.path().to_str().unwrap(),
            )
            .set("cache.size", "128MiB")
            .set("edge.nova.poll_interval", "50ms")
            .set("edge.nova.min_free_space", 0)
            .set("edge.nova.budget", "8MiB")
            .set("edge.nova.force_raw_images", force_raw_images)
            .set(
                "edge.nova.images",
                vec!["mode = 'seed'".parse::<toml::Table>().unwrap()],
            );
        Self {
            _upstream: upstream,
            edge: edge.start().await,
            entry: instances.path().join("_base").join(name),
            instances,
            qcow2,
        }
    }

    /// Waits until the image has this state, and returns its status.
    async fn wait_for_state(&self, state: &str) -> Value {
        eventually(state, async || {
            let status = self.edge.admin().get("/status").await.json();
            let image = &status["edge"]["nova"]["images"][0];
            (image["state"] == state).then(|| image.clone())
        })
        .await
    }
}

/// Returns a disk that is larger than the budget, but mostly zeros.
fn sparse_disk() -> Vec<u8> {
    [&random_bytes(MIB, 1)[..], &vec![0; 31 * MIB][..]].concat()
}

#[tokio::test]
#[ignore = "needs qemu-img: stage nova"]
async fn qcow2_image_is_seeded_as_sparse_raw_file() {
    let host = Host::start(&sparse_disk(), true).await;
    host.wait_for_state("seeded").await;
    assert!(fs::read(&host.entry).unwrap() == sparse_disk());
    assert!(fs::metadata(&host.entry).unwrap().blocks() * 512 < 2 * MIB as u64);
    let seeds = fs::read_dir(host.instances.path().join(".glimpse/seeds"));
    assert_eq!(seeds.unwrap().count(), 1);
}

#[tokio::test]
#[ignore = "needs qemu-img: stage nova"]
async fn nova_cache_entry_changes_format_only_when_unused() {
    let mut host = Host::start(&sparse_disk(), false).await;
    host.wait_for_state("seeded").await;
    assert!(fs::read(&host.entry).unwrap() == host.qcow2);
    let instance = host.instances.path().join("instance");
    fs::create_dir(&instance).unwrap();
    qemu_img(
        &instance,
        &format!("create -f qcow2 -F qcow2 -b {} disk", host.entry.display()),
    );
    host.edge.kill();
    host.edge.configure("edge.nova.force_raw_images", true);
    host.edge.restart().await;
    host.wait_for_state("withdrawn").await;
    assert!(fs::read(&host.entry).unwrap() == host.qcow2);
    fs::remove_dir_all(instance).unwrap();
    host.wait_for_state("seeded").await;
    assert!(fs::read(&host.entry).unwrap() == sparse_disk());
}

#[tokio::test]
#[ignore = "needs qemu-img: stage nova"]
async fn conversion_that_failed_once_is_repeated() {
    let mut host = Host::start(&sparse_disk(), false).await;
    host.wait_for_state("seeded").await;
    host.edge.kill();

    // The first conversion fails, as it does on a full disk.
    let program = host.edge.folder().join("qemu-img");
    let script = r#"#!/bin/sh
if [ "$1" = convert ] && mkdir "$0.failed"; then exit 1; fi
exec qemu-img "$@"
"#;
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    host.edge
        .configure("import.conversion.program", program.to_str().unwrap());
    host.edge.configure("edge.nova.force_raw_images", true);
    host.edge.restart().await;

    host.edge.wait_for_log("cannot convert it").await;
    host.wait_for_state("seeded").await;
    assert!(fs::read(&host.entry).unwrap() == sparse_disk());
}

#[tokio::test]
#[ignore = "needs qemu-img: stage nova"]
async fn nested_image_with_backing_file_is_rejected() {
    let host = Host::start(&samples::qcow2_with_backing_file(), true).await;
    let image = host.wait_for_state("failed").await;
    assert!(
        image["reason"].as_str().unwrap().contains("backing file"),
        "{image}"
    );
    assert!(!host.entry.exists());
}
