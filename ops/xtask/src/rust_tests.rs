//! Stages that run `cargo test`, each with its own selection of tests and its own budget.

use std::{process::Command, time::Duration};

use anyhow::Result;

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::{SUITES, Workspace},
};

/// Name filters for the property tests, which feed random input to a parser or a format.
const PROPERTIES: &[&str] = &[
    "conditional",
    "arbitrary_config_text_never_panics",
    "value_parsers_never_panic",
    "arbitrary_variables_never_panic",
    "damage",
    "digest::tests",
    "tests::random::",
    "image_view",
    "list_query",
    "location",
    "manifest::",
    "manifests::",
    "new_image",
    "patch",
    "policy::tests::language",
    "range",
    "timestamp",
    "input_splits_do_not_change_hashes",
    "delta_rebuilds_only_original_chunk",
    "length_check_ignores_stream_splitting",
    "chunk_parts_cover_whole_range",
];

/// Name filters for the tests on simulated storage that loses unsynced data or corrupts synced data.
const POWER_CUTS: &[&str] = &[
    "disk_faults_never_yield_wrong_bytes",
    "tests::power_cut::",
    "tests::crash::",
    "peer_copy_survives_power_loss",
    "power_cut_leaves_no_partial_object",
    "opening_manifest_store_removes_temporary_files",
    "power_loss_causes_only_misses",
    "single_node_keeps_writes_through_power_cuts",
    "any_power_cut_keeps_acknowledged_writes",
    "repeated_power_cuts_keep_acknowledged_writes",
];

/// The unit and API tests count as hung if none ends for this long: by default, and with `--full`.
const HANG_TIMEOUT: (Duration, Duration) = (Duration::from_mins(10), Duration::from_hours(2));

/// Runs the crates' own tests.
pub(crate) fn run_unit_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    let timeout = budget.select(HANG_TIMEOUT);
    command::run_tests_with_timeout(&mut crate_test_command(workspace), 500, &[], timeout)?;
    Ok(Outcome::Passed)
}

/// Runs every black-box test that does not have its own stage.
pub(crate) fn run_api_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let rounds = if budget == Budget::Full { "200" } else { "12" };
    // Many of these tests wait for a timeout, so use more threads than there are cores.
    let mut api = black_box_command(workspace);
    api.args(["--test", "api", "--", "--test-threads", "8"]);
    api.env("GLIMPSE_ERASED_DISKS", budget.select(("5", "200")));
    let timeout = budget.select(HANG_TIMEOUT);
    command::run_tests_with_timeout(&mut api, 710, &["cluster::", "edge::site::"], timeout)?;
    let mut model = black_box_command(workspace);
    model
        .args(["--test", "model", "--", "--nocapture"])
        .env("GLIMPSE_MODEL_ROUNDS", rounds);
    command::run_tests(&mut model, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Loads the metadata definitions that Glance installs.
pub(crate) fn run_metadefs_stage(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let files = tools::glance_venv(workspace)?.join("etc/glance/metadefs");
    let mut test = black_box_command(workspace);
    test.args(["--test", "api", "--", "--ignored"])
        .arg("glance_metadef_files_load")
        .env("GLIMPSE_METADEFS", files);
    command::run_tests(&mut test, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Compares `glimpse catalog sync` with a model, over seeded histories.
pub(crate) fn run_catalog_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let mut histories = black_box_command(workspace);
    histories.args(["--test", "api", "--", "--ignored", "catalog::histories::"]);
    histories.env("GLIMPSE_CATALOG_HISTORIES", budget.select(("100", "500")));
    command::run_tests(&mut histories, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Runs the unit and API tests that need external programs.
pub(crate) fn with_tools(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    run_with_tools(black_box_command(workspace).args(["--test", "api", "--"]))?;
    let with_git = ["git::tests::"];
    let mut tests = crate_test_command(workspace);
    tests.args(["--", "--ignored"]).args(with_git);
    command::run_tests(&mut tests, 1, &with_git)?;
    Ok(Outcome::Passed)
}

/// Installs the programs that the API tests in `with_tools` modules run, and runs those tests with `api`, a `cargo test`
/// command that already has its `--`.
pub(crate) fn run_with_tools(api: &mut Command) -> Result<()> {
    for (name, package) in [
        ("curl", "curl"),
        ("gpg", "gpg"),
        ("gpg-agent", "gpg-agent"),
        ("gpgv", "gpgv"),
        ("zip", "zip"),
        ("sqlite3", "sqlite3"),
        ("xz", "xz-utils"),
        ("zstd", "zstd"),
        ("bzip2", "bzip2"),
        ("genisoimage", "genisoimage"),
        ("xorriso", "xorriso"),
        ("sfdisk", "fdisk"),
        ("ip", "iproute2"),
        ("mkfs.ext4", "e2fsprogs"),
        ("qemu-img", "qemu-utils"),
    ] {
        tools::ensure_program(name, package)?;
    }
    api.env("GLIMPSE_FAKETIME", tools::ensure_faketime()?);
    command::run_tests(api.args(["--ignored", "with_tools::"]), 4, &[])
}

/// Runs the tests that kill a real node with `kill -9`, and the crates' simulated power failure tests.
pub(crate) fn run_crash_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let (rounds, points, faults) =
        budget.select((("100", "500", "1000"), ("2000", "50000", "10000")));
    let mut kills = black_box_command(workspace);
    kills
        .args(["--test", "crash", "--", "--nocapture"])
        .env("GLIMPSE_KILL_ROUNDS", rounds);
    command::run_tests(&mut kills, 1, &[])?;
    let mut cuts = crate_test_command(workspace);
    cuts.arg("--")
        .args(POWER_CUTS)
        .env("GLIMPSE_CRASH_POINTS", points)
        .env("GLIMPSE_FAULTS", faults);
    command::run_tests(&mut cuts, 10, POWER_CUTS)?;
    Ok(Outcome::Passed)
}

/// Runs the tests that corrupt each kind of file of real nodes by flipping a bit, truncating it or deleting it.
pub(crate) fn run_damage_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    // Fewer rounds would not apply every kind of damage to every kind of file.
    let mut rounds = black_box_command(workspace);
    rounds
        .args(["--test", "damage", "--", "--nocapture"])
        .env("GLIMPSE_DAMAGE_ROUNDS", budget.select(("324", "10000")));
    command::run_tests(&mut rounds, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Runs the crates' property tests with more cases, and sends malicious random requests to a node.
pub(crate) fn run_fuzz_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let (cases, seconds) = if budget == Budget::Full {
        ("100000", "600")
    } else {
        ("1024", "20")
    };
    let mut properties = crate_test_command(workspace);
    properties
        .arg("--")
        .args(PROPERTIES)
        .env("PROPTEST_CASES", cases);
    command::run_tests(&mut properties, 100, PROPERTIES)?;
    let mut requests = black_box_command(workspace);
    requests
        .args(["--test", "fuzz", "--", "--nocapture"])
        .env("GLIMPSE_FUZZ_SECONDS", seconds);
    command::run_tests(&mut requests, 5, &[])?;
    Ok(Outcome::Passed)
}

/// Returns a `cargo test` command for the crates' own tests.
///
/// Like [`black_box_command`], it selects the whole workspace. A different set of crates would enable different
/// features, and cargo would rebuild most dependencies. Only the benchmark suites are left out, which enable none.
pub(crate) fn crate_test_command(workspace: &Workspace) -> Command {
    let mut cargo = test_command(workspace);
    cargo.args(["--exclude", SUITES, "--lib", "--bins"]);
    for name in &workspace.tests {
        cargo.args(["--test", name]);
    }
    cargo
}

/// Returns a `cargo test` command with the path of the binary under test set. The caller adds the arguments that select
/// the black-box tests.
pub(crate) fn black_box_command(workspace: &Workspace) -> Command {
    let mut cargo = test_command(workspace);
    cargo.env("GLIMPSE_BIN", workspace.binary());
    cargo
}

/// Returns a `cargo test` command for the whole workspace, which prints the CPU time of each test binary.
fn test_command(workspace: &Workspace) -> Command {
    // A JSON array of strings is also valid TOML.
    let runner = serde_json::json!([workspace.path("ops/xtask/cpu-time.sh").to_string_lossy()]);
    let mut cargo = workspace.cargo();
    cargo.args(["test", "--workspace", "--config"]);
    cargo.arg(format!("target.'cfg(unix)'.runner={runner}"));
    cargo
}
