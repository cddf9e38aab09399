//! The constructors of [`Registry`]: on real disks, on a simulated disk and transport, or on another metadata backend.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::AtomicU64,
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

use glimpse_base::clock::Clock;
use glimpse_model::image::Bounds;
#[cfg(any(test, feature = "testing"))]
use glimpse_replication::testing::DrivenGroup;
use glimpse_replication::{
    Handle, Seams,
    disk::RealDisk,
    transport::{NoPeers, Transport},
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{Proposer, Registry};
use crate::{
    Config, OpenError, Result,
    metadata_backend::Backend,
    outcome::Outcome,
    replicated::{MAX_LARGE_WRITES, RaftBackend},
    store::{Reader, Remember, Store},
};

/// Interval between progress messages during a long log replay.
const REPLAY_PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

impl Registry {
    /// Opens or creates the registry of a standalone node on real disks, replays the log entries that the tables lack,
    /// and starts the Raft group.
    pub fn open(config: Config, clock: Arc<dyn Clock>) -> Result<Self, OpenError> {
        Self::open_among(config, clock, Box::new(NoPeers))
    }

    /// Opens or creates the registry of a node that has peers. Pass their messages to [`Registry::receive`]. The leader
    /// is not known yet when this returns.
    pub fn open_among(
        config: Config,
        clock: Arc<dyn Clock>,
        transport: Box<dyn Transport>,
    ) -> Result<Self, OpenError> {
        let log = config.dir.join("log");
        let disk = RealDisk::new(&log).map_err(|error| OpenError::Io { path: log, error })?;
        let syncs = disk.syncs();

        let tables = config.dir.join(crate::TABLES);
        glimpse_replication::release_spare_segment(&disk);
        let mut store = Store::open(&tables, config.table_cache_bytes, Remember::STANDARD)?;
        store.tolerate_full_disk();
        store.enable_disk_budget(config.replication.segment_bytes);

        let seams = Seams {
            clock,
            // The incarnation is random and differs on every start, so it can serve as the seed.
            seed: config.incarnation as u64,
            disk: Arc::new(disk),
            transport,
        };

        // Log progress during a long replay. The thread exits when the replay ends.
        std::thread::scope(|scope| {
            let (done, ended) = mpsc::channel::<()>();
            let reader = store.reader();
            let log_progress = move || {
                let from = reader.applied_index();
                while ended.recv_timeout(REPLAY_PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout)
                {
                    let applied = reader.applied_index();
                    tracing::info!(from, applied, "opening the registry: replaying its log");
                }
            };
            let thread = std::thread::Builder::new().name("progress".to_owned());
            // If the thread cannot start, only the progress messages are lost.
            let _ = thread.spawn_scoped(scope, log_progress);
            let opened = Self::start(config, seams, store);
            drop(done);
            opened.map(|registry| Self { syncs, ..registry })
        })
    }

    /// Starts a node's registry with the given clock, log disk, transport and tables.
    pub fn start(config: Config, seams: Seams, store: Store) -> Result<Self, OpenError> {
        let clock = Arc::clone(&seams.clock);
        let reader = store.reader();
        let group = glimpse_replication::start(config.replication.clone(), seams, store)?;
        Ok(Self::from_raft_group(group, &config, clock, reader))
    }

    /// Starts a registry without a Raft thread. The caller drives the returned group.
    #[cfg(any(test, feature = "testing"))]
    pub fn start_driven(
        config: &Config,
        seams: Seams,
        store: Store,
    ) -> Result<(Self, DrivenGroup<Store>), OpenError> {
        let clock = Arc::clone(&seams.clock);
        let reader = store.reader();
        let (group, driven) = DrivenGroup::start(config.replication.clone(), seams, store)?;
        Ok((Self::from_raft_group(group, config, clock, reader), driven))
    }

    fn from_raft_group(
        group: Handle<Outcome>,
        config: &Config,
        clock: Arc<dyn Clock>,
        reader: Reader,
    ) -> Self {
        let backend = RaftBackend {
            group: group.clone(),
            timeout: config.replication.timeout,
            election_timeout: config.replication.election(),
            reader: reader.clone(),
            large_writes: Semaphore::new(MAX_LARGE_WRITES),
        };
        Self {
            group: Some(group),
            ..Self::from_backend(Arc::new(backend), reader, config, clock)
        }
    }

    /// Creates a registry on the given metadata backend. `reader` must read that backend's tables.
    pub fn from_backend(
        backend: Arc<dyn Backend>,
        reader: Reader,
        config: &Config,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let proposer = Proposer {
            clock,
            trusted_clock: OnceLock::new(),
            timeout: config.replication.timeout,
            raft_id: config.replication.raft_id,
            incarnation: config.incarnation,
            sequence: AtomicU64::new(0),
            lease_starts: Mutex::default(),
        };
        Self {
            backend,
            group: None,
            reader,
            confirmed: Arc::default(),
            syncs: Arc::default(),
            proposer: Arc::new(proposer),
            unwritten: Arc::default(),
            limits: Bounds::default(),
            expected_version: None,
            lease: config.upload_lease,
            election_timeout: config.replication.election(),
        }
    }
}
