//! Chooses the unused files that give their disk space back: because of their age, the budget, or a disk that fills up.

use std::{
    cmp::Reverse,
    collections::HashMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_host::disk_space::DiskSpace;
use glimpse_mount::layout::ImageName;

use super::{Nova, blocking, plan::choose_evictions, scan::ScannedFile};

/// How often the free space is checked between two updates, while the edge has space to give back.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the free bytes beyond those that unused files must leave for Nova's downloads and the instances' disks: ten
/// times `edge.nova.min_free_space`, or a fifth of a small disk. Blocks on disk I/O.
pub(super) fn spare_bytes(nova: &Nova) -> io::Result<i128> {
    let disk = DiskSpace::of(&nova.base.instances)?;
    let minimum = nova.config.min_free_space;
    let reserve = (disk.total / 5).clamp(minimum, minimum.saturating_mul(10));
    Ok(i128::from(disk.free) - i128::from(reserve))
}

/// Returns when [`spare_bytes`] is negative.
pub(super) async fn wait_for_shortage(nova: &Arc<Nova>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let nova = Arc::clone(nova);
        if blocking(move || spare_bytes(&nova))
            .await
            .is_ok_and(|spare| spare < 0)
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
    /// bytes. Seeded and incomplete images follow, but only to free the `shortage` on the disk.
    pub(super) fn mark_for_eviction(
        &mut self,
        files: &mut [ScannedFile<'_>],
        max_age: Option<Duration>,
        wanted: u64,
        shortage: u64,
    ) {
        let before = std::mem::take(&mut self.0);
        let mut lazy = Vec::new();
        let mut others = Vec::new();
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
            } else if found.has_unused_data() {
                others.push((found, usage));
            }
        }

        lazy.sort_by_cached_key(|(found, _)| Reverse(self.age(found)));
        others.sort_by_key(|(found, _)| (self.0.get(&found.file.name).copied(), found.file.name));
        let rest = shortage.saturating_sub(lazy.iter().map(|(_, usage)| usage).sum());
        let mut chosen = choose_evictions(lazy, wanted.max(shortage));
        chosen.extend(choose_evictions(others, rest));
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
