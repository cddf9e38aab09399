//! All disks and servers with what lies on them, and what the images really are.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use glimpse_cache::{CHUNK_SIZE, ChunkName, Manifest};
use glimpse_registry::{
    image::{ImageId, Timestamp},
    task::STAGING,
};
use glimpse_store::Attempt;
use parking_lot::{Mutex, MutexGuard};
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::Instant;

use super::saboteur::Divergence;
use crate::workers::holdings::Tidings;

/// A store of files of which each node has its own directory.
pub(super) const LOCAL: &str = "local";
/// One whose directory all of them mount.
pub(super) const MOUNTED: &str = "mounted";
/// One on a server.
pub(super) const SERVER: &str = "server";

/// Where objects lie. The numbers are raft ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Disk {
    Local(u64),
    Spool(u64),
    Staging(u64),
    Mounted,
    Server,
}

impl Disk {
    /// That of a store as one node has it.
    pub(super) fn of(store: &str, node: u64) -> Self {
        match store {
            LOCAL => Self::Local(node),
            STAGING => Self::Staging(node),
            MOUNTED => Self::Mounted,
            _ => Self::Server,
        }
    }
}

/// What lies under a key.
#[derive(Debug, Clone)]
pub(super) struct Object {
    pub(super) data: Bytes,
    /// It must not be deleted before.
    pub(super) spared_until: Option<Instant>,
}

/// What an image really is.
pub(super) struct Truth {
    pub(super) data: Bytes,
    pub(super) manifest: Manifest,
    /// Something was done to a copy of it, so that one may rightly be called defective.
    pub(super) was_hit: bool,
    /// What was done to it may have left some chunk nowhere.
    pub(super) may_be_lost: bool,
}

/// See the module.
pub(super) struct State {
    pub(super) rng: StdRng,
    pub(super) objects: BTreeMap<(ImageId, Disk), Object>,
    /// Puts to the server that have not ended.
    pub(super) attempts: BTreeSet<Attempt>,
    /// What the server is still going to delete, and when.
    pub(super) late_deletes: BTreeMap<ImageId, Instant>,
    pub(super) truths: BTreeMap<ImageId, Truth>,
    /// What the caches of the nodes have.
    pub(super) cached: BTreeMap<[u8; 32], Bytes>,
    /// Whether all nodes have one path for their own directory, so that their copies have one URL.
    pub(super) has_one_path: bool,
    /// Whether stores fail,
    pub(super) is_faulty: bool,
    /// and since when nothing does.
    pub(super) calm_since: Option<Instant>,
    /// Objects of which a store has once given a wrong answer. Two looks are no help against two lies.
    pub(super) lied_about: BTreeSet<(ImageId, Disk)>,
    /// Pairs of nodes between which nothing passes.
    pub(super) cut: BTreeSet<(u64, u64)>,
    pub(super) was_replaced: bool,
    /// Objects that look orphaned and are another cloud's, until an operator says otherwise.
    pub(super) precious: BTreeSet<ImageId>,
    /// The divergences that are not healed yet, and all so far.
    pub(super) open: BTreeMap<ImageId, Instant>,
    /// When an owner was last miscounted, unless all have been right since.
    pub(super) miscounted: Option<Instant>,
    pub(super) divergences: BTreeMap<Divergence, u64>,
    pub(super) slowest: Duration,
    /// Changes of records up to this were inspected.
    pub(super) inspected: Timestamp,
    /// The nodes' disks that each record named then, and the objects that were ever deleted.
    pub(super) recorded: BTreeMap<ImageId, BTreeSet<Disk>>,
    pub(super) deleted: BTreeSet<(ImageId, Disk)>,
    pub(super) tidings: Vec<Weak<Tidings>>,
}

/// The same for all tasks.
#[derive(Clone)]
pub(in crate::simulation) struct Estate(Arc<Mutex<State>>);

impl Estate {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        Self(Arc::new(Mutex::new(State {
            has_one_path: rng.random_bool(0.5),
            rng,
            objects: BTreeMap::new(),
            attempts: BTreeSet::new(),
            late_deletes: BTreeMap::new(),
            truths: BTreeMap::new(),
            cached: BTreeMap::new(),
            is_faulty: true,
            calm_since: None,
            lied_about: BTreeSet::new(),
            cut: BTreeSet::new(),
            was_replaced: false,
            precious: BTreeSet::new(),
            open: BTreeMap::new(),
            miscounted: None,
            divergences: BTreeMap::new(),
            slowest: Duration::ZERO,
            inspected: Timestamp(0),
            recorded: BTreeMap::new(),
            deleted: BTreeSet::new(),
            tidings: Vec::new(),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// For one task.
    pub(super) fn own_rng(&self) -> StdRng {
        StdRng::seed_from_u64(self.lock().rng.next_u64())
    }

    /// Nothing fails from now on.
    pub(super) fn calm_down(&self) {
        let mut state = self.lock();
        state.is_faulty = false;
        tracing::info!("nothing fails any more");
        state.calm_since.get_or_insert_with(Instant::now);
    }

    /// The operator has looked at the stores, and tells every node that what looks orphaned is.
    pub(super) fn confirm_orphans(&self) {
        let mut state = self.lock();
        state.precious.clear();
        for tidings in state.tidings.iter().filter_map(Weak::upgrade) {
            tidings.confirm_orphans();
        }
    }
}

impl State {
    pub(super) fn url(&self, disk: Disk, key: &str) -> String {
        match disk {
            Disk::Local(_) if self.has_one_path => format!("file:///images/{key}"),
            Disk::Local(_) | Disk::Spool(_) | Disk::Staging(_) | Disk::Mounted | Disk::Server => {
                format!("file:///{disk:?}/{key}")
            }
        }
    }

    /// The disks that have something under the image's key.
    pub(super) fn disks_of(&self, id: ImageId) -> BTreeSet<Disk> {
        let all = self
            .objects
            .range((id, Disk::Local(0))..=(id, Disk::Server));
        all.map(|((_, disk), _)| *disk).collect()
    }

    pub(super) fn is_healthy(&self, id: ImageId, disk: Disk) -> bool {
        let both = self.objects.get(&(id, disk)).zip(self.truths.get(&id));
        both.is_some_and(|(object, truth)| object.data == truth.data)
    }

    pub(super) fn put(&mut self, id: ImageId, disk: Disk, data: Bytes) {
        let spared_until = None;
        self.objects
            .insert((id, disk), Object { data, spared_until });
    }

    /// A put to the server begins.
    pub(super) fn attempt(&mut self, image: ImageId) -> Attempt {
        let attempt = Attempt {
            key: image.to_string(),
            id: self.rng.next_u64().to_string(),
        };
        self.attempts.insert(attempt.clone());
        attempt
    }

    /// Whether it has any that wait for no operator.
    pub(super) fn has_attempts(&self, image: ImageId) -> bool {
        let key = image.to_string();
        self.precious.is_empty() && self.attempts.iter().any(|attempt| attempt.key == key)
    }

    pub(super) fn carry_out_late_deletes(&mut self) {
        let due = |_: &ImageId, at: &mut Instant| *at <= Instant::now();
        for (id, _) in Vec::from_iter(self.late_deletes.extract_if(.., due)) {
            if self.is_healthy(id, Disk::Server) {
                self.diverges(Divergence::LateDelete, Some(id));
            }
            self.objects.remove(&(id, Disk::Server));
        }
    }

    pub(super) fn cache(&mut self, chunk: Bytes) {
        self.cached.insert(ChunkName::of([&chunk]).0, chunk);
    }

    /// The caches have nothing of that image any more.
    pub(super) fn evict(&mut self, id: ImageId) {
        for chunk in self.truths[&id].data.chunks(CHUNK_SIZE as usize) {
            self.cached.remove(&ChunkName::of([chunk]).0);
        }
    }

    /// Whether a fault of that chance comes now.
    pub(super) fn fails(&mut self, chance: f64) -> bool {
        self.is_faulty && self.rng.random_bool(chance)
    }

    /// Whether a store gives its one wrong answer about that object now.
    pub(super) fn lies(&mut self, id: ImageId, disk: Disk) -> bool {
        self.fails(0.02) && self.lied_about.insert((id, disk))
    }
}

/// The same with one bit changed.
pub(super) fn flipped(data: &Bytes, at: usize) -> Bytes {
    let mut data = data.to_vec();
    data[at] ^= 1;
    data.into()
}
