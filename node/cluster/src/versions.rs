//! Refuses peers that are older than version 0.3.0, or below the cluster's feature level.
//!
//! The releases since 0.1.1 have the same feature level, so the version decides. A handshake before 0.3.0 names none.

use anyhow::{Result, ensure};
use glimpse_registry::cluster::{Cluster as Known, MIN_FEATURES};

use crate::wire::Greeting;

/// Fails if a node with this version and feature level is older than 0.3.0. An unknown version is empty.
pub(crate) fn require_supported_version(version: &str, features: u32) -> Result<()> {
    let is_old = version.is_empty() || version.starts_with("0.1.") || version.starts_with("0.2.");
    ensure!(
        features >= MIN_FEATURES && !is_old,
        "the node runs a version before 0.3.0: upgrade every node to 0.3.0 first, or stop all nodes and upgrade them \
         together"
    );
    Ok(())
}

/// Fails if the sender of `greeting` is too old for the cluster `known`.
pub(crate) fn require_supported_peer(greeting: &Greeting, known: &Known) -> Result<()> {
    require_supported_version(&greeting.version, greeting.features)?;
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
    use serde_json::json;

    use super::*;

    const REMEDY: &str = "upgrade every node to 0.3.0 first";

    /// Returns the handshake of node 2 to node 1.
    fn greeting(version: Option<&str>) -> Greeting {
        let from = json!({"raft_id": 2, "name": "two", "address": "a:1", "disk": "d"});
        let mut sent =
            json!({"cluster_id": "c", "from": from, "to": 1, "applied": 0, "features": 8});
        if let Some(version) = version {
            sent["version"] = version.into();
        }
        serde_json::from_value(sent).unwrap()
    }

    #[test]
    fn peer_before_0_3_0_is_refused() {
        let known = Known::default();
        let refused = require_supported_peer(&greeting(None), &known).unwrap_err();
        assert!(refused.to_string().contains(REMEDY));
        require_supported_peer(&greeting(Some("0.3.0")), &known).unwrap();
    }

    #[test]
    fn node_before_0_3_0_cannot_join() {
        for version in ["0.1.1", "0.1.2+ea5db749", "0.2.0+c7a68fe4"] {
            let refused = require_supported_version(version, 8).unwrap_err();
            assert!(refused.to_string().contains(REMEDY), "{version}");
        }
        for version in ["0.3.0+3c8431c5", "0.10.0", "0.20.0", "1.0.0"] {
            require_supported_version(version, 8).unwrap();
        }
    }

    #[test]
    fn peer_below_the_feature_level_of_the_cluster_is_refused() {
        let known = Known {
            features: 9,
            ..Known::default()
        };
        let refused = require_supported_peer(&greeting(Some("0.3.0")), &known).unwrap_err();
        assert!(refused.to_string().contains("the cluster needs 9"));
    }
}
