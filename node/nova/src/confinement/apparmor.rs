//! Reads libvirt's AppArmor profiles, to tell whether a guest could open a file.
//!
//! At each start, libvirt's helper opens the guest's backing file and adds its path to the guest's profile. So the
//! helper's own profile must allow the path, and no profile may deny it. The kernel cannot be asked instead, because a
//! guest's profile exists only while the guest runs.

use std::{
    fs,
    path::{Path, PathBuf},
};

use glimpse_base::text;
use regex::Regex;

use super::Refusal;

const ENABLED: &str = "/sys/module/apparmor/parameters/enabled";
const PROFILES: &str = "/etc/apparmor.d";
const HELPER: &str = "usr.lib.libvirt.virt-aa-helper";
const DAEMON: &str = "usr.sbin.libvirtd";
const GUEST: &str = "libvirt/TEMPLATE.qemu";
/// Limit on the files that one profile includes, which also ends a cycle.
const MAX_INCLUDED_FILES: usize = 256;

const HELPER_REFUSES: Refusal = Refusal {
    reason: "AppArmor does not let libvirt's virt-aa-helper read the view",
    remedy: "let it read `.glimpse/view/*` in /etc/apparmor.d/local/usr.lib.libvirt.virt-aa-helper, and reload that profile",
};
const GUEST_REFUSES: Refusal = Refusal {
    reason: "an AppArmor rule denies QEMU or libvirt access to the view",
    remedy: "remove the `deny` rule that covers `.glimpse/view` from libvirt's files in /etc/apparmor.d",
};

/// A libvirt in a container leaves no profile on the host, and uses none.
pub(super) fn confines_guests() -> bool {
    text::read(ENABLED).is_ok_and(|value| value.starts_with('Y'))
        && Path::new(PROFILES).join(GUEST).exists()
}

pub(super) fn find_refusal(file: &Path) -> Option<Refusal> {
    if !confines_guests() {
        return None;
    }
    find_refusal_in(Path::new(PROFILES), &file.to_string_lossy())
}

fn find_refusal_in(profiles: &Path, file: &str) -> Option<Refusal> {
    // A profile without rules is missing or unreadable, which shows nothing.
    let helper = read_rules(profiles, HELPER);
    let covers = |rule: &&Rule| rule.permissions.contains('r') && rule.matches(file);
    let matching = Vec::from_iter(helper.iter().filter(covers));
    if !helper.is_empty() && (matching.is_empty() || matching.iter().any(|rule| rule.denies)) {
        return Some(HELPER_REFUSES);
    }

    // QEMU also locks the file.
    [GUEST, DAEMON]
        .into_iter()
        .flat_map(|profile| read_rules(profiles, profile))
        .any(|rule| rule.denies && rule.permissions.contains(['r', 'k']) && rule.matches(file))
        .then_some(GUEST_REFUSES)
}

/// A rule about files.
struct Rule {
    denies: bool,
    pattern: String,
    permissions: String,
}

impl Rule {
    /// Returns `None` for other rules, and for those that cannot apply to the view: about a process's own files, or
    /// about paths that begin with a variable such as `@{PROC}`.
    fn parse(line: &str) -> Option<Self> {
        let words = line.strip_suffix(',')?.split_whitespace();
        let (qualifiers, rest): (Vec<_>, Vec<_>) = words
            .map(|word| word.trim_matches('"'))
            .partition(|word| matches!(*word, "audit" | "allow" | "deny" | "file"));
        let (pattern, permissions) = match rest[..] {
            [pattern, permissions] | [permissions, pattern] if pattern.starts_with('/') => {
                (pattern, permissions)
            }
            _ => return None,
        };
        Some(Self {
            denies: qualifiers.contains(&"deny"),
            pattern: pattern.to_owned(),
            permissions: permissions.to_owned(),
        })
    }

    fn matches(&self, file: &str) -> bool {
        // Most patterns differ before their first wildcard or after their last, and need not be compiled.
        let mut literals = self.pattern.split(['*', '?', '[', ']', '{', '}', '@']);
        file.starts_with(literals.next().unwrap_or_default())
            && file.ends_with(literals.next_back().unwrap_or_default())
            && Regex::new(&glob_to_regex(&self.pattern)).is_ok_and(|regex| regex.is_match(file))
    }
}

fn glob_to_regex(pattern: &str) -> String {
    let mut regex = String::from("^");
    let mut characters = pattern.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '*' if characters.next_if_eq(&'*').is_some() => regex.push_str(".*"),
            '*' => regex.push_str("[^/]*"),
            '?' => regex.push_str("[^/]"),
            '{' => regex.push('('),
            ',' => regex.push('|'),
            '}' => regex.push(')'),
            '[' | ']' | '^' | '-' => regex.push(character),
            _ => regex.push_str(&regex::escape(&character.to_string())),
        }
    }
    regex + "$"
}

/// Returns the rules about files in a profile, and in all that it includes.
fn read_rules(profiles: &Path, profile: &str) -> Vec<Rule> {
    let mut rules = Vec::new();
    let mut pending: Vec<PathBuf> = vec![profiles.join(profile)];
    for _ in 0..MAX_INCLUDED_FILES {
        let Some(path) = pending.pop() else { break };
        if let Ok(directory) = fs::read_dir(&path) {
            pending.extend(directory.flatten().map(|entry| entry.path()));
            continue;
        }
        for line in text::read(&path).unwrap_or_default().lines().map(str::trim) {
            if let Some(included) = included_name(line) {
                pending.push(profiles.join(included));
            } else {
                let without_comment = line.split('#').next().unwrap_or_default();
                rules.extend(Rule::parse(without_comment.trim_end()));
            }
        }
    }
    rules
}

fn included_name(line: &str) -> Option<&str> {
    let rest = line
        .strip_prefix('#')
        .unwrap_or(line)
        .strip_prefix("include")?;
    rest.split(['<', '>', '"']).nth(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "/var/lib/nova/instances/.glimpse/view/0a1b.0011.img";

    /// Returns the refusal under profiles like libvirt's, with the operator's additions for the helper and for guests.
    fn refusal(file: &str, for_helper: &str, for_guests: &str) -> Option<Refusal> {
        let profiles = tempfile::tempdir().unwrap();
        let helper = "profile helper /usr/lib/helper {\n  capability dac_override,\n  deny /dev/sd* r,\n  \
            audit deny @{HOME}/.*/** mrwkl,\n  /var/lib/nova/instances/_base/* r,\n  /{media,srv}/** r,\n  \
            /**.img r,\n  /**.[iI][sS][oO] r,\n  owner /** r,\n  /** w,\n  #include <local/helper>\n}\n";
        for (name, content) in [
            (HELPER, helper),
            ("local/helper", for_helper),
            (GUEST, "profile guest {\n  #include <guest>\n}\n"),
            (
                "guest",
                "include <guest>\ninclude if exists <guest.d>\ninclude <none>\n",
            ),
            ("guest.d/site", for_guests),
        ] {
            let path = profiles.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        find_refusal_in(profiles.path(), file)
    }

    #[test]
    fn helper_reads_only_what_its_profile_allows() {
        let plain = FILE.trim_end_matches(".img");
        assert_eq!(refusal(FILE, "", ""), None);
        assert_eq!(refusal("/srv/view/a", "", ""), None);
        assert_eq!(refusal("/view/a.Iso", "", ""), None);
        assert_eq!(refusal(plain, "", ""), Some(HELPER_REFUSES));
        assert_eq!(
            refusal(plain, "/var/lib/nova/* r,", ""),
            Some(HELPER_REFUSES)
        );
        assert_eq!(
            refusal(plain, "/var/lib/nova/*/.glimpse/view/* r,", ""),
            None
        );
        assert_eq!(refusal(FILE, "deny /var/** r,", ""), Some(HELPER_REFUSES));
    }

    #[test]
    fn only_rules_that_deny_reading_or_locking_refuse_guests() {
        for rule in [
            "deny /var/lib/nova/instances/.glimpse/** r,",
            "  audit deny \"/**/.glimpse/view/*\" k, # Not here.",
            "deny file rw /var/lib/{nova,other}/**,",
        ] {
            assert_eq!(refusal(FILE, "", rule), Some(GUEST_REFUSES), "{rule}");
        }
        for rule in [
            "deny /var/lib/nova/** w,",
            "# deny /** r,",
            "deny /var/lib/nova/instances/xglimpse/** r,",
            "deny /var/{ r,",
            "deny capability kill,",
        ] {
            assert_eq!(refusal(FILE, "", rule), None, "{rule}");
        }
    }

    #[test]
    fn missing_profiles_refuse_nothing() {
        let profiles = tempfile::tempdir().unwrap();
        assert_eq!(find_refusal_in(profiles.path(), "/view/a"), None);
    }
}
