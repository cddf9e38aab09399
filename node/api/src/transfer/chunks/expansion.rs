//! Turns a delta upload (see `glimpse_protocol::delta`) back into the full image data. Where the delta refers to a
//! chunk of another image, that chunk is read as if the caller were downloading that image.

use std::{ops::Range, sync::Arc};

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use glimpse_auth::Context;
use glimpse_base::{ImageId, concurrency::spawn_blocking};
use glimpse_cache::{CHUNK_SIZE, Cache, ChunkHasher, ChunkName, ChunkRef, chunk_index};
use glimpse_data::{
    download::{ImageReader, open::wait_for_download_slot},
    stores::{projects::ensure_location_trusts, read_limiter::Reader},
    upload::drain,
};
use glimpse_protocol::{
    batch::{self, DeltaError},
    delta::{ChunkAddress, DeltaEntry},
};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use tokio::sync::{Mutex, oneshot};

use super::find_downloadable_image;
use crate::{ApiError, ApiResult, state::ApiState};

struct Expansion {
    app: Arc<ApiState>,
    context: Arc<Context>,
    headers: HeaderMap,
    entries: Body,
    /// Bytes of the delta that were received from the request body but not yet consumed.
    unread: Bytes,
    /// The byte range of the image that the delta's remaining entries must still cover.
    remaining: Range<u64>,
    inline: Option<InlineEntry>,
    /// The image that the delta last referred to for a chunk, kept to save a lookup on the next reference.
    last_source: Option<ImageReader>,
}

/// A delta entry whose data is still arriving from the client. The data is passed on to the upload as it arrives, so
/// that the upload does not mistake a slow connection for a dead one.
struct InlineEntry {
    /// The expected chunk digest and the running hash. `None` for raw bytes, which have no digest.
    verifier: Option<(ChunkName, ChunkHasher)>,
    left: u64,
}

/// Expands the delta in `entries` into the byte range `remaining`, which extends to the end of the image. Returns the
/// expanded data as a body, and a channel that receives the error if expansion fails.
pub(crate) fn expand_delta(
    app: &Arc<ApiState>,
    context: &Arc<Context>,
    headers: HeaderMap,
    entries: Body,
    remaining: Range<u64>,
) -> (Body, oneshot::Receiver<ApiError>) {
    let expansion = Expansion {
        app: Arc::clone(app),
        context: Arc::clone(context),
        headers,
        entries,
        unread: Bytes::new(),
        remaining,
        inline: None,
        last_source: None,
    };
    let (sender, receiver) = oneshot::channel();
    let pieces = stream::try_unfold((expansion, sender), |(mut this, sender)| async move {
        match this.next_expanded_bytes().await {
            Ok(piece) => Ok(piece.map(|piece| (piece, (this, sender)))),
            Err(error) => {
                let cause = std::io::Error::other(error.message.clone());
                drop(sender.send(error));
                // Drain the body, or a client that is still sending might never see the error that says which
                // source image to avoid.
                drain(&this.app, this.entries);
                Err(cause)
            }
        }
    });
    (Body::from_stream(pieces), receiver)
}

impl Expansion {
    async fn next_expanded_bytes(&mut self) -> ApiResult<Option<Bytes>> {
        if let Some(entry) = self.inline.take() {
            return self.read_and_verify_inline_data(entry).await.map(Some);
        }
        if self.remaining.is_empty() {
            return match self.read_delta_bytes(1).await? {
                None => Ok(None),
                Some(_) => Err(malformed_delta_error("has data after the last chunk")),
            };
        }

        let entry = self.read_delta_entry().await?;
        let chunk = u64::from(CHUNK_SIZE);
        let max_len = self.remaining.end - self.remaining.start;
        let left = match entry {
            DeltaEntry::Raw(length) if (1..=max_len).contains(&length) => length,
            DeltaEntry::Raw(_) => {
                return Err(malformed_delta_error(
                    "has a raw entry with an invalid length",
                ));
            }
            DeltaEntry::Zeros
            | DeltaEntry::Inline(_)
            | DeltaEntry::Reference(..)
            | DeltaEntry::Frame(..) => {
                if !self.remaining.start.is_multiple_of(chunk) {
                    return Err(malformed_delta_error(
                        "has a chunk that does not start at a chunk boundary",
                    ));
                }
                max_len.min(chunk)
            }
        };
        let index = chunk_index(self.remaining.start);
        self.remaining.start += left;

        let piece = match entry {
            DeltaEntry::Zeros => Cache::zeros(left as usize),
            DeltaEntry::Reference(name, holder) => {
                self.read_referenced_chunk(holder, Some((name, left as u32)))
                    .await?
            }
            DeltaEntry::Frame(name, base) => {
                let frame = self.read_encoded_chunk_frame(index, left as u32).await?;
                let chunk = self
                    .decode_and_verify_frame(frame, name, base, index, left as u32)
                    .await;
                chunk.inspect_err(|_| {
                    self.app.transfer_metrics.delta_fallbacks.inc();
                })?
            }
            DeltaEntry::Inline(name) => {
                let verifier = Some((name, ChunkHasher::default()));
                self.read_and_verify_inline_data(InlineEntry { verifier, left })
                    .await?
            }
            DeltaEntry::Raw(_) => {
                let verifier = None;
                self.read_and_verify_inline_data(InlineEntry { verifier, left })
                    .await?
            }
        };
        Ok(Some(piece))
    }

    async fn read_delta_entry(&mut self) -> ApiResult<DeltaEntry> {
        let unknown = || malformed_delta_error("has an entry of an unknown type");
        let first = *self
            .read_some_or_fail(1)
            .await?
            .first()
            .ok_or_else(unknown)?;
        let length = DeltaEntry::remaining_len(first).ok_or_else(unknown)?;
        let rest = self.read_until_buffer_length(Vec::new(), length).await?;
        DeltaEntry::decode(first, &rest).ok_or_else(unknown)
    }

    /// Reads the frame of the chunk at `index`, which has `len` bytes.
    async fn read_encoded_chunk_frame(&mut self, index: u32, len: u32) -> ApiResult<Bytes> {
        let header = self
            .read_until_buffer_length(Vec::new(), batch::HEADER_BYTES)
            .await?;
        let frame_len = batch::frame_len(&header, index, len)
            .map_err(|_| malformed_delta_error("has an invalid frame"))?;
        Ok(self
            .read_until_buffer_length(header, frame_len)
            .await?
            .into())
    }

    /// Decodes and verifies a frame. A block delta in it is completed from the chunks of the image `base`.
    async fn decode_and_verify_frame(
        &mut self,
        frame: Bytes,
        name: ChunkName,
        base: ImageId,
        index: u32,
        len: u32,
    ) -> ApiResult<Bytes> {
        let invalid = || malformed_delta_error("has an invalid frame");
        if !batch::is_delta(&frame) {
            let decode = move || {
                batch::decode(&frame, index, len)
                    .ok()
                    .filter(|chunk| ChunkName::of([chunk]) == name)
            };
            return spawn_blocking(decode)
                .await
                .ok()
                .flatten()
                .ok_or_else(invalid);
        }

        let rebuilt = {
            // The closure's futures cannot borrow `self` mutably, although only one runs at a time.
            let this = &Mutex::new(&mut *self);
            let read_base = move |index: u32| async move {
                let address = ChunkAddress { image: base, index };
                let mut expansion = this.lock().await;
                expansion.read_referenced_chunk(address, None).await
            };
            batch::rebuild(frame, index, len, name, read_base).await
        };

        let (chunk, reused) = rebuilt.map_err(|error| match error {
            DeltaError::Malformed => invalid(),
            DeltaError::Base(cause) => cause,
            DeltaError::Mismatch => ApiError::conflict(format!(
                "chunk {index} cannot be rebuilt from the blocks of image {base}"
            )),
        })?;
        self.app.transfer_metrics.delta_reused.inc_by(reused);
        Ok(chunk)
    }

    async fn read_and_verify_inline_data(&mut self, mut entry: InlineEntry) -> ApiResult<Bytes> {
        let max_len = usize::try_from(entry.left).unwrap_or(usize::MAX);
        let piece = self.read_some_or_fail(max_len).await?;
        entry.left -= piece.len() as u64;
        if let Some((_, hasher)) = &mut entry.verifier {
            hasher.update(&piece);
        }
        if entry.left > 0 {
            self.inline = Some(entry);
        } else if let Some((name, hasher)) = entry.verifier
            && hasher.finish() != name.0
        {
            return Err(malformed_delta_error(
                "has a chunk that does not match its digest",
            ));
        }
        Ok(piece)
    }

    /// Reads a chunk of another image. It must have the `expected` digest and length, if they are given.
    async fn read_referenced_chunk(
        &mut self,
        at: ChunkAddress,
        expected: Option<(ChunkName, u32)>,
    ) -> ApiResult<Bytes> {
        let ChunkAddress { image, index } = at;
        // Use the same error whether the image is missing, is forbidden to the caller, or has different content.
        let not_held = || ApiError::conflict(format!("image {image} has no such chunk {index}"));
        let slot = wait_for_download_slot(&self.app, &self.context).await?;
        if slot.has_waited()
            || !matches!(&self.last_source, Some(reader) if reader.locations.image == image)
        {
            self.last_source =
                open_delta_source_image(&self.app, &self.context, &self.headers, image).await?;
        }
        let reader = self.last_source.clone().ok_or_else(not_held)?;
        let manifest = &reader.digests.manifest;
        let (length, found) = (manifest.chunk_len(index), manifest.chunk(index));
        if length == 0
            || expected.is_some_and(|(name, len)| len != length || found != ChunkRef::Data(name))
        {
            return Err(not_held());
        }
        let chunk = reader.chunk(index, slot).await;
        chunk.map_err(|error| unreadable_source_image_error(image, error))
    }

    /// Appends bytes of the delta to `bytes` until it has `len`.
    async fn read_until_buffer_length(
        &mut self,
        mut bytes: Vec<u8>,
        len: usize,
    ) -> ApiResult<Vec<u8>> {
        while bytes.len() < len {
            let piece = self.read_some_or_fail(len - bytes.len()).await?;
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes)
    }

    /// Reads between 1 and `max_len` bytes of the delta. Fails at the end of the body.
    async fn read_some_or_fail(&mut self, max_len: usize) -> ApiResult<Bytes> {
        let piece = self.read_delta_bytes(max_len).await?;
        piece.ok_or_else(|| malformed_delta_error("ends before the last chunk is complete"))
    }

    /// Reads up to `max_len` bytes of the delta, or returns `None` at the end of the body.
    async fn read_delta_bytes(&mut self, max_len: usize) -> ApiResult<Option<Bytes>> {
        while self.unread.is_empty() {
            let Some(frame) = self.entries.frame().await else {
                return Ok(None);
            };
            let frame = frame.map_err(|_| malformed_delta_error("was interrupted"))?;
            self.unread = frame.into_data().unwrap_or_default();
        }
        Ok(Some(self.unread.split_to(max_len.min(self.unread.len()))))
    }
}

/// Returns a reader for an image that a delta refers to, or `None` if the caller may not use it.
async fn open_delta_source_image(
    app: &Arc<ApiState>,
    context: &Arc<Context>,
    headers: &HeaderMap,
    id: ImageId,
) -> ApiResult<Option<ImageReader>> {
    let image = match find_downloadable_image(app, context, &id.to_string()).await {
        Ok(Some(image)) => image,
        Err(error) if error.status.is_server_error() => return Err(error),
        Ok(None) | Err(_) => return Ok(None),
    };
    // Do not copy chunks from an image with a location in a read-only store, such as a web server. That server's
    // operator could learn what others upload, and could stall their uploads.
    if !app.stores.are_all_writable(&image.locations) {
        return Ok(None);
    }
    if app.stores.has_multi_tenant() {
        ensure_location_trusts(app, context, headers, id).await;
    }
    let client = Reader::for_project(context.project_id.as_deref());
    let reader = ImageReader::open(app, &image, client).await;
    reader
        .map(Some)
        .map_err(|error| unreadable_source_image_error(id, error))
}

/// Builds a 503 that names the unreadable source image, so that the client can retry without it.
fn unreadable_source_image_error(image: ImageId, cause: impl std::fmt::Display) -> ApiError {
    ApiError::unavailable(format!("image {image} cannot be read now: {cause}"))
}

fn malformed_delta_error(what: &str) -> ApiError {
    ApiError::bad_request(format!("the delta {what}"))
}
