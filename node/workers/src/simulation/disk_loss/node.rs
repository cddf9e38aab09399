//! Runs one simulated node's heartbeat, and receives the copies that its peers send.

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use glimpse_cache::ManifestBuilder;
use glimpse_config::WorkersConfig;
use glimpse_data::{
    copies::{
        locks::CopyLocks,
        protocol::{CopyRequest, StoredCopy},
        receiver::IncomingCopy,
    },
    pipeline::TransferError,
    stores::{
        named::NamedStore,
        objects::{CommitFailure, CommitLeftover},
    },
    testing::named_store,
};
use glimpse_registry::Registry;
use glimpse_store::Write;
use rand::RngExt as _;
use tokio::{sync::mpsc, task::JoinSet};
use tokio_util::sync::CancellationToken;

use super::{
    disk::DiskStore,
    network::Connections,
    state::{Call, SimDisks, Step, Workload},
};
use crate::{
    copies::{heartbeat::HeartbeatWorker, storage_context::StorageContext},
    simulation::{host::LEASE, peers::SimPeers, storage, workers, world::Shared},
};

/// The name of the store, for which each node has its own directory.
pub(super) const STORE: &str = "local";
/// How long a peer may take to accept data, and how much longer its disk may take.
const PEER_TIMEOUT: Duration = Duration::from_millis(300);

/// One process of a simulated node.
#[derive(Clone)]
pub(super) struct CopyNode {
    pub(super) shared: Arc<Shared>,
    pub(super) disks: SimDisks,
    pub(super) registry: Registry,
    pub(super) directory: DiskStore,
    pub(super) store: NamedStore,
    pub(super) locks: Arc<CopyLocks>,
}

/// Starts a node's heartbeat, its peer port, its client or importer, and the reaper that aborts dead uploads.
pub(crate) fn start(
    tasks: &mut JoinSet<()>,
    shared: &Arc<Shared>,
    disks: &SimDisks,
    registry: &Registry,
    name: &str,
) {
    let (port, mut calls) = mpsc::unbounded_channel::<Call>();
    {
        let mut state = disks.lock();
        state.ports.insert(registry.node(), port);
        let disk = state.disk(registry.node());
        disk.name = name.to_owned();
        disk.abandoned = disk.objects.keys().copied().collect();
    }
    let node = CopyNode::new(shared, disks, registry, name);
    let storage = Arc::new(node.storage_context(name));
    let heartbeat = HeartbeatWorker::new(Arc::clone(&storage)).unwrap();
    tasks.spawn(crate::spawn::run_simulated_worker(heartbeat, storage));
    tasks.spawn(workers::run_reaper(registry.clone(), Arc::clone(shared)));
    let workload = disks.lock().workload;
    match workload {
        Workload::Uploads => tasks.spawn(node.clone().run_client()),
        Workload::Imports => tasks.spawn(node.clone().run_importer()),
    };
    // All incoming copies run inside this one task, so that they stop at the moment at which the host does.
    let calls = stream::poll_fn(move |context| calls.poll_recv(context));
    tasks.spawn(calls.for_each_concurrent(None, move |call| node.clone().receive_copy(call)));
}

/// Returns the failure of a write that has left nothing in the store.
pub(super) fn commit_failure(error: impl Into<TransferError>) -> CommitFailure {
    CommitFailure {
        broken: error.into(),
        left: CommitLeftover::Nothing,
    }
}

/// Returns the name of the manifest of `data`.
pub(super) fn manifest_name(data: &[u8]) -> [u8; 32] {
    let mut builder = ManifestBuilder::new();
    builder.update(data);
    builder.finish().encode().0.0
}

impl CopyNode {
    fn new(shared: &Arc<Shared>, disks: &SimDisks, registry: &Registry, name: &str) -> Self {
        let directory = DiskStore {
            disks: disks.clone(),
            node: registry.node(),
        };
        let peers = SimPeers {
            registry: registry.clone(),
            name: name.to_owned(),
            route: Box::new(Connections {
                disks: disks.clone(),
                from: registry.node(),
            }),
        };
        let own = named_store(STORE, Arc::new(directory.clone()));
        let store = peers.extend_store(own, Some(PEER_TIMEOUT), PEER_TIMEOUT);
        Self {
            shared: Arc::clone(shared),
            disks: disks.clone(),
            registry: registry.clone(),
            directory,
            store,
            locks: Arc::default(),
        }
    }

    fn storage_context(&self, name: &str) -> StorageContext {
        let staging = Arc::new(self.directory.clone());
        StorageContext {
            config: WorkersConfig {
                first_backoff: Duration::from_millis(50),
                node_down_timeout: LEASE,
                ..WorkersConfig::default()
            },
            ..storage::context(
                &self.registry,
                Some(name),
                vec![self.store.clone()],
                staging,
            )
        }
    }

    async fn receive_copy(self, (request, respond): Call) {
        let _busy = Arc::clone(&self.disks.lock().busy);
        let (parts, body) = request.into_parts();
        let request = CopyRequest::parse(&parts).unwrap();
        let upload = request.writer;
        let incoming = IncomingCopy {
            registry: self.registry.clone(),
            store: self.store.clone(),
            locks: Arc::clone(&self.locks),
            quarantine: Duration::ZERO,
            request,
        };
        let running = incoming.run(respond, move |writer, ended| {
            self.write_copy(upload, body, writer, ended)
        });
        running.await;
    }

    /// Writes a peer's copy and its manifest. Sometimes a bit of an upload flips before the data is hashed.
    async fn write_copy(
        self,
        upload: u128,
        body: Body,
        mut writer: Box<dyn Write>,
        ended: CancellationToken,
    ) -> Result<StoredCopy, CommitFailure> {
        self.disks.lock().attempt(upload).peer = Some(self.registry.node());
        // A resumed import confirms a copy by its size, and leaves its content to the scrub.
        let flip_chance = match self.disks.lock().workload {
            Workload::Uploads => 0.02,
            Workload::Imports => 0.0,
        };
        let mut pieces = body.into_data_stream();
        let mut data = Vec::<u8>::new();
        loop {
            let mut piece = match ended.run_until_cancelled(pieces.next()).await {
                Some(Some(Ok(piece))) => piece.to_vec(),
                Some(None) => break,
                Some(Some(Err(_))) | None => return Err(commit_failure(TransferError::Lost)),
            };
            piece[0] ^= u8::from(self.disks.lock().rng.random_bool(flip_chance));
            data.extend_from_slice(&piece);
            writer.write(piece.into()).await.map_err(commit_failure)?;
        }
        let manifest = manifest_name(&data);
        let url = self.directory.finish(writer, manifest).await?;
        self.disks
            .report_upload_step(Step::PeerFinished, upload)
            .await;
        Ok(StoredCopy { url, manifest })
    }
}
