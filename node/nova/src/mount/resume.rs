//! Continues a FUSE connection that another process has set up. fuser has no interface for this.

use std::{
    io,
    mem::ManuallyDrop,
    os::{
        fd::{AsFd, AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd},
        unix::net::UnixDatagram,
    },
};

use fuser::{Config, Filesystem, Session};
use rustix::io::{DupFlags, dup3};

/// `FUSE_NOTIFY_RESEND`: a `fuse_out_header` with its length, the notification's code and no request ID.
const NOTIFY_RESEND: [u32; 4] = [16, 7, 0, 0];

/// `FUSE_INIT` for protocol 7.31: a `fuse_in_header` with its length and opcode, and a `fuse_init_in` without flags.
/// The file system asks for no capability that changes the layout of requests.
const INIT: [u32; 14] = [56, 26, 1, 1, 0, 0, 0, 0, 0, 0, 7, 31, 0, 0];

/// Has the kernel send all requests again that were read but not answered. Fails before Linux 6.9.
pub(crate) fn resend_pending_fuse_requests(connection: BorrowedFd<'_>) -> io::Result<()> {
    let message = NOTIFY_RESEND.map(u32::to_ne_bytes);
    rustix::io::write(connection, message.as_flattened())?;
    Ok(())
}

/// Returns a session on an established connection.
///
/// fuser starts every session by reading `FUSE_INIT`, which the kernel sends only once. It therefore reads that
/// request from a socket, and the connection then takes the socket's descriptor number.
pub(crate) fn resume_fuse_session<F: Filesystem>(
    filesystem: F,
    connection: BorrowedFd<'_>,
    config: Config,
) -> io::Result<Session<F>> {
    let (ours, theirs) = UnixDatagram::pair()?;
    ours.send(INIT.map(u32::to_ne_bytes).as_flattened())?;
    let session = Session::from_fd(filesystem, theirs.into(), config.acl, config)?;
    #[allow(unsafe_code)]
    // SAFETY: The session keeps the descriptor open, and no other thread has the session. This second owner never
    // closes the descriptor, and `dup3` replaces it atomically.
    let mut socket =
        ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(session.as_fd().as_raw_fd()) });
    dup3(connection, &mut socket, DupFlags::CLOEXEC)?;
    Ok(session)
}
