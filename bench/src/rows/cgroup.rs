//! Limits the CPU time or the disk bandwidth of processes with a cgroup, which requires root.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use rustix::fs::{major, minor};

const CGROUPS: &str = "/sys/fs/cgroup";

/// The period in which the kernel grants a CPU quota. This is the default of both cgroup versions.
const PERIOD_MICROS: u32 = 100_000;

/// A cgroup with a limit. It is removed on drop, which succeeds only if its processes have ended.
pub(super) struct Cgroup {
    dir: PathBuf,
    is_v1: bool,
}

impl Cgroup {
    /// Creates an empty cgroup that may use `percent` of one CPU.
    pub(super) fn with_cpu_quota(percent: u32) -> Result<Self> {
        let group = Self::create("cpu")?;
        let file = if group.is_v1 {
            "cpu.cfs_quota_us"
        } else {
            "cpu.max"
        };
        group.write(file, PERIOD_MICROS / 100 * percent)?;
        Ok(group)
    }

    /// Creates an empty cgroup that may read `rate` bytes per second from the disk that holds `path`, and write as
    /// many. Version 1 does not limit the writeback of the page cache.
    pub(super) fn with_disk_limit(path: &Path, rate: u32) -> Result<Self> {
        let disk = disk_number(path)?;
        let group = Self::create("blkio")?;
        if group.is_v1 {
            group.write("blkio.throttle.read_bps_device", format!("{disk} {rate}"))?;
            group.write("blkio.throttle.write_bps_device", format!("{disk} {rate}"))?;
        } else {
            group.write("io.max", format!("{disk} rbps={rate} wbps={rate}"))?;
        }
        Ok(group)
    }

    fn create(v1_controller: &str) -> Result<Self> {
        let own = own_v1_cgroup(v1_controller)?;
        let is_v1 = own.is_some();
        // In version 2, only the root can both contain processes and give its children a controller.
        let parent = own.unwrap_or_else(|| PathBuf::from(CGROUPS));
        let dir = parent.join(format!("glimpse-bench-{}", std::process::id()));
        fs::create_dir(&dir)
            .with_context(|| format!("creating {}, which requires root", dir.display()))?;
        Ok(Self { dir, is_v1 })
    }

    /// Moves all threads of a process and of its descendants into the cgroup.
    pub(super) fn add(&self, root: u32) -> Result<()> {
        for pid in crate::process::process_tree(root) {
            self.write("cgroup.procs", pid)?;
        }
        Ok(())
    }

    fn write(&self, file: &str, value: impl ToString) -> Result<()> {
        let path = self.dir.join(file);
        fs::write(&path, value.to_string()).with_context(|| format!("writing {}", path.display()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.dir);
    }
}

/// Returns `MAJOR:MINOR` of the whole disk that holds `path`, because a partition cannot be limited.
fn disk_number(path: &Path) -> Result<String> {
    let device = fs::metadata(path)?.dev();
    let mut dir = PathBuf::from(format!(
        "/sys/dev/block/{}:{}",
        major(device),
        minor(device)
    ));
    if dir.join("partition").exists() {
        dir.push("..");
    }
    let number = fs::read_to_string(dir.join("dev"))
        .with_context(|| format!("{} is not on a block device", path.display()))?;
    Ok(number.trim().to_owned())
}

/// Returns the directory of this process's cgroup, if `controller` uses version 1.
fn own_v1_cgroup(controller: &str) -> Result<Option<PathBuf>> {
    let cgroups = fs::read_to_string("/proc/self/cgroup")?;
    Ok(cgroups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let is_listed = controllers.split(',').any(|name| name == controller);
        is_listed.then(|| Path::new(CGROUPS).join(controller).join(path))
    }))
}
