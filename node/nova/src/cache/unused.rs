//! Finds the files in Nova's image cache that no disk needs. With disks in Ceph, Nova imports such a file for each new
//! server and never asks for a clone, so `glimpse doctor clones` names them. All functions block on disk I/O.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use glimpse_base::disk_space::is_on_network_file_system;

use super::{base::not_found_as_none, disks::find_instance_backing_files};
use crate::mount::layout::Layout;

/// The length of a SHA-1 in hexadecimal digits. Other files in the cache, such as empty swap disks, are no images.
const ENTRY_NAME_LENGTH: usize = 40;

/// The images in Nova's cache.
#[derive(Debug, Default)]
pub struct CachedImages {
    /// The files that no disk has as its backing file, sorted.
    pub unused: Vec<PathBuf>,
    /// The number of entries that are backing files.
    pub used: usize,
}

/// Sorts the images in the cache `base` by whether a disk below `instances` uses them. Fails if that is not certain.
pub fn sort_cached_images(instances: &Path, base: &Path) -> io::Result<CachedImages> {
    let Some(entries) = not_found_as_none(fs::read_dir(base))? else {
        return Ok(CachedImages::default());
    };
    if is_on_network_file_system(base)? || is_on_network_file_system(instances)? {
        return Err(io::Error::other(
            "it is on a shared file system, so other hosts may use its files",
        ));
    }

    // List the entries first, so that a disk that is made meanwhile still protects its backing file.
    let entries = entries.collect::<io::Result<Vec<_>>>()?;
    let backing_files = find_instance_backing_files(instances)?;

    let mut images = CachedImages::default();
    for entry in entries {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.len() != ENTRY_NAME_LENGTH || !name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            continue;
        }
        if backing_files.contains_key(&name) {
            images.used += 1;
        } else if entry.file_type()?.is_file() {
            images.unused.push(entry.path());
        }
    }
    images.unused.sort();
    Ok(images)
}

/// Returns true if an edge has filled the cache of these instances, and `glimpse edge leave` has not ended that.
pub fn is_filled_by_edge(instances: &Path) -> bool {
    let layout = Layout::new(instances);
    layout.root().exists() && !layout.leave_marker().exists()
}
