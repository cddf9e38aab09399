//! Serves an image to an authorized client: its data, and for a downstream edge also its manifest and chunks.

use std::{
    ops::Range,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use glimpse_cache::CHUNK_SIZE;
use glimpse_http::{delivery::Delivery, range::Wanted, slots::Slot};
use glimpse_protocol::{batch, tickets::HEADER as TICKET};
use http::{HeaderName, HeaderValue, Method, header, request::Parts};
use http_body::{Frame, SizeHint};

use crate::{
    Edge, Failure,
    authorization::Right,
    caller::Caller,
    data::{Proof, Reader, Run, Witness},
    offline,
    upstream::Priority,
};

/// Response header that says what the data was verified against.
pub(crate) const VERIFIED: HeaderName = HeaderName::from_static("glimpse-verified");

/// The `Cache-Status` header (RFC 9211).
pub(crate) const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

const OCTETS: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// Range sizes that determine priority. A range up to this size is treated as a disk read by a booting machine. A range
/// up to the next size is treated as interactive.
const BOOT_READ: u64 = 4 << 20;
const INTERACTIVE_READ: u64 = 64 << 20;

/// Handles `GET` and `HEAD /v2/images/{id}/file`.
pub(crate) async fn file(
    edge: &Arc<Edge>,
    caller: &Arc<Caller>,
    right: Right,
    head: &Parts,
) -> Result<Response, Failure> {
    let headers = &head.headers;
    let mut reader = Reader::new(
        Arc::clone(edge),
        Arc::clone(caller),
        right.image,
        Priority::Bulk,
    );
    reader.image.note_use();
    match head.method {
        Method::HEAD => reader.image.check()?,
        _ => reader.ready().await?,
    }
    let image = Arc::clone(&reader.image);
    let (proof, etag) = image.proof().unzip();
    let delivery = Delivery {
        length: image.size(),
        etag,
        checksum: image.facts.checksum.as_deref(),
    };
    let mut response = match delivery.wanted(head) {
        Err(error) => return Ok(error.render(headers.get(header::ACCEPT))),
        Ok(None) => delivery.not_modified(),
        Ok(Some(wanted)) if head.method == Method::HEAD => delivery.answer(&wanted, Body::empty()),
        Ok(Some(wanted)) => {
            let part = wanted.bytes(delivery.length);
            reader.priority = match part.end - part.start {
                _ if wanted == Wanted::Whole => Priority::Bulk,
                length if length <= BOOT_READ => Priority::Boot,
                length if length <= INTERACTIVE_READ => Priority::Interactive,
                _ => Priority::Bulk,
            }
            .lowered(headers);
            // A downstream edge that is only checking authorization is not a boot.
            if reader.priority == Priority::Boot && !headers.contains_key(TICKET) {
                reader.note_boot(part.clone());
            }
            let (body, status) = match at_hand(&reader, &part) {
                Some(bytes) => (bytes.into(), "edge; hit"),
                None => Box::pin(streamed(reader, part)).await?,
            };
            let mut response = delivery.answer(&wanted, body);
            response
                .headers_mut()
                .insert(CACHE_STATUS, HeaderValue::from_static(status));
            response
        }
    };
    let out = response.headers_mut();
    out.insert(VERIFIED, Proof::field(proof));
    offline::mark(edge, out, right.age, right.away);
    if headers.contains_key(TICKET) {
        out.insert(header::AGE, right.age.as_secs().into());
        let ticket = right
            .ticket
            .and_then(|ticket| HeaderValue::from_str(&ticket).ok());
        out.extend(ticket.map(|ticket| (TICKET, ticket)));
    }
    Ok(response)
}

/// Returns the bytes of the chunk at `index` that fall within the image byte range `part`.
fn within(chunk: &Bytes, index: u32, part: &Range<u64>) -> Bytes {
    let start = u64::from(index) * u64::from(CHUNK_SIZE);
    let place = |at: u64| at.saturating_sub(start).min(chunk.len() as u64) as usize;
    chunk.slice(place(part.start)..place(part.end))
}

/// Returns true for a full download of an unverified image, which must not complete before the image is verified.
fn waits_for_proof(reader: &Reader, part: &Range<u64>) -> bool {
    *part == (0..reader.image.size()) && reader.image.proof().is_none()
}

/// Returns the requested bytes if they are within one chunk that is available without waiting. Most reads of a boot
/// take this path.
fn at_hand(reader: &Reader, part: &Range<u64>) -> Option<Bytes> {
    let indexes = Reader::indexes(part);
    if indexes.len() != 1 || waits_for_proof(reader, part) {
        return None;
    }
    let bytes = within(&reader.at_hand(indexes.start)?, indexes.start, part);
    reader.count_served(bytes.len(), true);
    Some(bytes)
}

impl Reader {
    /// Adds bytes sent to a client to the metrics.
    pub(crate) fn count_served(&self, bytes: usize, was_held: bool) {
        let metrics = &self.edge.metrics;
        metrics.edge_served.inc_by(bytes as u64);
        metrics
            .edge_hit
            .inc_by(if was_held { bytes as u64 } else { 0 });
    }

    /// Takes a download slot without waiting. Each client may use only a share of the slots.
    pub(crate) fn slot(&self) -> Result<Slot, Failure> {
        let slot = self
            .edge
            .downloads
            .take(Some(&hex::encode(&self.caller.key[..8])));
        slot.map_err(|_| {
            self.edge.metrics.refuse_download("slots");
            Failure::Busy
        })
    }
}

/// Builds a streaming body for the byte range `part`, and returns it with its `Cache-Status` value once the first bytes
/// are available.
async fn streamed(reader: Reader, part: Range<u64>) -> Result<(Body, &'static str), Failure> {
    let (slot, indexes) = (reader.slot()?, Reader::indexes(&part));
    let status = match reader.held(indexes.clone()) {
        all if all == indexes.len() => "edge; hit",
        _ if reader.edge.upstream.is_cut() && reader.edge.site.is_none() => {
            return Err(Failure::CutOff);
        }
        0 => "edge; fwd=miss",
        _ => "edge; fwd=partial",
    };
    let proof = waits_for_proof(&reader, &part)
        .then(|| Witness::of(&reader))
        .transpose()?;
    let (left, last) = (part.end - part.start, indexes.end - 1);
    let run = Run::new(reader.clone(), indexes);
    let state = (run, reader, part, proof, Duration::ZERO);
    let pieces = stream::try_unfold(
        state,
        move |(mut run, reader, part, mut proof, patience)| async move {
            let Some(chunk) = run.next_within(patience).await? else {
                return Ok(None);
            };
            if let Some(proof) = &proof {
                proof.take(&chunk.bytes).await?;
            }
            if let Some(proof) = proof.take_if(|_| chunk.index == last) {
                proof.conclude(&reader).await?;
            }
            let piece = within(&chunk.bytes, chunk.index, &part);
            reader.count_served(piece.len(), chunk.was_held);
            let patience = reader.edge.config.edge.link.patience;
            Ok(Some((piece, (run, reader, part, proof, patience))))
        },
    );
    let pieces = begun(pieces.boxed()).await?;
    Ok((
        Body::new(Transfer {
            pieces,
            left,
            _slot: slot,
        }),
        status,
    ))
}

type Pieces = BoxStream<'static, Result<Bytes, Failure>>;

/// Waits for the first item of a stream, then returns the whole stream. A failure before the first item can still be
/// reported with an error status.
async fn begun(mut pieces: Pieces) -> Result<Pieces, Failure> {
    let first = pieces.try_next().await?;
    let rest = pieces.inspect_err(|cause| tracing::warn!(%cause, "a download is broken off"));
    Ok(stream::iter(first.map(Ok)).chain(rest).boxed())
}

/// A response body of known length that holds a download slot.
struct Transfer {
    pieces: Pieces,
    left: u64,
    _slot: Slot,
}

impl http_body::Body for Transfer {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        let piece = ready!(self.pieces.poll_next_unpin(context)).transpose()?;
        self.left -= piece.as_ref().map_or(0, Bytes::len) as u64;
        Poll::Ready(piece.map(|piece| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}

/// Handles `GET .../glimpse/v1/manifest`.
pub(crate) fn manifest(right: &Right) -> Result<Response, Failure> {
    let known = right.image.proof().zip(right.image.manifest());
    let ((_, etag), body) = known.ok_or(Failure::Unfit("it has no manifest yet"))?;
    Ok(([(header::CONTENT_TYPE, OCTETS), (header::ETAG, etag)], body).into_response())
}

/// Handles `GET .../glimpse/v1/chunks`.
pub(crate) async fn chunks(
    edge: &Arc<Edge>,
    caller: &Arc<Caller>,
    right: Right,
    head: &Parts,
) -> Result<Response, Failure> {
    let indexes = batch::indexes(head.uri.query(), right.image.count());
    let indexes = indexes.filter(|_| right.image.proof().is_some());
    let indexes = indexes.ok_or(Failure::Unfit("it has no such chunks"))?;
    let priority = if indexes.len() == 1 {
        Priority::Boot
    } else {
        Priority::Bulk
    };
    let reader = Reader::new(
        Arc::clone(edge),
        Arc::clone(caller),
        right.image,
        priority.lowered(&head.headers),
    );
    reader.image.note_use();
    let state = (reader.slot()?, Run::new(reader.clone(), indexes), reader);
    let frames = stream::try_unfold(state, |(slot, mut run, reader)| async move {
        let Some(chunk) = run.next_within(Duration::ZERO).await? else {
            return Ok(None);
        };
        reader.count_served(chunk.bytes.len(), chunk.was_held);
        let frame = reader
            .edge
            .encoder
            .frame(chunk.index, chunk.bytes)
            .await
            .or(Err(Failure::Busy))?;
        Ok::<_, Failure>(Some((stream::iter(frame.map(Ok)), (slot, run, reader))))
    });
    let frames = begun(frames.try_flatten().boxed()).await?;
    Ok(([(header::CONTENT_TYPE, OCTETS)], Body::from_stream(frames)).into_response())
}
