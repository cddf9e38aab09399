//! The standby: a second process that keeps guests' disks readable if the mount is killed or crashes.
//!
//! The kernel fails all open files when the last descriptor of a FUSE connection is closed. The mount therefore sends
//! that descriptor, and those of every open image, to a child over a socket. The socket ends when the mount dies, and
//! the child then takes over. If the child dies, the mount starts another. Both run the same executable, so the
//! messages need no version.

use std::{
    collections::HashMap,
    fs::File,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use rustix::{
    io::retry_on_intr,
    net::{
        self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags,
        SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType, sockopt,
    },
};
use serde::{Deserialize, Serialize};

use super::image::LazyImage;
use crate::mount::{layout::ImageName, session::MountPoint};

/// How often the mount checks that its standby runs.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long the mount waits after a standby has failed to start.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a standby whose socket is full may delay an open. It is then replaced.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest message has two paths of up to 4096 bytes.
const MAX_MESSAGE_BYTES: usize = 3 * 4096;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(2));

#[derive(Serialize, Deserialize)]
enum Message {
    /// The first message, with the instances directory. It carries the descriptor of the FUSE connection.
    Mounted(MountPoint, PathBuf),
    /// Carries the descriptors of the backing file and of the chunk map, with the map's lock.
    Opened(OpenedFile),
    /// Names the handle of a closed file.
    Closed(u64),
}

#[derive(Serialize, Deserialize)]
struct OpenedFile {
    handle: u64,
    inode: u64,
    name: String,
}

/// The mount's side: the open files, and the child that has a copy of them.
#[derive(Default)]
pub(super) struct Standby(Mutex<State>);

#[derive(Default)]
struct State {
    /// The inode number and the image of each file handle.
    files: HashMap<u64, (u64, Arc<LazyImage>)>,
    process: Option<Process>,
    is_stopped: bool,
}

impl Standby {
    /// Keeps a child running with `command`, which must call [`wait_for_mount_exit`], until [`Standby::stop`].
    pub(super) fn start(
        self: &Arc<Self>,
        mut command: Command,
        point: MountPoint,
        instances_path: PathBuf,
        connection: OwnedFd,
    ) -> io::Result<()> {
        let standby = Arc::clone(self);
        let mounted = Message::Mounted(point, instances_path);
        let mut check = move || {
            let mut state = standby.0.lock();
            if state.is_stopped {
                return None;
            }
            if let Err(cause) =
                state.ensure_standby_running(&mut command, &mounted, connection.as_fd())
            {
                tracing::warn!(%cause, "cannot start the mount's standby");
                return Some(RETRY_INTERVAL);
            }
            Some(CHECK_INTERVAL)
        };
        let mut delay = check();
        thread::Builder::new().spawn(move || {
            while let Some(duration) = delay {
                thread::sleep(duration);
                delay = check();
            }
        })?;
        Ok(())
    }

    /// Kills the child, so that nothing takes over when this process exits.
    pub(super) fn stop(&self) {
        let mut state = self.0.lock();
        state.is_stopped = true;
        state.process = None;
    }

    pub(super) fn is_running(&self) -> bool {
        self.0.lock().process.is_some()
    }

    /// Records an open file. Call it before the kernel learns the handle.
    pub(super) fn record_open_file(&self, handle: u64, inode: u64, image: &Arc<LazyImage>) {
        let mut state = self.0.lock();
        state.files.insert(handle, (inode, Arc::clone(image)));
        state.send_to_standby(|process| process.send_file_descriptors(handle, inode, image));
    }

    pub(super) fn record_closed_file(&self, handle: u64) {
        let mut state = self.0.lock();
        state.files.remove(&handle);
        state.send_to_standby(|process| process.send(&Message::Closed(handle), &[]));
    }
}

impl State {
    fn ensure_standby_running(
        &mut self,
        command: &mut Command,
        mounted: &Message,
        connection: BorrowedFd<'_>,
    ) -> io::Result<()> {
        if let Some(process) = &mut self.process {
            let Some(status) = process.child.try_wait()? else {
                return Ok(());
            };
            self.process = None;
            if status.code().is_some_and(|code| code != 0) {
                return Err(io::Error::other(status.to_string()));
            }
            tracing::warn!(%status, "the mount's standby has ended; starting another");
        }
        let process = Process::spawn(command)?;
        process.send(mounted, &[connection])?;
        for (handle, (inode, image)) in &self.files {
            process.send_file_descriptors(*handle, *inode, image)?;
        }
        self.process = Some(process);
        Ok(())
    }

    /// Sends a change to the child. A child that misses one is replaced.
    fn send_to_standby(&mut self, send: impl FnOnce(&Process) -> io::Result<()>) {
        if let Some(Err(cause)) = self.process.as_ref().map(send) {
            tracing::warn!(%cause, "the mount's standby does not respond; starting another");
            self.process = None;
        }
    }
}

struct Process {
    child: Child,
    socket: OwnedFd,
}

impl Process {
    fn spawn(command: &mut Command) -> io::Result<Self> {
        let (socket, theirs) = net::socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(SEND_TIMEOUT))?;
        let child = command.stdin(theirs).spawn();
        // This closes the child's end here, so that a send to a dead child fails.
        command.stdin(Stdio::null());
        Ok(Self {
            child: child?,
            socket,
        })
    }

    fn send_file_descriptors(&self, handle: u64, inode: u64, image: &LazyImage) -> io::Result<()> {
        let opened = OpenedFile {
            handle,
            inode,
            name: image.name.to_string(),
        };
        self.send(&Message::Opened(opened), &image.descriptors())
    }

    fn send(&self, message: &Message, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let bytes = postcard::to_vec(message).map_err(io::Error::other)?;
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(descriptors));
        let data = [IoSlice::new(&bytes)];
        retry_on_intr(|| net::sendmsg(&self.socket, &data, &mut control, SendFlags::NOSIGNAL))?;
        Ok(())
    }
}

impl Drop for Process {
    /// The child must be dead before the socket closes, or it would take over from a running mount.
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// What a mount has sent to its standby.
pub(super) struct Inherited {
    pub(super) point: MountPoint,
    pub(super) instances_path: PathBuf,
    pub(super) connection: OwnedFd,
    /// The open files by their handles.
    pub(super) files: HashMap<u64, InheritedFile>,
}

pub(super) struct InheritedFile {
    pub(super) inode: u64,
    pub(super) name: ImageName,
    pub(super) file: File,
    pub(super) map: File,
}

/// The child's side: reads the mount's messages from standard input, and blocks until the mount has exited.
pub(super) fn wait_for_mount_exit() -> io::Result<Inherited> {
    let incomplete = || io::Error::other("the standby did not get the mount's descriptors");
    let mut mounted = None;
    let mut files = HashMap::new();
    while let Some((message, descriptors)) = receive_standby_message()? {
        let mut descriptors = descriptors.into_iter();
        let mut next = || descriptors.next().ok_or_else(incomplete);
        match message {
            Message::Mounted(point, path) => mounted = Some((point, path, next()?)),
            Message::Opened(opened) => {
                let file = InheritedFile {
                    inode: opened.inode,
                    name: opened.name.parse().map_err(io::Error::other)?,
                    file: next()?.into(),
                    map: next()?.into(),
                };
                files.insert(opened.handle, file);
            }
            Message::Closed(handle) => drop(files.remove(&handle)),
        }
    }
    let (point, instances_path, connection) = mounted.ok_or_else(incomplete)?;
    Ok(Inherited {
        point,
        instances_path,
        connection,
        files,
    })
}

fn receive_standby_message() -> io::Result<Option<(Message, Vec<OwnedFd>)>> {
    let mut bytes = [0; MAX_MESSAGE_BYTES];
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut data = [IoSliceMut::new(&mut bytes)];
    let received = retry_on_intr(|| {
        net::recvmsg(
            io::stdin(),
            &mut data,
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )
    })?;
    if received.bytes == 0 {
        return Ok(None);
    }
    let mut descriptors = Vec::new();
    for part in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = part {
            descriptors.extend(rights);
        }
    }
    let message = postcard::from_bytes(&bytes).map_err(io::Error::other)?;
    Ok(Some((message, descriptors)))
}
