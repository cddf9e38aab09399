//! A Debian guest in QEMU, which `scripts/boot.sh` starts.

use std::{
    fs::{self, File},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use tempfile::NamedTempFile;
use tokio::process::{Child, Command};

use crate::{compute::InstanceDisk, path_from_env, script_path};

/// How long a guest may run. It is generous because only failing tests reach it.
const GUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// The system calls with which QEMU reads its disks, by their numbers on x86-64.
const PREAD: &str = "17";
const PREADV: &str = "295";
const IOVEC_BYTES: u64 = 16;

/// A QEMU process. It is killed when dropped, and its console is printed if the test fails.
pub(crate) struct Guest {
    qemu: Child,
    /// QEMU's directory in `/proc`.
    process: PathBuf,
    console: NamedTempFile,
    started: Instant,
}

impl Guest {
    /// Starts QEMU. `how` is the kind of boot and its arguments, as `boot.sh` takes them.
    pub(crate) fn boot(disk: &InstanceDisk, how: &[&str]) -> Self {
        let console = NamedTempFile::new().unwrap();
        let qemu = Command::new(script_path("boot.sh"))
            .arg(path_from_env("GLIMPSE_BOOT"))
            .arg(&disk.path)
            .args(how)
            .stdin(Stdio::null())
            .stdout(console.as_file().try_clone().unwrap())
            .stderr(console.as_file().try_clone().unwrap())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Self {
            process: format!("/proc/{}", qemu.id().unwrap()).into(),
            qemu,
            console,
            started: Instant::now(),
        }
    }

    pub(crate) fn console(&self) -> String {
        let bytes = fs::read(self.console.path()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Returns whether QEMU still runs. Fails the test if it has run for too long.
    pub(crate) fn is_running(&mut self) -> bool {
        assert!(
            self.started.elapsed() < GUEST_TIMEOUT,
            "the guest does not finish"
        );
        self.qemu.try_wait().unwrap().is_none()
    }

    /// Waits until QEMU exits, and checks that the guest became ready without an I/O error.
    pub(crate) async fn finish(&mut self) {
        while self.is_running() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let console = self.console();
        assert!(console.contains("guest is ready"), "the guest failed");
        assert!(!console.contains("I/O error"), "the guest had an I/O error");
    }

    /// Returns the byte ranges of the reads in which QEMU's threads are blocked now, on images in `directory`.
    pub(crate) fn blocked_reads(&self, directory: &Path) -> Vec<Range<u64>> {
        let threads = fs::read_dir(self.process.join("task"))
            .into_iter()
            .flatten();
        threads
            .filter_map(|thread| self.blocked_read(&thread.ok()?.path(), directory))
            .collect()
    }

    fn blocked_read(&self, thread: &Path, directory: &Path) -> Option<Range<u64>> {
        // For a blocked thread, the file has the number of the system call and then its arguments in hex.
        let call = fs::read_to_string(thread.join("syscall")).ok()?;
        let mut args = call.split(' ');
        let number = args
            .next()
            .filter(|number| [PREAD, PREADV].contains(number))?;
        let mut argument = || u64::from_str_radix(args.next()?.strip_prefix("0x")?, 16).ok();
        let descriptor = argument()?;
        let buffer = argument()?;
        let count = argument()?;
        let offset = argument()?;
        let file = fs::read_link(self.process.join(format!("fd/{descriptor}"))).ok()?;
        // Only the name without its suffix is compared, because the path in a mount changes when it is unmounted.
        if !directory.join(file.file_stem()?).exists() {
            return None;
        }
        let length = match number {
            PREAD => count,
            _ => self.total_length(buffer, count)?,
        };
        Some(offset..offset.checked_add(length)?)
    }

    /// Adds up the lengths in the array of `count` iovecs that is at `address` in QEMU's memory.
    fn total_length(&self, address: u64, count: u64) -> Option<u64> {
        let memory = File::open(self.process.join("mem")).ok()?;
        (0..count).try_fold(0_u64, |total, index| {
            // An iovec is a pointer followed by a length.
            let mut length = [0; 8];
            memory
                .read_exact_at(&mut length, address + index * IOVEC_BYTES + 8)
                .ok()?;
            total.checked_add(u64::from_ne_bytes(length))
        })
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- the guest's console\n{}\n---", self.console());
        }
    }
}
