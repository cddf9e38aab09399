//! A listening Unix socket. The mode of its file decides who may connect, and the file is removed when the listener is
//! dropped.

use std::{
    fs::{self, Metadata, Permissions},
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::{
        fd::OwnedFd,
        unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _},
    },
    path::{Path, PathBuf},
};

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{TcpStream, UnixListener, UnixSocket};

use super::BACKLOG;

/// The peer address that stands for clients of a Unix socket. No TCP client has port 0.
pub const LOCAL: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A listening Unix socket.
pub struct SocketFile {
    listener: UnixListener,
    path: PathBuf,
    file: Metadata,
}

impl SocketFile {
    /// Binds to `path`, replacing a stale socket left by a killed process. Without a `mode`, only the current user can
    /// connect.
    pub fn bind(path: &Path, mode: Option<u32>) -> io::Result<Self> {
        if is_stale_socket(path)? {
            fs::remove_file(path)?;
        }
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        // Setting the mode after `bind` is safe, because no client can connect before `listen`.
        fs::set_permissions(path, Permissions::from_mode(mode.unwrap_or(0o600)))?;
        Ok(Self {
            listener: socket.listen(BACKLOG)?,
            path: path.to_owned(),
            file: fs::symlink_metadata(path)?,
        })
    }

    /// Accepts the next connection, with [`LOCAL`] as its peer address. It is returned as a `TcpStream`, because
    /// reading, writing and splicing use the same system calls. Only TCP options cannot be set on it.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, _) = self.listener.accept().await?;
        let stream = OwnedFd::from(stream.into_std()?);
        Ok((TcpStream::from_std(stream.into())?, LOCAL))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let is_ours =
            |file: Metadata| (file.dev(), file.ino()) == (self.file.dev(), self.file.ino());
        if fs::symlink_metadata(&self.path).is_ok_and(is_ours) {
            // If the removal fails, the next `bind` replaces the stale file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Returns true if `path` is a socket on which nothing listens. Fails if it is another kind of file.
fn is_stale_socket(path: &Path) -> io::Result<bool> {
    let Ok(file) = fs::symlink_metadata(path) else {
        return Ok(false);
    };
    if !file.file_type().is_socket() {
        return Err(io::Error::new(
            ErrorKind::AlreadyExists,
            "the path exists and is not a socket",
        ));
    }
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    probe.set_nonblocking(true)?;
    let connected = probe.connect(&SockAddr::unix(path)?);
    Ok(connected.is_err_and(|cause| cause.kind() == ErrorKind::ConnectionRefused))
}
