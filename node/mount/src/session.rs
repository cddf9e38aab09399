//! Mounts and unmounts the file system.

use std::{
    fs::{self, File, TryLockError},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use fuser::{Config, MountOption, Session, SessionACL, SessionUnmounter};
use glimpse_cache::CHUNK_SIZE;
use nix::mount::{MntFlags, umount2};
use tokio::{runtime::Handle, task::JoinHandle};

use crate::{filesystem::ImageFilesystem, layout::is_fuse_mount, source::Source};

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

/// A mounted file system, served by threads of this process.
pub struct Mount {
    directory: PathBuf,
    device: u64,
    unmounter: SessionUnmounter,
    session: JoinHandle<io::Result<()>>,
}

impl Mount {
    /// Mounts `source` on an empty directory. It blocks briefly, and must be called within a runtime.
    pub(crate) fn new(
        source: impl Source,
        directory: &Path,
        options: MountOptions,
    ) -> io::Result<Self> {
        let _lock = claim_directory(directory)?;
        let directory = directory.canonicalize()?;
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("glimpse".to_owned()),
            MountOption::DefaultPermissions,
            MountOption::NoAtime,
            MountOption::NoExec,
        ];
        config
            .mount_options
            .extend(options.read_only.then_some(MountOption::RO));
        if options.allow_other {
            config.acl = SessionACL::All;
        }
        // The threads block on the disk, so even a small machine gets several.
        config.n_threads = Some(
            thread::available_parallelism()
                .map_or(1, usize::from)
                .clamp(4, 8),
        );
        let runtime = Handle::current();
        let filesystem = ImageFilesystem::new(source, runtime.clone());
        let mut session = Session::new(filesystem, &directory, &config).map_err(explain)?;
        let unmounter = session.unmount_callable();
        let session = runtime.spawn_blocking(move || session.run());
        let device = fs::metadata(&directory)?.dev();
        raise_read_ahead(device);
        Ok(Self {
            directory,
            device,
            unmounter,
            session,
        })
    }

    /// Returns the absolute path of the mount point.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Removes the mount from its directory, which is then free for another process. Open files keep working.
    pub fn detach(&mut self) -> io::Result<()> {
        // After an `umount --lazy`, the directory may hold another process's mount.
        match fs::metadata(&self.directory) {
            Ok(metadata) if metadata.dev() != self.device => Ok(()),
            _ => self.unmounter.unmount(),
        }
    }

    /// Waits until the file system is unmounted and its last file is closed. Do not call it again after that.
    pub async fn wait(&mut self) -> io::Result<()> {
        (&mut self.session).await?
    }
}

/// Removes the mount of a dead process and checks that the directory is free. The returned lock keeps a process that
/// starts at the same time from mounting too.
fn claim_directory(directory: &Path) -> io::Result<File> {
    if is_fuse_mount(directory).is_err_and(|error| error.kind() == io::ErrorKind::NotConnected) {
        tracing::warn!(directory = %directory.display(), "removing the mount of a process that has died");
        detach_stale(directory)?;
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

fn detach_stale(directory: &Path) -> io::Result<()> {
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
fn explain(error: io::Error) -> io::Error {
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
fn raise_read_ahead(device: u64) {
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let path = format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb");
    if let Err(cause) = fs::write(path, (CHUNK_SIZE / 1024).to_string()) {
        tracing::debug!(%cause, "cannot raise the kernel's read-ahead");
    }
}
