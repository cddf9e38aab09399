//! Refuses peers that are older than version 0.2.0, or below the cluster's feature level.
//!
//! A handshake up to version 0.2.0 does not name the sender's version, and 0.1.1 has the same feature level. For such a
//! peer, the version in its registry record decides.

use anyhow::{Result, ensure};
use glimpse_registry::cluster::{Cluster as Known, MIN_FEATURES};

use crate::wire::Greeting;

/// Fails if a node with this version and feature level is older than 0.2.0. An unknown version is empty.
pub(crate) fn require_supported_version(version: &str, features: u32) -> Result<()> {
    ensure!(
        features >= MIN_FEATURES && !version.starts_with("0.1."),
        "the node runs a version before 0.2.0: upgrade every node to 0.2.0 first, or stop all nodes and upgrade them \
         together; if it runs 0.2.0 already, upgrade it to this node's version"
    );
    Ok(())
}

/// Fails if the sender of `greeting` is too old for the cluster `known`.
pub(crate) fn require_supported_peer(greeting: &Greeting, known: &Known) -> Result<()> {
    let record = |raft_id: u64| known.nodes.iter().find(|node| node.raft_id == raft_id);
    let version = match (&greeting.version, record(greeting.from.raft_id)) {
        (Some(version), _) => version.as_str(),
        // A new node that has not reached its own record in the log may not have seen the peer's upgrade either.
        (None, Some(peer)) if record(greeting.to).is_some() => peer.version.as_str(),
        (None, _) => "",
    };
    require_supported_version(version, greeting.features)?;
    ensure!(
        greeting.features >= known.features,
        "the node's version is too old: it supports registry features up to {}, but the cluster needs {}; upgrade it",
        greeting.features,
        known.features
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use glimpse_registry::{cluster::Node, testing::cluster_node};
    use serde_json::json;

    use super::*;

    /// Returns the handshake of node 2 to node 1, in the form of the versions up to 0.2.0.
    fn greeting(features: u32) -> Greeting {
        let from = json!({"raft_id": 2, "name": "two", "address": "a:1", "disk": "d"});
        let sent =
            json!({"cluster_id": "c", "from": from, "to": 1, "applied": 0, "features": features});
        serde_json::from_value(sent).unwrap()
    }

    fn cluster_with_peer(version: &str) -> Known {
        let peer = Node {
            version: version.to_owned(),
            ..cluster_node(2)
        };
        Known {
            nodes: vec![cluster_node(1), peer],
            ..Known::default()
        }
    }

    #[test]
    fn peer_before_0_2_0_is_refused() {
        for (version, features) in [("0.1.2+ea5db749", 8), ("0.1.1", 8), ("", 5)] {
            let refused = require_supported_peer(&greeting(features), &cluster_with_peer(version));
            let message = refused.unwrap_err().to_string();
            assert!(message.contains("upgrade every node to 0.2.0 first"));
        }
        require_supported_peer(&greeting(8), &cluster_with_peer("0.2.0+c7a68fe4")).unwrap();
    }

    #[test]
    fn outdated_record_does_not_refuse_an_upgraded_peer() {
        let mut known = cluster_with_peer("0.1.0");
        let upgraded = Greeting {
            version: Some("0.3.0".to_owned()),
            ..greeting(8)
        };
        require_supported_peer(&upgraded, &known).unwrap();

        // This node is new, and has only begun to apply the log.
        known.nodes.remove(0);
        require_supported_peer(&greeting(8), &known).unwrap();
    }

    #[test]
    fn peer_below_the_feature_level_of_the_cluster_is_refused() {
        let mut known = cluster_with_peer("0.2.0");
        known.features = 9;
        let refused = require_supported_peer(&greeting(8), &known).unwrap_err();
        assert!(refused.to_string().contains("the cluster needs 9"));
    }
}
