//! The requirements that placement rules set for one image in one store, and the choice of nodes that meets them.

/// The requirement of one placement rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Want<'a> {
    pub(crate) copies: usize,
    /// The nodes whose copies count towards the rule. If empty, all nodes count.
    pub(crate) among: &'a [String],
}

impl Want<'_> {
    pub(crate) fn admits(&self, node: &str) -> bool {
        self.among.is_empty() || self.among.iter().any(|name| name == node)
    }
}

/// Returns `wants`, or the default of one copy on any node if it is empty.
pub(crate) fn or_one<'a>(wants: &'a [Want<'a>]) -> &'a [Want<'a>] {
    match wants {
        [] => &[Want {
            copies: 1,
            among: &[],
        }],
        some => some,
    }
}

/// The nodes chosen to hold an image.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Choice<'a> {
    /// The chosen nodes, in order of preference.
    pub(crate) holders: Vec<&'a str>,
    /// The number of additional nodes needed to satisfy all rules.
    pub(crate) missing: usize,
}

/// Chooses holders from `ranked`, which is in order of preference. A copy counts for every rule that admits its node,
/// so the most restrictive rules choose first.
pub(crate) fn choose<'a>(wants: &[Want], ranked: &[&'a str]) -> Choice<'a> {
    let mut wants = or_one(wants).to_vec();
    wants.sort_by_key(|want| (want.among.is_empty(), want.among.len()));
    let (mut chosen, mut missing) = (Vec::new(), 0);
    for want in wants {
        let admitted = ranked.iter().filter(|node| want.admits(node));
        let (have, free): (Vec<&&str>, Vec<_>) = admitted.partition(|node| chosen.contains(node));
        let more = want.copies.saturating_sub(have.len());
        missing = more.saturating_sub(free.len()).max(missing);
        chosen.extend(free.into_iter().take(more));
    }
    let holders = ranked.iter().filter(|node| chosen.contains(node));
    Choice {
        holders: holders.copied().collect(),
        missing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_rules_are_met_by_few_and_by_the_best() {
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
            let wants = Vec::from_iter(wants.map(|(&(copies, _), among)| Want { copies, among }));
            let choice = choose(&wants, &["a", "b", "c", "d"]);
            assert_eq!(
                (&*choice.holders.concat(), choice.missing),
                (holders, missing),
                "{rules:?}"
            );
        }
    }
}
