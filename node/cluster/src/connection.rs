//! Opens and accepts connections between nodes, with or without TLS, and identifies the peer at the other end.

use std::{io, sync::Arc, time::Duration};

use glimpse_config::peer_tls::{TlsConfigs, certificate_has_name};
use rustls::pki_types::{CertificateDer, ServerName};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// A byte stream, either plain TCP or TLS.
pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// What is known about the identity of a connection's peer.
#[derive(Clone)]
pub(crate) enum PeerIdentity {
    /// The peer presented no certificate. Without TLS, it is some process on this machine.
    Unauthenticated,
    /// The peer holds this certificate, which is signed by the cluster's CA.
    Certificate(CertificateDer<'static>),
}

impl PeerIdentity {
    /// Returns true if the peer may act as the node `name`. Always true if there is no certificate.
    pub(crate) fn may_act_as(&self, name: &str) -> bool {
        match self {
            Self::Unauthenticated => true,
            Self::Certificate(certificate) => certificate_has_name(certificate, name),
        }
    }
}

/// Connects to the node `name`. The connection fails if the peer accepts no data for `patience`.
pub(crate) async fn connect(
    name: &str,
    address: &str,
    keys: Option<TlsConfigs>,
    patience: Duration,
) -> io::Result<Box<dyn Io>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let socket = SockRef::from(&stream);
    socket.set_tcp_user_timeout(Some(patience))?;
    // Keepalive also detects a dead peer while this node is only waiting for data.
    socket.set_tcp_keepalive(&keepalive(patience))?;
    let Some(keys) = keys else {
        return Ok(Box::new(stream));
    };
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(keys.client)
        .connect(name, stream)
        .await?;
    Ok(Box::new(stream))
}

/// Returns TCP keepalive settings that start probing once the connection has been idle for the given time.
fn keepalive(patience: Duration) -> TcpKeepalive {
    // The kernel counts in whole seconds and does not accept 0.
    let every = Duration::from_secs(1);
    TcpKeepalive::new()
        .with_time(patience.max(every))
        .with_interval(every)
        .with_retries(3)
}

/// Sets up an incoming connection, including the TLS handshake if there are keys, and returns it with the peer's
/// identity.
pub(crate) async fn accept(
    stream: TcpStream,
    keys: Option<TlsConfigs>,
    patience: Duration,
) -> io::Result<(Box<dyn Io>, PeerIdentity)> {
    // A peer that disappears without closing the connection must not keep occupying a connection slot.
    SockRef::from(&stream).set_tcp_keepalive(&keepalive(patience))?;
    let Some(keys) = keys else {
        return Ok((Box::new(stream), PeerIdentity::Unauthenticated));
    };
    let stream = TlsAcceptor::from(Arc::clone(&keys.server))
        .accept(stream)
        .await?;
    let shown = stream.get_ref().1.peer_certificates();
    let certificate = shown.and_then(<[_]>::first).cloned();
    // The handshake fails without a client certificate, so there should always be one here.
    let certificate = certificate.ok_or(io::ErrorKind::PermissionDenied)?;
    Ok((Box::new(stream), PeerIdentity::Certificate(certificate)))
}
