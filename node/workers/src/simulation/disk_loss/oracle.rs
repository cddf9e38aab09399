//! Compares the nodes' disks with the image records and with what the clients were told.

use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_model::image::Location;
use glimpse_registry::View;

use super::{
    node::STORE,
    state::{Attempt, DiskLossState, Violation},
};

impl DiskLossState {
    /// Records that the client is told of the upload's success, and checks that two nodes have a copy. A disk that was
    /// lost after it got its copy counts, because no sender can rule that out.
    pub(super) fn acknowledge(&mut self, upload: u128, location: &Location) {
        self.attempt(upload).is_acknowledged = true;
        let attempt = &self.uploads[&upload];
        if self.holders(attempt, location).len() < 2 {
            self.violations
                .push((Violation::TooFewCopies, attempt.image));
        }
    }

    /// Checks, after all uploads have ended, that no image is lost and that failed uploads have left no data.
    pub(super) fn check_final_state(&mut self, view: &View) {
        let mut recorded = Vec::<(ImageId, &Bytes)>::new();
        for attempt in self.uploads.values() {
            let image = view.image(attempt.image).unwrap().unwrap();
            let is_recorded = image
                .manifest
                .is_some_and(|one| one.name == attempt.manifest);
            let holders = image.locations.first().map(|at| self.holders(attempt, at));
            let holders = holders.unwrap_or_default();
            let survives = is_recorded && holders.iter().any(|node| Some(*node) != self.lost);
            if (is_recorded || attempt.is_acknowledged) && !survives {
                self.violations.push((Violation::Lost, attempt.image));
            }
            if is_recorded {
                recorded.push((attempt.image, &attempt.data));
            }
        }
        for (node, disk) in &self.disks {
            for (id, data) in &disk.objects {
                let is_exempt = Some(*node) == self.lost || disk.abandoned.contains(id);
                if !is_exempt && !recorded.contains(&(*id, data)) {
                    self.violations.push((Violation::Leftover, *id));
                }
            }
        }
    }

    /// Checks, after all imports have ended, that each image has every copy that it lists in the nodes' directories,
    /// and at least two. Returns the number of images with such copies.
    pub(super) fn check_imported_images(&mut self, view: &View) -> usize {
        let mut count = 0;
        for image in view.images_from(0, usize::MAX).unwrap() {
            let Some(location) = image.locations.iter().find(|at| at.store == STORE) else {
                continue;
            };
            let manifest = image.manifest.unwrap().name;
            let mut attempts = self.uploads.values();
            let attempt = attempts.find(|one| one.manifest == manifest).unwrap();
            if self.holders(attempt, location).len() < location.copies().len().max(2) {
                self.violations.push((Violation::MissingCopy, image.id));
            }
            count += 1;
        }
        count
    }

    /// Returns the nodes that `location` names and whose disks have the attempt's exact data and its manifest.
    pub(super) fn holders(&self, attempt: &Attempt, location: &Location) -> Vec<u64> {
        let copies = location.copies();
        let holders = self.disks.iter().filter(|(_, disk)| {
            copies
                .iter()
                .any(|copy| copy.holder() == Some(disk.name.as_str()))
                && disk.objects.get(&attempt.image) == Some(&attempt.data)
                && disk.manifests.contains(&attempt.manifest)
        });
        holders.map(|(node, _)| *node).collect()
    }
}
