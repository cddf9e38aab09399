//! Validates `[cluster]`: the listener, the certificates and the bootstrap members.

use std::{collections::HashSet, net::SocketAddr};

use crate::{Config, Problems, peer_tls, sections::cluster::parse as member};

impl Config {
    pub(super) fn check_cluster(&self, found: &mut Problems) {
        let cluster = &self.cluster;
        let tls = &cluster.tls;
        if !tls.is_empty() {
            for (key, path) in [("cert", &tls.cert), ("key", &tls.key), ("ca", &tls.ca)] {
                if path.as_os_str().is_empty() {
                    let key = format!("cluster.tls.{key}");
                    return found.add(key, "cert, key and ca go together");
                }
            }
            found.require_ok("cluster.tls", peer_tls::check(tls));
            if rustls::pki_types::ServerName::try_from(self.node.name.as_str()).is_err() {
                let message = "must be as a host's name: certificates are for it";
                found.add("node.name", message);
            }
        }
        if cluster.listen.is_empty() {
            return;
        }
        let plain = tls.is_empty();
        let problem = |address: &str| address_problem(address, plain);
        match cluster.listen.parse::<SocketAddr>() {
            Ok(listen) if listen.port() != 0 => {
                if listen.ip().is_unspecified() && cluster.advertise.is_empty() {
                    let message =
                        "must say where the others reach this node: cluster.listen does not";
                    found.add("cluster.advertise", message);
                } else if plain && !listen.ip().is_loopback() {
                    found.add("cluster.listen", NEEDS_TLS);
                }
            }
            _ => found.add(
                "cluster.listen",
                "must be an IP address and a port, such as \"10.0.0.1:9393\"",
            ),
        }
        if !cluster.advertise.is_empty()
            && let Some(message) = problem(&cluster.advertise)
        {
            found.add("cluster.advertise", message);
        }
        let mut names = HashSet::new();
        for entry in &cluster.bootstrap {
            let problem = match member(entry) {
                None => "is no \"name@host:port\"",
                Some((name, _)) if !names.insert(name) => "names a node twice",
                Some((name, address))
                    if name == self.node.name && address != cluster.advertised() =>
                {
                    "gives this node another address than cluster.advertise or cluster.listen"
                }
                Some((_, address)) => match problem(address) {
                    Some(problem) => problem,
                    None => continue,
                },
            };
            let message = format!("{entry:?} {problem}");
            found.add("cluster.bootstrap", message);
        }
        let own = self.node.name.as_str();
        if !names.is_empty() && !names.contains(own) {
            let message = format!("does not name this node, {own:?}");
            found.add("cluster.bootstrap", message);
        }
    }
}

const NEEDS_TLS: &str =
    "is not of this machine's loopback: between machines nodes need certificates (cluster.tls)";

/// Returns the problem, if any, with a node's address. `plain` means that the cluster has no TLS, so only loopback
/// addresses are allowed.
fn address_problem(address: &str, plain: bool) -> Option<&'static str> {
    if member(&format!("node@{address}")).is_none() {
        return Some("must be host:port");
    }
    match address.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => Some("is no address to reach a node at"),
        Ok(address) if address.ip().is_loopback() || !plain => None,
        Err(_) if !plain => None,
        Ok(_) | Err(_) => Some(NEEDS_TLS),
    }
}
