//! Validates `[cluster]`: the listener, the certificates and the bootstrap members.

use std::{collections::HashSet, net::SocketAddr};

use glimpse_base::data_dir::CLUSTER_CA;

use crate::{Config, Problem, ProblemKind, Problems, peer_tls, sections::cluster::parse as member};

/// Returns true if the problem is only that the node has no cluster CA yet.
pub fn is_missing_cluster_ca(problem: &Problem) -> bool {
    problem.kind == Some(ProblemKind::MissingClusterCa)
}

impl Config {
    /// Returns true unless the data directory is known to lack the CA of a cluster. A directory that this user cannot
    /// read may have one, and the node does not start if it cannot tell.
    pub(crate) fn has_cluster_ca(&self) -> bool {
        std::fs::exists(self.node.data_dir.join(CLUSTER_CA)).unwrap_or(true)
    }

    /// Returns true if the node proves itself to its peers with a key that it publishes in the database. Nodes on
    /// loopback addresses do not, because they connect to each other without TLS.
    pub fn uses_node_keys(&self) -> bool {
        let cluster = &self.cluster;
        self.registry.is_database()
            && !cluster.listen.is_empty()
            && !self.is_cluster_on_loopback()
            && cluster.tls.is_empty()
            && !self.has_cluster_ca()
    }

    /// Returns true if the node listens for its peers on a loopback address and advertises one.
    pub fn is_cluster_on_loopback(&self) -> bool {
        [self.cluster.listen.as_str(), self.cluster.advertised()]
            .iter()
            .all(|address| {
                address
                    .parse::<SocketAddr>()
                    .is_ok_and(|address| address.ip().is_loopback())
            })
    }

    /// Lets nodes on a database share one wildcard `cluster.listen`, if each has its own address in `api.listen`.
    pub(crate) fn fill_advertised_address(&mut self) {
        if self.registry.is_database()
            && self.cluster.advertise.is_empty()
            && let Ok(listen) = self.cluster.listen.parse::<SocketAddr>()
            && let Ok(api) = self.api.listen.parse::<SocketAddr>()
            && listen.ip().is_unspecified()
            && listen.is_ipv4() == api.is_ipv4()
            && !api.ip().is_unspecified()
            && !api.ip().is_loopback()
        {
            self.cluster.advertise = SocketAddr::new(api.ip(), listen.port()).to_string();
        }
    }

    pub(super) fn check_cluster(&self, found: &mut Problems) {
        let cluster = &self.cluster;
        let tls = &cluster.tls;
        if !tls.is_empty() {
            for (key, path) in [("cert", &tls.cert), ("key", &tls.key), ("ca", &tls.ca)] {
                if path.as_os_str().is_empty() {
                    let key = format!("cluster.tls.{key}");
                    return found.add(key, "cert, key and ca must be set together");
                }
            }
            found.add_if_error("cluster.tls", peer_tls::check(tls));
            if rustls::pki_types::ServerName::try_from(self.node.name.as_str()).is_err() {
                let message =
                    "must be a valid host name, because the cluster certificate is issued for it";
                found.add("node.name", message);
            }
        }

        if (1..cluster.min_copies).contains(&cluster.copies) {
            let message = "must not be greater than cluster.copies";
            found.add("cluster.min_copies", message);
        }

        if cluster.listen.is_empty() {
            return;
        }
        let uses_keys = self.uses_node_keys();
        if uses_keys && rustls::pki_types::ServerName::try_from(self.node.name.as_str()).is_err() {
            let message = "must be a valid host name, because other nodes ask for it in TLS";
            found.add("node.name", message);
        }
        let plain = tls.is_empty() && !self.has_cluster_ca() && !uses_keys;
        match cluster.listen.parse::<SocketAddr>() {
            Ok(listen) if listen.port() != 0 => {
                if listen.ip().is_unspecified() && cluster.advertise.is_empty() {
                    let message = "must be set to the address at which other nodes reach this node, because \
                         cluster.listen is a wildcard address";
                    found.add("cluster.advertise", message);
                } else if plain && !listen.ip().is_loopback() {
                    let ca = self.node.data_dir.join(CLUSTER_CA);
                    let message = format!("{NEEDS_TLS} ({} does not exist)", ca.display());
                    let problem = Problem::new("cluster.listen", message);
                    found.0.push(problem.of_kind(ProblemKind::MissingClusterCa));
                }
            }
            _ => found.add(
                "cluster.listen",
                "must be an IP address and a port, such as \"10.0.0.1:9393\"",
            ),
        }
        if !cluster.advertise.is_empty()
            && let Some(message) = cluster_address_problem(&cluster.advertise, plain)
        {
            let is_fine_with_tls = cluster_address_problem(&cluster.advertise, false).is_none();
            found.0.push(Problem {
                kind: is_fine_with_tls.then_some(ProblemKind::MissingClusterCa),
                ..Problem::new("cluster.advertise", message)
            });
        }

        let mut names = HashSet::new();
        for entry in &cluster.bootstrap {
            let problem = match member(entry) {
                None => "is not of the form \"name@host:port\"",
                Some((name, _)) if !names.insert(name) => "repeats a node name",
                Some((name, address))
                    if name == self.node.name && address != cluster.advertised() =>
                {
                    "gives this node an address that differs from cluster.advertise or cluster.listen"
                }
                Some((_, address)) => match cluster_address_problem(address, plain) {
                    Some(problem) => problem,
                    None => continue,
                },
            };
            found.add("cluster.bootstrap", format!("{entry:?} {problem}"));
        }
        let own = self.node.name.as_str();
        if !names.is_empty() && !names.contains(own) {
            let message = format!("must include this node, {own:?}");
            found.add("cluster.bootstrap", message);
        }
    }
}

const NEEDS_TLS: &str = "is not a loopback address, so the nodes need certificates; run `glimpse cluster init` on the \
    first node and `glimpse cluster join --token` on the others, or set cluster.tls; a member that has lost its disk \
    must rejoin with `glimpse cluster join --replace --token`, but if the disk is only not mounted, mount it";

/// Returns the problem, if any, with a node's address. `plain` means that the cluster has no TLS, so only loopback
/// addresses are allowed.
fn cluster_address_problem(address: &str, plain: bool) -> Option<&'static str> {
    if member(&format!("node@{address}")).is_none() {
        return Some("must be host:port");
    }
    match address.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => {
            Some("is a wildcard address, which other nodes cannot connect to")
        }
        Ok(address) if address.ip().is_loopback() || !plain => None,
        Err(_) if !plain => None,
        Ok(_) | Err(_) => Some(NEEDS_TLS),
    }
}
