//! The part of the reaper that removes stored manifests which no image refers to.
//!
//! Images with identical data share a manifest, so it cannot be deleted along with an image. Each sweep examines the
//! next page of `max_suspects` manifests. A manifest is kept if an image, a hold or a deleted image that is still
//! cached refers to it, or if it was written within the grace period. The grace period protects running uploads: an
//! upload writes its manifest, or rewrites an existing one, before the image refers to it. A manifest that is removed
//! by mistake is rebuilt from the data. The same rules apply to the manifests that unconnected nodes keep in the registry.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use glimpse_cache::{ManifestName, Manifests};
use glimpse_data::{manifests::shared, records::holds};

use super::Reaper;
use crate::{StepError, metrics::WorkerMetrics};

/// The number of records to read before yielding. It is small because clients may be waiting for the thread.
const PAGE: usize = 64;

/// Returns the digest after which the next page begins. The first page follows the last.
fn next_cursor(page: &[(ManifestName, Duration)], limit: usize) -> Option<ManifestName> {
    if page.len() < limit {
        return None;
    }
    page.last().map(|(name, _)| *name)
}

fn older_than(page: Vec<(ManifestName, Duration)>, grace: Duration) -> Vec<ManifestName> {
    let old = page.into_iter().filter(|(_, age)| *age >= grace);
    old.map(|(name, _)| name).collect()
}

impl Reaper {
    /// Examines the next `max_suspects` stored manifests and removes those that no image refers to, if a sweep is due.
    pub(super) async fn remove_unreferenced_manifests(&mut self) -> Result<(), StepError> {
        if !self.manifest_sweeps.is_interval_over() {
            return Ok(());
        }
        self.manifest_sweeps.start_pass();

        let after = self.manifests_after;
        let limit = self.collector.config.max_suspects;
        let list = self.with_manifest_store(move |store| store.list(after, limit));
        let page = list.await?;
        self.manifests_after = next_cursor(&page, limit);
        let grace = self.collector.config.orphan_grace;
        let mut on_disk = older_than(page, grace);

        let registry = &self.services.registry;
        let after = self.shared_manifests_after;
        let now = registry.expiry_clock(grace);
        let page = shared::list(&registry.read_local(), after, limit, now)?;
        self.shared_manifests_after = next_cursor(&page, limit);
        let mut in_registry = older_than(page, grace);

        let mut unreferenced = BTreeSet::from_iter(on_disk.iter().chain(&in_registry).copied());
        for (_, account) in self.services.data.cached.accounts() {
            if let Some(name) = account.manifest {
                unreferenced.remove(&ManifestName(name));
            }
        }

        // Read the registry only after listing the manifests. The upload that wrote an old manifest had ended by then,
        // so this view includes its image.
        let view = registry.read().await?;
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

        on_disk.retain(|name| unreferenced.contains(name));
        in_registry.retain(|name| unreferenced.contains(name));
        for name in on_disk {
            let remove = self.with_manifest_store(move |store| store.remove_older(name, grace));
            if remove.await? {
                let metrics = self.services.metrics.group::<WorkerMetrics>();
                metrics.reaper_manifests.inc();
                tracing::info!(manifest = ?name, "removed a manifest that no image refers to");
            }
        }
        shared::remove(registry, &in_registry).await?;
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
            .map_err(|error| StepError::Other(format!("manifests: {error}")))
    }
}
