//! Checks the invariants of the simulated storage at every deletion, at every record change, and at the end of a run.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, ChunkName};
use glimpse_data::copies::roster::Roster;
use glimpse_model::image::{Image, Location, PendingDelete};
use glimpse_registry::{Registry, View, testing::image_id};
use glimpse_store::Attempt;
use tokio::time::Instant;

use super::{
    saboteur::{OWNERS, placement},
    sim_storage::{Disk, LOCAL, SimStorage, StorageState},
    time_limits,
};
use crate::simulation::world::{Shared, World};

/// The newest registry state on any running node, and the cluster's members according to it.
pub(super) struct LatestState {
    pub(super) view: View,
    pub(super) roster: Roster,
}

impl LatestState {
    pub(super) fn capture(shared: &Shared) -> Option<Self> {
        let views = Vec::from_iter(shared.registries.lock().values().map(Registry::read_local));
        let view = views.into_iter().max_by_key(View::applied_index)?;
        let roster = Roster::read(&view, Some(""), &BTreeMap::new()).ok()?;
        Some(Self { view, roster })
    }

    /// Returns the disk that holds a copy, or `None` if its node has left the cluster.
    pub(super) fn disk_of(&self, copy: &Location) -> Option<Disk> {
        if copy.store == LOCAL {
            Some(Disk::Local(self.roster.member(copy.holder()?)?.raft_id))
        } else {
            Some(Disk::for_store(&copy.store, 0))
        }
    }

    /// Returns true if each owner's recorded usage matches its images.
    fn is_usage_correct(&self) -> bool {
        let images = self.view.images_from(0, usize::MAX).unwrap();
        OWNERS.iter().all(|(owner, _)| {
            let own = images.iter().filter(|image| {
                image.attributes.owner.as_deref() == Some(owner) && !image.is_deleted()
            });
            let bytes = own.map(|image| image.size.unwrap_or(0) * image.locations.len() as u64);
            self.view.usage(owner).unwrap() == (bytes.sum(), 0)
        })
    }

    /// Returns true if the image is stored where the placement rules require, and not on any draining node.
    fn is_placed(&self, image: &Image) -> bool {
        let here = image.copies().filter(|copy| copy.store == LOCAL);
        let holders = BTreeSet::from_iter(here.filter_map(|copy| copy.holder().map(str::to_owned)));
        let takers = self.roster.candidates(image.id, LOCAL);
        let mut rules = placement()
            .into_iter()
            .filter(|rule| rule.selects(image, self.view.time()));
        holders.iter().all(|node| takers.contains(&node.as_str()))
            && rules.all(|rule| {
                if rule.store == LOCAL {
                    holders
                        == takers
                            .iter()
                            .take(rule.copies)
                            .map(|&node| node.to_owned())
                            .collect()
                } else {
                    image.is_in(&rule.store)
                }
            })
    }
}

fn is_imported(image: &Image) -> bool {
    image
        .import
        .as_ref()
        .is_some_and(|import| import.task.is_some())
}

impl StorageState {
    /// Returns true if the image has exactly the objects that its record lists, all are healthy, and no operation is in
    /// progress.
    pub(super) fn is_settled(&self, known: &LatestState, image: &Image) -> bool {
        let is_sound = |copy: Location| {
            let disk = known
                .disk_of(&copy)
                .filter(|disk| self.is_healthy(image.id, *disk))?;
            (copy.defect().is_none() && copy.url == self.url(disk, &image.id.to_string()))
                .then_some(disk)
        };
        let disks: Option<BTreeSet<_>> = image.copies().map(is_sound).collect();
        disks == Some(self.disks_of(image.id))
            && image.copies().count() == self.disks_of(image.id).len()
            && image.upload.is_none()
            && !is_imported(image)
            && !self.late_deletes.contains_key(&image.id)
            // Unfinished uploads matter only if the image has no data. Otherwise the reaper leaves them alone.
            && !(image.locations.is_empty() && self.has_attempts(image.id))
            && known
                .view
                .copies_pending_deletion(image.id)
                .is_ok_and(|leaving| leaving.is_empty())
            && (image.locations.is_empty() || known.is_placed(image))
    }

    /// Returns true if each chunk of the image is intact on some disk or in a cache.
    fn is_repairable(&self, id: ImageId) -> bool {
        let size = CHUNK_SIZE as usize;
        let mut chunks = self.ground_truth[&id].data.chunks(size).enumerate();
        chunks.all(|(index, chunk)| {
            let has_chunk =
                |disk| self.objects[&(id, disk)].data.chunks(size).nth(index) == Some(chunk);
            self.cached.contains_key(&ChunkName::of([chunk]).0)
                || self.disks_of(id).into_iter().any(has_chunk)
        })
    }

    fn is_consistent(&self, known: &LatestState, id: ImageId) -> bool {
        match known.view.image(id) {
            // A soft-deleted image is only repaired once it is restored.
            Ok(Some(image)) if image.is_deleted() => true,
            Ok(Some(image)) if image.is_lost() && self.ground_truth[&id].may_be_lost => true,
            Ok(Some(image)) => self.is_settled(known, &image),
            // The image is gone, so nothing of it may remain. Small IDs are exempt: they are node IDs, which the
            // replicator uses as keys for the probe objects that tell two stores apart.
            Ok(None) => {
                self.disks_of(id).is_empty() && !self.has_attempts(id) || id < image_id(1 << 32)
            }
            Err(_) => false,
        }
    }

    /// Checks each copy that has disappeared from an image's record: it must have gone to the reaper, and the placement
    /// rule must still be met. Nothing is checked once a node has been replaced.
    fn check_holder_changes(&mut self, known: &LatestState, image: &Image) {
        let (id, here) = (image.id, image.copies().filter(|copy| copy.store == LOCAL));
        let now = BTreeSet::from_iter(here.filter_map(|copy| known.disk_of(&copy)));
        let before = self.recorded.insert(id, now.clone()).unwrap_or_default();
        let leaving = known.view.copies_pending_deletion(id).unwrap_or_default();
        if !self.was_replaced {
            for disk in before.difference(&now) {
                let is_queued = leaving
                    .iter()
                    .any(|copy| known.disk_of(copy) == Some(*disk));
                // Exempt sabotaged images: if a location pointed to a wrong key, the deletion was recorded under that
                // key.
                let is_gone =
                    self.deleted.contains(&(id, *disk)) || self.ground_truth[&id].was_damaged;
                assert!(
                    is_queued || is_gone,
                    "the copy of {id} on {disk:?} is forgotten"
                );
                let mut rules = placement().into_iter().filter(|rule| rule.store == LOCAL);
                let is_short = rules
                    .any(|rule| rule.selects(image, image.updated_at) && now.len() < rule.copies);
                assert!(!is_short, "{id} gives up a copy that it needs");
            }
        }
    }

    /// Records how long an image has been inconsistent since faults stopped, and panics if that exceeds the time limit.
    fn check_repair_time(&mut self, known: &LatestState, id: ImageId, since: Instant) {
        let Some(calm) = self.fault_free_since else {
            return;
        };
        let waited = since.max(calm).elapsed();
        self.slowest = self.slowest.max(waited);
        if waited > time_limits::max_total_time() {
            let copies = known.view.image(id).unwrap().map(|image| {
                let told = |copy: Location| (copy.url, copy.metadata);
                (
                    image.attributes.owner.clone(),
                    Vec::from_iter(image.copies().map(told)),
                )
            });
            let disks = Vec::from_iter(
                self.disks_of(id)
                    .into_iter()
                    .map(|disk| (disk, self.is_healthy(id, disk))),
            );
            let (leaving, takers) = (
                known.view.copies_pending_deletion(id),
                known.roster.candidates(id, LOCAL),
            );
            panic!(
                "image {id} is not right after {waited:?}: {copies:?}\non {disks:?}\nleaving {leaving:?}\nfor {takers:?}"
            );
        }
    }
}

impl SimStorage {
    /// Panics if the object that is about to be deleted must be kept.
    pub(super) fn assert_deletable(&self, shared: &Shared, id: ImageId, disk: Disk) {
        let known = LatestState::capture(shared).unwrap();
        let mut state = self.lock();
        state.deleted.insert((id, disk));
        let Some(object) = state.objects.get(&(id, disk)) else {
            return;
        };
        assert!(
            !state.foreign_objects.contains(&id),
            "{id} of another cloud is deleted"
        );
        let is_early = object
            .protected_until
            .is_some_and(|until| Instant::now() < until);
        assert!(!is_early, "{id} is deleted before its grace is over");
        let image = known.view.image(id).ok().flatten();
        assert!(
            !image.as_deref().is_some_and(is_imported),
            "what the import of {id} has put is deleted"
        );
        let mut sound = image
            .iter()
            .flat_map(|image| image.copies())
            .filter(|copy| copy.defect().is_none());
        let is_owned = sound.any(|copy| known.disk_of(&copy) == Some(disk));
        assert!(
            !is_owned || !state.is_healthy(id, disk),
            "the healthy copy of {id} on {disk:?} is deleted"
        );
    }

    /// Panics if the unfinished upload that is about to be discarded belongs to another cloud.
    pub(super) fn assert_discardable(&self, attempt: &Attempt) {
        let is_precious = |id| self.lock().foreign_objects.contains(&id);
        assert!(
            !attempt.key.parse().is_ok_and(is_precious),
            "parts of another cloud's upload are discarded"
        );
    }

    /// Checks the image records that have changed. If `at_open` is set, also checks that no unrepaired inconsistency
    /// has exceeded its time limit.
    pub(super) fn check_changed_records(&self, shared: &Shared, at_open: bool) {
        let (Some(known), mut state) = (LatestState::capture(shared), self.lock()) else {
            return;
        };
        for image in known
            .view
            .changed_after(state.inspected, usize::MAX)
            .unwrap_or_default()
        {
            state.inspected = image.updated_at;
            state.check_holder_changes(&known, &image);
            let is_marked = image.copies().any(|copy| copy.defect().is_some());
            // A defect is legitimate after sabotage, or after a node was replaced: the old node may still have recorded
            // a copy on the disk that left with it.
            let may_be = state.was_replaced
                || state
                    .ground_truth
                    .get(&image.id)
                    .is_some_and(|truth| truth.was_damaged);
            assert!(
                !is_marked || may_be,
                "a copy of {} is defective, and nothing was done to it: {:?} on {:?}",
                image.id,
                Vec::from_iter(image.copies().map(|copy| (copy.url, copy.metadata))),
                state.disks_of(image.id)
            );
        }
        if at_open && let Some(since) = state.miscounted.take() {
            let is_right = known.is_usage_correct();
            let is_in_time =
                |calm: Instant| calm.max(since).elapsed() <= time_limits::max_total_time();
            assert!(
                is_right || state.fault_free_since.is_none_or(is_in_time),
                "an owner's usage stays wrong"
            );
            state.miscounted = (!is_right).then_some(since);
        }
        if at_open {
            for (id, since) in state.unrepaired.clone() {
                if state.is_consistent(&known, id) {
                    state.unrepaired.remove(&id);
                } else {
                    state.check_repair_time(&known, id, since)
                }
            }
        }
    }

    /// Returns true if nothing is left to repair. No inconsistency may have been introduced after `end`.
    pub(super) fn is_fully_repaired(&self, world: &World, end: Instant) -> bool {
        let (Some(known), mut state) = (LatestState::capture(&world.shared), self.lock()) else {
            return false;
        };
        let ids = BTreeSet::from_iter(
            state
                .ground_truth
                .keys()
                .chain(state.objects.keys().map(|(id, _)| id))
                .copied(),
        );
        let wrong = Vec::from_iter(
            ids.into_iter()
                .filter(|id| !state.is_consistent(&known, *id)),
        );
        for id in &wrong {
            state.check_repair_time(&known, *id, end);
        }
        let is_counted_right = known.is_usage_correct();
        let is_in_time = state
            .fault_free_since
            .is_none_or(|calm| calm.max(end).elapsed() <= time_limits::max_total_time());
        assert!(
            is_counted_right || is_in_time,
            "an owner's usage stays wrong"
        );
        wrong.is_empty() && is_counted_right
    }

    /// Returns true if a queued copy belongs to an image that the injected faults have put beyond repair. The reaper
    /// keeps such a copy until the image is deleted, because it may have the last intact version of other chunks.
    pub(crate) fn is_remnant_of_lost_image(
        &self,
        shared: &Shared,
        pending: &PendingDelete,
    ) -> bool {
        let (id, queued) = (pending.image_id, &pending.location);
        let (known, state) = (LatestState::capture(shared).unwrap(), self.lock());
        let object = known
            .disk_of(queued)
            .and_then(|disk| state.objects.get(&(id, disk)));
        let (Some(image), Some(object)) = (known.view.image(id).unwrap(), object) else {
            return false;
        };
        queued.defect().is_none()
            && !image.copies().any(|copy| copy.is_same_copy(queued))
            && image.size == Some(object.data.len() as u64)
            && image.is_lost()
            && state.ground_truth[&id].may_be_lost
            && !state.is_repairable(id)
    }

    /// Records that a node's disks are about to leave the cluster. If `are_gone` is set, also removes their objects.
    pub(crate) fn lose_disks(&self, shared: &Shared, node: u64, are_gone: bool) {
        let known = LatestState::capture(shared);
        let mut state = self.lock();
        state.was_replaced = true;
        let is_its = |disk: &Disk| {
            [Disk::Local(node), Disk::Spool(node), Disk::Staging(node)].contains(disk)
        };
        let held = Vec::from_iter(
            state
                .objects
                .keys()
                .filter(|(_, disk)| is_its(disk))
                .copied(),
        );
        for (id, disk) in held {
            let is_settled = known.as_ref().is_some_and(|known| {
                let image = known.view.image(id).ok().flatten();
                image.is_some_and(|image| state.is_settled(known, &image))
            });
            let survives = is_settled && state.disks_of(id).len() > 1;
            if let Some(truth) = state.ground_truth.get_mut(&id) {
                truth.may_be_lost |= !survives;
            }
            if are_gone {
                state.objects.remove(&(id, disk));
            }
        }
    }
}
