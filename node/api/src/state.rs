//! The state that the request handlers share.

use std::{ops::Deref, sync::Arc};

use glimpse_data::services::Services;

use crate::{create_rate::CreateRateLimiter, memory::MemoryBudget};

/// The state of the request handlers: the node's `Services`, to which it dereferences, and the API's own limits.
pub struct ApiState {
    /// The components that the API shares with the workers.
    pub services: Arc<Services>,
    /// Limits the rate at which each project creates images.
    pub creates: CreateRateLimiter,
    /// Limits the memory held by JSON bodies that are still being received or sent (`limits.json_memory`).
    pub memory: Arc<MemoryBudget>,
}

impl ApiState {
    /// Sets up the API's limits from the configuration in `services`.
    pub fn new(services: Arc<Services>) -> Self {
        let memory = services.config.limits.json_memory;
        let per_project = if services.config.auth.has_project_shares() {
            memory / 2
        } else {
            memory
        };
        Self {
            creates: CreateRateLimiter::default(),
            memory: MemoryBudget::with_project_limit(memory, per_project),
            services,
        }
    }
}

impl Deref for ApiState {
    type Target = Arc<Services>;

    fn deref(&self) -> &Self::Target {
        &self.services
    }
}
