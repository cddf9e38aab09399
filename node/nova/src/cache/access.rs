//! Closes Nova's image cache and the edge's directory to all users of the host but root, Nova and QEMU.
//!
//! The files in them stay readable by everyone. Nova's `cp` and `scp` give a copy the mode of the original, and libvirt
//! then gives the copy to QEMU's user, so Nova could not read its own copy of a private file.
//!
//! A guest cannot start if QEMU's user is left out. The edge therefore admits every user that may be QEMU's, and never
//! removes one, not even if the sign of it is gone after a reboot.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use glimpse_base::{disk_space::is_on_network_file_system, text};

use super::{Nova, base::not_found_as_none, blocking};
use crate::mount::acl::Acl;

/// Why an image is left to Nova while the directories are open.
pub(super) const NOT_CLOSED: &str =
    "it is not public, and the edge cannot close Nova's image cache to other users; see its log";

/// How soon QEMU is admitted after libvirt has started with another user.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// QEMU's accounts in the packages of Debian and Ubuntu, and of RHEL and SUSE.
const QEMU_ACCOUNTS: [&str; 2] = ["libvirt-qemu", "qemu"];
/// The ID that Debian and Ubuntu reserve for `libvirt-qemu`. It also applies if only a container has that account.
const DEBIAN_QEMU_USER: u32 = 64055;
/// When libvirt starts, it gives these directories to the user in its `qemu.conf`, which only root may read. A libvirt
/// in a container shares `/run/libvirt` with the host, because Nova needs its socket.
const QEMU_DIRECTORIES: [&str; 3] = [
    "/var/lib/libvirt/qemu",
    "/run/libvirt/qemu/channel",
    "/run/libvirt/qemu/dbus",
];

/// Keeps the directories closed, and admits new users of QEMU.
pub(super) async fn restrict_access_loop(nova: Arc<Nova>) {
    loop {
        // An attempt on open directories reads all of Nova's cache.
        let pause = if nova.is_exposed.load(Ordering::Relaxed) {
            nova.config.poll_interval
        } else {
            CHECK_INTERVAL
        };
        tokio::time::sleep(pause).await;

        let nova = Arc::clone(&nova);
        let restrict = move || {
            restrict_access(&nova);
            Ok(())
        };
        blocking(restrict).await.ok();
    }
}

/// Closes the directories, and records in `nova` whether that has worked. Blocks on disk I/O.
pub(super) fn restrict_access(nova: &Nova) {
    let failure = close_directories(nova).err();
    let is_exposed = failure.is_some();
    if nova.is_exposed.swap(is_exposed, Ordering::Relaxed) == is_exposed {
        return;
    }

    nova.is_catalog_outdated.store(true, Ordering::Relaxed);
    if let Some(cause) = failure {
        tracing::warn!(
            %cause,
            remedy = "use a local file system with POSIX ACLs, and run the edge without PrivateUsers=",
            "cannot close Nova's image cache to other users, so only public images are offered"
        );
    }
}

fn close_directories(nova: &Nova) -> io::Result<()> {
    // QEMU may have other IDs on the other hosts, and the server may treat root as a stranger.
    if is_on_network_file_system(&nova.base.instances)? {
        return Err(io::Error::other("it is on a network file system"));
    }

    // The next update creates a directory that is missing.
    let Some(base) = not_found_as_none(Acl::read(&nova.base.path))? else {
        return Ok(());
    };
    let mut users = find_qemu_users();
    if base.is_open() {
        // libvirt has given QEMU the images of earlier guests.
        users.extend(owners_of_files(&nova.base.path)?);
    }

    for directory in [nova.layout.root(), nova.base.path.as_path()] {
        if let Some(current) = not_found_as_none(Acl::read(directory))? {
            let closed = current.closed_except_for(users.iter().copied());
            if closed != current {
                closed.write(directory)?;
            }
        }
    }
    Ok(())
}

/// Returns the users that QEMU may run as, apart from Nova's own.
fn find_qemu_users() -> BTreeSet<u32> {
    let accounts = text::read("/etc/passwd").unwrap_or_default();
    let named = accounts.lines().filter_map(|line| {
        let mut fields = line.split(':');
        fields.next().filter(|name| QEMU_ACCOUNTS.contains(name))?;
        fields.nth(1)?.parse::<u32>().ok()
    });
    let owners = QEMU_DIRECTORIES
        .iter()
        .filter_map(|path| Some(fs::metadata(path).ok()?.uid()));
    named.chain(owners).chain([DEBIAN_QEMU_USER]).collect()
}

fn owners_of_files(directory: &Path) -> io::Result<BTreeSet<u32>> {
    let files = fs::read_dir(directory)?
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    Ok(files
        .filter_map(|entry| Some(entry.metadata().ok()?.uid()))
        .collect())
}
