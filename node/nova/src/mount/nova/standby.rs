//! The standby: a second process that keeps guests' disks readable if the mount is killed or crashes.
//!
//! The kernel fails all open files when the last descriptor of a FUSE connection is closed. The mount therefore sends
//! that descriptor, its journal and the descriptors of every open image to a child, which takes over when the mount
//! exits. If the child dies, the mount starts another.

use std::{
    collections::HashMap,
    io,
    os::fd::{AsFd as _, OwnedFd},
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use super::{
    NovaView,
    handover::{Message, Sender},
    image::LazyImage,
};
use crate::mount::filesystem::ImageFilesystem;

/// How often the mount checks that its standby runs.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long the mount waits after a standby has failed to start.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The mount's side: the open files, and the child that has a copy of them.
#[derive(Default)]
pub(crate) struct Standby(Mutex<State>);

#[derive(Default)]
struct State {
    /// The inode number and the image of each file handle.
    files: HashMap<u64, (u64, Arc<LazyImage>)>,
    process: Option<Process>,
    is_stopped: bool,
}

impl Standby {
    /// Keeps a child running with `command`, which must call [`super::run_standby`], until [`Standby::stop`].
    pub(super) fn start(filesystem: &Arc<ImageFilesystem<NovaView>>, mut command: Command) {
        let filesystem = Arc::clone(filesystem);
        let mut check = move || {
            let mut state = filesystem.source.standby.0.lock();
            if state.is_stopped {
                return None;
            }
            if let Err(cause) = state.ensure_standby_running(&mut command, &filesystem) {
                tracing::warn!(%cause, "cannot start the mount's standby");
                return Some(RETRY_INTERVAL);
            }
            Some(CHECK_INTERVAL)
        };
        let mut delay = check();
        glimpse_base::concurrency::spawn_blocking(move || {
            while let Some(duration) = delay {
                thread::sleep(duration);
                delay = check();
            }
        });
    }

    /// Kills the child, so that nothing takes over when this process exits.
    pub(crate) fn stop(&self) {
        let mut state = self.0.lock();
        state.is_stopped = true;
        state.process = None;
    }

    pub(crate) fn is_running(&self) -> bool {
        self.0.lock().process.is_some()
    }

    /// Records an open file. Call it before the kernel learns the handle.
    pub(super) fn record_open_file(&self, handle: u64, inode: u64, image: &Arc<LazyImage>) {
        let mut state = self.0.lock();
        state.files.insert(handle, (inode, Arc::clone(image)));
        state.send_to_standby(|sender| sender.send_open_file(handle, inode, image));
    }

    pub(super) fn record_closed_file(&self, handle: u64) {
        let mut state = self.0.lock();
        state.files.remove(&handle);
        state.send_to_standby(|sender| sender.send(&Message::Closed(handle), &[]));
    }

    /// Passes everything to the next mount, and exits. If that fails, this process goes on.
    pub(super) fn hand_over_and_exit(
        filesystem: &ImageFilesystem<NovaView>,
        socket: OwnedFd,
    ) -> io::Result<()> {
        // These locks hold up every change until the exit. The next mount finds those requests in the journal.
        let inodes = filesystem.inodes.lock();
        let state = filesystem.source.standby.0.lock();

        let sender = Sender::new(socket)?;
        state.send_all(&sender, filesystem)?;
        for (inode, node) in inodes.all() {
            sender.send(&Message::Inode(inode.0, *node), &[])?;
        }
        sender.wait_until_received()?;

        let standby = state.process.iter().map(|process| process.sender.socket());
        sender.send(&Message::Exiting, &Vec::from_iter(standby))?;
        std::process::exit(0)
    }
}

impl State {
    fn ensure_standby_running(
        &mut self,
        command: &mut Command,
        filesystem: &ImageFilesystem<NovaView>,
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
        self.send_all(&process.sender, filesystem)?;
        self.process = Some(process);
        Ok(())
    }

    fn send_all(&self, sender: &Sender, filesystem: &ImageFilesystem<NovaView>) -> io::Result<()> {
        let view = &filesystem.source;
        let mounted = Message::Mounted(view.point.clone(), view.instances_path.clone());
        let descriptors = [&filesystem.connection, filesystem.journal.file()];
        sender.send(&mounted, &descriptors.map(|file| file.as_fd()))?;
        for (handle, (inode, image)) in &self.files {
            sender.send_open_file(*handle, *inode, image)?;
        }
        Ok(())
    }

    /// Sends a change to the child. A child that misses one is replaced.
    fn send_to_standby(&mut self, send: impl FnOnce(&Sender) -> io::Result<()>) {
        if let Some(process) = &self.process
            && let Err(cause) = send(&process.sender)
        {
            tracing::warn!(%cause, "the mount's standby does not respond; starting another");
            self.process = None;
        }
    }
}

struct Process {
    child: Child,
    sender: Sender,
}

impl Process {
    fn spawn(command: &mut Command) -> io::Result<Self> {
        let (socket, theirs) = net::socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        let sender = Sender::new(socket)?;
        let child = command.stdin(theirs).spawn();
        // This closes the child's end here, so that a send to a dead child fails.
        command.stdin(Stdio::null());
        Ok(Self {
            child: child?,
            sender,
        })
    }
}

impl Drop for Process {
    /// The child must be dead before the socket closes, or it would take over from a running mount.
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
