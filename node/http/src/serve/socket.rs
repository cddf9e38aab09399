//! The socket wrapper beneath each connection. It counts the bytes transferred and records why the connection failed.
//! Without TLS, it sends large memory-mapped buffers directly from their files. It must support vectored writes, or
//! hyper copies bodies into its own buffer.

use std::{
    io::{self, ErrorKind, IoSlice},
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Buf;
use glimpse_cache::Mappings;
use prometheus_client::metrics::counter::Counter;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::TcpStream,
    runtime::{Handle, RuntimeFlavor},
    task::block_in_place,
    time::{Sleep, sleep},
};
use tokio_rustls::server::TlsStream;

use super::{Client, Counters, LOCAL, http_version::FirstRequest, send};

/// If a write has been blocked by the client for longer than this, the kernel may have evicted its memory-mapped data
/// from the page cache, so sending it may block on disk I/O.
pub(super) const PAGE_OUT_THRESHOLD: Duration = Duration::from_secs(1);

/// The interval between the kernel's probes of a silent client whose request has had to wait.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The transport of a connection.
pub(super) enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// A connection's stream, with its client and its byte counters. The counters count bytes of HTTP, not of TLS.
pub struct CountedStream {
    stream: Stream,
    received: Counter,
    sent: Counter,
    client: Client,
    mappings: Mappings,
    /// When the client stopped accepting data, if a write is currently blocked.
    blocked_since: Option<Instant>,
    /// How long a write may stay blocked. It is set only where the kernel does not enforce this, which is on Unix
    /// sockets.
    write_timeout: Option<Duration>,
    /// The timer that fails a write which has been blocked for too long.
    write_timer: Option<Pin<Box<Sleep>>>,
    has_keepalive: bool,
    first_request: FirstRequest,
}

impl CountedStream {
    pub(super) fn new(
        stream: Stream,
        counters: &Counters,
        client: Client,
        mappings: Mappings,
        write_timeout: Option<Duration>,
    ) -> Self {
        Self {
            stream,
            mappings,
            received: counters.received.clone(),
            sent: counters.sent.clone(),
            client,
            blocked_since: None,
            write_timeout,
            write_timer: None,
            has_keepalive: false,
            first_request: FirstRequest::Unread,
        }
    }

    /// Wraps a connection without TLS, for a protocol other than HTTP.
    pub fn plain(
        (stream, peer): (TcpStream, SocketAddr),
        counters: &Counters,
        mappings: Mappings,
        slow_client_timeout: Duration,
    ) -> Self {
        let client = Client::new(peer, Arc::default());
        let write_timeout = (peer == LOCAL).then_some(slow_client_timeout);
        let stream = Stream::Plain(stream);
        Self {
            first_request: FirstRequest::passed(),
            ..Self::new(stream, counters, client, mappings, write_timeout)
        }
    }

    /// Handles a blocked write. Stays pending, or fails once the write has been blocked for too long.
    fn poll_write_timeout(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.blocked_since.get_or_insert_with(Instant::now);
        let Some(write_timeout) = self.write_timeout else {
            return Poll::Pending;
        };
        let timer = self
            .write_timer
            .get_or_insert_with(|| Box::pin(sleep(write_timeout)));
        ready!(timer.as_mut().poll(context));
        self.record_write_result(Err(ErrorKind::TimedOut.into()))
    }

    /// Returns true if the client has closed or lost its connection, even if some of its data is still unread.
    fn has_client_left(&mut self, context: &mut Context<'_>) -> bool {
        let socket = match &self.stream {
            Stream::Plain(stream) => stream,
            Stream::Tls(stream) => stream.get_ref().0,
        };

        // Only a probe reveals a host that has died, or a close that is stuck behind more data than the socket takes.
        if !self.has_keepalive {
            self.has_keepalive = true;
            let keepalive = TcpKeepalive::new()
                .with_time(KEEPALIVE_INTERVAL)
                .with_interval(KEEPALIVE_INTERVAL);
            // This fails on a Unix socket, which needs no probes.
            let _ = SockRef::from(socket).set_tcp_keepalive(&keepalive);
        }

        let readiness = pin!(socket.ready(Interest::READABLE));
        matches!(readiness.poll(context), Poll::Ready(Ok(ready)) if ready.is_read_closed())
    }

    fn record_write_result(&self, result: io::Result<usize>) -> Poll<io::Result<usize>> {
        match &result {
            Ok(count) => {
                self.sent.inc_by(*count as u64);
            }
            Err(error) => self.client.record_disconnect_cause(error),
        }
        Poll::Ready(result)
    }
}

/// Runs work that may block, while another thread takes over this thread's other tasks.
fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    if Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        block_in_place(work)
    } else {
        // A single-threaded runtime has no other thread to take over.
        work()
    }
}

fn poll_send_zero_copy(
    stream: &TcpStream,
    mappings: &Mappings,
    context: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    loop {
        ready!(stream.poll_write_ready(context))?;
        let send = || send::send_slices_zero_copy(stream, mappings, slices);
        match stream.try_io(Interest::WRITABLE, send) {
            // The socket was not ready after all. tokio has now cleared its readiness, so wait again.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            result => return Poll::Ready(result),
        }
    }
}

impl AsyncRead for CountedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let this = &mut *self;
        let stream = &mut this.stream;
        let read = this
            .first_request
            .poll_read(buffer, |buffer| match &mut *stream {
                Stream::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
                Stream::Tls(stream) => match ready!(Pin::new(stream).poll_read(context, buffer)) {
                    // Many clients close without a TLS `close_notify`. That is safe to ignore, because HTTP's own framing
                    // shows whether a message is complete.
                    Err(error) if error.kind() == ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
                    read => Poll::Ready(read),
                },
            });
        ready!(read).inspect_err(|error| self.client.record_disconnect_cause(error))?;
        self.received
            .inc_by((buffer.filled().len() - before) as u64);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CountedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_write(context, data),
            Stream::Tls(stream) => Pin::new(stream).poll_write(context, data),
        };
        self.record_write_result(ready!(result))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        let mappings = &this.mappings;
        let mut write = || match &mut this.stream {
            Stream::Plain(stream) if send::has_file_backed_slices(mappings, slices) => {
                poll_send_zero_copy(stream, mappings, context, slices)
            }
            Stream::Plain(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            Stream::Tls(stream) => {
                send::poll_write_avoiding_mmap_reads(Pin::new(stream), mappings, context, slices)
            }
        };
        let result = match this.blocked_since {
            Some(since) if since.elapsed() > PAGE_OUT_THRESHOLD => run_blocking(&mut write),
            _ => write(),
        };
        let Poll::Ready(result) = result else {
            return self.poll_write_timeout(context);
        };
        self.blocked_since = None;
        self.write_timer = None;
        self.record_write_result(result)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Writes any pending interim response, then flushes. hyper flushes only when it has nothing left to write, so an
    /// interim response can safely be inserted here.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.client.needs_presence_check() {
            let has_left = self.has_client_left(context);
            self.client.finish_presence_check(has_left);
        }
        while let Some(mut interim) = self.client.take_interim_response() {
            let written = self.as_mut().poll_write(context, &interim.head);
            if let Poll::Ready(Ok(count)) = written {
                interim.head.advance(count);
            }
            let left = (!interim.head.is_empty()).then_some(interim);
            self.client.requeue_interim_response(left);
            ready!(written)?;
        }
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_flush(context),
            Stream::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Stream::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
