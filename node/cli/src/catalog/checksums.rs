//! Finds an image in a checksum file. A line is `HASH  NAME`, `HASH *NAME`, `SHA256 (NAME) = HASH` or only `HASH`.
//! Other lines, such as comments and weaker hashes, are ignored.

use std::collections::BTreeSet;

use glimpse_protocol::checksum::Checksum;

use crate::output::CommandError;

/// The number of other file names that an error shows.
const MAX_NAMES_SHOWN: usize = 3;

/// What a checksum file says about one image.
#[derive(Debug)]
pub(super) struct ListedFile {
    pub(super) name: String,
    /// The strongest checksum.
    pub(super) checksum: Checksum,
    /// The digests in all algorithms.
    pub(super) digests: Vec<String>,
    /// Whether the line has exactly the image's name, and no other folder.
    pub(super) is_exact: bool,
}

struct Line<'a> {
    folder: &'a str,
    /// Empty if the line has only a digest.
    name: &'a str,
    checksum: Checksum,
}

/// Returns the newest file that matches `path`, whose last segment may contain `*`.
pub(super) fn find_newest_file(file: &str, path: &str) -> Result<ListedFile, CommandError> {
    let (folder, pattern) = path.rsplit_once('/').unwrap_or(("", path));
    let mut lines = parse_checksum_file(file);
    let names = BTreeSet::from_iter(lines.iter().map(|line| line.name));

    let is_link = names.len() == 1
        && !pattern.contains('*')
        && names.iter().all(|name| may_link_to(pattern, name));
    lines.retain(|line| is_link || matches_wildcard_pattern(pattern, line.name));

    // The same name in another folder may be another image, so such lines are the last resort.
    if lines.iter().any(|line| line.folder.is_empty()) {
        lines.retain(|line| line.folder.is_empty());
    } else if lines.iter().any(|line| line.is_in(folder)) {
        lines.retain(|line| line.is_in(folder));
    }

    let newest = lines
        .iter()
        .max_by_key(|line| (version_sort_key(line.name), line.checksum.digest.len()));
    let Some(newest) = newest else {
        return Err(describe_missing_file(pattern, &names).into());
    };
    let name = if is_link { pattern } else { newest.name };

    let mut digests = Vec::new();
    for line in lines.iter().filter(|line| line.name == newest.name) {
        if line.checksum.algorithm == newest.checksum.algorithm && line.checksum != newest.checksum
        {
            return Err(format!("the checksum file has different checksums for {name}").into());
        }
        digests.push(line.checksum.digest.clone());
    }
    Ok(ListedFile {
        name: name.to_owned(),
        checksum: newest.checksum.clone(),
        digests,
        is_exact: newest.name == name && (newest.folder.is_empty() || newest.is_in(folder)),
    })
}

fn describe_missing_file(pattern: &str, names: &BTreeSet<&str>) -> String {
    let message = format!("the checksum file has no SHA-256 or SHA-512 for {pattern}");
    let shown = Vec::from_iter(names.iter().copied().take(MAX_NAMES_SHOWN));
    match shown.as_slice() {
        [] => message,
        [""] => format!("{message}; it names no file, so * needs {{file}} in checksums"),
        _ => format!("{message}; its names include {}", shown.join(", ")),
    }
}

fn parse_checksum_file(file: &str) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    let mut is_supported = true;
    for text in file.lines().map(str::trim) {
        // Only a heading such as `# BLAKE2B HASH` tells other algorithms of the same length from SHA-2.
        let heading = text
            .strip_prefix("# ")
            .and_then(|rest| rest.strip_suffix(" HASH"));
        if let Some(algorithm) = heading.filter(|word| !word.contains(' ')) {
            is_supported = parse_algorithm(algorithm).is_some();
        } else if is_supported {
            lines.extend(Line::parse(text));
        }
    }
    lines
}

fn parse_algorithm(name: &str) -> Option<&'static str> {
    match name.trim().to_ascii_uppercase().as_str() {
        "SHA256" | "SHA-256" | "SHA2-256" => Some("sha256"),
        "SHA512" | "SHA-512" | "SHA2-512" => Some("sha512"),
        _ => None,
    }
}

impl<'a> Line<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (first, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        let (path, checksum) = match Checksum::parse(first) {
            Some(checksum) => (rest.trim_start().trim_start_matches('*'), checksum),
            None => {
                let (algorithm, rest) = text.split_once('(')?;
                let (path, digest) = rest.rsplit_once('=')?;
                let checksum = format!("{}:{}", parse_algorithm(algorithm)?, digest.trim());
                (
                    path.trim_end().strip_suffix(')')?,
                    Checksum::parse(&checksum)?,
                )
            }
        };

        let path = path.trim_start_matches("./");
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        // sha256sum and OpenSSL write these names for standard input.
        let name = if matches!(name, "-" | "stdin") {
            ""
        } else {
            name
        };
        Some(Self {
            folder,
            name,
            checksum,
        })
    }

    fn is_in(&self, folder: &str) -> bool {
        folder.ends_with(&format!("/{}", self.folder.trim_start_matches('/')))
    }
}

/// Returns true if `target` is empty, or has the words of `link` in the same order.
fn may_link_to(link: &str, target: &str) -> bool {
    const SEPARATORS: [char; 3] = ['-', '.', '_'];
    let mut target_words = target.split(SEPARATORS);
    target.is_empty()
        || link
            .split(SEPARATORS)
            .filter(|word| !matches!(word.to_ascii_lowercase().as_str(), "latest" | "current"))
            .all(|word| target_words.any(|other| other == word))
}

/// Matches a name against a pattern in which `*` stands for any text.
pub(super) fn matches_wildcard_pattern(pattern: &str, name: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    name.strip_prefix(prefix)
        .and_then(|rest| rest.strip_suffix(suffix))
        .and_then(|rest| {
            middle
                .split('*')
                .try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))
        })
        .is_some()
}

/// Returns a key that compares the numbers in a name, so that `9.10` sorts after `9.9`.
pub(super) fn version_sort_key(name: &str) -> Vec<u128> {
    let mut key = Vec::new();
    let name = name.to_ascii_lowercase();
    let mut rest = name.as_str();
    while let Some(start) = rest.find(|character: char| character.is_ascii_digit()) {
        let text = &rest[start..];
        rest = text
            .trim_start_matches(|character: char| character.is_ascii_digit() || character == '.');
        let version = &text[..text.len() - rest.len()];
        let numbers = version.split('.').flat_map(str::parse::<u128>);
        key.extend(numbers.map(|number| number.saturating_add(2)));

        // Each dotted version ends with 0 or 1, which gives the order `9.9-rc1`, `9.9-x86`, `9.9.0-x86`.
        let suffix = rest.trim_start_matches(['-', '_', '~']);
        let word = suffix
            .split(|character: char| !character.is_ascii_alphabetic())
            .next();
        let is_prerelease = matches!(word, Some("alpha" | "beta" | "pre" | "rc"));
        key.push(u128::from(!is_prerelease));
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gnu_and_bsd_checksum_lines_are_parsed() {
        let digest = "aB".repeat(32);
        for line in [
            "@  a (1).img",
            "@ *a (1).img ",
            "@\t./a (1).img",
            "SHA256 (a (1).img) = @",
            "SHA256(a (1).img)= @",
            "SHA2-256(a (1).img)= @",
            "@",
            "sha256:@",
            "@  -",
            "@  /srv/out/a (1).img",
            "@  a (1)-Build6.img",
        ] {
            let file = format!("# a (1).img: 5 bytes\n\n{}", line.replace('@', &digest));
            let checksum = find_newest_file(&file, "a (1).img").unwrap().checksum;
            assert_eq!(checksum.digest, "ab".repeat(32), "{line}");
        }
    }

    #[test]
    fn invalid_or_ambiguous_checksum_lines_are_rejected() {
        for file in [
            "# @@  a",
            "@  a",
            "SHA512 (a) = @@",
            "SHA3-256 (a) = @@",
            "@@  a/b",
            "@@  b",
            "@@",
        ] {
            find_newest_file(&file.replace('@', &"0".repeat(32)), "a*").unwrap_err();
        }
        let ambiguous = format!("{:064}  a\n{:064}  a", 1, 2);
        find_newest_file(&ambiguous, "a").unwrap_err();
    }

    #[test]
    fn line_of_another_image_is_not_used() {
        for (first, second, expected) in [
            ("os.img", "arm/os.img", Some(1)),
            ("x86/os.img", "arm/os.img", Some(1)),
            ("", "os.img", Some(2)),
            ("ppc/os.img", "arm/os.img", None),
            ("os-1.img", "os-2.img", None),
            ("", "", None),
        ] {
            let file = format!("{:064}  {first}\n{:064}  {second}", 1, 2);
            let found = find_newest_file(&file, "/x86/os.img").ok();
            assert_eq!(
                found.map(|found| found.checksum.digest),
                expected.map(|number| format!("{number:064}")),
                "{file}"
            );
        }

        let file = format!("{:064}  os-7-arm.img", 1);
        find_newest_file(&file, "os-latest-arm.img").unwrap();
        let error = find_newest_file(&file, "os-latest-x86.img").unwrap_err();
        assert!(error.to_string().contains("os-7-arm.img"), "{error}");
    }

    #[test]
    fn release_sorts_between_its_candidates_and_its_updates() {
        let versions = ["1.9", "2.0-rc1", "2.0.RC2", "2.0", "2.0.1", "2.10"];
        let keys = versions.map(|version| version_sort_key(&format!("os-{version}.x86_64.img")));
        assert!(keys.is_sorted_by(|lower, higher| lower < higher));
    }

    #[test]
    fn strongest_supported_algorithm_is_chosen() {
        let file = format!(
            "# SHA512 HASH\n{:0128}  a\n# BLAKE2B HASH\n{:0128}  a\n# SHA256 HASH\n{:064}  a",
            1, 2, 3
        );
        let found = find_newest_file(&file, "a").unwrap();
        assert_eq!(found.checksum.digest, format!("{:0128}", 1));
        assert_eq!(found.digests.len(), 2);
    }

    #[test]
    fn checksum_file_pattern_selects_highest_version() {
        let names = ["os-9.9.img", "os-9.10.img", "os-9.2.img", "os-9.11.iso"];
        let file = names.map(|name| format!("{:064}  {name}\n", 1)).concat();
        for pattern in ["os-*.img", "*-9.*.img"] {
            assert_eq!(
                find_newest_file(&file, pattern).unwrap().name,
                "os-9.10.img"
            );
        }
    }
}
