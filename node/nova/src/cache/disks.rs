//! Finds the entries of Nova's image cache that instances' disks name as their backing file. A guest that is stopped or
//! rebooting has no open file, so only its disk shows that it needs the entry. Nova copies kernels, ramdisks and flat
//! disks with `cp -r`, so an instance may also have its own copy of a link.

use std::{
    collections::{BTreeSet, HashMap},
    fs, io,
    path::{Path, PathBuf},
};

use glimpse_format::qcow2::Header;

use super::base::{not_found_as_none, nova_cache_file_name, read_file_start};
use crate::mount::layout::linked_image;

/// How much of a disk is read. QEMU puts the backing file's name right after the header and its few extensions.
const MAX_HEADER_BYTES: u64 = 8 << 10;

/// The file names that disks have as their backing file, each with the formats that those disks expect. A copied
/// link adds the names of its entry and of its file in the view.
pub(super) type BackingFiles = HashMap<String, Vec<String>>;

/// Returns the backing files of all disks below `instances`. Blocks on disk I/O.
pub(super) fn find_instance_backing_files(instances: &Path) -> io::Result<BackingFiles> {
    let mut found = BackingFiles::new();
    visit_backing_files(instances, |_, name, format| {
        found.entry(name).or_default().extend(format)
    })?;
    Ok(found)
}

/// Returns, for each name in [`BackingFiles`], the directories whose disks use it. Nova names those by the instances'
/// IDs. Blocks on disk I/O.
pub(super) fn find_instances_by_backing_file(
    instances: &Path,
) -> io::Result<HashMap<String, BTreeSet<String>>> {
    let mut found = HashMap::<String, BTreeSet<String>>::new();
    visit_backing_files(instances, |file, name, _| {
        let folder = file.parent().and_then(Path::file_name);
        let instance = folder.unwrap_or_default().to_string_lossy();
        found.entry(name).or_default().insert(instance.into_owned());
    })?;
    Ok(found)
}

/// Returns the disks that have `backing_file` as their backing file. Blocks on disk I/O.
pub(super) fn find_disks_with_backing_file(
    instances: &Path,
    backing_file: &str,
) -> io::Result<Vec<PathBuf>> {
    let mut disks = Vec::new();
    visit_backing_files(instances, |file, name, _| {
        if name == backing_file && !file.is_symlink() {
            disks.push(file.to_owned());
        }
    })?;
    Ok(disks)
}

/// Reads the header of every `disk*` file in the directories below `instances`, and calls `visit` with its path and
/// the backing file's name and format. Fails if one cannot be read, because that disk may need any entry.
fn visit_backing_files(
    instances: &Path,
    mut visit: impl FnMut(&Path, String, Option<String>),
) -> io::Result<()> {
    for folder in fs::read_dir(instances)? {
        let folder = folder?.path();
        if folder.ends_with("lost+found") || !has_type(&folder, fs::Metadata::is_dir)? {
            continue;
        }

        let files = not_found_as_none(fs::read_dir(&folder))
            .map_err(|cause| read_error_with_path(&folder, &cause))?;
        for file in files.into_iter().flatten() {
            let file = file?;
            let path = file.path();
            if not_found_as_none(file.file_type())?.is_some_and(|kind| kind.is_symlink())
                && let Some(name) = not_found_as_none(fs::read_link(&path))?
                    .as_deref()
                    .and_then(linked_image)
            {
                let entry = nova_cache_file_name(name.id);
                // This directory is Nova's cache, which may have many thousands of links and has no disks.
                if path.ends_with(&entry) {
                    break;
                }
                visit(&path, entry, None);
                visit(&path, name.to_string(), None);
                continue;
            }

            if !file.file_name().as_encoded_bytes().starts_with(b"disk")
                || !has_type(&path, fs::Metadata::is_file)?
            {
                continue;
            }

            let start = not_found_as_none(read_file_start(&path, MAX_HEADER_BYTES))
                .map_err(|cause| read_error_with_path(&path, &cause))?
                .unwrap_or_default();
            if let Some(header) = Header::parse(&start)
                && let Some(backing) = header.backing_file()
                // Only the file name counts, because Nova in a container may have written another directory.
                && let Some(name) = backing.rsplit(|byte| *byte == b'/').next()
            {
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                visit(&path, text(name), header.backing_format().map(text));
            }
        }
    }
    Ok(())
}

/// Unlike `Path::is_dir` and `Path::is_file`, this does not take an error for absence.
fn has_type(path: &Path, is_wanted: fn(&fs::Metadata) -> bool) -> io::Result<bool> {
    let metadata = not_found_as_none(fs::metadata(path))
        .map_err(|cause| read_error_with_path(path, &cause))?;
    Ok(metadata.as_ref().is_some_and(is_wanted))
}

fn read_error_with_path(path: &Path, cause: &io::Error) -> io::Error {
    io::Error::new(
        cause.kind(),
        format!("cannot read {}: {cause}", path.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_instance_is_not_taken_for_absent() {
        for name in ["other", "instance/disk"] {
            let instances = tempfile::tempdir().unwrap();
            fs::create_dir(instances.path().join("instance")).unwrap();
            assert!(find_instance_backing_files(instances.path()).is_ok());
            // A link to itself cannot be examined, even by root.
            let path = instances.path().join(name);
            std::os::unix::fs::symlink(&path, &path).unwrap();
            assert!(find_instance_backing_files(instances.path()).is_err());
        }
    }
}
