//! The reaper's look at the cache: what only deleted images had in it is of no more use.
//!
//! Each node looks after its own, whoever deleted the image: the registry has the image no more, and the cache's
//! account of it still says which chunks it was made of.

use std::sync::Arc;

use super::Reaper;
use crate::{
    data::cached,
    workers::{StepError, breaks},
};

impl Reaper {
    /// Frees the chunks of deleted images that no other one needs.
    pub(super) async fn free_cache(&self) -> Result<(), StepError> {
        let app = &self.app;
        let looking = Arc::clone(app);
        // Hundreds of records each time: not for the threads that serve.
        let missing = breaks::compute(move || {
            // Before the registry is looked at, which then has all that are not gone.
            let accounts = looking.data.cached.accounts().into_iter();
            cached::gone(&looking.registry.read_local(), accounts.map(|(id, _)| id))
        });
        let missing = missing
            .await
            .map_err(|died| StepError::CachedImages(died.to_string()))??;
        if missing.is_empty() {
            return Ok(());
        }
        // This node may be behind the others, as it is after a start.
        let gone = cached::gone(&app.registry.read().await?, missing)?;
        let turn = Arc::clone(&app.data.cached.surveys).acquire_owned().await;
        let app = Arc::clone(app);
        let freed = tokio::task::spawn_blocking(move || {
            let _one = turn;
            cached::forget(&app, &gone)
        });
        let freed = freed.await;
        Ok(freed.map_err(|died| StepError::CachedImages(died.to_string()))??)
    }
}
