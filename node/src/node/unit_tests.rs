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
fn values(key: &str) -> Vec<&'static str> {
    let assigned = |line: &'static str| line.strip_prefix(key)?.strip_prefix('=');
    UNIT.lines().filter_map(assigned).collect()
}

#[test]
fn the_unit_allows_every_system_call_that_the_node_makes() {
    let filters = values("SystemCallFilter");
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
fn the_units_patience_is_longer_than_the_longest_stop() {
    let values = values("TimeoutStopSec");
    let seconds: u64 = values[0].strip_suffix('s').unwrap().parse().unwrap();
    // One drain timeout for transfers, one for the remaining steps, and a second each for the admin listener and as a
    // margin.
    let longest = 2 * Config::default().limits.drain_timeout.as_secs() + 2;
    assert!(longest < seconds, "{longest} {seconds}");
}

#[test]
fn a_wrong_configuration_is_not_tried_again_and_nothing_overrides_the_file() {
    // The unit must have no `ExecStartPre=`, because `RestartPreventExitStatus=` does not apply to its exit status.
    assert_eq!(values("RestartPreventExitStatus"), ["2"]);
    assert!(values("ExecStartPre").is_empty());
    assert!(values("Environment").is_empty());
}

#[test]
fn a_denied_system_call_does_not_kill_qemu_img() {
    assert_eq!(values("SystemCallErrorNumber"), ["EPERM"]);
}

#[test]
fn the_group_can_read_image_files_but_not_the_data_directory() {
    assert_eq!(values("UMask"), ["0027"]);
    assert_eq!(values("StateDirectoryMode"), ["0700"]);
}

#[test]
fn the_unit_waits_for_the_nodes_report_however_long_its_recovery_takes() {
    assert_eq!(values("Type"), ["notify"]);
    assert_eq!(values("TimeoutStartSec"), ["infinity"]);
}

#[test]
fn the_edges_unit_differs_only_in_its_configuration_and_directories() {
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
    assert_eq!(settings(EDGE_UNIT), settings(UNIT));
}
