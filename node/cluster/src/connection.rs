//! Opens and accepts connections between nodes, with or without TLS, and identifies the peer at the other end.

use std::{io, sync::Arc, time::Duration};

use glimpse_config::peer_tls::{TlsConfigs, certificate_has_name};
use glimpse_http::serve::TLS_WRITE_BYTES;
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, ServerName},
};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, BufReader},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::{
    raft_io::MovableSocket,
    wire::{self, ConnectionPurpose, Hello, Reply},
};

/// Size of a connection's read buffer in bytes. The buffer is below TLS, because rustls would otherwise make at least
/// one system call for each record. Larger reads without TLS bypass it.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// The socket priority that Linux queues ahead of ordinary traffic (`TC_PRIO_INTERACTIVE`).
const CONTROL_PRIORITY: u32 = 6;

/// The number of keepalives that may go unanswered. A full link can lose several in a row.
const KEEPALIVE_RETRIES: u32 = 10;

/// What a connection carries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// Raft messages or commands, which must not wait behind image data.
    Control,
    /// Copies and forwarded parts of uploads, which a busy peer may leave unread for a long time. Their
    /// sender decides from the peer's health when to give up.
    Uploads,
    /// Any other requests.
    Requests,
}

/// A byte stream, either plain TCP or TLS.
pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// What is known about the identity of a connection's peer.
#[derive(Clone)]
pub(crate) enum PeerIdentity {
    /// The connection does not use TLS, so the peer is some process on this machine.
    Unauthenticated,
    /// The peer used TLS but presented no certificate. It could be anyone, and may only redeem a join token.
    Anonymous,
    /// The peer holds this certificate, which is signed by the cluster's CA. If the nodes use keys instead, this is
    /// any raw key, which `node_keys::identify_caller` has yet to check. A raw key is valid for no name.
    Certificate(CertificateDer<'static>),
    /// The peer holds the key that the member with this name has published.
    Member(String),
}

impl PeerIdentity {
    /// Returns true if the peer may act as the node `name`. Always true without TLS.
    pub(crate) fn may_act_as(&self, name: &str) -> bool {
        match self {
            Self::Unauthenticated => true,
            Self::Anonymous => false,
            Self::Certificate(certificate) => certificate_has_name(certificate, name),
            Self::Member(member) => member == name,
        }
    }
}

/// Connects to the node `name`, states the connection's purpose and reads the reply. The connection fails if the peer
/// accepts no data for `timeout`.
pub(crate) async fn connect_to_node(
    name: &str,
    address: &str,
    tls: Option<Arc<ClientConfig>>,
    timeout: Duration,
    wants: impl FnOnce() -> ConnectionPurpose,
) -> io::Result<(Box<dyn Io>, Reply)> {
    connect_for(Traffic::Control, name, address, tls, timeout, wants).await
}

/// Like [`connect_to_node`], with the socket options that suit `traffic`.
pub(crate) async fn connect_for(
    traffic: Traffic,
    name: &str,
    address: &str,
    tls: Option<Arc<ClientConfig>>,
    timeout: Duration,
    wants: impl FnOnce() -> ConnectionPurpose,
) -> io::Result<(Box<dyn Io>, Reply)> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let socket = SockRef::from(&stream);
    if traffic != Traffic::Uploads {
        socket.set_tcp_user_timeout(Some(timeout))?;
    }
    resend_without_backoff(&stream);
    if traffic == Traffic::Control {
        // The connection also works where a sandbox refuses this.
        drop(socket.set_priority(CONTROL_PRIORITY));
    }
    // Keepalive also detects a dead peer while this node is only waiting for data.
    socket.set_tcp_keepalive(&keepalive_settings(timeout))?;

    let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
    let mut stream: Box<dyn Io> = match tls {
        None => Box::new(stream),
        Some(tls) => {
            let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
            let mut stream = TlsConnector::from(tls).connect(name, stream).await?;
            stream.get_mut().1.set_buffer_limit(Some(TLS_WRITE_BYTES));
            Box::new(stream)
        }
    };
    // The first message may describe this node's current state, so build it only once the connection is open.
    let version = wire::VERSION;
    let wants = wants();
    wire::write_json_line(&mut stream, &Hello { version, wants }).await?;
    let reply = wire::read_json_line(&mut stream).await?;
    Ok((stream, reply))
}

/// Puts a TLS error into plain words, and leaves any other error as it is.
pub(crate) fn word_tls_error(error: io::Error) -> io::Error {
    match error.get_ref() {
        Some(cause) if cause.is::<rustls::Error>() => {
            io::Error::new(error.kind(), glimpse_base::tls::describe_error(cause))
        }
        _ => error,
    }
}

/// Keeps the kernel from doubling its delay after each loss while only a few packets are in flight. On a link that
/// transfers fill, three losses in a row would otherwise silence a leader for longer than an election timeout.
fn resend_without_backoff(stream: &TcpStream) {
    // The connection also works where a sandbox refuses this.
    drop(SockRef::from(stream).set_tcp_thin_linear_timeouts(true));
}

/// Returns TCP keepalive settings that start probing once the connection has been idle for the given time.
fn keepalive_settings(timeout: Duration) -> TcpKeepalive {
    // The kernel counts in whole seconds and does not accept 0.
    let every = Duration::from_secs(1);
    TcpKeepalive::new()
        .with_time(timeout.max(every))
        .with_interval(every)
        .with_retries(KEEPALIVE_RETRIES)
}

/// Returns true if the caller's first byte is that of a TLS handshake. The byte stays in the stream.
pub(crate) async fn begins_with_tls(stream: &TcpStream) -> bool {
    const HANDSHAKE_RECORD: u8 = 22;
    let mut first = [0];
    stream.peek(&mut first).await.is_ok() && first == [HANDSHAKE_RECORD]
}

/// Sets up an incoming connection, including the TLS handshake if TLS is configured, and returns it with the peer's
/// identity.
pub(crate) async fn accept_peer_connection(
    stream: TcpStream,
    tls: Option<TlsConfigs>,
    timeout: Duration,
) -> io::Result<(Box<dyn Io>, PeerIdentity)> {
    // With Nagle's algorithm, the end of a chunk or a short message would wait for the peer's delayed acknowledgement.
    stream.set_nodelay(true)?;
    resend_without_backoff(&stream);
    // A peer that disappears without closing the connection must not keep occupying a connection slot.
    SockRef::from(&stream).set_tcp_keepalive(&keepalive_settings(timeout))?;
    let stream = BufReader::with_capacity(READ_BUFFER_BYTES, MovableSocket::new(stream));
    let Some(tls) = tls else {
        return Ok((Box::new(stream), PeerIdentity::Unauthenticated));
    };
    let mut stream = TlsAcceptor::from(tls.server).accept(stream).await?;
    // `FileReads` reads this much of a cached chunk at once, and must read again whatever the stream does not accept.
    stream.get_mut().1.set_buffer_limit(Some(TLS_WRITE_BYTES));
    let presented = stream.get_ref().1.peer_certificates();
    let certificate = presented.and_then(<[_]>::first).cloned();
    let identity = certificate.map_or(PeerIdentity::Anonymous, PeerIdentity::Certificate);
    Ok((Box::new(stream), identity))
}
