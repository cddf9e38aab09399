//! Decides how many peers must have a copy of an upload before it is acknowledged, and which peers to try.

use std::time::Duration;

use glimpse_base::Timestamp;
use glimpse_cluster::Peer;
use glimpse_model::image::Image;
use glimpse_registry::Registry;
use glimpse_replication::planted::is_planted;
use tokio::time::{Instant, sleep};

use super::{
    policy::{CopyPolicy, rule_requirements},
    requirements::{PlacementRequirement, choose_holders},
    roster::Roster,
};
use crate::{pipeline::TransferError, stores::named::NamedStore};

/// How often to check whether the nodes have reported their directories.
const ROSTER_POLL: Duration = Duration::from_millis(50);

/// Smaller uploads end too soon for the load of the peers to matter.
const MIN_BALANCED_BYTES: u64 = 4 << 20;

/// The copies that one upload must write to peers, in addition to this node's own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyPlan {
    /// The number of peers that must have a copy. It is at least 1.
    pub needed: usize,
    /// The peers that may take a copy, best first.
    pub peers: Vec<Peer>,
}

/// Returns the plan for writing `image` to `store`, or `None` if this node's copy is enough. `size` is the size of the
/// data, if known.
///
/// Until two nodes have reported their directories, they might mount the same one. If the plan needs such a node, this
/// waits for up to `cluster.timeout`, because a node reports soon after it starts.
pub async fn plan(
    registry: &Registry,
    policy: &CopyPolicy,
    store: &NamedStore,
    image: &Image,
    size: Option<u64>,
) -> Result<Option<CopyPlan>, TransferError> {
    let Some(clustered) = &store.elsewhere else {
        return Ok(None);
    };
    let me = clustered.node();
    let deadline = Instant::now() + clustered.peer_timeout;
    loop {
        let roster = Roster::read(&registry.read_local(), Some(&me), &[].into())?;
        let mut peers = clustered.cluster.peers(None);
        peers.retain(|peer| roster.member(&peer.name).is_none_or(|one| !one.is_draining));

        let upload = Upload {
            roster: &roster,
            me: &me,
            peers: &peers,
            store: &store.name,
            image,
        };
        let Some(mut plan) = upload.plan_peer_copies(policy, size, registry.clock()) else {
            return Ok(None);
        };
        // The workers keep one copy in a store that any two nodes share, so a peer's copy would not last.
        if roster.is_shared(&store.name) {
            let causes = format!(
                "node {me} has its own directory in a store that other nodes share; see `glimpse doctor copies`"
            );
            let needed = plan.needed + 1;
            return Err(TransferError::TooFewCopies { needed, causes });
        }

        let health = |peer: &Peer| {
            let is_unlikely =
                roster.is_full(&peer.name, &store.name) || !clustered.cluster.is_reachable(peer);
            (is_unlikely, clustered.faults_of(&peer.name).len())
        };
        plan.peers.sort_by_cached_key(health);
        if plan.peers.len() >= plan.needed {
            let mut equals = upload.interchangeable_peers(policy, &plan, size);
            let best = equals.first().map(health);
            equals.retain(|peer| Some(health(peer)) == best);
            if equals.len() > 1
                && let Some(chosen) = clustered.cluster.choose_copy_target(&equals).await
            {
                plan.peers.sort_by_key(|peer| peer.raft_id != chosen);
            }
            return Ok(Some(plan));
        }

        let mut nodes = peers.iter().map(|peer| &peer.name).chain([&me]);
        let causes = match nodes.find(|node| !roster.has_reported(node, &store.name)) {
            Some(_) if Instant::now() < deadline => {
                sleep(ROSTER_POLL).await;
                continue;
            }
            Some(node) => format!("node {node} has not reported its directory of the store"),
            None => format!("only {} may hold one", plan.peers.len() + 1),
        };
        let needed = plan.needed + 1;
        return Err(TransferError::TooFewCopies { needed, causes });
    }
}

/// One upload and the cluster around it.
struct Upload<'a> {
    roster: &'a Roster,
    me: &'a str,
    /// The other members that are not draining. Unlike the roster, it includes founding nodes that have never started.
    peers: &'a [Peer],
    store: &'a str,
    image: &'a Image,
}

impl Upload<'_> {
    /// Returns the plan's first peer and those that may take its place if they are less busy.
    fn interchangeable_peers(
        &self,
        policy: &CopyPolicy,
        plan: &CopyPlan,
        size: Option<u64>,
    ) -> Vec<Peer> {
        // Under a placement rule, the replicator would move the copy to the first peer anyway.
        if plan.needed > 1
            || size.is_some_and(|size| size < MIN_BALANCED_BYTES)
            || policy.rules.iter().any(|rule| rule.store == self.store)
        {
            return Vec::new();
        }

        let zone = |node: &str| {
            self.roster
                .member(node)
                .map_or("", |member| member.zone.as_str())
        };
        let adds_zone = |peer: &Peer| zone(self.me).is_empty() || zone(&peer.name) != zone(self.me);
        let needs_zone = plan.peers.first().is_some_and(adds_zone);
        let mut peers = plan.peers.clone();
        peers.retain(|peer| !needs_zone || adds_zone(peer));
        peers
    }

    fn plan_peer_copies(
        &self,
        policy: &CopyPolicy,
        size: Option<u64>,
        now: Timestamp,
    ) -> Option<CopyPlan> {
        let writes_to_share = self.roster.is_shared(self.store)
            && !self.roster.has_own_directory(self.me, self.store);
        if self.roster.members.is_empty()
            || writes_to_share
            || is_planted("an upload is acknowledged after one copy")
        {
            return None;
        }
        // If the size is unknown, plan for the size that needs the most copies.
        let limits = policy.rules.iter().map(|rule| rule.min_size);
        let sizes = size.map_or_else(|| limits.chain([0, u64::MAX]).collect(), |size| vec![size]);
        let plans = sizes.into_iter().map(|size| {
            let mut image = self.image.clone();
            image.size = Some(size);
            let default = policy.default_requirement(self.peers.len() + 1);
            let wants = match policy.rules_by_store(&image, now).get(self.store) {
                Some(rules) => rule_requirements(rules, default),
                None => Vec::from_iter(default),
            };
            self.choose_peers_for_requirements(policy, &wants)
        });
        let plan = plans.max_by_key(|plan| plan.needed)?;
        (plan.needed > 0).then_some(plan)
    }

    fn choose_peers_for_requirements(
        &self,
        policy: &CopyPolicy,
        wants: &[PlacementRequirement],
    ) -> CopyPlan {
        let all = self.peers.iter().map(|peer| peer.name.as_str());
        let all = Vec::from_iter(all.chain([self.me]));
        let needed = policy.copies_before_acknowledgement(wants, &all);

        let mut ranked = self.roster.candidates(self.image.id, self.store);
        ranked.retain(|node| *node != self.me && wants.iter().any(|want| want.admits(node)));
        if !self.roster.has_reported(self.me, self.store) {
            ranked.clear();
        }
        // This node holds a copy in any case, so rank the peers by what they add to that copy.
        ranked.insert(0, self.me);
        self.roster.spread_over_zones(&mut ranked);
        let holders = choose_holders(wants, &ranked).holders;
        ranked.sort_by_key(|node| !holders.contains(node));
        let peer = |node: &&str| self.peers.iter().find(|peer| peer.name == *node).cloned();
        CopyPlan {
            needed: needed.saturating_sub(1),
            peers: ranked.iter().filter_map(peer).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use glimpse_base::ImageId;
    use glimpse_config::Placement;

    use super::*;
    use crate::{copies::roster::roster, testing::Fixture};

    /// Describes the plan of node `a` for an image that prefers the nodes in alphabetical order.
    async fn describe_plan(roster: &Roster, policy: &CopyPolicy, size: Option<u64>) -> String {
        let fixture = Fixture::open();
        let id = fixture.image().await;
        let mut image = Image::clone(&fixture.services.registry.image_local(id).unwrap().unwrap());
        let four = crate::copies::roster::roster("a", "a b c d");
        let mut ids = (0_u128..).map(|number| ImageId(number.to_be_bytes()));
        let is_alphabetical = |id: &ImageId| four.candidates(*id, "local") == ["a", "b", "c", "d"];
        image.id = ids.find(is_alphabetical).unwrap();
        let others = roster.members.iter().skip(1).filter(|one| !one.is_draining);
        let peers = Vec::from_iter(others.map(|one| Peer {
            raft_id: one.raft_id,
            name: one.name.clone(),
        }));
        let upload = Upload {
            roster,
            me: "a",
            peers: &peers,
            store: "local",
            image: &image,
        };
        let plan = upload.plan_peer_copies(policy, size, image.created_at);
        plan.map_or_else(String::new, |plan| {
            let names = String::from_iter(plan.peers.iter().map(|peer| peer.name.as_str()));
            format!("{} of [{names}]", plan.needed)
        })
    }

    #[tokio::test]
    async fn copy_plan_follows_cluster_settings() {
        for (nodes, copies, min_copies, expected) in [
            ("a b c", 0, 0, "1 of [bc]"),
            ("a", 0, 0, ""),
            ("a b<", 0, 0, ""),
            ("a= b= c", 0, 0, ""),
            ("a b= c=", 1, 0, ""),
            ("a b! c", 0, 0, "1 of [c]"),
            ("a! b c", 0, 0, "1 of []"),
            ("a1 b1 c2 d2", 0, 0, "1 of [cbd]"),
            ("a b c", 1, 0, ""),
            ("a b c", 0, 1, ""),
            ("a b c", 3, 0, "1 of [bc]"),
            ("a b c", 3, 3, "2 of [bc]"),
            ("a b c", 0, 3, "2 of [bc]"),
            ("a", 2, 0, ""),
            ("a", 0, 2, "1 of []"),
        ] {
            let policy = CopyPolicy {
                rules: Vec::new(),
                copies,
                min_copies,
            };
            let plan = describe_plan(&roster("a", nodes), &policy, None).await;
            assert_eq!(plan, expected, "{nodes}, {copies}, {min_copies}");
        }
    }

    #[tokio::test]
    async fn placement_rules_override_default_copies() {
        let rule = |nodes: &str, max_size| Placement {
            store: "local".to_owned(),
            copies: 1,
            nodes: nodes.chars().map(String::from).collect(),
            max_size,
            ..Placement::default()
        };
        let without_copies = |nodes: &str| Placement {
            copies: 0,
            ..rule(nodes, 0)
        };
        for (rules, size, expected) in [
            (vec![without_copies("")], None, "1 of [bcd]"),
            (vec![without_copies("ac")], None, "1 of [c]"),
            (vec![without_copies("a")], None, ""),
            (vec![rule("", 0)], None, ""),
            (vec![rule("ab", 0), rule("cd", 0)], None, "1 of [cbd]"),
            (vec![rule("a", 0), rule("d", 0)], None, "1 of [d]"),
            (vec![rule("", 10)], Some(10), ""),
            (vec![rule("", 10)], Some(11), "1 of [bcd]"),
            (vec![rule("", 10)], None, "1 of [bcd]"),
        ] {
            let policy = CopyPolicy {
                rules,
                ..CopyPolicy::default()
            };
            let plan = describe_plan(&roster("a", "a b c d"), &policy, size).await;
            assert_eq!(plan, expected, "{:?}, {size:?}", policy.rules);
        }
    }
}
