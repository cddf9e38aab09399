//! Tests that the systemd unit `ops/glimpse.service` matches what the node needs.

use glimpse_config::Config;

const UNIT: &str = include_str!("../../../ops/glimpse.service");
const EDGE_UNIT: &str = include_str!("../../../ops/glimpse-edge.service");

/// System calls that the node makes but that systemd's `@system-service` lacks or the unit removes with `@resources`.
/// They fail unless the unit allows them explicitly.
const EXTRA_SYSCALLS: [(&str, &str); 3] = [
    ("mincore", "cache/src/pool/map.rs: is_resident"),
    ("prlimit64", "serve/open_files.rs: fit"),
    (
        "setrlimit",
        "serve/open_files.rs: fit, with other C libraries",
    ),
];

/// Returns all values of a key in the unit file, in order.
fn unit_values(key: &str) -> Vec<&'static str> {
    let assigned = |line: &'static str| line.strip_prefix(key)?.strip_prefix('=');
    UNIT.lines().filter_map(assigned).collect()
}

#[test]
fn systemd_unit_allows_needed_system_calls() {
    let filters = unit_values("SystemCallFilter");
    let [base, removed, added] = filters.as_slice() else {
        panic!("{filters:?}");
    };
    assert_eq!(
        (*base, *removed),
        ("@system-service", "~@privileged @resources")
    );
    let added: Vec<_> = added.split(' ').collect();
    assert_eq!(added.len(), EXTRA_SYSCALLS.len(), "{added:?}");
    for (call, user) in EXTRA_SYSCALLS {
        assert!(added.contains(&call), "{call}: {user}");
    }
}

#[test]
fn systemd_stop_timeout_exceeds_shutdown_time() {
    let values = unit_values("TimeoutStopSec");
    let seconds: u64 = values[0].strip_suffix('s').unwrap().parse().unwrap();
    // One drain timeout for transfers, one for the remaining steps, and a second each for the admin listener and as a
    // margin.
    let longest = 2 * Config::default().limits.drain_timeout.as_secs() + 2;
    assert!(longest < seconds, "{longest} {seconds}");
}

#[test]
fn systemd_does_not_restart_on_invalid_config() {
    // The unit must have no `ExecStartPre=`, because `RestartPreventExitStatus=` does not apply to its exit status.
    assert_eq!(unit_values("RestartPreventExitStatus"), ["2"]);
    assert!(unit_values("ExecStartPre").is_empty());
    assert!(unit_values("Environment").is_empty());
}

#[test]
fn denied_system_call_does_not_kill_qemu_img() {
    assert_eq!(unit_values("SystemCallErrorNumber"), ["EPERM"]);
}

#[test]
fn systemd_unit_restricts_umask_and_state_directory_mode() {
    assert_eq!(unit_values("UMask"), ["0027"]);
    assert_eq!(unit_values("StateDirectoryMode"), ["0700"]);
}

#[test]
fn systemd_waits_indefinitely_for_readiness() {
    assert_eq!(unit_values("Type"), ["notify"]);
    assert_eq!(unit_values("TimeoutStartSec"), ["infinity"]);
}

#[test]
fn edge_systemd_unit_matches_node_unit_except_paths() {
    let settings = |unit: &str| -> Vec<String> {
        let ignored = ["#", "Description=", "RuntimeDirectory="];
        unit.lines()
            .filter(|line| !ignored.iter().any(|start| line.starts_with(start)))
            .map(|line| {
                line.replace("glimpse-edge", "glimpse")
                    .replace("edge.toml", "glimpse.toml")
            })
            .collect()
    };
    // Only a node imports, and so needs to list the machine's addresses.
    let node_unit = UNIT.replace(" AF_NETLINK", "");
    assert_eq!(settings(EDGE_UNIT), settings(&node_unit));
}
