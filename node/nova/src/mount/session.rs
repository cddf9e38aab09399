//! Mounts and unmounts the file system.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use fuser::{Config, MountOption, Session, SessionACL, SessionUnmounter};
use glimpse_base::concurrency::{BlockingTask, spawn_blocking};
use glimpse_cache::CHUNK_SIZE;
use nix::mount::{MntFlags, umount2};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use crate::mount::{filesystem::ImageFilesystem, layout::is_fuse_mount, source::Source};

const DEVICE: &str = "/dev/fuse";
const ALREADY_MOUNTED: &str = "another process already serves a mount there";

/// The options in which the mounts of the two sources differ.
#[derive(Clone, Copy)]
pub(crate) struct MountOptions {
    /// Whether users other than the one who mounts may read.
    pub(crate) allow_other: bool,
    /// Whether the kernel refuses even to change times and owners.
    pub(crate) read_only: bool,
}

impl MountOptions {
    pub(crate) fn config(self) -> Config {
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("glimpse".to_owned()),
            MountOption::DefaultPermissions,
            MountOption::NoAtime,
            MountOption::NoExec,
        ];
        config
            .mount_options
            .extend(self.read_only.then_some(MountOption::RO));
        if self.allow_other {
            config.acl = SessionACL::All;
        }
        // The threads block on the disk, so even a small machine gets several.
        config.n_threads = Some(
            thread::available_parallelism()
                .map_or(1, usize::from)
                .clamp(4, 8),
        );
        config
    }
}

/// Where a file system was mounted. No method waits for the file system to answer.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct MountPoint {
    pub(crate) directory: PathBuf,
    /// The major and minor number of the file system's device.
    device: (u32, u32),
}

impl MountPoint {
    /// Mounts `source` on an empty directory. Requests wait until [`Mount::serve`] gets the session.
    pub(crate) fn mount<S: Source>(
        source: S,
        directory: &Path,
        options: MountOptions,
    ) -> io::Result<(Session<ImageFilesystem<S>>, Self)> {
        let _lock = claim_mount_point(directory)?;
        let directory = directory.canonicalize()?;
        let filesystem = ImageFilesystem::new(source, Handle::current());
        let session =
            Session::new(filesystem, &directory, &options.config()).map_err(add_mount_hint)?;
        let device = device_of(&directory)?;
        raise_kernel_read_ahead(device);
        Ok((session, Self { directory, device }))
    }

    /// Returns false if the directory has been unmounted. It may then hold another process's mount.
    pub(crate) fn is_mounted(&self) -> bool {
        device_of(&self.directory).is_ok_and(|device| device == self.device)
    }

    /// Unmounts the file system of a process that has died. Open files keep their connection.
    pub(crate) fn detach(&self) -> io::Result<()> {
        if self.is_mounted() {
            detach_stale_mount(&self.directory)?;
        }
        Ok(())
    }
}

fn device_of(path: &Path) -> io::Result<(u32, u32)> {
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    Ok((found.stx_dev_major, found.stx_dev_minor))
}

/// A mounted file system, served by threads of this process.
pub struct Mount {
    point: MountPoint,
    unmounter: SessionUnmounter,
    session: BlockingTask<io::Result<()>>,
    on_drop: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl Mount {
    /// Mounts `source` on an empty directory. It blocks briefly, and must be called within a runtime.
    pub(crate) fn new(
        source: impl Source,
        directory: &Path,
        options: MountOptions,
    ) -> io::Result<Self> {
        let (session, point) = MountPoint::mount(source, directory, options)?;
        Ok(Self::serve(session, point))
    }

    pub(crate) fn serve(
        mut session: Session<ImageFilesystem<impl Source>>,
        point: MountPoint,
    ) -> Self {
        Self {
            point,
            unmounter: session.unmount_callable(),
            session: spawn_blocking(move || session.run()),
            on_drop: None,
        }
    }

    /// Runs `clean_up` when the mount is dropped, unless the session has failed or the thread panics.
    pub(crate) fn on_drop(mut self, clean_up: impl FnOnce() + Send + Sync + 'static) -> Self {
        self.on_drop = Some(Box::new(clean_up));
        self
    }

    /// Returns the absolute path of the mount point.
    pub fn directory(&self) -> &Path {
        &self.point.directory
    }

    /// Removes the mount from its directory, which is then free for another process. Open files keep working.
    pub fn detach(&mut self) -> io::Result<()> {
        if self.point.is_mounted() {
            self.unmounter.unmount()?;
        }
        Ok(())
    }

    /// Waits until the file system is unmounted and its last file is closed. Do not call it again after that.
    pub async fn wait(&mut self) -> io::Result<()> {
        let result = (&mut self.session).await.map_err(io::Error::from).flatten();
        result.inspect_err(|_| self.on_drop = None)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Some(clean_up) = self.on_drop.take()
            && !thread::panicking()
        {
            clean_up();
        }
    }
}

/// Removes the mount of a dead process and checks that the directory is free. The returned lock keeps a process that
/// starts at the same time from mounting too.
fn claim_mount_point(directory: &Path) -> io::Result<File> {
    if is_fuse_mount(directory).is_err_and(|error| error.kind() == io::ErrorKind::NotConnected) {
        tracing::warn!(directory = %directory.display(), "removing the mount of a process that has died");
        detach_stale_mount(directory)?;
    }
    if !fs::metadata(directory)?.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    let lock = File::open(directory)?;
    if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) || is_fuse_mount(directory)? {
        return Err(io::Error::other(ALREADY_MOUNTED));
    }
    match fs::read_dir(directory)?.next() {
        Some(_) => Err(io::Error::other("the directory is not empty")),
        None => Ok(lock),
    }
}

fn detach_stale_mount(directory: &Path) -> io::Result<()> {
    // Only root may unmount directly. Other users need FUSE's setuid helper.
    let run_helper = |helper: &str| {
        let output = Command::new(helper)
            .args(["-u", "-z", "--"])
            .arg(directory)
            .output();
        output.is_ok_and(|output| output.status.success())
    };
    match umount2(directory, MntFlags::MNT_DETACH) {
        Err(cause) if !["fusermount3", "fusermount"].into_iter().any(run_helper) => {
            Err(io::Error::other(format!(
                "cannot remove the mount of a process that has died: {cause}; run `umount --lazy` on it as root"
            )))
        }
        _ => Ok(()),
    }
}

/// Adds the likely remedy to an error from mounting.
fn add_mount_hint(error: io::Error) -> io::Error {
    io::Error::other(match File::options().read(true).write(true).open(DEVICE) {
        Err(cause) => format!(
            "cannot open {DEVICE}: {cause}; load the kernel module `fuse`, and give this user or container access to \
             the device"
        ),
        Ok(_) => format!(
            "{}; mounting needs CAP_SYS_ADMIN, or the program fusermount3 from the package fuse3",
            error.to_string().trim_end()
        ),
    })
}

/// Raises the kernel's read-ahead from 128 KiB to one chunk. FUSE's own protocol can only lower it, and only root may
/// change it here.
fn raise_kernel_read_ahead((major, minor): (u32, u32)) {
    let path = format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb");
    if let Err(cause) = fs::write(path, (CHUNK_SIZE / 1024).to_string()) {
        tracing::debug!(%cause, "cannot raise the kernel's read-ahead");
    }
}
