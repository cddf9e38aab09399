//! Reads, copies and removes the edge's files from outside the edge.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use glimpse_base::ImageId;
use glimpse_cache::CHUNK_SIZE;
use glimpse_edge::state_file::read_checksummed_json;
use serde::Deserialize;

use super::Host;
use crate::{
    cache::{
        base::{Entry, not_found_as_none, nova_cache_file_name},
        disks::find_instances_by_backing_file,
    },
    mount::{
        chunk_map::ChunkMap,
        layout::{ImageName, linked_image},
    },
};

/// The part of a lazy image's state file that matters here.
#[derive(Deserialize)]
struct SavedStage {
    size: u64,
    stage: String,
}

impl Host {
    /// Returns the links into the view: the entries of Nova's cache, and the instances' own copies of them.
    pub(super) fn find_links(&self) -> io::Result<Vec<(PathBuf, ImageName)>> {
        let mut links = Vec::new();
        for folder in list(&self.base.instances)? {
            if folder.ends_with("lost+found") || !folder.is_dir() {
                continue;
            }
            for path in list(&folder)? {
                let name = fs::read_link(&path).ok().as_deref().and_then(linked_image);
                links.extend(name.map(|name| (path, name)));
            }
        }
        Ok(links)
    }

    pub(super) fn backing_files(&self) -> io::Result<Vec<ImageName>> {
        let paths = list(&self.layout.images())?.into_iter();
        Ok(paths
            .filter_map(|path| path.file_name()?.to_str()?.parse().ok())
            .collect())
    }

    /// Returns the stage in the image's state file, unless the backing file is missing or has the wrong size.
    fn stage(&self, name: ImageName) -> Option<String> {
        let saved: SavedStage =
            read_checksummed_json(&self.layout.images(), &format!("{name}.state"))?;
        let file = fs::symlink_metadata(self.layout.backing_file(name)).ok()?;
        (file.is_file() && file.len() == saved.size).then_some(saved.stage)
    }

    /// Returns true if the image has been opened, after which a running edge completes it.
    pub(super) fn is_started(&self, name: ImageName) -> bool {
        self.stage(name).is_some_and(|stage| stage != "offered")
    }

    /// Returns true if the edge has verified and synced the image's backing file.
    pub(super) fn is_complete(&self, name: ImageName) -> bool {
        self.stage(name).is_some_and(|stage| stage == "complete")
    }

    /// Returns the complete files of the images that a disk uses although their entry has been removed.
    pub(super) fn find_files_without_entry(&self) -> io::Result<Vec<PathBuf>> {
        let users = find_instances_by_backing_file(&self.base.instances)?;
        let mut files = Vec::new();
        for name in self.backing_files()? {
            if users.contains_key(&nova_cache_file_name(name.id))
                && self.is_complete(name)
                && self.base.entry(name.id)? == Entry::Absent
            {
                files.push(self.layout.backing_file(name));
            }
        }
        Ok(files)
    }

    pub(super) fn size_and_missing_bytes(&self, name: ImageName) -> io::Result<(u64, u64)> {
        let map = ChunkMap::open(&self.layout, name)?;
        let missing = map.missing_chunks()?.count();
        Ok((map.size(), missing as u64 * u64::from(CHUNK_SIZE)))
    }

    /// Gives an instance the file that Nova meant to copy. A hard link would let it change the cached image.
    pub(super) fn replace_copied_link(&self, link: &Path, name: ImageName) -> io::Result<()> {
        let copy = link.with_file_name(".glimpse-copy");
        let replaced = fs::copy(self.layout.backing_file(name), &copy)
            .and_then(|_| File::open(&copy)?.sync_all())
            .and_then(|()| {
                // A rebuild during the copy may have put another image's file there.
                if fs::read_link(link).ok().as_deref().and_then(linked_image) != Some(name) {
                    return Err(io::ErrorKind::WouldBlock.into());
                }
                fs::rename(&copy, link)
            });
        if replaced.is_err() {
            drop(fs::remove_file(&copy));
        }
        replaced?;
        File::open(link.with_file_name("."))?.sync_all()
    }

    /// Removes the files of a stopped edge, whose hard links would keep the space that Nova frees. Open files go on
    /// working.
    pub(super) fn remove_own_files(&self) -> io::Result<()> {
        let users = find_instances_by_backing_file(&self.base.instances)?;
        for folder in [self.layout.images(), self.base.seeds_directory()] {
            for path in list(&folder)? {
                // Without an entry, the file may be the only copy of what a disk needs.
                if let Some(id) = image_of(&path)
                    && users.contains_key(&nova_cache_file_name(id))
                    && self.base.entry(id)? == Entry::Absent
                {
                    continue;
                }
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

fn image_of(path: &Path) -> Option<ImageId> {
    path.file_name()?.to_str()?.split('.').next()?.parse().ok()
}

/// Returns the paths in a directory, or none if it has been removed.
fn list(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = not_found_as_none(fs::read_dir(folder))?
        .into_iter()
        .flatten();
    entries
        .map(|entry| entry.map(|found| found.path()))
        .collect()
}
