//! A compute host whose edge and mounts come from a release, while first its cluster and then its edge are upgraded.
//!
//! An upgrade never restarts a mount, so guests keep reading through the old one.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Stdio,
};

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{
    Node, Setup, command_with_binary, earlier_binary, eventually, free_port, random_bytes,
};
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
        umount.arg("--lazy").arg(&self.directory);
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
}

async fn upload(node: &Node, name: &str, seed: u64) -> (String, Bytes) {
    let data = random_bytes(40 * MIB, seed);
    let attributes = json!({"name": name, "visibility": "public"});
    let id = node.client().create_active(attributes, data.clone()).await;
    (id, data)
}

async fn upgrade(node: &mut Node) {
    node.stop().await;
    node.set_binary(None);
    node.restart().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE and an earlier binary: cargo xtask test --stage upgrade"]
async fn old_mounts_serve_open_disks_through_upgrade() {
    let before = earlier_binary();
    let setup = |setup: Setup| setup.binary(&before).set("limits.max_lateness", "0s");
    let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    let member = |number| {
        let member = setup(Setup::new()).member(&ports, number);
        member.set("registry.election_ticks", 30).start()
    };
    let mut nodes = join_all((0..3).map(member)).await;
    let url = |node: &Node| format!("http://{}", node.address());

    let nova = Compute::new(true);
    let rules = "rules = [{ name = 'lazy', mode = 'lazy' }]";
    let mut edge = edge_setup(setup(Setup::on_disk()), &nova, rules)
        .set("cache.size", "256MiB")
        .set("edge.upstream", url(&nodes[0]))
        .set("edge.fallbacks", Vec::from_iter(nodes[1..].iter().map(url)))
        .set("edge.nova.poll_interval", "500ms")
        .set("edge.nova.completion_delay", "1h")
        .prepare();
    let view = nova.instances().join(".glimpse/view");
    let arguments = ["mount", "--nova", "--config", "glimpse.toml"];
    let mut nova_mount = OldMount::start(&edge, view, &arguments).await;
    edge.restart().await;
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
    let data = random_bytes(4 * MIB, 4);
    let attributes = json!({"name": "lazy", "visibility": "public", "disk_format": "qcow2"});
    let id = nodes[2]
        .client()
        .create_active(attributes, to_qcow2(&data, "-c"))
        .await;
    Disk::open(&nova.entry(&id), data).await.read(0).await;
    let doctor = edge.command(&["doctor"]).await.stdout;
    assert!(doctor.contains("has no standby"), "{doctor}");
    edge.stop().await;
    edge.configure("edge.nova.completion_delay", "0s");
    edge.restart().await;
    let entry = nova.entry(&lazy_id);
    eventually("a file replaces the link", async || {
        lazy.read(0).await;
        entry.symlink_metadata().ok()?.is_file().then_some(())
    })
    .await;
    assert!(fs::read(&entry).unwrap() == lazy.data);
    for mount in [&mut nova_mount, &mut api_mount] {
        assert!(mount.process.try_wait().unwrap().is_none());
    }
}
