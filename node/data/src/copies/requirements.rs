//! The requirements that placement rules set for one image in one store, and the choice of nodes that meets them.

/// How many copies of an image one placement rule requires, and on which nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlacementRequirement<'a> {
    /// The number of nodes that must hold a copy.
    pub copies: usize,
    /// The nodes whose copies count towards the rule. If empty, all nodes count.
    pub nodes: &'a [String],
    /// Whether the requirement comes from `cluster.copies`. If so, existing copies stay on their nodes.
    pub is_default: bool,
}

impl PlacementRequirement<'_> {
    /// Returns true if a copy on `node` counts towards the requirement.
    pub fn admits(&self, node: &str) -> bool {
        self.nodes.is_empty() || self.nodes.iter().any(|name| name == node)
    }
}

/// Returns `requirements`, or the default of one copy on any node if it is empty.
pub fn or_default_requirement<'a>(
    requirements: &'a [PlacementRequirement<'a>],
) -> &'a [PlacementRequirement<'a>] {
    match requirements {
        [] => &[PlacementRequirement {
            copies: 1,
            nodes: &[],
            is_default: false,
        }],
        some => some,
    }
}

/// The nodes chosen to hold an image.
#[derive(Debug, PartialEq, Eq)]
pub struct HolderChoice<'a> {
    /// The chosen nodes, in order of preference.
    pub holders: Vec<&'a str>,
    /// The number of additional nodes needed to satisfy all rules.
    pub missing: usize,
}

/// Chooses the nodes that should hold an image from `ranked`, which is in order of preference. One copy counts for
/// every rule that allows its node, so the rules that allow the fewest nodes are satisfied first.
pub fn choose_holders<'a>(
    requirements: &[PlacementRequirement],
    ranked: &[&'a str],
) -> HolderChoice<'a> {
    let mut requirements = or_default_requirement(requirements).to_vec();
    requirements.sort_by_key(|requirement| (requirement.nodes.is_empty(), requirement.nodes.len()));
    let mut chosen = Vec::new();
    let mut missing = 0;
    for requirement in requirements {
        let admitted = ranked.iter().filter(|node| requirement.admits(node));
        let (have, free): (Vec<&&str>, Vec<_>) = admitted.partition(|node| chosen.contains(node));
        let more = requirement.copies.saturating_sub(have.len());
        missing = more.saturating_sub(free.len()).max(missing);
        chosen.extend(free.into_iter().take(more));
    }
    let holders = ranked.iter().filter(|node| chosen.contains(node));
    HolderChoice {
        holders: holders.copied().collect(),
        missing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewest_preferred_holders_satisfy_all_rules() {
        #[rustfmt::skip]
        let cases: [(&[(usize, &str)], _, _); _] = [
            (&[],                      "a",    0),
            (&[(2, "")],               "ab",   0),
            (&[(1, ""), (3, "")],      "abc",  0),
            (&[(5, "")],               "abcd", 1),
            (&[(1, "dc")],             "c",    0),
            (&[(2, ""), (1, "d")],     "ad",   0),
            (&[(1, "ab"), (1, "cd")],  "ac",   0),
            (&[(1, "abc"), (1, "cd")], "c",    0),
            (&[(2, "dx"), (1, "")],    "d",    1),
        ];
        for (rules, holders, missing) in cases {
            let names =
                |(_, among): &(usize, &str)| Vec::from_iter(among.chars().map(String::from));
            let names = Vec::from_iter(rules.iter().map(names));
            let wants = rules.iter().zip(&names);
            let wants = Vec::from_iter(wants.map(|(&(copies, _), among)| PlacementRequirement {
                copies,
                nodes: among,
                is_default: false,
            }));
            let choice = choose_holders(&wants, &["a", "b", "c", "d"]);
            assert_eq!(
                (&*choice.holders.concat(), choice.missing),
                (holders, missing),
                "{rules:?}"
            );
        }
    }
}
