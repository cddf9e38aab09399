//! Compares names under `utf8mb3_general_ci`, MySQL's default collation for Glance's tables. It compares character by
//! character, and ignores letter case, most accents and trailing spaces.

use std::{collections::HashMap, sync::LazyLock};

/// Maps each character that has equivalents under the collation to its whole group, in ascending order.
///
/// Each word of `collation.txt` is a group of characters for which MariaDB's `WEIGHT_STRING()` returns the same weight.
/// Unicode normalization of that file would change its meaning.
static GROUPS: LazyLock<HashMap<char, &'static str>> = LazyLock::new(|| {
    let groups = include_str!("collation.txt").split_ascii_whitespace();
    groups
        .flat_map(|group| group.chars().map(move |character| (character, group)))
        .collect()
});

/// The characters that equal `character`, including itself, in ascending order.
pub fn equivalent_chars(character: char) -> impl Iterator<Item = char> {
    let group = GROUPS.get(&character).copied();
    let alone = group.is_none().then_some(character);
    group.unwrap_or_default().chars().chain(alone)
}

fn lowest_equivalent_char(character: char) -> char {
    equivalent_chars(character).next().unwrap_or(character)
}

/// Whether two names are equal under the collation.
pub fn names_equal(a: &str, b: &str) -> bool {
    let a = a.trim_end_matches(' ').chars().map(lowest_equivalent_char);
    a.eq(b.trim_end_matches(' ').chars().map(lowest_equivalent_char))
}

/// Returns the lowest spelling of `text`. Texts that differ only in case and accents have the same one.
pub fn fold_case_and_accents(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_uppercase();
    }
    text.chars().map(lowest_equivalent_char).collect()
}

/// Returns a key that orders names without regard to case and accents, and equal ones by their spelling.
pub fn folded_sort_key(name: Option<&str>) -> Option<(String, String)> {
    name.map(|name| (fold_case_and_accents(name), name.to_owned()))
}
