//! Administrative requests from `glimpse cluster` and from other nodes. Any member accepts them, and forwards to the
//! leader those that only the leader can answer or carry out.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail};
use futures_util::future::join_all;
use glimpse_base::{build, metrics::millis};
use glimpse_config::{Config, peer_tls::TlsConfigs};
use glimpse_registry::{
    Registry,
    cluster::{Cluster as Known, Node},
};
use glimpse_replication::MemberChange;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    Cluster,
    connection::{self, PeerIdentity},
    credentials::Credentials,
    founders,
    handler::PeerHandler,
    health::{CopyCounts, Quorum},
    removal,
    wire::{ConnectionPurpose, DrainBacklog, Reply, SoleData, UNEXPECTED_REPLY},
};

/// An administrative request to a cluster member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminRequest {
    /// Report the status of the cluster.
    Status,
    /// Remove the named node from the cluster, unless that would lose image data.
    Remove(String),
    /// Remove the named node even if image data is lost.
    Abandon(String),
    /// Promote the named learner to a voter.
    Promote(String),
    /// Transfer leadership to the named node, or to any suitable node if none is named.
    Transfer(Option<String>),
    /// Report the receiving node's fsync latency.
    Pace,
    /// Report whether the node with this Raft id is a member.
    Knows(u64),
    /// Report which images would be lost together with the named node's disks.
    SoleData(String),
    /// Start (true) or stop (false) draining the named node, which moves its copies to other nodes.
    Drain(String, bool),
    /// Report what the named node still has to move to other nodes before it is drained.
    Left(String),
}

/// A node's disk latency, as measured by the node itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskLatency {
    /// Duration of the slowest recent fsync of the node's Raft log, in milliseconds.
    sync_ms: u64,
}

/// Fsync duration in milliseconds at which a node's disk is reported as slow. Such an fsync delays every write that
/// waits for it.
const SLOW_FSYNC_MS: u64 = 100;
/// Request round-trip time at which a node's network is reported as slow.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(250);
/// Timeout for a request that another node can answer immediately.
pub(crate) const QUICK_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Time allowed for checking that each of a node's images has another copy.
const COPY_CHECK_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The status of the cluster as seen by one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster's id.
    pub cluster_id: String,
    /// Name of the reporting node. Only if that is the leader does it know how far behind the other nodes are.
    pub told_by: String,
    /// Name of the leader, if one is known.
    pub leader: Option<String>,
    /// Raft term.
    pub term: u64,
    /// Last committed index.
    pub committed: u64,
    /// All nodes, sorted by name.
    pub nodes: Vec<NodeStatus>,
    /// The quorum as the contacted node sees it. `None` with a database backend.
    pub quorum: Option<Quorum>,
    /// The numbers of images that lack copies. The contacted node adds them.
    pub images: Option<CopyCounts>,
}

/// The status of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's `node.name`.
    pub name: String,
    /// The node's Raft id.
    pub(crate) raft_id: u64,
    /// The address at which other nodes reach this node.
    pub address: String,
    /// The Glimpse version that the node runs. Empty if the node has never been seen.
    pub version: String,
    /// The commit that the node was built from, if it is known.
    pub commit: Option<String>,
    /// The node's role in the cluster.
    pub role: Role,
    /// Number of committed entries missing from the node's log, or `None` if the reporting node does not know.
    pub behind: Option<u64>,
    /// Milliseconds since the last message from the node, or `None` if there has been none.
    pub silent_ms: Option<u64>,
    /// Duration of the slowest recent fsync of the node's Raft log in milliseconds, or `None` if the node does not
    /// respond.
    pub sync_ms: Option<u64>,
    /// The ways in which this node slows the cluster down.
    pub slow: Vec<SlowReason>,
    /// The registry feature level of the node's version, if it is known.
    pub feature_level: Option<u32>,
    /// Whether the contacted node cannot reach this node.
    pub unreachable: bool,
    /// Whether the node has lacked a committed entry for longer than `cluster.timeout`.
    pub far_behind: bool,
    /// Whether the node is reachable, but its registry is unavailable or a fault has taken it out of service.
    pub not_serving: bool,
    /// Whether the node is being drained.
    pub draining: bool,
    /// Whether the node is kept out because it has acknowledged writes that the cluster has lost.
    pub diverged: bool,
}

/// A reason why a node is slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SlowReason {
    /// The disk that holds its Raft log is slow.
    Disk,
    /// The node responds slowly, because of either the network or the node itself.
    Network,
}

impl SlowReason {
    /// Returns the name that is used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Network => "network",
        }
    }
}

/// A node's role in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The Raft leader, which decides the order of log entries.
    Leader,
    /// A follower that counts towards the quorum.
    Voter,
    /// A node that receives the log but does not vote.
    Learner,
    /// A node that is registered but is not yet a Raft member.
    Joining,
    /// A node that has been removed but is still a Raft member.
    Leaving,
}

impl Role {
    /// Returns the name that is used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Joining => "joining",
            Self::Leaving => "leaving",
        }
    }
}

/// Handles an administrative request.
pub(crate) async fn handle_admin_request(
    cluster: &Arc<Cluster>,
    registry: &Registry,
    handler: &dyn PeerHandler,
    identity: &PeerIdentity,
    question: AdminRequest,
    relayed: bool,
) -> Result<Reply> {
    let known = founders::list_nodes_including_unregistered_founders(&cluster.members, registry)?;
    if !known.nodes.is_empty() && !known.live().any(|node| identity.may_act_as(&node.name)) {
        bail!("the certificate does not belong to a cluster member");
    }

    let status = registry.status();
    // Status reports, leadership transfers and promotions go to the leader. Any member can handle other requests.
    let is_for_leader = matches!(
        question,
        AdminRequest::Status | AdminRequest::Transfer(_) | AdminRequest::Promote(_)
    );
    if is_for_leader
        && !status.leads
        && !relayed
        && let Some(leader) = cluster.members.get(status.leader)
    {
        let wants = ConnectionPurpose::Ask {
            question: question.clone(),
            relayed: true,
        };
        let (tls, limit) = (cluster.tls_configs(), cluster.config.timeout);
        let mut reply =
            connect_and_send_request(&leader.name, &leader.address, tls, limit, wants).await;
        if let Ok(Reply::Status(status)) = &mut reply {
            add_health_to_status(status, cluster, registry, handler, &known);
        }
        if reply.is_ok() || question != AdminRequest::Status {
            return reply;
        }
    }

    let named = |name: &str| -> Result<&Node> {
        let mut live = known.live();
        live.find(|node| node.name == name)
            .with_context(|| format!("there is no node {name:?}"))
    };
    match question {
        AdminRequest::Status => {
            let latencies = measure_node_latencies(cluster, registry, &known).await;
            let mut status = build_cluster_status(cluster, registry, &known, &latencies);
            add_health_to_status(&mut status, cluster, registry, handler, &known);
            Ok(Reply::Status(status))
        }
        AdminRequest::Pace => Ok(Reply::Pace(slowest_recent_fsync(registry))),
        AdminRequest::Knows(raft_id) => {
            let mut live = known.live();
            Ok(Reply::Knows(live.any(|node| node.raft_id == raft_id)))
        }
        AdminRequest::SoleData(name) => {
            let images = handler.sole_data(&name).await;
            images.map(Reply::SoleData).map_err(anyhow::Error::msg)
        }
        AdminRequest::Drain(name, draining) => {
            let raft_id = named(&name)?.raft_id;
            handler.set_draining(raft_id, draining).await?;
            Ok(Reply::Done)
        }
        AdminRequest::Left(name) => {
            let backlog = handler.copies_left(&named(&name)?.name).await;
            backlog.map(Reply::Left).map_err(anyhow::Error::msg)
        }
        AdminRequest::Remove(ref name) | AdminRequest::Abandon(ref name) => {
            let may_lose_data = matches!(question, AdminRequest::Abandon(_));
            removal::remove_member(cluster, registry, handler, named(name)?, may_lose_data).await?;
            Ok(Reply::Done)
        }
        AdminRequest::Promote(name) => {
            let raft_id = named(&name)?.raft_id;
            let member = status.members.iter().find(|one| one.raft_id == raft_id);
            let member = member.context("the node has not joined yet")?;
            if member.votes {
                bail!("the node is already a voter");
            }
            let limit = cluster.config.timeout;
            if member.silent.is_none_or(|silent| silent > limit) {
                bail!("the leader has not heard from the node recently");
            }
            let change = MemberChange {
                voters: vec![raft_id],
                ..MemberChange::default()
            };
            registry.change_members(&change).await?;
            Ok(Reply::Done)
        }
        AdminRequest::Transfer(name) => {
            let to = name.as_deref().map(named).transpose()?;
            let to = to.map(|node| node.raft_id);
            if to != Some(status.leader) && !registry.hand_over(to, cluster.config.timeout).await {
                bail!(
                    "no other node took over as leader: the target may be behind with the log, or may not be a \
                    voter"
                );
            }
            Ok(Reply::Done)
        }
    }
}

fn slowest_recent_fsync(registry: &Registry) -> DiskLatency {
    let sync_ms = millis(registry.syncs().slowest());
    DiskLatency { sync_ms }
}

/// Asks every node for its fsync latency and measures the round-trip time. Nodes that do not respond are omitted.
async fn measure_node_latencies(
    cluster: &Cluster,
    registry: &Registry,
    known: &Known,
) -> NodeLatencies {
    let ask = async |node: &Node| {
        if node.raft_id == cluster.members.own_id {
            return Some((
                node.raft_id,
                (slowest_recent_fsync(registry), Duration::ZERO),
            ));
        }
        let begun = Instant::now();
        match send_peer_admin_request(cluster, node, AdminRequest::Pace, QUICK_REQUEST_TIMEOUT)
            .await
        {
            Ok(Reply::Pace(latency)) => Some((node.raft_id, (latency, begun.elapsed()))),
            _ => None,
        }
    };
    let replies = join_all(known.live().map(ask)).await;
    replies.into_iter().flatten().collect()
}

/// Asks `member` whether it knows `raft_id` as a member. Returns `None` if it does not answer.
pub(crate) async fn peer_knows_member(
    cluster: &Cluster,
    member: &Node,
    raft_id: u64,
    limit: Duration,
) -> Option<bool> {
    let request = AdminRequest::Knows(raft_id);
    match send_peer_admin_request(cluster, member, request, limit).await {
        Ok(Reply::Knows(knows)) => Some(knows),
        _ => None,
    }
}

/// Sends another node a request that it can answer immediately.
async fn send_peer_admin_request(
    cluster: &Cluster,
    node: &Node,
    question: AdminRequest,
    limit: Duration,
) -> Result<Reply> {
    let wants = ConnectionPurpose::Ask {
        question,
        relayed: true,
    };
    let tls = cluster.tls_configs();
    connect_and_send_request(&node.name, &node.address, tls, limit, wants).await
}

/// Each node's fsync latency and round-trip time, by Raft id.
type NodeLatencies = BTreeMap<u64, (DiskLatency, Duration)>;

/// Returns the ways in which a node is slow. A node that does not respond is not reported as slow, because the cluster
/// does not wait for it.
fn classify_slow_node(measured: Option<&(DiskLatency, Duration)>) -> Vec<SlowReason> {
    let disk = measured.is_some_and(|(latency, _)| latency.sync_ms >= SLOW_FSYNC_MS);
    let network = measured.is_some_and(|(_, took)| *took >= SLOW_ROUND_TRIP);
    let disk = disk.then_some(SlowReason::Disk).into_iter();
    disk.chain(network.then_some(SlowReason::Network)).collect()
}

/// Builds the cluster status from this node's point of view.
fn build_cluster_status(
    cluster: &Cluster,
    registry: &Registry,
    known: &Known,
    latencies: &NodeLatencies,
) -> ClusterStatus {
    let status = registry.status();
    let nodes = known.nodes.iter().filter_map(|node| {
        let raft_id = node.raft_id;
        let member = status.members.iter().find(|one| one.raft_id == raft_id);
        let role = match member {
            None if node.removed => return None,
            None => Role::Joining,
            Some(_) if node.removed => Role::Leaving,
            Some(_) if node.raft_id == status.leader => Role::Leader,
            Some(member) if member.votes => Role::Voter,
            Some(_) => Role::Learner,
        };
        Some(NodeStatus {
            name: node.name.clone(),
            raft_id,
            address: node.address.clone(),
            version: node.version.clone(),
            commit: None,
            role,
            behind: if status.leads {
                member.map(|member| status.committed.saturating_sub(member.matched))
            } else {
                None
            },
            silent_ms: member.and_then(|member| member.silent).map(millis),
            sync_ms: latencies.get(&raft_id).map(|(latency, _)| latency.sync_ms),
            slow: classify_slow_node(latencies.get(&raft_id)),
            feature_level: None,
            unreachable: false,
            far_behind: false,
            not_serving: false,
            draining: false,
            diverged: false,
        })
    });
    let mut nodes: Vec<NodeStatus> = nodes.collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));

    let name = |raft_id: u64| {
        let node = known.nodes.iter().find(|node| node.raft_id == raft_id);
        node.map(|node| node.name.clone())
    };
    ClusterStatus {
        cluster_id: cluster.members.cluster_id().to_owned(),
        told_by: name(cluster.members.own_id).unwrap_or_default(),
        leader: name(status.leader),
        term: status.term,
        committed: status.committed,
        nodes,
        quorum: None,
        images: None,
    }
}

/// Adds what this node knows about the health of the cluster.
fn add_health_to_status(
    status: &mut ClusterStatus,
    cluster: &Cluster,
    registry: &Registry,
    handler: &dyn PeerHandler,
    known: &Known,
) {
    let health = cluster.health(registry);
    let draining = handler.draining_nodes();
    let unreachable = cluster.unreachable_peers();
    (status.quorum, status.images) = (health.quorum, Some(handler.copy_counts()));
    for node in &mut status.nodes {
        let record = known.nodes.iter().find(|one| one.raft_id == node.raft_id);
        let record = record.filter(|one| !one.version.is_empty());
        node.feature_level = record.map(|one| one.features);
        if let Some(record) = record {
            (node.version, node.commit) = build::split_version_and_commit(&record.version);
        }
        node.unreachable = unreachable.contains(&node.name);
        let peer = health.peers.get(&node.name);
        // Nodes on a database have no log in which they could lag, and only the probes show when one last answered.
        if handler.uses_database() {
            if node.raft_id == cluster.members.own_id {
                (node.behind, node.silent_ms) = (Some(0), Some(0));
            } else {
                let probe = cluster.probes.last(node.raft_id);
                let answered = probe.filter(|probe| probe.error.is_none());
                node.behind = answered.is_some().then_some(0);
                node.silent_ms = answered.map(|probe| millis(probe.sent_at.elapsed()));
            }
        }
        node.far_behind = peer.is_some_and(|peer| peer.far_behind);
        node.not_serving = peer.is_some_and(|peer| peer.reachable && peer.not_serving.is_some())
            || node.raft_id == cluster.members.own_id && cluster.condition().has_left;
        node.draining = draining.contains(&node.name);
        node.diverged = cluster.members.has_diverged(node.raft_id);
    }
}

/// Sends an admin request to the local node, at `cluster.listen`. Returns the cluster status if the reply has one.
pub async fn request_local_status(
    config: &Config,
    question: AdminRequest,
) -> Result<Option<ClusterStatus>, String> {
    match send_local_admin_request(config, question).await {
        Ok(Reply::Status(status)) => Ok(Some(status)),
        Ok(Reply::Done) => Ok(None),
        Ok(_) => Err(UNEXPECTED_REPLY.to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Asks the local node (at `cluster.listen`) how much data `node` must still move to other nodes to be drained.
pub async fn request_drain_backlog(config: &Config, node: &str) -> Result<DrainBacklog, String> {
    match send_local_admin_request(config, AdminRequest::Left(node.to_owned())).await {
        Ok(Reply::Left(backlog)) => Ok(backlog),
        Ok(_) => Err(UNEXPECTED_REPLY.to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Asks the local node (at `cluster.listen`) which images only `node` has.
pub async fn query_images_only_on_node(config: &Config, node: &str) -> Result<Option<SoleData>> {
    let question = AdminRequest::SoleData(node.to_owned());
    let Reply::SoleData(images) = send_local_admin_request(config, question).await? else {
        bail!(UNEXPECTED_REPLY);
    };
    Ok(images)
}

async fn send_local_admin_request(config: &Config, question: AdminRequest) -> Result<Reply> {
    let listen = &config.cluster.listen;
    if listen.is_empty() {
        bail!(
            "this command needs cluster.listen, which is not set: pass the configuration file of a cluster \
            member with --config"
        );
    }
    let wants = ConnectionPurpose::Ask {
        question,
        relayed: false,
    };
    // If the node listens on all addresses, connect over loopback.
    let address = match listen.rsplit_once(':') {
        Some(("0.0.0.0", port)) => format!("127.0.0.1:{port}"),
        Some(("[::]", port)) => format!("[::1]:{port}"),
        _ => listen.to_owned(),
    };
    send_request_to_node(config, &config.node.name, &address, wants).await
}

/// Sends a request to the node `name` at `address`, using the cluster certificate from `config`.
pub(crate) async fn send_request_to_node(
    config: &Config,
    name: &str,
    address: &str,
    wants: ConnectionPurpose,
) -> Result<Reply> {
    let tls = Credentials::open(config)?;
    let tls = tls.map(|tls| tls.configs());
    let limit = reply_timeout(config, &wants);
    connect_and_send_request(name, address, tls, limit, wants).await
}

/// Returns how long a command waits for a node's reply.
pub(crate) fn reply_timeout(config: &Config, wants: &ConnectionPurpose) -> Duration {
    // The contacted node may have to wait for the Raft leader, so allow for registry timeouts too.
    let limit = config.cluster.timeout + config.registry.timeout * 2;
    match wants {
        // The member also checks the token with the leader, and waits for the node that is to be replaced.
        ConnectionPurpose::Join { .. } => limit + config.registry.timeout + config.cluster.timeout,
        ConnectionPurpose::Ask {
            question: AdminRequest::Remove(_) | AdminRequest::SoleData(_),
            ..
        } => limit + COPY_CHECK_TIMEOUT,
        ConnectionPurpose::Ask { .. } | ConnectionPurpose::Send(_) | ConnectionPurpose::Call(_) => {
            limit
        }
    }
}

/// Connects to a node, sends one request and reads the reply. A rejection is returned as an error.
async fn connect_and_send_request(
    name: &str,
    address: &str,
    tls: Option<TlsConfigs>,
    limit: Duration,
    wants: ConnectionPurpose,
) -> Result<Reply> {
    let uses_tls = tls.is_some();
    let tls = tls.map(|tls| tls.client);
    let exchange = connection::connect_to_node(name, address, tls, limit, || wants);
    match timeout(limit, exchange).await {
        Ok(Ok((_, Reply::Refused(cause)))) => bail!(cause),
        Ok(Ok((_, reply))) => Ok(reply),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            bail!("{name} ({address}): {error}. Check that the node is running at this address.")
        }
        Ok(Err(error)) => {
            let cause = format_connect_error(&error, uses_tls);
            bail!("{name} ({address}): {cause}")
        }
        Err(_) => bail!("{name} ({address}) did not respond in time"),
    }
}

/// Formats a connection error. Adds a hint on what to check if the address may belong to something other than a node of
/// this cluster.
fn format_connect_error(error: &io::Error, uses_tls: bool) -> String {
    let tls = error.get_ref().and_then(|cause| cause.downcast_ref());
    let is_plain = matches!(tls, Some(rustls::Error::InvalidMessage(_)));
    let is_garbled = matches!(
        error.kind(),
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
    );
    let problem = match (uses_tls, is_plain, is_garbled) {
        (true, true, _) => "the peer does not use TLS",
        (false, _, true) => "the peer does not speak the cluster protocol without TLS",
        _ => return glimpse_base::tls::describe_error(error),
    };
    format!(
        "{problem}: check that the address is its cluster.listen, and that its cluster.tls matches this node's. \
         After `glimpse cluster init`, restart the node and join the others with --token"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn high_disk_or_network_latency_marks_node_slow() {
        let measured = |sync_ms, took_ms| {
            let measured = (DiskLatency { sync_ms }, Duration::from_millis(took_ms));
            classify_slow_node(Some(&measured))
        };
        assert_eq!(measured(5, 1), []);
        assert_eq!(measured(150, 1), [SlowReason::Disk]);
        assert_eq!(measured(150, 300), [SlowReason::Disk, SlowReason::Network]);
        // A node that does not respond is not slow, because the cluster does not wait for it.
        assert_eq!(classify_slow_node(None), []);
    }
}
