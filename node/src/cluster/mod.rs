//! The port between the nodes of a cluster: who its members are, and how their Raft messages travel.
//!
//! Each node connects to each other one and sends; what it receives comes over the others' connections. A
//! message that cannot go at once is dropped, which Raft expects of a network. The same port takes nodes in
//! that join, answers `glimpse cluster`, and other nodes that lack something which is here (`answering`).
//!
//! Who is to be a member stands in the registry ([`glimpse_registry::cluster`]). `members` is what this node
//! needs of that to find the others at its start; the `steward` of the leader makes the group below what the
//! registry says.

mod answering;
mod asking;
mod calls;
mod connection;
mod draining;
mod founders;
mod joining;
mod listening;
mod members;
pub(crate) mod messages;
pub(crate) mod owners;
mod plan;
mod sending;
mod snapshots;
mod sole_data;
pub(crate) mod steward;
pub(crate) mod tls;
mod wire;

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use glimpse_cache::Mappings;
use glimpse_registry::{Registry, cluster::Cluster as Known};
use glimpse_replication::{Status, transport::Transport};
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio_util::sync::CancellationToken;

use self::{
    calls::Calls,
    members::Members,
    owners::{Late, Silent},
    sending::Peers,
    snapshots::Incoming,
    tls::Tls,
    wire::Greeting,
};
use crate::{
    api::ImageApi,
    app::App,
    config::{ClusterConfig, Config},
    data_dir::DataDir,
};

pub(crate) use answering::Relayed;
#[cfg(test)]
pub(crate) use answering::answer_for_store;
pub(crate) use asking::{ClusterStatus, Question, ask_own, ask_what_is_left};
pub(crate) use calls::{Peer, Purpose};
pub(crate) use joining::join;
pub(crate) use listening::Listener;
pub use members::MembersError;
pub(crate) use members::{founder, parse as member};
pub(crate) use messages::Messages;
pub(crate) use tls::{check as check_tls, doubt as doubt_tls};

/// Nodes look for each other all the time; who has not for so long does not any more.
const SOUGHT: Duration = Duration::from_secs(30);

/// What answers the requests of other nodes. A founding node hears Raft messages before it has this.
pub(crate) type AppSlot = Arc<SetOnce<(Arc<App>, Arc<ImageApi>)>>;

/// This node among others.
pub(crate) struct Cluster {
    members: Arc<Members>,
    tls: Option<Tls>,
    config: ClusterConfig,
    /// `cache.peer_timeout`
    peer_timeout: Duration,
    silent: Silent,
    late: Late,
    peers: Peers,
    calls: Calls,
    incoming: Incoming,
    /// When a node of another cluster has last looked for one at this address, and whether there was no image here when
    /// that began: what has images was restored, and takes the place of those.
    sought: Mutex<Option<(Instant, bool)>>,
    /// Why another node was not reached last.
    missed: Mutex<Option<String>>,
    /// Why another node was not let in last, and when that was said.
    turned_away: Mutex<Option<(String, Instant)>>,
    /// Once it is open.
    registry: OnceLock<Registry>,
    /// The cache's memory mappings, set when the cache is open.
    mappings: Arc<OnceLock<Mappings>>,
    ended: CancellationToken,
}

impl Cluster {
    /// What this node is in its cluster; `None`: it is alone, and nobody can join it.
    pub(crate) fn open(config: &Config, data_dir: &DataDir) -> Result<Option<Self>, MembersError> {
        let Some(members) = Members::open(&config.cluster, &config.node, data_dir)? else {
            return Ok(None);
        };
        Ok(Some(Self {
            members: Arc::new(members),
            tls: Tls::open(&config.cluster.tls)?,
            config: config.cluster.clone(),
            peer_timeout: config.cache.peer_timeout,
            silent: Silent::default(),
            late: Late::default(),
            peers: Peers::default(),
            calls: Calls::default(),
            incoming: Incoming::new(data_dir.root()),
            sought: Mutex::default(),
            missed: Mutex::default(),
            turned_away: Mutex::default(),
            registry: OnceLock::new(),
            mappings: Arc::default(),
            ended: CancellationToken::new(),
        }))
    }

    /// What to do where there is no log yet.
    pub(crate) fn beginning(&self) -> glimpse_replication::Beginning {
        self.members.beginning()
    }

    /// The way to the others. Nothing goes out before [`Cluster::run`].
    pub(crate) fn transport(&self) -> Box<dyn Transport> {
        Box::new(self.peers.clone())
    }

    /// Hears the others, speaks to them, and looks after the members, for as long as it is polled.
    pub(crate) async fn run(
        self: Arc<Self>,
        listener: Listener,
        registry: Registry,
        served: AppSlot,
    ) {
        let _ends = self.ended.clone().drop_guard();
        let status = registry.status();
        let own = status.members.iter();
        let own = own.filter(|member| member.raft_id == registry.node());
        let last = own.map(|own| own.matched).max();
        let incarnation = registry.incarnation();
        self.members.started(status.run, last, incarnation);
        let registry = self.registry.get_or_init(|| registry).clone();
        tokio::join!(
            listener.run(Arc::clone(&self), registry.clone(), served),
            steward::stay_fresh(registry.clone()),
            steward::run(Arc::clone(&self), registry),
        );
    }

    /// Starts answering the requests of other nodes.
    pub(crate) fn serve(&self, served: &AppSlot, app: &Arc<App>, api: &Arc<ImageApi>) {
        self.mappings.get_or_init(|| app.cache.mappings().clone());
        drop(served.set((Arc::clone(app), Arc::clone(api))));
    }

    /// Returns the id that the first members have agreed on, or `None` if they have not yet.
    pub(crate) fn agreed_id(&self, known: &Known) -> Option<String> {
        founders::agreed_id(known, self.members.cluster_id())
    }

    /// Uses the agreed id from now on. The data directory must have it already.
    pub(crate) fn set_cluster_id(&self, id: &str) {
        self.members.set_cluster_id(id);
    }

    /// Makes this node known in its database, so that none has its data before the others can find it. Where that fails
    /// the steward goes on trying, and says so.
    pub(crate) async fn introduce(self: &Arc<Self>, registry: &Registry) {
        drop(steward::step(self, registry).await);
    }

    /// Takes over what the registry says of the members now. Blocks on the disk where that is new, which is seldom.
    fn catch_up(&self) {
        if let Some(registry) = self.registry.get()
            && let Ok(known) = registry.read_local().cluster()
        {
            // The steward does the same, and tells a failure.
            drop(self.members.update(&known, &registry.status().members));
        }
    }

    /// Notes that a node of another cluster takes this one for one of its own.
    fn note_sought(&self, registry: &Registry) {
        let mut sought = self.sought.lock();
        let lately = sought.filter(|(last, _)| last.elapsed() < SOUGHT);
        let began_empty = lately.map(|(_, began_empty)| began_empty);
        let is_empty = || registry.read_local().image_count() == 0;
        *sought = Some((Instant::now(), began_empty.unwrap_or_else(is_empty)));
    }

    /// Whether this node has lost its data directory and began anew, while the others of its cluster look for it: what is
    /// written to it would be lost once it joins them again.
    pub(crate) fn is_stray(&self) -> bool {
        let sought = *self.sought.lock();
        sought.is_some_and(|(last, began_empty)| began_empty && last.elapsed() < SOUGHT)
    }

    /// Why another node was not reached last, if one was not.
    pub(crate) fn missed(&self) -> Option<String> {
        self.missed.lock().clone()
    }

    /// Whether it is worth saying that a node is not let in for that cause. It comes again and again.
    fn is_news(&self, cause: &str) -> bool {
        let mut last = self.turned_away.lock();
        let is_known = |(told, at): &(String, Instant)| told == cause && at.elapsed() < SOUGHT;
        if last.as_ref().is_some_and(is_known) {
            return false;
        }
        *last = Some((cause.to_owned(), Instant::now()));
        true
    }

    /// `node.name`
    pub(crate) fn name(&self) -> String {
        let own = self.members.get(self.members.own);
        own.map(|own| own.name).unwrap_or_default()
    }

    /// What this node says of itself to another one.
    fn greeting(&self, to: u64) -> Greeting {
        self.members.greeting(to, self.status().applied)
    }

    /// Of the group, once there is one.
    fn status(&self) -> Status {
        let registry = self.registry.get();
        registry.map(Registry::status).unwrap_or_default()
    }

    /// Whether another member knows that node, or none can be asked. One that this node does not know may have joined
    /// while it was away, and then has to be believed.
    async fn is_vouched_for(&self, raft_id: u64) -> bool {
        let Some(known) = self.registry.get() else {
            return false;
        };
        let known = known.read_local().cluster().unwrap_or_default();
        let others = known.live().filter(|one| one.raft_id != self.members.own);
        let told = join_all(others.map(|one| asking::knows(self, one, raft_id))).await;
        let told: Vec<bool> = told.into_iter().flatten().collect();
        told.is_empty() || told.contains(&true)
    }
}
