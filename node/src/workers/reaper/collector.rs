//! The part of a reaper that removes objects from stores: deleted data (`deletes`) and orphans (`sweep`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use glimpse_registry::{
    Error,
    image::{ImageId, UploadId},
    outcome::Rejection,
    status::Status,
    task::STAGING,
};
use glimpse_store::StoreError;
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::{Reaper, census::Census};
use crate::{
    config::{ReaperConfig, WorkersConfig},
    data::{objects, quarantine},
    workers::{
        Progress, Report, Retries, StepError, Work, Worker as _, duty::Duty, holdings::Holdings,
        notes,
    },
};

/// See the module.
pub(crate) struct Collector {
    pub(super) holdings: Arc<Holdings>,
    pub(super) config: ReaperConfig,
    /// The store that it sees to; `None`: all that no other does.
    pub(super) store: Option<String>,
    /// What one node does for all.
    pub(crate) duty: Duty,
    /// Removals that failed, by queue position and image.
    pub(super) failed: Retries<(u64, ImageId)>,
    /// Removals of this step.
    pub(super) spent: usize,
    /// Those that are done, as long as the registry is not known to have heard it. They are never done again: it may
    /// have, and then a new copy may lie there.
    pub(super) done: BTreeSet<u64>,
    /// Where the next pass through the queue begins: behind the last failure that is not remembered.
    pub(super) resume: u64,
    /// When it has last warned of one that is overdue.
    pub(super) warned: Option<Instant>,
    /// What the last search has found, by store.
    pub(super) censuses: BTreeMap<String, Census>,
    /// When each store is to be searched again; those that are not in it: now.
    pub(super) next_sweep: BTreeMap<String, Instant>,
    /// Searches, orphans and removals so far.
    pub(super) totals: Report,
}

/// Whether a store has a reaper of its own. The default one needs none where it is a directory: without that a node is
/// not ready anyway.
fn is_apart(holdings: &Holdings, store: &str) -> bool {
    let can = holdings
        .writable(store)
        .map(|named| named.store.capabilities());
    can.is_some_and(|can| can.is_remote() || store != holdings.stores.default)
}

impl Collector {
    /// Those of a node.
    pub(crate) fn all(holdings: &Arc<Holdings>) -> Vec<Self> {
        let apart = holdings
            .stores
            .by_name
            .keys()
            .filter(|name| is_apart(holdings, name));
        let one = |store| Self {
            store,
            ..Self::new(Arc::clone(holdings), holdings.config.reaper.clone())
        };
        apart.cloned().map(Some).chain([None]).map(one).collect()
    }

    /// The one for all that no other does.
    pub(super) fn new(holdings: Arc<Holdings>, config: ReaperConfig) -> Self {
        Self {
            duty: holdings.duty(Reaper::NAME),
            failed: Retries::new(&WorkersConfig {
                first_backoff: config.first_backoff,
                max_backoff: config.max_backoff,
                quarantine: config.max_backoff,
                max_failing: config.max_failures,
                ..holdings.config.clone()
            }),
            spent: 0,
            holdings,
            config,
            store: None,
            done: BTreeSet::new(),
            resume: 0,
            warned: None,
            censuses: BTreeMap::new(),
            next_sweep: BTreeMap::new(),
            totals: Report::default(),
        }
    }

    /// By an operator.
    pub(super) fn is_held_back(&self) -> bool {
        let registry = &self.holdings.registry;
        notes::is_paused(registry, Reaper::NAME) || notes::settings(registry, Reaper::NAME).dry_run
    }

    /// Asked before each removal: a step has a batch of them, and who pauses it wants to save what is next in a long queue.
    pub(super) fn may_remove(&self) -> bool {
        self.spent < self.config.batch && !self.is_held_back()
    }

    /// Says what it has done; the next one has a batch of its own.
    pub(crate) fn end_step(&mut self) -> Progress {
        match std::mem::take(&mut self.spent) as u64 {
            0 => Progress::Idle,
            items => Progress::Did(Work { bytes: 0, items }),
        }
    }

    pub(crate) fn sees_to(&self, store: &str) -> bool {
        self.store.as_deref() == is_apart(&self.holdings, store).then_some(store)
    }

    /// No grace is cut short by it.
    pub(super) fn hurry(&mut self) {
        self.failed.hurry();
        self.next_sweep.clear();
    }

    pub(super) fn report(&self) -> Report {
        let mut report = self.totals.clone();
        // Else it says nothing of the queue.
        drop(self.tell_of_queue(&mut report));
        self.failed.tell(&mut report, |(_, image)| {
            format!("deleted data of image {image}")
        });
        let next = self.next_sweep.values().min();
        let left = next.map(|next| next.saturating_duration_since(Instant::now()));
        report.next_pass = left.map(|left| self.holdings.registry.clock().plus(left));
        for (store, census) in &self.censuses {
            report.findings.extend(census.findings(store, &self.config));
        }
        let searched = self
            .censuses
            .iter()
            .map(|(store, census)| (store.clone(), census.counts()));
        report.details = json!({"searched": BTreeMap::from_iter(searched)});
        report
    }

    /// Quarantines and removes what lies under the key of an image without data. An upload of the reaper's own keeps everybody else
    /// from the key meanwhile, and is refused where the image has data or another upload. Says whether something is removed.
    pub(super) async fn leftover(&self, name: &str, id: ImageId) -> Result<bool, StepError> {
        let Some(named) = self.holdings.stores.get(name) else {
            return Ok(false);
        };
        let registry = &self.holdings.registry;
        let image = registry.image_local(id)?;
        if image.is_none_or(|image| image.status != Status::Queued) {
            return Ok(false);
        }
        // Before the lease begins, since a copy may take longer than that.
        let saved = quarantine::save(registry, self.config.orphan_quarantine, named, id).await;
        if !saved.map_err(|error| StepError::store(name, error))? {
            return Ok(false);
        }
        // Unique without chance, which a simulation could not repeat.
        let upload = UploadId(registry.incarnation() ^ u128::from(registry.time().0));
        // Once its lease is over, what lies under the key may be the next upload's.
        let time = self.holdings.upload_lease / 2;
        let until = Instant::now() + time;
        let begin = |store: &str| registry.begin_upload(id, upload, store.to_owned(), 0, None);
        let begun = match begin(name).await {
            // Staging takes an image that has no formats yet, and keeps others out just as well.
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
                tracing::warn!(image.id = %id, store = name, %error, "what keeps uploads out stays");
                false
            }
            // The removal may still happen: the upload stays until its lease is over, and is resolved as any dead one.
            Err(error) => return Err(StepError::store(name, error)),
        };
        if removed {
            self.holdings.counters.orphans_reaped.add(1);
            tracing::warn!(image.id = %id, store = name, "removed what kept an upload out");
        }
        match registry.abort_upload(id, upload).await {
            Ok(()) | Err(Error::Rejected(_)) => Ok(removed),
            Err(error) => Err(error.into()),
        }
    }
}
