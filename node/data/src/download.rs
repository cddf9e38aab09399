//! Streams a byte range of an image as an HTTP response body, chunk by chunk.
//!
//! The bytes are slices of the cache's memory map and are not copied here, except as `local_files` explains. While one
//! chunk is written to the socket, `chunk_queue` prefetches a bounded number of others. If a chunk cannot be fetched
//! or verified, the body ends with an error, which aborts the connection so that the client sees a failed transfer.

mod accounting;
mod chunk_queue;
pub(crate) mod local_files;
pub mod open;
pub(crate) mod outages;
pub(crate) mod read_ahead;
mod reader;
pub mod recents;
pub mod reported;
pub(crate) mod runs;
pub mod sequential;
pub mod source;
pub mod state;
pub(crate) mod store_read;
mod streams;
pub mod trusted;

use std::{
    ops::Range,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use glimpse_cache::{Error, chunk_index};
use glimpse_http::slots::Slot;
use glimpse_protocol::chunk_use::Phase;
use http_body::{Body, Frame, SizeHint};

use self::{chunk_queue::ChunkQueue, local_files::source::InPlaceSource};
pub use self::{reader::ImageReader, streams::ChunkStream};
use crate::{manifests::pass_progress::ChunkDigests, plane::DataPlane};

/// Size of the first write after a cache miss. It is small so that every client waiting for the chunk gets data early.
const FIRST_WRITE_BYTES: usize = 64 << 10;

/// A response body for a byte range of an image. It counts against the limit on concurrent downloads until dropped.
pub struct ChunkBody {
    /// The chunks, beginning with the one at the start of `range`.
    queue: ChunkQueue,
    in_place: Option<InPlaceSource>,
    /// The bytes still to be sent.
    range: Range<u64>,
    sent_bytes: u64,
    /// Whether the first chunk has arrived and the response has started.
    response_started: bool,
    /// Whether the next frame may be only the start of its chunk ([`FIRST_WRITE_BYTES`]).
    may_split_chunk: bool,
    /// Whether the next poll yields once to let other tasks run.
    should_yield: bool,
    failed: bool,
    _permit: Slot,
}

impl ChunkBody {
    /// Creates a body for `range`, which `queue` must have been made for. Nothing is fetched yet.
    fn new(
        queue: ChunkQueue,
        in_place: Option<InPlaceSource>,
        range: Range<u64>,
        slot: Slot,
    ) -> Self {
        accounting::record_bytes_left(&queue.reader.plane, &(0..0), &range);
        Self {
            queue,
            in_place,
            range,
            sent_bytes: 0,
            response_started: false,
            may_split_chunk: true,
            should_yield: false,
            failed: false,
            _permit: slot,
        }
    }

    fn plane(&self) -> &DataPlane {
        &self.queue.reader.plane
    }

    /// Continues with another range of the image. The previous range must have been sent completely.
    fn go_to(&mut self, range: Range<u64>) {
        self.queue.go_to(&range);
        accounting::record_bytes_left(self.plane(), &self.range, &range);
        self.range = range;
    }

    /// Waits for the first chunk, so that an immediate failure can still be reported with an HTTP status.
    async fn first(&mut self) -> Result<(), Error> {
        if !self.range.is_empty() {
            self.queue.usage.record_request();
            if let Some(stream) = self.queue.read_ahead_state() {
                stream.record_new_range();
            }
            std::future::poll_fn(|cx| self.poll_front(cx))
                .await
                .inspect_err(|error| self.fail_download(error))?;
        }
        self.response_started = true;
        self.plane().data.metrics.download_begun.inc();
        Ok(())
    }

    /// Polls for the chunk at the front of the queue, and records whether the download waits for it.
    fn poll_front(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let front = self.queue.poll_front(cx, self.response_started);
        let phase = if front.is_ready() {
            Phase::Sending
        } else {
            Phase::Reading
        };
        self.queue.usage.enter(phase);
        front
    }

    /// Takes the next bytes of the range from the chunk at the front of the queue, which must be ready.
    fn take_next_body_bytes(&mut self) -> Result<Bytes, Error> {
        let chunk = self.queue.take_front()?;
        let index = chunk_index(self.range.start);
        let bytes_left = self.range.end - self.range.start;

        // After a miss, many clients may be waiting for this chunk. Send a small piece and yield, so that each gets its
        // first bytes early.
        let is_first_after_miss = self.may_split_chunk && self.queue.has_waited();
        let limit = match &self.in_place {
            _ if is_first_after_miss => Some(FIRST_WRITE_BYTES),
            Some(source) => source.frame_limit(&chunk, bytes_left),
            None => None,
        };
        let split = limit.map(|limit| (limit, chunk.clone()));
        let len = self.queue.reader.digests.chunk_len(index);
        let mut part = accounting::trim_chunk_to_range(chunk, index, len, &self.range)?;
        if let Some((limit, whole)) = split
            && part.len() > limit
        {
            part.truncate(limit);
            self.queue.put_back(whole);
            self.should_yield = is_first_after_miss;
        }

        if let Some(source) = &mut self.in_place {
            part = source.prepare_frame(&self.queue.reader.plane.cache, part, bytes_left)?;
            source.check_unchanged(self.queue.has_requested_all())?;
        }

        self.may_split_chunk = false;
        let left = self.range.start + part.len() as u64..self.range.end;
        accounting::record_bytes_left(self.plane(), &self.range, &left);
        self.range = left;
        self.sent_bytes += part.len() as u64;
        let metrics = &self.plane().data.metrics;
        metrics.download_bytes.inc_by(part.len() as u64);
        if let Some(stream) = self.queue.read_ahead_state() {
            stream.record_sent(part.len());
        }
        Ok(part)
    }

    fn fail_download(&mut self, error: &Error) {
        self.failed = true;
        self.queue.usage.record_failure(error);
        self.queue.clear();
        let image = self.queue.reader.locations.image;
        let offset = self.range.start;
        let throttle = &self.plane().data.log_throttle;
        if self.response_started {
            self.plane().data.metrics.download_broken.inc();
            if throttle.should_log(image, "broken off") {
                tracing::error!(image.id = %image, offset, %error, "download aborted");
            }
        } else if throttle.should_log(image, "not begun") {
            tracing::error!(
                image.id = %image,
                offset,
                %error,
                "download failed: cannot read its first chunk"
            );
        }
    }
}

impl Body for ChunkBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let this = self.get_mut();
        if this.failed || this.range.is_empty() {
            return Poll::Ready(None);
        }
        if std::mem::take(&mut this.should_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(stream) = this.queue.read_ahead_state() {
            stream.record_demand();
        }
        let ready = ready!(this.poll_front(cx));
        Poll::Ready(Some(
            match ready.and_then(|()| this.take_next_body_bytes()) {
                Ok(part) => Ok(Frame::data(part)),
                Err(error) => {
                    this.fail_download(&error);
                    Err(error)
                }
            },
        ))
    }

    fn is_end_stream(&self) -> bool {
        !self.failed && self.range.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.range.end - self.range.start)
    }
}

impl Drop for ChunkBody {
    fn drop(&mut self) {
        if self.response_started && !self.failed && !self.range.is_empty() {
            self.plane().data.metrics.download_left.inc();
        }
        let reader = &self.queue.reader;
        accounting::record_bytes_left(&reader.plane, &self.range, &(0..0));
        let manifest = reader.digests.manifest();
        self.queue.usage.record_end(self.sent_bytes);
        accounting::record_download_end(reader, manifest, &self.queue.usage, self.response_started);
        if let Some(InPlaceSource { file, .. }) = &self.in_place
            && let ChunkDigests::Known(known) = &reader.digests
            && self.range.start == file.length()
        {
            reader.record_verified_file(file, known);
        }
    }
}
