//! The messages with which a mount passes its FUSE connection and its open files to another process: to its standby,
//! or to the next mount after a restart. The receiver takes over when the socket ends, which is when the sender exits.

use std::{
    collections::HashMap,
    fs::File,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::PathBuf,
    time::Duration,
};

use rustix::{
    io::retry_on_intr,
    net::{
        self, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, sockopt,
    },
};
use serde::{Deserialize, Serialize};

use super::{Node, image::LazyImage};
use crate::mount::{layout::ImageName, point::MountPoint};

/// The version of these messages and of the journal. A mount takes over only from one that has the same.
pub(super) const VERSION: &str = "2";

/// How long a receiver whose socket is full may delay the sender, and how long it may take to confirm.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest message has two paths of up to 4096 bytes.
const MAX_MESSAGE_BYTES: usize = 3 * 4096;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(2));

#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    /// The first message, with the instances directory. It carries the FUSE connection and the journal.
    Mounted(MountPoint, PathBuf),
    /// Carries the descriptors of the backing file and of the chunk map, with the map's lock.
    Opened {
        handle: u64,
        inode: u64,
        name: ImageName,
    },
    /// Names the handle of a closed file.
    Closed(u64),
    /// An inode that the kernel knows. Only the next mount gets this and the following messages.
    Inode(u64, Node),
    /// Asks for one byte, which confirms that the receiver has understood everything.
    Confirm,
    /// The sender is about to exit. Without this message, the end of the socket means that it has given up. It carries
    /// the socket of the sender's standby, which therefore goes on waiting, and takes over if the next mount dies too.
    Exiting,
    /// Tells that standby that the next mount has a standby of its own.
    Dismissed,
}

/// The sending end of a socket.
pub(super) struct Sender(OwnedFd);

impl Sender {
    pub(super) fn new(socket: OwnedFd) -> io::Result<Self> {
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(SEND_TIMEOUT))?;
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(SEND_TIMEOUT))?;
        Ok(Self(socket))
    }

    pub(super) fn socket(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    pub(super) fn send_open_file(
        &self,
        handle: u64,
        inode: u64,
        image: &LazyImage,
    ) -> io::Result<()> {
        let name = image.name;
        let opened = Message::Opened {
            handle,
            inode,
            name,
        };
        self.send(&opened, &image.descriptors())
    }

    pub(super) fn send(&self, message: &Message, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let bytes = postcard::to_vec(message).map_err(io::Error::other)?;
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(descriptors));
        let data = [IoSlice::new(&bytes)];
        retry_on_intr(|| net::sendmsg(&self.0, &data, &mut control, SendFlags::NOSIGNAL))?;
        Ok(())
    }

    /// Succeeds once the receiver has confirmed that it has everything.
    pub(super) fn wait_until_received(&self) -> io::Result<()> {
        self.send(&Message::Confirm, &[])?;
        match retry_on_intr(|| rustix::io::read(&self.0, &mut [0_u8]))? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

/// What a mount has sent.
pub(super) struct Inherited {
    pub(super) point: MountPoint,
    pub(super) instances_path: PathBuf,
    pub(super) connection: File,
    pub(super) journal: File,
    /// The open files by their handles.
    pub(super) files: HashMap<u64, InheritedFile>,
    pub(super) inodes: Vec<(u64, Node)>,
    /// Whether the sender has sent [`Message::Exiting`].
    pub(super) is_handed_over: bool,
    pub(super) previous_standby: Option<Sender>,
}

pub(super) struct InheritedFile {
    pub(super) inode: u64,
    pub(super) name: ImageName,
    pub(super) file: File,
    pub(super) map: File,
}

/// Reads a mount's messages, and blocks until the socket ends. Exits the process if it is a standby that is dismissed.
pub(super) fn receive_all(socket: BorrowedFd<'_>) -> io::Result<Inherited> {
    let incomplete = || io::Error::other("the mount's descriptors have not arrived");
    let Some((Message::Mounted(point, instances_path), descriptors)) = receive(socket)? else {
        return Err(incomplete());
    };
    let [connection, journal] = descriptors.try_into().map_err(|_| incomplete())?;
    let mut inherited = Inherited {
        point,
        instances_path,
        connection,
        journal,
        files: HashMap::new(),
        inodes: Vec::new(),
        is_handed_over: false,
        previous_standby: None,
    };

    while let Some((message, descriptors)) = receive(socket)? {
        match message {
            Message::Mounted(..) => return Err(io::ErrorKind::InvalidData.into()),
            Message::Opened {
                handle,
                inode,
                name,
            } => {
                let [file, map] = descriptors.try_into().map_err(|_| incomplete())?;
                let file = InheritedFile {
                    inode,
                    name,
                    file,
                    map,
                };
                inherited.files.insert(handle, file);
            }
            Message::Closed(handle) => drop(inherited.files.remove(&handle)),
            Message::Inode(inode, node) => inherited.inodes.push((inode, node)),
            Message::Confirm => drop(net::send(socket, &[1], SendFlags::NOSIGNAL)?),
            Message::Exiting => {
                inherited.is_handed_over = true;
                let socket = descriptors.into_iter().next();
                inherited.previous_standby = socket.map(|socket| Sender(socket.into()));
            }
            Message::Dismissed => std::process::exit(0),
        }
    }
    Ok(inherited)
}

fn receive(socket: BorrowedFd<'_>) -> io::Result<Option<(Message, Vec<File>)>> {
    let mut bytes = [0; MAX_MESSAGE_BYTES];
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut data = [IoSliceMut::new(&mut bytes)];
    let received =
        retry_on_intr(|| net::recvmsg(socket, &mut data, &mut control, RecvFlags::CMSG_CLOEXEC))?;
    if received.bytes == 0 {
        return Ok(None);
    }
    let mut descriptors = Vec::new();
    for part in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = part {
            descriptors.extend(rights.map(File::from));
        }
    }
    let message = postcard::from_bytes(&bytes).map_err(io::Error::other)?;
    Ok(Some((message, descriptors)))
}
