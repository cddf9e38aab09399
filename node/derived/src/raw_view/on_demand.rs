//! Makes the raw copies that a consumer waits for, in all Ceph clusters at once.
//!
//! A request does not say in which cluster its consumer keeps disks. Once one cluster has the copy, the request therefore
//! waits for the others too, but only for as long as a healthy cluster would need. A consumer that gets no location in
//! its cluster downloads the disk.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use glimpse_data::plane::DataPlane;
use glimpse_model::image::Image;
use glimpse_store::rbd;
use tokio::time::{Instant, timeout};

use super::{RawError, convert, copies, eligibility::DiskFacts};

/// How long a request waits for a cluster that is behind another, in addition to a quarter of the other's time.
const MAX_LAG: Duration = Duration::from_secs(2);

/// A copy that is being written is also awaited for this long from its start, and for its data at this rate. All requests
/// share that time, so a slow cluster costs it only once.
const EXPECTED_SETUP_TIME: Duration = Duration::from_secs(4);
const EXPECTED_BYTES_PER_SECOND: u64 = 100 << 20;

/// Starts the missing copies of the image, and waits for them. Those that take too long continue in the background.
pub async fn ensure_copies(plane: &Arc<DataPlane>, image: &Arc<Image>, facts: &DiskFacts) {
    connect_to_clusters(plane).await;

    let began = Instant::now();
    let mut conversions = FuturesUnordered::new();
    for named in copies::target_stores(&plane.stores) {
        if named.health.check().is_ok() {
            conversions.push(convert::ensure_copy(plane, image, facts, named));
        }
    }
    while let Some(result) = conversions.next().await {
        match result {
            Ok(()) => break,
            Err(error) => log_failure(plane, image, &error),
        }
    }

    let mut others = pin!(async {
        while let Some(result) = conversions.next().await {
            if let Err(error) = result {
                log_failure(plane, image, &error);
            }
        }
    });
    let lag = MAX_LAG + began.elapsed() / 4;
    if timeout(lag, &mut others).await.is_err() {
        let _ = timeout(expected_time_left(plane, image, facts), others).await;
    }
}

fn log_failure(plane: &DataPlane, image: &Image, error: &RawError) {
    if plane.data.log_throttle.should_log(image.id, "no raw copy") {
        tracing::warn!(image.id = %image.id, %error, "cannot make a raw copy of an image");
    }
}

/// A node that has just started learns the ID of a cluster with its first call.
async fn connect_to_clusters(plane: &DataPlane) {
    let mut calls = Vec::new();
    for named in plane.stores.by_name.values() {
        let store = named.store.as_ref();
        if store.kind() == "rbd" && rbd::fsid(store).is_none() && named.health.check().is_ok() {
            calls.push(copies::pool_capacity(named));
        }
    }

    if copies::target_stores(&plane.stores).is_empty() {
        join_all(calls).await;
    } else {
        let _ = timeout(MAX_LAG, join_all(calls)).await;
    }
}

/// Returns how much longer healthy clusters would need for the copies that are being written.
fn expected_time_left(plane: &DataPlane, image: &Image, facts: &DiskFacts) -> Duration {
    let now = plane.registry.shared_clock();
    let found = copies::copies_of(&plane.registry.read_local(), image).unwrap_or_default();
    let running = found.iter().filter(|copy| copy.is_being_written(now));
    let Some(age) = running.map(|copy| now.since(copy.created_at)).min() else {
        return Duration::ZERO;
    };
    let writing = Duration::from_secs(facts.allocated / EXPECTED_BYTES_PER_SECOND);
    (EXPECTED_SETUP_TIME + writing).saturating_sub(age)
}
