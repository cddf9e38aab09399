//! Tracks which images are lost and which have too few copies, as of the last time each was examined.

use std::{collections::BTreeMap, sync::atomic::Ordering};

use glimpse_base::ImageId;
use glimpse_data::{copies::roster::Roster, stores::named::Stores};
use glimpse_model::image::Image;
use glimpse_registry::{Error, View};

use super::{
    copy_count::{self, Outages},
    decide::ReplicationFacts,
};
use crate::{copies::storage_context::StorageContext, metrics::WorkerMetrics};

/// The search for deleted images leaves a kind of deficit once it has met this many images that still exist.
const MAX_EXISTING_CHECKED: usize = 32;

/// The images that have no healthy copy, no readable one, too few copies or only one. Each maps to the number of the
/// replicator's latest pass over all images at the time when the image was last examined.
#[derive(Default)]
pub(super) struct ReplicaDeficits {
    lost: BTreeMap<ImageId, u64>,
    under_replicated: BTreeMap<ImageId, u64>,
    short_of_reachable: BTreeMap<ImageId, u64>,
    single: BTreeMap<ImageId, u64>,
    unavailable: BTreeMap<ImageId, u64>,
    /// The nodes and stores whose copies do not count for `short_of_reachable`.
    outages: Outages,
    /// The number of the last pass that began before `outages` changed.
    outdated_pass: u64,
    forgotten_before: u64,
}

impl ReplicaDeficits {
    /// Notes the current outages. Returns true if they have changed, so that a pass after `pass` must examine all
    /// images again.
    pub(super) fn update_outages(&mut self, storage: &StorageContext, pass: u64) -> bool {
        let outages = Outages::current(storage);
        if outages == self.outages {
            return false;
        }
        self.outages = outages;
        self.outdated_pass = pass;
        self.update_metrics(storage);
        true
    }

    pub(super) fn record_image(
        &mut self,
        stores: &Stores,
        roster: &Roster,
        image: &Image,
        facts: &[ReplicationFacts],
        pass: u64,
    ) {
        let is_lost = copy_count::is_lost(roster, image);
        let no_outages = Outages::default();
        let is_short = !is_lost && no_outages.is_short_of_copies(stores, facts);
        let is_short_now = if self.outages == no_outages {
            is_short
        } else {
            !is_lost && self.outages.is_short_of_copies(stores, facts)
        };
        let unavailability = self.outages.explain_unavailability(stores, roster, image);
        for (affected, applies) in [
            (&mut self.unavailable, unavailability.is_some()),
            (&mut self.lost, is_lost),
            (&mut self.under_replicated, is_short),
            (&mut self.short_of_reachable, is_short_now),
            (&mut self.single, has_one_copy(roster, image)),
        ] {
            if applies {
                affected.insert(image.id, pass)
            } else {
                affected.remove(&image.id)
            };
        }
    }

    /// Forgets the images that were last examined before the completed pass number `pass`. That pass covered all
    /// existing images, so these have been deleted.
    pub(super) fn forget_images_unseen_since_pass(&mut self, pass: u64) {
        if std::mem::replace(&mut self.forgotten_before, pass) != pass {
            for images in self.kinds() {
                images.retain(|_, seen| *seen >= pass);
            }
        }
    }

    /// Forgets deleted images without waiting for a pass, because no changed record announces them. A large count may
    /// stay too high until the next pass, but every count reaches 0 as soon as its last image is gone.
    pub(super) fn forget_deleted_images(&mut self, view: &View) -> Result<(), Error> {
        for images in self.kinds() {
            let (mut deleted, mut existing) = (Vec::new(), 0);
            for id in images.keys() {
                if view.image(*id)?.is_none() {
                    deleted.push(*id);
                } else if existing < MAX_EXISTING_CHECKED {
                    existing += 1;
                } else {
                    break;
                }
            }
            for id in deleted {
                images.remove(&id);
            }
        }
        Ok(())
    }

    fn kinds(&mut self) -> [&mut BTreeMap<ImageId, u64>; 5] {
        [
            &mut self.lost,
            &mut self.under_replicated,
            &mut self.short_of_reachable,
            &mut self.single,
            &mut self.unavailable,
        ]
    }

    pub(super) fn update_metrics(&self, storage: &StorageContext) {
        let metrics = storage.metrics.group::<WorkerMetrics>();
        for (gauge, images) in [
            (&metrics.images_lost, &self.lost),
            (&metrics.images_short, &self.under_replicated),
            (&metrics.images_short_reachable, &self.short_of_reachable),
            (&metrics.images_unavailable, &self.unavailable),
            (&metrics.images_with_one_copy, &self.single),
        ] {
            gauge.set(images.len() as i64);
        }
        let has_counted = &storage.worker_state.has_counted_copies;
        let is_current = self.forgotten_before > self.outdated_pass;
        has_counted.store(is_current, Ordering::Release);
    }
}

/// Returns true if the image exists only on the disk of one node, although the cluster has several.
fn has_one_copy(roster: &Roster, image: &Image) -> bool {
    let [only] = image.locations.as_slice() else {
        return false;
    };
    roster.members.len() > 1
        && !image.is_deleted()
        && only.is_one_copy()
        && roster.is_per_node_store(&only.store)
}
