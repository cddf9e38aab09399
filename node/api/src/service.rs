//! Defines [`Api`], the service that a listener runs. It holds the released [`ApiState`] and all other state of the
//! handlers. The `layers` module has the code that handles a request.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_host::telemetry::{self, AccessLog};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::{
    concurrency::RetryLocks, openapi, schemas::Schemas, shares::Shares, state::ApiState,
    transfer::chunks::edges::EdgeApiState,
};

/// A node's Image API service.
pub struct Api {
    pub(crate) app: Arc<ApiState>,
    pub(crate) schemas: Schemas,
    pub(crate) openapi: Bytes,
    /// State of the endpoints that edges use.
    pub(crate) edges: Arc<EdgeApiState>,
    /// Serializes the retries of conflicting image updates.
    pub(crate) retry_locks: RetryLocks,
    /// Limits how many pages of expensive image list queries are built at once.
    pub(crate) page_limiter: Arc<Semaphore>,
    pub(crate) shares: Shares,
    pub(crate) log: &'static AccessLog,
}

impl Api {
    /// Creates the API service for a node.
    pub fn from_state(app: Arc<ApiState>) -> Self {
        let schemas = Schemas::new(&app.config.image_format);
        let pages = app.config.limits.concurrent_pages;
        Self {
            openapi: openapi::build_openapi_document(&app.config, &schemas),
            edges: Arc::new(EdgeApiState::new(&app.config)),
            retry_locks: RetryLocks::new(),
            page_limiter: Arc::new(Semaphore::new(pages.min(Semaphore::MAX_PERMITS))),
            shares: Shares::new(&app.config),
            app,
            schemas,
            log: telemetry::access_log(),
        }
    }

    /// Returns the token to cancel at shutdown. Cancelling it ends streaming responses that would otherwise stay open.
    pub fn stopping(&self) -> CancellationToken {
        self.edges.stopping.clone()
    }
}
