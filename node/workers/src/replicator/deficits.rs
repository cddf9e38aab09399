//! Tracks which images are lost and which have too few copies, as of the last time each was examined.

use std::collections::BTreeMap;

use glimpse_data::{copies::roster::Roster, stores::named::Stores};
use glimpse_host::metrics::Metrics;
use glimpse_registry::image::{Image, ImageId};

use super::{decide::ReplicationFacts, single_copies, survey, unavailable};

/// The images that have no healthy copy, no readable one, too few copies or only one. Each maps to the number of the replicator's latest
/// pass over all images at the time when the image was last examined.
#[derive(Default)]
pub(super) struct ReplicaDeficits {
    lost: BTreeMap<ImageId, u64>,
    under_replicated: BTreeMap<ImageId, u64>,
    short_of_reachable: BTreeMap<ImageId, u64>,
    single: BTreeMap<ImageId, u64>,
    unavailable: BTreeMap<ImageId, u64>,
    /// The nodes whose copies do not count for `short_of_reachable`.
    unreachable: Vec<String>,
    /// The stores whose servers do not respond.
    failing_stores: Vec<String>,
    forgotten_before: u64,
}

impl ReplicaDeficits {
    /// Sets the nodes that are unreachable. Returns true if they have changed, so that all images must be examined
    /// again.
    pub(super) fn set_unreachable(&mut self, nodes: Vec<String>) -> bool {
        std::mem::replace(&mut self.unreachable, nodes) != self.unreachable
    }

    /// Notes which stores are unavailable. Returns true if they have changed.
    pub(super) fn set_failing_stores(&mut self, stores: &Stores) -> bool {
        let failing = stores
            .by_name
            .values()
            .filter(|it| it.health.check().is_err());
        let names = failing.map(|named| named.name.clone()).collect();
        std::mem::replace(&mut self.failing_stores, names) != self.failing_stores
    }

    pub(super) fn record_image(
        &mut self,
        stores: &Stores,
        roster: &Roster,
        image: &Image,
        facts: &[ReplicationFacts],
        pass: u64,
    ) {
        let is_lost = image.is_lost() && !image.is_deleted();
        let is_short_without = |nodes: &[String]| {
            !is_lost
                && facts
                    .iter()
                    .any(|one| survey::describe_missing_copies(one, nodes).is_some())
        };
        let is_short = is_short_without(&[]);
        let is_short_now = if self.unreachable.is_empty() {
            is_short
        } else {
            is_short_without(&self.unreachable)
        };
        let is_unavailable =
            unavailable::explain_unavailability(stores, roster, &self.unreachable, image).is_some();
        for (affected, applies) in [
            (&mut self.unavailable, is_unavailable),
            (&mut self.lost, is_lost),
            (&mut self.under_replicated, is_short),
            (&mut self.short_of_reachable, is_short_now),
            (&mut self.single, single_copies::has_one_copy(roster, image)),
        ] {
            if applies {
                affected.insert(image.id, pass)
            } else {
                affected.remove(&image.id)
            };
        }
    }

    /// Forgets the images that were last examined before the completed pass number `pass`. That pass covered all
    /// existing images, so these have been deleted. Returns true for the first call with that pass.
    pub(super) fn forget_before(&mut self, pass: u64) -> bool {
        let is_new = std::mem::replace(&mut self.forgotten_before, pass) != pass;
        if is_new {
            for images in [
                &mut self.lost,
                &mut self.under_replicated,
                &mut self.short_of_reachable,
                &mut self.single,
                &mut self.unavailable,
            ] {
                images.retain(|_, seen| *seen >= pass);
            }
        }
        is_new
    }

    pub(super) fn images_with_one_copy(&self) -> usize {
        self.single.len()
    }

    pub(super) fn update_metrics(&self, metrics: &Metrics) {
        metrics.images_lost.set(self.lost.len() as i64);
        metrics.images_short.set(self.under_replicated.len() as i64);
        metrics
            .images_short_reachable
            .set(self.short_of_reachable.len() as i64);
        metrics
            .images_unavailable
            .set(self.unavailable.len() as i64);
        metrics.images_with_one_copy.set(self.single.len() as i64);
    }
}
