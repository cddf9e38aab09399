//! Adds a node to an existing cluster. The new node contacts any member, which records it in the registry, and the
//! leader's membership controller then adds it to the Raft group. The new node creates its data directory, which
//! records the cluster it belongs to, only after it has been accepted. A node that joins with a token also receives the
//! cluster's CA.

use std::io;

use anyhow::{Context as _, Result, anyhow, bail};
use glimpse_base::{
    build,
    clock::{Clock as _, SystemClock},
    data_dir::{DataDir, InitialIdentity, new_raft_id},
    formats::FEATURES,
};
use glimpse_config::{Config, sections::cluster::parse};
use glimpse_registry::{Registry, cluster::Node, outcome::Rejection};
use glimpse_replication::Peer;
use rustls::CertificateError;
use tokio::time::timeout;

use crate::{
    Cluster,
    admin::{self, AdminRequest, send_request_to_node},
    connection::{self, PeerIdentity},
    credentials::{ClusterCa, Credentials},
    founders, init,
    members::{Member, PersistedMembers, generate_disk_id},
    removal,
    token::JoinToken,
    versions,
    wire::{ConnectionPurpose, Reply, UNEXPECTED_REPLY},
};

const TOKEN_USED: &str = "the token has already been used: run `glimpse cluster token` on a member to get a new one. \
    If an earlier attempt of this node used it, also pass --replace";

/// Verifies the join token of a new connection, and rejects a TLS connection that has neither a token nor a
/// certificate. Returns the CA that the token's holder receives once it has joined.
pub(crate) fn require_certificate_or_join_token(
    cluster: &Cluster,
    identity: &PeerIdentity,
    wants: &ConnectionPurpose,
) -> Result<Option<ClusterCa>, &'static str> {
    if let ConnectionPurpose::Join {
        node,
        token: Some(secret),
        ..
    } = wants
    {
        let issuer = cluster
            .tls
            .as_ref()
            .and_then(Credentials::certificate_authority);
        let (ca, authority) = issuer.ok_or("this cluster does not use join tokens")?;
        secret.verify(authority, node.raft_id)?;
        return Ok(Some(ca.clone()));
    }
    if matches!(identity, PeerIdentity::Anonymous) {
        Err("a connection without a certificate can only join with a token")
    } else {
        Ok(None)
    }
}

/// Handles a join request: validates the new node and records it in the registry. `ca` is from [`require_certificate_or_join_token`].
pub(crate) async fn handle_join(
    cluster: &Cluster,
    registry: &Registry,
    identity: &PeerIdentity,
    ca: Option<ClusterCa>,
    mut node: Member,
    (version, features): (String, u32),
    replaces: bool,
) -> Result<Reply> {
    versions::require_supported_version(&version, features)?;
    let has_token = ca.is_some();
    if has_token {
        // The token may have been used through another member a moment ago.
        registry.confirm().await?;
    } else if !identity.may_act_as(&node.name) {
        bail!("the node's certificate does not match its node.name");
    }

    let known = founders::list_nodes_including_unregistered_founders(&cluster.members, registry)?;
    let is_taken = |one: &Node| one.raft_id == node.raft_id;
    if has_token && known.nodes.iter().any(is_taken) {
        bail!(TOKEN_USED);
    }

    let mut members = cluster.members.all();
    if has_token {
        // The registry accepts an id with one disk marker only. Each request gets a marker of its own here, so only one
        // of several concurrent requests with the same token succeeds, whatever they contain.
        node.disk = Some(generate_disk_id());
        members.push(node.clone());
    }
    let joined = Reply::Joined {
        cluster_id: cluster.members.cluster_id().to_owned(),
        members,
        ca,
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

    if node.raft_id == 0 || known.nodes.iter().any(is_taken) {
        bail!("the node's ID is already used by another node");
    }
    if replaces && known.live().all(|other| other.name != node.name) {
        bail!("there is no node {:?} to replace", node.name);
    }

    let mut replaced = None;
    for other in known.live() {
        let name = &other.name;
        if *name != node.name {
            if other.address == node.address {
                bail!("{} is the address of node {name:?}", node.address);
            }
            continue;
        }
        if !replaces {
            bail!("{}", Rejection::NodeNameTaken);
        }
        // A node that has restarted with an empty disk refuses the request, and so can be replaced.
        let asked = admin::peer_knows_member(cluster, other, other.raft_id, cluster.config.timeout);
        if asked.await.is_some() {
            bail!("node {name:?} is still running: stop it first, or remove it");
        }
        replaced = Some(other);
    }

    let record = Node {
        raft_id: node.raft_id,
        name: node.name.clone(),
        address: node.address,
        disk: node.disk.unwrap_or_default(),
        version,
        removed: false,
        features,
    };
    let registered = match replaced {
        Some(old) => removal::replace_member(registry, old, record.clone()).await,
        None => registry
            .put_node(record.clone(), false)
            .await
            .map_err(anyhow::Error::from),
    };
    if registered.is_err() && has_token {
        // Another node may have joined with the same token, and so with the same id, since the check above.
        let nodes = registry.read_local().cluster()?.nodes;
        if nodes
            .iter()
            .any(|one| one.raft_id == record.raft_id && one.disk != record.disk)
        {
            bail!(TOKEN_USED);
        }
    }
    registered?;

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
    let joined = join_through_member(config, through, None, replaces).await;
    joined.map_err(|error| error.to_string())
}

/// Joins this node to the cluster that made `token`, and creates its data directory with the cluster's CA. Returns a
/// message for the operator.
pub async fn join_with_token(
    config: &Config,
    token: &str,
    replaces: bool,
) -> Result<String, String> {
    let token = JoinToken::find_in_text(token).ok_or(
        "this is not a complete join token: copy it from the output of `glimpse cluster init` or \
         `glimpse cluster token`",
    )?;
    init::check_cluster_ca_config(config).map_err(|error| error.to_string())?;
    if DataDir::is_database_at(&config.node.data_dir) {
        return Err("a node that has used a database keeps its ID, so it cannot join with a token: copy the file \
            CLUSTER_CA from a member's data directory into its own, and run `glimpse cluster join NAME@HOST:PORT`"
            .to_owned());
    }
    let joined = join_through_member(config, &token.member, Some(&token), replaces).await;
    joined.map_err(|error| error.to_string())
}

/// Sends a join request to the member that `token` names. The request, with the token's secret, is sent only after the
/// member has proved that it belongs to the token's cluster.
async fn redeem_join_token(
    config: &Config,
    token: &JoinToken,
    (name, address): (&str, &str),
    wants: ConnectionPurpose,
) -> Result<Reply> {
    let tls = token.pinned_tls_client_config()?;
    let limit = admin::reply_timeout(config, &wants);
    let request = connection::connect_to_node(name, address, Some(tls), limit, || wants);
    let error = match timeout(limit, request).await {
        Ok(Ok((_, Reply::Refused(cause)))) => bail!(cause),
        Ok(Ok((_, reply))) => return Ok(reply),
        Ok(Err(error)) => error,
        Err(elapsed) => io::Error::from(elapsed),
    };
    let tls_error = error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let advice = match tls_error {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "That node does not belong to the cluster that made the token, so the token was not sent."
        }
        Some(rustls::Error::InvalidCertificate(_)) => "Check the clocks of both machines.",
        _ => {
            "Check that the node is running, and that it was started after `glimpse cluster init`. If \
             `glimpse cluster status` on a member lists this node anyway, the token has been used: get a new one with \
             `glimpse cluster token`, and join with --replace."
        }
    };
    let error = glimpse_base::tls::describe_error(&error);
    bail!("{name} ({address}): {error}. {advice}")
}

async fn join_through_member(
    config: &Config,
    through: &str,
    token: Option<&JoinToken>,
    replaces: bool,
) -> Result<String> {
    let (name, address) = parse(through).context("must be name@host:port of a member")?;
    if config.registry.is_database() {
        bail!(
            "nodes that share a database do not need to join: start this node. If the registry was imported \
            from that database, first set registry.type to \"replicated\" and remove registry.url"
        );
    }
    if config.cluster.listen.is_empty() {
        bail!("cluster.listen is empty: set it so that the other nodes can reach this node");
    }
    if !config.cluster.bootstrap.is_empty() {
        bail!(
            "cluster.bootstrap is only for the first nodes of a new cluster: leave it empty to join an existing \
            cluster"
        );
    }

    let root = &config.node.data_dir;
    let existing = DataDir::inspect(root)?;
    // A node that used a database backend keeps its data directory, including its cache, when the registry moves to
    // Raft.
    if existing.is_some() && !DataDir::is_database_at(root) {
        bail!(
            "cannot join: {} is already initialized. If this node has already joined, start it. Otherwise move the \
             directory away, and put back any store directory that is inside it",
            root.display()
        );
    }

    let now = SystemClock::default().wall();
    let existing = existing.map(|_| DataDir::open(root, now)).transpose()?;
    let mut raft_id = token.map_or_else(new_raft_id, |token| token.raft_id);
    let mut own_disk = None;
    if let Some(existing) = &existing {
        raft_id = existing.identity().raft_id;
        let persisted = existing.members::<PersistedMembers>()?;
        let mut members = persisted.into_iter().flat_map(|list| list.members);
        own_disk = members
            .find(|one| one.raft_id == raft_id)
            .and_then(|own| own.disk);
    }
    let mut own = Member {
        disk: Some(own_disk.unwrap_or_else(generate_disk_id)),
        ..Member::new(raft_id, &config.node.name, config.cluster.advertised())
    };

    let wants = ConnectionPurpose::Join {
        node: own.clone(),
        version: build::join_version_and_commit(build::VERSION, build::commit()),
        features: FEATURES,
        replaces,
        token: token.map(|token| token.secret.clone()),
    };
    let reply = match token {
        Some(token) => redeem_join_token(config, token, (name, address), wants).await?,
        None => send_request_to_node(config, name, address, wants).await?,
    };
    let Reply::Joined {
        cluster_id,
        mut members,
        ca,
    } = reply
    else {
        bail!(UNEXPECTED_REPLY);
    };

    if token.is_some() {
        // The member has chosen this node's disk marker.
        let registered = members.iter().rfind(|member| member.raft_id == raft_id);
        own.disk
            .clone_from(&registered.context(UNEXPECTED_REPLY)?.disk);
    }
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

    let new_token = token.map_or("", |_| " and a new token from `glimpse cluster token`");
    let incomplete = |error: anyhow::Error| {
        anyhow!(
            "this node was added to the cluster, but its data directory could not be created: {error}; join again \
            with --replace{new_token}"
        )
    };
    if let Some(ca) = ca
        && token.is_some()
    {
        ca.save(root).map_err(incomplete)?;
    }
    let made = match existing {
        None => DataDir::make_member(root, now, founder, &persisted),
        Some(existing) if existing.identity().cluster_id == cluster_id => {
            existing.leave_database(&persisted)
        }
        Some(_) => {
            bail!(
                "this node was added to the cluster, but the cluster was not imported from the database that {} \
                 belongs to: remove the node from the cluster, or join again with --replace and a new node.data_dir",
                root.display()
            );
        }
    };
    made.map_err(|error| incomplete(error.into()))?;

    if replaces {
        let wants = ConnectionPurpose::Ask {
            question: AdminRequest::SoleData(config.node.name.clone()),
            relayed: false,
        };
        match send_request_to_node(config, name, address, wants).await {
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
