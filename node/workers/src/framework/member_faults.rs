//! The rule for all work that several members could do: a member leaves it to the others while it has a fault that
//! hinders the work, and a peer does not. A fault that all members share therefore moves nothing.

use std::collections::BTreeMap;

use glimpse_base::ImageId;
use glimpse_data::{copies::roster::Roster, services::Services};
use glimpse_http::faults::{Fault, FaultKind};
use glimpse_registry::Registry;

/// The stores that a piece of work depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Needs<'a> {
    NoStore,
    Store(&'a str),
    AllStores,
}

impl Needs<'_> {
    fn is_hindered_by(self, fault: &Fault) -> bool {
        match self {
            Self::NoStore => is_slowdown(fault),
            Self::Store(name) if is_of_store(fault) => fault.subject == name,
            Self::Store(_) | Self::AllStores => fault.kind.affects_clients(),
        }
    }
}

fn is_of_store(fault: &Fault) -> bool {
    matches!(fault.kind, FaultKind::Store | FaultKind::StoreWrites)
}

fn is_slowdown(fault: &Fault) -> bool {
    matches!(
        fault.kind,
        FaultKind::Registry | FaultKind::Cpu | FaultKind::Network
    )
}

/// Returns true if a member with the faults `own` should leave the work to one with the faults `peer`.
fn is_worse(own: &[Fault], peer: &[Fault], needs: Needs) -> bool {
    let mut hindering = own.iter().filter(|fault| needs.is_hindered_by(fault));
    hindering.any(|fault| {
        if is_slowdown(fault) {
            // A slow member gets the work done, which a peer with any fault may not.
            return !peer.iter().any(|other| needs.is_hindered_by(other));
        }
        !peer.iter().any(|other| {
            other.subject == fault.subject
                && (other.kind == fault.kind || other.kind == FaultKind::Store)
        })
    })
}

/// Returns true if another node has a valid lease. On a database, every running node has the reaper's lease or shows
/// that it waits for it.
pub fn has_other_node_lease(registry: &Registry) -> bool {
    let leases = registry.read_local().cluster().unwrap_or_default().duties;
    let now = registry.shared_clock();
    leases
        .iter()
        .any(|lease| lease.node != registry.node() && lease.lease_until >= now)
}

/// The current faults of this node and its peers.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberFaults {
    pub(crate) own: Vec<Fault>,
    /// The faults of each reachable peer, by name.
    pub(crate) peers: BTreeMap<String, Vec<Fault>>,
    /// Whether other nodes use the same database, and this one cannot ask them for their faults.
    pub(crate) has_unknown_peers: bool,
}

impl MemberFaults {
    pub(crate) fn read(services: &Services) -> Self {
        let mut peers = BTreeMap::new();
        if let Some(cluster) = &services.cluster {
            for peer in cluster.others(None) {
                if !cluster.has_failed_probe(&peer) {
                    peers.insert(peer.name, cluster.faults_of(peer.raft_id));
                }
            }
        }
        Self {
            own: services.faults().list(),
            peers,
            has_unknown_peers: services.cluster.is_none()
                && services.config.registry.is_database()
                && has_other_node_lease(&services.registry),
        }
    }

    /// Returns true if any other node could take over work.
    pub(crate) fn has_peers(&self) -> bool {
        self.has_unknown_peers || !self.peers.is_empty()
    }

    /// Returns true if this node should leave the work to another. Unknown peers are assumed to be healthy.
    pub(crate) fn should_leave(&self, needs: Needs) -> bool {
        let mut peers = self.peers.values();
        peers.any(|peer| is_worse(&self.own, peer, needs))
            || self.has_unknown_peers && is_worse(&self.own, &[], needs)
    }

    /// Returns the names of the members that leave their share of the work in a store to the others.
    pub(crate) fn unfit_members(&self, roster: &Roster, store: &str) -> Vec<String> {
        let mut members = Vec::new();
        for member in roster.members.iter().filter(|member| !member.is_down) {
            if roster.is_me(Some(&member.name)) {
                members.push((&member.name, &self.own));
            } else if let Some(faults) = self.peers.get(&member.name) {
                members.push((&member.name, faults));
            }
        }

        let mut unfit = Vec::new();
        for (name, faults) in &members {
            let mut others = members.iter();
            if others.any(|(_, other)| is_worse(faults, other, Needs::Store(store))) {
                unfit.push(String::clone(name));
            }
        }
        // Members with different faults can each be worse than the other, but one of them must do the work.
        if unfit.len() == members.len() {
            unfit.clear();
        }
        unfit
    }
}

/// Returns true if this node looks after the image in a store that all members use. That falls to the copy's `holder`,
/// or else to the owner of the image's share. The `unfit` members are passed over like those that are down.
pub(crate) fn is_responsible(
    roster: &Roster,
    unfit: &[String],
    image: ImageId,
    holder: Option<&str>,
) -> bool {
    if let Some(holder) = holder
        && roster.is_up(holder)
        && !unfit.iter().any(|name| name == holder)
    {
        return roster.is_me(Some(holder));
    }
    if unfit.is_empty() {
        return roster.owns(image);
    }

    let mut fit = roster.clone();
    fit.members.retain(|member| !unfit.contains(&member.name));
    fit.owns(image)
}

#[cfg(test)]
mod tests {
    use glimpse_data::copies::roster::roster;
    use glimpse_http::faults::{
        FaultKind::{Clock, Cpu, Store, StoreWrites},
        Faults,
    };

    use super::*;

    fn fault(kind: FaultKind, subject: &str) -> Vec<Fault> {
        let faults = Faults::default();
        faults.set(kind, subject, Some(String::new()));
        faults.list()
    }

    #[test]
    fn work_is_left_only_to_better_peer() {
        for (own, peer, needs, expected) in [
            (fault(Store, "a"), Vec::new(), Needs::AllStores, true),
            (fault(Store, "a"), Vec::new(), Needs::Store("b"), false),
            (fault(Store, "a"), Vec::new(), Needs::NoStore, false),
            (
                fault(Store, "a"),
                fault(Store, "a"),
                Needs::AllStores,
                false,
            ),
            (fault(Store, "a"), fault(Store, "b"), Needs::AllStores, true),
            (fault(Store, "a"), fault(Cpu, ""), Needs::AllStores, true),
            (fault(Cpu, ""), fault(Store, "a"), Needs::AllStores, false),
            (fault(Cpu, ""), fault(Store, "a"), Needs::NoStore, true),
            (
                fault(StoreWrites, "a"),
                fault(Store, "a"),
                Needs::AllStores,
                false,
            ),
            (fault(Clock, ""), Vec::new(), Needs::AllStores, false),
        ] {
            assert_eq!(
                is_worse(&own, &peer, needs),
                expected,
                "{own:?} {peer:?} {needs:?}"
            );
        }
    }

    #[test]
    fn share_of_unfit_member_goes_to_one_other() {
        let unfit = ["b".to_owned()];
        let rosters = ["a", "b", "c"].map(|me| roster(me, "a b c"));
        for number in 0..200_u128 {
            let image = ImageId(number.to_be_bytes());
            let [a, b, c] = rosters
                .each_ref()
                .map(|one| is_responsible(one, &unfit, image, Some("b")));
            assert!(!b && a != c);
        }
    }
}
