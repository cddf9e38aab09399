//! The part of a reaper that removes objects from stores: queued deletions (`deletes`) and orphans (`sweep`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use glimpse_base::ImageId;
use glimpse_config::{ReaperConfig, WorkersConfig};
use glimpse_data::stores::{objects, quarantine};
use glimpse_model::{image::UploadId, import::STAGING, status::Status};
use glimpse_registry::{Error, outcome::Rejection, restoring};
use glimpse_store::StoreError;
use serde_json::json;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{
    Reaper, deletes::ReferenceScans, store_lease::store_lease_name, store_scan::StoreScan,
};
use crate::{
    Progress, Report, RetryTable, StepError, Work, Worker as _,
    copies::storage_context::StorageContext,
    framework::{notes, pass_schedule::PassSchedule, singleton_lease::SingletonLease},
    metrics::WorkerMetrics,
};

/// The state with which one reaper removes queued deletions and orphans from its stores.
pub(crate) struct Collector {
    pub(super) storage: Arc<StorageContext>,
    pub(super) config: ReaperConfig,
    /// The store that this collector handles, or `None` for all stores without a dedicated collector.
    pub(super) store: Option<String>,
    /// The lease for the work that one node does for the whole cluster, or the lease on this collector's store while it
    /// works under that (`store_lease`).
    pub(crate) lease: SingletonLease,
    /// Whichever of those two leases is not in `lease`.
    pub(super) other_lease: SingletonLease,
    /// Removals that failed, keyed by their sequence number in the deletion queue and their image.
    pub(super) failed: RetryTable<(u64, ImageId)>,
    /// The number of removals in the current step.
    pub(super) step_removals: usize,
    /// Deletion queue entries whose data has been removed, but which the registry has not confirmed as done. These
    /// removals must never be repeated: the registry may have recorded them, and a new copy may then be at the same
    /// location.
    pub(super) unacknowledged: BTreeSet<u64>,
    /// The sequence number after which the next pass through the deletion queue starts. It is that of the last failed
    /// removal that did not fit in the retry table, or 0 to start from the beginning.
    pub(super) resume: u64,
    /// When the last warning about an overdue removal was logged.
    pub(super) warned: Option<Instant>,
    /// The result of the last scan for orphans, by store.
    pub(super) scans: BTreeMap<String, StoreScan>,
    pub(super) references: ReferenceScans,
    /// When each store is next scanned. A store without an entry is due now.
    pub(super) sweeps: BTreeMap<String, PassSchedule>,
    /// Running totals of scans, orphans and removals.
    pub(super) totals: Report,
    pub(super) shutdown: CancellationToken,
}

/// Returns true if a store gets its own reaper, so that it cannot block the others if it hangs. A default store that is
/// a directory needs none, because the node is not ready without it anyway.
fn has_dedicated_reaper(storage: &StorageContext, store: &str) -> bool {
    storage.writable(store).is_some_and(|named| {
        named.store.capabilities().is_remote() || store != storage.stores.default
    })
}

impl Collector {
    /// Creates all collectors of a node.
    pub(crate) fn for_all_stores(storage: &Arc<StorageContext>) -> Vec<Self> {
        let names = storage.stores.by_name.keys();
        let dedicated = names.filter(|name| has_dedicated_reaper(storage, name));
        let general = || Self::new(Arc::clone(storage), storage.config.reaper.clone());
        let dedicated = dedicated.map(|store| Self {
            store: Some(store.clone()),
            other_lease: storage.singleton_lease(&store_lease_name(store)),
            ..general()
        });
        dedicated.chain([general()]).collect()
    }

    /// Creates the general collector, which handles all stores without a dedicated one.
    pub(super) fn new(storage: Arc<StorageContext>, config: ReaperConfig) -> Self {
        Self {
            lease: storage.singleton_lease(Reaper::NAME),
            other_lease: storage.singleton_lease(&store_lease_name(&storage.stores.default)),
            failed: RetryTable::new(&WorkersConfig {
                first_backoff: config.first_backoff,
                max_backoff: config.max_backoff,
                quarantine: config.max_backoff,
                max_failing: config.max_failures,
                ..storage.config.clone()
            }),
            step_removals: 0,
            storage,
            config,
            store: None,
            unacknowledged: BTreeSet::new(),
            resume: 0,
            warned: None,
            scans: BTreeMap::new(),
            references: BTreeMap::new(),
            sweeps: BTreeMap::new(),
            totals: Report::default(),
            shutdown: CancellationToken::new(),
        }
    }

    /// Returns true if an operator has paused the reaper or put it in dry-run mode, or has yet to confirm a restore. The
    /// records of a backup are no evidence that data is unused, and a drill may be running on the real stores.
    pub(super) fn is_suspended(&self) -> bool {
        let registry = &self.storage.registry;
        notes::is_paused_or_dry_run(registry, Reaper::NAME) || restoring::is_unconfirmed(registry)
    }

    /// Returns true if this step may remove another item: it is below its limit, and the reaper is not stopping, paused
    /// or in a dry run. Checked before every removal, because an operator who pauses the reaper may want to save the
    /// very next item.
    pub(super) fn may_remove_more(&self) -> bool {
        self.step_removals < self.config.batch
            && !self.shutdown.is_cancelled()
            && !self.is_suspended()
    }

    /// Returns the progress made by the reaper's step, and resets the count of removals for the next step.
    pub(crate) fn take_removal_progress(&mut self) -> Progress {
        match std::mem::take(&mut self.step_removals) as u64 {
            0 => Progress::Idle,
            items => Progress::Did(Work { bytes: 0, items }),
        }
    }

    pub(crate) fn handles_store(&self, store: &str) -> bool {
        self.store.as_deref() == has_dedicated_reaper(&self.storage, store).then_some(store)
    }

    /// Makes all scans and retries due now. Grace periods are not shortened.
    pub(super) fn schedule_scans_and_retries_now(&mut self) {
        self.failed.retry_all_now();
        self.sweeps.clear();
    }

    pub(super) fn report(&self) -> Report {
        let mut report = self.totals.clone();
        // If the deletion queue cannot be read, leave it out of the report.
        drop(self.report_deletion_queue(&mut report));
        self.failed.report_quarantined(&mut report, |(_, image)| {
            format!("deleted data of image {image}")
        });
        let now = self.storage.registry.clock();
        let schedules = self.sweeps.values();
        report.next_pass = schedules
            .filter_map(|schedule| schedule.next_pass_time(now))
            .min();
        let mut searched = BTreeMap::new();
        let view = self.storage.registry.read_local();
        for (store, scan) in &self.scans {
            report
                .findings
                .extend(scan.findings(&view, store, &self.config));
            searched.insert(store, scan.counts());
        }
        report.details = json!({"searched": searched});
        report
    }

    /// Quarantines and removes the object under the key of an image without data. Returns true if something was
    /// removed.
    ///
    /// The reaper locks the key by starting an upload of its own, which the registry rejects if the image has data or
    /// another upload.
    pub(super) async fn quarantine_and_remove_orphan(
        &self,
        name: &str,
        id: ImageId,
    ) -> Result<bool, StepError> {
        let Some(named) = self.storage.stores.get(name) else {
            return Ok(false);
        };
        let registry = &self.storage.registry;
        let image = registry.image_local(id)?;
        if image.is_none_or(|image| image.status != Status::Queued) {
            return Ok(false);
        }

        // Quarantine the object before starting the upload that locks the key, because copying the object may take
        // longer than that upload's lease.
        let saved =
            quarantine::quarantine_object(registry, self.config.orphan_quarantine, named, id).await;
        if !saved.map_err(|error| StepError::store(name, error))? {
            return Ok(false);
        }

        // Derive a unique upload ID without randomness, so that simulation runs are repeatable.
        let upload = UploadId(registry.incarnation() ^ u128::from(registry.time().0));
        // Allow the removal only half of the upload's lease. Once the lease has expired, the object under the key may
        // belong to the next upload.
        let time = self.storage.upload_lease / 2;
        let until = Instant::now() + time;
        let begin = |store: &str| registry.begin_upload(id, upload, store.to_owned(), 0, None);
        let begun = match begin(name).await {
            // An image without disk and container formats cannot be uploaded to a store. An upload to staging is
            // allowed, and locks the image just as well.
            Err(Error::Rejected(Rejection::FormatsUnset)) => begin(STAGING).await,
            begun => begun,
        };
        match begun {
            Ok(_) => {}
            Err(Error::Rejected(_)) => return Ok(false),
            Err(error) => return Err(error.into()),
        }

        let removed = timeout_at(until, objects::remove_key(named, &id.to_string())).await;
        let removed = match removed.unwrap_or_else(|_| Err(StoreError::silent(time))) {
            Ok(removed) => removed,
            Err(error @ (StoreError::InUse | StoreError::Denied(_))) => {
                tracing::warn!(image.id = %id, store = name, %error, "cannot remove an object that blocks uploads");
                false
            }
            // The removal may still take effect, so keep the upload open until its lease expires. It is then cleaned
            // up like any dead upload.
            Err(error) => return Err(StepError::store(name, error)),
        };
        if removed {
            let metrics = self.storage.metrics.group::<WorkerMetrics>();
            metrics.reaper_orphans.inc();
            tracing::warn!(image.id = %id, store = name, "removed an object that blocked an upload");
        }

        match registry.abort_upload(id, upload).await {
            Ok(()) | Err(Error::Rejected(_)) => Ok(removed),
            Err(error) => Err(error.into()),
        }
    }
}
