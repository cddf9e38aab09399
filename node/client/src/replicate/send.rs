//! Uploads one image's data to the target: in full, as a delta of missing chunks, or as the rest of a resumable upload.
//!
//! An image must never become active with wrong data. Either the request is only completed after the data has been
//! verified against the source's hashes, or the target is given digests to verify it with.

use std::{io, time::Duration};

use bytes::Bytes;
use futures_util::{future::join_all, stream};
use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, chunk_len, chunk_offset};
use glimpse_protocol::{
    delta::{self, DeltaEntry},
    expected::ExpectedHashes,
};
use http::{Method, StatusCode, header};
use parking_lot::Mutex;
use reqwest::{Body, RequestBuilder, Response};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{Source, meter::Meter, range_reader::RangeReader, retry::RunOptions};
use crate::{
    Client, Record,
    images::image_api_path,
    resumable::is_upload_resumable,
    transfer::{Hashes, STALL_TIMEOUT, TransferError, busy_server_timeout},
};

/// Maximum number of bytes of image data that pass through the rate limiter at a time.
const MAX_PIECE_BYTES: usize = 256 << 10;
/// Maximum number of buffers of image data that wait to be written to the upload's connection.
const QUEUE_CAPACITY: usize = 4;
/// Maximum number of frames that are requested from the source at a time.
const MAX_CONCURRENT_FRAMES: usize = 8;

/// The upload of one image's data.
pub(super) struct Transfer<'a> {
    pub(super) source: &'a dyn Source,
    pub(super) target: &'a Client,
    pub(super) meter: &'a Meter,
    pub(super) image: &'a Record,
    pub(super) options: RunOptions,
    pub(super) base: Mutex<BaseUse>,
}

/// Whether the chunks that the target lacks are sent as block deltas.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BaseUse {
    Unused,
    /// Deltas are sent against this image of the target.
    Against(ImageId),
    /// The target has rejected an upload with block deltas, so later attempts send whole chunks.
    Rejected,
}

/// The sender for a request body. `None` marks the end of the body.
type BodySender = mpsc::Sender<Option<Bytes>>;

impl Transfer<'_> {
    pub(super) fn block_delta_state(&self) -> BaseUse {
        *self.base.lock()
    }

    /// Uploads all of the data. The last piece is held back until the data has been verified against the source's
    /// hashes.
    pub(super) async fn send_whole(&self) -> Result<(), TransferError> {
        let mut request = self.build_put_request("/file");
        if let Some(size) = self.image.size() {
            request = request.header(header::CONTENT_LENGTH, size);
        }
        let (out, body) = mpsc::channel(QUEUE_CAPACITY);
        let writing = self.write_verified_full_body(&out);
        check_upload_response(self.send_streaming_request(request, body, writing).await?).await
    }

    /// Uploads the data as a delta, which includes only the chunks that the target lacks and refers to the others. The
    /// target verifies each chunk against its digest.
    pub(super) async fn send_delta(&self, entries: &[DeltaEntry]) -> Result<(), TransferError> {
        let request = self.build_put_request("/glimpse/v1/delta");
        let (out, body) = mpsc::channel(QUEUE_CAPACITY);
        let writing = self.write_delta_body(&out, entries, 0);
        check_upload_response(self.send_streaming_request(request, body, writing).await?).await
    }

    /// Completes a resumable upload from offset `from`. `entries` lists every chunk of the image and whether the target
    /// has it; if it is empty, all remaining bytes are sent. The target verifies the whole image against `hashes`, so
    /// it does not matter which client sent the beginning.
    pub(super) async fn finish_resumable_upload(
        &self,
        entries: &[DeltaEntry],
        from: u64,
        hashes: &ExpectedHashes,
    ) -> Result<(), TransferError> {
        let upload = self.target.resumable_upload(self.image.id);
        let request = upload
            .append_request(from, true, delta::MEDIA_TYPE)
            .header(ExpectedHashes::HEADER, hashes.to_string());
        let (out, body) = mpsc::channel(QUEUE_CAPACITY);
        let writing = self.write_delta_body(&out, entries, from);
        let error = match self.send_streaming_request(request, body, writing).await {
            Ok(response) => {
                // Two refusals are retryable: 404 (the target no longer has the upload, so start a new one) and 413
                // with the upload still open (only this request was too large, so continue in another).
                let may_retry = response.status() == StatusCode::NOT_FOUND
                    || response.status() == StatusCode::PAYLOAD_TOO_LARGE
                        && is_upload_resumable(response.headers());
                match check_upload_response(response).await {
                    Ok(()) => return Ok(()),
                    Err(error) if may_retry => TransferError::Cut(error.cause()),
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };
        let TransferError::Refused(cause) = error else {
            return Err(error);
        };
        // If cancelling fails, the target eventually ends the upload itself.
        drop(upload.cancel().await);
        Err(match from {
            0 => TransferError::Refused(cause),
            // The bytes from an earlier attempt may have caused the refusal, so retry from the start.
            _ => TransferError::Cut(cause),
        })
    }

    async fn write_verified_full_body(&self, out: &BodySender) -> Result<(), TransferError> {
        let mut hashes = Hashes::start(&self.image.image)?;
        let mut pieces = RangeReader::new(self, 0, None);
        let size = self.image.size();
        let mut last = Bytes::new();
        while let Some(piece) = pieces.next(u64::MAX).await? {
            hashes.update(&piece).await?;
            if size.is_some_and(|size| hashes.offset > size) {
                let cause = "the source sent more data than the image size";
                return Err(TransferError::refused(cause));
            }
            self.send_throttled(out, std::mem::replace(&mut last, piece))
                .await?;
        }
        if size.is_some_and(|size| hashes.offset < size) {
            return Err(source_truncated_error());
        }
        hashes.verify(&self.image.image).await?;
        self.send_throttled(out, last).await?;
        self.enqueue_piece(out, None).await
    }

    async fn write_delta_body(
        &self,
        out: &BodySender,
        entries: &[DeltaEntry],
        from: u64,
    ) -> Result<(), TransferError> {
        let size = self.image.size().unwrap_or_default();
        let chunk = u64::from(CHUNK_SIZE);
        let is_sent = |entry: &DeltaEntry| matches!(entry, DeltaEntry::Inline(_));
        let offset = |index: u32| (u64::from(index) * chunk).min(size);
        let mut index = u32::try_from(from.div_ceil(chunk)).unwrap_or(u32::MAX);
        let entries = entries.get(index as usize..).unwrap_or_default();

        let raw_end = (!entries.is_empty()).then(|| offset(index));
        let raw_bytes = raw_end.unwrap_or(size).saturating_sub(from);
        if raw_bytes > 0 {
            self.enqueue_piece(out, Some(DeltaEntry::Raw(raw_bytes).encode()))
                .await?;
            let mut pieces = RangeReader::new(self, from, raw_end);
            self.forward_source_bytes(&mut pieces, out, raw_bytes)
                .await?;
        }

        for run in Vec::from_iter(entries.chunk_by(|a, b| is_sent(a) == is_sent(b))) {
            let end = index + run.len() as u32;
            let is_missing = run.iter().any(is_sent);
            if is_missing && let BaseUse::Against(base) = self.block_delta_state() {
                self.write_block_deltas(out, run, index, base).await?;
            } else if is_missing {
                let mut pieces = RangeReader::new(self, offset(index), Some(offset(end)));
                for (entry, index) in run.iter().zip(index..) {
                    self.enqueue_piece(out, Some(entry.encode())).await?;
                    let length = chunk_len(size, index).into();
                    self.forward_source_bytes(&mut pieces, out, length).await?;
                }
            } else {
                let encoded = Vec::from_iter(run.iter().flat_map(|entry| entry.encode()));
                self.enqueue_piece(out, Some(encoded.into())).await?;
            }
            index = end;
        }

        self.enqueue_piece(out, None).await
    }

    /// Sends consecutive missing chunks, from the one at index `first`, as frames with block deltas against `base`.
    async fn write_block_deltas(
        &self,
        out: &BodySender,
        run: &[DeltaEntry],
        first: u32,
        base: ImageId,
    ) -> Result<(), TransferError> {
        let size = self.image.size().unwrap_or_default();
        let mut index = first;
        for group in run.chunks(MAX_CONCURRENT_FRAMES) {
            // Finish all requests before writing. A request that is not polled while the target is slow would time
            // out, or hold permits of the source that other transfers need.
            let indexes = index..index + group.len() as u32;
            let frames =
                join_all(indexes.map(|index| self.source.frame(self.image, base, index))).await;
            for (entry, frame) in group.iter().zip(frames) {
                if let (DeltaEntry::Inline(name), Some(frame)) = (*entry, frame) {
                    self.enqueue_piece(out, Some(DeltaEntry::Frame(name, base).encode()))
                        .await?;
                    self.send_throttled(out, frame).await?;
                } else {
                    let start = chunk_offset(index);
                    let length = u64::from(chunk_len(size, index));
                    self.enqueue_piece(out, Some(entry.encode())).await?;
                    let mut pieces = RangeReader::new(self, start, Some(start + length));
                    self.forward_source_bytes(&mut pieces, out, length).await?;
                }
                index += 1;
            }
        }
        Ok(())
    }

    /// Sends `left` bytes from the source.
    async fn forward_source_bytes(
        &self,
        from: &mut RangeReader<'_>,
        out: &BodySender,
        mut left: u64,
    ) -> Result<(), TransferError> {
        while left > 0 {
            let piece = from.next(left).await?.ok_or_else(source_truncated_error)?;
            left -= piece.len() as u64;
            self.send_throttled(out, piece).await?;
        }
        Ok(())
    }

    /// Sends image data, subject to the rate limit.
    async fn send_throttled(&self, out: &BodySender, mut data: Bytes) -> Result<(), TransferError> {
        while !data.is_empty() {
            let piece = data.split_to(MAX_PIECE_BYTES.min(data.len()));
            self.meter.throttle(piece.len()).await;
            self.enqueue_piece(out, Some(piece)).await?;
        }
        Ok(())
    }

    async fn enqueue_piece(
        &self,
        out: &BodySender,
        piece: Option<Bytes>,
    ) -> Result<(), TransferError> {
        // Ignore a closed channel: the request has ended, and its response gives the reason.
        let sent = timeout(self.stall_timeout(), out.send(piece)).await;
        sent.map(drop).map_err(|_| target_timeout_error())
    }

    fn stall_timeout(&self) -> Duration {
        busy_server_timeout(self.image.size().unwrap_or_default())
    }

    fn build_put_request(&self, suffix: &str) -> RequestBuilder {
        let path = image_api_path(self.image.id, suffix);
        let request = self.target.request(Method::PUT, &path);
        request.header(header::CONTENT_TYPE, "application/octet-stream")
    }

    /// Sends the request while `writing` produces its body.
    async fn send_streaming_request(
        &self,
        mut request: RequestBuilder,
        body: mpsc::Receiver<Option<Bytes>>,
        writing: impl Future<Output = Result<(), TransferError>>,
    ) -> Result<Response, TransferError> {
        if let Some(size) = self.image.size() {
            request = request.header("x-openstack-image-size", size);
        }
        let body = stream::try_unfold(body, |mut body| async move {
            // If the channel closes before the `None` that ends the body, fail the request, so that the target does not
            // take a partial body for a complete one.
            let piece = body.recv().await;
            let piece = piece.ok_or_else(|| io::Error::other("the upload was aborted"))?;
            Ok::<_, io::Error>(piece.map(|piece| (piece, body)))
        });
        let failure = async {
            if let Err(error) = writing.await {
                return error;
            }
            sleep(self.stall_timeout()).await;
            target_timeout_error()
        };
        let response = tokio::select! {
            biased;
            response = request.body(Body::wrap_stream(body)).send() => response.map_err(TransferError::interrupted),
            error = failure => Err(error),
        }?;
        let is_rejected =
            !response.status().is_success() && response.status() != StatusCode::UNAUTHORIZED;
        if is_rejected && matches!(self.block_delta_state(), BaseUse::Against(_)) {
            *self.base.lock() = BaseUse::Rejected;
        }
        Ok(response)
    }
}

/// Converts the response to an upload into success, a retryable error or a permanent error.
async fn check_upload_response(response: Response) -> Result<(), TransferError> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let error = timeout(STALL_TIMEOUT, TransferError::from_response(response))
        .await
        .unwrap_or_else(|_| target_timeout_error());
    Err(match status {
        // The token has expired or the target's state has changed. A retry reads the state again.
        StatusCode::UNAUTHORIZED | StatusCode::CONFLICT => TransferError::Cut(error.cause()),
        _ => error,
    })
}

fn source_truncated_error() -> TransferError {
    TransferError::Cut("the source sent less data than the image size".to_owned())
}

fn target_timeout_error() -> TransferError {
    TransferError::Cut("timed out waiting for the target to accept data or respond".to_owned())
}
