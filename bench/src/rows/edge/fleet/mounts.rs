//! FUSE mounts, and the scratch directories that contain them. A directory unmounts everything below it when it is
//! dropped, so a failed measurement leaves no mount behind.

use std::{
    fs,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;

use crate::{
    Options,
    process::{self, Process},
    rows::edge::wait_until,
};

/// A directory that starts empty and is deleted on drop.
pub(super) struct ScratchDir {
    pub(super) path: PathBuf,
}

impl ScratchDir {
    /// Creates the directory, after removing what a killed run has left there.
    pub(super) fn new(options: &Options, name: &str) -> Result<Self> {
        let path = options.dir.join(format!("instances-{name}"));
        unmount_and_remove(&path);
        // An edge that runs as root refuses an instances directory that others may write to.
        fs::DirBuilder::new().mode(0o755).create(&path)?;
        Ok(Self { path })
    }

    /// Starts `command`, which mounts a file system at the relative path `point`, and waits until it has done so. The
    /// process's log is beside this directory.
    pub(super) fn mount(&self, command: Command, point: &str) -> Result<Process> {
        let point = self.path.join(point);
        let log = self.path.with_extension("log");
        fs::create_dir_all(&point)?;
        let mut process = Process::start(command, &log)?;
        wait_until("the mount", || {
            process.ensure_running(&log)?;
            Ok(mount_points()?.contains(&point))
        })?;
        Ok(process)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        unmount_and_remove(&self.path);
    }
}

fn unmount_and_remove(dir: &Path) {
    for point in mount_points().unwrap_or_default() {
        if point.starts_with(dir)
            && let Err(error) = process::run(Command::new("umount").arg("--lazy").arg(&point))
        {
            eprintln!("{error:#}");
        }
    }
    let _ = fs::remove_dir_all(dir);
}

fn mount_points() -> Result<Vec<PathBuf>> {
    let table = fs::read_to_string("/proc/self/mounts")?;
    let points = table.lines().filter_map(|line| line.split(' ').nth(1));
    Ok(points
        .map(|point| point.replace("\\040", " ").into())
        .collect())
}
