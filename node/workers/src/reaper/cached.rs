//! The part of the reaper that evicts cached chunks which only deleted images used.
//!
//! Each node cleans its own cache, regardless of which node deleted the image. The image is gone from the registry, but
//! the node's list of cached images still identifies its chunks.

use std::sync::Arc;

use glimpse_data::cached;

use super::Reaper;
use crate::{StepError, cleaner, framework::cpu_throttle};

impl Reaper {
    /// Evicts the chunks of deleted images, except those that other images use.
    pub(super) async fn evict_deleted_images(&self) -> Result<(), StepError> {
        let services = &self.services;
        let task_services = Arc::clone(services);
        // This looks up every cached image, so keep it off the threads that serve requests.
        let missing = cpu_throttle::spawn_blocking_metered(move || {
            // List the cached images before reading the registry. Otherwise an image created in between would look
            // deleted.
            let accounts = task_services.data.cached.accounts().into_iter();
            cached::unreadable_images(
                &task_services.registry.read_local(),
                accounts.map(|(id, _)| id),
            )
        });
        let missing = missing
            .await
            .map_err(|died| StepError::CachedImages(died.to_string()))??;
        if missing.is_empty() {
            return Ok(());
        }
        // Confirm that the images are gone with a linearizable read, because this node's copy of the registry may lag
        // behind, for example after a restart.
        let gone = cached::unreadable_images(&services.registry.read().await?, missing)?;
        cleaner::evict_from_cache(services, gone).await
    }
}
