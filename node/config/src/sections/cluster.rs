//! `[cluster]`: communication between nodes.

use std::{path::PathBuf, time::Duration};

use glimpse_base::values;

glimpse_base::section! {
    /// The `[cluster]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct ClusterConfig {
        /// IP address and port for traffic between nodes. If empty, no node can join. Nodes on one database need
        /// no certificates for it.
        pub listen: String => common;
        /// The "host:port" at which other nodes reach this one. Empty means `listen`. If that is a wildcard, a node
        /// on a database takes the IP address of `api.listen`.
        pub advertise: String => common;
        /// All initial members, as "name@host:port", for the first start only. All need the same list and release, and
        /// return 503 until a quorum runs. If empty, others use `glimpse cluster join`.
        pub bootstrap: Vec<String>;
        /// Nodes that keep each image of a per-node file store, unless a placement rule sets `copies`. 0 means 2.
        /// Keep equal on all nodes. See docs/reference/copies.md.
        pub copies: usize = 0 => common;
        /// Durable copies required to acknowledge an upload (503). 0 means 2, or 1 with a single copy or node.
        pub min_copies: usize = 0;
        /// Maximum messages queued per peer. Others are dropped and resent.
        pub queue: usize = 4096 => min(1);
        /// Maximum size of one message.
        pub max_message: usize = 64 << 20, with "values::size" => min_size(16 << 20);
        /// Bytes per second for sending a registry snapshot to a lagging node.
        pub snapshot_rate: u64 = 200 << 20, with "values::size" => min_size(1 << 20);
        /// Maximum concurrent requests per peer and kind: missing data, forwarded client requests, registry snapshots,
        /// and reads for the whole cluster.
        pub requests: usize = 32 => min(1);
        /// Time for a peer to connect, handshake or accept data before it counts as down.
        pub timeout: Duration = Duration::from_secs(5), with "values::duration";
        /// Lifetime of the node's self-issued certificate after `glimpse cluster init`. It is renewed halfway.
        pub certificate_lifetime: Duration = Duration::from_secs(90 * 24 * 3600), with "values::duration"
            => require(is_valid_lifetime, "must be from 2s to 3650d");
        /// Lifetime of join tokens made on this node.
        pub token_lifetime: Duration = Duration::from_secs(3600), with "values::duration"
            => require(is_valid_lifetime, "must be from 2s to 3650d");
        /// Your own certificates for mutual TLS, instead of the cluster's own CA. Set all keys or none. `cert` needs
        /// `node.name` as a DNS name, and `ca` must sign nothing else. Changed files apply to new connections. See
        /// docs/cluster.md.
        pub tls: ClusterTls => table;
    }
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

glimpse_base::section! {
    /// The `[cluster.tls]` or `[edge.site.tls]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct ClusterTls {
        /// Certificate chain (PEM file).
        pub cert: PathBuf;
        /// Private key (PEM file).
        pub key: PathBuf;
        /// CA of the peers (PEM file).
        pub ca: PathBuf;
    }
}

/// Parses `name@host:port` into the name and the address.
pub fn parse(entry: &str) -> Option<(&str, &str)> {
    let (name, address) = entry.split_once('@')?;
    let (host, port) = address.rsplit_once(':')?;
    let is_complete = !name.is_empty() && !host.is_empty();
    (is_complete && port.parse::<u16>().is_ok_and(|port| port != 0)).then_some((name, address))
}

/// Returns true if a certificate or a token can have this lifetime. Their expiry is in whole seconds, and a certificate
/// is renewed after half of its lifetime.
pub(super) fn is_valid_lifetime(lifetime: &Duration) -> bool {
    (Duration::from_secs(2)..=Duration::from_hours(3650 * 24)).contains(lifetime)
}
