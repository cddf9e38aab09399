//! Mounts and unmounts a FUSE connection. fuser does that, and agrees on the protocol's options with the kernel.

use std::{
    fs::{self, File, TryLockError},
    io,
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    process::Command,
};

use fuser::{
    Config, Filesystem, InitFlags, KernelConfig, MountOption, Request, Session, SessionACL,
};
use glimpse_cache::CHUNK_SIZE;
use nix::mount::{MntFlags, umount2};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde::{Deserialize, Serialize};

use crate::mount::layout::is_fuse_mount;

const DEVICE: &str = "/dev/fuse";
const ALREADY_MOUNTED: &str = "another process already serves a mount there";
/// Limit on the kernel's pending read-ahead requests. It is high so that those which wait do not hold up the others.
const MAX_BACKGROUND_READS: u16 = 1024;

/// The major and minor number of a file system's device.
pub(crate) type Device = (u32, u32);

/// The options in which the mounts of the two sources differ.
#[derive(Clone, Copy)]
pub(crate) struct MountOptions {
    /// Whether users other than the one who mounts may read.
    pub(crate) allow_other: bool,
    /// Whether the kernel refuses even to change times and owners.
    pub(crate) read_only: bool,
    /// The SELinux label of all files, if it is not the policy's default for FUSE.
    pub(crate) label: Option<&'static str>,
}

impl MountOptions {
    fn config(self) -> Config {
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("glimpse".to_owned()),
            MountOption::DefaultPermissions,
            MountOption::NoAtime,
            MountOption::NoExec,
        ];
        if self.read_only {
            config.mount_options.push(MountOption::RO);
        }
        if let Some(label) = self.label {
            let option = MountOption::CUSTOM(format!("context={label}"));
            config.mount_options.push(option);
        }
        if self.allow_other {
            config.acl = SessionACL::All;
        }
        config
    }
}

/// Answers the kernel's first request. fuser gets no other, because its buffers would not outlive the process.
struct Handshake;

impl Filesystem for Handshake {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // The journal's buffers have room for this size. The size of reads follows that of writes.
        let _ = config.set_max_write(CHUNK_SIZE);
        // A kernel that refuses one of these is only slower.
        let _ = config.set_max_background(MAX_BACKGROUND_READS);
        let _ = config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS);

        // With this, a process that waits in a direct read could not be killed.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        Ok(())
    }
}

/// Where a file system was mounted. Only [`MountPoint::mount`] waits for a file system to answer.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct MountPoint {
    pub(crate) directory: PathBuf,
    pub(crate) device: Device,
}

impl MountPoint {
    /// Mounts a new connection on an empty directory. Requests wait until the connection is read.
    pub(crate) fn mount(directory: &Path, options: MountOptions) -> io::Result<(Self, File)> {
        let _lock = claim_mount_point(directory)?;
        let directory = directory.canonicalize()?;
        let session =
            Session::new(Handshake, &directory, &options.config()).map_err(add_mount_hint)?;
        let connection = session.as_fd().try_clone_to_owned()?;
        let device = device_of(&directory)?;
        raise_kernel_read_ahead(device);

        // Dropping the session would unmount the directory, also when another process is to take over.
        std::mem::forget(session);
        Ok((Self { directory, device }, connection.into()))
    }

    /// Returns the file system that is mounted on a directory.
    pub(crate) fn at(directory: &Path) -> io::Result<Self> {
        Ok(Self {
            directory: directory.canonicalize()?,
            device: device_of(directory)?,
        })
    }

    /// Returns false if the directory has been unmounted. It may then hold another process's mount.
    pub(crate) fn is_mounted(&self) -> bool {
        device_of(&self.directory).is_ok_and(|device| device == self.device)
    }

    /// Removes the file system from its directory, which is then free for another process. Open files keep working.
    pub(crate) fn detach(&self) -> io::Result<()> {
        if self.is_mounted() {
            unmount_lazily(&self.directory)?;
        }
        Ok(())
    }
}

/// Returns the device of a file, without a request to its file system.
pub(crate) fn device_of(path: &Path) -> io::Result<Device> {
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    Ok((found.stx_dev_major, found.stx_dev_minor))
}

/// Removes the mount of a dead process and checks that the directory is free. The returned lock keeps a process that
/// starts at the same time from mounting too.
fn claim_mount_point(directory: &Path) -> io::Result<File> {
    if is_fuse_mount(directory).is_err_and(|error| error.kind() == io::ErrorKind::NotConnected) {
        tracing::warn!(directory = %directory.display(), "removing the mount of a process that has died");
        unmount_lazily(directory).map_err(|cause| {
            io::Error::other(format!(
                "cannot remove the mount of a process that has died: {cause}; run `umount --lazy` on it as root"
            ))
        })?;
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

fn unmount_lazily(directory: &Path) -> io::Result<()> {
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
            Err(cause.into())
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
fn raise_kernel_read_ahead((major, minor): Device) {
    let path = format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb");
    if let Err(cause) = fs::write(path, (CHUNK_SIZE / 1024).to_string()) {
        tracing::debug!(%cause, "cannot raise the kernel's read-ahead");
    }
}
