//! The mount is killed, and its standby serves the open files.

use std::{
    fs,
    os::unix::fs::FileExt as _,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use glimpse_tests::{Random, Signal, eventually, random_bytes};
use rustix::process::{Pid, kill_process};
use tokio::task::spawn_blocking;

use crate::{
    host::{Host, MIB},
    lazy::{assert_block, assert_not_offered, open, reconfigure_edge},
    mount::open_direct,
};

/// Waits until a mount has a standby that is waiting for its messages.
async fn wait_for_standby(mount: Pid) -> Pid {
    let parent = format!("(glimpse-standby) S {mount} ");
    eventually("the mount has a standby", async || {
        fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .find_map(|process| {
                let stat = fs::read_to_string(process.path().join("stat")).ok()?;
                let (pid, rest) = stat.split_once(' ')?;
                Pid::from_raw(pid.parse().ok()?).filter(|_| rest.starts_with(&parent))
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
#[ignore = "needs FUSE, Linux 6.9 and root"]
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

    // A new mount serves new boots, and the old one ends with its last file.
    host.start_mount().await;
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let standby = wait_for_standby(mount).await;
    drop(file);
    wait_for_exit(mount).await;
    wait_for_exit(standby).await;
    assert_block(&open(host.nova.entry(&id)).await.unwrap(), &data, MIB).await;
}

#[tokio::test]
#[ignore = "needs FUSE, Linux 6.9 and root"]
async fn open_deleted_image_stays_readable_after_mount_kill() {
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "edge.nova.completion_delay", "1h").await;
    let data = random_bytes(16 * MIB, 2);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    host.upstream.client().remove(&id).await.expect(204);
    assert_not_offered(&host, &id).await;
    kill_mount(host.mount_pid()).await;
    assert_not_offered(&host, &id).await;
    assert_block(&file, &data, 12 * MIB).await;
    drop(file);
    let files = || fs::read_dir(host.own_directory("images")).unwrap().count();
    eventually("the files are removed", async || {
        (files() == 0).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs FUSE, Linux 6.9 and root"]
async fn doctor_accepts_mount_with_standby() {
    let host = Host::start(true).await;
    host.upload_to_nova_cache("lazy", "raw", &random_bytes(MIB, 3))
        .await;
    let output = host.edge.command(&["doctor"]).await;
    assert_eq!(output.code, Some(0), "{output:?}");
}
