//! What the rules of placement want of one image in one store, and which nodes meet that.

/// What one rule wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Want<'a> {
    pub(crate) copies: usize,
    /// The nodes that count; empty: all.
    pub(crate) among: &'a [String],
}

impl Want<'_> {
    pub(crate) fn admits(&self, node: &str) -> bool {
        self.among.is_empty() || self.among.iter().any(|name| name == node)
    }
}

/// Without a rule one copy is wanted, anywhere.
pub(crate) fn or_one<'a>(wants: &'a [Want<'a>]) -> &'a [Want<'a>] {
    match wants {
        [] => &[Want {
            copies: 1,
            among: &[],
        }],
        some => some,
    }
}

/// Who is to hold the image.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Choice<'a> {
    /// The best first.
    pub(crate) holders: Vec<&'a str>,
    /// So many more nodes would meet all rules.
    pub(crate) missing: usize,
}

/// From nodes of which the best is first. A copy counts for each rule that admits it, so the narrowest choose first.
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
