//! Decides which copies of an image count. The metrics, `status`, `doctor` and the console all use this one rule: a
//! copy counts if it has no known defect, and its store and its node work now.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use glimpse_base::ImageId;
use glimpse_cluster::health::CopyCounts;
use glimpse_data::{copies::roster::Roster, services::Services, stores::named::Stores};
use glimpse_model::{
    image::{Image, Location},
    status::Status,
};
use glimpse_registry::{Error, View};
use serde::Serialize;

use super::{Replicator, decide::ReplicationFacts, survey};
use crate::{
    Worker as _,
    copies::storage_context::StorageContext,
    framework::notes,
    metrics::WorkerMetrics,
    store_auditor::{damaged_copies, replacement::unscanned_replacements},
};

/// The names of the nodes and stores that this node cannot reach.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Outages {
    pub(super) nodes: Vec<String>,
    pub(super) stores: Vec<String>,
    /// The node and the store of each directory that hangs or is closed.
    pub(super) directories: Vec<(String, String)>,
}

impl Outages {
    /// Returns the outages that the latest probes have found.
    pub(super) fn current(storage: &StorageContext) -> Self {
        let stores = storage.stores.by_name.values();
        let failing = stores.filter(|named| named.health.check().is_err());
        Self {
            nodes: storage.machine.unreachable_nodes(),
            directories: storage.machine.unreadable_directories(),
            stores: failing.map(|named| named.name.clone()).collect(),
        }
    }

    /// Returns why a copy does not count, or `None` if it does.
    pub(super) fn why_copy_is_unusable(
        &self,
        stores: &Stores,
        roster: &Roster,
        image: ImageId,
        copy: &Location,
    ) -> Option<String> {
        let name = &copy.store;
        let Some(named) = stores.for_location(image, copy) else {
            return Some(format!("store {name:?} is not configured"));
        };
        if let Some(defect) = copy.defect() {
            return Some(format!("the copy in store {name:?} is {defect}"));
        }
        if self.stores.contains(&named.name) {
            return Some(format!("store {name:?} is unavailable"));
        }

        let holder = if roster.is_per_node_store(name) {
            copy.holder()
        } else {
            None
        };
        // This node reads a shared directory itself.
        let reader = holder.or(roster.me.as_deref());
        for (node, store) in &self.directories {
            if *store == named.name && reader.is_none_or(|reader| reader == node) {
                return Some(format!("store {name:?} is unavailable on node {node}"));
            }
        }

        let node = holder?;
        if roster.has_holder_left(copy) {
            return Some(format!("node {node} was removed"));
        }
        let is_away = !roster.is_up(node) || self.nodes.iter().any(|name| name == node);
        is_away.then(|| format!("node {node} is unreachable"))
    }

    /// Returns why no copy of an image with data is readable, or `None` if one is.
    pub(super) fn explain_unavailability(
        &self,
        stores: &Stores,
        roster: &Roster,
        image: &Image,
    ) -> Option<String> {
        if !matches!(image.status, Status::Active | Status::Deactivated) {
            return None;
        }
        let cause_of = |copy: Location| self.why_copy_is_unusable(stores, roster, image.id, &copy);
        let causes: Vec<String> = image.copies().map(cause_of).collect::<Option<_>>()?;
        (!causes.is_empty()).then(|| causes.join(", and "))
    }

    /// Returns true if any store has fewer copies of an image than it should.
    pub(super) fn is_short_of_copies(&self, stores: &Stores, facts: &[ReplicationFacts]) -> bool {
        facts
            .iter()
            .any(|one| survey::describe_missing_copies(stores, one, self).is_some())
    }
}

/// Returns true if each copy of an image is defective, or was on the own disk of a node that has been removed.
pub(super) fn is_lost(roster: &Roster, image: &Image) -> bool {
    let is_gone = |copy: Location| {
        copy.defect().is_some()
            || roster.has_holder_left(&copy) && roster.is_per_node_store(&copy.store)
    };
    !image.is_deleted() && !image.locations.is_empty() && image.copies().all(is_gone)
}

/// The state of one image's copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct CopyCount {
    /// The number of copies in the image's record.
    pub recorded: usize,
    /// The number of copies that count.
    pub readable: usize,
    /// Whether fewer copies count than the image should have. False if the image is lost.
    pub short: bool,
    /// Whether every copy is defective or on a removed node.
    pub lost: bool,
}

/// Counts the copies of images, given the members, outages and damaged copies at the time of its creation.
///
/// Unlike the replicator, it does not wait for the recheck of a damaged copy, because downloads fail from the start.
pub struct CopyCounter {
    storage: Arc<StorageContext>,
    roster: Roster,
    outages: Outages,
    damaged: BTreeMap<ImageId, Vec<Location>>,
}

impl CopyCounter {
    /// Creates a counter for one report, without contacting any node or store.
    pub fn new(services: &Arc<Services>, view: &View) -> Result<Self, Error> {
        let storage = StorageContext::from_services(services);
        Ok(Self {
            roster: storage.roster(view)?,
            outages: Outages::current(&storage),
            damaged: damaged_copies(&services.registry)?,
            storage,
        })
    }

    /// Counts the copies of an image.
    pub fn count(&self, image: &Image) -> CopyCount {
        // Only a confirmed defect makes an image lost.
        let lost = is_lost(&self.roster, image);

        let marked = self.mark_damaged_copies(image);
        let image: &Image = &marked;
        let facts = survey::gather_replication_facts(&self.storage, &self.roster, image);
        let readable = image
            .copies()
            .filter(|copy| self.unusable_copy_reason(image.id, copy).is_none());
        let stores = &self.storage.stores;
        CopyCount {
            recorded: image.copies().count(),
            readable: readable.count(),
            short: !lost && self.outages.is_short_of_copies(stores, &facts),
            lost,
        }
    }

    /// Counts the images that have a damaged copy and no readable one.
    pub fn count_unreadable_damaged_images(&self, view: &View) -> Result<usize, Error> {
        let (stores, roster) = (&self.storage.stores, &self.roster);
        let mut count = 0;
        for id in self.damaged.keys() {
            if let Some(image) = view.image(*id)? {
                let marked = self.mark_damaged_copies(&image);
                let cause = self.outages.explain_unavailability(stores, roster, &marked);
                count += usize::from(cause.is_some());
            }
        }
        Ok(count)
    }

    /// Returns the image as it will be recorded once the defects of its copies are confirmed.
    fn mark_damaged_copies<'a>(&self, image: &'a Image) -> Cow<'a, Image> {
        let mut marked = Cow::Borrowed(image);
        for copy in self.damaged.get(&image.id).into_iter().flatten() {
            let locations = marked.locations_with(Some(copy), Some(copy.clone()));
            marked.to_mut().locations = locations;
        }
        marked
    }

    /// Returns why a copy does not count, or `None` if it does.
    pub fn unusable_copy_reason(&self, image: ImageId, copy: &Location) -> Option<String> {
        self.outages
            .why_copy_is_unusable(&self.storage.stores, &self.roster, image, copy)
    }
}

/// Returns true if the replicator may run, and has examined every image since the last outage began or ended. The
/// counts are also unknown until each replacement node has checked which copies it has.
fn are_replica_counts_current(services: &Services) -> bool {
    let registry = &services.registry;
    let settings = notes::settings(registry, Replicator::NAME);
    let configured = &services.config.workers.replicator.window;
    let window = settings.window.as_ref().unwrap_or(configured);
    let state = &services.data.workers;
    state.has_counted_copies.load(Ordering::Acquire)
        && !notes::is_paused(registry, Replicator::NAME)
        && window.is_open(registry.clock())
        && unscanned_replacements(registry).is_ok_and(|nodes| nodes.is_empty())
}

/// Returns the replicator's numbers of images that lack copies.
pub fn count_images_lacking_copies(services: &Services) -> CopyCounts {
    let metrics = services.metrics.group::<WorkerMetrics>();
    CopyCounts {
        lost: metrics.images_lost.get(),
        short_of_copies: metrics.images_short.get(),
        short_of_reachable_copies: metrics.images_short_reachable.get(),
        with_one_copy: metrics.images_with_one_copy.get(),
        current: Some(are_replica_counts_current(services)),
    }
}
