//! An image of an upstream without ranges: one download from end to end, which keeps each chunk and hands it to those who
//! wait for it. Whoever wants one that it has passed, and that is gone, waits for the next.

use std::collections::HashMap;

use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};

use super::{Image, Reader, cutter::Cutter, origin};
use crate::edge::{Edge, Failure, upstream::Priority};

type Waiting = HashMap<u32, Vec<oneshot::Sender<Result<Bytes, Failure>>>>;

/// Who waits for which chunk; none: no sweep runs.
#[derive(Default)]
pub(super) struct Sweep(Mutex<Option<Waiting>>);

/// Refuses an image of which chunks would have to leave: each would cost all of it again.
pub(super) fn check_size(edge: &Edge, image: &Image) -> Result<(), Failure> {
    let unfit = Failure::Unfit("it comes only whole, and is larger than half the cache");
    edge.has_room_for(image).then_some(()).ok_or(unfit)
}

/// The chunk at `index`, when a sweep comes by.
pub(super) async fn wait_for(reader: &Reader, index: u32) -> Result<Bytes, Failure> {
    check_size(&reader.edge, &reader.image)?;
    let (give, take) = oneshot::channel();
    {
        let mut waiting = reader.image.sweep.0.lock();
        // It may have come by just now.
        if let Some(bytes) = reader.at_hand(index) {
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
    take.await.unwrap_or(Err(Failure::Busy))
}

async fn run(reader: Reader) {
    let _place = reader.edge.images.sweeps.acquire().await;
    loop {
        let passed = once(&reader).await;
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

async fn once(reader: &Reader) -> Result<(), Failure> {
    let image = &reader.image;
    let path = format!("/v2/images/{}/file", image.id);
    let response = reader
        .edge
        .upstream
        .ask(|| reader.caller.request(Method::GET, &path))
        .await?;
    if response.status() != StatusCode::OK {
        return Err(Failure::Refused(response.status()));
    }
    origin::check_data(reader, response.headers())?;
    let mut cutter = Cutter::new(response.into_body().into_data_stream());
    for index in 0..image.count() {
        // It stands in line as a copy does, but holds no place, and waits not so long that the upstream would hang up.
        let turn = reader.edge.upstream.link.turn(Priority::Bulk);
        drop(timeout(reader.edge.config.edge.health_timeout, turn).await);
        let chunk = cutter.next(image.len(index)).await?;
        if chunk.len() < image.len(index) as usize {
            return Err(Failure::Wrong("it is too short"));
        }
        reader.learn(index, chunk.clone()).await?;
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
