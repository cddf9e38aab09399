//! A small file system for testing full-disk conditions.

use std::{
    io::ErrorKind,
    path::PathBuf,
    process::{Command, Stdio},
};

/// A small tmpfs that is unmounted when dropped. Requires root.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs of the given size (such as `16m`) at `path`.
    pub fn mount(path: PathBuf, size: &str) -> Self {
        std::fs::create_dir_all(&path).expect("a folder");
        let options = format!("size={size}");
        let mut command = Command::new("mount");
        command
            .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
            .arg(&path);
        assert!(command.status().expect("mount").success(), "{command:?}");
        Self(path)
    }

    fn filler_path(&self) -> PathBuf {
        self.0.join("filler")
    }

    /// Uses up all free space, as another process might.
    pub fn fill(&self) {
        let mut command = Command::new("dd");
        command
            .args(["if=/dev/zero", "bs=64k", "status=none"])
            .arg(format!("of={}", self.filler_path().display()))
            .stderr(Stdio::null());
        // Ignore the exit status: `dd` fails once the disk is full.
        command.status().expect("dd");
    }

    /// Frees the space that [`SmallDisk::fill`] used, if any.
    pub fn free(&self) {
        match std::fs::remove_file(self.filler_path()) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed.expect("the disk has room again"),
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let mut unmount = Command::new("umount");
        unmount.arg("--lazy").arg(&self.0).status().ok();
    }
}
