//! Fetches one chunk from the upstream, using the best method that the upstream supports. Every response is validated
//! before it is used.

use axum::body::Body;
use bytes::Bytes;
use glimpse_cache::chunk_offset;
use glimpse_http::range::content_range;
use glimpse_protocol::{batch, tickets::CONTINUATION};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use tokio::time::{Instant, timeout};

use super::{FetchMethod, Reader, sweep};
use crate::{
    error::EdgeError,
    upstream::{LinkPermit, UpstreamBody},
};

/// Fetches the chunk at `index`. Its length is checked, but its content is not verified yet.
pub(super) async fn fetch(
    reader: &Reader,
    index: u32,
    mut permit: Option<LinkPermit>,
) -> Result<Bytes, EdgeError> {
    let (image, upstream) = (&reader.image, &reader.plane.upstream);
    if upstream.is_offline() {
        return Err(EdgeError::Offline);
    }
    if image.fetch_method() != FetchMethod::Whole {
        if permit.is_none() {
            permit = Some(upstream.link.acquire(reader.priority).await);
        }
        let began = Instant::now();
        if image.fetch_method() == FetchMethod::Chunks {
            match fetch_by_index(reader, index, &mut permit).await {
                // The upstream has disabled its chunk API or deleted the image. Fall back to a range request, which
                // fails only in the second case.
                Err(EdgeError::UpstreamStatus(StatusCode::NOT_FOUND)) => {}
                result => return result.inspect(|_| upstream.link.record_fetch(began.elapsed())),
            }
        }
        if let Some(bytes) = fetch_by_range(reader, index, &mut permit).await? {
            upstream.link.record_fetch(began.elapsed());
            return Ok(bytes);
        }
        image.set_fetch_method(FetchMethod::Whole);
    }
    drop(permit);
    sweep::wait_for(reader, index).await
}

/// Sends a request to the upstream. If no response starts within `edge.health_timeout`, releases `permit` and keeps
/// waiting, so that one image for which the upstream is slow does not hold up the fetches of all others.
async fn send_upstream(
    reader: &Reader,
    make: impl Fn() -> Request<Body>,
    permit: &mut Option<LinkPermit>,
) -> Result<Response<UpstreamBody>, EdgeError> {
    let mut sending = std::pin::pin!(reader.plane.upstream.request(make));
    if let Ok(result) = timeout(reader.plane.config.edge.health_timeout, &mut sending).await {
        return result;
    }
    *permit = None;
    sending.await
}

async fn fetch_by_index(
    reader: &Reader,
    index: u32,
    permit: &mut Option<LinkPermit>,
) -> Result<Bytes, EdgeError> {
    let id = reader.image.id;
    let path = format!("/v2/images/{id}/glimpse/v1/chunks?at={index}");
    let continuation = reader.continuation();
    let make = || {
        let mut request = reader.request(&path);
        if let Some(token) = &continuation {
            request.headers_mut().insert(CONTINUATION, token.clone());
        }
        request
    };
    let len = reader.image.chunk_len(index);
    let (head, body) = send_upstream(reader, make, permit).await?.into_parts();
    if head.status != StatusCode::OK {
        return Err(EdgeError::UpstreamStatus(head.status));
    }
    reader.store_renewed_continuation(&head.headers);
    let frame = body.read_all(batch::HEADER_BYTES + len as usize).await?;
    let decoded = tokio::task::spawn_blocking(move || batch::decode(&frame, index, len));
    let invalid = EdgeError::InvalidResponse("it does not contain the requested chunk");
    decoded.await.or(Err(EdgeError::Busy))?.or(Err(invalid))
}

/// Fetches a chunk with a range request. Returns `None` if the upstream does not support ranges.
async fn fetch_by_range(
    reader: &Reader,
    index: u32,
    permit: &mut Option<LinkPermit>,
) -> Result<Option<Bytes>, EdgeError> {
    let (image, start) = (&reader.image, chunk_offset(index));
    let len = image.chunk_len(index);
    let part = start..start + u64::from(len);
    let path = format!("/v2/images/{}/file", image.id);
    let make = || {
        let mut request = reader.request(&path);
        let range = HeaderValue::try_from(format!("bytes={start}-{}", part.end - 1));
        request
            .headers_mut()
            .extend(range.map(|range| (header::RANGE, range)));
        request
    };
    let (head, body) = send_upstream(reader, make, permit).await?.into_parts();
    match head.status {
        StatusCode::PARTIAL_CONTENT => {}
        StatusCode::OK | StatusCode::BAD_REQUEST => return Ok(None),
        other => return Err(EdgeError::UpstreamStatus(other)),
    }
    if head.headers.get(header::CONTENT_RANGE) != Some(&content_range(&part, image.size())) {
        return Err(EdgeError::InvalidResponse(
            "it does not contain the requested range",
        ));
    }
    check_data(reader, &head.headers)?;
    let bytes = body.read_all(len as usize).await?;
    match bytes.len() == len as usize {
        true => Ok(Some(bytes)),
        false => Err(EdgeError::InvalidResponse("the body is too short")),
    }
}

/// Fails if the upstream's response is compressed or otherwise encoded, or if its `Content-MD5` is not the image's
/// checksum, which happens when the image's id has been reused for another image.
pub(super) fn check_data(reader: &Reader, headers: &HeaderMap) -> Result<(), EdgeError> {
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
