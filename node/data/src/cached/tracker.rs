//! Per-image state of this node's cache: access statistics, the prefetch queue, pins and failed prefetches.
//!
//! The state is bounded, lives in memory and is saved to one file in the data directory. A read updates only memory.
//! The file is written periodically and at shutdown, so a crash loses about a minute of statistics. A change to the
//! queue is saved before its request is answered. None of this is in the registry, because it concerns only this node's
//! disk. An unreadable file is replaced by an empty state, since it holds no image data.

mod stats;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use glimpse_base::{ImageId, Timestamp, data_dir::replace};
use glimpse_cache::ManifestName;
use glimpse_config::CacheConfig;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore};

pub use self::stats::AccessStats;
use self::stats::LiveStats;

/// Name of the state file in the data directory.
const STATE_FILE: &str = "CACHED-IMAGES";

/// Maximum number of failed prefetches to remember.
const MAX_FAILURES: usize = 64;

/// A prefetch that was abandoned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefetchFailure {
    /// The image that could not be fetched.
    pub image: ImageId,
    /// The reason, shown to the cache's administrator.
    pub cause: String,
    /// When the prefetch was abandoned.
    pub at: Timestamp,
}

/// Tracks the images that have been requested from this node's cache.
pub struct CachedImageTracker {
    dir: PathBuf,
    /// Maximum number of tracked images.
    max_images: usize,
    max_queued: usize,
    state: RwLock<TrackerState>,
    /// Serializes writes of the state file.
    write_lock: Mutex<()>,
    /// Serializes updates of the set of pinned chunks.
    pub(super) pin_lock: Mutex<()>,
    /// Allows one scan for cached images (`survey`) at a time, because a scan is expensive.
    pub survey_limiter: Arc<Semaphore>,
    /// Wakes the prefetcher.
    pub wake: Notify,
}

#[derive(Default)]
struct TrackerState {
    stats: HashMap<ImageId, LiveStats>,
    queue: VecDeque<ImageId>,
    /// Pinned images, in the order they were pinned.
    pins: Vec<ImageId>,
    /// The images that are pinned only because they match a query in the `pinned_sets` setting.
    pinned_by_sets: HashSet<ImageId>,
    failures: VecDeque<PrefetchFailure>,
    /// Whether there are changes that have not been saved.
    changed: bool,
    /// Time of the oldest download whose statistics have not been saved.
    unsaved_since: Option<Timestamp>,
}

/// The format of the state file.
#[derive(Default, Serialize, Deserialize)]
struct StateFile {
    images: BTreeMap<String, AccessStats>,
    queue: Vec<String>,
    #[serde(default)]
    pinned: Vec<String>,
    #[serde(default)]
    of_sets: Vec<String>,
}

impl CachedImageTracker {
    /// Loads the state file from `dir`, dropping entries beyond the configured limits. Blocks.
    pub fn open(dir: &Path, config: &CacheConfig) -> Self {
        let path = dir.join(STATE_FILE);
        let saved = fs::read(&path)
            .and_then(|text| serde_json::from_slice(&text).map_err(io::Error::other));
        let saved: StateFile = saved.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "cannot read the cache state file; starting with empty statistics and an empty queue"
                );
            }
            StateFile::default()
        });

        let pins: Vec<_> = parse_ids(&saved.pinned)
            .take(config.max_image_stats)
            .collect();
        let mut queue: VecDeque<_> = parse_ids(&saved.queue).take(config.queue).collect();
        // Queue the pinned images again to restore any chunks lost meanwhile, for example because the cache was
        // shrunk.
        for id in &pins {
            if queue.len() < config.queue && !queue.contains(id) {
                queue.push_back(*id);
            }
        }

        let images = saved.images.into_iter();
        let stats = images.filter_map(|(id, stats)| Some((id.parse().ok()?, stats.into())));
        let state = TrackerState {
            stats: stats.take(config.max_image_stats).collect(),
            queue,
            pins,
            pinned_by_sets: parse_ids(&saved.of_sets).collect(),
            ..TrackerState::default()
        };
        Self {
            dir: dir.to_owned(),
            max_images: config.max_image_stats,
            max_queued: config.queue,
            state: RwLock::new(state),
            write_lock: Mutex::default(),
            pin_lock: Mutex::default(),
            survey_limiter: Arc::new(Semaphore::new(1)),
            wake: Notify::new(),
        }
    }

    /// Records a finished download. `hit` means that none of it was read from a store.
    pub(crate) fn note_read(
        &self,
        image: ImageId,
        manifest: Option<ManifestName>,
        hit: bool,
        now: Timestamp,
    ) {
        // Only the first download of an image, and the first after a save, need the exclusive lock.
        {
            let state = self.state.read();
            if state.changed
                && state.unsaved_since.is_some()
                && let Some(stats) = state.stats.get(&image)
                && manifest.is_none_or(|name| stats.manifest == Some(name.0))
            {
                stats.record_read(hit, now);
                return;
            }
        }

        let mut state = self.state.write();
        let stats = state.get_or_create_stats(image, manifest, self.max_images, now);
        stats.record_read(hit, now);
        state.changed = true;
        state.unsaved_since.get_or_insert(now);
    }

    /// Returns the time of the oldest download whose statistics have not been saved.
    pub(crate) fn unsaved_since(&self) -> Option<Timestamp> {
        self.state.read().unsaved_since
    }

    /// Records that an image was prefetched, or verified at the local URL `near`, and removes it from the queue.
    pub fn note_fetched(
        &self,
        image: ImageId,
        manifest: ManifestName,
        near: Option<String>,
        now: Timestamp,
    ) {
        let mut state = self.state.write();
        let stats = state.get_or_create_stats(image, Some(manifest), self.max_images, now);
        stats.record_change(now);
        stats.near = near;
        state.dequeue(image);
        state.changed = true;
    }

    /// Records that downloads have verified the whole image at the local URL `near`.
    pub(crate) fn record_verified_local_copy(&self, image: ImageId, near: &str) {
        let mut state = self.state.write();
        if let Some(stats) = state.stats.get_mut(&image) {
            stats.near = Some(near.to_owned());
            state.changed = true;
        }
    }

    /// Records that a location of the image returned corrupt data, so its local copy no longer counts as verified.
    pub(crate) fn note_damaged(&self, image: ImageId) {
        let mut state = self.state.write();
        let stats = state.stats.get_mut(&image);
        let near = stats.and_then(|stats| stats.near.take());
        state.changed |= near.is_some();
    }

    /// Records why a prefetch was abandoned and removes the image from the queue.
    pub fn note_failed(&self, image: ImageId, cause: String, at: Timestamp) {
        let mut state = self.state.write();
        state.dequeue(image);
        state.failures.retain(|failure| failure.image != image);
        if state.failures.len() == MAX_FAILURES {
            state.failures.pop_front();
        }
        state
            .failures
            .push_back(PrefetchFailure { image, cause, at });
        state.changed = true;
    }

    /// Returns the statistics of all tracked images, most recently read first. Includes pinned images that were never
    /// read.
    pub fn accounts(&self) -> Vec<(ImageId, AccessStats)> {
        let state = self.state.read();
        let mut all: Vec<_> = state
            .stats
            .iter()
            .map(|(id, stats)| (*id, stats.snapshot()))
            .collect();
        let unread = state.pins.iter().filter(|id| !state.stats.contains_key(id));
        all.extend(unread.map(|id| (*id, AccessStats::default())));
        drop(state);
        all.sort_unstable_by_key(|(id, stats)| (std::cmp::Reverse(stats.accessed), *id));
        all
    }

    /// Returns the statistics of one image, if it is tracked.
    pub(crate) fn stats_of(&self, image: ImageId) -> Option<AccessStats> {
        self.state.read().stats.get(&image).map(LiveStats::snapshot)
    }

    /// Returns whether the image is tracked, queued or pinned.
    pub fn knows(&self, image: ImageId) -> bool {
        let state = self.state.read();
        state.stats.contains_key(&image)
            || state.queue.contains(&image)
            || state.pins.contains(&image)
    }

    /// Returns all images that are tracked, are queued or have a failed prefetch.
    pub fn known(&self) -> HashSet<ImageId> {
        let state = self.state.read();
        let failed = state.failures.iter().map(|failure| &failure.image);
        let all = state.stats.keys().chain(&state.queue).chain(failed);
        all.copied().collect()
    }

    /// Returns the pinned images in the order they were pinned.
    pub fn pins(&self) -> Vec<ImageId> {
        self.state.read().pins.clone()
    }

    /// Pins or unpins an image. Returns `false` if too many images are pinned. The change takes effect with
    /// `apply_pins`.
    pub fn pin(&self, image: ImageId, is_pinned: bool) -> bool {
        let mut state = self.state.write();
        if !is_pinned {
            state.unpin(image);
            return true;
        }
        state.changed |= state.pinned_by_sets.remove(&image);
        let is_new = !state.pins.contains(&image);
        let fits = !is_new || state.pins.len() < self.max_images;
        if is_new && fits {
            state.pins.push(image);
            state.changed = true;
        }
        fits
    }

    /// Returns whether any image is pinned only because it matched a query in the `pinned_sets` setting.
    pub fn has_pins_of_sets(&self) -> bool {
        !self.state.read().pinned_by_sets.is_empty()
    }

    /// Pins `members`, the images that now match the `pinned_sets` queries, and unpins those that no longer match.
    /// Manual pins are kept. Returns the newly pinned images.
    pub fn pin_sets(&self, members: &[ImageId]) -> Vec<ImageId> {
        let mut state = self.state.write();
        let left = state
            .pinned_by_sets
            .iter()
            .filter(|id| !members.contains(id));
        for id in Vec::from_iter(left.copied()) {
            state.unpin(id);
        }
        let free_pins = self.max_images.saturating_sub(state.pins.len());
        let new = members.iter().filter(|id| !state.pins.contains(id));
        let new = Vec::from_iter(new.take(free_pins).copied());
        state.pins.extend(&new);
        state.pinned_by_sets.extend(&new);
        state.changed |= !new.is_empty();
        new
    }

    /// Returns the prefetch queue in order.
    pub fn queue(&self) -> Vec<ImageId> {
        self.state.read().queue.iter().copied().collect()
    }

    /// Returns the image at the front of the prefetch queue.
    pub fn next(&self) -> Option<ImageId> {
        self.state.read().queue.front().copied()
    }

    /// Returns the abandoned prefetches, oldest first. They do not survive a restart.
    pub fn failures(&self) -> Vec<PrefetchFailure> {
        self.state.read().failures.iter().cloned().collect()
    }

    /// Appends an image to the prefetch queue unless it is already there. Returns `false` if the queue is full.
    pub fn enqueue(&self, image: ImageId) -> bool {
        let mut state = self.state.write();
        if !state.queue.contains(&image) {
            if state.queue.len() >= self.max_queued {
                return false;
            }
            state.queue.push_back(image);
            state.changed = true;
        }
        state.failures.retain(|failure| failure.image != image);
        drop(state);
        self.wake.notify_one();
        true
    }

    /// Moves an image to the back of the queue after its prefetch failed.
    pub fn requeue(&self, image: ImageId) {
        let mut state = self.state.write();
        if state.dequeue(image) {
            state.queue.push_back(image);
        }
    }

    /// Removes an image from the queue and returns whether it was there.
    pub fn dequeue(&self, image: ImageId) -> bool {
        self.state.write().dequeue(image)
    }

    /// Empties the queue and returns the number of images removed.
    pub fn clear_queue(&self) -> usize {
        let mut state = self.state.write();
        state.changed = true;
        std::mem::take(&mut state.queue).len()
    }

    /// Removes an image's queue entry, pin, failure and statistics. Returns the statistics.
    pub(super) fn forget(&self, image: ImageId) -> Option<AccessStats> {
        let mut state = self.state.write();
        let stats = state.stats.remove(&image);
        state.changed |= stats.is_some();
        state.dequeue(image);
        state.unpin(image);
        state.failures.retain(|failure| failure.image != image);
        stats.as_ref().map(LiveStats::snapshot)
    }

    /// Forgets all statistics, pins and failures. The queue is kept.
    pub fn clear(&self) {
        let mut state = self.state.write();
        state.changed = true;
        state.stats.clear();
        state.pins.clear();
        state.pinned_by_sets.clear();
        state.failures.clear();
    }

    /// Writes the state file durably if there are unsaved changes. Blocks.
    pub fn save(&self) -> Result<(), String> {
        let _guard = self.write_lock.lock();
        let state_file = {
            let mut state = self.state.write();
            if !std::mem::take(&mut state.changed) {
                return Ok(());
            }
            let accounts = state.stats.iter();
            StateFile {
                images: accounts
                    .map(|(id, stats)| (id.to_string(), stats.snapshot()))
                    .collect(),
                queue: format_ids(&state.queue),
                pinned: format_ids(&state.pins),
                of_sets: format_ids(&state.pinned_by_sets),
            }
        };
        let written = serde_json::to_string(&state_file)
            .map_err(|error| error.to_string())
            .and_then(|text| {
                replace(&self.dir, STATE_FILE, &text).map_err(|error| error.to_string())
            });
        let mut state = self.state.write();
        state.changed |= written.is_err();
        if written.is_ok() {
            // A download that ended during the write is not in the file, yet `unsaved_since` reports nothing until the
            // next download ends. The next save still includes it.
            state.unsaved_since = None;
        }
        written
    }
}

fn format_ids<'a>(ids: impl IntoIterator<Item = &'a ImageId>) -> Vec<String> {
    ids.into_iter().map(ImageId::to_string).collect()
}

fn parse_ids(ids: &[String]) -> impl Iterator<Item = ImageId> {
    ids.iter().filter_map(|id| id.parse().ok())
}

impl TrackerState {
    fn get_or_create_stats(
        &mut self,
        image: ImageId,
        manifest: Option<ManifestName>,
        max_images: usize,
        now: Timestamp,
    ) -> &mut LiveStats {
        if self.stats.len() >= max_images && !self.stats.contains_key(&image) {
            self.drop_oldest_stats(max_images);
        }
        let stats = self
            .stats
            .entry(image)
            .or_insert(LiveStats::from(AccessStats {
                accessed: now.0,
                modified: now.0,
                ..AccessStats::default()
            }));
        stats.manifest = manifest.map(|name| name.0).or(stats.manifest);
        stats
    }

    /// Drops the statistics of the least recently read images. It drops an eighth at a time because each call scans all
    /// entries.
    fn drop_oldest_stats(&mut self, max_images: usize) {
        let mut times: Vec<_> = self.stats.values().map(LiveStats::accessed).collect();
        let count = (max_images / 8).max(1).min(times.len());
        let (_, last, _) = times.select_nth_unstable(count - 1);
        let last = *last;
        let mut left = count;
        self.stats.retain(|_, stats| {
            let is_dropped = left > 0 && stats.accessed() <= last;
            left -= usize::from(is_dropped);
            !is_dropped
        });
    }

    fn unpin(&mut self, image: ImageId) {
        self.pinned_by_sets.remove(&image);
        let before = self.pins.len();
        self.pins.retain(|pinned| *pinned != image);
        self.changed |= self.pins.len() < before;
    }

    fn dequeue(&mut self, image: ImageId) -> bool {
        let before = self.queue.len();
        self.queue.retain(|waiting| *waiting != image);
        let was_queued = self.queue.len() < before;
        self.changed |= was_queued;
        was_queued
    }
}
