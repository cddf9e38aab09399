//! Computes a manifest from the image's data when no node has it, either because it was lost or corrupted or because
//! the data comes from Glance or was added by location, and never had one.
//!
//! One read of the data (`pass`) serves all clients waiting for the manifest, and continues if they disconnect. In
//! `[cache]`, `manifest_rebuilds` and `concurrent_manifest_builds` limit the concurrent reads, `manifest_rebuild_queue`
//! limits the queue, and `manifest_retry_delay` is the delay before a failed read is retried, unless a node joins meanwhile.

use std::{panic::AssertUnwindSafe, sync::Arc};

use futures_util::FutureExt as _;
use glimpse_base::{
    ImageId,
    concurrency::{
        jobs::{Kind, Priority, Turn},
        spawn,
    },
    trace::propagate,
};
use glimpse_cluster::Peer;
use glimpse_config::CacheConfig;
use glimpse_http::delivery::MAX_VERIFICATION_WAIT;
use glimpse_model::image::Image;
use tokio::time::timeout;

use super::{
    LoadedManifest, ManifestError,
    checks::{find_length, strongest_hash},
    early::may_serve_early,
    pass::ManifestPass,
    pass_progress::{ChunkDigests, Demand, PassProgress},
};
use crate::plane::DataPlane;

const QUEUE: &str = "manifests";

/// What a caller needs in order to join a pass.
struct Rebuild {
    progress: Arc<PassProgress>,
    /// The image's record when the pass began.
    image: Arc<Image>,
    /// The other members of the cluster when the pass began.
    peers: Vec<Peer>,
}

impl Rebuild {
    fn can_join(&self, earlier: &Self, has_ended: bool) -> bool {
        let (now, then) = (&self.image, &earlier.image);
        let is_same_data = (now.manifest, &now.locations, now.size)
            == (then.manifest, &then.locations, then.size)
            && strongest_hash(now) == strongest_hash(then);
        // A failure says nothing about a node that joined later, which may have the manifest or the data.
        is_same_data && (!has_ended || self.peers.iter().all(|peer| earlier.peers.contains(peer)))
    }
}

/// The first read of an image has permits of its own, because its data is usually remote and slow.
fn kind_of_pass(config: &CacheConfig, image: &Image) -> Kind {
    let (name, max_running) = match image.manifest {
        Some(_) => ("lost manifest", config.manifest_rebuilds),
        None => ("first manifest", config.concurrent_manifest_builds),
    };
    Kind {
        name: name.into(),
        max_running,
        max_queued: config.manifest_rebuild_queue,
        shared_queue: Some(QUEUE),
        retry_delay: config.manifest_retry_delay,
    }
}

/// Starts computing the image's manifest, unless that is under way or has just failed, and returns the progress.
fn join_or_start_pass(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    length: u64,
    demand: Demand,
) -> Result<Arc<PassProgress>, ManifestError> {
    // Images with the same manifest share no pass, because one of them may have lost its object.
    let mut job = plane.job_on(
        image,
        kind_of_pass(&plane.config.cache, image),
        image.id.to_string(),
    );
    job.priority = match demand {
        Demand::Background => Priority::Background,
        Demand::Hashes | Demand::Data => Priority::Normal,
        Demand::Download => Priority::Urgent,
    };
    let cluster = plane.cluster.as_ref();
    let wanted = Arc::new(Rebuild {
        progress: Arc::new(PassProgress::new(length)),
        image: Arc::clone(image),
        peers: cluster.map_or_else(Vec::new, |cluster| cluster.others(None)),
    });

    let jobs = &plane.data.jobs;
    let joined = jobs.join_or_add(job, Arc::clone(&wanted), |earlier, has_ended| {
        wanted.can_join(earlier, has_ended)
    });
    let (rebuild, turn) = joined.map_err(|_| ManifestError::Busy)?;
    rebuild.progress.raise_demand(demand);

    if let Some(turn) = turn {
        let pass = ManifestPass {
            plane: Arc::clone(plane),
            image: Arc::clone(image),
            progress: Arc::clone(&rebuild.progress),
            paced_bytes: None,
        };
        spawn(propagate(run_pass(pass, turn)));
    }
    Ok(Arc::clone(&rebuild.progress))
}

async fn run_pass(pass: ManifestPass, turn: Turn) {
    let result = AssertUnwindSafe(pass.fetch_or_compute(&turn))
        .catch_unwind()
        .await;
    let result = result.unwrap_or_else(|_| {
        Err(ManifestError::Task(
            "the task that computes the manifest ended unexpectedly".into(),
        ))
    });

    // If the registry could not record the manifest, the result stays for the retry delay, or each range would read the
    // whole image again. An unreachable store needs no delay: nothing was read, and the store may be back.
    let is_unrecorded = result.is_ok()
        && pass.progress.demand() == Demand::Download
        && matches!(
            pass.plane.registry.image_local(pass.image.id),
            Ok(Some(current)) if current.manifest.is_none()
        );
    if matches!(result, Ok(_) | Err(ManifestError::Unreachable)) && !is_unrecorded {
        turn.skip_retry_delay();
    }

    // The job ends first, so that a caller who gets the outcome and asks again does not join it.
    drop(turn);
    pass.progress.publish_outcome(result);
}

/// Forgets all running and failed passes over an image, because its data is being replaced.
pub fn forget_passes(plane: &DataPlane, id: ImageId) {
    plane.data.jobs.forget(QUEUE, &id.to_string());
}

/// Starts a slow pass over the image's `length` bytes, unless one is running or there are too many.
pub(crate) fn verify_in_background(plane: &Arc<DataPlane>, image: &Arc<Image>, length: u64) {
    // If there is no room for the pass, a later request starts it.
    drop(join_or_start_pass(plane, image, length, Demand::Background));
}

/// Returns the image's manifest from memory or disk, or else computes it from the data, which it caches.
pub async fn get_or_build(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
) -> Result<Arc<LoadedManifest>, ManifestError> {
    get_or_build_for(plane, image, Demand::Data).await
}

/// Like [`get_or_build`], for a caller that will not read the data through the cache.
pub async fn get_or_build_uncached(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
) -> Result<Arc<LoadedManifest>, ManifestError> {
    get_or_build_for(plane, image, Demand::Hashes).await
}

async fn get_or_build_for(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    demand: Demand,
) -> Result<Arc<LoadedManifest>, ManifestError> {
    if let Some(stored) = get_stored(plane, image).await {
        return stored;
    }
    let length = find_length(plane, image).await?;
    let reading = join_or_start_pass(plane, image, length, demand)?;
    reading.outcome().await
}

/// Returns the image's manifest from memory, disk or the registry, or `None` if it has to be computed.
pub(crate) async fn get_stored(
    plane: &DataPlane,
    image: &Image,
) -> Option<Result<Arc<LoadedManifest>, ManifestError>> {
    let manifests = &plane.data.manifests;
    match manifests.get(image.manifest.as_ref()?, plane).await {
        Err(ManifestError::Missing | ManifestError::Damaged) => None,
        other => Some(other),
    }
}

/// Returns the manifest for a request that cannot follow the pass, such as a range. The pass runs as fast as for a
/// full download, and continues if the wait times out.
pub(crate) async fn wait_for_manifest(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
) -> Result<Arc<LoadedManifest>, ManifestError> {
    let manifest = async {
        match digests_for_full_download(plane, image).await? {
            ChunkDigests::Known(known) => Ok(known),
            ChunkDigests::Coming(pass) => pass.outcome().await,
        }
    };
    let manifest = timeout(MAX_VERIFICATION_WAIT, manifest).await;
    manifest.unwrap_or(Err(ManifestError::Pending))
}

/// Returns the image's chunk digests for a full download. They are streamed during the first read if Glance has
/// accepted the data, or if the image has neither a manifest nor a hash that the data could fail to match.
pub(crate) async fn digests_for_full_download(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
) -> Result<ChunkDigests, ManifestError> {
    if let Some(stored) = get_stored(plane, image).await {
        return stored.map(ChunkDigests::Known);
    }

    let is_early = may_serve_early(image, plane);
    let demand = if is_early {
        Demand::Download
    } else {
        Demand::Data
    };
    let length = find_length(plane, image).await?;
    let reading = loop {
        // Register before trying, so that a pass that ends in between is not missed.
        let job_ended = plane.data.jobs.job_ended();
        match join_or_start_pass(plane, image, length, demand) {
            // Glance would serve this image, so the download waits for its turn. It already has a permit, which
            // bounds the number of such waits.
            Err(ManifestError::Busy) if is_early => job_ended.await,
            started => break started?,
        }
    };

    let hashed = image.checksum.is_some() || image.os_hash_value.is_some();
    if !is_early && (image.manifest.is_some() || hashed) {
        return reading.outcome().await.map(ChunkDigests::Known);
    }

    // Wait for the first chunk, so that an immediate failure can still be reported with an HTTP status.
    match reading.chunk(0).await {
        // Two locations returned different data, so stream nothing and wait for the final manifest.
        Err(ManifestError::Differs) => return reading.outcome().await.map(ChunkDigests::Known),
        first => drop(first?),
    }
    Ok(match reading.ended() {
        Some(known) => ChunkDigests::Known(known?),
        None => ChunkDigests::Coming(reading),
    })
}
