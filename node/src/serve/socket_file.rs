//! A Unix socket to listen at: who may connect is said by the mode of its file, which goes with it.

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

/// What its clients count as. No client over TCP has port 0.
pub(crate) const LOCAL: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A listening Unix socket.
pub(crate) struct SocketFile {
    listener: UnixListener,
    path: PathBuf,
    file: Metadata,
}

impl SocketFile {
    /// Binds, in place of a socket that a killed process has left. Without a mode it is for this user alone.
    pub(crate) fn bind(path: &Path, mode: Option<u32>) -> io::Result<Self> {
        if is_stale(path)? {
            fs::remove_file(path)?;
        }
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        // Nobody can connect before it listens.
        fs::set_permissions(path, Permissions::from_mode(mode.unwrap_or(0o600)))?;
        Ok(Self {
            listener: socket.listen(BACKLOG)?,
            path: path.to_owned(),
            file: fs::symlink_metadata(path)?,
        })
    }

    /// The next connection, from [`LOCAL`]. It is read, written and spliced to by the same calls as one of TCP, and
    /// so is given as one; only the options of TCP cannot be set.
    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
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
            // One that stays is replaced at the next start.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Whether there is a socket that nobody listens at.
fn is_stale(path: &Path) -> io::Result<bool> {
    let Ok(file) = fs::symlink_metadata(path) else {
        return Ok(false);
    };
    if !file.file_type().is_socket() {
        return Err(io::Error::new(
            ErrorKind::AlreadyExists,
            "something is there that is no socket",
        ));
    }
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    probe.set_nonblocking(true)?;
    let connected = probe.connect(&SockAddr::unix(path)?);
    Ok(connected.is_err_and(|cause| cause.kind() == ErrorKind::ConnectionRefused))
}
