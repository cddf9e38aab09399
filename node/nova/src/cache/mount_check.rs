//! Asks the mount whether it is running, whether a guest could read a lazy image through it, and which guests have lost
//! an earlier mount.

use std::{path::PathBuf, time::Duration};

use glimpse_base::Finding;
use tokio::{sync::oneshot, time::timeout};

use super::{Nova, blocking, report::format_instances};
use crate::{
    confinement::{self, Refusal},
    mount::layout::Layout,
};

/// How long the mount may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) const ON_NETWORK: Refusal = Refusal {
    reason: "the instances directory is on a network file system",
    remedy: "use only rules with mode = \"seed\"",
};
pub(super) const NO_SOCKET: Refusal = Refusal {
    reason: "the edge cannot create its socket in the instances directory; see its log",
    remedy: "fix the cause, or use only rules with mode = \"seed\"",
};
const NOT_MOUNTED: Refusal = Refusal {
    reason: "the view is not mounted",
    remedy: "start `glimpse mount --nova` (`systemctl start glimpse-mount`), or use only rules with mode = \"seed\"",
};
const OTHER_BOOT_ID: Refusal = Refusal {
    reason: "the edge and the mount see different boot IDs",
    remedy: "unmount /proc/sys/kernel/random/boot_id, which systemd-nspawn covers, and restart both",
};

pub(super) struct MountState {
    pub(super) is_mounted: bool,
    pub(super) has_standby: bool,
    /// Why a guest could not read a lazy image.
    pub(super) obstacle: Option<Refusal>,
    pub(super) lost_guests: Option<Finding>,
    /// A path in the view, for the check of the host's policy.
    sample_file: Option<PathBuf>,
}

const UNMOUNTED: MountState = MountState {
    is_mounted: false,
    has_standby: false,
    obstacle: Some(NOT_MOUNTED),
    lost_guests: None,
    sample_file: None,
};

/// A stopped mount blocks the check, which therefore has a thread of its own that a shutdown does not wait for. `pending`
/// keeps a check that has not ended yet.
pub(super) async fn check_mount(
    nova: &Nova,
    pending: &mut Option<oneshot::Receiver<MountState>>,
) -> MountState {
    let mut check = pending.take().unwrap_or_else(|| {
        let (sender, receiver) = oneshot::channel();
        let layout = nova.layout.clone();
        drop(std::thread::Builder::new().spawn(move || drop(sender.send(ask_mount(&layout)))));
        receiver
    });
    let ended = timeout(TIMEOUT, &mut check).await;
    *pending = ended.is_err().then_some(check);
    let mut state = ended.ok().and_then(Result::ok).unwrap_or(UNMOUNTED);

    // This has no time limit, because a busy host is not a mount that hangs.
    if let Some(file) = state.sample_file.take() {
        let refusal = blocking(move || Ok(confinement::find_refusal(&file))).await;
        state.obstacle = state.obstacle.or(refusal.ok().flatten());
    }
    state
}

fn ask_mount(layout: &Layout) -> MountState {
    if !layout.is_view_mounted() {
        return UNMOUNTED;
    }
    let Ok(sample_file) = layout.sample_view_file() else {
        return UNMOUNTED;
    };

    let lost = layout.lost_guests();
    let lost_guests = (!lost.is_empty()).then(|| {
        Finding::new(
            format_instances(&lost),
            "reads of the image fail with I/O errors, because the mount and its standby have both died",
            "run `openstack server reboot --hard` for each",
        )
    });
    MountState {
        is_mounted: true,
        has_standby: layout.has_standby(),
        obstacle: layout.has_other_boot_id().then_some(OTHER_BOOT_ID),
        lost_guests,
        sample_file: Some(sample_file),
    }
}
