//! Test fixtures that apply commands directly to a store, without a Raft group.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use glimpse_base::Timestamp;
use glimpse_model::{
    image::{Attributes, Bounds, Image, Member, MemberStatus},
    query::{Direction, ListQuery, MemberFilter, Scope, SortKey, VisibilityFilter},
};
use glimpse_replication::{Committed, StateMachine as _};
use parking_lot::{Mutex, MutexGuard};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use redb::{BackendError, StorageBackend, backends::InMemoryBackend};

pub(super) use crate::testing::{
    PROJECTS, SECOND, assert_same_state, attributes, begin, bytes, finish, image_id, pick,
    random_attributes, random_command, random_query,
};
use crate::{
    audit::{Audit, Flaw, Terms},
    command::{Command, CommandId, Envelope},
    outcome::{Outcome, Rejection},
    store::{Remember, Store},
    view::View,
};

pub(super) const CACHE: usize = 1 << 20;
pub(super) const DEDUP_LIMITS: Remember = dedup_limits(100_000);

/// Returns limits for a deduplication history of `entries` commands.
pub(super) const fn dedup_limits(entries: u64) -> Remember {
    Remember {
        entries,
        bytes: 1 << 30,
    }
}

/// Returns a generator seeded from `GLIMPSE_SEED`, or randomly. The seed is printed so that a failure can be
/// reproduced.
pub(super) fn seeded_rng() -> StdRng {
    let seed = std::env::var("GLIMPSE_SEED")
        .ok()
        .map_or_else(|| rand::rng().next_u64(), |seed| seed.parse().unwrap());
    println!("GLIMPSE_SEED={seed}");
    StdRng::seed_from_u64(seed)
}

/// An in-memory file whose syncs can be blocked or made to fail, on a disk that can fill up.
#[derive(Debug, Clone)]
pub(super) struct Disk {
    file: Arc<InMemoryBackend>,
    gate: Arc<Mutex<()>>,
    /// Number of syncs that succeed before one fails. Later syncs succeed again.
    pub(super) good: Arc<AtomicUsize>,
    writes_until_full: Arc<Mutex<usize>>,
}

impl Disk {
    pub(super) fn new() -> Self {
        Self {
            file: Arc::new(InMemoryBackend::new()),
            gate: Arc::default(),
            good: Arc::new(AtomicUsize::new(usize::MAX)),
            writes_until_full: Arc::new(Mutex::new(usize::MAX)),
        }
    }

    /// Makes the disk full after this many more writes or changes of length.
    pub(super) fn fill_after(&self, writes: usize) {
        *self.writes_until_full.lock() = writes;
    }

    fn use_space(&self) -> io::Result<()> {
        let mut left = self.writes_until_full.lock();
        *left = left.checked_sub(1).ok_or(io::ErrorKind::StorageFull)?;
        Ok(())
    }

    /// Blocks all syncs until the returned guard is dropped.
    pub(super) fn block_syncs(&self) -> MutexGuard<'_, ()> {
        self.gate.lock()
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.use_space()?;
        self.file.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let _guard = self.gate.lock();
        match self.good.fetch_sub(1, Ordering::Relaxed) {
            0 => Err(io::Error::other("the disk is gone").into()),
            _ => Ok(()),
        }
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        // A write that fails may still store its first pages.
        self.file.write(offset, &data[..data.len() / 8192 * 4096])?;
        self.use_space()?;
        self.file.write(offset, data)
    }
}

/// A store and its current log position.
pub(super) struct Node {
    pub(super) store: Store,
    pub(super) index: u64,
    /// The proposer's wall clock, in microseconds.
    pub(super) clock: u64,
}

impl Node {
    pub(super) fn new() -> Self {
        Self::from_backend(InMemoryBackend::new(), dedup_limits(1000))
    }

    pub(super) fn from_backend(backend: impl StorageBackend, remember: Remember) -> Self {
        Self::from_store(Store::open_on_storage_backend(backend, CACHE, remember, true).unwrap())
    }

    pub(super) fn from_store(store: Store) -> Self {
        Self {
            index: store.applied_index(),
            store,
            clock: 1_000 * SECOND,
        }
    }

    pub(super) fn entry(&mut self, id: u64, command: Command) -> Committed {
        self.index += 1;
        entry(self.index, id, self.clock, command)
    }

    /// Applies a command with a new id.
    pub(super) fn run(&mut self, command: Command) -> Outcome {
        let entry = self.entry(self.index + 1, command);
        self.store.apply(&[entry]).unwrap().remove(0)
    }

    /// Applies a command with limits on the owner's usage.
    pub(super) fn run_with_limits(&mut self, command: Command, bounds: Bounds) -> Outcome {
        self.run_with(command, |envelope| envelope.bounds = bounds)
    }

    /// Applies a command after `change` has modified its envelope.
    pub(super) fn run_with(
        &mut self,
        command: Command,
        change: impl FnOnce(&mut Envelope),
    ) -> Outcome {
        let mut entry = self.entry(self.index + 1, command);
        let mut envelope = Envelope::decode(&entry.command).unwrap();
        change(&mut envelope);
        entry.command = Bytes::from(envelope.encode().unwrap());
        self.store.apply(&[entry]).unwrap().remove(0)
    }

    pub(super) fn view(&self) -> View {
        self.store.reader().view()
    }

    /// Starts an audit that processes only two owners per batch.
    pub(super) fn audit(&self) -> Audit {
        let terms = Terms {
            node: 1,
            stores: ["local".to_owned()].into(),
            max_flaws: 100,
            max_owners: 2,
            max_recount: 100,
        };
        Audit::new(&self.view(), terms)
    }

    /// Runs a complete audit in small batches and returns its findings.
    pub(super) fn audit_findings(&self) -> Vec<Flaw> {
        let mut audit = self.audit();
        let mut slices = std::iter::repeat_with(|| audit.advance(7).unwrap());
        slices.find_map(|flaws| flaws).unwrap()
    }

    pub(super) fn image(&self, id: u128) -> Image {
        Image::clone(&self.view().image(image_id(id)).unwrap().unwrap())
    }

    pub(super) fn create(&mut self, id: u128, attributes: Attributes) -> Image {
        image(self.run(Command::CreateImage {
            id: image_id(id),
            attributes,
        }))
    }

    pub(super) fn begin(&mut self, id: u128, upload: u128, reserve: u64) -> Outcome {
        let lease_until = Timestamp(self.clock + 60 * SECOND);
        self.run(begin(id, upload, reserve, None, lease_until))
    }

    /// Creates an active image of `size` bytes.
    pub(super) fn create_active(&mut self, id: u128, attributes: Attributes, size: u64) -> Image {
        self.create(id, attributes);
        self.begin(id, id, size);
        image(self.run(finish(id, id, size, None)))
    }
}

/// Returns the complete contents of the tables as a snapshot.
pub(super) fn snapshot_bytes(store: &mut Store) -> Vec<u8> {
    bytes(store.snapshot().unwrap().as_ref())
}

pub(super) fn entry(index: u64, id: u64, time: u64, command: Command) -> Committed {
    Committed {
        index,
        command: encode_test_command(id, time, command),
    }
}

/// Encodes a command as a log entry.
pub(super) fn encode_test_command(id: u64, time: u64, command: Command) -> Bytes {
    let envelope = Envelope {
        id: CommandId {
            client: 7,
            sequence: id,
        },
        proposer: 1,
        time: Timestamp(time),
        command,
        bounds: Bounds::default(),
        only_at: None,
    };
    Bytes::from(envelope.encode().unwrap())
}

pub(super) fn image(outcome: Outcome) -> Image {
    match outcome {
        Outcome::Image(image) => Image::clone(&image),
        other => panic!("{other:?}"),
    }
}

pub(super) fn member(outcome: Outcome) -> Member {
    match outcome {
        Outcome::Member(member) => member,
        other => panic!("{other:?}"),
    }
}

pub(super) fn rejection(outcome: Outcome) -> Rejection {
    match outcome {
        Outcome::Rejected(rejection) => rejection,
        other => panic!("{other:?}"),
    }
}

pub(super) fn query(scope: Scope) -> ListQuery {
    ListQuery {
        scope,
        visibility: VisibilityFilter::Default,
        member: MemberFilter::Only(MemberStatus::Accepted),
        hidden: false,
        filters: Vec::new(),
        sort: newest_first(),
        marker: None,
        limit: 25,
        weight: usize::MAX,
    }
}

pub(super) fn newest_first() -> Vec<(SortKey, Direction)> {
    vec![
        (SortKey::CreatedAt, Direction::Descending),
        (SortKey::Id, Direction::Descending),
    ]
}
