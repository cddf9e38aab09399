//! The member list that is persisted in the data directory. A node uses it to find the other members before it has read
//! the registry, and to recognize them when they reconnect.
//!
//! The founding nodes share one list (`cluster.bootstrap`), from which they all derive the same Raft ids. A node that
//! lost its disk would come back with the same id and an empty log, and could undo writes that it had acknowledged. So
//! could a node whose disk was restored to an older state. To prevent this, each data directory has a random marker and
//! each process start has a sequence number. Members remember the last values they saw from each peer, and reject a
//! peer that presents a different marker or an outdated sequence number (see `rollback`).

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, OnceLock},
};

use anyhow::{Result, bail};
use glimpse_base::{
    build,
    data_dir::{DataDir, DataDirError, InitialIdentity},
    formats::FEATURES,
    tls::TlsError,
};
use glimpse_config::{ClusterConfig, NodeConfig, sections::cluster::parse};
use glimpse_registry::cluster::{Cluster as Known, Node};
use glimpse_replication::{Beginning, Peer, Status};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{
    connection::PeerIdentity,
    divergence,
    rollback::{LogPositions, Rollback},
    versions,
    wire::Greeting,
};

/// The reason why a node cannot start as a cluster member.
#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    /// The node started standalone and has images that the other founding nodes would not know about.
    #[error(
        "cluster.bootstrap: this node was first started without a cluster, so leave the list empty and add other \
         nodes with `glimpse cluster join`. If it was a founding node, its MEMBERS file is lost: replace the node \
         (`glimpse cluster join --replace --token TOKEN`)"
    )]
    BeganAlone,
    /// The node is a cluster member, but `cluster.listen` is not set.
    #[error(
        "cluster.listen: must be set, because this node is a cluster member and the other nodes need to reach it"
    )]
    Listen,
    /// `cluster.bootstrap` does not include this node.
    #[error(
        "cluster.bootstrap: at the first start, the list must include this node, {name:?}, and the other founding nodes"
    )]
    Unnamed {
        /// This node's `node.name`.
        name: String,
    },
    /// The data directory was created for a different `cluster.bootstrap`.
    #[error("cluster.bootstrap: the list has changed since the first start of this data directory")]
    OtherList,
    /// The persisted member list cannot be read or written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The cluster certificates cannot be loaded.
    #[error("cluster.tls: {0}")]
    Tls(#[from] TlsError),
    /// The cluster's CA in the data directory cannot be used.
    #[error("{}: {cause}", path.display())]
    ClusterCa {
        /// The path of the CA's file.
        path: std::path::PathBuf,
        /// What is wrong with the file.
        cause: String,
    },
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    /// The member's Raft id.
    pub(crate) raft_id: u64,
    /// The member's `node.name`.
    pub(crate) name: String,
    /// The address at which the member is reached, as `host:port`.
    pub(crate) address: String,
    /// The random marker that identifies the member's data directory. `None` until this node has learned it.
    pub(crate) disk: Option<String>,
    /// The member's latest process start that this node knows of, used to detect a rolled-back data directory.
    #[serde(default)]
    pub(crate) start: Option<ProcessStart>,
    /// The member's address as recorded in the registry.
    #[serde(default)]
    pub(crate) registered: Option<String>,
    /// The evidence that the member's data directory was rolled back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rollback: Option<Rollback>,
    /// Whether the member has committed writes that the cluster has lost (see `divergence`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_diverged: bool,
}

impl Member {
    /// Returns true if no messages may be exchanged with the member.
    fn is_kept_out(&self) -> bool {
        self.is_rolled_back() || self.has_diverged
    }

    /// Returns true if the member is reached without a network link.
    pub(crate) fn is_on_loopback(&self) -> bool {
        let address = self.address.parse::<std::net::SocketAddr>();
        address.is_ok_and(|address| address.ip().is_loopback())
    }

    /// Creates a member whose data directory marker and process start are not known yet.
    pub(crate) fn new(raft_id: u64, name: &str, address: &str) -> Self {
        Self {
            raft_id,
            name: name.to_owned(),
            address: address.to_owned(),
            disk: None,
            start: None,
            registered: None,
            rollback: None,
            has_diverged: false,
        }
    }
}

/// Identifies one start of a node's process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessStart {
    /// The start's sequence number, greater than that of every earlier start with the same Raft log. It is 0 with a
    /// database backend, where there is no log.
    pub(crate) run: u64,
    /// Index of the last entry in the node's log at the time of the start.
    #[serde(default)]
    pub(crate) last: Option<u64>,
    /// A unique id of the process, which tells apart two starts from the same disk state, such as a restored backup.
    pub(crate) incarnation: String,
}

/// The membership state that is persisted in the data directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PersistedMembers {
    /// True if this node joined an existing cluster instead of founding it.
    #[serde(default)]
    pub(crate) joins: bool,
    pub(crate) members: Vec<Member>,
}

/// All members of the cluster, as far as this node knows.
pub(crate) struct Members {
    /// The cluster id that was in the data directory's `FORMAT` file at startup.
    initial_id: String,
    /// The cluster id. Unset until the founding members of a new cluster have agreed on it.
    agreed_id: OnceLock<String>,
    /// This node's Raft id.
    pub(crate) own_id: u64,
    data_dir: std::path::PathBuf,
    persisted: Mutex<PersistedMembers>,
    /// Held while the list is changed and saved. Readers do not take it, so a hung disk does not block them.
    saving: Mutex<()>,
    /// The highest log index that each peer has reported as applied since this node started.
    applied: Mutex<HashMap<u64, u64>>,
    /// Raft ids of the nodes that the registry marks as removed, even if they are still in the Raft group.
    leaving: Mutex<HashSet<u64>>,
    /// Raft ids of the nodes that this node knows to have been removed.
    removed: Mutex<HashSet<u64>>,
    /// Signals each change to the persisted member list.
    changes: watch::Sender<()>,
}

/// Derives a cluster id and the founding members from `cluster.bootstrap`. Every founding node gets the same result.
fn derive_bootstrap_cluster_and_members(config: &ClusterConfig) -> (String, Vec<Member>) {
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
        // Keep the id nonzero and below 2^53, like the ids of nodes that start standalone.
        let raft_id = (u64::from_le_bytes(number) >> 11).max(1);
        Member::new(raft_id, name, address)
    };
    (cluster_id, list.into_iter().map(member).collect())
}

/// Returns the cluster and Raft id for the data directory that is about to be created. Returns `None` if the node
/// starts standalone or the directory already exists.
pub fn founder(
    config: &ClusterConfig,
    node: &NodeConfig,
) -> Result<Option<InitialIdentity>, MembersError> {
    let alone = config.listen.is_empty() || config.bootstrap.is_empty();
    if alone || node.data_dir.join("FORMAT").exists() {
        return Ok(None);
    }
    let (cluster_id, mut members) = derive_bootstrap_cluster_and_members(config);
    let raft_id = find_member_by_name(&mut members, &node.name)?.raft_id;
    Ok(Some(InitialIdentity {
        cluster_id,
        raft_id,
        is_founding: true,
    }))
}

fn find_member_by_id(members: &mut [Member], raft_id: u64) -> Option<&mut Member> {
    members.iter_mut().find(|member| member.raft_id == raft_id)
}

fn find_member_by_name<'m>(
    members: &'m mut [Member],
    name: &str,
) -> Result<&'m mut Member, MembersError> {
    let named = members.iter_mut().find(|member| member.name == name);
    named.ok_or_else(|| MembersError::Unnamed {
        name: name.to_owned(),
    })
}

/// Returns a random marker that identifies a new data directory, so that peers notice if it is replaced.
pub(crate) fn generate_disk_id() -> String {
    uuid::Uuid::from_bytes(rand::random()).to_string()
}

impl Members {
    /// Loads the member list, or creates and persists it at the first start. Returns `None` if the node is standalone.
    pub(crate) fn open(
        config: &ClusterConfig,
        node: &NodeConfig,
        data_dir: &DataDir,
    ) -> Result<Option<Self>, MembersError> {
        let identity = data_dir.identity();
        let persisted: Option<PersistedMembers> = data_dir.members()?;
        let persisted = match (config.listen.is_empty(), persisted) {
            (true, None) => return Ok(None),
            (true, Some(_)) => return Err(MembersError::Listen),
            (false, Some(persisted)) => persisted,
            (false, None) if data_dir.has_registry() && !config.bootstrap.is_empty() => {
                return Err(MembersError::BeganAlone);
            }
            (false, None) => {
                let (cluster_id, mut members) = if config.bootstrap.is_empty() {
                    let own = Member::new(identity.raft_id, &node.name, config.advertised());
                    (identity.cluster_id.clone(), vec![own])
                } else {
                    derive_bootstrap_cluster_and_members(config)
                };
                let own = find_member_by_name(&mut members, &node.name)?;
                if (&cluster_id, own.raft_id) != (&identity.cluster_id, identity.raft_id) {
                    return Err(MembersError::OtherList);
                }
                own.disk = Some(if identity.is_founding {
                    crate::founders::generate_founder_disk_id()
                } else {
                    generate_disk_id()
                });
                let persisted = PersistedMembers {
                    joins: false,
                    members,
                };
                DataDir::save_members(data_dir.root(), &persisted)?;
                persisted
            }
        };

        let members = Self {
            initial_id: identity.cluster_id.clone(),
            agreed_id: if identity.is_founding {
                OnceLock::new()
            } else {
                identity.cluster_id.clone().into()
            },
            own_id: identity.raft_id,
            data_dir: data_dir.root().to_owned(),
            persisted: Mutex::new(persisted),
            saving: Mutex::default(),
            applied: Mutex::default(),
            leaving: Mutex::default(),
            removed: Mutex::default(),
            changes: watch::Sender::default(),
        };
        members.modify_and_persist::<MembersError>(|persisted| {
            let own =
                find_member_by_id(persisted, identity.raft_id).ok_or(MembersError::OtherList)?;
            own.name.clone_from(&node.name);
            config.advertised().clone_into(&mut own.address);
            Ok(())
        })?;
        Ok(Some(members))
    }

    /// Returns the cluster id, or the id derived from `cluster.bootstrap` until the founders have agreed on one.
    pub(crate) fn cluster_id(&self) -> &str {
        self.agreed_id.get().unwrap_or(&self.initial_id)
    }

    pub(crate) fn set_cluster_id(&self, id: &str) {
        self.agreed_id.get_or_init(|| id.to_owned());
    }

    /// Returns true if a peer's handshake is addressed to this node in this cluster. The cluster id is compared only if
    /// both sides know it. Until then, only Raft ids and data directory markers identify the founding nodes.
    pub(crate) fn is_handshake_for_this_node(&self, greeting: &Greeting) -> bool {
        let is_same = |id: &String| greeting.is_founding || greeting.cluster_id == *id;
        greeting.to == self.own_id && self.agreed_id.get().is_none_or(is_same)
    }

    /// Returns how this node starts if it has no Raft log yet: by joining a group or by founding one.
    pub(crate) fn start_mode(&self) -> Beginning {
        let persisted = self.persisted.lock();
        if persisted.joins {
            Beginning::Joining
        } else {
            Beginning::Group(persisted.members.iter().map(|one| one.raft_id).collect())
        }
    }

    /// Records this process's start, which peers check to detect a rolled-back disk. `run` is the start's sequence
    /// number, and `last` is the index of the last entry in this node's Raft log, if known.
    pub(crate) fn record_process_start(&self, run: u64, last: Option<u64>, incarnation: u128) {
        let _saving = self.saving.lock();
        if let Some(own) = find_member_by_id(&mut self.persisted.lock().members, self.own_id) {
            own.start = Some(ProcessStart {
                run,
                last,
                incarnation: format!("{incarnation:032x}"),
            });
        }
    }

    /// Returns the member with this Raft id.
    pub(crate) fn get(&self, raft_id: u64) -> Option<Member> {
        find_member_by_id(&mut self.persisted.lock().members, raft_id).cloned()
    }

    /// Returns true if the registry marks the node as removed.
    pub(crate) fn is_leaving(&self, raft_id: u64) -> bool {
        self.leaving.lock().contains(&raft_id)
    }

    /// Returns true if the node is a member whose open connections may still be used.
    pub(crate) fn is_accepted(&self, raft_id: u64) -> bool {
        self.get(raft_id).is_some_and(|one| !one.is_kept_out())
    }

    /// Waits until the node is no longer a member, or is kept out.
    pub(crate) async fn wait_until_excluded(&self, raft_id: u64) {
        let mut changes = self.changes.subscribe();
        while self.is_accepted(raft_id) && changes.changed().await.is_ok() {}
    }

    /// Waits until the member is found to be rolled back or to have diverged.
    pub(crate) async fn wait_until_kept_out(&self, raft_id: u64) {
        let mut changes = self.changes.subscribe();
        while self.get(raft_id).is_none_or(|one| !one.is_kept_out())
            && changes.changed().await.is_ok()
        {}
    }

    /// Records that a peer has applied the log up to `index`. Its log must reach that far at its next start.
    pub(crate) fn record_applied(&self, raft_id: u64, index: u64) {
        let mut applied = self.applied.lock();
        let highest = applied.entry(raft_id).or_default();
        *highest = index.max(*highest);
    }

    /// Saves another node's finding that a member was rolled back. Blocks on disk I/O.
    pub(crate) fn record_rollback(&self, raft_id: u64, found: Option<Rollback>) -> Result<()> {
        self.modify_and_persist(|members| {
            if let Some(member) = find_member_by_id(members, raft_id) {
                member.record_rollback(found);
            }
            Ok(())
        })
    }

    /// Saves the finding that a member has diverged. Blocks on disk I/O.
    pub(crate) fn record_divergence(&self, raft_id: u64) -> Result<()> {
        self.modify_and_persist(|members| {
            if let Some(member) = find_member_by_id(members, raft_id) {
                member.has_diverged = true;
            }
            Ok(())
        })
    }

    /// Returns true if the member has committed writes that the cluster has lost.
    pub(crate) fn has_diverged(&self, raft_id: u64) -> bool {
        self.get(raft_id).is_some_and(|one| one.has_diverged)
    }

    /// Returns all members, including this node.
    pub(crate) fn all(&self) -> Vec<Member> {
        self.persisted.lock().members.clone()
    }

    /// Builds the handshake message with which this node identifies itself to the node with the Raft id `to`.
    pub(crate) fn build_greeting(&self, to: u64, applied: u64) -> Greeting {
        let placeholder = || Member::new(self.own_id, "", "");
        Greeting {
            // Read this flag before the id. If another thread sets the id in between, the provisional id is still never
            // sent as if it were the agreed one.
            is_founding: self.agreed_id.get().is_none(),
            cluster_id: self.cluster_id().to_owned(),
            // This node is always in its own member list, so the fallback is never used.
            from: self.get(self.own_id).unwrap_or_else(placeholder),
            to,
            applied,
            features: FEATURES,
            version: build::VERSION.to_owned(),
        }
    }

    /// Updates the member list from the registry. A removed node stays in the list while it is still in the Raft
    /// `group`, because the quorum may need it, unless another node has taken its address. Blocks on disk I/O if the
    /// list changes.
    pub(crate) fn sync_from_registry(
        &self,
        known: &Known,
        group: &[Peer],
    ) -> Result<(), MembersError> {
        let remains = |node: &Node| {
            let replaced = known.live().any(|one| one.address == node.address);
            !replaced && group.iter().any(|peer| peer.raft_id == node.raft_id)
        };

        let leaving = known.nodes.iter().filter(|node| node.removed);
        self.leaving.lock().extend(leaving.map(|node| node.raft_id));
        let left = known.nodes.iter();
        let left = left.filter(|node| node.removed && !remains(node));
        let left: HashSet<u64> = left.map(|node| node.raft_id).collect();
        self.removed.lock().clone_from(&left);

        self.modify_and_persist(|members| {
            members
                .retain(|member| member.raft_id == self.own_id || !left.contains(&member.raft_id));
            for node in &known.nodes {
                if node.raft_id == self.own_id || left.contains(&node.raft_id) {
                    continue;
                }

                if find_member_by_id(members, node.raft_id).is_none() {
                    members.push(Member::new(node.raft_id, &node.name, &node.address));
                }
                let Some(member) = find_member_by_id(members, node.raft_id) else {
                    continue;
                };

                member.name.clone_from(&node.name);
                member.disk = Some(node.disk.clone());
                // Take the registry's address only when it changes: the member may have reported a newer one.
                if member.registered.as_ref() != Some(&node.address) {
                    member.address.clone_from(&node.address);
                    member.registered = Some(node.address.clone());
                }
            }
            Ok(())
        })
    }

    /// Returns true if a handshake could come from a node that joined while this node was down or unreachable.
    pub(crate) fn may_be_new_member(&self, greeting: &Greeting, applied: u64) -> bool {
        let id = greeting.from.raft_id;
        self.is_handshake_for_this_node(greeting)
            && !greeting.is_founding
            && greeting.applied > applied
            && self.get(id).is_none()
            && !self.removed.lock().contains(&id)
    }

    /// Verifies that a peer's handshake comes from a valid member. An error is a message for the operator. `status` is
    /// this node's Raft status. `is_new` allows a sender that joined without this node's knowledge.
    pub(crate) async fn verify_handshake(
        self: &Arc<Self>,
        greeting: &Greeting,
        identity: &PeerIdentity,
        status: &Status,
        known: &Known,
        is_new: bool,
    ) -> Result<()> {
        if !self.is_handshake_for_this_node(greeting) {
            bail!("the two nodes belong to different clusters");
        }
        if !identity.may_act_as(&greeting.from.name) {
            bail!("the node's certificate does not match its node.name");
        }
        versions::require_supported_peer(greeting, known)?;
        let members = Arc::clone(self);
        let identity = identity.clone();
        let from = greeting.from.clone();
        // Find the last log index that the peer has acknowledged. The leader knows it for its own term, and every
        // node knows an earlier one from its probes.
        let mut peers = status.members.iter();
        let peer = peers.find(|one| one.raft_id == from.raft_id);
        let peer = if status.leads { peer } else { None };
        let matched = peer.map_or(0, |peer| peer.matched);
        let probed = self.applied.lock().get(&from.raft_id).copied().unwrap_or(0);
        let log = LogPositions {
            acknowledged: matched.max(probed),
            committed: status.committed.max(probed),
            applied: greeting.applied,
        };
        let check = move || members.verify_and_record_member(&from, &identity, is_new, log);
        glimpse_base::concurrency::spawn_blocking(check).await?
    }

    /// Verifies that `from` is a member whose data directory was neither replaced nor rolled back. Blocks on disk I/O
    /// if the member's record changes.
    fn verify_and_record_member(
        &self,
        from: &Member,
        identity: &PeerIdentity,
        is_new: bool,
        log: LogPositions,
    ) -> Result<()> {
        let has_log = |one: &Member| one.start.as_ref().is_some_and(|start| start.run > 0);
        let is_in_group = self.get(self.own_id).as_ref().is_some_and(has_log);

        let mut defect = None;
        self.modify_and_persist::<anyhow::Error>(|members| {
            let Some(member) = find_member_by_id(members, from.raft_id) else {
                if !is_new {
                    bail!("the node is not a member of the cluster; if it was removed, stop it");
                }
                members.push(from.clone());
                return Ok(());
            };
            if !identity.may_act_as(&member.name) {
                bail!("the node's certificate is not valid for {:?}", member.name);
            }
            if member.has_diverged {
                bail!(divergence::describe(&member.name));
            }

            if member.disk.is_some() && member.disk != from.disk {
                defect = Some("replaced");
                return Ok(());
            }
            let is_older = match &from.start {
                Some(start) => member.detect_rollback(start, log),
                None => member.start.is_some(),
            };
            if is_older {
                // An error here would discard the evidence instead of saving it.
                defect = Some("rolled back");
                return Ok(());
            }

            member.address.clone_from(&from.address);
            member.disk.clone_from(&from.disk);
            // If this node uses Raft, ignore a start at which the peer used a database backend and had no log. The
            // peer's last start with a log is still needed to detect a rollback.
            if has_log(from) || !is_in_group {
                member.start.clone_from(&from.start);
            }
            Ok(())
        })?;

        if let Some(how) = defect {
            bail!(
                "the data directory of {:?} was {how}: the node may have lost acknowledged writes and must not vote; \
                 unless its disk is only not mounted, replace it (`glimpse cluster join --replace --token TOKEN`)",
                from.name
            );
        }
        Ok(())
    }

    /// Applies a change to the member list, and persists the list if it differs.
    fn modify_and_persist<E: From<DataDirError>>(
        &self,
        change: impl FnOnce(&mut Vec<Member>) -> Result<(), E>,
    ) -> Result<(), E> {
        let _saving = self.saving.lock();
        let mut changed = self.persisted.lock().clone();
        change(&mut changed.members)?;
        if *self.persisted.lock() != changed {
            DataDir::save_members(&self.data_dir, &changed)?;
            *self.persisted.lock() = changed;
            self.changes.send_replace(());
        }
        Ok(())
    }
}
