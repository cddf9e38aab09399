//! Lets a node on a database take its former place after it was rebuilt with an empty data directory.
//!
//! Such a node has a new ID, while the registry still lists the old one under its name. The database holds everything
//! that the old node had acknowledged, so the new one can replace it without an operator. It must only make sure that
//! the name does not belong to another node that is running.
//!
//! The old data directory may only have been unmounted. A node that starts on it again gets a new ID first, and so takes
//! its place back in the same way.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use glimpse_config::Config;
use glimpse_registry::{
    Registry,
    cluster::{Cluster as Known, Node},
};
use parking_lot::Mutex;
use tokio::{net::TcpStream, time::timeout};

use crate::{Cluster, membership_controller::own_record, removal};

/// How long a member at another address must refuse or ignore connections before its name is taken over.
const SILENCE: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// What this node has found out about the member that has its name.
#[derive(Clone, Copy)]
enum NameHolder {
    Unchecked,
    SilentSince(Instant),
    /// This is final. Otherwise this node would take the name as soon as that member restarts.
    Running,
}

/// The state with which a node decides whether to replace a member, and whether it can serve afterwards.
pub(crate) struct Rejoining {
    is_on_database: bool,
    /// Whether images may be on the disks of other nodes.
    has_file_store: bool,
    holder: Mutex<NameHolder>,
}

impl Rejoining {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            is_on_database: config.registry.is_database(),
            has_file_store: config.stores.iter().any(|store| store.kind == "file"),
            holder: Mutex::new(NameHolder::Unchecked),
        }
    }

    /// Tries once to reach `member`, and returns true if it has been silent for long enough.
    async fn is_gone(&self, member: &Node) -> bool {
        let before = *self.holder.lock();
        let since = match before {
            NameHolder::Running => return false,
            NameHolder::SilentSince(since) => since,
            NameHolder::Unchecked => Instant::now(),
        };

        // Only connect, because a running member would refuse any request from this node.
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(&member.address)).await;
        if matches!(connected, Ok(Ok(_))) {
            *self.holder.lock() = NameHolder::Running;
            return false;
        }
        *self.holder.lock() = NameHolder::SilentSince(since);
        since.elapsed() >= SILENCE
    }
}

/// Registers this node in place of the member that has its name, if it is not registered itself. Fails while that
/// member may be running.
pub(crate) async fn replace_former_member(
    cluster: &Cluster,
    registry: &Registry,
    known: &Known,
) -> Result<()> {
    let state = &cluster.rejoining;
    let Some(own) = own_record(cluster) else {
        return Ok(());
    };
    if !state.is_on_database {
        return Ok(());
    }
    let is_registered = known.nodes.iter().any(|node| node.raft_id == own.raft_id);
    let holder = known.live().find(|node| node.name == own.name);
    let holder = if is_registered { None } else { holder };
    let Some(holder) = holder else {
        *state.holder.lock() = NameHolder::Unchecked;
        return Ok(());
    };

    // This node listens on its own address, so the member cannot be running there.
    if holder.address != own.address && !state.is_gone(holder).await {
        bail!(cluster.describe_name_conflict(holder));
    }
    removal::replace_member(registry, holder, own).await?;
    tracing::warn!(
        name = holder.name,
        former.id = holder.raft_id,
        former.address = holder.address,
        "this node has replaced the member with its name, whose data directory it does not have"
    );
    Ok(())
}

impl Cluster {
    /// Returns why this node on a database cannot get the images that other members have, so that it must not receive
    /// requests. Reads only local state.
    pub fn joining_problem(&self, known: &Known) -> Option<String> {
        let own_id = self.members.own_id;
        let has_peers = known.live().any(|node| node.raft_id != own_id);
        if !self.rejoining.is_on_database || !has_peers {
            return None;
        }

        let name = self.name();
        let mut namesakes = known.nodes.iter().filter(|node| node.name == name);
        if known.nodes.iter().all(|node| node.raft_id != own_id) {
            return Some(match namesakes.find(|node| !node.removed) {
                Some(holder) => self.describe_name_conflict(holder),
                None => "this node has not registered in the database yet; see the log".to_owned(),
            });
        }

        // A rebuilt node has no images on its own disk, and may have lost its certificates with them.
        let is_rebuilt = namesakes.any(|node| node.raft_id != own_id);
        // The member that registered first is exempt, so that not all of them can fail the health check.
        let is_first = known
            .live()
            .next()
            .is_some_and(|first| first.raft_id == own_id);
        if !is_rebuilt || is_first || !self.rejoining.has_file_store {
            return None;
        }
        let members = self.members.all();
        let has_met_peer = members
            .iter()
            .any(|member| member.raft_id != own_id && member.start.is_some());
        let message = "this node was rebuilt, and has not reached any other member since: check its [cluster] \
            settings and certificates, or remove the members that are gone (`glimpse cluster remove`)";
        (!has_met_peer).then(|| message.to_owned())
    }

    fn describe_name_conflict(&self, holder: &Node) -> String {
        let Node { name, address, .. } = holder;
        if matches!(*self.rejoining.holder.lock(), NameHolder::Running) {
            return format!(
                "another node with the name {name:?} is running at {address}: give this node its own node.name, or \
                 stop the other one and restart this one"
            );
        }
        format!(
            "the name {name:?} belongs to the member at {address}; this node replaces it unless it answers within {} s",
            SILENCE.as_secs()
        )
    }
}
