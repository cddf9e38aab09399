//! Many guests read one image from a disk that does not answer. strace stands in for that disk.

use std::{fs, path::Path};

use glimpse_tests::{Signal, eventually, random_bytes};
use rustix::process::{Pid, kill_process};
use tempfile::NamedTempFile;
use tokio::process::{Child, Command};

use crate::{
    host::{Host, MIB},
    lazy::read,
    mount::open_direct,
    standby::wait_for_standby,
};

const GUESTS: usize = 32;
const READ_BYTES: usize = 64 << 10;

/// Holds up each read that a process makes from one file, until it is dropped.
struct StalledDisk {
    _strace: Child,
    log: NamedTempFile,
}

impl StalledDisk {
    async fn start(process: Pid, file: &Path) -> Self {
        let log = NamedTempFile::new().unwrap();
        let strace = Command::new("strace")
            .args(["-f", "-p", &process.to_string(), "-e", "trace=pread64"])
            .args(["-e", "inject=pread64:delay_enter=600s", "-P"])
            .arg(file)
            .stderr(log.reopen().unwrap())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let disk = Self {
            _strace: strace,
            log,
        };
        eventually("strace is attached", async || {
            disk.log().contains(" attached").then_some(())
        })
        .await;
        disk
    }

    fn log(&self) -> String {
        fs::read_to_string(self.log.path()).unwrap()
    }

    fn reads_in_flight(&self) -> usize {
        self.log().matches("pread64(").count()
    }
}

fn thread_count(process: Pid) -> usize {
    let tasks = fs::read_dir(format!("/proc/{process}/task")).unwrap();
    let names = tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok());
    names.filter(|name| name == "fuse\n").count()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE, root, strace and a file system with direct I/O"]
async fn reads_of_all_guests_are_in_flight_at_once_and_survive_a_kill() {
    let mut host = Host::start(true).await;
    let data = random_bytes(8 * MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let guests = [(); GUESTS].map(|()| open_direct(&host.nova.entry(&id)));
    let backing_file = host.backing_file(&id);
    host.complete(&id, &data).await;
    let mount = host.mount_pid();
    wait_for_standby(mount).await;
    // A large read makes the mount switch to direct I/O.
    read(&guests[0], 7 * MIB, MIB / 2).await.unwrap().unwrap();

    for (start, must_kill) in [(MIB, false), (4 * MIB, true)] {
        // Each read continues the previous one, so the first that stalls is the mount's read-ahead.
        read(&guests[0], start, READ_BYTES).await.unwrap().unwrap();
        let disk = StalledDisk::start(mount, &backing_file).await;
        let mut reads = Vec::new();
        for (number, guest) in (1..).zip(&guests) {
            let offset = start + number * READ_BYTES;
            reads.push((offset, read(guest, offset, READ_BYTES)));
            eventually(&format!("{number} reads are in flight"), async || {
                (disk.reads_in_flight() == number).then_some(())
            })
            .await;
        }

        if must_kill {
            kill_process(mount, Signal::KILL).unwrap();
        }
        drop(disk);
        for (offset, read) in reads {
            let found = read.await.unwrap().unwrap();
            assert!(found == data[offset..][..READ_BYTES], "at {offset}");
        }

        if !must_kill {
            eventually("the surplus threads end", async || {
                read(&guests[0], 0, 4096).await.unwrap().unwrap();
                (thread_count(mount) < 8).then_some(())
            })
            .await;
        }
    }
}
