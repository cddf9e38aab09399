//! Keeps the view mounted through a restart, because a boot fails if the view disappears while Nova or libvirt uses it.
//!
//! When the mount has exited, its standby serves the view and waits for the next mount on an abstract socket. The view
//! names that socket in an extended attribute. The next mount connects to it, and takes over the FUSE connection.

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    time::{Duration, Instant},
};

use rustix::{
    net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt},
    process::geteuid,
};

use super::{
    NovaView,
    handover::{self, Inherited},
    standby::Standby,
};
use crate::mount::{
    filesystem::ImageFilesystem,
    layout::{BOOT_ID_ATTRIBUTE, read_attribute},
    point::MountPoint,
};

/// The extended attribute with the version of the handover, a colon, and the name of the socket if there is one.
pub(super) const HANDOVER_ATTRIBUTE: &str = "user.glimpse.handover";
/// How long a standby waits for the next mount before it unmounts the view. systemd gives a start 90 s.
const RESTART_TIMEOUT: Duration = Duration::from_secs(100);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The socket on which a standby waits for the next mount.
pub(super) struct Listener {
    socket: OwnedFd,
    pub(super) name: String,
}

impl Listener {
    pub(super) fn bind() -> io::Result<Self> {
        let name = format!("glimpse-mount-{:032x}", rand::random::<u128>());
        let socket = new_socket()?;
        net::bind(
            &socket,
            &SocketAddrUnix::new_abstract_name(name.as_bytes())?,
        )?;
        net::listen(&socket, 1)?;
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(CHECK_INTERVAL))?;
        Ok(Self { socket, name })
    }

    /// Exits the process once the next mount has taken over. Returns if none does in time.
    pub(super) fn wait_for_next_mount(self, filesystem: &ImageFilesystem<NovaView>) {
        let began = Instant::now();
        while began.elapsed() < RESTART_TIMEOUT && filesystem.source.point.is_mounted() {
            if let Ok(socket) = net::accept_with(&self.socket, SocketFlags::CLOEXEC)
                && is_same_user(&socket)
                && let Err(cause) = Standby::hand_over_and_exit(filesystem, socket)
            {
                tracing::warn!(%cause, "the next mount has not taken over");
            }
        }
    }
}

/// A process whose mount the next mount may replace.
pub(super) enum Predecessor {
    /// A standby that waits on the socket with this name.
    Standby(String),
    /// A mount that cannot hand over. It is replaced without being asked, because it ignores the signal for a restart.
    OtherVersion,
}

/// Returns `None` unless a mount of Glimpse is on `directory` and may be replaced. Waits until that mount answers.
pub(super) fn find_predecessor(directory: &Path) -> Option<Predecessor> {
    // The view has this attribute in every release.
    read_attribute(directory, BOOT_ID_ATTRIBUTE)?;
    let attribute = read_attribute(directory, HANDOVER_ATTRIBUTE).unwrap_or_default();
    match attribute.split_once(':') {
        Some((handover::VERSION, "")) => None,
        Some((handover::VERSION, name)) => Some(Predecessor::Standby(name.to_owned())),
        Some(_) | None => Some(Predecessor::OtherVersion),
    }
}

/// Takes over from the standby that serves `directory`, if there is one. A mount of another version is unmounted
/// instead, and goes on serving its open files.
pub(super) fn take_over(directory: &Path, instances_path: &Path) -> io::Result<Option<Inherited>> {
    let Some(predecessor) = find_predecessor(directory) else {
        return Ok(None);
    };
    let point = MountPoint::at(directory)?;
    let Predecessor::Standby(name) = predecessor else {
        tracing::info!("replacing the mount of another release");
        point.detach()?;
        return Ok(None);
    };

    let socket = new_socket()?;
    net::connect(
        &socket,
        &SocketAddrUnix::new_abstract_name(name.as_bytes())?,
    )?;
    if !is_same_user(&socket) {
        return Err(io::Error::other("another user's process serves it"));
    }
    let inherited = handover::receive_all(socket.as_fd())?;
    if !inherited.is_handed_over {
        return Err(io::Error::other("the standby has not handed it over"));
    }
    // The configuration may have changed since the previous mount started.
    Ok(Some(Inherited {
        point,
        instances_path: instances_path.to_owned(),
        ..inherited
    }))
}

fn new_socket() -> io::Result<OwnedFd> {
    let (family, kind) = (AddressFamily::UNIX, SocketType::SEQPACKET);
    Ok(net::socket_with(family, kind, SocketFlags::CLOEXEC, None)?)
}

/// Any user can connect to an abstract socket, or listen on one.
fn is_same_user(socket: &OwnedFd) -> bool {
    sockopt::socket_peercred(socket).is_ok_and(|peer| peer.uid == geteuid())
}
