//! Chooses the unused files that give their disk space back: because of their age, the budget, or a disk that fills up.

use std::{
    cmp::Reverse,
    collections::HashMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::disk_space::DiskSpace;

use super::{Nova, blocking, plan::choose_evictions, scan::ScannedFile};
use crate::mount::layout::ImageName;

/// How often the free space is checked between two updates, while the edge has space to give back.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The free disk space, and how much of it unused files must leave for Nova's downloads and the instances' disks. All
/// values are in bytes.
#[derive(Clone, Copy)]
pub(super) struct FreeSpace {
    free: u64,
    /// What seeded images must leave: `edge.nova.min_free_space`.
    minimum: u64,
    /// What the files of lazy images must leave: ten times the minimum, or a fifth of a small disk.
    reserve: u64,
}

impl FreeSpace {
    /// Blocks on disk I/O.
    pub(super) fn measure(nova: &Nova) -> io::Result<Self> {
        let disk = DiskSpace::of(&nova.base.instances)?;
        let minimum = nova.config.min_free_space;
        Ok(Self {
            free: disk.free,
            minimum,
            reserve: (disk.total / 5).clamp(minimum, minimum.saturating_mul(10)),
        })
    }

    pub(super) fn is_short(self) -> bool {
        self.free < self.reserve
    }

    /// Returns the free space below which one of `files` gives way, or 0 if none can.
    pub(super) fn eviction_threshold(self, files: &[ScannedFile<'_>]) -> u64 {
        let unused = files.iter().filter(|found| found.has_unused_data());
        let thresholds = unused.map(|found| {
            if found.is_unused_seed() {
                self.minimum
            } else {
                self.reserve
            }
        });
        thresholds.max().unwrap_or(0)
    }
}

/// Returns when less than `threshold` bytes are free.
pub(super) async fn wait_for_shortage(nova: &Arc<Nova>, threshold: u64) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let nova = Arc::clone(nova);
        if blocking(move || FreeSpace::measure(&nova))
            .await
            .is_ok_and(|space| space.free < threshold)
        {
            return;
        }
    }
}

/// When each file was last seen in use. The edge cannot touch a file that libvirt has given to QEMU's user.
#[derive(Default)]
pub(super) struct LastUses(HashMap<ImageName, Instant>);

impl LastUses {
    /// Marks the lazy images that have been unused for `max_age`, and the least recently used ones that free `wanted`
    /// bytes or restore the reserve of `space`. Incomplete images follow to restore that reserve, and seeded ones to
    /// restore the minimum.
    pub(super) fn mark_for_eviction(
        &mut self,
        files: &mut [ScannedFile<'_>],
        max_age: Option<Duration>,
        wanted: u64,
        space: FreeSpace,
    ) {
        let before = std::mem::take(&mut self.0);
        let mut lazy = Vec::new();
        let mut incomplete = Vec::new();
        let mut seeded = Vec::new();
        for found in files {
            let (name, usage) = (found.file.name, found.file.usage);
            let last_use = found
                .is_in_use()
                .then(Instant::now)
                .or(before.get(&name).copied());
            self.0.extend(last_use.map(|time| (name, time)));
            if found.is_evictable() {
                if max_age.is_some_and(|max_age| self.age(found) >= max_age) {
                    found.mark_unwanted("it has been unused for as long as Nova keeps an image");
                }
                lazy.push((found, usage));
            } else if found.is_unused_seed() {
                seeded.push((found, usage));
            } else if found.has_unused_data() {
                incomplete.push((found, usage));
            }
        }

        lazy.sort_by_cached_key(|(found, _)| Reverse(self.age(found)));
        for group in [&mut incomplete, &mut seeded] {
            group
                .sort_by_key(|(found, _)| (self.0.get(&found.file.name).copied(), found.file.name));
        }

        // A group gives way only for what is still missing once all groups before it are gone.
        let mut free = space.free;
        let mut chosen = Vec::new();
        for (group, must_be_free) in [
            (lazy, space.reserve.max(free.saturating_add(wanted))),
            (incomplete, space.reserve),
            (seeded, space.minimum),
        ] {
            let missing = must_be_free.saturating_sub(free);
            free = free.saturating_add(group.iter().map(|(_, usage)| usage).sum());
            chosen.extend(choose_evictions(group, missing));
        }
        for found in chosen {
            found.mark_unwanted("its disk space is needed");
        }
    }

    fn age(&self, found: &ScannedFile<'_>) -> Duration {
        let untouched = found.file.modified.elapsed().unwrap_or_default();
        let last_use = self.0.get(&found.file.name);
        last_use.map_or(untouched, |time| untouched.min(time.elapsed()))
    }
}
