//! The time at which each image was last used, and since when that knowledge is complete.
//!
//! Tables merge by keeping the later time, so nodes can exchange them in any order. Whenever uses may have been missed,
//! the start of tracking moves forward. An image is therefore never called unused for longer than is known.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Bound,
    path::Path,
};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{image::Image, query::Direction};
use glimpse_protocol::reports::usage::Usage;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::{
    exchange::{self, Cursor},
    file::UsageFile,
    forecast::SpaceHistory,
    from_unix_seconds, unix_seconds,
};
use crate::plane::DataPlane;

/// The most images whose last use is kept. Beyond it, the oldest tenth is forgotten.
const MAX_IMAGES: usize = 200_000;

/// A use after a pause of this many seconds is saved ahead of schedule, so that a crash hardly changes the result.
const LONG_PAUSE_SECONDS: u64 = 3600;

/// The time of an image's last use in Unix seconds, and the image.
pub type LastUse = (u64, ImageId);

/// Uses in the form in which they are saved and sent to peers. Times are Unix seconds.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UseList {
    /// When the first node began to track uses.
    began: u64,
    /// The latest time at which a use may have been missed.
    missed_until: u64,
    images: Vec<(String, u64)>,
}

#[derive(Default)]
struct UseTable {
    began: u64,
    missed_until: u64,
    /// The time of each image's last use, and the table's `version` when that time was entered.
    images: HashMap<ImageId, (u64, u64)>,
    /// The entries of `images`, ordered by time.
    by_time: BTreeSet<LastUse>,
    /// The number of changes in this process.
    version: u64,
}

impl UseTable {
    fn get(&self, id: ImageId) -> Option<u64> {
        self.images.get(&id).map(|(time, _)| *time)
    }

    fn insert(&mut self, id: ImageId, time: u64) {
        if self.get(id) >= Some(time) {
            return;
        }
        self.version += 1;
        if let Some((before, _)) = self.images.insert(id, (time, self.version)) {
            self.by_time.remove(&(before, id));
        }
        self.by_time.insert((time, id));
        if self.images.len() > MAX_IMAGES
            && let Some(&(cutoff, _)) = self.by_time.iter().nth(MAX_IMAGES / 10)
        {
            self.by_time.retain(|(time, _)| *time > cutoff);
            self.images.retain(|_, (time, _)| *time > cutoff);
            self.missed_until = self.missed_until.max(cutoff);
        }
    }
}

/// This node's knowledge of the uses in the whole cluster.
pub struct UseTracker {
    table: RwLock<UseTable>,
    file: Mutex<UsageFile>,
    pub(super) history: Mutex<SpaceHistory>,
    pub(super) latest_report: Mutex<Usage>,
    pub(super) disk_bytes: Mutex<super::holes::Measurements>,
    /// How much of each peer's table has been merged, by Raft ID.
    pub(super) cursors: Mutex<BTreeMap<u64, Cursor>>,
    pub(super) save_soon: Notify,
}

impl UseTracker {
    /// Loads the uses from the data directory. `now` is in Unix seconds. Blocks.
    pub(crate) fn open(dir: &Path, now: u64) -> Self {
        let file = UsageFile::new(dir);
        let (saved, is_complete) = file.load();
        let tracker = Self {
            table: RwLock::new(UseTable {
                began: now,
                missed_until: if is_complete { 0 } else { now },
                ..UseTable::default()
            }),
            file: Mutex::new(file),
            history: Mutex::default(),
            latest_report: Mutex::default(),
            disk_bytes: Mutex::default(),
            cursors: Mutex::default(),
            save_soon: Notify::new(),
        };
        if let Some(saved) = saved {
            tracker.merge(&saved.uses);
            *tracker.history.lock() = saved.history;
        }
        tracker
    }

    /// Writes the file if anything has changed. A failure is logged. Blocks.
    pub fn save(&self) {
        let mut file = self.file.lock();
        let history = self.history.lock().clone();
        let revision = (self.version(), history.last_sample_time());
        file.save_if_changed(revision, history, || self.changes_after(0));
    }

    /// Returns when the image was last used, if a use was seen.
    pub fn get(&self, image: &Image) -> Option<Timestamp> {
        self.table.read().get(image.id).map(from_unix_seconds)
    }

    /// Returns the last use of the image with this ID, if a use was seen.
    pub fn find(&self, id: ImageId) -> Option<LastUse> {
        self.table.read().get(id).map(|time| (time, id))
    }

    /// Returns up to `limit` uses in the order of their times, starting behind `after`.
    pub(super) fn list_uses_after(
        &self,
        after: Option<LastUse>,
        direction: Direction,
        limit: usize,
    ) -> Vec<LastUse> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let table = self.table.read();
        match direction {
            Direction::Ascending => {
                let later = table.by_time.range((start, Bound::Unbounded));
                later.take(limit).copied().collect()
            }
            Direction::Descending => {
                let earlier = table.by_time.range((Bound::Unbounded, start));
                earlier.rev().take(limit).copied().collect()
            }
        }
    }

    fn record(&self, id: ImageId, now: u64) {
        let before = self.table.read().get(id).unwrap_or(0);
        if now > before {
            self.table.write().insert(id, now);
            if now - before >= LONG_PAUSE_SECONDS {
                self.save_soon.notify_one();
            }
        }
    }

    pub(super) fn version(&self) -> u64 {
        self.table.read().version
    }

    pub(super) fn changes_after(&self, version: u64) -> UseList {
        let table = self.table.read();
        let changed = table
            .images
            .iter()
            .filter(|(_, (_, entered))| *entered > version);
        let changed = Vec::from_iter(changed.map(|(id, (time, _))| (*id, *time)));
        let began = table.began;
        let missed_until = table.missed_until;
        // Formatting is slow, and downloads wait for the lock.
        drop(table);
        let images = changed.iter().map(|(id, time)| (id.to_string(), *time));
        UseList {
            began,
            missed_until,
            images: images.collect(),
        }
    }

    pub(super) fn merge(&self, uses: &UseList) {
        for (id, time) in &uses.images {
            if let Ok(id) = id.parse() {
                self.table.write().insert(id, *time);
            }
        }
        self.record_tracking_gap(uses.missed_until);
        let mut table = self.table.write();
        if uses.began < table.began {
            table.began = uses.began;
            table.version += 1;
        }
    }

    fn record_tracking_gap(&self, time: u64) {
        let mut table = self.table.write();
        if time > table.missed_until {
            table.missed_until = time;
            table.version += 1;
        }
    }

    fn tracked_since(&self) -> u64 {
        let table = self.table.read();
        table.began.max(table.missed_until)
    }
}

/// Notes that an image is being used. Repetitions within a second cost one lookup.
pub fn record_image_use(plane: &DataPlane, id: ImageId) {
    let now = unix_seconds(plane.registry.clock());
    plane.data.last_use.record(id, now);
}

/// How complete the times of last use are.
#[derive(Debug, Clone, Default)]
pub struct Coverage {
    /// The time since which all uses are known. `None` if a node's uses are missing.
    pub tracked_since: Option<Timestamp>,
    /// The nodes that do not respond, or whose version tracks no uses.
    pub missing_nodes: Vec<String>,
}

impl Coverage {
    /// Returns the time since which the image is known to be unused.
    pub fn unused_since(&self, image: &Image, last_use: Option<Timestamp>) -> Option<Timestamp> {
        let since = self.tracked_since?.max(image.created_at);
        Some(since.max(last_use.unwrap_or_default()))
    }
}

/// Merges the latest uses of all peers.
pub async fn merge_last_uses_from_peers(plane: &DataPlane) -> Coverage {
    let peers = exchange::merge_usage_from_all_peers(plane)
        .await
        .into_iter();
    let missing = peers.filter(|(_, disks)| disks.is_none());
    let mut missing_nodes = Vec::from_iter(missing.map(|(name, _)| name));
    if plane.cluster.is_none() && plane.config.registry.kind == "mysql" {
        missing_nodes.push("any others on this database (set cluster.listen)".to_owned());
    }
    let since = from_unix_seconds(plane.data.last_use.tracked_since());
    Coverage {
        tracked_since: missing_nodes.is_empty().then_some(since),
        missing_nodes,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use glimpse_base::data_dir::SOCKET;

    use super::*;

    const IMAGE: ImageId = ImageId([1; 16]);

    /// Opens the tracker, and then replaces `SOCKET` as a starting node does.
    fn start(dir: &Path, now: u64) -> UseTracker {
        let tracker = UseTracker::open(dir, now);
        fs::write(dir.join(SOCKET), now.to_string()).unwrap();
        tracker.save();
        tracker
    }

    #[test]
    fn last_use_tracking_restarts_after_possible_gap() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        start(dir, 100);
        assert_eq!(start(dir, 200).tracked_since(), 100);

        fs::write(dir.join(SOCKET), "an earlier version has run").unwrap();
        assert_eq!(start(dir, 300).tracked_since(), 300);

        let text = fs::read_to_string(dir.join("USAGE")).unwrap();
        fs::write(dir.join("USAGE"), text.replace(":300", ":100")).unwrap();
        let tracker = start(dir, 400);
        assert_eq!(tracker.tracked_since(), 400);

        // The directory makes saving fail.
        fs::create_dir(dir.join("USAGE.new")).unwrap();
        tracker.record(IMAGE, 450);
        tracker.save();
        assert_eq!(start(dir, 500).tracked_since(), 500);
    }

    #[test]
    fn new_node_adopts_peer_usage_tracking_start() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let old = start(dirs[0].path(), 100);
        let new = start(dirs[1].path(), 200);
        old.record(IMAGE, 150);
        old.merge(&new.changes_after(0));
        new.merge(&old.changes_after(0));
        assert_eq!([old.tracked_since(), new.tracked_since()], [100, 100]);
        assert_eq!(new.find(IMAGE), Some((150, IMAGE)));
    }

    #[test]
    fn reused_image_moves_to_end_of_usage_order() {
        let dir = tempfile::tempdir().unwrap();
        let tracker = start(dir.path(), 100);
        let other = ImageId([2; 16]);
        for (id, time) in [(IMAGE, 110), (other, 120), (IMAGE, 130)] {
            tracker.record(id, time);
        }
        let all = tracker.list_uses_after(None, Direction::Ascending, 9);
        assert_eq!(all, [(120, other), (130, IMAGE)]);
        let earlier = tracker.list_uses_after(tracker.find(IMAGE), Direction::Descending, 9);
        assert_eq!(earlier, [(120, other)]);
    }

    #[test]
    fn forgotten_uses_shorten_the_tracked_period() {
        let mut table = UseTable::default();
        for time in 0..=MAX_IMAGES as u64 {
            table.insert(ImageId(u128::from(time).to_be_bytes()), time);
        }
        assert_eq!(table.images.len(), MAX_IMAGES / 10 * 9);
        assert_eq!(table.by_time.len(), table.images.len());
        assert_eq!(table.missed_until, MAX_IMAGES as u64 / 10);
    }
}
