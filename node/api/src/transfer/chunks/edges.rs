//! The state that the endpoints for edges share.

use std::sync::{Arc, Weak};

use glimpse_config::EventsConfig;
use glimpse_protocol::batch::Encoder;
use tokio::sync::{Mutex, Semaphore};
use tokio_util::sync::CancellationToken;

use super::events::LastLook;

/// State shared by all requests from edges.
pub(crate) struct Edges {
    pub(super) config: EventsConfig,
    /// Cancelled at shutdown to end the event streams.
    pub(crate) stopping: CancellationToken,
    pub(super) streams: Arc<Semaphore>,
    /// The event streams' shared snapshot. It keeps the registry's tables alive, so it is held weakly and freed with
    /// the last stream.
    last_look: parking_lot::Mutex<Weak<LastLook>>,
    pub(super) encoder: Encoder,
    pub(super) adding_boot: Mutex<()>,
    pub(super) making_key: Mutex<()>,
}

impl Edges {
    pub(crate) fn new(config: &EventsConfig) -> Self {
        Self {
            config: config.clone(),
            stopping: CancellationToken::new(),
            streams: Arc::new(Semaphore::new(
                config.max_streams.min(Semaphore::MAX_PERMITS),
            )),
            last_look: parking_lot::Mutex::default(),
            encoder: Encoder::default(),
            adding_boot: Mutex::default(),
            making_key: Mutex::default(),
        }
    }

    pub(super) fn last_look(&self) -> Arc<LastLook> {
        let mut shared = self.last_look.lock();
        let look = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&look);
        look
    }
}
