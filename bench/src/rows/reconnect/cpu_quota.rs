//! Limits a process to a fraction of one CPU with a cgroup, which requires root.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

const CGROUPS: &str = "/sys/fs/cgroup";

/// The period in which the kernel grants the quota. This is the default of both cgroup versions.
const PERIOD_MICROS: u32 = 100_000;

/// A cgroup with a CPU quota. It is removed on drop, which succeeds only if its processes have ended.
pub(super) struct CpuQuota {
    dir: PathBuf,
}

impl CpuQuota {
    /// Creates an empty cgroup that may use `percent` of one CPU.
    pub(super) fn create(percent: u32) -> Result<Self> {
        let (parent, file) = match own_v1_cgroup()? {
            Some(parent) => (parent, "cpu.cfs_quota_us"),
            // In version 2, only the root can both contain processes and give its children a controller.
            None => (PathBuf::from(CGROUPS), "cpu.max"),
        };
        let dir = parent.join(format!("glimpse-bench-{}", std::process::id()));
        fs::create_dir(&dir)
            .with_context(|| format!("creating {}, which requires root", dir.display()))?;
        let quota = Self { dir };
        quota.write(file, PERIOD_MICROS / 100 * percent)?;
        Ok(quota)
    }

    /// Moves all threads of a process into the cgroup.
    pub(super) fn add(&self, pid: u32) -> Result<()> {
        self.write("cgroup.procs", pid)
    }

    fn write(&self, file: &str, value: u32) -> Result<()> {
        let path = self.dir.join(file);
        fs::write(&path, value.to_string()).with_context(|| format!("writing {}", path.display()))
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.dir);
    }
}

/// Returns the directory of this process's cgroup, if the CPU controller uses version 1.
fn own_v1_cgroup() -> Result<Option<PathBuf>> {
    let cgroups = fs::read_to_string("/proc/self/cgroup")?;
    Ok(cgroups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let has_cpu = controllers.split(',').any(|name| name == "cpu");
        has_cpu.then(|| Path::new(CGROUPS).join("cpu").join(path))
    }))
}
