//! Adds a node to an existing cluster. The new node contacts any member, which records it in the registry, and the
//! leader's membership controller then adds it to the Raft group. The new node creates its data directory, which
//! records the cluster it belongs to, only after it has been accepted.

use glimpse_config::{Config, sections::cluster::parse};
use glimpse_host::{
    clock::SystemClock,
    data_dir::{DataDir, InitialIdentity, new_raft_id},
};
use glimpse_registry::{
    Registry,
    cluster::{FEATURES, Node},
    outcome::Rejection,
};
use glimpse_replication::{Clock as _, Peer};

use crate::{
    Cluster, Refusal,
    admin::{self, AdminRequest, request_node},
    connection::PeerIdentity,
    founders,
    members::{Member, PersistedMembers, new_marker},
    wire::{ConnectionPurpose, Reply, UNEXPECTED_REPLY},
};

/// Handles a join request: validates the new node and records it in the registry.
pub(crate) async fn handle_join(
    cluster: &Cluster,
    registry: &Registry,
    identity: &PeerIdentity,
    node: Member,
    (version, features): (String, u32),
    replaces: bool,
) -> Result<Reply, Refusal> {
    if !identity.may_act_as(&node.name) {
        return Err("the node's certificate does not match its node.name".into());
    }
    let known = founders::nodes_with_founders(&cluster.members, registry)?;
    let joined = Reply::Joined {
        cluster_id: cluster.members.cluster_id().to_owned(),
        members: cluster.members.all(),
    };
    // After a registry is imported from an SQL database, the nodes that used that database are already registered. They
    // only lack a Raft log, so accept them without registering them again.
    let is_same_node = |one: &Node| {
        (one.raft_id, &one.name, Some(&one.disk)) == (node.raft_id, &node.name, node.disk.as_ref())
    };
    let votes = |peer: &Peer| peer.raft_id == node.raft_id && peer.votes;
    if known.live().any(is_same_node) && !registry.status().members.iter().any(votes) {
        return Ok(joined);
    }
    let is_taken = |one: &Node| one.raft_id == node.raft_id;
    if node.raft_id == 0 || known.nodes.iter().any(is_taken) {
        return Err("the node's ID is already used by another node".into());
    }
    if replaces && known.live().all(|other| other.name != node.name) {
        return Err(format!("there is no node {:?} to replace", node.name).into());
    }
    for other in known.live() {
        let name = &other.name;
        if *name != node.name {
            if other.address == node.address {
                return Err(format!("{} is the address of node {name:?}", node.address).into());
            }
            continue;
        }
        if !replaces {
            return Err(Rejection::NodeNameTaken.to_string().into());
        }
        let reply = admin::query_membership(cluster, other, node.raft_id).await;
        if reply.is_some() {
            return Err(
                format!("node {name:?} is still running: stop it first, or remove it").into(),
            );
        }
        founders::register_absent_founder(registry, other).await?;
    }
    let known = Node {
        raft_id: node.raft_id,
        name: node.name.clone(),
        address: node.address,
        disk: node.disk.unwrap_or_default(),
        version,
        removed: false,
        features,
    };
    registry.put_node(known, replaces).await?;
    tracing::info!(
        peer.name = node.name,
        peer.id = node.raft_id,
        replaces,
        "a node has joined"
    );
    Ok(joined)
}

/// Joins this node to the cluster of the member `through` (`name@host:port`) and creates its data directory. Returns a
/// message for the operator.
pub async fn join(config: &Config, through: &str, replaces: bool) -> Result<String, String> {
    let (name, address) = parse(through).ok_or("must be name@host:port of a member")?;
    if config.registry.is_database() {
        return Err("nodes that share a database do not need to join: start this node. If the registry was imported \
            from that database, first set registry.type to \"replicated\" and remove registry.url".to_owned());
    }
    if config.cluster.listen.is_empty() {
        return Err(
            "cluster.listen is empty: set it so that the other nodes can reach this node"
                .to_owned(),
        );
    }
    if !config.cluster.bootstrap.is_empty() {
        let why = "cluster.bootstrap is only for the first nodes of a new cluster: leave it empty to join an existing \
            cluster";
        return Err(why.to_owned());
    }
    let root = &config.node.data_dir;
    let existing = DataDir::look(root).map_err(|error| error.to_string())?;
    // A node that used a database backend keeps its data directory, including its cache, when the registry moves to
    // Raft.
    if existing.is_some() && !DataDir::is_database_at(root) {
        return Err(format!(
            "cannot join: {} is already initialized. If this node has already joined, start it. Otherwise move the \
             directory away, and put back any store directory that is inside it",
            root.display()
        ));
    }
    let now = SystemClock::default().wall();
    let existing = existing.map(|_| DataDir::open(root, now)).transpose();
    let existing = existing.map_err(|error| error.to_string())?;
    let (mut raft_id, mut own_disk) = (new_raft_id(), None);
    if let Some(existing) = &existing {
        raft_id = existing.identity().raft_id;
        let persisted = existing.members::<PersistedMembers>();
        let persisted = persisted.map_err(|error| error.to_string())?;
        let mut members = persisted.into_iter().flat_map(|list| list.members);
        own_disk = members
            .find(|one| one.raft_id == raft_id)
            .and_then(|own| own.disk);
    }
    let own = Member {
        disk: Some(own_disk.unwrap_or_else(new_marker)),
        ..Member::new(raft_id, &config.node.name, config.cluster.advertised())
    };
    let wants = ConnectionPurpose::Join {
        node: own.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        features: FEATURES,
        replaces,
    };
    let reply = request_node(config, name, address, wants).await?;
    let Reply::Joined {
        cluster_id,
        mut members,
    } = reply
    else {
        return Err(UNEXPECTED_REPLY.to_owned());
    };
    members.retain(|member| member.raft_id != own.raft_id && member.name != own.name);
    let founder = InitialIdentity {
        cluster_id: cluster_id.clone(),
        raft_id: own.raft_id,
        is_founding: false,
    };
    members.push(own);
    let mut message = format!(
        "Joined cluster {cluster_id}. Other members: {}. The data directory is {}. Now start the node.\n",
        members.len() - 1,
        std::path::absolute(root)
            .unwrap_or_else(|_| root.clone())
            .display(),
    );
    let persisted = PersistedMembers {
        joins: true,
        members,
    };
    let made = match existing {
        None => DataDir::make_member(root, now, founder, &persisted),
        Some(existing) if existing.identity().cluster_id == cluster_id => {
            existing.leave_database(&persisted)
        }
        Some(_) => {
            return Err(format!(
                "this node was added to the cluster, but the cluster was not imported from the database that {} \
                 belongs to: remove the node from the cluster, or join again with --replace and a new node.data_dir",
                root.display()
            ));
        }
    };
    made.map_err(|error| {
        format!("this node was added to the cluster, but its data directory could not be created: {error}; join again \
            with --replace")
    })?;
    if replaces {
        let question = AdminRequest::SoleData(config.node.name.clone());
        let wants = ConnectionPurpose::Ask {
            question,
            relayed: false,
        };
        match request_node(config, name, address, wants).await {
            Ok(Reply::SoleData(Some(images))) => message.push_str(&format!(
                "Only the replaced node had the data of {images}. That data is lost unless this node has the replaced \
                 node's store directories.\n"
            )),
            Ok(_) => {}
            Err(cause) => message.push_str(&format!(
                "Could not check whether the replaced node had the only copy of any image: {cause}\n"
            )),
        }
    }
    Ok(message)
}
