//! Reads the CPU and memory use of local processes from `/proc`.

use std::{collections::HashMap, fs};

/// Returns the PIDs of a process and all its descendants.
pub fn process_tree(root: u32) -> Vec<u32> {
    let mut parents = HashMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        if let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>()
            && let Some(parent) = stat_field(pid, 1)
        {
            parents.insert(pid, u32::try_from(parent).unwrap_or(0));
        }
    }
    let mut all = vec![root];
    let mut next = 0;
    while let Some(&pid) = all.get(next) {
        all.extend(parents.iter().filter(|&(_, &p)| p == pid).map(|(&c, _)| c));
        next += 1;
    }
    all
}

/// Returns a numeric field of `/proc/PID/stat`. Field 0 is the process state.
fn stat_field(pid: u32, field: usize) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    text.rsplit_once(") ")?
        .1
        .split(' ')
        .nth(field)?
        .parse()
        .ok()
}

/// Returns the user and system CPU seconds of a process and its descendants, as accounted by the scheduler.
pub fn cpu_seconds(root: u32) -> f64 {
    process_tree(root).into_iter().map(own_cpu_seconds).sum()
}

/// Returns the user and system CPU seconds of a process, excluding its descendants.
pub fn own_cpu_seconds(pid: u32) -> f64 {
    let ticks = stat_field(pid, 11).unwrap_or(0) + stat_field(pid, 12).unwrap_or(0);
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

/// Returns the user and system CPU seconds of the children that this process has waited for.
pub fn ended_children_cpu_seconds() -> f64 {
    let pid = std::process::id();
    let ticks = stat_field(pid, 13).unwrap_or(0) + stat_field(pid, 14).unwrap_or(0);
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

/// Returns the anonymous resident memory of a process and its descendants, in bytes.
pub fn rss_anon(root: u32) -> u64 {
    resident_bytes(root, "RssAnon:")
}

/// Returns the total resident memory of a process and its descendants, in bytes. Shared pages are counted once per
/// process.
pub fn rss(root: u32) -> u64 {
    resident_bytes(root, "VmRSS:")
}

fn resident_bytes(root: u32, kind: &str) -> u64 {
    let of = |pid: u32| {
        let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = text.lines().find_map(|l| l.strip_prefix(kind))?;
        line.trim()
            .strip_suffix(" kB")?
            .trim()
            .parse::<u64>()
            .ok()
            .map(|kib| kib * 1024)
    };
    process_tree(root).into_iter().filter_map(of).sum()
}
