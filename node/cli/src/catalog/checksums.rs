//! Finds an image in a checksum file. A line is `HASH  NAME`, `HASH *NAME` or `SHA256 (NAME) = HASH`. Other lines, such
//! as comments and weaker hashes, are ignored.

use glimpse_protocol::checksum::Checksum;

use crate::output::CommandError;

/// Returns the newest file name that matches `pattern`, and its strongest checksum.
pub(super) fn find_newest_checksum_entry<'a>(
    file: &'a str,
    pattern: &str,
) -> Result<(&'a str, Checksum), CommandError> {
    let lines = file.lines().filter_map(parse_checksum_line);
    let mut found =
        Vec::from_iter(lines.filter(|(name, _)| matches_wildcard_pattern(pattern, name)));
    found.sort_by_cached_key(|(name, checksum)| (version_sort_key(name), checksum.digest.len()));
    let (name, checksum) = found
        .pop()
        .ok_or_else(|| format!("the checksum file has no SHA-256 or SHA-512 for {pattern}"))?;
    let is_ambiguous = found.iter().any(|(other_name, other)| {
        *other_name == name && other.algorithm == checksum.algorithm && *other != checksum
    });
    if is_ambiguous {
        return Err(format!("the checksum file has different checksums for {name}").into());
    }
    Ok((name, checksum))
}

fn parse_checksum_line(line: &str) -> Option<(&str, Checksum)> {
    let line = line.trim();
    let (first, rest) = line.split_once(char::is_whitespace)?;
    let (name, checksum) = match Checksum::parse(first) {
        Some(checksum) => (rest.trim_start().trim_start_matches('*'), checksum),
        None => {
            let (algorithm, rest) = line.split_once('(')?;
            let (name, digest) = rest.rsplit_once('=')?;
            let checksum = Checksum::parse(&format!("{}:{}", algorithm.trim(), digest.trim()))?;
            (name.trim_end().strip_suffix(')')?, checksum)
        }
    };
    let name = name.trim_start_matches("./");
    (!name.contains('/')).then_some((name, checksum))
}

/// Matches a name against a pattern in which `*` stands for any text.
fn matches_wildcard_pattern(pattern: &str, name: &str) -> bool {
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

/// Returns the numbers in a name, so that `9.10` sorts after `9.9`.
fn version_sort_key(name: &str) -> Vec<u128> {
    let numbers = name.split(|character: char| !character.is_ascii_digit());
    numbers.filter_map(|digits| digits.parse().ok()).collect()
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
        ] {
            let file = format!("# a (1).img: 5 bytes\n\n{}", line.replace('@', &digest));
            let (_, checksum) = find_newest_checksum_entry(&file, "a (1).img").unwrap();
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
        ] {
            find_newest_checksum_entry(&file.replace('@', &"0".repeat(32)), "a*").unwrap_err();
        }
        let ambiguous = format!("{:064}  a\n{:064}  a", 1, 2);
        find_newest_checksum_entry(&ambiguous, "a").unwrap_err();
    }

    #[test]
    fn checksum_file_pattern_selects_highest_version() {
        let names = ["os-9.9.img", "os-9.10.img", "os-9.2.img", "os-9.11.iso"];
        let file = names.map(|name| format!("{:064}  {name}\n", 1)).concat();
        for pattern in ["os-*.img", "*-9.*.img"] {
            assert_eq!(
                find_newest_checksum_entry(&file, pattern).unwrap().0,
                "os-9.10.img"
            );
        }
    }
}
