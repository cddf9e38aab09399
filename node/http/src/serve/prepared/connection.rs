//! Reads repeated requests from a stream, and writes their responses.

use std::{
    future::poll_fn,
    io::{self, ErrorKind, IoSlice},
    ops::Range,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead as _, AsyncWriteExt as _, ReadBuf},
    time::{Instant, Sleep, sleep},
};

use super::{Offer, RepeatedRequest, RequestTemplate, ResponseParts, ResponseTemplate};
use crate::serve::{Client, CountedStream};

/// Maximum number of bytes that are read at once. A longer request is left to hyper.
const READ_BUFFER: usize = 8 << 10;

/// A connection while a prepared read serves it.
pub struct PreparedConnection {
    stream: CountedStream,
    request: RequestTemplate,
    response: ResponseTemplate,
    buffer: Vec<u8>,
    /// The part of `buffer` that has not been responded to.
    unread: Range<usize>,
    /// The length of the request at the start of `unread`.
    request_bytes: usize,
    head: Vec<u8>,
    has_responded: bool,
    draining: Arc<AtomicBool>,
    header_timeout: Duration,
    /// Expires no later than the header timeout. It is moved only when it expires, not for each request.
    timer: Pin<Box<Sleep>>,
}

impl Offer {
    /// Lets the prepared read serve the stream. Returns the stream, with the bytes of all other requests put back. The
    /// caller must arrange for its task to be woken when `draining` is set.
    pub(in crate::serve) async fn serve(
        self,
        stream: CountedStream,
        header_bytes: usize,
        header_timeout: Duration,
        draining: Arc<AtomicBool>,
    ) -> io::Result<CountedStream> {
        let mut connection = PreparedConnection {
            stream,
            request: self.request,
            response: self.response,
            // A request that fits into the buffer is within the limit on headers.
            buffer: vec![0; READ_BUFFER.min(header_bytes)],
            unread: 0..0,
            request_bytes: 0,
            head: Vec::new(),
            has_responded: false,
            draining,
            header_timeout,
            timer: Box::pin(sleep(header_timeout)),
        };
        self.read.serve(&mut connection).await?;
        if connection.has_responded {
            connection.client().handover().record_success();
        }
        let unread = &connection.buffer[connection.unread.clone()];
        connection.stream.put_back(unread);
        Ok(connection.stream)
    }
}

impl PreparedConnection {
    /// Returns the connection's client.
    pub fn client(&self) -> &Client {
        self.stream.client()
    }

    /// Waits for the next request. Returns `None` if anything but a complete repetition arrives, if the client
    /// disconnects, or if the listener is draining. Fails if nothing arrives within the header timeout.
    pub async fn next_request(&mut self) -> io::Result<Option<RepeatedRequest<'_>>> {
        if self.unread.is_empty() {
            self.receive().await?;
        }
        if self.draining.load(Ordering::Acquire) {
            return Ok(None);
        }
        let Some((request, length)) = self.request.find(&self.buffer[self.unread.clone()]) else {
            return Ok(None);
        };
        self.request_bytes = length;
        Ok(Some(request))
    }

    /// Fills the buffer with one read. It stays empty if the stream has ended or failed. The stream then goes back to
    /// hyper, which does not count the loss of an idle connection as a failure.
    async fn receive(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + self.header_timeout;
        poll_fn(|context| {
            let mut buffer = ReadBuf::new(&mut self.buffer);
            let read = Pin::new(&mut self.stream).poll_read(context, &mut buffer);
            if read.is_ready() || self.draining.load(Ordering::Acquire) {
                self.unread = 0..buffer.filled().len();
                return Poll::Ready(Ok(()));
            }
            loop {
                ready!(self.timer.as_mut().poll(context));
                if self.timer.deadline() >= deadline {
                    let cause = "no request arrived within the header timeout";
                    return Poll::Ready(Err(io::Error::new(ErrorKind::TimedOut, cause)));
                }
                self.timer.as_mut().reset(deadline);
            }
        })
        .await
    }

    /// Sends the response to the request that [`Self::next_request`] has returned.
    pub async fn respond(&mut self, parts: &ResponseParts<'_>) -> io::Result<()> {
        self.unread.start += std::mem::take(&mut self.request_bytes);
        self.has_responded = true;
        self.head.clear();
        self.response.write(&mut self.head, parts);
        let [first, second] = parts.body;
        let mut slices = [
            IoSlice::new(&self.head),
            IoSlice::new(first),
            IoSlice::new(second),
        ];
        // An empty slice after one that is sent from a file would cost a system call.
        let mut rest = &mut slices[..if second.is_empty() { 2 } else { 3 }];
        while !rest.is_empty() {
            match self.stream.write_vectored(rest).await? {
                0 => return Err(ErrorKind::WriteZero.into()),
                count => IoSlice::advance_slices(&mut rest, count),
            }
        }
        self.stream.flush().await
    }
}
