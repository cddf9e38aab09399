//! The simulated storage: the objects on all disks and servers, and the true content of every image.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use glimpse_base::{ImageId, Timestamp};
use glimpse_cache::{CHUNK_SIZE, ChunkName, Manifest};
use glimpse_data::worker_state::SharedWorkerState;
use glimpse_http::faults::{FaultKind, Faults};
use glimpse_model::import::STAGING;
use glimpse_store::Attempt;
use parking_lot::{Mutex, MutexGuard};
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::Instant;

use super::saboteur::Inconsistency;

/// The name of a file store for which each node has its own directory.
pub(super) const LOCAL: &str = "local";
/// The name of a file store whose directory all nodes mount.
pub(super) const MOUNTED: &str = "mounted";
/// The name of a store on a remote server.
pub(super) const SERVER: &str = "server";

/// A place where objects are stored. The numbers are Raft IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Disk {
    Local(u64),
    Spool(u64),
    Staging(u64),
    Mounted,
    Server,
}

impl Disk {
    /// Returns the disk that `node` uses for `store`.
    pub(super) fn for_store(store: &str, node: u64) -> Self {
        match store {
            LOCAL => Self::Local(node),
            STAGING => Self::Staging(node),
            MOUNTED => Self::Mounted,
            _ => Self::Server,
        }
    }
}

/// A stored object.
#[derive(Debug, Clone)]
pub(super) struct SimObject {
    pub(super) data: Bytes,
    /// The object must not be deleted before this time.
    pub(super) protected_until: Option<Instant>,
}

/// The true content of an image, and what the simulation has done to it.
pub(super) struct GroundTruth {
    pub(super) data: Bytes,
    pub(super) manifest: Manifest,
    /// Whether a copy has been sabotaged, so that marking a copy as defective is legitimate.
    pub(super) was_damaged: bool,
    /// Whether the injected faults may have destroyed every copy of some chunk.
    pub(super) may_be_lost: bool,
}

/// The contents of the simulated storage, and the bookkeeping that the oracle checks.
pub(super) struct StorageState {
    pub(super) rng: StdRng,
    pub(super) objects: BTreeMap<(ImageId, Disk), SimObject>,
    /// Unfinished uploads to the server.
    pub(super) attempts: BTreeSet<Attempt>,
    /// Delayed deletions that the server will still perform, and when.
    pub(super) late_deletes: BTreeMap<ImageId, Instant>,
    pub(super) ground_truth: BTreeMap<ImageId, GroundTruth>,
    /// The chunks in the nodes' caches, by digest.
    pub(super) cached: BTreeMap<[u8; 32], Bytes>,
    /// Whether all nodes use the same path for their local directory, so that their copies have identical URLs.
    pub(super) has_one_path: bool,
    /// Whether faults are injected into the stores.
    pub(super) is_faulty: bool,
    /// The time since which no faults of any kind have been injected.
    pub(super) fault_free_since: Option<Instant>,
    /// Objects about which a store has already given a wrong response. Each gets at most one, because a recheck cannot
    /// detect two wrong responses.
    pub(super) lied_about: BTreeSet<(ImageId, Disk)>,
    /// The member whose workers cannot change anything on the server, although it is otherwise healthy.
    pub(super) sick_member: Option<u64>,
    /// The faults that the sick member reports.
    pub(super) sickness: Faults,
    /// Pairs of nodes whose network link is cut.
    pub(super) cut_links: BTreeSet<(u64, u64)>,
    pub(super) was_replaced: bool,
    /// The node that the operator has decided to remove.
    pub(super) node_to_remove: Option<u64>,
    /// The number of the operator's commands that got as far as checking the copies.
    pub(super) operator_commands: u64,
    /// Objects that look orphaned but belong to another cloud. They must stay until the operator confirms removal.
    pub(super) foreign_objects: BTreeSet<ImageId>,
    /// Images with an unrepaired inconsistency, and when it was introduced.
    pub(super) unrepaired: BTreeMap<ImageId, Instant>,
    /// When an owner's usage counter was last corrupted, or `None` if all counters have been found correct since.
    pub(super) miscounted: Option<Instant>,
    pub(super) inconsistencies: BTreeMap<Inconsistency, u64>,
    pub(super) slowest: Duration,
    /// The oracle has checked the image records that were changed up to this time.
    pub(super) inspected: Timestamp,
    /// For each image, the node-local disks on which its record listed a copy when the oracle last checked it.
    pub(super) recorded: BTreeMap<ImageId, BTreeSet<Disk>>,
    pub(super) deleted: BTreeSet<(ImageId, Disk)>,
    pub(super) worker_states: Vec<Weak<SharedWorkerState>>,
}

/// A handle to the simulated storage, shared by all tasks.
#[derive(Clone)]
pub(crate) struct SimStorage(Arc<Mutex<StorageState>>);

impl SimStorage {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        Self(Arc::new(Mutex::new(StorageState {
            has_one_path: rng.random_bool(0.5),
            rng,
            objects: BTreeMap::new(),
            attempts: BTreeSet::new(),
            late_deletes: BTreeMap::new(),
            ground_truth: BTreeMap::new(),
            cached: BTreeMap::new(),
            is_faulty: true,
            fault_free_since: None,
            lied_about: BTreeSet::new(),
            sick_member: None,
            sickness: Faults::default(),
            cut_links: BTreeSet::new(),
            was_replaced: false,
            node_to_remove: None,
            operator_commands: 0,
            foreign_objects: BTreeSet::new(),
            unrepaired: BTreeMap::new(),
            miscounted: None,
            inconsistencies: BTreeMap::new(),
            slowest: Duration::ZERO,
            inspected: Timestamp(0),
            recorded: BTreeMap::new(),
            deleted: BTreeSet::new(),
            worker_states: Vec::new(),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, StorageState> {
        self.0.lock()
    }

    /// Returns a separate, deterministically seeded random generator for one task.
    pub(super) fn fork_rng(&self) -> StdRng {
        StdRng::seed_from_u64(self.lock().rng.next_u64())
    }

    /// Stops the store faults and records the start of the fault-free period.
    pub(super) fn stop_faults(&self) {
        let mut state = self.lock();
        state.is_faulty = false;
        tracing::info!("nothing fails any more");
        state.fault_free_since.get_or_insert_with(Instant::now);
    }

    /// Makes a member sick for the rest of the run. The time limits count from now.
    pub(super) fn make_sick(&self, node: u64) {
        let mut state = self.lock();
        state.sick_member = Some(node);
        let cause = "the server refuses changes by this node".to_owned();
        state
            .sickness
            .set(FaultKind::StoreWrites, SERVER, Some(cause));
        state.fault_free_since = Some(Instant::now());
    }

    /// Simulates an operator who has checked the stores and confirms to every node that the suspected orphans may be
    /// deleted.
    pub(super) fn confirm_orphans(&self) {
        let mut state = self.lock();
        state.foreign_objects.clear();
        for worker_state in state.worker_states.iter().filter_map(Weak::upgrade) {
            worker_state.confirm_orphans();
        }
    }
}

impl StorageState {
    pub(super) fn url(&self, disk: Disk, key: &str) -> String {
        match disk {
            Disk::Local(_) if self.has_one_path => format!("file:///images/{key}"),
            Disk::Local(_) | Disk::Spool(_) | Disk::Staging(_) | Disk::Mounted | Disk::Server => {
                format!("file:///{disk:?}/{key}")
            }
        }
    }

    /// Returns the disks that have an object under the image's key.
    pub(super) fn disks_of(&self, id: ImageId) -> BTreeSet<Disk> {
        let all = self
            .objects
            .range((id, Disk::Local(0))..=(id, Disk::Server));
        all.map(|((_, disk), _)| *disk).collect()
    }

    pub(super) fn is_healthy(&self, id: ImageId, disk: Disk) -> bool {
        let both = self
            .objects
            .get(&(id, disk))
            .zip(self.ground_truth.get(&id));
        both.is_some_and(|(object, truth)| object.data == truth.data)
    }

    pub(super) fn put(&mut self, id: ImageId, disk: Disk, data: Bytes) {
        let spared_until = None;
        self.objects.insert(
            (id, disk),
            SimObject {
                data,
                protected_until: spared_until,
            },
        );
    }

    /// Starts an upload attempt to the server.
    pub(super) fn start_upload_attempt(&mut self, image: ImageId) -> Attempt {
        let attempt = Attempt {
            key: image.to_string(),
            id: self.rng.next_u64().to_string(),
        };
        self.attempts.insert(attempt.clone());
        attempt
    }

    /// Returns true if the image has unfinished upload attempts whose cleanup does not need an operator's confirmation.
    pub(super) fn has_attempts(&self, image: ImageId) -> bool {
        let key = image.to_string();
        self.foreign_objects.is_empty() && self.attempts.iter().any(|attempt| attempt.key == key)
    }

    pub(super) fn run_late_deletes(&mut self) {
        let due = |_: &ImageId, at: &mut Instant| *at <= Instant::now();
        for (id, _) in Vec::from_iter(self.late_deletes.extract_if(.., due)) {
            if self.is_healthy(id, Disk::Server) {
                self.record_inconsistency(Inconsistency::LateDelete, Some(id));
            }
            self.objects.remove(&(id, Disk::Server));
        }
    }

    pub(super) fn cache_chunk(&mut self, chunk: Bytes) {
        self.cached.insert(ChunkName::of([&chunk]).0, chunk);
    }

    /// Evicts all chunks of the image from the caches.
    pub(super) fn evict(&mut self, id: ImageId) {
        for chunk in self.ground_truth[&id].data.chunks(CHUNK_SIZE as usize) {
            self.cached.remove(&ChunkName::of([chunk]).0);
        }
    }

    /// Returns true with probability `chance` while store faults are enabled.
    pub(super) fn should_fail(&mut self, chance: f64) -> bool {
        self.is_faulty && self.rng.random_bool(chance)
    }

    /// Decides whether a store now gives a wrong response about this object. This happens at most once per object.
    pub(super) fn should_respond_wrongly(&mut self, id: ImageId, disk: Disk) -> bool {
        self.should_fail(0.02) && self.lied_about.insert((id, disk))
    }
}

/// Returns a copy of `data` with one bit flipped in the byte at offset `at`.
pub(super) fn flip_bit(data: &Bytes, at: usize) -> Bytes {
    let mut data = data.to_vec();
    data[at] ^= 1;
    data.into()
}
