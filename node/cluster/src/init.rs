//! Creates the CA of a cluster, and the tokens with which other nodes join it. Both need only the data directory, so
//! they work whether or not the node is running.

use anyhow::{Context as _, Result, bail};
use glimpse_base::data_dir::{self, DataDir};
use glimpse_config::Config;
use rustls::pki_types::{ServerName, UnixTime};

use crate::{credentials::ClusterCa, members::PersistedMembers, token::JoinToken};

/// New join tokens.
pub struct JoinTokens {
    /// The tokens, each of which admits one node.
    pub tokens: Vec<String>,
    /// The expiry of the tokens, in seconds since the Unix epoch.
    pub expires: u64,
}

/// Checks that the configuration allows a cluster that issues its own certificates.
pub(crate) fn check_cluster_ca_config(config: &Config) -> Result<()> {
    let cluster = &config.cluster;
    let problem = if cluster.listen.is_empty() {
        "cluster.listen is empty: set it so that the other nodes can reach this node"
    } else if !cluster.tls.is_empty() {
        "cluster.tls is set, so this node uses your own certificates and no tokens: remove the setting, or join nodes \
         with `glimpse cluster join NAME@HOST:PORT`"
    } else if !cluster.bootstrap.is_empty() {
        "cluster.bootstrap is set: leave it empty in a cluster whose nodes join with tokens"
    } else if config.registry.is_database() {
        "nodes that share a database do not join with tokens: set cluster.listen and start them"
    } else if ServerName::try_from(config.node.name.as_str()).is_err() {
        "node.name must be a valid host name, because the cluster certificate is issued for it"
    } else {
        return Ok(());
    };
    bail!(problem)
}

/// Creates the cluster's CA in the data directory of a new or a single node. With `replaces`, the node may already have
/// a CA or other members.
pub fn create_ca(config: &Config, replaces: bool) -> Result<(), String> {
    write_new_ca(config, replaces).map_err(|error| error.to_string())
}

fn write_new_ca(config: &Config, replaces: bool) -> Result<()> {
    check_cluster_ca_config(config)?;
    let root = &config.node.data_dir;
    DataDir::inspect(root)?;
    if !replaces {
        if ClusterCa::read(root)?.is_some() {
            bail!("this node already has a cluster CA: run `glimpse cluster token` to add nodes");
        }
        let known = data_dir::read_members::<PersistedMembers>(root)?;
        if known.is_some_and(|known| known.members.len() > 1) {
            bail!(
                "this node already belongs to a cluster, whose other nodes would reject a new CA: see \
                \"Replace the CA\" in docs/cluster.md"
            );
        }
    }
    ClusterCa::generate()?.save(root)
}

/// Creates `count` tokens for joining through this node.
pub fn create_tokens(config: &Config, count: usize) -> Result<JoinTokens, String> {
    issue_join_tokens(config, count).map_err(|error| error.to_string())
}

fn issue_join_tokens(config: &Config, count: usize) -> Result<JoinTokens> {
    check_cluster_ca_config(config)?;
    let root = &config.node.data_dir;
    let ca = ClusterCa::read(root)?;
    let ca = ca.with_context(|| {
        format!(
            "{} has no cluster CA: run this command on a member, or begin a cluster with `glimpse cluster init`",
            root.display()
        )
    })?;
    let authority = ca.parse_authority(root)?;
    let member = format!("{}@{}", config.node.name, config.cluster.advertised());
    let lifetime = config.cluster.token_lifetime.as_secs();
    let expires = UnixTime::now().as_secs().saturating_add(lifetime);
    let tokens = (0..count).map(|_| JoinToken::new(&authority, member.clone(), expires).encode());
    Ok(JoinTokens {
        tokens: tokens.collect(),
        expires,
    })
}
