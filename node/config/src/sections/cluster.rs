//! `[cluster]`: communication between nodes.

use std::{path::PathBuf, time::Duration};

use glimpse_host::values;
use serde::{Deserialize, Serialize};

/// The `[cluster]` section of the configuration: how this node joins and reaches the other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterConfig {
    /// The address of the cluster listener. Empty means that the node runs alone.
    pub listen: String,
    /// The `host:port` at which peers reach this node. Empty means `listen`.
    pub advertise: String,
    /// The initial members of a new cluster, as `name@address`. Used only at the first start.
    pub bootstrap: Vec<String>,
    /// The number of nodes that keep each image of a file store whose directory is per node, unless a placement rule
    /// for that store selects the image. 0 means 2, or 1 in a cluster that was upgraded from a version without this
    /// key.
    pub copies: usize,
    /// The number of copies that must be durable before an image becomes active. 0 means 2, or fewer if fewer copies
    /// are required or the cluster has only one node.
    pub min_copies: usize,
    /// Maximum number of messages queued for one peer.
    pub queue: usize,
    /// Maximum size of a message, in bytes.
    #[serde(with = "values::size")]
    pub max_message: usize,
    /// Rate limit for sending a registry snapshot, in bytes per second.
    #[serde(with = "values::size")]
    pub snapshot_rate: u64,
    /// Maximum number of concurrent requests to one peer. Each of these kinds has its own limit: reads of data that
    /// this node lacks, forwarded client requests, registry snapshots, and reads that one node does for the whole
    /// cluster.
    pub requests: usize,
    /// Timeout for a peer to connect, complete the handshake or accept sent data.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
    /// The lifetime of the certificate that this node issues to itself from the cluster's CA.
    #[serde(with = "values::duration")]
    pub certificate_lifetime: Duration,
    /// The lifetime of the join tokens that are made on this node.
    #[serde(with = "values::duration")]
    pub token_lifetime: Duration,
    /// The operator's own certificates for mutual TLS between the nodes.
    pub tls: ClusterTls,
}

impl ClusterConfig {
    /// Returns the address at which peers reach this node.
    pub fn advertised(&self) -> &str {
        match self.advertise.as_str() {
            "" => &self.listen,
            advertise => advertise,
        }
    }
}

impl ClusterTls {
    /// Returns true if none of the files is configured.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            listen: String::new(),
            advertise: String::new(),
            bootstrap: Vec::new(),
            copies: 0,
            min_copies: 0,
            queue: 4096,
            max_message: 64 << 20,
            snapshot_rate: 200 << 20,
            requests: 32,
            timeout: Duration::from_secs(5),
            certificate_lifetime: Duration::from_secs(90 * 24 * 3600),
            token_lifetime: Duration::from_secs(3600),
            tls: ClusterTls::default(),
        }
    }
}

/// `[cluster] tls`: the files for mutual TLS between peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterTls {
    /// PEM file of the certificate chain.
    pub cert: PathBuf,
    /// PEM file of the private key.
    pub key: PathBuf,
    /// PEM file of the CA that signs the peers' certificates.
    pub ca: PathBuf,
}

/// Parses `name@host:port` into the name and the address.
pub fn parse(entry: &str) -> Option<(&str, &str)> {
    let (name, address) = entry.split_once('@')?;
    let (host, port) = address.rsplit_once(':')?;
    let whole = !name.is_empty() && !host.is_empty();
    (whole && port.parse::<u16>().is_ok_and(|port| port != 0)).then_some((name, address))
}
