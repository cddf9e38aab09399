//! Communication between the nodes of a cluster: membership, and the transport for Raft messages.
//!
//! Each node opens connections to every other node to send its messages, and receives over the connections that the
//! others opened. A message that cannot be sent immediately is dropped, which Raft tolerates. The same port accepts
//! joining nodes, answers `glimpse cluster`, and passes other nodes' requests for data to a [`handler`].
//!
//! The registry defines the intended membership ([`glimpse_registry::cluster`]). `members` saves a copy of the member
//! list, with which this node finds its peers at startup. The leader's membership controller (`membership_controller`)
//! changes the Raft group to match the registry.

mod activity;
mod admin;
mod backlog;
mod clocks;
mod condition;
mod connection;
mod copy_targets;
mod credentials;
mod divergence;
mod former_member;
mod founders;
pub mod handler;
pub mod health;
mod init;
mod joining;
mod leader_log;
mod link_quality;
mod listener;
mod members;
pub mod membership_controller;
pub mod messages;
mod node_keys;
mod owners;
mod peer_client;
mod plan;
mod probes;
mod raft_io;
mod raft_sender;
mod rejoining;
mod removal;
mod rollback;
mod snapshots;
mod spare_connections;
mod token;
mod versions;
pub mod wire;

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use futures_util::future::{BoxFuture, join_all};
use glimpse_base::data_dir::DataDir;
use glimpse_cache::Mappings;
use glimpse_config::{ClusterConfig, Config, peer_tls::TlsConfigs};
use glimpse_registry::{Registry, cluster::Cluster as Known};
use glimpse_replication::{Status, transport::Transport};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::{
    credentials::Credentials,
    handler::{HandlerSlot, PeerHandler},
    members::Members,
    node_keys::NodeKeys,
    owners::{SlowPeers, UnresponsivePeers},
    peer_client::PeerPools,
    raft_sender::PeerQueues,
    snapshots::SnapshotReceiver,
    wire::Greeting,
};

pub use admin::query_images_only_on_node;
pub use admin::{AdminRequest, ClusterStatus, request_drain_backlog, request_local_status};
pub use divergence::remedy_for_refusal;
pub use former_member::detect_incoming_member_connections;
pub use init::{JoinTokens, create_ca, create_tokens};
pub use joining::{join, join_with_token};
pub use listener::Listener;
pub use members::{MembersError, founder};
pub use messages::MessageReader;
pub use peer_client::{Peer, RequestPurpose};
pub use token::TOKEN_PREFIX;

/// How long a connection attempt from another cluster counts as recent. Nodes reconnect continually, so one that has
/// been quiet this long has stopped trying. Also the interval at which a repeated rejection is logged again.
const FOREIGN_PROBE_TTL: Duration = Duration::from_secs(30);

/// This node's view of its cluster, and its connections to the other members.
pub struct Cluster {
    members: Arc<Members>,
    tls: Option<Credentials>,
    config: ClusterConfig,
    /// How long a peer may take to respond to a request for a chunk (`cache.peer_timeout`).
    peer_timeout: Duration,
    /// The number of uploads and imports that may stream a copy to one peer at once. It is all that this node can run.
    /// As many parts of resumable uploads may be forwarded to that peer.
    max_copies: usize,
    unresponsive: UnresponsivePeers,
    slow_peers: SlowPeers,
    probes: probes::Probes,
    own_condition: condition::OwnCondition,
    rejoining: rejoining::Rejoining,
    backlogs: backlog::Backlogs,
    incoming_transfers: copy_targets::IncomingTransfers,
    peers: PeerQueues,
    pools: PeerPools,
    snapshot_receiver: SnapshotReceiver,
    /// When a node of another cluster last tried to connect here, and whether this node had no images when those
    /// attempts began. If it had none, it probably lost its data directory. Otherwise it was restored from a backup and
    /// supersedes that cluster.
    last_foreign_probe: Mutex<Option<(Instant, bool)>>,
    /// The most recent error from connecting to a peer.
    last_connect_error: Mutex<Option<String>>,
    /// The most recent reason for rejecting a peer, and when it was logged.
    last_rejection: Mutex<Option<(String, Instant)>>,
    /// The registry, set once it is open.
    registry: OnceLock<Registry>,
    /// The cache's memory mappings, set when the cache is open.
    mappings: Arc<OnceLock<Mappings>>,
    shutdown: CancellationToken,
}

impl Cluster {
    /// Loads this node's cluster state. Returns `None` if the node is standalone and cannot be joined.
    pub fn open(config: &Config, data_dir: &DataDir) -> Result<Option<Self>, MembersError> {
        let Some(members) = Members::open(&config.cluster, &config.node, data_dir)? else {
            return Ok(None);
        };
        if config.uses_node_keys() {
            NodeKeys::create_if_missing(data_dir.root())?;
        }
        Ok(Some(Self {
            members: Arc::new(members),
            tls: Credentials::open(config)?,
            config: config.cluster.clone(),
            peer_timeout: config.cache.peer_timeout,
            max_copies: config.limits.concurrent_uploads
                + config.import.concurrent_jobs * config.import.max_parallel_stores,
            unresponsive: UnresponsivePeers::default(),
            slow_peers: SlowPeers::default(),
            probes: probes::Probes::default(),
            own_condition: condition::OwnCondition::default(),
            rejoining: rejoining::Rejoining::new(config),
            backlogs: backlog::Backlogs::default(),
            incoming_transfers: copy_targets::IncomingTransfers::default(),
            peers: PeerQueues::default(),
            pools: PeerPools::default(),
            snapshot_receiver: SnapshotReceiver::new(data_dir.root()),
            last_foreign_probe: Mutex::default(),
            last_connect_error: Mutex::default(),
            last_rejection: Mutex::default(),
            registry: OnceLock::new(),
            mappings: Arc::default(),
            shutdown: CancellationToken::new(),
        }))
    }

    /// Returns how this node starts if it has no Raft log yet: by joining a group or by founding one.
    pub fn start_mode(&self) -> glimpse_replication::Beginning {
        self.members.start_mode()
    }

    /// Returns the transport for Raft messages. Nothing is sent before [`Cluster::run`].
    pub fn transport(&self) -> Box<dyn Transport> {
        Box::new(self.peers.clone())
    }

    /// Receives from and sends to the other nodes and maintains the membership, for as long as the future is polled.
    pub async fn run(self: Arc<Self>, listener: Listener, registry: Registry, served: HandlerSlot) {
        self.run_boxed(listener, registry, served).await;
    }

    /// Implements [`Self::run`]. The future is boxed so that only this crate compiles it.
    fn run_boxed(
        self: Arc<Self>,
        listener: Listener,
        registry: Registry,
        served: HandlerSlot,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _ends = self.shutdown.clone().drop_guard();
            let status = registry.status();
            let own_id = registry.node();
            let own = status.members.iter().find(|peer| peer.raft_id == own_id);
            let last = own.map(|own| own.matched);
            let incarnation = registry.incarnation();
            self.members
                .record_process_start(status.run, last, incarnation);
            let registry = self.registry.get_or_init(|| registry).clone();
            tokio::join!(
                listener.run(Arc::clone(&self), registry.clone(), served),
                membership_controller::confirm_registry_freshness_loop(registry.clone()),
                membership_controller::run_membership_controller(Arc::clone(&self), registry),
            );
        })
    }

    /// Starts answering the requests of other nodes.
    pub fn serve(&self, served: &HandlerSlot, handler: Arc<dyn PeerHandler>, mappings: &Mappings) {
        self.mappings.get_or_init(|| mappings.clone());
        drop(served.set(handler));
    }

    /// Returns the cluster id that the founding members have agreed on, or `None` if they have not agreed yet.
    pub fn agreed_id(&self, known: &Known) -> Option<String> {
        founders::agreed_cluster_id(known, self.members.cluster_id())
    }

    /// Switches to the agreed cluster id. The id must already be persisted in the data directory.
    pub fn set_cluster_id(&self, id: &str) {
        self.members.set_cluster_id(id);
    }

    /// Registers this node in the database backend, so that the other nodes can find it before it stores any data. If
    /// this fails, the membership controller retries and logs the error.
    pub async fn register_in_database(self: &Arc<Self>, registry: &Registry) {
        drop(membership_controller::reconcile_membership(self, registry).await);
    }

    /// Refreshes the member list from the local registry. Blocks on disk I/O in the rare case that the list has
    /// changed.
    fn refresh_members(&self) {
        if let Some(registry) = self.registry.get()
            && let Ok(known) = registry.read_local().cluster()
        {
            // Ignore errors: the membership controller makes the same update and logs any failure.
            if let Some(keys) = self.node_keys() {
                drop(keys.sync_from_registry(&registry.read_local()));
            }
            drop(
                self.members
                    .sync_from_registry(&known, &registry.status().members),
            );
        }
    }

    /// Records that a node of another cluster tried to reach one of its own members at this address.
    fn record_foreign_cluster_connection(&self, registry: &Registry) {
        let mut probe = self.last_foreign_probe.lock();
        let recent = probe.filter(|(last, _)| last.elapsed() < FOREIGN_PROBE_TTL);
        let began_empty = recent.map(|(_, began_empty)| began_empty);
        let is_empty = || registry.read_local().image_count() == 0;
        *probe = Some((Instant::now(), began_empty.unwrap_or_else(is_empty)));
    }

    /// Returns true if this node appears to have lost its data directory and started empty, while the members of its
    /// former cluster still try to reach it. Anything written to it would be lost when it rejoins them.
    pub fn has_lost_data_dir(&self) -> bool {
        let probe = *self.last_foreign_probe.lock();
        probe.is_some_and(|(last, began_empty)| began_empty && last.elapsed() < FOREIGN_PROBE_TTL)
    }

    /// Returns the most recent error from connecting to a peer, if there was one.
    pub fn last_connect_error(&self) -> Option<String> {
        self.last_connect_error.lock().clone()
    }

    /// Returns true if a peer's rejection for `cause` should be logged. A rejected peer keeps retrying, so repeats are
    /// throttled.
    fn should_log_rejection(&self, cause: &str) -> bool {
        let mut last = self.last_rejection.lock();
        let is_known =
            |(logged, at): &(String, Instant)| logged == cause && at.elapsed() < FOREIGN_PROBE_TTL;
        if last.as_ref().is_some_and(is_known) {
            return false;
        }
        *last = Some((cause.to_owned(), Instant::now()));
        true
    }

    /// Returns this node's `node.name`.
    pub fn name(&self) -> String {
        let own = self.members.get(self.members.own_id);
        own.map(|own| own.name).unwrap_or_default()
    }

    /// Returns when this node's certificate expires, in seconds since the Unix epoch, or `None` if it has none.
    pub fn certificate_expiry(&self) -> Option<u64> {
        self.tls.as_ref()?.expires()
    }

    fn tls_configs(&self) -> Option<TlsConfigs> {
        self.tls.as_ref().map(Credentials::configs)
    }

    fn node_keys(&self) -> Option<&NodeKeys> {
        match self.tls.as_ref()? {
            Credentials::Keys(keys) => Some(keys),
            Credentials::Files(_) | Credentials::Issued { .. } => None,
        }
    }

    /// Builds the handshake message with which this node identifies itself to the node with the Raft id `to`.
    fn build_handshake_message(&self, to: u64) -> Greeting {
        self.members.build_greeting(to, self.raft_status().applied)
    }

    /// Returns the registry's description of the cluster, which is empty if the registry is not open yet.
    fn known(&self) -> Known {
        let registry = self.registry.get();
        let known = registry.and_then(|registry| registry.read_local().cluster().ok());
        known.unwrap_or_default()
    }

    /// Returns the Raft status, or the default status if the registry is not open yet.
    fn raft_status(&self) -> Status {
        let registry = self.registry.get();
        registry.map(Registry::status).unwrap_or_default()
    }

    /// Returns true if another member knows the node `raft_id`, or if no member answers. A node that is unknown here
    /// may have joined while this node was down, and must then be accepted.
    async fn is_known_to_peers(&self, raft_id: u64) -> bool {
        let Some(known) = self.registry.get() else {
            return false;
        };
        let known = known.read_local().cluster().unwrap_or_default();
        let others = known
            .live()
            .filter(|one| one.raft_id != self.members.own_id);
        let replies =
            join_all(others.map(|one| {
                admin::peer_knows_member(self, one, raft_id, admin::QUICK_REQUEST_TIMEOUT)
            }))
            .await;
        let replies: Vec<bool> = replies.into_iter().flatten().collect();
        replies.is_empty() || replies.contains(&true)
    }
}
