//! Estimates how much can still be uploaded to a store in which each node has its own directory.

use crate::copies::{
    policy::CopyPolicy,
    requirements::{PlacementRequirement, or_default_requirement},
    roster::Roster,
};

/// Returns the total size of the new images whose copies fit into `store`, or `None` if the free space of a node that
/// takes copies is unknown. Placement rules count only if they select every image.
pub(super) fn uploadable_bytes(
    policy: &CopyPolicy,
    roster: &Roster,
    store: &str,
    free_on: impl Fn(&str) -> Option<u64>,
) -> Option<u64> {
    let members = Vec::from_iter(roster.members.iter().filter(|member| !member.is_draining));
    let requirements = policy.common_requirements(store, members.len());

    let mut uploadable = u64::MAX;
    for &PlacementRequirement { copies, nodes, .. } in or_default_requirement(&requirements) {
        let mut free = Vec::new();
        for member in &members {
            let is_allowed = nodes.is_empty() || nodes.contains(&member.name);
            if is_allowed && member.disks.contains_key(store) {
                free.push(free_on(&member.name)?);
            }
        }
        // With too few nodes for all copies, an upload still succeeds if it gets `cluster.min_copies`.
        let copies = copies.min(free.len().max(policy.min_copies));
        uploadable = uploadable.min(room_for_copies(free, copies));
    }
    Some(uploadable)
}

/// Returns how many bytes fit if each must be on `copies` different nodes. A node holds at most one copy, however large
/// it is, so the nodes other than the N largest must have room for all but N copies.
fn room_for_copies(mut free: Vec<u64>, copies: usize) -> u64 {
    free.sort_unstable();
    let limits = (0..copies).map(|largest| {
        let others = free.iter().rev().skip(largest).copied();
        others.fold(0, u64::saturating_add) / (copies - largest) as u64
    });
    limits.min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use glimpse_config::Placement;

    use super::*;
    use crate::copies::roster::roster;

    fn uploadable(policy: &CopyPolicy, nodes: &str) -> Option<u64> {
        uploadable_bytes(policy, &roster("a", nodes), "local", |node| match node {
            "a" | "b" | "c" => Some(100),
            "d" => Some(900),
            _ => None,
        })
    }

    #[test]
    fn each_copy_needs_another_node() {
        for (nodes, copies, min_copies, expected) in [
            ("a", 0, 0, Some(100)),
            ("a b c", 0, 0, Some(150)),
            ("a b c", 1, 0, Some(300)),
            ("a b d", 0, 0, Some(200)),
            ("a b c d", 3, 0, Some(150)),
            ("a b d<", 0, 0, Some(100)),
            ("a b", 3, 0, Some(100)),
            ("a b", 3, 3, Some(0)),
            ("a b e", 0, 0, None),
        ] {
            let policy = CopyPolicy {
                rules: Vec::new(),
                copies,
                min_copies,
            };
            assert_eq!(uploadable(&policy, nodes), expected, "{nodes}, {copies}");
        }
    }

    #[test]
    fn only_rules_for_every_image_count() {
        for (min_size, expected) in [(0, 100), (1, 150)] {
            let rule = Placement {
                store: "local".to_owned(),
                copies: 3,
                min_size,
                ..Placement::default()
            };
            let policy = CopyPolicy {
                rules: vec![rule],
                ..CopyPolicy::default()
            };
            assert_eq!(uploadable(&policy, "a b c"), Some(expected));
        }
    }
}
