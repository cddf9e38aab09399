//! Shell-style patterns for image names.

/// Matches text against a pattern with `*` and `?`, in time proportional to the product of their lengths.
pub fn matches_glob_pattern(pattern: &str, text: &str) -> bool {
    let text: Vec<char> = text.chars().collect();
    // `matched[n]` is true if the pattern so far matches the first `n` characters.
    let mut matched = vec![false; text.len() + 1];
    matched[0] = true;
    for symbol in pattern.chars() {
        if symbol == '*' {
            let first = matched
                .iter()
                .position(|is_match| *is_match)
                .unwrap_or(matched.len());
            matched[first..].fill(true);
            continue;
        }
        for (at, found) in text.iter().enumerate().rev() {
            matched[at + 1] = matched[at] && (symbol == '?' || symbol == *found);
        }
        matched[0] = false;
    }
    matched[text.len()]
}

#[cfg(test)]
mod tests {
    use super::matches_glob_pattern;

    #[test]
    fn glob_pattern_must_match_whole_name() {
        for (pattern, name, expected) in [
            ("*", "", true),
            ("debian-*", "debian-13", true),
            ("debian-*", "old-debian-13", false),
            ("*-1?", "é-12-13", true),
            ("?", "é", true),
            ("?", "", false),
            ("a*b", "abc", false),
            ("x*", "y", false),
        ] {
            assert_eq!(
                matches_glob_pattern(pattern, name),
                expected,
                "{pattern} {name}"
            );
        }
    }
}
