//! Questions of operators (`glimpse cluster`), which any member answers: what only the leader knows or can do
//! goes on to that.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use glimpse_registry::{
    Registry,
    cluster::{Cluster as Known, Node},
};
use glimpse_replication::MemberChange;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{
    Cluster,
    connection::{self, Proof},
    draining::{self, Left},
    founders, sole_data,
    tls::{Keys, Tls},
    wire::{self, Hello, Reply, VERSION, Wants},
};
use crate::{app::App, config::Config, workers::roster};

/// What can be asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Question {
    /// How it is.
    Status,
    /// To end the membership of a node, unless images are lost with it.
    Remove(String),
    /// To end it all the same.
    Abandon(String),
    /// To have a node vote that learns.
    Promote(String),
    /// To have another node lead, that one or whoever fits.
    Transfer(Option<String>),
    /// How fast this one is.
    Pace,
    /// Whether that is a member, by its id.
    Knows(u64),
    /// What would be lost with the disks of a node, by its name.
    SoleData(String),
    /// To have a node give its copies to the others, or to end that.
    Drain(String, bool),
    /// What a node has still to give to them.
    Left(String),
}

/// How fast a node is, as it says itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pace {
    /// Milliseconds of the slowest fsync of its log lately.
    sync_ms: u64,
}

const ANOTHER: &str = "an answer to another question";

/// An fsync that takes longer makes all writes slow that wait for it.
const SLOW_SYNC: u64 = 100;
/// So does a node to which a question and its answer take longer.
const SLOW_ANSWER: Duration = Duration::from_millis(250);
/// A node that does not answer for so long is not waited for.
const NO_ANSWER: Duration = Duration::from_millis(500);

/// How a cluster is, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterStatus {
    /// Of the cluster.
    pub(crate) cluster_id: String,
    /// Who says this; only the leader knows how far the others are.
    pub(crate) told_by: String,
    /// Who leads.
    pub(crate) leader: Option<String>,
    /// Raft term.
    pub(crate) term: u64,
    /// Last committed index.
    pub(crate) committed: u64,
    /// Every node, by name.
    pub(crate) nodes: Vec<NodeStatus>,
}

/// How one node is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeStatus {
    /// `node.name`
    pub(crate) name: String,
    /// Its id.
    pub(crate) raft_id: u64,
    /// Where the others reach it.
    pub(crate) address: String,
    /// Of its program; empty: it was never there.
    pub(crate) version: String,
    /// What it is.
    pub(crate) role: Role,
    /// Entries that its log lacks; `None`: who says this does not know.
    pub(crate) behind: Option<u64>,
    /// Milliseconds since it was heard; `None`: it was not.
    pub(crate) silent_ms: Option<u64>,
    /// Milliseconds of the slowest fsync of its log lately; `None`: it does not answer.
    pub(crate) sync_ms: Option<u64>,
    /// What of it makes the cluster slow.
    pub(crate) slow: Vec<Slow>,
}

/// What can be slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Slow {
    /// The disk of its log.
    Disk,
    /// The way to it, or the node itself.
    Network,
}

impl Slow {
    /// As the JSON has it.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Network => "network",
        }
    }
}

/// What a node is in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// It decides what comes next.
    Leader,
    /// It counts for majorities.
    Voter,
    /// It has the log and does not vote.
    Learner,
    /// It is known and not yet a member.
    Joining,
    /// It was removed and is still a member.
    Leaving,
}

impl Role {
    /// As the JSON has it.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Joining => "joining",
            Self::Leaving => "leaving",
        }
    }
}

/// Answers; why not is for people.
pub(super) async fn answer(
    cluster: &Arc<Cluster>,
    app: &Arc<App>,
    proof: &Proof,
    question: Question,
    relayed: bool,
) -> Result<Reply, String> {
    let registry = &app.registry;
    let known = founders::with_absent(&cluster.members, registry);
    let known = known.map_err(|error| error.to_string())?;
    if !known.nodes.is_empty() && !known.live().any(|node| proof.is_of(&node.name)) {
        return Err("the certificate is not one of a member".to_owned());
    }
    let status = registry.status();
    // What others can say as well.
    let is_for_leader = matches!(
        question,
        Question::Status | Question::Transfer(_) | Question::Promote(_)
    );
    if is_for_leader
        && !status.leads
        && !relayed
        && let Some(leader) = cluster.members.get(status.leader)
    {
        let wants = Wants::Ask {
            question: question.clone(),
            relayed: true,
        };
        let keys = cluster.tls.as_ref().map(|tls| tls.keys());
        let patience = cluster.config.timeout;
        let told = exchange(&leader.name, &leader.address, keys, patience, wants).await;
        if told.is_ok() || question != Question::Status {
            return told;
        }
    }
    let named = |name: &str| -> Result<&Node, String> {
        let mut live = known.live();
        live.find(|node| node.name == name)
            .ok_or_else(|| format!("there is no node {name:?}"))
    };
    match question {
        Question::Status => {
            let paces = paces(cluster, registry, &known).await;
            Ok(Reply::Status(look(cluster, registry, &known, &paces)))
        }
        Question::Pace => Ok(Reply::Pace(pace(registry))),
        Question::Knows(raft_id) => {
            let mut live = known.live();
            Ok(Reply::Knows(live.any(|node| node.raft_id == raft_id)))
        }
        Question::SoleData(name) => Ok(Reply::SoleData(sole_data::find(app, &name).await?)),
        Question::Drain(name, is) => {
            let set = roster::set_draining(registry, named(&name)?.raft_id, is).await;
            set.map_err(|error| error.to_string())?;
            Ok(Reply::Done)
        }
        Question::Left(name) => Ok(Reply::Left(draining::left(app, &named(&name)?.name).await?)),
        Question::Remove(ref name) | Question::Abandon(ref name) => {
            let node = named(name)?;
            if known.live().count() == 1 {
                return Err("no other node would be left".to_owned());
            }
            if matches!(question, Question::Remove(_))
                && let Some(images) = sole_data::find(app, name).await?
            {
                return Err(format!(
                    "only {name} has the data of {images}: drain it first (`glimpse cluster drain`), or \
                     say --lose-data"
                ));
            }
            let noted = founders::make_known(registry, node).await;
            noted.map_err(|error| error.to_string())?;
            let removed = registry.remove_node(node.raft_id).await;
            removed.map_err(|error| error.to_string())?;
            Ok(Reply::Done)
        }
        Question::Promote(name) => {
            let raft_id = named(&name)?.raft_id;
            let member = status.members.iter().find(|one| one.raft_id == raft_id);
            let member = member.ok_or("it has not joined yet")?;
            if member.votes {
                return Err("it votes already".to_owned());
            }
            let patience = cluster.config.timeout;
            if member.silent.is_none_or(|silent| silent > patience) {
                return Err("it is not heard".to_owned());
            }
            let change = MemberChange {
                voters: vec![raft_id],
                ..MemberChange::default()
            };
            let changed = registry.change_members(&change).await;
            changed.map_err(|error| error.to_string())?;
            Ok(Reply::Done)
        }
        Question::Transfer(name) => {
            let to = name.as_deref().map(named).transpose()?;
            let to = to.map(|node| node.raft_id);
            if to == Some(status.leader) {
                return Ok(Reply::Done);
            }
            match registry.hand_over(to, cluster.config.timeout).await {
                true => Ok(Reply::Done),
                false => {
                    Err("no other node leads: it may lack part of the log, or not vote".to_owned())
                }
            }
        }
    }
}

fn pace(registry: &Registry) -> Pace {
    let slowest = registry.syncs().slowest().as_millis();
    Pace {
        sync_ms: u64::try_from(slowest).unwrap_or(u64::MAX),
    }
}

/// What each node says of its pace, and how long it took for that; those that do not answer are missing.
async fn paces(cluster: &Cluster, registry: &Registry, known: &Known) -> Paces {
    let ask = async |node: &Node| {
        if node.raft_id == cluster.members.own {
            return Some((node.raft_id, (pace(registry), Duration::ZERO)));
        }
        let begun = Instant::now();
        match ask_other(cluster, node, Question::Pace).await {
            Ok(Reply::Pace(pace)) => Some((node.raft_id, (pace, begun.elapsed()))),
            _ => None,
        }
    };
    let told = join_all(known.live().map(ask)).await;
    told.into_iter().flatten().collect()
}

/// Whether that member knows another one; `None`: it does not say.
pub(super) async fn knows(cluster: &Cluster, member: &Node, raft_id: u64) -> Option<bool> {
    match ask_other(cluster, member, Question::Knows(raft_id)).await {
        Ok(Reply::Knows(knows)) => Some(knows),
        _ => None,
    }
}

/// Asks another node what it can say at once.
async fn ask_other(cluster: &Cluster, node: &Node, question: Question) -> Result<Reply, String> {
    let wants = Wants::Ask {
        question,
        relayed: true,
    };
    let keys = cluster.tls.as_ref().map(|tls| tls.keys());
    exchange(&node.name, &node.address, keys, NO_ANSWER, wants).await
}

/// By raft id.
type Paces = BTreeMap<u64, (Pace, Duration)>;

/// Nothing of a node that does not answer: nobody waits for it.
fn slow(told: Option<&(Pace, Duration)>) -> Vec<Slow> {
    let disk = told.is_some_and(|(pace, _)| pace.sync_ms >= SLOW_SYNC);
    let network = told.is_some_and(|(_, took)| *took >= SLOW_ANSWER);
    let disk = disk.then_some(Slow::Disk).into_iter();
    disk.chain(network.then_some(Slow::Network)).collect()
}

/// What this node sees.
fn look(cluster: &Cluster, registry: &Registry, known: &Known, paces: &Paces) -> ClusterStatus {
    let status = registry.status();
    let nodes = known.nodes.iter().filter_map(|node| {
        let member = status
            .members
            .iter()
            .find(|one| one.raft_id == node.raft_id);
        let role = match member {
            None if node.removed => return None,
            None => Role::Joining,
            Some(_) if node.removed => Role::Leaving,
            Some(_) if node.raft_id == status.leader => Role::Leader,
            Some(member) if member.votes => Role::Voter,
            Some(_) => Role::Learner,
        };
        let silent = member.and_then(|member| member.silent);
        Some(NodeStatus {
            name: node.name.clone(),
            raft_id: node.raft_id,
            address: node.address.clone(),
            version: node.version.clone(),
            role,
            behind: member
                .filter(|_| status.leads)
                .map(|member| status.committed.saturating_sub(member.matched)),
            silent_ms: silent.map(|silent| u64::try_from(silent.as_millis()).unwrap_or(u64::MAX)),
            sync_ms: paces.get(&node.raft_id).map(|(pace, _)| pace.sync_ms),
            slow: slow(paces.get(&node.raft_id)),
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
        told_by: name(cluster.members.own).unwrap_or_default(),
        leader: name(status.leader),
        term: status.term,
        committed: status.committed,
        nodes,
    }
}

/// Asks the node whose configuration this is.
pub(crate) async fn ask_own(
    config: &Config,
    question: Question,
) -> Result<Option<ClusterStatus>, String> {
    match ask_self(config, question).await? {
        Reply::Status(status) => Ok(Some(status)),
        Reply::Done => Ok(None),
        Reply::Welcome(_)
        | Reply::Joined { .. }
        | Reply::Pace(_)
        | Reply::Knows(_)
        | Reply::SoleData(_)
        | Reply::Left(_)
        | Reply::Refused(_) => Err(ANOTHER.to_owned()),
    }
}

/// Asks it what a node has still to give to the others.
pub(crate) async fn ask_what_is_left(config: &Config, node: &str) -> Result<Left, String> {
    let Reply::Left(left) = ask_self(config, Question::Left(node.to_owned())).await? else {
        return Err(ANOTHER.to_owned());
    };
    Ok(left)
}

async fn ask_self(config: &Config, question: Question) -> Result<Reply, String> {
    let listen = &config.cluster.listen;
    if listen.is_empty() {
        return Err("cluster.listen is empty: this node is alone".to_owned());
    }
    let wants = Wants::Ask {
        question,
        relayed: false,
    };
    // Of all addresses this machine's own is the nearest.
    let address = listen
        .replace("0.0.0.0:", "127.0.0.1:")
        .replace("[::]:", "[::1]:");
    ask(config, &config.node.name, &address, wants).await
}

/// Asks a node with the certificate of a configuration.
pub(super) async fn ask(
    config: &Config,
    name: &str,
    address: &str,
    wants: Wants,
) -> Result<Reply, String> {
    let tls = Tls::open(&config.cluster.tls).map_err(|error| format!("cluster.tls: {error}"))?;
    let keys = tls.map(|tls| tls.keys());
    // It may have to wait for its leader.
    let patience = config.cluster.timeout + config.registry.timeout * 2;
    exchange(name, address, keys, patience, wants).await
}

/// One question and its answer. A refusal is an error.
async fn exchange(
    name: &str,
    address: &str,
    keys: Option<Keys>,
    patience: Duration,
    wants: Wants,
) -> Result<Reply, String> {
    let under_tls = keys.is_some();
    let exchange = async {
        let mut stream = connection::connect(name, address, keys, patience).await?;
        let hello = Hello {
            version: VERSION,
            wants,
        };
        wire::say(&mut stream, &hello).await?;
        wire::hear(&mut stream).await
    };
    match timeout(patience, exchange).await {
        Ok(Ok(Reply::Refused(cause))) => Err(cause),
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(error)) => {
            let cause = cause(&error, under_tls);
            Err(format!("{name} ({address}): {cause}"))
        }
        Err(_) => Err(format!("{name} ({address}) does not answer in time")),
    }
}

/// Why there was no answer, with what to look at where something else than a node of this cluster may be there.
fn cause(error: &io::Error, under_tls: bool) -> String {
    let tls = error.get_ref().and_then(|cause| cause.downcast_ref());
    let is_plain = matches!(tls, Some(rustls::Error::InvalidMessage(_)));
    let is_garbled = matches!(
        error.kind(),
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
    );
    let speaks = match (under_tls, is_plain, is_garbled) {
        (true, true, _) => "it does not speak TLS",
        (false, _, true) => "it does not speak as nodes do without TLS",
        _ => return error.to_string(),
    };
    format!("{speaks}: is that its cluster.listen, and has it the same cluster.tls as this node?")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_and_a_slow_way_are_named() {
        let told = |sync_ms, took_ms| {
            let told = (Pace { sync_ms }, Duration::from_millis(took_ms));
            slow(Some(&told))
        };
        assert_eq!(told(5, 1), []);
        assert_eq!(told(150, 1), [Slow::Disk]);
        assert_eq!(told(150, 300), [Slow::Disk, Slow::Network]);
        // Nobody waits for who does not answer.
        assert_eq!(slow(None), []);
    }
}
