//! Accepts NBD connections up to a limit, and serves each in its own task.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::{ImageId, concurrency::log_throttle::LogThrottle};
use glimpse_cache::Mappings;
use glimpse_config::NbdLimits;
use glimpse_http::serve::{
    self, ACCEPT_RETRY_DELAY, CountedStream, LOCAL, LOG_INTERVAL, SocketFile,
};
use prometheus_client::metrics::counter::Counter;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{Disk, handshake::Handshake, transmission};

/// A bound listener.
pub enum Listener {
    /// A TCP socket.
    Tcp(TcpListener),
    /// A Unix domain socket.
    Unix(Box<SocketFile>),
}

/// The metrics of NBD listeners.
#[derive(Debug, Clone, Default)]
pub struct Counters {
    /// The counters of client connections.
    pub connections: serve::Counters,
    pub(crate) requests: Counter,
    /// Requests that were answered with an error.
    pub(crate) errors: Counter,
}

/// An NBD server: the images that one listener exports, and its limits.
pub struct Server<D: Disk> {
    /// The source from which images are opened.
    pub source: Arc<D::Source>,
    /// The only image that is exported, or `None` if clients may open any image by its id.
    pub image: Option<ImageId>,
    /// The limits that apply to the listener's clients.
    pub limits: NbdLimits,
    /// A client that accepts no data for this long is disconnected.
    pub slow_client_timeout: Duration,
    /// The cache's memory mappings. Data within them is sent directly from the underlying files.
    pub mappings: Mappings,
    /// The metrics that the server updates.
    pub counters: Counters,
}

impl Listener {
    async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Tcp(listener) => listener.accept().await,
            Self::Unix(socket) => socket.accept().await,
        }
    }
}

impl<D: Disk> Server<D> {
    /// Serves until the future is dropped, which closes all connections. Requests in flight deliberately get no error
    /// reply, which the virtual machine would see as a disk error. The NBD client can reconnect and resend them.
    pub async fn run(self, listener: Listener) {
        let server = Arc::new(self);
        let counters = &server.counters.connections;
        let mut connections = JoinSet::new();
        let mut refusals = LogThrottle::new(LOG_INTERVAL);
        loop {
            tokio::select! {
                biased;
                Some(ended) = connections.join_next() => {
                    counters.open.dec();
                    if let Err(cause) = ended.unwrap_or_else(|cause| Err(io::Error::other(cause))) {
                        tracing::debug!(%cause, "an NBD connection ended");
                    }
                }
                accepted = listener.accept() => match accepted {
                    Ok(_) if connections.len() >= server.limits.connections => {
                        counters.refused.inc();
                        if let Some(count) = refusals.record(Instant::now()) {
                            tracing::warn!(count, "rejecting NBD connections: the connection limit is reached");
                        }
                    }
                    Ok((stream, peer)) => {
                        counters.open.inc();
                        connections.spawn(Arc::clone(&server).serve_connection(stream, peer));
                    }
                    Err(cause) => {
                        tracing::warn!(%cause, "cannot accept NBD connections");
                        sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
            }
        }
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
    ) -> io::Result<()> {
        let client_timeout = self.slow_client_timeout;
        serve::set_options(&stream, peer, client_timeout)?;
        if peer != LOCAL {
            // A virtual machine may not read its disk for months, so there is no idle timeout. TCP keepalive instead
            // closes the connection if the client's host has disappeared.
            let probes =
                socket2::TcpKeepalive::new().with_time(client_timeout.max(Duration::from_secs(1)));
            socket2::SockRef::from(&stream).set_tcp_keepalive(&probes)?;
        }
        let counters = &self.counters.connections;
        let mappings = self.mappings.clone();
        let mut stream = CountedStream::plain((stream, peer), counters, mappings, client_timeout);
        let handshake = Handshake::<D>::new(&self.source, self.image, peer.ip().to_canonical());
        let chosen = timeout(self.limits.handshake_timeout, handshake.run(&mut stream)).await;
        let Some(export) = chosen.map_err(|_| ErrorKind::TimedOut)?? else {
            return Ok(());
        };
        transmission::serve_nbd_requests(
            &mut stream,
            &export,
            self.limits.in_flight,
            &self.counters,
        )
        .await
    }
}
