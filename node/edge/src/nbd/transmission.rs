//! Serves an NBD connection after its handshake, in a single task. The task reads all requests that have arrived,
//! immediately answers those whose data is available, and writes the replies in batches. A request that has to wait
//! does not delay the others.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io::{self, ErrorKind, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use glimpse_http::serve::CountedStream;
use smallvec::SmallVec;
use tokio::io::AsyncWrite as _;

use super::{
    Counters, Disk,
    reply::Export,
    requests::{Command, Request, RequestParser},
};

/// Maximum number of buffers in one vectored write.
const MAX_WRITE_BUFFERS: usize = 64;

/// Serves NBD requests until the client disconnects. To bound memory, stops reading new requests while the replies that
/// are not yet sent need `in_flight` chunks or more.
pub(super) async fn serve_nbd_requests(
    stream: &mut CountedStream,
    export: &Export<impl Disk>,
    in_flight: usize,
    counters: &Counters,
) -> io::Result<()> {
    let answer = |request: Request| async move {
        counters.requests.inc();
        let reply = export
            .execute_request(request)
            .await
            .unwrap_or_else(|cause| {
                counters.errors.inc();
                tracing::debug!(?request, %cause, "an NBD request failed");
                vec![export.error_reply(request, &cause)]
            });
        (reply, request.buffered_chunk_count())
    };

    let mut requests = RequestParser::new();
    let mut answers = FuturesUnordered::new();
    let mut outbox = ReplyQueue::default();
    let mut buffered = 0;
    let mut is_closing = false;

    poll_fn(|context| {
        loop {
            while !is_closing
                && buffered < in_flight
                && let Poll::Ready(request) = requests.poll_next(context, stream)?
            {
                match request {
                    None => return Poll::Ready(Ok(())),
                    // Earlier requests are still answered before the connection closes.
                    Some(request) if request.command == Command::Disconnect => is_closing = true,
                    Some(request) => {
                        buffered += request.buffered_chunk_count();
                        answers.push(answer(request));
                    }
                }
            }

            while let Poll::Ready(Some((reply, weight))) = answers.poll_next_unpin(context) {
                outbox.push(reply, weight);
            }

            match (outbox.0.is_empty(), is_closing && answers.is_empty()) {
                (true, true) => return Poll::Ready(Ok(())),
                (true, false) => return Poll::Pending,
                (false, _) => buffered -= ready!(outbox.poll_write(context, stream))?,
            }
        }
    })
    .await
}

/// The reply buffers that wait to be written to the socket. The last buffer of each reply is paired with the number of
/// chunks that the reply keeps in memory (its weight), and all other buffers with 0.
#[derive(Default)]
struct ReplyQueue(VecDeque<(Bytes, usize)>);

impl ReplyQueue {
    fn push(&mut self, reply: Vec<Bytes>, weight: usize) {
        self.0.extend(reply.into_iter().map(|piece| (piece, 0)));
        if let Some((_, last)) = self.0.back_mut() {
            *last += weight;
        }
    }

    /// Writes to the socket once, and returns how many chunks the replies that are now fully sent had kept in memory.
    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        stream: &mut CountedStream,
    ) -> Poll<io::Result<usize>> {
        let pieces = self.0.iter().take(MAX_WRITE_BUFFERS);
        let slices: SmallVec<_, MAX_WRITE_BUFFERS> =
            pieces.map(|(piece, _)| IoSlice::new(piece)).collect();
        let mut written = ready!(Pin::new(stream).poll_write_vectored(context, &slices))?;
        drop(slices);
        if written == 0 {
            return Poll::Ready(Err(ErrorKind::WriteZero.into()));
        }
        let mut ended = 0;
        while let Some((piece, weight)) = self.0.front_mut() {
            if written < piece.len() {
                piece.advance(written);
                break;
            }
            written -= piece.len();
            ended += *weight;
            self.0.pop_front();
        }
        Poll::Ready(Ok(ended))
    }
}
