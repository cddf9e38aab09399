//! What `glimpse doctor` says about a correct host without failing it. All functions block.

use glimpse_base::Finding;
use glimpse_keystone::cloud::credentials::Credentials;

use super::{Nova, login_access};

pub(super) fn find_notes(nova: &Nova) -> Vec<Finding> {
    let mut found = Vec::new();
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
