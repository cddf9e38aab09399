//! Where NBD clients connect: a bounded number of them, each in a task of its own.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_cache::Mappings;
use glimpse_registry::image::ImageId;
use prometheus_client::metrics::counter::Counter;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{Disk, handshake::Handshake, transmission};
use crate::{
    config::NbdLimits,
    serve::{self, ACCEPT_PAUSE, Counted, LOCAL, SAY_EVERY, SocketFile, Sparse},
};

/// A bound listener.
pub(crate) enum Listener {
    Tcp(TcpListener),
    Unix(Box<SocketFile>),
}

/// What NBD listeners count.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counters {
    pub(crate) connections: serve::Counters,
    pub(crate) requests: Counter,
    /// Requests that were answered with an error.
    pub(crate) errors: Counter,
}

/// What a listener serves, and within which bounds.
pub(crate) struct Server<D: Disk> {
    pub(crate) source: Arc<D::Source>,
    /// The only image that is offered; `None`: any, by its id.
    pub(crate) image: Option<ImageId>,
    pub(crate) limits: NbdLimits,
    /// A client that takes nothing for so long is cut.
    pub(crate) slow_client_timeout: Duration,
    /// What lies in these is sent from their files.
    pub(crate) mappings: Mappings,
    pub(crate) counters: Counters,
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
    /// Serves until it is dropped, which closes all connections. What was in flight gets no error, which a guest would see: a
    /// client that reconnects asks for it again.
    pub(crate) async fn run(self, listener: Listener) {
        let server = Arc::new(self);
        let counters = &server.counters.connections;
        let mut connections = JoinSet::new();
        let mut refusals = Sparse::new(SAY_EVERY);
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
                        if let Some(count) = refusals.say(Instant::now()) {
                            tracing::warn!(count, "NBD connections are closed at once: too many");
                        }
                    }
                    Ok((stream, peer)) => {
                        counters.open.inc();
                        connections.spawn(Arc::clone(&server).connection(stream, peer));
                    }
                    Err(cause) => {
                        tracing::warn!(%cause, "cannot accept NBD connections");
                        sleep(ACCEPT_PAUSE).await;
                    }
                },
            }
        }
    }

    async fn connection(self: Arc<Self>, stream: TcpStream, peer: SocketAddr) -> io::Result<()> {
        let patience = self.slow_client_timeout;
        serve::set_options(&stream, peer, patience)?;
        if peer != LOCAL {
            // A guest may be silent for months; the place of one whose host is gone must come free.
            let probes =
                socket2::TcpKeepalive::new().with_time(patience.max(Duration::from_secs(1)));
            socket2::SockRef::from(&stream).set_tcp_keepalive(&probes)?;
        }
        let (counters, mappings) = (&self.counters.connections, self.mappings.clone());
        let mut stream = Counted::plain((stream, peer), counters, mappings, patience);
        let handshake = Handshake::<D>::new(&self.source, self.image, peer.ip().to_canonical());
        let chosen = timeout(self.limits.handshake_timeout, handshake.run(&mut stream)).await;
        let Some(export) = chosen.map_err(|_| ErrorKind::TimedOut)?? else {
            return Ok(());
        };
        transmission::serve(&mut stream, &export, self.limits.in_flight, &self.counters).await
    }
}
