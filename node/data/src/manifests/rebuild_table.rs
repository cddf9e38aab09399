//! The table of manifest computations, and the permits that limit how many run at once. `rebuild` starts them.

use std::{collections::HashMap, sync::Arc};

use glimpse_base::{ImageId, concurrency::fair_share::ProjectSemaphores};
use glimpse_cluster::Peer;
use glimpse_config::CacheConfig;
use glimpse_model::image::Image;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::Instant,
};

use super::pass_progress::PassProgress;

/// Maximum number of images whose data is remembered as wrong.
const MAX_REJECTED_IMAGES: u64 = 16_384;

/// Identifies a manifest computation by the manifest's digest (`None` if not yet known) and the image. The image is
/// included because identical images share a manifest, and one of them may have lost its object.
pub(super) type RebuildKey = (Option<[u8; 32]>, ImageId);

/// The manifest computations that are running, are queued or failed recently.
pub(crate) struct Rebuilds {
    pub(crate) permits: Semaphore,
    /// Limits concurrent computations for images that never had a manifest, whose data is usually remote and slow.
    pub(crate) first_read_permits: Semaphore,
    /// The permits that such a computation needs in addition: half as many for each owner.
    pub(super) first_read_shares: ProjectSemaphores,
    pub(super) table: Mutex<HashMap<RebuildKey, Rebuild>>,
    /// Wakes the downloads that wait for room in the table.
    pub(super) pass_ended: Notify,
    /// The images for which a location has returned wrong data to this process (`wrong_data`).
    pub(super) rejected: moka::sync::Cache<ImageId, ()>,
}

/// One running, queued or failed computation of a manifest.
pub(super) struct Rebuild {
    pub(super) progress: Arc<PassProgress>,
    /// The image record when the computation began.
    pub(super) image: Arc<Image>,
    /// The other members of the cluster when the computation began.
    pub(super) peers: Vec<Peer>,
    /// When the computation failed, if it did.
    pub(super) failed_at: Option<Instant>,
}

impl Rebuilds {
    pub(crate) fn new(config: &CacheConfig) -> Self {
        let permits = |count: usize| Semaphore::new(count.min(Semaphore::MAX_PERMITS));
        Self {
            permits: permits(config.manifest_rebuilds),
            first_read_permits: permits(config.concurrent_manifest_builds),
            first_read_shares: ProjectSemaphores::new(
                config.concurrent_manifest_builds.div_ceil(2),
            ),
            table: Mutex::default(),
            pass_ended: Notify::new(),
            rejected: moka::sync::Cache::new(MAX_REJECTED_IMAGES),
        }
    }
}
