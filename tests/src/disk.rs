//! A small file system for testing full-disk conditions.

use std::{
    io::{ErrorKind, Write as _},
    path::PathBuf,
    process::{Command, Stdio},
    sync::mpsc::{self, TryRecvError},
};

/// A small file system that is unmounted when dropped. Requires root.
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

    /// Mounts a new Btrfs of `bytes` at `path`. Its image is a file beside `path`.
    pub fn mount_btrfs(path: PathBuf, bytes: u64) -> Self {
        std::fs::create_dir_all(&path).expect("a folder");
        let image = path.with_extension("btrfs");
        std::fs::File::create(&image)
            .and_then(|file| file.set_len(bytes))
            .expect("an image file");
        for command in [
            Command::new("mkfs.btrfs").arg("-q").arg(&image),
            Command::new("mount")
                .args(["-o", "loop"])
                .arg(&image)
                .arg(&path),
        ] {
            assert!(
                command.status().expect("a program").success(),
                "{command:?}"
            );
        }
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

    /// Runs `work` while a thread takes all space as soon as it becomes free, and then frees that space.
    pub async fn keep_full_during(&self, work: impl Future<Output = ()>) {
        let mut filler = std::fs::File::create(self.filler_path()).expect("a filler file");
        let (stop, stopped) = mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            let zeros = vec![0; 1 << 20];
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                filler.write_all(&zeros).ok();
            }
        });
        work.await;
        drop(stop);
        thread.join().expect("the filler thread");
        self.free();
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
