//! State that the workers of one node share, and the work that uploads, downloads and the API hand over to them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::AtomicBool,
};

use glimpse_base::{ImageId, Timestamp};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::imports::ImportJobs;

/// Maximum number of objects queued for the reaper because they were left under an image's key and blocked an upload.
const MAX_LEFTOVERS: usize = 1024;

/// State shared between the workers of one node.
#[derive(Default)]
pub struct SharedWorkerState {
    /// The import jobs running on this node.
    pub imports: ImportJobs,
    /// Wakes the reapers after a deletion.
    pub reaper_wake: watch::Sender<()>,
    /// The store and key of each object that was left under an image's key and blocked an upload, for the reaper.
    leftovers: Mutex<BTreeSet<(String, ImageId)>>,
    /// Tracks how long each other node has been silent, by Raft ID.
    pub missed_heartbeats: Mutex<BTreeMap<u64, MissedHeartbeats>>,
    /// URLs of objects on this node's disks that their image's record does not list, by image and store.
    pub unrecorded_copies: Mutex<BTreeMap<(ImageId, String), String>>,
    /// Copies that a read found missing or corrupt. The store auditor checks them ahead of its regular scan.
    pub suspect_copies: Mutex<BTreeSet<SuspectCopy>>,
    /// The images that may have a copy in this node's spool, each with the time when that copy was last needed. The
    /// spool is the directory that holds an image's data while its only stored copy is being replaced.
    pub spooled: Mutex<BTreeMap<ImageId, Instant>>,
    /// Stores that had no space for a copy, and when that happened.
    pub full_stores: Mutex<BTreeMap<String, Instant>>,
    /// Stores with more orphaned objects than the reaper may remove without an operator's confirmation, each with the
    /// time of that confirmation, if there was one.
    pub orphan_alarms: Mutex<BTreeMap<String, Option<Instant>>>,
    /// Whether the replicator has examined every image since the last outage of a node or a store began or ended.
    pub has_counted_copies: AtomicBool,
    /// How the work under each singleton lease is going on this node, by the lease's name.
    pub leases: Mutex<BTreeMap<String, LeaseState>>,
}

/// What decides whether a node leaves a singleton lease to the others.
#[derive(Debug, Default)]
pub struct LeaseState {
    /// The parts of the work that keep failing, each with the times of its first and its latest failure.
    pub failing: BTreeMap<String, (Instant, Instant)>,
    /// When this node last took or renewed the lease.
    pub renewed_at: Option<Instant>,
    /// When this node took the lease although it is unfit, because no other node did.
    pub last_resort_since: Option<Instant>,
}

/// A stored copy of an image that a read found missing or corrupt, or that may no longer be.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SuspectCopy {
    /// The image that the copy belongs to.
    pub image: ImageId,
    /// The name of the store that holds the copy.
    pub store: String,
    /// The node that served the copy. If this is unknown (`None`), this node's copy is assumed, if it has one.
    pub holder: Option<String>,
    /// True if the copy is marked as defective, but seems to be intact again.
    pub may_be_restored: bool,
}

impl SharedWorkerState {
    /// Queues for the reaper an object that was left under an image's key and blocked an upload. If the queue is full,
    /// the next upload or the reaper's next scan of the store finds the object again.
    pub fn report_leftover(&self, store: String, id: ImageId) {
        let mut leftovers = self.leftovers.lock();
        if leftovers.len() < MAX_LEFTOVERS {
            leftovers.insert((store, id));
            self.reaper_wake.send_replace(());
        }
    }

    /// Dequeues the objects that blocked uploads (see `report_leftover`) in the selected stores.
    pub fn take_leftovers(
        &self,
        is_selected: impl Fn(&str) -> bool,
    ) -> BTreeSet<(String, ImageId)> {
        self.leftovers
            .lock()
            .extract_if(.., |(store, _)| is_selected(store))
            .collect()
    }

    /// Requeues objects from `take_leftovers` that the reaper could not check, so that it tries again.
    pub fn return_leftovers(&self, left: BTreeSet<(String, ImageId)>) {
        self.leftovers.lock().extend(left);
    }

    /// Queues a copy for an early check by the store auditor. If `max_queued` copies are already queued, the auditor's
    /// next regular scan checks it instead.
    pub fn report_suspect_copy(&self, copy: SuspectCopy, max_queued: usize) {
        let mut queue = self.suspect_copies.lock();
        if queue.len() < max_queued {
            queue.insert(copy);
        }
    }

    /// Allows the reaper to remove the current suspected orphans even though they exceed the safety limit. Returns
    /// false if no store is over the limit.
    pub fn confirm_orphans(&self) -> bool {
        let mut alarms = self.orphan_alarms.lock();
        for at in alarms.values_mut() {
            *at = Some(Instant::now());
        }
        !alarms.is_empty()
    }
}

/// Another node's last heartbeat, and the number of heartbeats that this node has written since.
#[derive(Debug, Clone, Copy)]
pub struct MissedHeartbeats {
    /// The time in the other node's last heartbeat.
    pub last: Timestamp,
    /// The number of heartbeats that this node has written since it saw `last`.
    pub beats: u32,
}
