//! A compute host whose edge and mounts come from a release, while first its cluster and then its edge are upgraded.
//!
//! Guests keep reading through the old mount, also once a new one has replaced it.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Stdio,
};

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{
    Node, Setup, Signal, command, command_with_binary, earlier_binary, eventually, free_port,
    random_bytes,
};
use rustix::process::{Pid, kill_process};
use serde_json::json;
use tokio::{process::Child, task::spawn_blocking};

use crate::{
    compute::Compute,
    host::{MIB, edge_setup},
    qcow2::to_qcow2,
};

/// A `glimpse mount` of the release. Dropping it unmounts the directory and kills the process.
struct OldMount {
    process: Child,
    directory: PathBuf,
}

impl OldMount {
    async fn start(edge: &Node, directory: PathBuf, arguments: &[&str]) -> Self {
        let log = tempfile::NamedTempFile::new().unwrap();
        let process = command_with_binary(&earlier_binary(), edge.folder(), arguments, &[])
            .stdout(log.as_file().try_clone().unwrap())
            .stderr(log.as_file().try_clone().unwrap())
            .spawn()
            .unwrap();
        let mount = Self { process, directory };
        eventually("the directory is mounted", async || {
            let output = fs::read_to_string(log.path()).ok()?;
            output.contains("Mounted ").then_some(())
        })
        .await;
        mount
    }
}

impl Drop for OldMount {
    fn drop(&mut self) {
        let mut umount = std::process::Command::new("umount");
        // `--force` ends the connection, so that no standby outlives a failed test.
        umount.args(["--force", "--lazy"]).arg(&self.directory);
        umount.stderr(Stdio::null()).status().ok();
    }
}

/// A disk that a guest keeps open.
struct Disk {
    file: File,
    data: Bytes,
}

impl Disk {
    async fn open(path: &Path, data: Bytes) -> Self {
        eventually("the image appears", async || path.exists().then_some(())).await;
        let path = path.to_owned();
        let file = spawn_blocking(|| File::open(path)).await.unwrap().unwrap();
        Self { file, data }
    }

    /// Compares a block in each step's own part of the disk. The parts are too far apart for read-ahead.
    async fn read(&self, step: usize) {
        let offset = self.data.len() - 4096 - step * 8 * MIB;
        let file = self.file.try_clone().unwrap();
        let block = spawn_blocking(move || {
            let mut block = vec![0; 4096];
            file.read_exact_at(&mut block, offset as u64)
                .map(|()| block)
        });
        let block = block.await.unwrap().unwrap();
        assert!(block == self.data[offset..offset + 4096], "step {step}");
    }

    /// Keeps reading until the edge has replaced the link at `entry` with the complete file.
    async fn wait_for_completion(&self, entry: &Path) {
        eventually("a file replaces the link", async || {
            self.read(0).await;
            entry.symlink_metadata().ok()?.is_file().then_some(())
        })
        .await;
        assert!(fs::read(entry).unwrap() == self.data);
    }
}

async fn upload(node: &Node, name: &str, seed: u64) -> (String, Bytes) {
    let data = random_bytes(40 * MIB, seed);
    let attributes = json!({"name": name, "visibility": "public"});
    let id = node.client().create_active(attributes, data.clone()).await;
    (id, data)
}

/// Returns the image's ID and the raw disk.
async fn upload_lazy_qcow2(node: &Node, seed: u64) -> (String, Bytes) {
    let data = random_bytes(24 * MIB, seed);
    let attributes = json!({"name": "lazy", "visibility": "public", "disk_format": "qcow2"});
    let image = to_qcow2(&data, "-c");
    (node.client().create_active(attributes, image).await, data)
}

fn old_setup(setup: Setup) -> Setup {
    setup
        .binary(&earlier_binary())
        .set("limits.max_scheduling_delay", "0s")
}

fn url(node: &Node) -> String {
    format!("http://{}", node.address())
}

/// Starts the release's edge and its mount for Nova. Until it restarts, the edge fetches only what is read.
async fn start_old_host(nova: &Compute, nodes: &[Node]) -> (Node, OldMount) {
    let rules = "rules = [{ name = 'lazy', mode = 'lazy' }]";
    let mut edge = edge_setup(old_setup(Setup::on_disk()), nova, rules)
        .set("cache.size", "256MiB")
        .set("edge.upstream", url(&nodes[0]))
        .set("edge.fallbacks", Vec::from_iter(nodes[1..].iter().map(url)))
        .set("edge.nova.poll_interval", "500ms")
        .set("edge.nova.completion_delay", "1h")
        .prepare();

    let view = nova.instances().join(".glimpse/view");
    let arguments = ["mount", "--nova", "--config", "glimpse.toml"];
    let mount = OldMount::start(&edge, view, &arguments).await;
    edge.restart().await;
    (edge, mount)
}

async fn upgrade(node: &mut Node) {
    node.stop().await;
    node.set_binary(None);
    node.restart().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE and an earlier binary: cargo xtask test --stage upgrade"]
async fn old_mounts_serve_open_disks_through_upgrade() {
    let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    let member = |number| {
        let member = old_setup(Setup::new()).member(&ports, number);
        member.set("registry.election_ticks", 30).start()
    };
    let mut nodes = join_all((0..3).map(member)).await;

    let nova = Compute::new(true);
    let (mut edge, mut nova_mount) = start_old_host(&nova, &nodes).await;
    let directory = edge.folder().join("mnt");
    fs::create_dir(&directory).unwrap();
    let arguments = ["mount", "mnt", "--refresh", "1", "--endpoint", &url(&edge)];
    let mut api_mount = OldMount::start(&edge, directory.clone(), &arguments).await;

    let (lazy_id, lazy_data) = upload(&nodes[0], "lazy", 1).await;
    let lazy = Disk::open(&nova.entry(&lazy_id), lazy_data).await;
    let (id, data) = upload(&nodes[1], "plain", 2).await;
    let plain = Disk::open(&directory.join("by-id").join(id), data).await;
    let read_both = async |edge: &Node, step| {
        for disk in [&lazy, &plain] {
            let fetched = edge.metric("edge_link_bytes_total").await;
            disk.read(step).await;
            let is_fetched = edge.metric("edge_link_bytes_total").await > fetched;
            assert!(is_fetched, "step {step} read only cached data");
        }
    };
    read_both(&edge, 0).await;
    for (number, node) in nodes.iter_mut().enumerate() {
        upgrade(node).await;
        read_both(&edge, 1 + number).await;
    }
    upgrade(&mut edge).await;
    read_both(&edge, 4).await;

    // The new edge offers a new image through the old mount, and completes the image that the old edge began.
    let (id, data) = upload(&nodes[2], "lazy", 3).await;
    Disk::open(&nova.entry(&id), data).await.read(0).await;
    let (id, data) = upload_lazy_qcow2(&nodes[2], 4).await;
    Disk::open(&nova.entry(&id), data).await.read(0).await;
    let doctor = edge.command(&["doctor"]).await.stdout;
    assert!(!doctor.contains("has no standby"), "{doctor}");
    edge.stop().await;
    edge.configure("edge.nova.completion_delay", "0s");
    edge.restart().await;

    // The signal for a restart leaves the old mount running. The new one replaces it, and serves new boots.
    let pid = Pid::from_raw(nova_mount.process.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, Signal::URG).unwrap();
    let arguments = ["mount", "--nova", "--config", "glimpse.toml"];
    let _new_mount = command(edge.folder(), &arguments, &[]).spawn().unwrap();
    let (id, data) = upload(&nodes[2], "lazy", 5).await;
    eventually("the new mount shows the image", async || {
        let file = nova.entry(&id).canonicalize().ok()?;
        (file.extension()? == "img").then_some(())
    })
    .await;
    Disk::open(&nova.entry(&id), data).await.read(0).await;
    lazy.wait_for_completion(&nova.entry(&lazy_id)).await;
    for mount in [&mut nova_mount, &mut api_mount] {
        assert!(mount.process.try_wait().unwrap().is_none());
    }
}

/// Each version completes the raw and the qcow2 image that the other began. Only the edge's binary changes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE and an earlier binary: cargo xtask test --stage upgrade"]
async fn half_filled_images_survive_upgrade_and_rollback() {
    let before = earlier_binary();
    let nodes = [old_setup(Setup::new()).start().await];
    let nova = Compute::new(true);
    let (mut edge, mut mount) = start_old_host(&nova, &nodes).await;

    for (seed, binary) in [(10, None), (20, Some(&*before))] {
        let raw = upload(&nodes[0], "lazy", seed).await;
        let qcow2 = upload_lazy_qcow2(&nodes[0], seed + 1).await;
        let mut disks = Vec::new();
        for (id, data) in [raw, qcow2] {
            let entry = nova.entry(&id);
            let disk = Disk::open(&entry, data).await;
            disk.read(0).await;
            disks.push((entry, disk));
        }

        for (entry, _) in &disks {
            assert!(entry.is_symlink(), "the image is already complete");
        }
        assert!(edge.stop().await.success());
        edge.set_binary(binary);
        edge.restart().await;

        for (entry, disk) in &disks {
            disk.read(1).await;
            disk.wait_for_completion(entry).await;
            disk.read(2).await;
        }
    }
    assert!(mount.process.try_wait().unwrap().is_none());
}
