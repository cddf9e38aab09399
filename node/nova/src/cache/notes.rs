//! What `glimpse doctor` says about a correct host without failing it. All functions block.

use glimpse_http::admin::doctor::Finding;
use glimpse_keystone::cloud::credentials::Credentials;

use super::{Nova, login_access};

/// The first kernel that can resend FUSE requests, which the mount's standby needs.
const STANDBY_KERNEL: (u32, u32) = (6, 9);

pub(super) fn find_notes(nova: &Nova, lacks_standby: bool) -> Vec<Finding> {
    let mut found = Vec::new();
    if lacks_standby && !kernel_allows_standby() {
        found.push(Finding::new(
            "the mount",
            "has no standby before Linux 6.9, so its guests get I/O errors if it crashes or is killed",
            "none is needed, because stopping, restarting and upgrading it are safe",
        ));
    }
    if nova.base.has_left() {
        found.push(Finding::new(
            "edge.nova",
            "offers no images since `glimpse edge leave`",
            "remove the section, or run `glimpse edge leave --undo`",
        ));
    }
    if nova.lacks_required_holds() {
        found.push(Finding::new(
            "edge.upstream",
            "has no holds, like Glance, so lazy images are left to Nova",
            "switch the upstream to Glimpse, use only rules with mode = \"seed\", or set edge.nova.allow_guest_data_loss",
        ));
    }
    if uses_password(nova) {
        found.push(Finding::new(
            "edge.nova.credentials",
            "has a password; after it changes, hosts with the old one can make Keystone lock the user for all hosts",
            "use an application credential, which can be replaced host by host",
        ));
    }
    found.extend(login_access::find_excess_rights(nova));
    found
}

/// Every host sends an outdated password at least once, so no backoff can keep many hosts from causing a lockout.
fn uses_password(nova: &Nova) -> bool {
    let login = nova
        .config
        .cloud()
        .and_then(|cloud| Credentials::from_cloud(&cloud));
    let Ok(Credentials::Keystone { request, .. }) = login else {
        return false;
    };
    request.is_some_and(|body| body["auth"]["identity"]["password"].is_object())
}

/// Returns false if the kernel is known to be too old for the mount's standby.
pub(super) fn kernel_allows_standby() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    parse_version(&release).is_none_or(|version| version >= STANDBY_KERNEL)
}

fn parse_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_versions_compare_as_numbers() {
        for (release, is_new) in [
            ("6.1.0-37-amd64\n", false),
            ("6.8.0-60-generic", false),
            ("5.14.0-570.el9", false),
            ("6.9-rc1", true),
            ("6.12.38+deb13", true),
        ] {
            assert_eq!(parse_version(release).unwrap() >= STANDBY_KERNEL, is_new);
        }
    }
}
