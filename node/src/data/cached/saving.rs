//! Writes what is known of cached images to its file. It is no worker: no pause and no window may hold it up.

use std::sync::Arc;

use crate::app::App;

/// Writes the file if it is behind.
pub async fn save(app: &Arc<App>) -> Result<(), String> {
    let app = Arc::clone(app);
    let saved = tokio::task::spawn_blocking(move || app.data.cached.save()).await;
    saved.unwrap_or_else(|died| Err(died.to_string()))
}

/// Does so every `cache.accounts_interval`. It may be dropped at any point.
pub async fn keep_saved(app: Arc<App>) {
    loop {
        tokio::time::sleep(app.config.cache.accounts_interval).await;
        if let Err(cause) = save(&app).await {
            tracing::warn!(cause, "hits of cached images are not written");
        }
    }
}
