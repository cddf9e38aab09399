//! The state that all tasks of a run share: the nodes' disks, the true content of every upload, and the choice of the
//! disk to lose.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_model::import::TaskId;
use http::Request;
use parking_lot::{Mutex, MutexGuard};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep},
};

/// The probability that a node is interrupted at one step of an import.
const INTERRUPTION_CHANCE: f64 = 0.12;

/// How images get their data in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Workload {
    Uploads,
    Imports,
}

/// A step of an upload at which a disk may be lost, or of an import at which a node may be interrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    BeforeFirstByte,
    MidStream,
    /// The sender's object is durable.
    LocalFinished,
    /// The peer's object is durable, but the peer has not replied.
    PeerFinished,
    BeforeCommit,
    /// The image is active, but the client has no response.
    Committed,
    Acknowledged,
    /// A process has claimed an import's task.
    Claimed,
    /// An import has finished with one store, but its task does not say so yet.
    StoreWritten,
    StoreRecorded,
    /// A failed import has removed its data, but its task is still open.
    RolledBack,
}

impl Step {
    pub(super) const OF_UPLOAD: [Self; 7] = [
        Self::BeforeFirstByte,
        Self::MidStream,
        Self::LocalFinished,
        Self::PeerFinished,
        Self::BeforeCommit,
        Self::Committed,
        Self::Acknowledged,
    ];
}

/// The node that loses its disk, by its role in the upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Victim {
    Sender,
    Peer,
    Third,
}

impl Victim {
    pub(super) const ALL: [Self; 3] = [Self::Sender, Self::Peer, Self::Third];
}

/// A guarantee that was violated for an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Violation {
    /// No surviving node that the record names has the data and the manifest.
    Lost,
    /// The upload was acknowledged with fewer than two copies.
    TooFewCopies,
    /// A node has kept data that the image did not get.
    Leftover,
    /// A copy that a running import had recorded was removed.
    RemovedEarly,
    /// An imported image lists a copy that does not exist, or lists only one.
    MissingCopy,
}

/// The image data and the manifests of one node. All of it is durable.
#[derive(Default)]
pub(super) struct NodeDisk {
    /// The node's name, which its replacement takes over.
    pub(super) name: String,
    pub(super) objects: BTreeMap<ImageId, Bytes>,
    pub(super) manifests: BTreeSet<[u8; 32]>,
    /// The objects that only the orphan scan could remove, because their writer has died or lost its lease.
    pub(super) abandoned: BTreeSet<ImageId>,
}

/// One attempt to upload an image, or one process's work on an import. Only those of one import have the same data.
pub(super) struct Attempt {
    pub(super) image: ImageId,
    pub(super) data: Bytes,
    pub(super) manifest: [u8; 32],
    pub(super) sender: u64,
    /// The node that has most recently accepted a copy.
    pub(super) peer: Option<u64>,
    pub(super) is_acknowledged: bool,
}

/// A peer's request, and the channel for the response.
pub(super) type Call = (Request<Body>, oneshot::Sender<Response>);

/// The contents of [`SimDisks`]. Nodes are identified by their Raft IDs.
pub(super) struct DiskLossState {
    pub(super) rng: StdRng,
    pub(super) workload: Workload,
    /// The disks of all nodes. The lost disk stays here as it was at the moment of its loss.
    pub(super) disks: BTreeMap<u64, NodeDisk>,
    /// The attempts, by the number with which they write copies.
    pub(super) uploads: BTreeMap<u128, Attempt>,
    /// The peer port of each node. It is closed while the node is down.
    pub(super) ports: BTreeMap<u64, mpsc::UnboundedSender<Call>>,
    /// The cut links, as (from, to) pairs.
    pub(super) cut_links: BTreeSet<(u64, u64)>,
    /// The maximum extra delay of the network, in milliseconds.
    pub(super) delay: u64,
    pub(super) step: Step,
    pub(super) victim: Victim,
    /// No disk is lost before this time, so that earlier images are at stake too.
    not_before: Instant,
    /// The node that is to lose its disk now, or to be interrupted.
    pub(super) due: Option<u64>,
    /// The node that has lost its disk.
    pub(super) lost: Option<u64>,
    /// Whether clients may start new uploads.
    pub(super) is_open: bool,
    /// Each client, import job and incoming copy holds a clone.
    pub(super) busy: Arc<()>,
    /// The imports for which a process has begun to confirm the copies of an earlier one.
    pub(super) checked_tasks: BTreeSet<TaskId>,
    /// How many such confirmations have succeeded.
    pub(super) confirmations: usize,
    /// The imports that may lack a recorded copy, because the simulation or a rollback has removed it.
    pub(super) disturbed_tasks: BTreeSet<TaskId>,
    pub(super) violations: Vec<(Violation, ImageId)>,
}

/// A handle to the state of a run.
#[derive(Clone)]
pub(crate) struct SimDisks(Arc<Mutex<DiskLossState>>);

impl SimDisks {
    /// Creates the state. Any 21 consecutive seeds choose every combination of a step and a victim.
    pub(super) fn new(seed: u64, workload: Workload) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        Self(Arc::new(Mutex::new(DiskLossState {
            not_before: Instant::now() + Duration::from_millis(rng.random_range(500..2500)),
            rng,
            workload,
            disks: BTreeMap::new(),
            uploads: BTreeMap::new(),
            ports: BTreeMap::new(),
            cut_links: BTreeSet::new(),
            delay: 0,
            step: Step::OF_UPLOAD[seed as usize % Step::OF_UPLOAD.len()],
            victim: Victim::ALL[seed as usize % Victim::ALL.len()],
            due: None,
            lost: None,
            is_open: true,
            busy: Arc::default(),
            checked_tasks: BTreeSet::new(),
            confirmations: 0,
            disturbed_tasks: BTreeSet::new(),
            violations: Vec::new(),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, DiskLossState> {
        self.0.lock()
    }

    /// Returns true while a client runs or a node handles an incoming copy.
    pub(super) fn is_busy(&self) -> bool {
        Arc::strong_count(&self.lock().busy) > 1
    }

    /// Reports that an upload has reached a step. If the disk is lost at this step, that happens before this returns.
    pub(super) async fn report_upload_step(&self, step: Step, upload: u128) {
        let victim = self.lock().choose_victim(step, upload);
        if victim.is_some() {
            self.lock().due = victim;
            sleep(Duration::from_millis(2)).await;
        }
    }
}

impl DiskLossState {
    pub(super) fn disk(&mut self, node: u64) -> &mut NodeDisk {
        self.disks.entry(node).or_default()
    }

    pub(super) fn attempt(&mut self, upload: u128) -> &mut Attempt {
        self.uploads.get_mut(&upload).unwrap()
    }

    fn choose_node_to_interrupt(&mut self, writer: u128) -> Option<u64> {
        if !self.is_open || !self.rng.random_bool(INTERRUPTION_CHANCE) {
            return None;
        }
        let Attempt { sender, peer, .. } = self.uploads[&writer];
        match peer {
            Some(peer) if self.rng.random_bool(0.3) => Some(peer),
            Some(_) | None => Some(sender),
        }
    }

    fn choose_victim(&mut self, step: Step, upload: u128) -> Option<u64> {
        if self.workload == Workload::Imports {
            return self.choose_node_to_interrupt(upload);
        }
        if step != self.step || self.lost.is_some() || Instant::now() < self.not_before {
            return None;
        }
        let Attempt { sender, peer, .. } = self.uploads[&upload];
        match self.victim {
            Victim::Sender => Some(sender),
            Victim::Peer => peer,
            Victim::Third => {
                let mut others = Vec::from_iter(self.disks.keys().copied());
                others.retain(|node| *node != sender && Some(*node) != peer);
                others.choose(&mut self.rng).copied()
            }
        }
    }
}
