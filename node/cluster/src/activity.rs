//! Records when data last moved on the connections that this node has opened to a peer. On a full link, a probe can be
//! lost while transfers go on.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// When a peer last sent or accepted data.
pub(crate) type LastActivity = Arc<Mutex<Option<Instant>>>;

/// A connection that updates its peer's [`LastActivity`].
pub(crate) struct WatchedStream<S> {
    stream: S,
    last: LastActivity,
    /// Whether the last write found the socket's buffer full.
    was_full: bool,
}

impl<S> WatchedStream<S> {
    pub(crate) fn new(stream: S, last: LastActivity) -> Self {
        Self {
            stream,
            last,
            was_full: false,
        }
    }

    /// A write into a buffer with room proves nothing. Room in a buffer that was full proves that the peer took data.
    fn record_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if self.was_full && matches!(written, Poll::Ready(Ok(1..))) {
            *self.last.lock() = Some(Instant::now());
        }
        self.was_full = written.is_pending();
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WatchedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > before {
            *self.last.lock() = Some(Instant::now());
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WatchedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, data);
        self.record_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, data);
        self.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn only_data_that_the_peer_moves_counts() {
        let last = LastActivity::default();
        let (stream, mut peer) = duplex(1);
        let mut stream = WatchedStream::new(stream, Arc::clone(&last));
        stream.write_u8(1).await.unwrap();
        assert!(stream.write_u8(2).now_or_never().is_none());
        assert!(last.lock().is_none());

        peer.read_u8().await.unwrap();
        stream.write_u8(2).await.unwrap();
        assert!(last.lock().take().is_some());

        peer.write_u8(3).await.unwrap();
        stream.read_u8().await.unwrap();
        assert!(last.lock().is_some());
    }
}
