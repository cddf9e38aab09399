//! Fetches one chunk from the upstream, using the best method that the upstream supports. Every response is validated
//! before it is used.

use bytes::Bytes;
use glimpse_cache::chunk_offset;
use glimpse_client::header_text;
use glimpse_http::range::content_range;
use glimpse_protocol::{batch, sharing::Referral};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use tokio::time::Instant;

use super::{FetchMethod, Reader, batches, sweep};
use crate::{error::EdgeError, upstream::LinkPermit};

/// The upstream's answer to a request for a chunk.
pub(super) enum Fetched {
    /// The chunk. Its length is checked, but its content is not verified yet.
    Chunk(Bytes),
    /// The hosts that can send it. Only a reader that takes referrals gets them.
    Referrals(Vec<Referral>),
}

/// Fetches the chunk at `index` for a reader that takes no referrals. Its content is not verified yet.
pub(super) async fn fetch_upstream_chunk(
    reader: &Reader,
    index: u32,
    mut permit: Option<LinkPermit>,
) -> Result<Bytes, EdgeError> {
    match fetch_chunk_or_referrals(reader, index, &mut permit).await? {
        Fetched::Chunk(chunk) => Ok(chunk),
        Fetched::Referrals(_) => Err(batches::MISSING_CHUNK),
    }
}

/// Asks the upstream for the chunk at `index`. It acquires a `permit` if there is none.
pub(super) async fn fetch_chunk_or_referrals(
    reader: &Reader,
    index: u32,
    permit: &mut Option<LinkPermit>,
) -> Result<Fetched, EdgeError> {
    let (image, upstream) = (&reader.image, &reader.plane.upstream);
    if upstream.is_offline() {
        return Err(EdgeError::Offline);
    }
    if image.fetch_method() != FetchMethod::Whole {
        if permit.is_none() {
            *permit = Some(reader.acquire_upstream_permit(reader.priority).await);
        }
        let began = Instant::now();
        if image.fetch_method() == FetchMethod::Chunks {
            match fetch_chunk_by_index(reader, index, permit).await {
                // The upstream has disabled its chunk API or deleted the image. Fall back to a range request, which
                // fails only in the second case.
                Err(EdgeError::UpstreamStatus(StatusCode::NOT_FOUND)) => {}
                Ok(Fetched::Chunk(chunk)) => {
                    upstream.link.adapt_concurrency_to_latency(began.elapsed());
                    return Ok(Fetched::Chunk(chunk));
                }
                result => return result,
            }
        }
        if let Some(bytes) = fetch_chunk_by_range(reader, index, permit).await? {
            upstream.link.adapt_concurrency_to_latency(began.elapsed());
            return Ok(Fetched::Chunk(bytes));
        }
        image.set_fetch_method(FetchMethod::Whole);
    }
    *permit = None;
    let chunk = sweep::await_chunk_from_full_download(reader, index).await;
    chunk.map(Fetched::Chunk)
}

async fn fetch_chunk_by_index(
    reader: &Reader,
    index: u32,
    permit: &mut Option<LinkPermit>,
) -> Result<Fetched, EdgeError> {
    let mut frame = batches::fetch_chunk_frame(reader, index, permit).await?;
    let referrals = batch::decode_referrals(&frame.bytes);
    if referrals.is_some() || batch::is_delta(&frame.bytes) {
        match referrals {
            Some(referrals) if reader.takes_referrals => return Ok(Fetched::Referrals(referrals)),
            // The chunk was in a batch with others that take referrals.
            Some(_) => {}
            None => {
                if let Some(chunk) = reader.rebuild_chunk_from_delta(index, frame).await {
                    return Ok(Fetched::Chunk(chunk));
                }
            }
        }
        let mut reader = reader.clone();
        reader.takes_referrals = false;
        frame = batches::fetch_chunk_frame_unbatched(&reader, index, permit, None).await?;
    }

    decode_chunk(reader, index, frame.bytes)
        .await
        .map(Fetched::Chunk)
}

/// Decodes a frame that holds the whole chunk at `index`. Its content is not verified yet.
pub(super) async fn decode_chunk(
    reader: &Reader,
    index: u32,
    frame: Bytes,
) -> Result<Bytes, EdgeError> {
    let len = reader.image.chunk_len(index);
    let is_compressed = batch::is_compressed(&frame);
    let decode = move || batch::decode(&frame, index, len);
    let decoded = if is_compressed {
        let decoded = glimpse_base::concurrency::spawn_blocking(decode).await;
        decoded.or(Err(EdgeError::Busy))?
    } else {
        decode()
    };
    decoded.or(Err(batches::MISSING_CHUNK))
}

/// Fetches a chunk with a range request. Returns `None` if the upstream does not support ranges.
async fn fetch_chunk_by_range(
    reader: &Reader,
    index: u32,
    permit: &mut Option<LinkPermit>,
) -> Result<Option<Bytes>, EdgeError> {
    let image = &reader.image;
    let start = chunk_offset(index);
    let len = image.chunk_len(index);
    let part = start..start + u64::from(len);

    let path = format!("/v2/images/{}/file", image.id);
    let make = || {
        let mut request = reader.build_get_request(&path);
        let range = HeaderValue::try_from(format!("bytes={start}-{}", part.end - 1));
        request
            .headers_mut()
            .extend(range.map(|range| (header::RANGE, range)));
        request
    };
    let (head, mut body) = reader
        .send_upstream(make, || *permit = None)
        .await?
        .into_parts();

    let length =
        header_text(&head.headers, "content-length").and_then(|text| text.parse::<u64>().ok());
    match head.status {
        StatusCode::PARTIAL_CONTENT => {}
        // A proxy's maintenance page does not show that the upstream ignores ranges.
        StatusCode::OK
            if length.is_some_and(|length| length != image.size() && length != u64::from(len)) =>
        {
            return Err(EdgeError::InvalidResponse("it is not the image's data"));
        }
        StatusCode::OK | StatusCode::BAD_REQUEST => return Ok(None),
        other => return Err(EdgeError::UpstreamStatus(other)),
    }
    if head.headers.get(header::CONTENT_RANGE) != Some(&content_range(&part, image.size())) {
        return Err(EdgeError::InvalidResponse(
            "it does not contain the requested range",
        ));
    }
    check_checksum_and_encoding_headers(reader, &head.headers)?;

    // Other edges are sent frames, so the data gets a frame's header.
    let header = batch::plain_frame_header(index, len);
    let frame_len = batch::HEADER_BYTES + len as usize;
    let sink = reader.sink.as_ref();
    let frame = batches::read_rest_of_frame(&mut body, &header, frame_len, sink, |_| {}).await?;
    body.expect_end().await?;
    Ok(Some(frame.slice(batch::HEADER_BYTES..)))
}

/// Fails if the upstream's response is compressed or otherwise encoded, or if its `Content-MD5` is not the image's
/// checksum, which happens when the image's id has been reused for another image.
pub(super) fn check_checksum_and_encoding_headers(
    reader: &Reader,
    headers: &HeaderMap,
) -> Result<(), EdgeError> {
    let (plane, image) = (&reader.plane, &reader.image);
    if let Some(md5) = headers.get("content-md5").filter(|md5| md5.len() == 32)
        && let Some(checksum) = &image.attributes.checksum
        && !md5.as_bytes().eq_ignore_ascii_case(checksum.as_bytes())
    {
        plane.authorizations.invalidate_image(image.id);
        return Err(EdgeError::InvalidResponse(
            "its checksum differs from the one in the image record",
        ));
    }
    match headers.get(header::CONTENT_ENCODING) {
        Some(coding) if coding != "identity" => Err(EdgeError::InvalidResponse(
            "it has an unexpected Content-Encoding",
        )),
        Some(_) | None => Ok(()),
    }
}
