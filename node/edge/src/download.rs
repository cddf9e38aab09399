//! Serves an image to an authorized client: its data, and for a downstream edge also its manifest and chunks.

use std::{
    ops::Range,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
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
use glimpse_cache::{overlapping_chunks, range_in_chunk};
use glimpse_http::{
    delivery::{Delivery, MAX_VERIFICATION_WAIT, ranges_are_delayed},
    range::RequestedRange,
    slots::Slot,
};
use glimpse_protocol::{
    access::{self, Access},
    batch, delta_base, image_use,
    tickets::{HEADER as TICKET, HIDES_PROPERTIES, PROJECT, SUBSCRIBER, boolean_header_value},
};
use http::{HeaderValue, Method, StatusCode, header, request::Parts};
use http_body::{Frame, SizeHint};
use tokio::time::timeout;

use crate::{
    authorization::{Authorization, Authorizer},
    caller::Caller,
    data::{ChunkStream, DownloadVerifier, EdgePlane, FetchMethod, Reader, VerifiedBy},
    error::EdgeError,
    headers::{CACHE_STATUS, VERIFIED},
    offline,
    upstream::Priority,
};

const OCTETS: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// A range up to this size is treated as a disk read by a booting machine.
const MAX_BOOT_READ_BYTES: u64 = 4 << 20;
/// A range above `MAX_BOOT_READ_BYTES` and up to this size is fetched at interactive rather than bulk priority.
const MAX_INTERACTIVE_READ_BYTES: u64 = 64 << 20;

/// Handles `GET` and `HEAD /v2/images/{id}/file`.
pub(crate) async fn serve_image_data(
    plane: &Arc<EdgePlane>,
    authorizer: &Arc<Authorizer>,
    caller: &Arc<Caller>,
    granted: Authorization,
    head: &Parts,
) -> Result<Response, EdgeError> {
    let headers = &head.headers;
    let mut reader = Reader::new(plane, caller, granted.image, Priority::Bulk);
    reader.image.touch();
    if image_use::counts_as_image_use(&head.method, &head.headers) {
        reader.record_image_use();
    }
    reader.image.check_not_corrupt()?;

    let image = Arc::clone(&reader.image);
    let (mut verified_by, etag) = image.verification_and_etag().unzip();
    let mut delivery = Delivery {
        length: image.size(),
        etag,
        checksum: image.attributes.checksum.as_deref(),
        has_hash: image.attributes.strongest_checksum().is_some(),
    };

    let mut response = match delivery.requested_range(head) {
        Err(error) => return Ok(error.render(headers.get(header::ACCEPT))),
        Ok(None) => delivery.not_modified(),
        Ok(Some(range)) if head.method == Method::HEAD => {
            delivery.build_response(head, &range, Body::empty())
        }
        Ok(Some(range)) => {
            let part = range.bytes(delivery.length);
            let was_unverified = verified_by.is_none();
            if was_unverified {
                let is_whole = part == (0..delivery.length);
                if !is_whole && reader.delays_ranges() && headers.contains_key(TICKET) {
                    return Ok(ranges_are_delayed().render(headers.get(header::ACCEPT)));
                }
                Box::pin(wait_if_unverified(&reader, authorizer, is_whole)).await?;
                (verified_by, delivery.etag) = image.verification_and_etag().unzip();
            }
            reader.priority = match part.end - part.start {
                _ if range == RequestedRange::Whole => Priority::Bulk,
                length if length <= MAX_BOOT_READ_BYTES => Priority::Boot,
                length if length <= MAX_INTERACTIVE_READ_BYTES => Priority::Interactive,
                _ => Priority::Bulk,
            }
            .lower_if_requested(headers);
            // A request with `Glimpse-Ticket` is a downstream edge checking authorization, so do not record it as a
            // boot.
            if reader.priority == Priority::Boot && !headers.contains_key(TICKET) {
                reader.record_boot_read(part.clone());
            }
            let (body, status) = match read_range_if_cached(&reader, &part) {
                Some(bytes) => (bytes.into(), "edge; hit"),
                None => Box::pin(build_range_stream_body(reader, authorizer, part)).await?,
            };
            let mut response = delivery.build_response(head, &range, body);
            if granted.is_admin {
                // Data that was fetched while the request waited was no hit.
                let has_waited = was_unverified && verified_by.is_some();
                let status =
                    HeaderValue::from_static(if has_waited { "edge; fwd=miss" } else { status });
                response.headers_mut().insert(CACHE_STATUS, status);
            }
            response
        }
    };

    let out = response.headers_mut();
    out.insert(VERIFIED, VerifiedBy::header_value(verified_by));
    offline::add_offline_headers(plane, out, granted.age, granted.offline_seconds);

    if headers.contains_key(TICKET) {
        out.insert(header::AGE, granted.age.as_secs().into());
        let rights = Access {
            is_image_host: false,
            is_admin: granted.is_admin,
        };
        out.insert(access::HEADER, rights.to_header_value());
        if let Some(hides) = granted.hides_properties {
            out.insert(HIDES_PROPERTIES, boolean_header_value(hides));
        }
        if let Some(Ok(ticket)) = granted.ticket.as_deref().map(HeaderValue::from_str) {
            out.insert(TICKET, ticket);
        }
        if let Some(project) = &granted.project
            && let Ok(project) = HeaderValue::from_bytes(project.as_bytes())
        {
            // A caller gets only the key of its own project. Anonymous callers have an empty project, and get none.
            let key = plane
                .authorizations
                .subscriber_keys
                .for_project(project.as_bytes());
            if let Some(key) = key
                && !project.is_empty()
            {
                out.insert(SUBSCRIBER, key);
            }
            out.insert(PROJECT, project);
        }
    }
    Ok(response)
}

/// Waits until the whole image or a range of it may be served, although the image was not verified when the request came.
async fn wait_if_unverified(
    reader: &Reader,
    authorizer: &Arc<Authorizer>,
    is_whole: bool,
) -> Result<(), EdgeError> {
    if is_whole {
        reader.wait_until_servable().await?;

        // The image is too large to be fetched with one download, so each chunk would wait for the upstream.
        let image = &reader.image;
        if image.upstream_delays_ranges.load(Ordering::Relaxed)
            && image.fetch_method() == FetchMethod::Ranges
            && !image.is_verified()
        {
            return Err(EdgeError::Uncacheable("the upstream is still verifying it"));
        }
    } else if reader.delays_ranges() {
        let verified = timeout(
            MAX_VERIFICATION_WAIT,
            reader.wait_for_verification(authorizer),
        );
        verified.await.unwrap_or(Err(EdgeError::Unverified))?;
    }
    Ok(())
}

/// Returns the bytes of the chunk at `index` that fall within the image byte range `part`.
fn slice_chunk(chunk: &Bytes, index: u32, part: &Range<u64>) -> Bytes {
    chunk.slice(range_in_chunk(part, index, chunk.len()))
}

/// Returns true for a full download of an unverified image, which must not complete before the image is verified.
fn is_unverified_full_download(reader: &Reader, part: &Range<u64>) -> bool {
    *part == (0..reader.image.size()) && !reader.image.is_verified()
}

/// Returns the requested bytes if they are within one chunk that is available without waiting. Most reads of a boot
/// take this path.
fn read_range_if_cached(reader: &Reader, part: &Range<u64>) -> Option<Bytes> {
    let indexes = overlapping_chunks(part);
    if indexes.len() != 1 || is_unverified_full_download(reader, part) {
        return None;
    }
    let bytes = slice_chunk(&reader.chunk_if_ready(indexes.start)?, indexes.start, part);
    reader.record_served_bytes(bytes.len(), true);
    Some(bytes)
}

impl Reader {
    /// Adds bytes sent to a client to the metrics.
    pub(crate) fn record_served_bytes(&self, bytes: usize, was_cached: bool) {
        let metrics = &self.plane.metrics;
        metrics.edge_served.inc_by(bytes as u64);
        if was_cached {
            metrics.edge_hit.inc_by(bytes as u64);
        }
    }

    /// Waits for a download slot, and authorizes the client again if it had to wait. Each project may use only a share
    /// of the slots.
    pub(crate) async fn acquire_download_slot(
        &self,
        authorizer: &Arc<Authorizer>,
    ) -> Result<Slot, EdgeError> {
        let project = self.caller.project_for_limits();
        let Ok(slot) = self.plane.downloads.wait(Some(&project)).await else {
            self.plane.transfer_metrics.refuse_download("slots");
            return Err(EdgeError::Busy);
        };
        if slot.has_waited() {
            let current = Box::pin(authorizer.authorize(&self.caller, self.image.id)).await?;
            if !Arc::ptr_eq(&current.image, &self.image) {
                return Err(EdgeError::Uncacheable(
                    "it changed while the request waited",
                ));
            }
        }
        Ok(slot)
    }
}

/// Builds a streaming body for the byte range `part`, and returns it with its `Cache-Status` value once the first bytes
/// are available.
async fn build_range_stream_body(
    reader: Reader,
    authorizer: &Arc<Authorizer>,
    part: Range<u64>,
) -> Result<(Body, &'static str), EdgeError> {
    let slot = reader.acquire_download_slot(authorizer).await?;
    let indexes = overlapping_chunks(&part);
    let cached = reader.count_cached_chunks(indexes.clone());
    let status = match cached {
        all if all == indexes.len() => "edge; hit",
        _ if reader.plane.upstream.is_offline() && !reader.plane.peers.is_site() => {
            return Err(EdgeError::Offline);
        }
        0 => "edge; fwd=miss",
        _ => "edge; fwd=partial",
    };

    let verifier = is_unverified_full_download(&reader, &part)
        .then(|| DownloadVerifier::new(&reader))
        .transpose()?;
    let remaining = part.end - part.start;
    let last = indexes.end - 1;
    let may_outlive_token =
        cached < indexes.len() && indexes.len() > 1 && reader.priority != Priority::Boot;
    let chunks = ChunkStream::new(reader.clone(), indexes);
    let state = (chunks, reader.clone(), part, verifier, Duration::ZERO);

    let pieces = stream::try_unfold(
        state,
        move |(mut chunks, reader, part, mut verifier, retry_timeout)| async move {
            let Some(chunk) = chunks.next_with_retry_timeout(retry_timeout).await? else {
                return Ok(None);
            };
            if let Some(verifier) = &verifier {
                verifier.update(&chunk.bytes).await?;
            }
            if let Some(verifier) = verifier.take_if(|_| chunk.index == last) {
                verifier.finish(&reader).await?;
            }
            let piece = slice_chunk(&chunk.bytes, chunk.index, &part);
            reader.record_served_bytes(piece.len(), chunk.was_cached);
            let retry_timeout = reader.plane.config.edge.link.retry_timeout;
            Ok(Some((
                piece,
                (chunks, reader, part, verifier, retry_timeout),
            )))
        },
    );

    let continuation = async {
        if may_outlive_token {
            reader.request_continuation_token().await
        } else {
            Ok(())
        }
    };
    let (pieces, ()) = tokio::try_join!(await_first_item(pieces.boxed()), continuation)?;

    let body = DownloadBody {
        pieces,
        remaining,
        _slot: slot,
    };
    Ok((Body::new(body), status))
}

type DataStream = BoxStream<'static, Result<Bytes, EdgeError>>;

/// Waits for the first item of a stream, then returns the whole stream. A failure before the first item can still be
/// reported with an error status.
async fn await_first_item(mut pieces: DataStream) -> Result<DataStream, EdgeError> {
    let first = pieces.try_next().await?;
    let rest = pieces.inspect_err(|cause| tracing::warn!(%cause, "aborted a download"));
    Ok(stream::iter(first.map(Ok)).chain(rest).boxed())
}

/// A response body of known length that holds a download slot.
struct DownloadBody {
    pieces: DataStream,
    remaining: u64,
    _slot: Slot,
}

impl http_body::Body for DownloadBody {
    type Data = Bytes;
    type Error = EdgeError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, EdgeError>>> {
        let piece = ready!(self.pieces.poll_next_unpin(context)).transpose()?;
        self.remaining -= piece.as_ref().map_or(0, Bytes::len) as u64;
        Poll::Ready(piece.map(|piece| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}

/// Handles `GET .../glimpse/v1/manifest`.
pub(crate) fn serve_manifest(granted: &Authorization) -> Result<Response, EdgeError> {
    let known = granted
        .image
        .verification_and_etag()
        .zip(granted.image.manifest());
    let ((_, etag), body) = known.ok_or(EdgeError::Uncacheable("it has no manifest yet"))?;
    Ok(([(header::CONTENT_TYPE, OCTETS), (header::ETAG, etag)], body).into_response())
}

/// Handles `GET .../glimpse/v1/chunks`. The request decides the reader's priority.
pub(crate) async fn serve_chunks(
    mut reader: Reader,
    authorizer: &Arc<Authorizer>,
    head: &Parts,
) -> Result<Response, EdgeError> {
    // An edge sends no block deltas, so it declines a base image instead of making its upstream index it.
    if head.uri.query().is_some_and(delta_base::is_inquiry) {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let indexes = batch::indexes(head.uri.query(), reader.image.chunk_count());
    let indexes = if reader.image.verification_and_etag().is_some() {
        indexes
    } else {
        None
    };
    let indexes = indexes.ok_or(EdgeError::Uncacheable(
        "the requested chunk indexes are invalid",
    ))?;
    let priority = match indexes.len() {
        1 => Priority::Boot,
        // A downstream edge names the priority of its batch, which may be part of a boot set.
        _ if head.headers.contains_key("priority") => Priority::Interactive,
        _ => Priority::Bulk,
    };
    reader.priority = priority.lower_if_requested(&head.headers);
    reader.image.touch();
    if image_use::counts_as_image_use(&head.method, &head.headers) {
        reader.record_image_use();
    }
    let slot = reader.acquire_download_slot(authorizer).await?;
    let chunks = ChunkStream::new(reader.clone(), indexes);
    let state = (slot, chunks, reader);
    let compresses = batch::wants_compression(&head.headers);
    let frames = stream::try_unfold(state, move |(slot, mut chunks, reader)| async move {
        let Some(chunk) = chunks.next_with_retry_timeout(Duration::ZERO).await? else {
            return Ok(None);
        };
        reader.record_served_bytes(chunk.bytes.len(), chunk.was_cached);
        let frame = if compresses {
            let frame = reader.plane.encoder.frame(chunk.index, chunk.bytes).await;
            frame.or(Err(EdgeError::Busy))?
        } else {
            batch::plain_frame(chunk.index, chunk.bytes)
        };
        Ok::<_, EdgeError>(Some((stream::iter(frame.map(Ok)), (slot, chunks, reader))))
    });
    let frames = await_first_item(frames.try_flatten().boxed()).await?;
    Ok(([(header::CONTENT_TYPE, OCTETS)], Body::from_stream(frames)).into_response())
}
