//! The links of lazy images that have no backing file yet. There can be tens of thousands, so they are not synced, get
//! no lock files, and are read only once. All functions block on disk I/O.

use std::{
    collections::{BTreeSet, HashMap},
    ffi::OsString,
    fs, io,
    os::unix::fs::DirEntryExt as _,
    path::Path,
};

use glimpse_base::ImageId;

use super::{
    Nova,
    base::{Entry, create_link, not_found_as_none, nova_cache_file_name},
};
use crate::{
    confinement::selinux,
    mount::layout::{ImageName, linked_image},
};

/// The links into the view at the latest scan: the inode and the target of each entry.
#[derive(Default)]
pub(super) struct Links(HashMap<OsString, (u64, ImageName)>);

impl Links {
    /// Returns the targets of all links into the view.
    pub(super) fn scan(&mut self, nova: &Nova) -> io::Result<Vec<ImageName>> {
        nova.metrics.nova_scans.inc();
        let mut links = HashMap::with_capacity(self.0.len());
        for found in fs::read_dir(&nova.base.path)? {
            let found = found?;
            if !found.file_type().is_ok_and(|kind| kind.is_symlink()) {
                continue;
            }
            let entry = found.file_name();
            let target = match self.0.get(&entry) {
                Some((inode, name)) if *inode == found.ino() => Some(*name),
                Some(_) | None => read_and_label(&found.path()),
            };
            links.extend(target.map(|name| (entry, (found.ino(), name))));
        }
        self.0 = links;
        Ok(self.0.values().map(|(_, name)| *name).collect())
    }

    /// Makes the next scan read an image's link again. A new link may have the inode of the one that it replaces.
    pub(super) fn forget(&mut self, id: ImageId) {
        self.0.remove(&OsString::from(nova_cache_file_name(id)));
    }
}

/// Returns the target of a link into the view. The link may lack its SELinux label: it may be of release 0.3.0, or the
/// edge may have been killed while making it.
fn read_and_label(link: &Path) -> Option<ImageName> {
    let name = linked_image(&fs::read_link(link).ok()?)?;
    if let Err(cause) = selinux::label_link(link) {
        tracing::debug!(image.id = %name.id, %cause, "cannot label a link");
    }
    Some(name)
}

/// Returns the targets of the links that the images `ids` have.
pub(super) fn read(nova: &Nova, ids: &BTreeSet<ImageId>) -> io::Result<Vec<ImageName>> {
    let mut names = Vec::new();
    for id in ids {
        if let Entry::Link(name) = nova.base.entry(*id)? {
            names.push(name);
        }
    }
    Ok(names)
}

/// Creates an image's link. This needs no lock: it fails if Nova has a file, and Nova's download replaces the link.
pub(super) fn create(nova: &Nova, name: ImageName) -> io::Result<()> {
    if nova.base.has_left() {
        return Err(io::Error::other("the edge has left Nova's cache"));
    }
    create_link(name, &nova.base.path.join(nova_cache_file_name(name.id)))
}

/// Removes an image's link, unless `is_needed`. Fails with `WouldBlock` if Nova is downloading the image.
pub(super) fn remove_unless(
    nova: &Nova,
    name: ImageName,
    is_needed: impl FnOnce() -> io::Result<bool>,
) -> io::Result<()> {
    let base = &nova.base;
    let entry = nova_cache_file_name(name.id);
    // Nova creates the lock file before a download, so without one no download is about to replace the link.
    let has_lock_file = base.locks.join(format!("nova-{entry}")).try_exists()?;
    let _locked = has_lock_file
        .then(|| base.lock_image_entry(name.id))
        .transpose()?;
    if !is_needed()? && base.entry(name.id)? == Entry::Link(name) {
        not_found_as_none(fs::remove_file(base.path.join(entry)))?;
    }
    Ok(())
}
