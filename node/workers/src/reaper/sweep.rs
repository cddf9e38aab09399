//! The part of the reaper that finds and removes orphans. It first scans the whole store (`store_scan`), then removes
//! the orphans that an earlier scan also found.

use std::sync::Arc;

use glimpse_base::ImageId;
use glimpse_data::{
    services::Services,
    stores::{named::NamedStore, objects, references::References},
    upload::staging,
};
use glimpse_registry::restoring;
use glimpse_store::Listed;

use super::{
    Collector,
    decide::{self, ObjectClass, OrphanAction},
    quarantined::{describe_quarantined_object, list_quarantined_in_staging},
    store_scan::{StoreItem, StoreScan, SuspectedOrphan},
};
use crate::{
    Finding, StepError, copies::storage_context::StorageContext,
    framework::pass_schedule::PassSchedule, metrics::WorkerMetrics,
};

/// Selects which stores a sweep for orphans covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SweepScope {
    /// Stores in which each node may have its own directories. Every node scans its own.
    PerNode,
    /// Stores that are the same for all nodes. One node scans them for the whole cluster.
    Shared,
}

impl Collector {
    /// Scans the stores that are due and removes confirmed orphans. A failure in one store does not affect the others.
    pub(crate) async fn sweep_orphans(&mut self, scope: SweepScope) -> Result<(), StepError> {
        let mut outcome = Ok(());
        let storage = Arc::clone(&self.storage);
        for (name, named) in &storage.stores.by_name {
            let in_scope = named.elsewhere.is_some() == (scope == SweepScope::PerNode);
            if !in_scope || !self.handles_store(name) || !named.store.capabilities().writable {
                continue;
            }
            let schedule = self.sweeps.get(name);
            if schedule.is_none_or(PassSchedule::is_interval_over) {
                let result = self.scan_and_clean_store(named).await;
                let pause = match result {
                    Ok(()) => self.config.sweep_interval,
                    Err(_) => self.config.sweep_interval.min(self.config.max_backoff),
                };
                let schedule = self.sweeps.entry(name.clone()).or_default();
                schedule.schedule_in(pause);
                outcome = outcome.and(result);
            }
            if let Some(mut scan) = self.scans.remove(name) {
                outcome = outcome.and(self.remove_orphans(named, &mut scan).await);
                self.scans.insert(name.clone(), scan);
            }
        }
        outcome
    }

    /// Has the store remove the unfinished writes that it knows to be abandoned, then scans the store for orphans.
    async fn scan_and_clean_store(&mut self, named: &NamedStore) -> Result<(), StepError> {
        let name = &named.name;
        let failed = |error| StepError::store(name, error);
        named.health.check().map_err(failed)?;
        if !self.is_suspended() {
            let removed = named.own().remove_unfinished().await.map_err(failed)?;
            if removed > 0 {
                tracing::info!(store = name, removed, "removed unfinished uploads");
            }
        }
        // Keep the previous results until the whole store has been scanned.
        let before = self.scans.get(name);
        let mut scan =
            StoreScan::scan_for_orphans(&self.storage, named, before, &self.config).await?;
        let is_new =
            |item: &&StoreItem| before.is_none_or(|before| !before.suspects.contains_key(*item));
        self.totals.found += scan.suspects.keys().filter(is_new).count() as u64;
        self.update_orphan_alarm(name, &scan);
        let expired = self
            .delete_expired_quarantined(named, &mut scan.quarantined)
            .await;
        self.scans.insert(name.clone(), scan);
        self.totals.passes += 1;
        self.totals.last_pass = Some(self.storage.registry.clock());
        expired
    }

    /// Raises the store's alarm if suspiciously many objects look orphaned, and clears it otherwise.
    fn update_orphan_alarm(&self, store: &str, scan: &StoreScan) {
        let mut alarms = self.storage.worker_state.orphan_alarms.lock();
        if !scan.exceeds_orphan_limit(&self.config) {
            alarms.remove(store);
            return;
        }
        let confirmed = *alarms.entry(store.to_owned()).or_default();
        let is_covered = |one: &SuspectedOrphan| confirmed.is_some_and(|at| one.since <= at);
        if !scan.suspects.values().all(is_covered) {
            tracing::error!(
                store,
                orphans = scan.orphans,
                objects = scan.objects,
                "too many objects look orphaned; they are kept until you run `glimpse worker confirm reaper`"
            );
        }
    }

    /// Tries once to remove each confirmed orphan. The reaper may need several steps to get through all of them.
    async fn remove_orphans(
        &mut self,
        named: &NamedStore,
        scan: &mut StoreScan,
    ) -> Result<(), StepError> {
        let alarms = &self.storage.worker_state.orphan_alarms;
        let alarm = alarms.lock().get(&named.name).copied();
        let is_released =
            |one: &SuspectedOrphan| alarm.is_none_or(|confirmed| Some(one.since) <= confirmed);
        let mut gone = Vec::new();
        let mut outcome = Ok(());
        for (item, suspect) in &mut scan.suspects {
            if !suspect.is_removable || !is_released(suspect) {
                continue;
            }
            if !self.may_remove_more() || named.health.check().is_err() {
                break;
            }
            suspect.is_removable = false;
            self.step_removals += 1;
            match self.remove_orphan(named, item, *suspect).await {
                Ok(is_gone) => gone.extend(is_gone.then(|| item.clone())),
                Err(error) => {
                    outcome = Err(error);
                    break;
                }
            }
        }
        self.totals.healed += gone.len() as u64;
        gone.iter()
            .for_each(|item| scan.forget_suspected_orphan(item));
        outcome
    }

    /// Checks one orphan again and removes it. Returns true if it was removed or handed to the replicator.
    async fn remove_orphan(
        &self,
        named: &NamedStore,
        item: &StoreItem,
        suspect: SuspectedOrphan,
    ) -> Result<bool, StepError> {
        let name = &named.name;
        let store = named.own();
        let key = item.key();

        // The final check uses a linearizable read instead of this node's local state.
        let view = self.storage.registry.read_from_primary().await?;
        let now = self.storage.registry.expiry_clock(self.storage.hold_ttl);
        let class = item.classify(
            &view,
            &self.storage.roster(&view)?,
            &self.storage.stores,
            name,
            now,
        )?;
        let seen = Some(suspect.since.elapsed());
        let action = decide::decide_orphan_removal(&class, seen, self.config.orphan_grace);
        let (Ok(id), OrphanAction::Remove, false) =
            (key.parse::<ImageId>(), action, self.is_suspended())
        else {
            return Ok(false);
        };

        let url = match item {
            StoreItem::Object { url, .. } => url,
            StoreItem::Attempt(attempt) => {
                tracing::info!(
                    image.id = key,
                    store = name,
                    "removing an unfinished upload"
                );
                let discarded = store.discard(attempt).await.inspect_err(|error| {
                    tracing::warn!(image.id = key, store = name, %error, "cannot remove an unfinished upload");
                });
                return Ok(discarded.is_ok());
            }
        };

        if class == ObjectClass::Stray {
            // This is an unrecorded copy of an existing image. Hand it to the replicator, which verifies the recorded
            // copies before removing it.
            let mut unrecorded = self.storage.worker_state.unrecorded_copies.lock();
            let has_capacity = unrecorded.len() < self.config.max_failures;
            unrecorded.extend(has_capacity.then(|| ((id, name.clone()), url.clone())));
            return Ok(has_capacity);
        }

        let references = References::scan(&view, named).await?;
        if let Some(other) = references.other_image(&view, named, url, id)? {
            tracing::warn!(image.id = key, %other, store = name, "kept an object because another image uses it");
            return Ok(false);
        }

        // The image still exists, so it may receive data at any moment, and another node may be removing the same
        // orphan. `quarantine_and_remove_orphan` prevents both races by starting an upload of its own, since an image can
        // have only one.
        if view.image(id)?.is_some() {
            drop(view);
            // In a store with per-project accounts, any user can put an object with this key into their own account.
            // Such an object does not block uploads to the image, so leave it until the image is deleted.
            let urls = store
                .urls(key)
                .map_err(|error| StepError::store(name, error));
            let blocks_upload = store.projects().is_none() || urls?.contains(url);
            return Ok(blocks_upload && self.quarantine_and_remove_orphan(name, id).await?);
        }
        drop(view);

        // The scan for references takes long, and an operator may have begun to restore the image from a backup.
        let view = self.storage.registry.read_from_primary().await?;
        if view.image(id)?.is_some() || view.note(&restoring::image_key(id))?.is_some() {
            return Ok(false);
        }
        drop(view);

        // Delete by the URL that the scan listed. The URL for a key may depend on the owner of the image, which is
        // gone.
        match objects::remove_uploaded(named, url).await {
            Ok(true) => {
                let metrics = self.storage.metrics.group::<WorkerMetrics>();
                metrics.reaper_orphans.inc();
                tracing::warn!(image.id = key, store = name, "removed an orphan");
                Ok(true)
            }
            Ok(false) => Ok(false),
            Err(error) => {
                tracing::warn!(image.id = key, store = name, %error, "cannot remove an orphan");
                Ok(false)
            }
        }
    }
}

/// Returns findings for `glimpse doctor`: scans staging and the stores that this node can reach once, and adds the
/// overdue deletions.
pub async fn diagnose_stores(services: &Arc<Services>) -> Result<Vec<Finding>, StepError> {
    let storage = StorageContext::from_services(services);
    let config = &services.config.workers.reaper;
    let mut findings = Vec::new();
    drop(services.registry.read().await?);

    for (name, named) in &storage.stores.by_name {
        if named.store.capabilities().writable && named.health.check().is_ok() {
            let scan = StoreScan::scan_for_orphans(&storage, named, None, config).await?;
            findings.extend(scan.findings(&services.registry.read_local(), name, config));
            if let Some(error) = &scan.listing_error {
                findings.push(Finding::new(
                    format!("store {name}"),
                    format!("was not checked for unfinished uploads: {error}"),
                    "run `glimpse store check`, which names any missing permission",
                ));
            }
        }
    }

    for collector in Collector::for_all_stores(&storage) {
        findings.extend(collector.describe_stalled_deletions(&collector.next_pending_deletes()?));
    }

    let named = &storage.staging;
    match list_quarantined_in_staging(named).await {
        Ok(objects) => {
            let view = services.registry.read_local();
            for object in &objects {
                findings.extend(describe_quarantined_object(
                    &view,
                    &named.name,
                    object,
                    config,
                ));
            }
        }
        Err(error) => findings.push(Finding::new(
            "import.staging_dir",
            format!("was not checked: {error}"),
            "make the directory readable",
        )),
    }

    let staged = staging::unneeded_files(named.store.as_ref(), || services.registry.read_local());
    for Listed { key, .. } in staged.await? {
        let subject = format!("staged file {key}");
        let remedy = "the importer removes it";
        findings.push(Finding::new(subject, "no image needs it", remedy));
    }
    Ok(findings)
}
