//! The SQL implementation of the metadata backend trait [`SqlBackend`].
//!
//! The database thread runs the transactions, which it gets from a bounded queue. A second thread checks before each read
//! whether the node's local copy of the records (the mirror) is current (`reads`).

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use async_trait::async_trait;
use glimpse_base::{clock::Clock, concurrency::spawn_blocking};
use glimpse_registry::{
    Registry, command::Envelope, mirror::Mirror, outcome::Outcome, store::Reader,
};
use glimpse_replication::{Fault, LogIndex, Peer, Status, Unavailable};
use parking_lot::Mutex;
use tokio::{
    runtime::Runtime,
    sync::{
        mpsc::{self, error::TrySendError},
        oneshot, watch,
    },
    time::Instant,
};

use crate::{
    Config,
    error::{Error, Result},
    reads::{self, NextRound, Round},
    recovery,
    s3_keys::S3Keys,
    session::Session,
    writes::{self, PendingWrite, SessionRequest},
};

/// The file name, in the registry directory, of the mirror: this node's local copy of the database's records.
pub const MIRROR: &str = "mirror.redb";

/// State shared between the two threads and their callers.
pub(crate) struct Shared {
    pub(crate) limits: glimpse_replication::Config,
    pub(crate) requests: mpsc::Sender<SessionRequest>,
    pub(crate) next_round: NextRound,
    /// Why the database is unavailable for reads, or `None` if it is available.
    unavailable_reason: Mutex<Option<Arc<str>>>,
    /// When `unavailable_reason` last changed from `None` to a reason.
    last_outage_start: Mutex<Option<Instant>>,
    /// The error of a read-only or full database, until this node commits a change. Even an idle node does, for its leases.
    ///
    /// The server's `read_only` variable would not do, because it does not apply to every account.
    write_refusal: Mutex<Option<String>>,
    /// Changes only while `unavailable_reason` is locked.
    is_invalid: AtomicBool,
    /// The last logged error, so that a repeated error is logged only once.
    last_logged: Mutex<String>,
    durable: AtomicU64,
    ended: watch::Sender<Option<Result<(), Fault>>>,
}

impl Shared {
    /// Updates the database's health from the result of a read (`is_read`) or a write, and passes the result through.
    /// The outer error is fatal for the node.
    pub(crate) fn update_database_health<T>(
        &self,
        result: Result<T>,
        is_read: bool,
    ) -> Result<Result<T>, Fault> {
        let error = match &result {
            Ok(_) => {
                self.mark_available(&mut self.unavailable_reason.lock());
                return Ok(result);
            }
            Err(Error::Fault(fault)) => return Err(fault.clone()),
            Err(error @ Error::Forgotten) => {
                return Err(Fault::new("following the database", error));
            }
            Err(error) if error.is_caused_by_values() && !is_read => return Ok(result),
            Err(error) => error,
        };
        let cause = error.to_string();
        if matches!(error, Error::ReadOnly(_) | Error::Full(_)) {
            *self.write_refusal.lock() = Some(cause.clone());
        }

        // If only writes fail, the node stays ready, because it can still serve reads.
        let is_invalid = matches!(error, Error::WentBack { .. } | Error::Schema(_));
        if is_read || is_invalid {
            let mut reason = self.unavailable_reason.lock();
            if reason.replace(cause.as_str().into()).is_none() {
                *self.last_outage_start.lock() = Some(Instant::now());
            }
            self.is_invalid.fetch_or(is_invalid, Ordering::Relaxed);
        }
        if std::mem::replace(&mut *self.last_logged.lock(), cause.clone()) != cause {
            tracing::error!(cause, "the database is unavailable");
        }
        Ok(result)
    }

    /// Returns true if the database was last found to have lost commits, or to have the wrong schema or cluster ID. A
    /// read replica cannot confirm that this has been fixed, so reads must then be checked against the primary.
    pub(crate) fn is_database_invalid(&self) -> bool {
        self.is_invalid.load(Ordering::Relaxed)
    }

    /// Records that a check has found the mirror current. Returns false if that proves nothing, because the database is
    /// invalid.
    pub(crate) fn mark_available_unless_invalid(&self) -> bool {
        let mut reason = self.unavailable_reason.lock();
        if self.is_database_invalid() {
            return false;
        }
        self.mark_available(&mut reason);
        true
    }

    fn mark_available(&self, unavailable_reason: &mut Option<Arc<str>>) {
        if unavailable_reason.take().is_some() {
            self.is_invalid.store(false, Ordering::Relaxed);
            self.last_logged.lock().clear();
            tracing::info!("the database is available again");
        }
    }

    /// Records that the database has committed a change. A transaction without one succeeds even on a full database.
    pub(crate) fn mark_database_writable(&self) {
        *self.write_refusal.lock() = None;
        self.last_logged.lock().clear();
    }

    pub(crate) fn record_durable_version(&self, version: u64) {
        self.durable.store(version, Ordering::Relaxed);
    }
}

/// Opens the registry in the database of cluster `cluster_id` (see [`crate::identify`]). Blocks until the mirror is up
/// to date, however long that takes.
pub fn open(
    config: &Config,
    cluster_id: &str,
    registry: &glimpse_registry::Config,
    clock: Arc<dyn Clock>,
    s3_keys: S3Keys,
) -> Result<Registry> {
    let limits = registry.replication.clone();
    let (requests, mut requests_out) = mpsc::channel(limits.queue);
    let shared = Arc::new(Shared {
        next_round: NextRound::new(limits.queue),
        limits,
        requests,
        unavailable_reason: Mutex::default(),
        last_outage_start: Mutex::default(),
        write_refusal: Mutex::default(),
        is_invalid: AtomicBool::default(),
        last_logged: Mutex::default(),
        durable: AtomicU64::default(),
        ended: watch::Sender::new(None),
    });

    let (opened, is_open) = std::sync::mpsc::channel();
    let thread_shared = Arc::clone(&shared);
    let has_replica = config.replica.is_some();
    let settings = registry.clone();
    let config = config.clone();
    let cluster_id = cluster_id.to_owned();
    let own_clock = Arc::clone(&clock);

    let work = async move |shared: &Arc<Shared>| {
        let path = settings.dir.join(MIRROR);
        let mirror = (path.as_path(), settings.table_cache_bytes);
        let opening = open_synced_database_session(
            &config,
            &cluster_id,
            mirror,
            own_clock,
            Checkpoints::Paced,
        );
        let mut session = match opening.await {
            Ok(session) => session,
            Err(error) => return opened.send(Err(error)).or(Ok(())),
        };
        session.db.s3_keys = match s3_keys.prepare(&config).await {
            Ok(keys) => keys,
            Err(error) => return opened.send(Err(error)).or(Ok(())),
        };
        session.mirror.tolerate_full_disk();
        drop(opened.send(Ok(session.mirror.reader())));

        let (stop_checks, stop) = oneshot::channel();
        let mut checks = spawn_blocking({
            let (config, mark) = (config.clone(), Arc::clone(&session.mark));
            let shared = Arc::clone(shared);
            move || reads::run_checks(&config, &mark, &shared, stop)
        });
        let reader = session.mirror.reader();
        let watching = Box::pin(recovery::watch_for_restore(
            &config,
            &cluster_id,
            &reader,
            shared,
        ));
        tokio::select! {
            ended = writes::serve_write_requests(&mut session, mirror, &mut requests_out, shared) => ended?,
            ended = &mut checks => return ended.map_err(|cause| Fault::new("checking the mirror", cause))?,
            fault = watching => return Err(fault),
        }
        drop(stop_checks);
        drop(checks.await);
        session.db.close().await;
        session.mirror.checkpoint()
    };

    let runtime = new_runtime()?;
    let thread = std::thread::Builder::new()
        .name("database".to_owned())
        .spawn(move || {
            let ended = catch_unwind(AssertUnwindSafe(|| runtime.block_on(work(&thread_shared))));
            let ended = ended.unwrap_or_else(|_| {
                Err(Fault::new(
                    "using the database",
                    "the database thread panicked",
                ))
            });
            thread_shared.next_round.close();
            thread_shared.ended.send_replace(Some(ended));
        });
    thread.map_err(|cause| Fault::new("starting a thread", cause))?;

    let reader = is_open
        .recv()
        .map_err(|cause| Fault::new("opening the database", cause))??;
    let backend = SqlBackend {
        shared,
        reader: reader.clone(),
        has_replica,
    };
    Ok(Registry::from_backend(
        Arc::new(backend),
        reader,
        registry,
        clock,
    ))
}

/// Creates the runtime of a thread that owns a database connection.
pub(crate) fn new_runtime() -> Result<Runtime, Fault> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build();
    runtime.map_err(|cause| Fault::new("starting a thread", cause))
}

/// How fast a mirror writes its checkpoints.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checkpoints {
    /// In small pieces, so that they do not delay the commits of a running node.
    Paced,
    /// As fast as the disk allows.
    Unpaced,
}

/// Returns a session with an up-to-date mirror. A mirror that is damaged or too far behind is rebuilt.
pub(crate) async fn open_synced_database_session(
    config: &Config,
    cluster_id: &str,
    (path, memory): (&Path, usize),
    clock: Arc<dyn Clock>,
    checkpoints: Checkpoints,
) -> Result<Session> {
    let start = async |mut mirror: Mirror| {
        if checkpoints == Checkpoints::Unpaced {
            mirror.stop_pacing();
        } else if mirror.durable() > 0 {
            // A node must catch up after a restart on a full disk. An initial load may not fit in memory.
            mirror.tolerate_full_disk();
        }
        let mut session = Session::new(config, cluster_id, mirror, Arc::clone(&clock))?;
        match session.catch_up().await {
            // Only a node's mirror has served clients. An import must not continue from another state.
            Err(Error::WentBack { has, seen }) if checkpoints == Checkpoints::Paced => {
                tracing::warn!(
                    has,
                    seen,
                    "the database is missing committed changes; waiting for it to settle"
                );
                let last_seen = session.mirror.view().mark();
                Box::pin(recovery::wait_until_settled(config, last_seen)).await?;
                Box::pin(session.accept_lost_commits(path, memory)).await?;
            }
            caught_up => caught_up?,
        }
        Ok(session)
    };
    let cause = match Mirror::open(path, memory) {
        Ok(mirror) => match start(mirror).await {
            Err(Error::Forgotten) => "it is too far behind".to_owned(),
            Err(Error::Fault(fault)) => fault.to_string(),
            started => return started,
        },
        Err(error) => error.to_string(),
    };
    tracing::warn!(cause, "rebuilding the local mirror of the database");
    start(recreate_empty_mirror_file(path, memory)?).await
}

/// Creates an empty mirror at `path`, replacing any existing file.
pub(crate) fn recreate_empty_mirror_file(path: &Path, memory: usize) -> Result<Mirror, Fault> {
    const WHAT: &str = "creating the local mirror of the database";
    if path.exists() {
        fs::remove_file(path)
            .map_err(|cause| Fault::new(WHAT, format!("{}: {cause}", path.display())))?;
    }
    Mirror::open(path, memory).map_err(|cause| Fault::new(WHAT, cause))
}

struct SqlBackend {
    shared: Arc<Shared>,
    reader: Reader,
    has_replica: bool,
}

impl SqlBackend {
    /// Returns the deadline of a new request. It gets three quarters of the timeout, so that the caller gets the
    /// database's error, not a timeout.
    fn deadline(&self) -> Instant {
        Instant::now() + self.shared.limits.timeout * 3 / 4
    }

    fn enqueue(&self, request: SessionRequest) -> Result<(), Unavailable> {
        match self.shared.requests.try_send(request) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(_)) => Err(Unavailable::Overloaded),
            Err(TrySendError::Closed(_)) => Err(closed_error()),
        }
    }

    async fn await_response<A>(&self, response: impl Future<Output = A>) -> Result<A, Unavailable> {
        let response = tokio::time::timeout(self.shared.limits.timeout, response).await;
        response.map_err(|_| Unavailable::Timeout)
    }

    async fn wait_until_stopped(&self) -> Result<(), Fault> {
        let mut ended = self.shared.ended.subscribe();
        let ended = ended.wait_for(Option::is_some).await;
        ended.ok().and_then(|ended| ended.clone()).unwrap_or(Ok(()))
    }
}

pub(crate) fn closed_error() -> Unavailable {
    Unavailable::Stopped("the database is closed".into())
}

impl Drop for SqlBackend {
    fn drop(&mut self) {
        drop(self.shared.requests.try_send(SessionRequest::Stop));
    }
}

#[async_trait]
impl glimpse_registry::metadata_backend::Backend for SqlBackend {
    async fn apply(&self, envelope: Envelope) -> glimpse_registry::Result<Outcome> {
        let size = envelope.encode()?.len();
        let limit = self.shared.limits.max_command_bytes;
        if size > limit {
            return Err(Unavailable::TooLarge { size, limit }.into());
        }
        let (responder, response) = oneshot::channel();
        self.enqueue(SessionRequest::Write(Box::new(PendingWrite {
            envelope,
            size,
            deadline: self.deadline(),
            responder,
        })))?;
        let response = self.await_response(response).await?;
        response.map_err(|_| closed_error())?
    }

    async fn read_index(&self) -> Result<LogIndex, Unavailable> {
        let response = self.shared.next_round.join(self.deadline())?;
        self.await_response(response).await?
    }

    async fn catch_up_with_primary(&self) -> Result<(), Unavailable> {
        if !self.has_replica {
            return Ok(());
        }
        // The session that writes is connected to the primary.
        let round = Round::new();
        round.extend_deadline(self.deadline());
        let response = round.subscribe();
        self.enqueue(SessionRequest::Refresh(round))?;
        self.await_response(response).await?.map(drop)
    }

    fn last_outage_start(&self) -> Option<Instant> {
        *self.shared.last_outage_start.lock()
    }

    fn write_refusal(&self) -> Option<String> {
        self.shared.write_refusal.lock().clone()
    }

    /// Returns the backend's status in the form of a Raft status. Every node can write, so each reports itself as
    /// leader.
    fn status(&self) -> Status {
        let shared = &self.shared;
        let view = self.reader.view();
        let own_id = shared.limits.raft_id;
        let cluster = view.cluster().unwrap_or_default();
        let mut members: Vec<u64> = cluster.live().map(|node| node.raft_id).collect();
        if cluster.nodes.iter().all(|node| node.raft_id != own_id) {
            members.push(own_id);
        }
        let peer = |raft_id| Peer {
            raft_id,
            votes: true,
            matched: 0,
            silent: None,
        };
        let queued = shared.limits.queue - shared.requests.capacity();
        let ended = shared.ended.borrow().clone();
        Status {
            leader: own_id,
            leads: true,
            members: members.into_iter().map(peer).collect(),
            committed: view.applied_index(),
            applied: view.applied_index(),
            durable: shared.durable.load(Ordering::Relaxed),
            waiting: queued + shared.next_round.read_count(),
            away: shared.unavailable_reason.lock().clone(),
            stopped: ended.map(|result| match result {
                Ok(()) => "a shutdown was requested".to_owned(),
                Err(fault) => fault.to_string(),
            }),
            ..Status::default()
        }
    }

    async fn stop(&self) -> glimpse_registry::Result<()> {
        drop(self.shared.requests.send(SessionRequest::Stop).await);
        Ok(self.wait_until_stopped().await?)
    }

    async fn faulted(&self) -> String {
        match self.wait_until_stopped().await {
            Err(fault) => fault.to_string(),
            Ok(()) => std::future::pending().await,
        }
    }
}
