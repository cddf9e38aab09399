//! The state of the endpoints that serve edges: chunk batches, boot sets, holds, event streams and groups of hosts.

use std::sync::{Arc, Weak};

use glimpse_base::concurrency::fair_share::ProjectSemaphores;
use glimpse_config::{Config, EventsConfig};
use glimpse_protocol::batch::Encoder;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::{events::SharedSnapshot, groups::Groups, recent_boots::RecentBoots};

/// State shared by all requests from edges.
pub(crate) struct EdgeApiState {
    pub(super) config: EventsConfig,
    /// Cancelled at shutdown to end the event streams.
    pub(crate) stopping: CancellationToken,
    pub(super) streams: Arc<Semaphore>,
    /// The permits that a stream without a subscriber key needs in addition. There are half as many as of `streams`.
    pub(super) anonymous_streams: Arc<Semaphore>,
    /// The permits that a stream with a subscriber key needs in addition, for each project that has a stream.
    project_streams: ProjectSemaphores,
    /// The permits for the streams of `changes`, of which one project gets three quarters.
    pub(super) change_streams: Arc<Semaphore>,
    pub(super) project_change_streams: ProjectSemaphores,
    /// Lets only one stream without a subscriber key at a time wait for the shared snapshot, so that such streams
    /// cannot delay the checks of the others until they time out.
    pub(super) anonymous_check_lock: Mutex<()>,
    /// The registry snapshot against which all event streams check their tickets. It keeps the registry's tables alive,
    /// so this reference is weak and the snapshot is freed when the last stream ends.
    snapshot: parking_lot::Mutex<Weak<SharedSnapshot>>,
    pub(super) encoder: Encoder,
    pub(super) groups: Groups,
    pub(super) recent_boots: RecentBoots,
    pub(super) boot_set_lock: Mutex<()>,
    /// Lets one boot report per project wait for `boot_set_lock`, so that projects take turns.
    pub(super) boot_reports: ProjectSemaphores,
    pub(super) hold_lock: Mutex<()>,
    pub(super) ticket_key_lock: Mutex<()>,
    pub(super) continuation_keys_lock: Mutex<()>,
}

impl EdgeApiState {
    pub(crate) fn new(config: &Config) -> Self {
        let max_streams = config.api.events.max_streams.min(Semaphore::MAX_PERMITS);
        Self {
            config: config.api.events.clone(),
            stopping: CancellationToken::new(),
            streams: Arc::new(Semaphore::new(max_streams)),
            anonymous_streams: Arc::new(Semaphore::new(max_streams.div_ceil(2))),
            project_streams: ProjectSemaphores::new(
                if config.auth.enables_per_project_resource_limits() {
                    max_streams.div_ceil(4)
                } else {
                    max_streams
                },
            ),
            change_streams: Arc::new(Semaphore::new(max_streams)),
            project_change_streams: ProjectSemaphores::new(max_streams - max_streams / 4),
            anonymous_check_lock: Mutex::default(),
            continuation_keys_lock: Mutex::default(),
            snapshot: parking_lot::Mutex::default(),
            encoder: Encoder::new(config.cache.compressed_memory),
            groups: Groups::default(),
            recent_boots: RecentBoots::default(),
            boot_set_lock: Mutex::default(),
            boot_reports: ProjectSemaphores::new(1),
            hold_lock: Mutex::default(),
            ticket_key_lock: Mutex::default(),
        }
    }

    /// Takes one of the project's stream permits, if it has one left.
    pub(super) fn try_acquire_project_stream_permit(
        &self,
        project: &str,
    ) -> Option<OwnedSemaphorePermit> {
        self.project_streams
            .for_project(Some(project))
            .try_acquire_owned()
            .ok()
    }

    pub(super) fn shared_ticket_snapshot(&self) -> Arc<SharedSnapshot> {
        let mut shared = self.snapshot.lock();
        let snapshot = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&snapshot);
        snapshot
    }
}
