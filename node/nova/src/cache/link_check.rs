//! The inputs and the result of comparing the links with the catalog. An update reuses the result while the inputs stay
//! the same, and corrects it if only some images have changed, so it does no work for an image that is only offered.

use std::{
    collections::{BTreeSet, HashSet},
    fs,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use glimpse_base::ImageId;
use imbl::{OrdMap, ordmap::DiffItem};

use super::{
    Nova,
    catalog::Catalog,
    disks::BackingFiles,
    scan::{Disks, ScannedFile},
};
use crate::mount::layout::ImageName;

/// Two changes of a directory within this time may give it the same modification time.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);

/// Everything that decides which links stay, on a host where the edge can make links.
pub(super) struct LinkInputs {
    /// When an entry of Nova's cache was last added, replaced or removed. `None` if it is not certain that the check has
    /// seen all changes up to that time.
    pub(super) modified: Option<SystemTime>,
    files: Vec<PathBuf>,
    disks: BackingFiles,
    failed: Vec<ImageName>,
    catalog: Arc<Catalog>,
}

impl LinkInputs {
    /// Returns `None` if some cannot be read. Blocks on disk I/O.
    pub(super) fn read(
        nova: &Nova,
        catalog: &Arc<Catalog>,
        files: &[ScannedFile<'_>],
        disks: &Disks,
        failed: Vec<ImageName>,
    ) -> Option<Self> {
        let modified = fs::metadata(&nova.base.path).ok()?.modified().ok()?;
        let is_settled = modified
            .elapsed()
            .is_ok_and(|age| age >= TIMESTAMP_RESOLUTION);
        Some(Self {
            modified: is_settled.then_some(modified),
            files: files.iter().map(|found| found.file.path.clone()).collect(),
            disks: disks.0.as_ref().ok()?.clone(),
            failed,
            catalog: Arc::clone(catalog),
        })
    }

    /// Returns the images that were added, changed or removed since `before`, or `None` if the host has changed too.
    pub(super) fn changed_images(&self, before: &Self) -> Option<BTreeSet<ImageId>> {
        if self.files != before.files || self.disks != before.disks || self.failed != before.failed
        {
            return None;
        }
        let ids = before
            .catalog
            .diff(&self.catalog)
            .map(|change| match change {
                DiffItem::Add(id, _)
                | DiffItem::Remove(id, _)
                | DiffItem::Update { new: (id, _), .. } => *id,
            });
        Some(ids.collect())
    }

    /// Returns true if no entry of Nova's cache has changed since `before`.
    pub(super) fn has_same_entries(&self, before: &Self) -> bool {
        self.modified.is_some() && self.modified == before.modified
    }
}

/// The catalog's images, divided by whether an update has to look at them.
#[derive(Clone, Default)]
pub(super) struct LinkCheck {
    /// The name of each image that has a usable link and no file.
    pub(super) only_linked: OrdMap<ImageId, String>,
    /// All other images, and whether each has a link without a backing file.
    pub(super) others: OrdMap<ImageId, bool>,
}

impl LinkCheck {
    /// Records the result for the images `ids`. `linked` are those whose links have no backing file.
    pub(super) fn record(
        &mut self,
        ids: &BTreeSet<ImageId>,
        catalog: Option<&Catalog>,
        files: &[ScannedFile<'_>],
        linked: &HashSet<ImageId>,
        are_links_usable: bool,
    ) {
        let with_files: HashSet<ImageId> = files.iter().map(|found| found.file.name.id).collect();
        for id in ids {
            self.only_linked.remove(id);
            self.others.remove(id);
            let Some(selected) = catalog.and_then(|catalog| catalog.get(id)) else {
                continue;
            };
            let is_linked = linked.contains(id);
            if is_linked && are_links_usable && !with_files.contains(id) {
                self.only_linked.insert(*id, selected.title.clone());
            } else {
                self.others.insert(*id, is_linked);
            }
        }
    }
}
