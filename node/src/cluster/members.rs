//! Who belongs to the cluster, as the data directory keeps it: what a node needs to find the others before it
//! has read the registry, and to know them again.
//!
//! The first nodes know the same list (`cluster.bootstrap`), from which each makes the same raft ids. A node whose
//! disk was lost would come back with them and with an empty log, and could undo what it has acknowledged; so
//! could one whose disk was put back to an older state. So each data directory has a random mark, and each start
//! a number: members keep those that they saw last of another, and take nothing from one that shows a new mark
//! or an older start.

use std::{
    collections::HashSet,
    sync::{Arc, OnceLock},
};

use glimpse_registry::cluster::{Cluster as Known, FEATURES, Node};
use glimpse_replication::{Beginning, Peer, Status};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{connection::Proof, wire::Greeting};
use crate::{
    config::{ClusterConfig, NodeConfig},
    data_dir::{DataDir, DataDirError, Founder},
    tls::TlsError,
};

/// Why a node cannot be a member.
#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    /// It has images that the others would not know.
    #[error(
        "cluster.bootstrap: this node began alone, and others join it (`glimpse cluster join`): leave it empty. If it is one \
         of that list, its file MEMBERS is lost: replace the node (`glimpse cluster join --replace`)"
    )]
    BeganAlone,
    /// The port is missing.
    #[error(
        "cluster.listen: this node is a member of a cluster, and needs the address where the others reach it"
    )]
    Listen,
    /// The list does not say who it is.
    #[error("cluster.bootstrap: must name this node, {name:?}, and the others (first start)")]
    Unnamed {
        /// `node.name`
        name: String,
    },
    /// It was made for another list.
    #[error("cluster.bootstrap: another list than at the first start of this data directory")]
    OtherList,
    /// What is kept cannot be read or written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The certificates.
    #[error("cluster.tls: {0}")]
    Tls(#[from] TlsError),
}

/// One member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    /// Its id in the group.
    pub(super) raft_id: u64,
    /// `node.name`
    pub(super) name: String,
    /// Where it is reached, `host:port`.
    pub(super) address: String,
    /// The mark of its data directory, once it was seen.
    pub(super) disk: Option<String>,
    /// Its last start that was seen.
    #[serde(default)]
    pub(super) start: Option<Start>,
    /// The address that the registry has of it.
    #[serde(default)]
    pub(super) registered: Option<String>,
}

impl Member {
    /// One that was not seen yet.
    pub(super) fn new(raft_id: u64, name: &str, address: &str) -> Self {
        Self {
            raft_id,
            name: name.to_owned(),
            address: address.to_owned(),
            disk: None,
            start: None,
            registered: None,
        }
    }
}

/// A start of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Start {
    /// Greater than that of every start before it on the same log. 0: on a database, where it has none.
    pub(super) run: u64,
    /// The last entry of its log then.
    #[serde(default)]
    pub(super) last: Option<u64>,
    /// Tells two starts apart that came of one state of the disk.
    pub(super) incarnation: String,
}

/// What is kept.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Kept {
    /// The group was there before this node.
    #[serde(default)]
    pub(super) joins: bool,
    pub(super) members: Vec<Member>,
}

/// All members, as this node knows them.
pub(super) struct Members {
    /// The id in `FORMAT` at the start.
    initial_id: String,
    /// Empty until the first members of a new cluster have agreed on its id.
    agreed_id: OnceLock<String>,
    /// This node's id.
    pub(super) own: u64,
    data_dir: std::path::PathBuf,
    kept: Mutex<Kept>,
    /// Those that were members, as far as this node knows.
    removed: Mutex<HashSet<u64>>,
    /// What a program must know of the registry.
    features: Mutex<u32>,
    /// Says that `kept` has changed.
    changes: watch::Sender<()>,
}

/// Reads `name@host:port`.
pub(crate) fn parse(entry: &str) -> Option<(&str, &str)> {
    let (name, address) = entry.split_once('@')?;
    let (host, port) = address.rsplit_once(':')?;
    let whole = !name.is_empty() && !host.is_empty();
    (whole && port.parse::<u16>().is_ok_and(|port| port != 0)).then_some((name, address))
}

/// What the first nodes make of their list, each the same.
fn founders(config: &ClusterConfig) -> (String, Vec<Member>) {
    let mut list: Vec<_> = config.bootstrap.iter().filter_map(|e| parse(e)).collect();
    list.sort_unstable();
    let mut hasher = blake3::Hasher::new_derive_key("glimpse 2026-12 cluster.bootstrap");
    for (name, address) in &list {
        hasher.update(format!("{name}@{address}\n").as_bytes());
    }
    let cluster = hasher.finalize();
    let mut id = [0; 16];
    id.copy_from_slice(&cluster.as_bytes()[..16]);
    let cluster_id = uuid::Builder::from_custom_bytes(id).into_uuid().to_string();
    let member = |(name, address): (&str, &str)| {
        let hash = blake3::keyed_hash(cluster.as_bytes(), name.as_bytes());
        let mut number = [0; 8];
        number.copy_from_slice(&hash.as_bytes()[..8]);
        // Below 2^53, as those of nodes that begin alone, and not 0.
        let raft_id = (u64::from_le_bytes(number) >> 11).max(1);
        Member::new(raft_id, name, address)
    };
    (cluster_id, list.into_iter().map(member).collect())
}

/// Whom a data directory is to belong to, should it be made now; `None`: nobody but itself.
pub(crate) fn founder(
    config: &ClusterConfig,
    node: &NodeConfig,
) -> Result<Option<Founder>, MembersError> {
    let alone = config.listen.is_empty() || config.bootstrap.is_empty();
    if alone || node.data_dir.join("FORMAT").exists() {
        return Ok(None);
    }
    let (cluster_id, mut members) = founders(config);
    let raft_id = named(&mut members, &node.name)?.raft_id;
    Ok(Some(Founder {
        cluster_id,
        raft_id,
        is_founding: true,
    }))
}

fn named<'m>(members: &'m mut [Member], name: &str) -> Result<&'m mut Member, MembersError> {
    let mut named = members.iter_mut().filter(|member| member.name == name);
    named.next().ok_or_else(|| MembersError::Unnamed {
        name: name.to_owned(),
    })
}

/// The mark of a new data directory.
pub(super) fn new_mark() -> String {
    uuid::Uuid::from_bytes(rand::random()).to_string()
}

impl Members {
    /// The members of the cluster of a node; `None`: it is alone. Keeps them at the first start.
    pub(super) fn open(
        config: &ClusterConfig,
        node: &NodeConfig,
        data_dir: &DataDir,
    ) -> Result<Option<Self>, MembersError> {
        let identity = data_dir.identity();
        let kept: Option<Kept> = data_dir.members()?;
        let kept = match (config.listen.is_empty(), kept) {
            (true, None) => return Ok(None),
            (true, Some(_)) => return Err(MembersError::Listen),
            (false, Some(kept)) => kept,
            (false, None) if data_dir.has_registry() && !config.bootstrap.is_empty() => {
                return Err(MembersError::BeganAlone);
            }
            (false, None) => {
                let (cluster_id, mut members) = match config.bootstrap.is_empty() {
                    false => founders(config),
                    true => (
                        identity.cluster_id.clone(),
                        vec![Member::new(
                            identity.raft_id,
                            &node.name,
                            config.advertised(),
                        )],
                    ),
                };
                let own = named(&mut members, &node.name)?;
                if (&cluster_id, own.raft_id) != (&identity.cluster_id, identity.raft_id) {
                    return Err(MembersError::OtherList);
                }
                own.disk = Some(match identity.is_founding {
                    true => super::founders::new_mark(),
                    false => new_mark(),
                });
                let kept = Kept {
                    joins: false,
                    members,
                };
                DataDir::keep_members(data_dir.root(), &kept)?;
                kept
            }
        };
        let members = Self {
            initial_id: identity.cluster_id.clone(),
            agreed_id: match identity.is_founding {
                true => OnceLock::new(),
                false => identity.cluster_id.clone().into(),
            },
            own: identity.raft_id,
            data_dir: data_dir.root().to_owned(),
            kept: Mutex::new(kept),
            removed: Mutex::default(),
            features: Mutex::default(),
            changes: watch::Sender::default(),
        };
        members.change(|kept| {
            let own = kept.iter_mut().find(|one| one.raft_id == identity.raft_id);
            let own = own.ok_or(MembersError::OtherList)?;
            own.name.clone_from(&node.name);
            config.advertised().clone_into(&mut own.address);
            Ok(())
        })?;
        Ok(Some(members))
    }

    /// Returns the id of the cluster, or the one derived from `cluster.bootstrap` while there is no other.
    pub(super) fn cluster_id(&self) -> &str {
        self.agreed_id.get().unwrap_or(&self.initial_id)
    }

    pub(super) fn set_cluster_id(&self, id: &str) {
        self.agreed_id.get_or_init(|| id.to_owned());
    }

    /// Returns whether a greeting is for this node in this cluster. A node that does not know the cluster id yet is
    /// recognized by raft ids and by the mark of its data directory alone.
    pub(super) fn is_addressed_by(&self, greeting: &Greeting) -> bool {
        let is_same = |id: &String| greeting.is_founding || greeting.cluster_id == *id;
        greeting.to == self.own && self.agreed_id.get().is_none_or(is_same)
    }

    /// What a node does that has no log yet.
    pub(super) fn beginning(&self) -> Beginning {
        let kept = self.kept.lock();
        match kept.joins {
            true => Beginning::Joining,
            false => Beginning::Group(kept.members.iter().map(|one| one.raft_id).collect()),
        }
    }

    /// Notes this start, on a log that has an entry `last`, as far as that is known.
    pub(super) fn started(&self, run: u64, last: Option<u64>, incarnation: u128) {
        let mut kept = self.kept.lock();
        let own = kept.members.iter_mut().find(|one| one.raft_id == self.own);
        if let Some(own) = own {
            own.start = Some(Start {
                run,
                last,
                incarnation: format!("{incarnation:032x}"),
            });
        }
    }

    /// One of them.
    pub(super) fn get(&self, raft_id: u64) -> Option<Member> {
        let kept = self.kept.lock();
        let mut members = kept.members.iter();
        members.find(|member| member.raft_id == raft_id).cloned()
    }

    /// Waits until that one is none of them any more.
    pub(super) async fn left(&self, raft_id: u64) {
        let mut changes = self.changes.subscribe();
        while self.get(raft_id).is_some() && changes.changed().await.is_ok() {}
    }

    /// All, this node included.
    pub(super) fn all(&self) -> Vec<Member> {
        self.kept.lock().members.clone()
    }

    /// What this node says to another one.
    pub(super) fn greeting(&self, to: u64, applied: u64) -> Greeting {
        let nobody = || Member::new(self.own, "", "");
        Greeting {
            // Read before the id, which another thread may be setting.
            is_founding: self.agreed_id.get().is_none(),
            cluster_id: self.cluster_id().to_owned(),
            // It is among them for as long as it runs.
            from: self.get(self.own).unwrap_or_else(nobody),
            to,
            applied,
            features: FEATURES,
        }
    }

    /// Takes over what the registry says. Who was removed remains one of them for as long as the `group` has it, whose
    /// majority may need it, unless another node is at its place. Blocks on the disk where that is new.
    pub(super) fn update(&self, known: &Known, group: &[Peer]) -> Result<(), MembersError> {
        let remains = |node: &Node| {
            let replaced = known.live().any(|one| one.address == node.address);
            !replaced && group.iter().any(|peer| peer.raft_id == node.raft_id)
        };
        let left = known.nodes.iter();
        let left = left.filter(|node| node.removed && !remains(node));
        let left: HashSet<u64> = left.map(|node| node.raft_id).collect();
        self.removed.lock().clone_from(&left);
        *self.features.lock() = known.features;
        self.change(|members| {
            members.retain(|member| member.raft_id == self.own || !left.contains(&member.raft_id));
            let others = known.nodes.iter().filter(|node| node.raft_id != self.own);
            for node in others.filter(|node| !left.contains(&node.raft_id)) {
                let is_it = |member: &Member| member.raft_id == node.raft_id;
                if !members.iter().any(is_it) {
                    members.push(Member::new(node.raft_id, &node.name, &node.address));
                }
                let Some(member) = members.iter_mut().find(|member| is_it(member)) else {
                    continue;
                };
                member.name.clone_from(&node.name);
                member.disk = Some(node.disk.clone());
                // What it said itself is newer than what the registry said before.
                if member.registered.as_ref() != Some(&node.address) {
                    member.address.clone_from(&node.address);
                    member.registered = Some(node.address.clone());
                }
            }
            Ok(())
        })
    }

    /// Whether a greeting may be that of a node that has become a member while this one was away.
    pub(super) fn is_unheard_of(&self, greeting: &Greeting, applied: u64) -> bool {
        let id = greeting.from.raft_id;
        self.is_addressed_by(greeting)
            && !greeting.is_founding
            && greeting.applied > applied
            && self.get(id).is_none()
            && !self.removed.lock().contains(&id)
    }

    /// Whether a greeting is one of a member; why not is for people. `status`: of this node's group; `is_new`: it may have
    /// become one of which this node has not heard.
    pub(super) async fn check(
        self: &Arc<Self>,
        greeting: &Greeting,
        proof: &Proof,
        status: &Status,
        is_new: bool,
    ) -> Result<(), String> {
        if !self.is_addressed_by(greeting) {
            return Err("it looks for a node of another cluster".to_owned());
        }
        if !proof.is_of(&greeting.from.name) {
            return Err("its certificate is not for its name".to_owned());
        }
        let needed = *self.features.lock();
        if greeting.features < needed {
            return Err(format!(
                "its program is too old: it knows the registry up to {}, and the cluster needs {needed}",
                greeting.features
            ));
        }
        let (members, proof) = (Arc::clone(self), proof.clone());
        let from = greeting.from.clone();
        // Only the leader knows, and of its own term.
        let peer = status
            .members
            .iter()
            .find(|one| one.raft_id == from.raft_id);
        let acknowledged = peer.filter(|_| status.leads).map_or(0, |peer| peer.matched);
        let check = move || members.knows(&from, &proof, is_new, acknowledged);
        let known = tokio::task::spawn_blocking(check);
        known.await.map_err(|error| error.to_string())?
    }

    /// Whether it is a member that shows the mark and the start that it must, and has what it `acknowledged`.
    /// Blocks on the disk where something is new.
    fn knows(
        &self,
        from: &Member,
        proof: &Proof,
        is_new: bool,
        acknowledged: u64,
    ) -> Result<(), String> {
        let mut refused = Ok(());
        let has_log = |one: &Member| one.start.as_ref().is_some_and(|start| start.run > 0);
        let is_in_group = self.get(self.own).as_ref().is_some_and(has_log);
        let changed = self.change(|members| {
            let Some(member) = members.iter_mut().find(|one| one.raft_id == from.raft_id) else {
                match is_new {
                    true => members.push(from.clone()),
                    false => refused = Err("it is no member".to_owned()),
                }
                return Ok(());
            };
            if !proof.is_of(&member.name) {
                refused = Err(format!("its certificate is not for {:?}", member.name));
                return Ok(());
            }
            let other_disk = member.disk.is_some() && member.disk != from.disk;
            let older = match (&member.start, &from.start) {
                (Some(last), Some(start)) => {
                    let is_new = start.incarnation != last.incarnation;
                    let lacks = start.last.is_some_and(|last| last < acknowledged);
                    is_new && start.run > 0 && (start.run <= last.run || lacks)
                }
                (last, start) => last.is_some() && start.is_none(),
            };
            if other_disk || older {
                let how = if other_disk { "another" } else { "older" };
                refused = Err(format!(
                    "the data directory of {:?} is {how} than it was: what it had acknowledged may be lost, and \
                     it must not vote",
                    member.name
                ));
                return Ok(());
            }
            member.address.clone_from(&from.address);
            member.disk.clone_from(&from.disk);
            // A group does not forget what log a member had, whatever home that has now.
            if has_log(from) || !is_in_group {
                member.start.clone_from(&from.start);
            }
            Ok(())
        });
        changed.map_err(|error| error.to_string())?;
        refused
    }

    /// Changes them, and keeps them where that made a difference.
    fn change(
        &self,
        change: impl FnOnce(&mut Vec<Member>) -> Result<(), MembersError>,
    ) -> Result<(), MembersError> {
        let mut kept = self.kept.lock();
        let mut changed = kept.clone();
        change(&mut changed.members)?;
        if *kept != changed {
            DataDir::keep_members(&self.data_dir, &changed)?;
            *kept = changed;
            self.changes.send_replace(());
        }
        Ok(())
    }
}
