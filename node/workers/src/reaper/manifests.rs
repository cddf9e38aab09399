//! The part of the reaper that removes stored manifests which no image refers to.
//!
//! Images with identical data share a manifest, so it cannot be deleted along with an image. Each sweep examines the
//! next page of `max_suspects` manifests. A manifest is kept if an image, a hold or a deleted image that is still
//! cached refers to it, or if it was written within the grace period. The grace period protects running uploads: an
//! upload writes its manifest, or rewrites an existing one, before the image refers to it. A manifest that is removed
//! by mistake is rebuilt from the data.

use std::{collections::BTreeSet, io, sync::Arc};

use glimpse_cache::{ManifestName, Manifests};
use glimpse_data::records::holds;

use super::Reaper;
use crate::{StepError, metrics::WorkerMetrics};

/// The number of records to read before yielding. It is small because clients may be waiting for the thread.
const PAGE: usize = 64;

impl Reaper {
    /// Examines the next `max_suspects` stored manifests and removes those that no image refers to, if a sweep is due.
    pub(super) async fn remove_unreferenced_manifests(&mut self) -> Result<(), StepError> {
        if !self.manifest_sweeps.is_interval_over() {
            return Ok(());
        }
        self.manifest_sweeps.start_pass();

        let after = self.manifests_after;
        let limit = self.config.max_suspects;
        let list = self.with_manifest_store(move |store| store.list(after, limit));
        let page = list.await?;
        // Wrap around to the first page after the last.
        let last = page.last().map(|(name, _)| *name);
        self.manifests_after = last.filter(|_| page.len() == limit);

        let grace = self.config.orphan_grace;
        let old = page.into_iter().filter(|(_, age)| *age >= grace);
        let mut unreferenced = BTreeSet::from_iter(old.map(|(name, _)| name));
        for (_, account) in self.services.data.cached.accounts() {
            if let Some(name) = account.manifest {
                unreferenced.remove(&ManifestName(name));
            }
        }

        // Read the registry only after listing the manifests. The upload that wrote an old manifest had ended by then,
        // so this view includes its image.
        let view = self.services.registry.read().await?;
        for hold in holds::all(&view)? {
            unreferenced.remove(&ManifestName(hold.manifest.name));
        }
        for images in view.pages(PAGE) {
            for manifest in images?.iter().filter_map(|image| image.manifest) {
                unreferenced.remove(&ManifestName(manifest.name));
            }
            if unreferenced.is_empty() {
                break;
            }
            tokio::task::yield_now().await;
        }
        drop(view);

        for name in unreferenced {
            let remove = self.with_manifest_store(move |store| store.remove_older(name, grace));
            if remove.await? {
                let metrics = self.services.metrics.group::<WorkerMetrics>();
                metrics.reaper_manifests.inc();
                tracing::info!(manifest = ?name, "removed a manifest that no image refers to");
            }
        }
        Ok(())
    }

    /// Runs `work` on the manifest store in a blocking thread.
    async fn with_manifest_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Manifests) -> Result<T, glimpse_cache::Error> + Send + 'static,
    ) -> Result<T, StepError> {
        let store = Arc::clone(&self.services.manifests);
        glimpse_base::concurrency::blocking(move || work(&store).map_err(io::Error::other))
            .await
            .map_err(|error| StepError::Manifests(error.to_string()))
    }
}
