//! The socket below a connection: it counts what goes through, and notes why it failed. What lies in
//! mapped files it sends from the files, where that is worth it and nothing has to be encrypted. It must
//! stay vectored, or hyper copies bodies into a buffer of its own.

use std::{
    io::{self, ErrorKind, IoSlice},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Buf;
use glimpse_cache::Mappings;
use prometheus_client::metrics::counter::Counter;
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::TcpStream,
    runtime::{Handle, RuntimeFlavor},
    task::block_in_place,
    time::{Sleep, sleep},
};
use tokio_rustls::server::TlsStream;

use super::{Client, Counters, LOCAL, send};

/// What waits for its client for longer may have left memory meanwhile: sending it may wait for a disk.
pub(super) const LONG: Duration = Duration::from_secs(1);

/// What a connection goes over.
pub(super) enum Stream {
    /// As it is.
    Plain(TcpStream),
    /// Encrypted.
    Tls(Box<TlsStream<TcpStream>>),
}

/// A stream with its counters, which count the bytes of HTTP, and its client.
pub(crate) struct Counted {
    stream: Stream,
    received: Counter,
    sent: Counter,
    client: Client,
    mappings: Mappings,
    /// Since when the client has taken nothing of what is written.
    waits_since: Option<Instant>,
    /// How long that may last, where the kernel does not see to it,
    patience: Option<Duration>,
    /// and when that is over.
    cut: Option<Pin<Box<Sleep>>>,
}

impl Counted {
    pub(super) fn new(
        stream: Stream,
        counters: &Counters,
        client: Client,
        mappings: Mappings,
        patience: Option<Duration>,
    ) -> Self {
        Self {
            stream,
            mappings,
            received: counters.received.clone(),
            sent: counters.sent.clone(),
            client,
            waits_since: None,
            patience,
            cut: None,
        }
    }

    /// One without TLS, for another protocol than HTTP.
    pub(crate) fn plain(
        (stream, peer): (TcpStream, SocketAddr),
        counters: &Counters,
        mappings: Mappings,
        slow_client_timeout: Duration,
    ) -> Self {
        let client = Client::new(peer, Arc::default());
        let patience = (peer == LOCAL).then_some(slow_client_timeout);
        Self::new(Stream::Plain(stream), counters, client, mappings, patience)
    }

    /// The client takes nothing now; an error once that has lasted for too long.
    fn wait(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.waits_since.get_or_insert_with(Instant::now);
        let Some(patience) = self.patience else {
            return Poll::Pending;
        };
        let cut = self.cut.get_or_insert_with(|| Box::pin(sleep(patience)));
        ready!(cut.as_mut().poll(context));
        self.sent(Err(ErrorKind::TimedOut.into()))
    }

    fn sent(&self, result: io::Result<usize>) -> Poll<io::Result<usize>> {
        match &result {
            Ok(count) => {
                self.sent.inc_by(*count as u64);
            }
            Err(error) => self.client.note(error),
        }
        Poll::Ready(result)
    }
}

/// Does what may block while another thread goes on with this one's other tasks.
fn aside<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        true => block_in_place(work),
        // There is no other.
        false => work(),
    }
}

fn poll_send(
    stream: &TcpStream,
    mappings: &Mappings,
    context: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    loop {
        ready!(stream.poll_write_ready(context))?;
        let send = || send::send(stream, mappings, slices);
        match stream.try_io(Interest::WRITABLE, send) {
            // It is not ready after all: now tokio knows.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            result => return Poll::Ready(result),
        }
    }
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = match &mut self.stream {
            Stream::Plain(stream) => ready!(Pin::new(stream).poll_read(context, buffer)),
            Stream::Tls(stream) => match ready!(Pin::new(stream).poll_read(context, buffer)) {
                // Closed without a word of TLS, as many clients do. HTTP says itself what is whole.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
                read => read,
            },
        };
        read.inspect_err(|error| self.client.note(error))?;
        self.received
            .inc_by((buffer.filled().len() - before) as u64);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Counted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_write(context, data),
            Stream::Tls(stream) => Pin::new(stream).poll_write(context, data),
        };
        self.sent(ready!(result))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self {
            stream,
            mappings,
            waits_since,
            ..
        } = &mut *self;
        let mut write = || match stream {
            Stream::Plain(stream) if send::has_files(mappings, slices) => {
                poll_send(stream, mappings, context, slices)
            }
            Stream::Plain(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            Stream::Tls(stream) => send::poll_copy(Pin::new(stream), mappings, context, slices),
        };
        let result = match waits_since {
            Some(since) if since.elapsed() > LONG => aside(&mut write),
            _ => write(),
        };
        let Poll::Ready(result) = result else {
            return self.wait(context);
        };
        *waits_since = None;
        self.cut = None;
        self.sent(result)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// hyper flushes when it has nothing left to write: there an interim answer fits in.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(mut interim) = self.client.take_interim() {
            let written = self.as_mut().poll_write(context, &interim.head);
            if let Poll::Ready(Ok(count)) = written {
                interim.head.advance(count);
            }
            let left = (!interim.head.is_empty()).then_some(interim);
            self.client.leave_interim(left);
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
