//! Reads the CPU limit that control groups set for this process.

use std::{fs::read_to_string, path::Path};

/// Returns the limit in percent of one CPU, if there is one. Blocks briefly.
pub(super) fn cpu_limit_percent() -> Option<u64> {
    let groups = read_to_string("/proc/self/cgroup").ok()?;
    lowest_limit(Path::new("/sys/fs/cgroup"), &groups)
}

/// Returns the lowest limit of the groups and their parents. `groups` has lines of the form `ID:CONTROLLERS:PATH`.
fn lowest_limit(root: &Path, groups: &str) -> Option<u64> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        // Version 2 names no controllers.
        if controllers
            .split(',')
            .any(|name| matches!(name, "" | "cpu"))
        {
            for group in Path::new(path.trim_start_matches('/')).ancestors() {
                limits.extend(group_limit(&root.join(controllers).join(group)));
            }
        }
    }
    limits.into_iter().min()
}

fn group_limit(group: &Path) -> Option<u64> {
    let read = |name: &str| read_to_string(group.join(name)).ok();
    let text = match read("cpu.max") {
        Some(text) => text,
        None => format!(
            "{} {}",
            read("cpu.cfs_quota_us")?,
            read("cpu.cfs_period_us")?
        ),
    };
    // Without a limit, the quota is "max" or -1.
    let mut numbers = text.split_whitespace().map(str::parse::<u64>);
    let quota = numbers.next()?.ok()?;
    quota.saturating_mul(100).checked_div(numbers.next()?.ok()?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn limits_of_both_versions_and_of_parents_are_found() {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("slice/cpu.max", "5000 100000\n"),
            ("slice/unit/cpu.max", "max 100000\n"),
            ("cpu,cpuacct/unit/cpu.cfs_quota_us", "200000\n"),
            ("cpu,cpuacct/unit/cpu.cfs_period_us", "100000\n"),
        ] {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        for (groups, limit) in [
            ("0::/slice/unit", Some(5)),
            ("2:memory:/slice\n1:cpu,cpuacct:/unit\n0::/", Some(200)),
            ("0::/other", None),
        ] {
            assert_eq!(lowest_limit(root.path(), groups), limit, "{groups}");
        }
    }
}
