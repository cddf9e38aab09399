//! Serves one connection with hyper, and shuts it down gracefully when the listener drains.

use std::{
    future::{Future, poll_fn},
    io,
    net::{IpAddr, SocketAddr},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Instant,
};

use axum::{body::Body, response::Response};
use glimpse_cache::Mappings;
use glimpse_config::Network;
use http::{HeaderValue, Request, header};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::{
    net::TcpStream,
    sync::Notify,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

use super::{
    Client, Counters, LOCAL, Server, Service, Settings, Tls,
    peers::{PeerLimiter, PeerPermit},
    proxy::{self, HeaderError},
    reject::ConnectionRejector,
    socket::{CountedStream, Stream},
    uploads::{RunningUploads, is_upload},
    waiting::{CONNECTION, Connection, WaitingRoom},
};

/// Maximum number of bytes that a connection reads at once. It is below hyper's default of 408 KiB because every
/// connection may keep a buffer of this size, and uploads are no faster with a larger one. Only the number of
/// connections limits the total memory.
const READ_BUFFER: usize = 128 << 10;

/// The request headers that carry credentials. Every listener marks them sensitive, which hides them in `Debug` output.
const CREDENTIAL_HEADERS: [&str; 4] = [
    "x-auth-token",
    "x-service-token",
    "x-storage-token",
    "authorization",
];

/// A connection that ended with an error.
pub(super) struct ConnectionError {
    pub(super) client: IpAddr,
    pub(super) cause: FailureCause,
}

/// The reason why a connection failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum FailureCause {
    #[error(transparent)]
    Http(hyper::Error),
    #[error("TLS: {}", glimpse_base::tls::describe_error(.0))]
    Handshake(io::Error),
    #[error("PROXY protocol: {0}")]
    Proxy(HeaderError),
}

impl FailureCause {
    /// Returns true if the peer speaks a different protocol from the one that this port expects.
    pub(super) fn is_wrong_protocol(&self) -> bool {
        match self {
            Self::Http(cause) => cause.is_parse(),
            Self::Handshake(cause) => cause.kind() == io::ErrorKind::InvalidData,
            Self::Proxy(cause) => !matches!(cause, HeaderError::Io(_)),
        }
    }
}

/// How an accepted connection counts towards the limit per client.
pub(super) enum Admission {
    /// The peer is the client, and has a permit.
    Direct(PeerPermit),
    /// The peer is a proxy. The client gets its permit once the PROXY protocol header has named it.
    Proxied,
}

/// The state that all connections of a listener share.
pub(super) struct ListenerState<S> {
    address: SocketAddr,
    proxies: Vec<Network>,
    peers: PeerLimiter,
    pub(super) waiting_room: Arc<WaitingRoom>,
    rejector: Mutex<ConnectionRejector>,
    http: http1::Builder,
    service: S,
    counters: Counters,
    mappings: Mappings,
    tls: Option<Tls>,
    settings: Settings,
    uploads: RunningUploads,
    draining: Arc<AtomicBool>,
    drain: Notify,
    aborted: Arc<AtomicBool>,
}

impl<S: Service> ListenerState<S> {
    pub(super) fn new(server: &Server, service: S, mappings: Mappings) -> Self {
        let settings = &server.settings;
        let mut http = http1::Builder::new();
        // Use vectored writes, so that hyper never copies body bytes into its own buffer.
        http.writev(true)
            .timer(TokioTimer::new())
            .header_read_timeout(settings.header_timeout)
            .max_header_size(settings.header_bytes)
            .max_buf_size(settings.header_bytes.max(READ_BUFFER));
        Self {
            address: server.address,
            proxies: server.proxies.clone(),
            peers: PeerLimiter::new(settings.connections_per_peer),
            waiting_room: Arc::new(WaitingRoom::new(server.waiting_places)),
            rejector: Mutex::default(),
            http,
            service,
            counters: server.counters.clone(),
            mappings,
            tls: server.tls.clone(),
            settings: settings.clone(),
            uploads: server.uploads.clone(),
            draining: Arc::default(),
            drain: Notify::new(),
            aborted: Arc::default(),
        }
    }

    /// Tells all connections to close after their current request.
    pub(super) fn start_draining(&self) {
        self.draining.store(true, Ordering::Release);
        self.drain.notify_waiters();
    }

    /// Makes the access log attribute the end of a connection to the shutdown.
    pub(super) fn start_aborting(&self) {
        self.aborted.store(true, Ordering::Relaxed);
    }

    /// Admits a connection from `peer`, or returns `None` if that client is at its limit.
    pub(super) fn admit_connection(&self, peer: SocketAddr) -> Option<Admission> {
        if peer != LOCAL && self.proxies.iter().any(|proxy| proxy.contains(peer.ip())) {
            return Some(Admission::Proxied);
        }
        self.peers.try_acquire(peer.ip()).map(Admission::Direct)
    }

    /// Rejects a connection of `client` that exceeds a connection limit.
    pub(super) fn reject_connection(&self, stream: TcpStream, peer: SocketAddr, client: IpAddr) {
        self.counters.refused.inc();
        let mut rejector = self.rejector.lock();
        if let Some(count) = rejector.count_rejection_for_throttled_log(Instant::now()) {
            tracing::warn!(
                count,
                listener = %self.address,
                open = self.counters.open.get(),
                last_from = %client,
                "rejecting connections: the total or per-client connection limit is reached"
            );
        }
        // With TLS, sending the 503 would require a handshake first, so just close the connection.
        if self.tls.is_none() || peer == LOCAL {
            rejector.reject_connection(stream);
        }
    }

    /// Serves one connection until it closes.
    pub(super) async fn serve_connection(
        self: Arc<Self>,
        mut stream: TcpStream,
        peer: SocketAddr,
        admission: Admission,
    ) -> Result<(), ConnectionError> {
        // Only `peer` decides how the socket is treated, so a header cannot make a client pass for a Unix socket.
        let (source, permit) = match admission {
            Admission::Direct(permit) => (peer, permit),
            Admission::Proxied => {
                let header = self.read_proxy_header(&mut stream, peer).await;
                let header = header.map_err(|cause| ConnectionError {
                    client: peer.ip().to_canonical(),
                    cause: FailureCause::Proxy(cause),
                });
                let Some(source) = header? else {
                    return Ok(());
                };
                let Some(permit) = self.peers.try_acquire(source.ip()) else {
                    self.reject_connection(stream, peer, source.ip());
                    return Ok(());
                };
                (source, permit)
            }
        };

        let client = Client::new(source, Arc::clone(&self.aborted));
        let address = client.address();
        let failed = |cause| ConnectionError {
            client: address,
            cause,
        };
        let tls = if peer == LOCAL {
            None
        } else {
            self.tls.as_ref()
        };
        let stream = match tls {
            None => Stream::Plain(stream),
            Some(tls) => match self.accept_tls(tls, stream).await {
                Ok(Some(stream)) => stream,
                Ok(None) => return Ok(()),
                Err(cause) => return Err(failed(FailureCause::Handshake(cause))),
            },
        };
        if let Stream::Tls(tls) = &stream
            && let Some([certificate, ..]) = tls.get_ref().1.peer_certificates()
        {
            client.set_certificate(certificate);
        }
        let stream = CountedStream::new(
            stream,
            &self.counters,
            client.clone(),
            self.mappings.clone(),
            (peer == LOCAL).then_some(self.settings.slow_client_timeout),
        );

        // Poll `drained` once, so that a drain wakes this task. After that only the `draining` flag is checked, which
        // adds almost no cost to a request.
        let mut drained = pin!(self.drain.notified());
        let _: Poll<()> = poll_fn(|context| Poll::Ready(drained.as_mut().poll(context))).await;

        let service =
            service_fn(|request: Request<Incoming>| self.respond(client.clone(), request));
        let mut connection = self.http.serve_connection(TokioIo::new(stream), service);

        let mut finishing = false;
        let mut grace = None;
        let serve = poll_fn(|context| {
            // Poll the connection first, so that a request that has already arrived is served instead of dropped.
            let mut ended = Pin::new(&mut connection).poll(context);
            if ended.is_pending()
                && !finishing
                && self.draining.load(Ordering::Acquire)
                && grace
                    .get_or_insert_with(|| Box::pin(sleep(self.settings.idle_grace)))
                    .as_mut()
                    .poll(context)
                    .is_ready()
            {
                finishing = true;
                Pin::new(&mut connection).graceful_shutdown();
                ended = Pin::new(&mut connection).poll(context);
            }
            ended
        });
        let current = Connection::new(Arc::clone(&self.waiting_room), client.clone(), permit);
        let served = CONNECTION.scope(Arc::new(current), serve).await;
        served.map_err(|cause| failed(FailureCause::Http(cause)))
    }

    async fn respond(&self, client: Client, mut request: Request<Incoming>) -> Result<Response, !> {
        // A request has few headers, so one pass over them costs less than a lookup for each name.
        for (name, value) in request.headers_mut().iter_mut() {
            if CREDENTIAL_HEADERS.contains(&name.as_str()) {
                value.set_sensitive(true);
            }
        }
        request.extensions_mut().insert(client.clone());
        let mut request = request.map(Body::new);
        // The service refuses an upload that comes too late, so the shutdown must not wait for it.
        let upload = if is_upload(&request) && !self.uploads.refuses_new_uploads() {
            let (body, guard) = self.uploads.track(std::mem::take(request.body_mut()));
            *request.body_mut() = body;
            Some(guard)
        } else {
            None
        };

        let mut response = self.service.answer(request).await;
        if let Some(upload) = upload {
            upload.note_response();
        }
        // A long queue would otherwise turn into more idle connections than the limit allows.
        if self.draining.load(Ordering::Relaxed) || (client.has_queued() && self.is_crowded()) {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
        Ok(response)
    }

    /// Returns true if the open connections, including the waiting ones, exceed half of the limit.
    fn is_crowded(&self) -> bool {
        usize::try_from(self.counters.open.get()).unwrap_or(0) > self.settings.connections / 2
    }

    /// Waits until the listener is draining.
    async fn wait_until_draining_starts(&self) {
        let mut drained = pin!(self.drain.notified());
        // Register for the drain notification before checking the flag, so that a drain starting in between is seen.
        drained.as_mut().enable();
        if !self.draining.load(Ordering::Acquire) {
            drained.await;
        }
    }

    /// Returns the client that a proxy names, or `None` if the proxy has disconnected or the listener has drained.
    async fn read_proxy_header(
        &self,
        stream: &mut TcpStream,
        peer: SocketAddr,
    ) -> Result<Option<SocketAddr>, HeaderError> {
        let header = proxy::read_proxied_client_address(stream, peer, self.settings.header_bytes);
        let grace = async {
            self.wait_until_draining_starts().await;
            sleep(self.settings.idle_grace).await;
        };
        tokio::select! {
            biased;
            header = timeout(self.settings.header_timeout, header) => header.unwrap_or(Err(HeaderError::TimedOut)),
            () = grace => Ok(None),
        }
    }

    /// Performs the TLS handshake. Returns `None` if the listener is draining.
    async fn accept_tls(&self, tls: &Tls, stream: TcpStream) -> io::Result<Option<Stream>> {
        let accept = TlsAcceptor::from(tls.certificate.config()).accept_with(stream, |session| {
            session.set_buffer_limit(Some(super::send::TLS_WRITE_BYTES));
        });
        tokio::select! {
            biased;
            () = self.wait_until_draining_starts() => Ok(None),
            accepted = timeout(tls.handshake_timeout, accept) => match accepted {
                Ok(accepted) => accepted.map(|stream| Some(Stream::Tls(Box::new(stream)))),
                Err(_) => Err(io::ErrorKind::TimedOut.into()),
            },
        }
    }
}
