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

use super::{
    MAX_READS, Offer, READ_BUFFER, RepeatedRequest, RequestTemplate, ResponseParts,
    ResponseTemplate,
};
use crate::serve::{Client, CountedStream, Settings};

/// The prepared reads of one connection, newest first. They are kept while hyper serves the connection, which is safe
/// because each checks for every request that it is still valid.
#[derive(Default)]
pub(in crate::serve) struct Offers(Vec<Offer>);

/// A connection while one prepared read serves it.
pub struct PreparedConnection<'a> {
    io: &'a mut BufferedStream,
    request: &'a RequestTemplate,
    response: &'a mut ResponseTemplate,
}

/// A stream that hyper has handed over, with the state that its prepared reads share.
struct BufferedStream {
    stream: CountedStream,
    buffer: Vec<u8>,
    /// The part of `buffer` that has not been responded to.
    unread: Range<usize>,
    /// The length of the request at the start of `unread`, while a prepared read has it and has not responded.
    request_bytes: usize,
    head: Vec<u8>,
    has_responded: bool,
    draining: Arc<AtomicBool>,
    header_timeout: Duration,
    /// Expires no later than the header timeout. It is moved only when it expires, not for each request.
    timer: Pin<Box<Sleep>>,
}

impl Offers {
    /// Adds a prepared read. It replaces the one for the same path, or else the oldest one if there are too many.
    pub(in crate::serve) fn add_prepared_read(&mut self, offer: Offer) {
        self.0
            .retain(|kept| !kept.request.has_same_target(&offer.request));
        self.0.truncate(MAX_READS - 1);
        self.0.insert(0, offer);
    }

    /// Lets the prepared reads serve the stream. Returns the stream, with the bytes of all other requests put back. The
    /// caller must arrange for its task to be woken when `draining` is set.
    pub(in crate::serve) async fn serve_prepared_reads(
        &mut self,
        stream: CountedStream,
        settings: &Settings,
        draining: Arc<AtomicBool>,
    ) -> io::Result<CountedStream> {
        let mut io = BufferedStream {
            stream,
            // A request that fits into the buffer is within the limit on headers.
            buffer: vec![0; READ_BUFFER.min(settings.header_bytes)],
            unread: 0..0,
            request_bytes: 0,
            head: Vec::new(),
            has_responded: false,
            draining,
            header_timeout: settings.header_timeout,
            timer: Box::pin(sleep(settings.header_timeout)),
        };

        io.fill_buffer().await?;
        while let Some(index) = self.find_matching_prepared_read(&io) {
            let offer = &mut self.0[index];
            let connection = PreparedConnection {
                io: &mut io,
                request: &offer.request,
                response: &mut offer.response,
            };
            offer.read.serve(connection).await?;
            let has_declined = io.request_bytes > 0;
            if has_declined {
                self.0.remove(index);
                break;
            }
        }

        if io.has_responded {
            io.stream.client().handover().reset_backoff();
        }
        io.stream
            .push_back_unread_bytes(&io.buffer[io.unread.clone()]);
        Ok(io.stream)
    }

    /// Returns the index of the prepared read for the next request that has been received.
    fn find_matching_prepared_read(&self, io: &BufferedStream) -> Option<usize> {
        if io.draining.load(Ordering::Acquire) {
            return None;
        }
        let unread = &io.buffer[io.unread.clone()];
        self.0
            .iter()
            .position(|offer| offer.request.match_request(unread).is_some())
    }
}

impl BufferedStream {
    /// Fills the buffer with one read. It stays empty if the stream has ended or failed. The stream then goes back to
    /// hyper, which does not count the loss of an idle connection as a failure.
    async fn fill_buffer(&mut self) -> io::Result<()> {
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
}

impl PreparedConnection<'_> {
    /// Returns the connection's client.
    pub fn client(&self) -> &Client {
        self.io.stream.client()
    }

    /// Waits for the next request. Returns `None` if anything but a complete repetition arrives, if the client
    /// disconnects, or if the listener is draining. Fails if nothing arrives within the header timeout.
    pub async fn next_request(&mut self) -> io::Result<Option<RepeatedRequest<'_>>> {
        let io = &mut *self.io;
        if io.unread.is_empty() {
            io.fill_buffer().await?;
        }
        if io.draining.load(Ordering::Acquire) {
            return Ok(None);
        }
        let Some((request, length)) = self.request.match_request(&io.buffer[io.unread.clone()])
        else {
            return Ok(None);
        };
        io.request_bytes = length;
        Ok(Some(request))
    }

    /// Sends the response to the request that [`Self::next_request`] has returned.
    pub async fn respond(&mut self, parts: &ResponseParts<'_>) -> io::Result<()> {
        let io = &mut *self.io;
        io.unread.start += std::mem::take(&mut io.request_bytes);
        io.has_responded = true;
        io.head.clear();
        self.response.write_head(&mut io.head, parts);
        let [first, second] = parts.body;
        let mut slices = [&io.head[..], &first[..], &second[..]].map(IoSlice::new);
        // An empty slice after one that is sent from a file would cost a system call.
        let mut rest = &mut slices[..if second.is_empty() { 2 } else { 3 }];
        while !rest.is_empty() {
            match io.stream.write_vectored(rest).await? {
                0 => return Err(ErrorKind::WriteZero.into()),
                count => IoSlice::advance_slices(&mut rest, count),
            }
        }
        io.stream.flush().await
    }
}
