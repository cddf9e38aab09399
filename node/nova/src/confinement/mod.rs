//! AppArmor and SELinux, with which libvirt confines each guest to the files that it was started with.
//!
//! Nova does not download an image that QEMU fails to open, so the edge must know beforehand whether a lazy image would
//! be refused. It judges by the host's policy, because libvirt's own settings are only for root to read.

mod apparmor;
pub(crate) mod selinux;

use std::path::Path;

use crate::mount::layout::VIEW_FILE_SUFFIX;

const RESTART_MOUNT: &str =
    "run `systemctl restart glimpse-mount`, because the running mount is of an earlier release";

/// Why QEMU could not open a lazy image, and what the operator can do about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) reason: &'static str,
    pub(crate) remedy: &'static str,
}

/// Returns true if libvirt may confine its guests on this host.
pub(crate) fn is_active() -> bool {
    apparmor::confines_guests() || selinux::is_enforcing()
}

/// Returns why a guest could not open `file`, which is a path in the view without symbolic links. Blocks on disk I/O.
pub(crate) fn find_refusal(file: &Path) -> Option<Refusal> {
    let mut refusal =
        apparmor::find_refusal(file).or_else(|| selinux::find_refusal(file.parent()?))?;
    if !file.to_string_lossy().ends_with(VIEW_FILE_SUFFIX) {
        refusal.remedy = RESTART_MOUNT;
    }
    Some(refusal)
}
