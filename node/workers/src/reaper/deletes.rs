//! The part of the reaper that processes the registry's queue of pending data deletions.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
};

use glimpse_data::{
    metrics::DataMetrics,
    records::{holds, kind::sweep_image, removed_locations},
    stores::{
        location_repair, named::NamedStore, objects, references::References, resolve::is_unnamed,
    },
};
use glimpse_http::outbound::redact_url;
use glimpse_model::image::{Location, PendingDelete};
use glimpse_registry::{Error, View, outcome::Rejection};
use glimpse_replication::planted::is_planted;
use glimpse_store::StoreError;
use tokio::time::Instant;

use super::{Collector, last_copy};
use crate::{Finding, Report, StepError, copies::storage_context::StorageContext};

/// For each store, which images use which of its objects, and when the records were scanned for that.
pub(super) type ReferenceScans = BTreeMap<String, (Instant, References)>;

/// The action to take for an entry of the deletion queue.
enum DeleteAction<'a> {
    Remove(Cow<'a, NamedStore>),
    /// Drop the entry from the queue and leave the data in place.
    Forget,
    /// Keep the entry queued, and count the removal as failed with this error.
    Fail(StoreError),
}

impl<'a> DeleteAction<'a> {
    fn decide(storage: &'a StorageContext, pending: &PendingDelete) -> Result<Self, StepError> {
        let Location { url, store, .. } = &pending.location;
        let image = storage.registry.image_local(pending.image_id)?;
        // Find the copies that the image still needs. Defective ones do not count, although they stay in its record
        // until they are rebuilt.
        let copies = image.iter().flat_map(|image| image.copies());
        let mut kept = copies.filter(|at| at.defect().is_none());
        // Ignore store names and the spelling of URLs, because the image's record may list the same object with other
        // credentials, with another address of its server, or under another store name.
        let clean =
            |url: &str| location_repair::strip_credentials(url).unwrap_or_else(|| url.to_owned());
        let object_at = |at: &Location| {
            let named = storage.stores.for_location(pending.image_id, at)?;
            Some((named.name.clone(), named.store.object_name(&at.url)?))
        };
        let (same_url, same_object) = (clean(url), object_at(&pending.location));
        let is_kept = kept.any(|at| {
            at.holder() == pending.location.holder()
                && (clean(&at.url) == same_url
                    || same_object.is_some() && object_at(&at) == same_object)
        });
        if is_kept || location_repair::has_no_driver(url) {
            return Ok(Self::Forget);
        }
        if *store == storage.staging.name {
            return Ok(Self::Remove(Cow::Borrowed(&storage.staging)));
        }

        // Delete from a store other than the named one only if the image is gone. An existing image may get a new copy
        // under the store's new name, which must not be deleted.
        let found = storage
            .stores
            .for_location(pending.image_id, &pending.location);
        let named = found
            .filter(|named| named.name == *store || is_unnamed(store) || image.is_none())
            .or_else(|| storage.stores.get(store).map(Cow::Borrowed));
        // A store that is not configured may be again, so its entries stay queued.
        let missing = || StoreError::unavailable(format!("store {store:?} is not configured"));
        Ok(named.map_or_else(|| Self::Fail(missing()), Self::Remove))
    }

    /// Cancels the removal of an object if another image also refers to it; the object is deleted with the last such
    /// image. `scans` caches which images use which objects.
    async fn cancel_if_shared(
        self,
        storage: &StorageContext,
        pending: &PendingDelete,
        scans: &mut ReferenceScans,
    ) -> Result<Self, Error> {
        let named: &NamedStore = match &self {
            Self::Remove(named) if named.store.capabilities().writable => named,
            Self::Remove(_) | Self::Forget | Self::Fail(_) => return Ok(self),
        };
        let view = storage.registry.read_local();
        let (_, references) = match scans.entry(named.name.clone()) {
            Entry::Occupied(scan) => scan.into_mut(),
            Entry::Vacant(scan) => {
                scan.insert((Instant::now(), References::scan(&view, named).await?))
            }
        };
        let (id, url) = (pending.image_id, &pending.location.url);
        let Some(other) = references.other_image(&view, named, url, id)? else {
            return Ok(self);
        };
        tracing::warn!(
            image.id = %id,
            %other,
            url = redact_url(url),
            "kept an object because another image also uses it"
        );
        let image = view.image(id)?;
        let is_replaced = image.is_some_and(|image| image.copies().any(|copy| copy.url == *url));
        Ok(if is_replaced {
            // The defective object is due for replacement, but the other image also uses it.
            Self::Fail(StoreError::InUse)
        } else {
            Self::Forget
        })
    }
}

impl Collector {
    /// Makes one pass through the deletion queue.
    ///
    /// A failed removal gets no backoff if the retry table is full. After `workers.reaper.batch` such failures the pass
    /// ends, and the next pass starts behind the last of them, so that failing entries cannot starve the rest of the
    /// queue.
    pub(crate) async fn process_deletes(&mut self) -> Result<(), StepError> {
        let storage = Arc::clone(&self.storage);
        let registry = &storage.registry;
        self.warn_of_overdue_deletion();

        let mut after = std::mem::take(&mut self.resume);
        let mut untracked_failures = 0;
        // The (store, node) pairs that were found unreachable. Their entries are skipped for the rest of this pass.
        let mut down = BTreeSet::new();
        while self.lease.is_held() {
            let view = registry.read_local();
            let queue = view.pending_deletes(after, self.config.batch)?;
            let removable = self.exclude_kept_data(&view, &queue)?;
            drop(view);
            if after == 0 {
                // Forget the failures of entries that another node has since processed.
                let first = queue.first().map_or(u64::MAX, |first| first.sequence);
                self.failed.retain(|(sequence, _)| *sequence >= first);
            }

            let Some(last) = queue.last() else {
                return self.acknowledge_removals().await;
            };
            after = last.sequence;

            // Clients can add a location on a server at any time. Only an import from Glance brings a shared file, so
            // the scan of all records for a file store stays valid for longer.
            self.references.retain(|store, (scanned_at, _)| {
                let is_file = |named: &NamedStore| !named.store.capabilities().is_remote();
                storage.store_or_staging(store).is_some_and(is_file)
                    && scanned_at.elapsed() < self.config.sweep_interval
            });

            for pending in &removable {
                let entry = (pending.sequence, pending.image_id);
                let waiting = !self.failed.is_due(&entry);
                let location = &pending.location;
                if waiting || self.unacknowledged.contains(&pending.sequence) {
                    continue;
                }

                let action = DeleteAction::decide(&storage, pending)?;
                let store = match &action {
                    DeleteAction::Remove(named) => named.name.clone(),
                    DeleteAction::Forget | DeleteAction::Fail(_) => location.store.clone(),
                };
                let place = (store.clone(), location.holder().map(str::to_owned));
                if down.contains(&place)
                    || !self.lease_covers(&store)?
                    || self.is_left_to_another_site(&location.store)?
                {
                    continue;
                }
                if !self.may_remove_more() {
                    return self.acknowledge_removals().await;
                }

                let action = action
                    .cancel_if_shared(&storage, pending, &mut self.references)
                    .await?;
                // If the store has an account per project, a failure in one account says nothing about the others, so
                // it must not mark the whole store as down.
                let has_one_account = (storage.store_or_staging(&store))
                    .is_none_or(|named| named.store.projects().is_none());

                // The removal must not outlast the reaper's lease. Once another node has taken over and processed this
                // queue entry, the location may hold a new copy.
                let removing = Self::remove_queued_object(&storage, pending, action);
                let removed = if is_planted("a removal outlasts its lease") {
                    Some(removing.await)
                } else {
                    self.lease.run_with_renewal(registry, removing).await
                };
                let Some(removed) = removed else {
                    return self.acknowledge_removals().await;
                };

                self.record_removal_attempt(location, &removed);
                match removed {
                    Ok(()) => {
                        let kinds = crate::records::all_kinds();
                        let forgotten = sweep_image(registry, &kinds, pending.image_id);
                        // Only log a failure: a full registry rejects this write, which must not block removals.
                        if let Err(error) = forgotten.await {
                            tracing::warn!(
                                image.id = %pending.image_id,
                                %error,
                                "cannot remove the internal records of a deleted image"
                            );
                        }
                        self.totals.healed += 1;
                        self.step_removals += 1;
                        self.unacknowledged.insert(pending.sequence);
                        self.failed.forget(&entry);
                    }
                    Err(error) => {
                        if has_one_account
                            && matches!(error, StoreError::Unavailable(_) | StoreError::Denied(_))
                        {
                            down.insert(place);
                        }
                        if self.schedule_retry(pending, &error) {
                            continue;
                        }
                        self.resume = pending.sequence;
                        untracked_failures += 1;
                        if untracked_failures >= self.config.batch {
                            return self.acknowledge_removals().await;
                        }
                    }
                }
            }

            self.acknowledge_removals().await?;
        }
        Ok(())
    }

    async fn remove_queued_object(
        storage: &StorageContext,
        pending: &PendingDelete,
        action: DeleteAction<'_>,
    ) -> Result<(), StoreError> {
        let location = &pending.location;
        let named = match action {
            DeleteAction::Remove(named) => named,
            DeleteAction::Forget => {
                tracing::info!(
                    image.id = %pending.image_id,
                    url = redact_url(&location.url),
                    "removed a location without deleting its data"
                );
                return Ok(());
            }
            DeleteAction::Fail(error) => return Err(error),
        };
        named.health.check()?;
        if !last_copy::allow_deletion_unless_last_copy(storage, &named, pending).await? {
            return Ok(());
        }
        match objects::remove(named.driver_for(location).as_ref(), &location.url).await {
            Ok(false) if storage.may_be_file_of_another_site(&named, location) => {
                Err(StoreError::BadLocation)
            }
            Ok(removed) => {
                let metrics = storage.metrics.group::<DataMetrics>();
                metrics.reaper_objects.inc_by(u64::from(removed));
                Ok(())
            }
            // The URL is not valid in the holder's store. Treat the removal as done, as it would be if another node had
            // asked the holder. Any object under the key is later found as an orphan.
            Err(StoreError::BadLocation) if location.is_exact() => Ok(()),
            // A read-only store, such as HTTP, cannot delete, and its data does not belong to this service.
            Err(StoreError::Unsupported(_) | StoreError::BadLocation)
                if !named.store.capabilities().writable =>
            {
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Lets another node try if removals keep failing on a server that passes its probe, as they do if only this node's
    /// credentials may not delete. An outage is a fault, and other errors concern one object.
    fn record_removal_attempt(&self, location: &Location, result: &Result<(), StoreError>) {
        if let Some(named) = self.storage.stores.get(&location.store)
            && named.store.capabilities().one_server
            && named.health.check().is_ok()
            && matches!(
                result,
                Ok(()) | Err(StoreError::Unavailable(_) | StoreError::Denied(_))
            )
        {
            self.lease.record_attempt(&named.name, result.is_ok());
        }
    }

    /// Records a failed removal so that it is retried with backoff. Returns false if the retry table is full.
    fn schedule_retry(&mut self, pending: &PendingDelete, error: &StoreError) -> bool {
        let entry = (pending.sequence, pending.image_id);
        let is_remembered = self.failed.record_failure(entry, error);
        if is_remembered {
            tracing::warn!(
                image.id = %pending.image_id,
                store = pending.location.store,
                url = redact_url(&pending.location.url),
                %error,
                "deleted data could not be removed"
            )
        } else {
            tracing::debug!(image.id = %pending.image_id, %error, "deleted data could not be removed")
        }
        is_remembered
    }

    /// Reports the completed removals to the registry.
    async fn acknowledge_removals(&mut self) -> Result<(), StepError> {
        if self.unacknowledged.is_empty() {
            return Ok(());
        }
        let registry = &self.storage.registry;
        let sequences = Vec::from_iter(self.unacknowledged.clone());
        let result = match self.lease.duration() {
            Some(_) => {
                registry
                    .data_reaped_on_duty(self.lease.name(), sequences)
                    .await
            }
            None => registry.data_reaped(sequences).await,
        };
        match result {
            // `DutyHeld`: another node now holds the reaper's lease and repeats the removals, so forget them here.
            Ok(()) | Err(Error::Rejected(Rejection::DutyHeld)) => {}
            Err(error) => return Err(error.into()),
        }
        self.unacknowledged.clear();
        Ok(())
    }

    /// Returns the entries whose data is neither held by an edge nor retained after the removal of its location.
    fn exclude_kept_data(
        &self,
        view: &View,
        queue: &[PendingDelete],
    ) -> Result<Vec<PendingDelete>, Error> {
        let now = self.storage.registry.expiry_clock(self.storage.hold_ttl);
        let mut removable = Vec::new();
        for pending in queue {
            if !holds::keeps_deleted_data(view, pending.image_id, now)?
                && !removed_locations::is_retained(view, pending)?
            {
                removable.push(pending.clone());
            }
        }
        Ok(removable)
    }

    /// Returns this collector's oldest removable entries of the deletion queue, at most `workers.reaper.batch`.
    pub(super) fn next_pending_deletes(&self) -> Result<Vec<PendingDelete>, Error> {
        let view = self.storage.registry.read_local();
        let mut after = 0;
        // Retained data can fill the front of the queue for weeks, and must not hide the entries behind it.
        loop {
            let mut page = view.pending_deletes(after, self.config.batch)?;
            let Some(last) = page.last() else {
                return Ok(Vec::new());
            };
            after = last.sequence;

            page.retain(|pending| self.handles_store(&pending.location.store));
            let removable = self.exclude_kept_data(&view, &page)?;
            if !removable.is_empty() {
                return Ok(removable);
            }
        }
    }

    fn is_deletion_overdue(&self, pending: &PendingDelete) -> bool {
        self.storage.registry.clock().since(pending.queued_at) >= self.config.overdue
    }

    fn warn_of_overdue_deletion(&mut self) {
        let interval = self.config.sweep_interval;
        if self.warned.is_none_or(|at| at.elapsed() >= interval)
            && let Some(oldest) = self.next_pending_deletes().unwrap_or_default().first()
            && self.is_deletion_overdue(oldest)
        {
            self.warned = Some(Instant::now());
            let store = &oldest.location.store;
            tracing::warn!(image.id = %oldest.image_id, store, "the removal of deleted data is overdue");
        }
    }

    /// Adds the oldest entries of the deletion queue to `report`, as its backlog and findings.
    pub(super) fn report_deletion_queue(&self, report: &mut Report) -> Result<(), Error> {
        let head = self.next_pending_deletes()?;
        report.backlog = head.len() as u64;
        let oldest = head.first();
        report.backlog_since = oldest.map(|oldest| oldest.queued_at);
        report.cursor = oldest.map(|oldest| format!("removal {}", oldest.sequence));
        report
            .findings
            .extend(self.describe_stalled_deletions(&head));
        Ok(())
    }

    /// Returns findings for the overdue deletions in `head`, or for all of them during a pause or a dry run.
    pub(super) fn describe_stalled_deletions(&self, head: &[PendingDelete]) -> Vec<Finding> {
        let mut findings = Vec::new();
        let is_suspended = !head.is_empty() && self.is_suspended();
        for pending in head {
            let (wrong, remedy) = match self.is_deletion_overdue(pending) {
                true => (
                    "deleted, and overdue for removal",
                    "see the log for the cause",
                ),
                false if is_suspended => ("deleted", "the reaper would remove it"),
                false => break,
            };
            let store = &pending.location.store;
            findings.push(Finding::for_copy(pending.image_id, store, wrong, remedy));
        }
        findings
    }
}
