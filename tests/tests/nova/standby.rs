//! The mount is killed or restarted, and its standby or the next mount serves the open files.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use glimpse_tests::{Random, Signal, command_with_binary, eventually, random_bytes};
use rustix::process::{Pid, kill_process};
use tokio::{process::Command, task::spawn_blocking};

use crate::{
    host::{Host, MIB},
    lazy::{assert_block, assert_not_offered, host_without_completion, open},
    mount::open_direct,
};

/// Waits until a mount has a standby that is waiting for its messages.
pub(crate) async fn wait_for_standby(mount: Pid) -> Pid {
    let parent = format!("(glimpse-standby) S {mount} ");
    eventually("the mount has a standby", async || {
        fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .find_map(|process| {
                let stat = fs::read_to_string(process.path().join("stat")).ok()?;
                let (pid, rest) = stat.split_once(' ')?;
                if rest.starts_with(&parent) {
                    Pid::from_raw(pid.parse().ok()?)
                } else {
                    None
                }
            })
    })
    .await
}

async fn wait_for_exit(pid: Pid) {
    eventually("the process exits", async || {
        fs::read_link(format!("/proc/{pid}/exe")).err()
    })
    .await;
}

/// Kills a mount's process, and returns the one that takes over.
pub(crate) async fn kill_mount(mount: Pid) -> Pid {
    let standby = wait_for_standby(mount).await;
    kill_process(mount, Signal::KILL).unwrap();
    wait_for_standby(standby).await;
    standby
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE and root"]
async fn readers_survive_mount_or_standby_kills() {
    let mut random = Random::from_env("GLIMPSE_NOVA_SEED");
    let mut host = Host::start(true).await;
    let data = random_bytes(16 * MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open_direct(&host.nova.entry(&id));
    let reads = Arc::new(AtomicUsize::new(0));
    let readers = [4096, MIB].map(|length| {
        let file = Arc::clone(&file);
        let data = data.clone();
        let reads = Arc::downgrade(&reads);
        spawn_blocking(move || {
            let mut block = vec![0; length];
            while let Some(count) = reads
                .upgrade()
                .map(|reads| reads.fetch_add(1, Ordering::Relaxed))
            {
                let offset = count * 397 * 4096 % (data.len() - length);
                file.read_exact_at(&mut block, offset as u64).unwrap();
                assert!(block == data[offset..][..length], "wrong data at {offset}");
            }
        })
    });
    let mut mount = host.mount_pid();
    for _ in 0..50 {
        let goal = reads.load(Ordering::Relaxed) + 3 + random.below(20);
        eventually("the readers go on", async || {
            (reads.load(Ordering::Relaxed) >= goal).then_some(())
        })
        .await;
        if random.below(4) == 0 {
            let standby = wait_for_standby(mount).await;
            kill_process(standby, Signal::KILL).unwrap();
            wait_for_exit(standby).await;
        }
        mount = kill_mount(mount).await;
    }
    drop(reads);
    for reader in readers {
        reader.await.unwrap();
    }
    assert_eq!(file.metadata().unwrap().len(), data.len() as u64);

    // A new mount takes over the open file, and serves new boots.
    let standby = wait_for_standby(mount).await;
    host.start_mount().await;
    wait_for_exit(mount).await;
    wait_for_exit(standby).await;
    assert_block(&file, &data, 3 * MIB).await;
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    assert_block(&open(host.nova.entry(&id)).await.unwrap(), &data, MIB).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn open_deleted_image_stays_readable_after_mount_kill() {
    let host = host_without_completion().await;
    let data = random_bytes(16 * MIB, 2);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    host.upstream.client().remove(&id).await.expect(204);
    assert_not_offered(&host, &id).await;
    kill_mount(host.mount_pid()).await;
    assert_not_offered(&host, &id).await;
    assert_block(&file, &data, 12 * MIB).await;
    drop(file);
    host.wait_for_removal_of_files().await;
}

/// Starts a host whose edge fetches only what is read, with a lazy image that has been opened.
async fn start_with_used_image(seed: u64) -> (Host, String, bytes::Bytes) {
    let host = host_without_completion().await;
    let data = random_bytes(16 * MIB, seed);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    open(host.nova.entry(&id)).await.unwrap();
    (host, id, data)
}

/// QEMU does not repeat such a read after `EINTR`, so it needs the data itself.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE, qemu-io and root"]
async fn waiting_native_read_survives_kills_and_a_restart() {
    let (mut host, id, data) = start_with_used_image(4).await;
    let offset = 12 * MIB;
    host.link.pause_after(0);
    let reader = Command::new("qemu-io")
        .args(["-r", "-f", "raw", "-t", "none", "-i", "native", "-c"])
        .arg(format!("read -v {offset} 512"))
        .arg(host.nova.entry(&id))
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    host.edge
        .wait_for_metric("edge_nova_longest_read_wait_seconds", |seconds| {
            seconds > 0.0
        })
        .await;

    kill_mount(kill_mount(host.mount_pid()).await).await;
    host.start_mount().await;
    host.link.pause_after(u64::MAX);

    let output = String::from_utf8(reader.wait_with_output().await.unwrap().stdout).unwrap();
    let expected = Vec::from_iter(
        data[offset..][..16]
            .iter()
            .map(|byte| format!("{byte:02x}")),
    );
    assert!(output.contains(&expected.join(" ")), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE and root"]
async fn boots_find_and_open_images_throughout_restarts_and_kills() {
    let (mut host, id, data) = start_with_used_image(5).await;
    let entry = host.nova.entry(&id);
    let file = entry.canonicalize().unwrap();
    assert_eq!(file.extension().unwrap(), "img");
    let device = file.metadata().unwrap().dev();

    let boots = Arc::new(AtomicUsize::new(0));
    let counter = Arc::downgrade(&boots);
    let booting = spawn_blocking(move || {
        while let Some(boots) = counter.upgrade() {
            assert_eq!(entry.canonicalize().unwrap(), file);
            let disk = File::open(&entry).unwrap();
            assert_eq!(disk.metadata().unwrap().dev(), device);
            let mut block = [0; 4096];
            disk.read_exact_at(&mut block, 0).unwrap();
            assert!(block == data[..4096]);
            boots.fetch_add(1, Ordering::Relaxed);
        }
    });

    for signal in [Signal::URG, Signal::KILL].repeat(10) {
        let mount = host.mount_pid();
        wait_for_standby(mount).await;
        kill_process(mount, signal).unwrap();
        wait_for_exit(mount).await;
        host.start_mount().await;

        let before = boots.load(Ordering::Relaxed);
        eventually("the boots go on", async || {
            (boots.load(Ordering::Relaxed) > before || booting.is_finished()).then_some(())
        })
        .await;
    }
    drop(boots);
    booting.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE and root"]
async fn open_file_survives_a_next_mount_that_dies_as_it_takes_over() {
    let (host, id, data) = start_with_used_image(9).await;
    let file = open_direct(&host.nova.entry(&id));
    let standby = kill_mount(host.mount_pid()).await;
    let spare = wait_for_standby(standby).await;

    // This limit kills the next mount as it creates its journal, just after the standby has handed over.
    let binary = format!("/proc/{standby}/exe");
    let arguments = [
        "--fsize=4096",
        &binary,
        "mount",
        "--nova",
        "--config",
        "glimpse.toml",
    ];
    let mut next = command_with_binary("prlimit".as_ref(), host.edge.folder(), &arguments, &[]);
    assert!(!next.output().await.unwrap().status.success());
    wait_for_exit(standby).await;

    assert_block(&file, &data, 12 * MIB).await;
    wait_for_standby(spare).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE and root"]
async fn standby_unmounts_without_a_next_mount_and_ends_with_its_last_file() {
    let (host, id, data) = start_with_used_image(6).await;
    let entry = host.nova.entry(&id);
    let file = open(entry.clone()).await.unwrap();
    let mount = kill_mount(host.mount_pid()).await;
    let view = host.own_directory("view").display().to_string();
    // The standby waits longer than `eventually` does.
    let deadline = Instant::now() + Duration::from_secs(160);
    while fs::read_to_string("/proc/self/mountinfo")
        .unwrap()
        .contains(&view)
    {
        assert!(Instant::now() < deadline, "the view stays mounted");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    assert_block(&file, &data, 12 * MIB).await;
    let standby = wait_for_standby(mount).await;
    drop(file);
    wait_for_exit(mount).await;
    wait_for_exit(standby).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE and root"]
async fn status_and_doctor_name_only_the_guest_that_has_lost_its_mount() {
    let (mut host, id, _) = start_with_used_image(7).await;
    let entry = host.nova.entry(&id);
    let instances = host.nova.instances().to_owned();
    let start_guest = |name: &str| {
        fs::create_dir(instances.join(name)).unwrap();
        Command::new("sleep")
            .arg("infinity")
            .stdin(File::open(&entry).unwrap())
            .stdout(File::create(instances.join(name).join("disk")).unwrap())
            .kill_on_drop(true)
            .spawn()
            .unwrap()
    };
    let mut lost = start_guest("lost-guest");

    // A stopped mount cannot start another standby.
    let mount = host.mount_pid();
    let standby = wait_for_standby(mount).await;
    kill_process(mount, Signal::STOP).unwrap();
    for process in [standby, mount] {
        kill_process(process, Signal::KILL).unwrap();
        wait_for_exit(process).await;
    }
    host.start_mount().await;
    host.upload_to_nova_cache("lazy", "raw", &random_bytes(MIB, 8))
        .await;
    eventually("the entry is back", async || entry.exists().then_some(())).await;
    let _healthy = start_guest("healthy-guest");

    for command in [["doctor", "nova"], ["edge", "status"]] {
        let output = eventually("the guest is named", async || {
            let output = host.edge.command(&command).await.stdout;
            output.contains("instance lost-guest").then_some(output)
        })
        .await;
        assert!(!output.contains("healthy-guest"), "{output}");
    }
    lost.kill().await.unwrap();
    eventually("the finding ends with the guest", async || {
        (host.edge.command(&["doctor"]).await.code == Some(0)).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn doctor_accepts_mount_with_standby() {
    let host = Host::start(true).await;
    host.upload_to_nova_cache("lazy", "raw", &random_bytes(MIB, 3))
        .await;
    host.edge.command_ok(&["doctor"]).await;
}
