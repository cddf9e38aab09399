//! Fetches an image from an upstream that does not support ranges. A single full download, called a sweep, caches each
//! chunk and hands it to the readers that wait for it. A reader that needs a chunk which the sweep has already passed,
//! and which has been evicted, waits for the next sweep.

use std::collections::HashMap;

use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};

use super::{DataPlane, Image, Reader, origin, splitter::ChunkSplitter};
use crate::{error::EdgeError, upstream::Priority};

type ChunkWaiters = HashMap<u32, Vec<oneshot::Sender<Result<Bytes, EdgeError>>>>;

/// The readers that wait for each chunk, or `None` if no sweep is running.
#[derive(Default)]
pub(super) struct Sweep(Mutex<Option<ChunkWaiters>>);

/// Rejects an image that is too large to stay in the cache, because each evicted chunk would cost another full
/// download.
pub(super) fn check_size(plane: &DataPlane, image: &Image) -> Result<(), EdgeError> {
    let unfit = EdgeError::Uncacheable("it comes only whole, and is larger than half the cache");
    plane.has_room_for(image).then_some(()).ok_or(unfit)
}

/// Waits until a sweep reaches the chunk at `index`, starting one if necessary.
pub(super) async fn wait_for(reader: &Reader, index: u32) -> Result<Bytes, EdgeError> {
    check_size(&reader.plane, &reader.image)?;
    let (give, take) = oneshot::channel();
    {
        let mut waiting = reader.image.sweep.0.lock();
        // Check again under the lock, because the sweep may just have passed this chunk.
        if let Some(bytes) = reader.chunk_if_ready(index) {
            return Ok(bytes);
        }
        if waiting.is_none() {
            tokio::spawn(run(reader.clone()));
        }
        waiting
            .get_or_insert_default()
            .entry(index)
            .or_default()
            .push(give);
    }
    take.await.unwrap_or(Err(EdgeError::Busy))
}

async fn run(reader: Reader) {
    let _place = reader.plane.images.sweeps.acquire().await;
    loop {
        let passed = sweep_once(&reader).await;
        let mut waiting = reader.image.sweep.0.lock();
        let left = waiting.take().unwrap_or_default();
        match passed {
            Ok(()) if left.is_empty() => return,
            Ok(()) => *waiting = Some(left),
            Err(failure) => {
                for give in left.into_values().flatten() {
                    drop(give.send(Err(failure.clone())));
                }
                return;
            }
        }
    }
}

async fn sweep_once(reader: &Reader) -> Result<(), EdgeError> {
    let image = &reader.image;
    let path = format!("/v2/images/{}/file", image.id);
    let response = reader
        .plane
        .upstream
        .request(|| reader.caller.request(Method::GET, &path))
        .await?;
    if response.status() != StatusCode::OK {
        return Err(EdgeError::UpstreamStatus(response.status()));
    }
    origin::check_data(reader, response.headers())?;
    let mut cutter = ChunkSplitter::new(response.into_body().into_data_stream());
    for index in 0..image.chunk_count() {
        // Queue for the link at bulk priority, but release the permit immediately. Limit the wait so that the upstream
        // does not close the connection.
        let turn = reader.plane.upstream.link.acquire(Priority::Bulk);
        drop(timeout(reader.plane.config.edge.health_timeout, turn).await);
        let chunk = cutter.next(image.chunk_len(index)).await?;
        if chunk.len() < image.chunk_len(index) as usize {
            return Err(EdgeError::InvalidResponse("it is too short"));
        }
        reader.store_chunk(index, chunk.clone()).await?;
        let waiting = image
            .sweep
            .0
            .lock()
            .as_mut()
            .and_then(|all| all.remove(&index));
        for give in waiting.unwrap_or_default() {
            drop(give.send(Ok(chunk.clone())));
        }
    }
    Ok(())
}
