//! The files that the edge keeps for Nova, and the disk that they are on. Their names and inodes are all that the edge
//! needs to know after a restart. All functions block on disk I/O.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
    sync::atomic::Ordering,
    time::{Duration, SystemTime},
};

use glimpse_base::{
    ImageId,
    disk_space::{DiskSpace, default_space_limit},
};
use glimpse_edge::state_file::list_file_names;
use rustix::{
    fs::{Access, AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, access, utimensat},
    io::Errno,
};

use super::{
    Nova,
    base::{Entry, disk_usage, not_found_as_none},
    catalog::Offer,
    format::{RAW, qemu_format, raw_disk_name},
    plan::Attachment,
};
use crate::mount::layout::ImageName;

/// The least that an empty `edge.nova.budget` allows.
pub(super) const MIN_DEFAULT_BUDGET: u64 = 100 << 30;

const PARTIAL: &str = "part";
pub(super) const TRANSLATION: &str = "translation";

/// A seeded file, or the backing file of a lazy image.
pub(super) struct OwnFile {
    pub(super) name: ImageName,
    /// QEMU's name for the format of a seeded file. `None` for a backing file.
    pub(super) seeded_as: Option<&'static str>,
    pub(super) path: PathBuf,
    /// The disk space in bytes.
    pub(super) usage: u64,
    pub(super) modified: SystemTime,
    inode: u64,
}

impl OwnFile {
    /// Returns QEMU's name for the file's format, or `None` if the file was not made from the data of `offer`.
    pub(super) fn format(&self, offer: &Offer) -> Option<&'static str> {
        if self.name == offer.name {
            return Some(self.seeded_as.unwrap_or(offer.source_format));
        }
        (self.name == raw_disk_name(offer.name)).then_some(RAW)
    }

    pub(super) fn relation_to_cache_entry(&self, entry: Entry) -> Attachment {
        match entry {
            Entry::Absent => Attachment::Absent,
            Entry::Link(name) if name == self.name && self.seeded_as.is_none() => Attachment::Link,
            Entry::File(inode) if inode == self.inode => Attachment::File,
            Entry::Link(_) | Entry::File(_) => Attachment::Other,
        }
    }

    /// Returns true if the edge may no longer write to the file, because libvirt has given it to QEMU's user. The edge
    /// can then neither touch it nor make a hard link to it.
    pub(super) fn is_read_only(&self) -> bool {
        access(&self.path, Access::WRITE_OK) == Err(Errno::ACCESS)
    }

    /// Sets the modification time to now if it is older than `max_age`. The view shows the time of the backing file, so
    /// this never passes through the mount.
    pub(super) fn touch_if_old(&self, max_age: Duration) -> io::Result<()> {
        if self.modified.elapsed().is_ok_and(|age| age >= max_age) && !self.is_read_only() {
            // Setting both times to now needs only write access, where any other change needs ownership.
            let now = Timespec {
                tv_sec: 0,
                tv_nsec: UTIME_NOW,
            };
            let times = Timestamps {
                last_access: now,
                last_modification: now,
            };
            utimensat(CWD, &self.path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    }
}

/// Returns the path of a complete seeded file, which records its format.
pub(super) fn seeded_image_path(nova: &Nova, name: ImageName, format: &str) -> PathBuf {
    nova.base.seeds_directory().join(format!("{name}.{format}"))
}

/// Returns the path of the file that a lazy image has beside its backing file while it is translated from qcow2.
pub(super) fn qcow2_translation_file_path(nova: &Nova, name: ImageName) -> PathBuf {
    nova.layout.images().join(format!("{name}.{TRANSLATION}"))
}

/// Returns a new path for a file that is being seeded. It is random because an aborted attempt may still use its own.
pub(super) fn new_temporary_seed_path(nova: &Nova) -> PathBuf {
    nova.base
        .seeds_directory()
        .join(format!("{:016x}.{PARTIAL}", rand::random::<u64>()))
}

/// Returns the path of a download that later attempts to seed the image continue.
pub(super) fn resumable_seed_path(nova: &Nova, name: ImageName) -> PathBuf {
    nova.base
        .seeds_directory()
        .join(format!("{name}.{PARTIAL}"))
}

/// Returns the edge's files and their total disk space. Translation files and the files of an unfinished seed count
/// only towards the total. The latter are removed unless `keeps_partial`, which gets the name of a resumable one.
pub(super) fn scan_files_and_remove_partials(
    nova: &Nova,
    keeps_partial: impl Fn(Option<ImageName>) -> bool,
) -> io::Result<(Vec<OwnFile>, u64)> {
    let mut files = Vec::new();
    let mut partial_usage = 0;
    for (folder, is_seed) in [
        (nova.base.seeds_directory(), true),
        (nova.layout.images(), false),
    ] {
        for found in fs::read_dir(folder)? {
            let found = found?;
            let (path, file_name) = (found.path(), found.file_name());
            let Some(metadata) = not_found_as_none(found.metadata())?.filter(fs::Metadata::is_file)
            else {
                continue;
            };

            let text = file_name.to_str().unwrap_or_default();
            let (stem, seeded_as) = match text.rsplit_once('.') {
                Some((stem, PARTIAL)) if is_seed => {
                    if keeps_partial(stem.parse().ok()) {
                        partial_usage += disk_usage(&metadata);
                    } else {
                        not_found_as_none(fs::remove_file(&path))?.unwrap_or_default()
                    }
                    continue;
                }
                Some((_, TRANSLATION)) => {
                    partial_usage += disk_usage(&metadata);
                    continue;
                }
                Some((stem, format)) if is_seed => (stem, qemu_format(format)),
                Some(_) | None => (text, None),
            };

            if let Ok(name) = stem.parse::<ImageName>()
                && seeded_as.is_some() == is_seed
            {
                files.push(OwnFile {
                    name,
                    seeded_as,
                    path,
                    usage: disk_usage(&metadata),
                    modified: metadata.modified()?,
                    inode: metadata.ino(),
                });
            }
        }
    }

    let used = partial_usage + files.iter().map(|file| file.usage).sum::<u64>();
    Ok((files, used))
}

/// Returns the images for which the edge has a file.
pub(super) fn images_with_files(nova: &Nova) -> BTreeSet<ImageId> {
    let names =
        list_file_names(&nova.layout.images()).chain(list_file_names(&nova.base.seeds_directory()));
    names
        .filter_map(|name| name.split_once('.')?.0.parse::<ImageId>().ok())
        .collect()
}

/// The limits on the disk space of the edge's files, in bytes.
pub(super) struct Budget {
    /// `edge.nova.budget`, or its default for the disk as it is now. That falls as the instances' disks grow.
    pub(super) limit: u64,
    /// The free space beyond `edge.nova.min_free_space`.
    spare: i128,
}

impl Budget {
    /// `used` is the disk space that the edge's files take.
    pub(super) fn measure(nova: &Nova, used: u64) -> io::Result<Self> {
        let DiskSpace { free, total, .. } = DiskSpace::of(&nova.base.instances)?;
        let default = default_space_limit(MIN_DEFAULT_BUDGET, used, free, total);
        Ok(Self {
            limit: nova.config.budget.unwrap_or(default),
            spare: i128::from(free) - i128::from(nova.config.min_free_space),
        })
    }

    /// Returns the bytes that the edge may add to the `used` ones. A negative result is by how much a limit is exceeded.
    pub(super) fn remaining(&self, used: u64) -> i128 {
        self.spare.min(i128::from(self.limit) - i128::from(used))
    }
}

pub(super) fn at_least_zero(bytes: i128) -> u64 {
    u64::try_from(bytes.max(0)).unwrap_or(u64::MAX)
}

/// Returns true if a lazy image may take `bytes` more. A boot cannot wait for an eviction, so the image may exceed the
/// budget by what the next updates can evict. It cannot borrow disk space that way.
pub(super) fn has_space_for(nova: &Nova, bytes: u64) -> io::Result<bool> {
    if bytes == 0 {
        return Ok(true);
    }
    let (_, used) = scan_files_and_remove_partials(nova, |_| true)?;
    let budget = Budget::measure(nova, used)?;
    let evictable = nova.evictable.load(Ordering::Relaxed);
    Ok(i128::from(bytes) <= budget.remaining(used.saturating_sub(evictable)))
}

/// Locks the edge's directory for as long as the result lives. Hosts may share an instances directory.
pub(super) fn lock_edge_directory(nova: &Nova) -> io::Result<File> {
    let lock = nova.base.try_lock_for_edge()?;
    lock.ok_or_else(|| io::Error::other("it is in use by another edge"))
}
