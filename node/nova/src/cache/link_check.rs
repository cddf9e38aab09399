//! The inputs and the result of comparing the links with the catalog. An update reuses the result while the inputs stay
//! the same, so it does no work for an image that is only offered.

use std::{
    collections::HashSet,
    fs,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use glimpse_base::ImageId;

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
#[derive(PartialEq, Eq)]
pub(super) struct LinkInputs {
    /// When an entry of Nova's cache was last added, replaced or removed.
    modified: SystemTime,
    files: Vec<PathBuf>,
    disks: BackingFiles,
    failed: Vec<ImageName>,
    /// `Arc` compares the pointers first, so only a new listing is compared image by image.
    catalog: Arc<Catalog>,
}

impl LinkInputs {
    /// Returns `None` if a later change could go unnoticed. Blocks on disk I/O.
    pub(super) fn read(
        nova: &Nova,
        catalog: &Arc<Catalog>,
        files: &[ScannedFile<'_>],
        disks: &Disks,
        failed: Vec<ImageName>,
    ) -> Option<Self> {
        let modified = fs::metadata(&nova.base.path).ok()?.modified().ok()?;
        if modified.elapsed().ok()? < TIMESTAMP_RESOLUTION {
            return None;
        }
        Some(Self {
            modified,
            files: files.iter().map(|found| found.file.path.clone()).collect(),
            disks: disks.0.as_ref().ok()?.clone(),
            failed,
            catalog: Arc::clone(catalog),
        })
    }
}

/// The catalog's images, divided by whether an update has to look at them.
#[derive(Default)]
pub(super) struct LinkCheck {
    /// The ID and the name of each image that has a usable link and no file.
    pub(super) only_linked: Vec<(ImageId, String)>,
    /// All other images, and whether each has a link without a backing file.
    pub(super) others: Vec<(ImageId, bool)>,
}

impl LinkCheck {
    /// `linked` are the images whose links have no backing file.
    pub(super) fn new(
        catalog: Option<&Catalog>,
        files: &[ScannedFile<'_>],
        linked: &HashSet<ImageId>,
        are_links_usable: bool,
    ) -> Self {
        let with_files: HashSet<ImageId> = files.iter().map(|found| found.file.name.id).collect();
        let mut check = Self::default();
        for (id, selected) in catalog.into_iter().flatten() {
            let is_linked = linked.contains(id);
            if is_linked && are_links_usable && !with_files.contains(id) {
                check.only_linked.push((*id, selected.title.clone()));
            } else {
                check.others.push((*id, is_linked));
            }
        }
        check
    }
}
