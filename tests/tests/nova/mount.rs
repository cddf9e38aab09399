//! `glimpse mount DIR` in front of a real edge and node, and `glimpse mount --nova` on a host without FUSE.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{ErrorKind, Read as _},
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
};

use bytes::Bytes;
use glimpse_tests::{
    Fault, FaultProxy, Node, Setup, Signal, command, eventually, glimpse, random_bytes,
};
use rustix::{
    fs::{FlockOperation, OFlags, SeekFrom},
    process::{Pid, kill_process},
};
use serde_json::json;
use tokio::{
    process::Child,
    task::{JoinHandle, spawn_blocking},
};

use crate::{compute::Compute, host::edge_setup, lazy::read};

const MIB: usize = 1 << 20;

struct Site {
    node: Node,
    edge: Node,
}

impl Site {
    async fn start() -> Self {
        Self::start_with_node(Setup::new()).await
    }

    async fn start_with_node(setup: Setup) -> Self {
        let node = setup.start().await;
        let edge = Setup::new()
            .set("edge.upstream", format!("http://{}", node.address()))
            .set("cache.size", "128MiB")
            .set("cache.memory", "32MiB");
        let edge = edge.start().await;
        fs::create_dir(edge.folder().join("mnt")).unwrap();
        Self { node, edge }
    }

    async fn upload_image(&self, name: &str, data: &Bytes) -> String {
        self.node
            .client()
            .create_active(json!({"name": name}), data.clone())
            .await
    }

    async fn mount(&self) -> Mount {
        self.mount_through(&format!("http://{}", self.edge.address()))
            .await
    }

    async fn mount_through(&self, endpoint: &str) -> Mount {
        let folder = self.edge.folder();
        let log = tempfile::NamedTempFile::new().unwrap();
        let process = command(
            folder,
            &["mount", "mnt", "--refresh", "1", "--endpoint", endpoint],
            &[],
        )
        .stdout(log.as_file().try_clone().unwrap())
        .stderr(log.as_file().try_clone().unwrap())
        .spawn()
        .unwrap();
        let mount = Mount {
            process,
            directory: folder.join("mnt"),
            log,
        };
        mount.wait_for_output("Mounted ").await;
        mount
    }
}

/// A running `glimpse mount`. Dropping it unmounts the directory and kills the process.
struct Mount {
    process: Child,
    directory: PathBuf,
    log: tempfile::NamedTempFile,
}

impl Mount {
    fn by_id(&self, id: &str) -> PathBuf {
        self.directory.join("by-id").join(id)
    }

    fn output(&self) -> String {
        fs::read_to_string(self.log.path()).unwrap_or_default()
    }

    async fn wait_for_output(&self, text: &str) {
        eventually(text, || async {
            self.output().contains(text).then_some(())
        })
        .await;
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.process.id().unwrap() as i32);
        kill_process(pid.unwrap(), signal).unwrap();
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("output of glimpse mount:\n{}", self.output());
        }
        let mut umount = std::process::Command::new("umount");
        let _ = umount
            .arg("--lazy")
            .arg(&self.directory)
            .stderr(Stdio::null())
            .status();
    }
}

/// Opens a file so that each read reaches the mount.
pub(crate) fn open_direct(path: &Path) -> Arc<File> {
    let flags = OFlags::DIRECT.bits() as i32;
    Arc::new(
        File::options()
            .read(true)
            .custom_flags(flags)
            .open(path)
            .unwrap(),
    )
}

fn read_chunk(file: &Arc<File>, index: usize) -> JoinHandle<std::io::Result<Vec<u8>>> {
    read(file, index * MIB, MIB)
}

async fn wait_for_end<T>(task: JoinHandle<T>) -> T {
    eventually("the read ends", || async {
        task.is_finished().then_some(())
    })
    .await;
    task.await.unwrap()
}

/// Other hosts' disks may use the files on such a file system, as on GlusterFS or NFS.
#[tokio::test]
#[ignore = "needs FUSE and root: cargo xtask test --stage nova"]
async fn doctor_names_no_cached_file_on_a_shared_file_system() {
    let site = Site::start().await;
    let mount = site.mount().await;
    let folder = site.edge.folder();
    fs::create_dir(folder.join("instances")).unwrap();
    std::os::unix::fs::symlink(&mount.directory, folder.join("instances/_base")).unwrap();
    let settings = "[DEFAULT]\ninstances_path = instances\n[libvirt]\nimages_type = rbd\n";
    fs::write(folder.join("nova.conf"), settings).unwrap();

    let output = glimpse(
        folder,
        &["doctor", "clones", "--nova-config", "nova.conf"],
        &[],
    )
    .await;
    assert!(
        output.stdout.contains("on a shared file system"),
        "{output:?}"
    );
    assert!(!output.stdout.contains("remove them"), "{output:?}");
}

#[tokio::test]
#[ignore = "needs FUSE and root: cargo xtask test --stage nova"]
async fn idle_mount_does_not_transfer_the_list_again() {
    let site = Site::start().await;
    let client = site.node.client();
    let id = client
        .create_active(json!({"notes": "x".repeat(50_000)}), "data")
        .await;
    let proxy = FaultProxy::start(site.edge.address(), Fault::Cut, 0, 0).await;
    let mount = site.mount_through(&proxy.url()).await;

    // The requests of one refresh are smaller than this.
    let before = proxy.bytes_forwarded();
    let moved = eventually("more than one refresh", async || {
        Some(proxy.bytes_forwarded() - before).filter(|moved| *moved > 3000)
    })
    .await;
    assert!(moved < 50_000, "{moved}");

    client.remove(&id).await.expect(204);
    eventually("the image is gone", async || {
        (!mount.by_id(&id).exists()).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs FUSE and root: cargo xtask test --stage nova"]
async fn image_mounts_as_read_only_sparse_file() {
    let site = Site::start().await;
    let data = [
        random_bytes(MIB, 1),
        vec![0; 2 * MIB].into(),
        random_bytes(MIB + 7, 2),
    ];
    let data = Bytes::from(data.concat());
    let id = site.upload_image("disk", &data).await;
    site.edge.client().download(&id).await.expect(200);
    let mount = site.mount().await;
    let path = mount.by_id(&id);
    assert!(fs::read(&path).unwrap() == data);
    assert!(read_chunk(&open_direct(&path), 3).await.unwrap().unwrap() == data[3 * MIB..4 * MIB]);
    let file = File::open(&path).unwrap();
    let by_name = File::open(mount.directory.join("by-name/disk")).unwrap();
    assert_eq!(
        file.metadata().unwrap().ino(),
        by_name.metadata().unwrap().ino()
    );
    assert_eq!(rustix::fs::seek(&file, SeekFrom::Hole(5)), Ok(MIB as u64));
    assert_eq!(
        rustix::fs::seek(&file, SeekFrom::Data(MIB as u64)),
        Ok(3 * MIB as u64)
    );
    assert_eq!(
        rustix::fs::seek(&file, SeekFrom::Hole(3 * MIB as u64)),
        Ok(data.len() as u64)
    );
    rustix::fs::fcntl_lock(&file, FlockOperation::NonBlockingLockShared).unwrap();
    file.try_lock_shared().unwrap();
    assert!(by_name.try_lock().is_err());
    let refused = File::options().write(true).open(&path).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ReadOnlyFilesystem);
}

#[tokio::test]
#[ignore = "needs FUSE and root: cargo xtask test --stage nova"]
async fn unusual_or_duplicate_names_get_distinct_entries() {
    let site = Site::start().await;
    let long = "é".repeat(200);
    let mut ids = Vec::new();
    for name in [
        "twin",
        "twin",
        "..",
        "../a/b",
        "red\u{1b}[31m",
        long.as_str(),
    ] {
        ids.push(
            site.upload_image(name, &random_bytes(100, ids.len() as u64))
                .await,
        );
    }
    site.node
        .client()
        .create_queued(json!({"name": "queued"}))
        .await;
    let hidden = json!({"name": "hidden", "os_hidden": true});
    let hidden = site
        .node
        .client()
        .create_active(hidden, random_bytes(100, 9))
        .await;
    let mount = site.mount().await;
    let expected = [
        format!("twin~{}", ids[0]),
        format!("twin~{}", ids[1]),
        format!("..~{}", ids[2]),
        ".._a_b".to_owned(),
        r"red\u{1b}[31m".to_owned(),
        format!("{}~{}", "é".repeat(109), ids[5]),
    ];
    let by_name = mount.directory.join("by-name");
    for (seed, name) in expected.iter().enumerate() {
        assert_eq!(
            fs::read(by_name.join(name)).unwrap(),
            random_bytes(100, seed as u64),
            "{name}"
        );
    }
    let listed = fs::read_dir(by_name)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(BTreeSet::from_iter(listed), BTreeSet::from(expected));
    assert_eq!(
        fs::read(mount.by_id(&hidden)).unwrap(),
        random_bytes(100, 9)
    );
}

#[tokio::test]
#[ignore = "needs FUSE and root: cargo xtask test --stage nova"]
async fn waiting_reads_do_not_block_mount() {
    let mut site = Site::start().await;
    let data = random_bytes(24 * MIB, 3);
    let id = site.upload_image("disk", &data).await;
    let mount = site.mount().await;
    let mut cached = File::open(mount.by_id(&id)).unwrap();
    let file = open_direct(&mount.by_id(&id));
    let mut start = [0; 100];
    cached.read_exact(&mut start).unwrap();
    site.edge.kill();
    // More reads wait than the mount has threads on a machine with up to eight cores.
    let indexes = (8..24).cycle().take(144);
    let reads = Vec::from_iter(indexes.map(|index| (index, read_chunk(&file, index))));
    mount
        .wait_for_output("a read is waiting for the server")
        .await;
    let directory = mount.directory.join("by-name");
    assert_eq!(
        wait_for_end(spawn_blocking(|| fs::read_dir(directory).unwrap().count())).await,
        1
    );
    cached.read_exact_at(&mut start, 0).unwrap();
    assert_eq!(start, data[..100]);
    assert!(reads.iter().all(|(_, read)| !read.is_finished()));
    site.edge.restart().await;
    for (index, read) in reads {
        assert!(
            wait_for_end(read).await.unwrap() == data[index * MIB..][..MIB],
            "chunk {index}"
        );
    }
}

#[tokio::test]
#[ignore = "needs FUSE and root: cargo xtask test --stage nova"]
async fn process_that_waits_for_edge_can_be_killed() {
    let mut site = Site::start().await;
    let id = site.upload_image("disk", &random_bytes(MIB, 4)).await;
    let mount = site.mount().await;
    site.edge.kill();
    let mut reader = tokio::process::Command::new("cat");
    let mut reader = reader
        .arg(mount.by_id(&id))
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    mount
        .wait_for_output("a read is waiting for the server")
        .await;
    wait_for_end(tokio::spawn(async move { reader.kill().await }))
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "needs FUSE and root: cargo xtask test --stage nova"]
async fn handled_signal_does_not_interrupt_read() {
    // It calls libc directly, because Python's own functions retry after EINTR.
    const READER: &str = "
import ctypes, mmap, os, signal, sys
signal.signal(signal.SIGUSR1, lambda *_: None)
libc, buffer = ctypes.CDLL(None), (ctypes.c_char * 4096).from_buffer(mmap.mmap(-1, 4096))
sys.exit(libc.read(libc.open(sys.argv[1].encode(), os.O_DIRECT), buffer, 4096) != 4096)";
    let mut site = Site::start().await;
    let id = site.upload_image("disk", &random_bytes(MIB, 4)).await;
    let mount = site.mount().await;
    site.edge.kill();
    let mut reader = tokio::process::Command::new("python3");
    reader.args(["-c", READER]).arg(mount.by_id(&id));
    let mut reader = reader.kill_on_drop(true).spawn().unwrap();
    mount
        .wait_for_output("a read is waiting for the server")
        .await;
    let pid = Pid::from_raw(reader.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, rustix::process::Signal::USR1).unwrap();
    site.edge.restart().await;
    let status = wait_for_end(tokio::spawn(async move { reader.wait().await })).await;
    assert!(status.unwrap().success());
}

#[tokio::test]
#[ignore = "needs FUSE and root: cargo xtask test --stage nova"]
async fn mount_shows_new_images_and_drops_deleted_ones() {
    let site = Site::start_with_node(Setup::new().set("api.hold_ttl", "0s")).await;
    let mount = site.mount().await;
    let id = site.upload_image("disk", &random_bytes(2 * MIB, 5)).await;
    let path = mount.by_id(&id);
    eventually("the image appears", || async {
        path.exists().then_some(())
    })
    .await;
    let file = open_direct(&path);
    site.edge.client().remove(&id).await.expect(204);
    eventually("the image disappears", || async {
        (!path.exists()).then_some(())
    })
    .await;
    assert_eq!(file.metadata().unwrap().len(), 2 * MIB as u64);
    assert!(wait_for_end(read_chunk(&file, 1)).await.is_err());
}

#[tokio::test]
#[ignore = "needs FUSE and root: cargo xtask test --stage nova"]
async fn open_file_holds_its_deleted_image_until_it_is_closed() {
    let site = Site::start().await;
    let data = random_bytes(8 * MIB, 7);
    let id = site.upload_image("disk", &data).await;
    let mount = site.mount().await;
    let path = mount.by_id(&id);
    let file = open_direct(&path);
    site.edge.client().remove(&id).await.expect(204);
    eventually("the image disappears", || async {
        (!path.exists()).then_some(())
    })
    .await;
    assert!(wait_for_end(read_chunk(&file, 6)).await.unwrap() == data[6 * MIB..7 * MIB]);

    drop(file);
    site.node.wait_for_file_count(0).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root: cargo xtask test --stage nova"]
async fn open_files_survive_mount_sigterm() {
    let site = Site::start().await;
    let data = random_bytes(MIB, 6);
    let id = site.upload_image("disk", &data).await;
    let mut old = site.mount().await;
    let file = open_direct(&old.by_id(&id));
    old.signal(Signal::TERM);
    old.wait_for_output("serving open files until the last one is closed")
        .await;
    old.signal(Signal::TERM);
    let new = site.mount().await;
    assert!(read_chunk(&file, 0).await.unwrap().unwrap() == data);
    drop(file);
    let exit = tokio::time::timeout(std::time::Duration::from_secs(60), old.process.wait());
    assert!(exit.await.unwrap().unwrap().success());
    assert!(fs::read(new.by_id(&id)).unwrap() == data);
}

#[tokio::test]
#[ignore = "needs FUSE and root: cargo xtask test --stage nova"]
async fn mount_replaces_dead_mount_but_refuses_live_one() {
    let site = Site::start().await;
    let mut dead = site.mount().await;
    dead.process.kill().await.unwrap();
    let live = site.mount().await;
    let endpoint = format!("http://{}", site.edge.address());
    for (directory, reason) in [
        ("mnt", "already serves"),
        (".", "not empty"),
        ("absent", "No such file"),
    ] {
        let output = glimpse(
            site.edge.folder(),
            &["mount", directory, "--endpoint", &endpoint],
            &[],
        )
        .await;
        assert!(
            output.code == Some(1) && output.stderr.contains(reason),
            "{output:?}"
        );
    }
    assert!(live.directory.join("by-id").is_dir());
    let output = glimpse(site.edge.folder(), &["mount", "--nova"], &[]).await;
    assert!(
        output.code == Some(2) && output.stderr.contains("edge.nova.instances_path"),
        "{output:?}"
    );
}

/// Runs `glimpse` in a mount namespace whose `/dev` is empty.
async fn run_without_devices(folder: &Path, args: &[&str]) -> std::process::Output {
    let direct = command(folder, args, &[]);
    let mut unshare = tokio::process::Command::new("unshare");
    let script = r#"mount -t tmpfs tmpfs /dev && exec "$@""#;
    unshare
        .args(["--mount", "--propagation=private", "sh", "-c", script, "sh"])
        .arg(direct.as_std().get_program())
        .args(args)
        .current_dir(folder)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    for (name, _) in direct.as_std().get_envs() {
        unshare.env_remove(name);
    }
    wait_for_end(tokio::spawn(async move { unshare.output().await.unwrap() })).await
}

#[tokio::test]
#[ignore = "needs root"]
async fn edge_prefills_nova_cache_without_fuse() {
    let node = Node::start().await;
    let nova = Compute::new(true);
    let client = node.client();
    let public = |name: &str| json!({"name": name, "visibility": "public"});
    let lazy = client.create_active(public("lazy"), "data").await;
    let seeded = client.create_active(public("seeded"), "data").await;
    let rules = "rules = [{ name = 'seeded', mode = 'seed' }, { mode = 'lazy' }]";
    let mut edge = edge_setup(Setup::new(), &nova, rules)
        .set("edge.upstream", format!("http://{}", node.address()))
        .set("cache.size", "128MiB")
        .set("edge.nova.poll_interval", "50ms")
        .prepare();
    let args = ["mount", "--nova", "--config", "glimpse.toml"];
    let output = run_without_devices(edge.folder(), &args).await;
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{message}");
    for expected in ["cannot open /dev/fuse", "load the kernel module"] {
        assert!(message.contains(expected), "{message}");
    }

    edge.restart().await;
    eventually("one image is seeded and the other is skipped", async || {
        let shown = edge.command(&["edge", "status"]).await.stdout;
        let expected = [
            "the view is not mounted",
            "(seeded) seeded",
            "(lazy) skipped",
        ];
        expected
            .iter()
            .all(|text| shown.contains(text))
            .then_some(())
    })
    .await;
    assert_eq!(fs::read(nova.entry(&seeded)).unwrap(), b"data");
    assert!(nova.entry(&lazy).symlink_metadata().is_err());
}
