//! Tracks which images are lost and which have too few copies, as of the last time each was examined.

use std::collections::BTreeMap;

use glimpse_host::metrics::Metrics;
use glimpse_registry::image::{Image, ImageId};

use super::{decide::ReplicationFacts, survey};

/// The images that have no healthy copy or too few copies. Each maps to the number of the replicator's latest pass over
/// all images at the time when the image was last examined.
#[derive(Default)]
pub(super) struct ReplicaDeficits {
    lost: BTreeMap<ImageId, u64>,
    under_replicated: BTreeMap<ImageId, u64>,
    forgotten_before: u64,
}

impl ReplicaDeficits {
    pub(super) fn record(&mut self, image: &Image, facts: &[ReplicationFacts], pass: u64) {
        let is_lost = image.is_lost() && !image.is_deleted();
        let is_short = !is_lost && facts.iter().any(|one| survey::shortfall(one).is_some());
        for (those, is) in [
            (&mut self.lost, is_lost),
            (&mut self.under_replicated, is_short),
        ] {
            match is {
                true => those.insert(image.id, pass),
                false => those.remove(&image.id),
            };
        }
    }

    /// Forgets the images that were last examined before the completed pass number `pass`. That pass covered all
    /// existing images, so these have been deleted.
    pub(super) fn forget_before(&mut self, pass: u64) {
        if std::mem::replace(&mut self.forgotten_before, pass) != pass {
            self.lost.retain(|_, seen| *seen >= pass);
            self.under_replicated.retain(|_, seen| *seen >= pass);
        }
    }

    pub(super) fn observe(&self, metrics: &Metrics) {
        metrics.images_lost.set(self.lost.len() as i64);
        metrics.images_short.set(self.under_replicated.len() as i64);
    }
}
