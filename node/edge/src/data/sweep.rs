//! Fetches an image from an upstream that does not support ranges. A single full download, called a sweep, caches each
//! chunk and hands it to the readers that wait for it. A reader that needs a chunk which the sweep has already passed,
//! and which has been evicted, waits for the next sweep.

use std::collections::HashMap;

use bytes::Bytes;
use http::Method;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};

use super::{EdgePlane, Image, Reader, origin, splitter::ChunkSplitter};
use crate::{error::EdgeError, upstream::Priority};

type ChunkWaiters = HashMap<u32, Vec<oneshot::Sender<Result<Bytes, EdgeError>>>>;

/// The readers that wait for the running full download (sweep) of an image, by chunk index. `None` if none is running.
#[derive(Default)]
pub(super) struct Sweep(Mutex<Option<ChunkWaiters>>);

/// Rejects an image that is too large to stay in the cache, because each evicted chunk would cost another full
/// download.
pub(super) fn check_fits_in_cache(plane: &EdgePlane, image: &Image) -> Result<(), EdgeError> {
    let too_large = EdgeError::Uncacheable(
        "the upstream does not support ranges, and the image is larger than half the cache",
    );
    plane.fits_in_cache(image).then_some(()).ok_or(too_large)
}

/// Returns the chunk at `index` once a full download of the image reaches it, starting such a download if necessary.
pub(super) async fn await_chunk_from_full_download(
    reader: &Reader,
    index: u32,
) -> Result<Bytes, EdgeError> {
    check_fits_in_cache(&reader.plane, &reader.image)?;
    let (sender, receiver) = oneshot::channel();
    {
        let mut waiting = reader.image.sweep.0.lock();
        // Check the cache again under the lock, because the running download may just have stored this chunk.
        if let Some(bytes) = reader.chunk_if_ready(index) {
            return Ok(bytes);
        }
        if waiting.is_none() {
            glimpse_base::concurrency::spawn(glimpse_base::trace::propagate(
                download_image_for_waiting_readers(reader.clone()),
            ));
        }
        let waiting = waiting.get_or_insert_default();
        waiting.entry(index).or_default().push(sender);
    }
    receiver.await.unwrap_or(Err(EdgeError::Busy))
}

async fn download_image_for_waiting_readers(mut reader: Reader) {
    // The sweep serves all readers through the cache, and may outlast the one that has started it.
    reader.destination = None;
    let _permit = reader.plane.images.sweeps.acquire().await;
    loop {
        let result = download_whole_image(&reader).await;
        let mut waiting = reader.image.sweep.0.lock();
        let left = waiting.take().unwrap_or_default();
        match result {
            Ok(()) if left.is_empty() => return,
            Ok(()) => *waiting = Some(left),
            Err(failure) => {
                for sender in left.into_values().flatten() {
                    drop(sender.send(Err(failure.clone())));
                }
                return;
            }
        }
    }
}

async fn download_whole_image(reader: &Reader) -> Result<(), EdgeError> {
    let image = &reader.image;
    let path = format!("/v2/images/{}/file", image.id);
    let request = || {
        reader
            .caller
            .build_authenticated_request(Method::GET, &path)
    };
    let response = reader.plane.upstream.request_ok(request).await?;
    origin::check_checksum_and_encoding_headers(reader, response.headers())?;
    let mut splitter = ChunkSplitter::new(response.into_body().into_data_stream());
    for index in 0..image.chunk_count() {
        // Let more urgent fetches go first, by waiting for a link permit and releasing it at once. Limit the wait so
        // that the upstream does not close the idle connection.
        let permit = reader.acquire_upstream_permit(Priority::Bulk);
        drop(timeout(reader.plane.config.edge.health_timeout, permit).await);
        let chunk = splitter.next(image.chunk_len(index)).await?;
        if chunk.len() < image.chunk_len(index) as usize {
            return Err(EdgeError::InvalidResponse("the body is too short"));
        }
        reader.store_chunk(index, chunk.clone()).await?;
        let sweep = &image.sweep.0;
        let waiting = sweep.lock().as_mut().and_then(|all| all.remove(&index));
        for sender in waiting.unwrap_or_default() {
            drop(sender.send(Ok(chunk.clone())));
        }
    }
    Ok(())
}
