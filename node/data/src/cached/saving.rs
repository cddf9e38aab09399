//! Saves the per-image cache statistics, pins and prefetch queue to disk. This does not run as a background worker,
//! because operators can pause workers or limit them to a time window, and that must not delay saving.

use std::sync::Arc;

use crate::plane::DataPlane;

/// Writes the state file if there are unsaved changes.
pub async fn save(plane: &Arc<DataPlane>) -> Result<(), String> {
    let plane = Arc::clone(plane);
    let saved = glimpse_base::concurrency::spawn_blocking(move || plane.data.cached.save()).await;
    saved.unwrap_or_else(|error| Err(error.to_string()))
}

/// Saves the state every `cache.stats_save_interval`. The future is safe to cancel at any point.
pub async fn save_periodically(plane: Arc<DataPlane>) {
    loop {
        tokio::time::sleep(plane.config.cache.stats_save_interval).await;
        if let Err(cause) = save(&plane).await {
            tracing::warn!(cause, "cannot save the cache statistics");
        }
    }
}
