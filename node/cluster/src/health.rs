//! The health of the cluster as this node sees it: its peers and the margin of the quorum. The metrics, `glimpse
//! status`, `glimpse cluster status` and `glimpse doctor` all show this one report. Building it contacts no other node.

use std::collections::BTreeMap;

use glimpse_base::{Finding, build};
use glimpse_http::faults::FAULT_REMEDY;
use glimpse_registry::Registry;
use serde::{Deserialize, Serialize};

use crate::{Cluster, divergence, founders};

/// The state of the peers and of the quorum.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ClusterHealth {
    /// The other members, by name.
    pub peers: BTreeMap<String, PeerReport>,
    /// `None` with a database backend, and on a node that has not received the log yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum: Option<Quorum>,
}

/// The state of one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerReport {
    /// False if the last probe of the peer failed.
    pub reachable: bool,
    /// Why the last probe failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Why the peer serves no requests, although it is reachable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_serving: Option<String>,
    /// True if `not_serving` lists the peer's faults.
    #[serde(skip)]
    has_left_for_faults: bool,
    /// The number of committed log entries that the peer has not applied, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub behind: Option<u64>,
    /// True if the peer has lacked a committed entry for longer than `cluster.timeout`.
    pub far_behind: bool,
    /// The Glimpse version that the peer runs. Empty if it has never been seen.
    pub version: String,
    /// The registry feature level of that version, or 0 if the peer has never been seen.
    pub feature_level: u32,
}

/// How many voters there are, and how many more may fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    /// The number of voters.
    pub voters: u32,
    /// The number of voters that this node reaches, including itself. A voter does not count if its registry has
    /// stopped, cannot write or is far behind.
    pub reachable: u32,
    /// The number of further voters that may fail. Negative if the reachable voters are no quorum.
    pub margin: i64,
}

/// Counts of the images that are lost or have too few copies, from the latest count by this node's replicator.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyCounts {
    /// Images whose copies are all defective.
    pub lost: i64,
    /// Images with too few healthy copies. A node's copies count until `workers.node_down_timeout` has passed.
    pub short_of_copies: i64,
    /// Images with too few healthy copies on the nodes that are reachable now.
    pub short_of_reachable_copies: i64,
    /// Images that exist only on the disk of one node.
    pub with_one_copy: i64,
    /// Whether the counts are up to date. `None` if the node does not report that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<bool>,
}

impl Quorum {
    fn new(voters: u32, reachable: u32) -> Self {
        Self {
            voters,
            reachable,
            margin: i64::from(reachable) - i64::from(voters / 2 + 1),
        }
    }

    /// Returns the problem if unreachable voters have used up the margin. One or two voters never have a margin, which
    /// is no problem while all are reachable.
    fn problem(self) -> Option<Finding> {
        let voters = self.voters;
        let reachable = self.reachable;
        let (state, remedy) = match self.margin {
            ..0 => (
                "is lost",
                "start the unreachable voters or repair the network; if they are lost for good, see docs/backup.md",
            ),
            0 if reachable < voters => (
                "has no margin, so one more failure stops the cluster",
                "bring the unreachable voters back before you stop another",
            ),
            _ => return None,
        };
        let message = format!("{state}: {reachable} of {voters} voters are reachable");
        Some(Finding::new("the quorum", message, remedy))
    }
}

impl PeerReport {
    fn problem(&self, name: &str) -> Option<Finding> {
        let (description, remedy) = match (&self.error, &self.not_serving, self.behind) {
            (Some(error), _, _) if let Some(remedy) = divergence::remedy_for_refusal(error) => {
                (format!("is unreachable: {error}"), remedy)
            }
            (Some(error), Some(reason), _) => (
                format!("is unreachable: {error}; it last reported that {reason}"),
                "read its log, repair the cause and start it; if it is lost, replace it or remove it (docs/cluster.md)",
            ),
            (Some(error), None, _) => (
                format!("is unreachable: {error}"),
                "start it or repair the network; if it is lost, replace it or remove it (docs/cluster.md)",
            ),
            (None, Some(reason), _) => (
                format!("serves no requests: {reason}"),
                "run `glimpse doctor node` on that node and read its log",
            ),
            (None, None, Some(entries)) if self.far_behind => (
                format!("is far behind: it has not applied {entries} log entries"),
                "wait if it has just started or joined; otherwise check its disk, its network and its log",
            ),
            (None, None, _) => return None,
        };
        Some(Finding::new(format!("node {name}"), description, remedy))
    }
}

impl Cluster {
    /// Reports a quorum without a margin, and the peers that are unreachable, far behind or have a fault.
    pub fn findings(&self, registry: &Registry) -> Vec<Finding> {
        let health = self.health(registry);
        let mut found = Vec::from_iter(health.quorum.and_then(Quorum::problem));
        found.extend(
            health
                .peers
                .iter()
                .filter_map(|(name, peer)| peer.problem(name)),
        );

        for (name, faults) in self.peer_faults() {
            // A peer that its faults have taken out of service has already been reported with them.
            if health
                .peers
                .get(&name)
                .is_some_and(|peer| peer.has_left_for_faults)
            {
                continue;
            }
            for fault in faults {
                let message = format!("has a fault: {}", fault.cause);
                found.push(Finding::new(format!("node {name}"), message, FAULT_REMEDY));
            }
        }
        found
    }

    /// Reports the state of the peers and of the quorum, from the last probes and this node's copy of the registry.
    pub fn health(&self, registry: &Registry) -> ClusterHealth {
        // Unreadable tables make the node not ready, which is reported elsewhere.
        let known = founders::list_nodes_including_unregistered_founders(&self.members, registry)
            .unwrap_or_default();
        let mut peers = BTreeMap::new();
        for node in known
            .live()
            .filter(|node| node.raft_id != self.members.own_id)
        {
            let probe = self.probes.last(node.raft_id);
            let (mut error, not_serving, lag) = probe.map_or((None, None, None), |probe| {
                (probe.error, probe.not_serving, probe.lag)
            });
            // Keep reporting the loss while the node is stopped, or the operator would be told to replace it.
            if self.members.has_diverged(node.raft_id) {
                error = Some(divergence::describe(&node.name));
            }
            let condition = self
                .condition_of(node.raft_id)
                .filter(|condition| condition.has_left);
            let causes = condition.map(|condition| {
                Vec::from_iter(condition.faults.iter().map(|fault| fault.cause.as_str())).join("; ")
            });
            let report = PeerReport {
                reachable: error.is_none(),
                error,
                has_left_for_faults: not_serving.is_none() && causes.is_some(),
                not_serving: not_serving.or(causes),
                behind: lag.map(|lag| lag.entries),
                far_behind: lag.is_some_and(|lag| lag.time > self.config.timeout),
                version: build::split_version_and_commit(&node.version).0,
                feature_level: if node.version.is_empty() {
                    0
                } else {
                    node.features
                },
            };
            peers.insert(node.name.clone(), report);
        }

        let status = registry.status();
        let mut voters = 0;
        let mut reachable = 0;
        for voter in status.members.iter().filter(|member| member.votes) {
            let probe = self.probes.last(voter.raft_id);
            // A replaced node briefly remains a Raft voter after its address is removed. It counts as unreachable.
            let has_address = self.members.get(voter.raft_id).is_some();
            voters += 1;
            let can_vote = if voter.raft_id == self.members.own_id {
                status.stopped.is_none() && !self.condition().is_log_blocked
            } else {
                probe.is_none_or(|probe| {
                    probe.error.is_none()
                        && !probe.is_stopped
                        && probe.lag.is_none_or(|lag| lag.time <= self.config.timeout)
                        && probe
                            .condition
                            .is_none_or(|condition| !condition.is_log_blocked)
                })
            };
            reachable += u32::from(has_address && can_vote);
        }
        let quorum = (status.run > 0 && voters > 0).then(|| Quorum::new(voters, reachable));
        ClusterHealth { peers, quorum }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exhausted_quorum_margin_is_reported() {
        for (voters, reachable, margin, is_problem) in [
            (1, 1, 0, false),
            (2, 2, 0, false),
            (2, 1, -1, true),
            (3, 3, 1, false),
            (3, 2, 0, true),
            (5, 4, 1, false),
            (5, 1, -2, true),
        ] {
            let quorum = Quorum::new(voters, reachable);
            assert_eq!(
                (quorum.margin, quorum.problem().is_some()),
                (margin, is_problem)
            );
        }
    }

    #[test]
    fn unhealthy_reachable_peer_is_reported() {
        let peer = |far_behind| PeerReport {
            reachable: true,
            error: None,
            not_serving: None,
            has_left_for_faults: false,
            behind: Some(7),
            far_behind,
            version: String::new(),
            feature_level: 0,
        };
        assert_eq!(peer(false).problem("a"), None);
        let stopped = PeerReport {
            not_serving: Some("why".to_owned()),
            ..peer(false)
        };
        assert_eq!(
            stopped.problem("a").unwrap().message,
            "serves no requests: why"
        );
        assert!(
            peer(true)
                .problem("a")
                .unwrap()
                .message
                .contains("7 log entries")
        );
    }
}
