//! The HTTP listener. It accepts connections up to a limit, serves HTTP/1.1 on them, and drains them at shutdown.
//!
//! Responses use vectored writes without an intermediate copy: body bytes are written from their own buffers, or sent
//! by the kernel from the file that they are mapped from. With TLS they are encrypted on the way, and a connection
//! counts towards `limits.connections` from the start of its handshake.
//!
//! The kernel disconnects a client that accepts no data (`TCP_USER_TIMEOUT`). Only the kernel can tell whether the peer
//! is reading, because a write just fills the socket buffer, which may hold minutes of data for a slow but legitimate
//! client. Unix sockets have no such option, so they use a timer.

mod client;
mod connection;
mod file_reads;
mod http_version;
pub mod open_files;
mod peers;
mod proxy;
mod reject;
mod running;
mod send;
mod service;
mod socket;
mod socket_file;
mod splice;
mod tasks;
#[cfg(test)]
mod tests;
mod uploads;
pub mod waiting;

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::AsFd as _,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

pub use client::Client;
use connection::ListenerState;
use glimpse_base::{metrics::Metrics, tls::Certificate};
use glimpse_cache::Mappings;
use glimpse_config::{AdminConfig, Config, Limits, Network};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use tasks::ConnectionTasks;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    task::{unconstrained, yield_now},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::metrics::ConnectionMetrics;
#[cfg(test)]
pub(crate) use client::client;
pub use file_reads::FileReads;
pub use running::RunningListener;
pub use send::TLS_WRITE_BYTES;
pub use service::Service;
pub use socket::CountedStream;
pub use socket_file::{LOCAL, SocketFile};
pub use uploads::{RunningUploads, UploadGuard, is_upload};

/// The listen backlog, which is the number of connections that the kernel completes before they are accepted.
const BACKLOG: u32 = 1024;

/// Delay after a failed accept, whose most likely cause is running out of file descriptors.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Minimum interval between log messages about an ongoing condition.
pub const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Minimum interval between log messages about unparsable requests. It is short because each may come from a different
/// client.
const BAD_REQUEST_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between progress messages while the listener drains.
const DRAIN_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The limits and timeouts of one listener.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Maximum number of concurrent connections, apart from those of [`waiting`] transfers.
    pub connections: usize,
    /// Maximum number of concurrent connections from one peer, or 0 for no separate limit.
    pub connections_per_peer: usize,
    /// Maximum size of a request's headers in bytes.
    pub header_bytes: usize,
    /// Timeout for receiving a request's complete headers.
    pub header_timeout: Duration,
    /// How long a client may accept no data before it is disconnected.
    pub slow_client_timeout: Duration,
    /// How long running requests may continue after the listener is stopped.
    pub drain_timeout: Duration,
    /// How long an idle connection may still send one more request after the listener is stopped.
    pub idle_grace: Duration,
}

impl Settings {
    /// Returns the settings for the API listener.
    pub fn api(limits: &Limits) -> Self {
        Self {
            connections: limits.connections,
            connections_per_peer: limits.connections_per_peer,
            header_bytes: limits.header_size,
            header_timeout: limits.header_timeout,
            slow_client_timeout: limits.slow_client_timeout,
            drain_timeout: limits.drain_timeout,
            idle_grace: limits.idle_grace,
        }
    }

    /// Returns the settings for the admin listener.
    pub fn admin(config: &AdminConfig, limits: &Limits) -> Self {
        Self {
            connections: config.connections,
            // No per-peer limit, because a metrics scraper may be the only client.
            connections_per_peer: 0,
            // Scrapes are short, and shutdown should not wait for them.
            drain_timeout: Duration::from_secs(1),
            idle_grace: Duration::ZERO,
            ..Self::api(limits)
        }
    }
}

/// The metrics of one listener.
#[derive(Debug, Clone, Default)]
pub struct Counters {
    /// Open connections.
    pub open: Gauge,
    /// Total connections accepted.
    pub accepted: Counter,
    /// Total connections rejected because of a connection limit.
    pub refused: Counter,
    /// Total connections that ended with an error.
    pub failed: Counter,
    /// Bytes read.
    pub received: Counter,
    /// Bytes written.
    pub sent: Counter,
}

impl Counters {
    /// Returns the metrics of the API listener.
    pub fn api(metrics: &Metrics) -> Self {
        let metrics = metrics.group::<ConnectionMetrics>();
        Self {
            open: metrics.http_connections.clone(),
            accepted: metrics.http_accepted_connections.clone(),
            refused: metrics.http_refused_connections.clone(),
            failed: metrics.http_failed_connections.clone(),
            received: metrics.http_received_bytes.clone(),
            sent: metrics.http_sent_bytes.clone(),
        }
    }
}

/// The result of draining a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainOutcome {
    /// Number of connections that were aborted because their time to finish had ended.
    pub cut: usize,
}

/// A listener that is bound but not serving yet.
pub struct Server {
    listener: TcpListener,
    socket: Option<SocketFile>,
    address: SocketAddr,
    settings: Settings,
    counters: Counters,
    tls: Option<Tls>,
    /// The networks whose connections begin with a PROXY protocol header.
    proxies: Vec<Network>,
    /// How many connections may be [`waiting`] at a time.
    waiting_places: usize,
    uploads: RunningUploads,
    /// Cancelled to end the drain before its timeout.
    end_drain: CancellationToken,
}

/// A listener's TLS settings.
#[derive(Clone)]
struct Tls {
    certificate: Arc<Certificate>,
    handshake_timeout: Duration,
}

impl Server {
    /// Binds to `listen`. From then on, connections queue in the kernel.
    pub fn bind(listen: SocketAddr, settings: Settings, counters: Counters) -> io::Result<Self> {
        let socket = match listen {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        Self::bind_socket(socket, listen, settings, counters)
    }

    /// Binds to `port` on all addresses of both IPv6 and IPv4, whatever `net.ipv6.bindv6only` says.
    fn bind_both_families(port: u16, settings: Settings, counters: Counters) -> io::Result<Self> {
        let socket = TcpSocket::new_v6()?;
        socket2::SockRef::from(&socket).set_only_v6(false)?;
        let listen = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        Self::bind_socket(socket, listen, settings, counters)
    }

    fn bind_socket(
        socket: TcpSocket,
        listen: SocketAddr,
        settings: Settings,
        counters: Counters,
    ) -> io::Result<Self> {
        socket.set_reuseaddr(true)?;
        socket.bind(listen)?;
        let listener = socket.listen(BACKLOG)?;
        let address = listener.local_addr()?;
        Ok(Self {
            listener,
            socket: None,
            address,
            settings,
            counters,
            tls: None,
            proxies: Vec::new(),
            waiting_places: waiting::MAX_PLACES,
            uploads: RunningUploads::default(),
            end_drain: CancellationToken::new(),
        })
    }

    /// Enables TLS. A connection whose handshake takes longer than `handshake_timeout` is closed.
    pub fn with_tls(mut self, certificate: Arc<Certificate>, handshake_timeout: Duration) -> Self {
        self.tls = Some(Tls {
            certificate,
            handshake_timeout,
        });
        self
    }

    /// Counts this listener's uploads in `uploads`, which then decides how far they may outlast the drain timeout.
    pub fn with_uploads(mut self, uploads: RunningUploads) -> Self {
        self.uploads = uploads;
        self
    }

    /// Keeps at most about `bytes` of unsent data in each connection's socket, so that the order in which the service
    /// produces data is the order in which it crosses the link.
    pub fn limit_unsent_bytes(&self, bytes: u32) -> io::Result<()> {
        // Accepted connections inherit the option.
        socket2::SockRef::from(&self.listener).set_tcp_notsent_lowat(bytes)
    }

    /// Also listens on a Unix socket, which shares the same limits and does not use TLS.
    pub fn with_socket(mut self, path: &Path, mode: Option<u32>) -> io::Result<Self> {
        self.socket = Some(SocketFile::bind(path, mode)?);
        Ok(self)
    }

    /// Returns a second server for the same TCP socket. Stopping it leaves this one bound.
    pub fn duplicate(&self) -> io::Result<Self> {
        let socket = self.listener.as_fd().try_clone_to_owned()?;
        Ok(Self {
            listener: TcpListener::from_std(socket.into())?,
            socket: None,
            address: self.address,
            settings: self.settings.clone(),
            counters: Counters::default(),
            tls: self.tls.clone(),
            proxies: self.proxies.clone(),
            waiting_places: self.waiting_places,
            uploads: RunningUploads::default(),
            end_drain: CancellationToken::new(),
        })
    }

    /// Returns the bound address, including the port that the kernel chose if port 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `stop` is cancelled. It then closes the listener, closes idle connections after the idle grace
    /// period, and gives running requests the drain timeout to finish. Body data within `mappings` is sent directly
    /// from the underlying files.
    pub async fn run(
        self,
        service: impl Service,
        mappings: Mappings,
        stop: CancellationToken,
    ) -> DrainOutcome {
        // Disable tokio's cooperative task budget, so that each run of this task accepts all waiting connections. A
        // connection left in the kernel's backlog would wait there, unseen by the server's limits and metrics.
        unconstrained(self.run_accept_loop(service, mappings, stop)).await
    }

    async fn run_accept_loop(
        self,
        service: impl Service,
        mappings: Mappings,
        stop: CancellationToken,
    ) -> DrainOutcome {
        let serving = Arc::new(ListenerState::new(&self, service, mappings));
        let settings = self.settings;
        let mut connections = ConnectionTasks::new(self.counters);
        let mut closing = false;
        let mut accepted_while_closing = 0;
        let mut since_yield = 0;

        loop {
            since_yield += 1;
            if since_yield == BACKLOG {
                since_yield = 0;
                yield_now().await;
            }
            tokio::select! {
                biased;
                () = stop.cancelled(), if !closing => closing = true,
                Some(_) = connections.join_next() => {}
                accepted = accept_connection(&self.listener, self.socket.as_ref(), closing),
                    if accepted_while_closing < BACKLOG => match accepted {
                    Ok((stream, peer)) => {
                        accepted_while_closing += u32::from(closing);
                        let counted = connections.count().saturating_sub(serving.waiting_room.count());
                        let admission = (counted < settings.connections)
                            .then(|| serving.admit_connection(peer))
                            .flatten();
                        let Some(admission) = admission else {
                            serving.reject_connection(stream, peer, peer.ip());
                            continue;
                        };
                        // This can fail if the peer has already disconnected.
                        if set_options(&stream, peer, settings.slow_client_timeout).is_err() {
                            continue;
                        }
                        connections.spawn(Arc::clone(&serving).serve_connection(stream, peer, admission));
                    }
                    Err(cause) if closing && cause.kind() == io::ErrorKind::WouldBlock => break,
                    Err(cause) => {
                        tracing::warn!(%cause, "cannot accept connections");
                        if closing {
                            break;
                        }
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
                () = std::future::ready(()), if closing => break,
            }
        }

        drop((self.listener, self.socket));
        serving.start_draining();
        let draining = wait_for_connections(&mut connections, settings.drain_timeout);
        self.end_drain.run_until_cancelled(draining).await;
        while connections.count() > 0 && self.uploads.needs_connections(0) {
            // After a timeout, check again whether the uploads have made progress.
            let _ = timeout(uploads::POLL_INTERVAL, connections.join_next()).await;
        }

        serving.start_aborting();
        let cut = connections.abort_all().await;
        DrainOutcome { cut }
    }
}

/// Waits until all connections have ended, but at most for `max_wait`.
async fn wait_for_connections(connections: &mut ConnectionTasks, max_wait: Duration) {
    let deadline = Instant::now() + max_wait;
    while connections.count() > 0 {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            break;
        }
        let ended = timeout(left.min(DRAIN_LOG_INTERVAL), connections.join_next()).await;
        if ended.is_err() {
            tracing::info!(
                open = connections.count(),
                seconds_left = deadline.saturating_duration_since(Instant::now()).as_secs(),
                "draining"
            );
        }
    }
}

/// Accepts the next connection. While `closing`, it does not wait, and takes only connections already in the kernel's
/// backlog, which closing the listener would reset. It bypasses tokio then, which may not have noticed them yet.
async fn accept_connection(
    listener: &TcpListener,
    socket: Option<&SocketFile>,
    closing: bool,
) -> io::Result<(TcpStream, SocketAddr)> {
    if !closing {
        let Some(socket) = socket else {
            return listener.accept().await;
        };
        return tokio::select! {
            accepted = listener.accept() => accepted,
            accepted = socket.accept() => accepted,
        };
    }
    let listener = std::net::TcpListener::from(listener.as_fd().try_clone_to_owned()?);
    let (stream, peer) = listener.accept()?;
    stream.set_nonblocking(true)?;
    Ok((TcpStream::from_std(stream)?, peer))
}

/// Sets `TCP_NODELAY` and `TCP_USER_TIMEOUT` on a connection. Does nothing for a Unix socket.
pub fn set_options(
    stream: &TcpStream,
    peer: SocketAddr,
    slow_client_timeout: Duration,
) -> io::Result<()> {
    if peer == LOCAL {
        return Ok(());
    }
    stream.set_nodelay(true)?;
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(slow_client_timeout))
}

/// A listener could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("{key} ({address}): {cause}")]
pub struct ListenError {
    /// The configuration key that names the address.
    pub key: &'static str,
    /// The address or socket path.
    pub address: String,
    /// The error from the operating system.
    pub cause: io::Error,
}

impl ListenError {
    /// Creates the error for `address`, which is the value of the setting `key`.
    pub fn new(key: &'static str, address: impl ToString, cause: io::Error) -> Self {
        Self {
            key,
            address: address.to_string(),
            cause,
        }
    }
}

/// Opens the API listener, without TLS.
pub fn bind_api(config: &Config, metrics: &Metrics) -> Result<Server, ListenError> {
    let settings = Settings::api(&config.limits);
    let counters = Counters::api(metrics);
    let mut server = bind("api.listen", &config.api.listen, settings, counters)?;
    let sources = config.api.proxy_protocol_sources.iter();
    server.proxies = sources.filter_map(|text| Network::parse(text)).collect();
    server.waiting_places = open_files::waiting_places(config);
    Ok(server)
}

/// Opens a listener on the address that the configuration gives under `key`.
pub fn bind(
    key: &'static str,
    listen: &str,
    settings: Settings,
    counters: Counters,
) -> Result<Server, ListenError> {
    let failed = |cause| ListenError::new(key, listen, cause);
    let address = listen
        .parse()
        .map_err(|_| failed(io::ErrorKind::InvalidInput.into()))?;
    Server::bind(address, settings, counters).map_err(failed)
}

/// Like [`bind`], but both `0.0.0.0` and `[::]` stand for all addresses of the machine, whether or not it has IPv6.
pub fn bind_dual_stack(
    key: &'static str,
    listen: &str,
    settings: Settings,
    counters: Counters,
) -> Result<Server, ListenError> {
    let port = match listen.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => address.port(),
        Ok(_) | Err(_) => return bind(key, listen, settings, counters),
    };

    let only_ipv4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    Server::bind_both_families(port, settings.clone(), counters.clone())
        .or_else(|_| Server::bind(only_ipv4, settings, counters))
        .map_err(|cause| ListenError::new(key, listen, cause))
}
