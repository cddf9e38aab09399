//! Stages that run `cargo test`, each with its own selection of tests and its own budget.

use std::process::Command;

use anyhow::Result;

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Name filters for the property tests, which feed random input to a parser or a format.
const PROPERTIES: &[&str] = &[
    "conditional",
    "_breaks_the_reader",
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
    "where_the_data_is_cut",
];

/// Name filters for the tests on simulated storage that loses unsynced data or corrupts synced data.
const POWER_CUTS: &[&str] = &[
    "no_fault_of_the_disks",
    "tests::power_cut::",
    "power_cut",
    "crash",
    "a_cut_at_any",
    "cuts_again",
];

/// Name filters for the API tests that start clusters. A node that gets too little CPU time misses heartbeats, so these
/// tests run separately from the others, and only a few at a time.
const CLUSTERS: &[&str] = &[
    "backup::",
    "build_identity::",
    "cluster::",
    "cluster_health::",
    "join_tokens::",
    "site_certificates::",
    "data_loss::clusters_",
    "durable_uploads::",
    "erased_disks::",
    "node_local_stores::",
    "membership::",
    "single_fetch::",
    "replicas::",
    "rolling::",
    "thundering_herd::",
    "maintenance::",
    "edge::site::",
    "cache::a_deleted_image_leaves_the_caches_of_all_nodes",
    "cache::what_is_asked_of_all_nodes",
    "edge::link::a_boot_overtakes_a_prefetch_of_its_own_chunk",
    "for_edges::any_node_of_a_cluster",
    "notifications::a_cluster_records_events",
    "notifications::no_event_is_lost_when_the_publisher_or_the_leader",
    "regions::a_cluster_",
    "replicate::an_upload_that_was_cut",
    "sites::one_node_of_a_cluster",
    "workers::a_paused_reaper",
    "workers::each_node_audits",
];

/// Runs the crates' own tests, including documentation examples.
pub(crate) fn unit(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    command::run_tests(&mut crates(workspace), 500, &[])?;
    command::run(workspace.cargo().args(["test", "--workspace", "--doc"]))?;
    Ok(Outcome::Passed)
}

/// Runs every black-box test that does not have its own stage.
pub(crate) fn api(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let rounds = if budget == Budget::Full { "200" } else { "12" };
    // Many of these tests wait for a timeout, so use more threads than there are cores.
    let mut api = black_box(workspace);
    api.args(["--test", "api", "--", "--test-threads", "8"]);
    api.args(CLUSTERS.iter().flat_map(|name| ["--skip", name]));
    command::run_tests(&mut api, 650, &[])?;
    let mut clusters = black_box(workspace);
    clusters.args(["--test", "api", "--", "--test-threads", "4"]);
    clusters.env("GLIMPSE_ERASED_DISKS", budget.select(("5", "200")));
    command::run_tests(clusters.args(CLUSTERS), 60, CLUSTERS)?;
    let mut model = black_box(workspace);
    model
        .args(["--test", "model", "--", "--nocapture"])
        .env("GLIMPSE_MODEL_ROUNDS", rounds);
    command::run_tests(&mut model, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Runs the unit and API tests that need external programs.
pub(crate) fn with_tools(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    run_with_tools(black_box(workspace).args(["--test", "api", "--"]))?;
    let with_git = ["git::tests::", "runner::tests::resuming"];
    let mut tests = crates(workspace);
    tests.args(["--", "--ignored"]).args(with_git);
    command::run_tests(&mut tests, 2, &with_git)?;
    Ok(Outcome::Passed)
}

/// Installs the programs that the API tests in `with_tools` modules run, and runs those tests with `api`, a `cargo test`
/// command that already has its `--`.
pub(crate) fn run_with_tools(api: &mut Command) -> Result<()> {
    for (name, package) in [
        ("curl", "curl"),
        ("zip", "zip"),
        ("xz", "xz-utils"),
        ("zstd", "zstd"),
        ("bzip2", "bzip2"),
        ("genisoimage", "genisoimage"),
        ("xorriso", "xorriso"),
        ("sfdisk", "fdisk"),
        ("qemu-img", "qemu-utils"),
    ] {
        tools::ensure_program(name, package)?;
    }
    command::run_tests(api.args(["--ignored", "with_tools::"]), 4, &[])
}

/// Runs the tests that kill a real node with `kill -9`, and the crates' simulated power failure tests.
pub(crate) fn crash(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let (rounds, points, faults) =
        budget.select((("100", "500", "1000"), ("2000", "50000", "10000")));
    let mut kills = black_box(workspace);
    kills
        .args(["--test", "crash", "--", "--nocapture"])
        .env("GLIMPSE_KILL_ROUNDS", rounds);
    command::run_tests(&mut kills, 1, &[])?;
    let mut cuts = crates(workspace);
    cuts.arg("--")
        .args(POWER_CUTS)
        .env("GLIMPSE_CRASH_POINTS", points)
        .env("GLIMPSE_FAULTS", faults);
    command::run_tests(&mut cuts, 10, POWER_CUTS)?;
    Ok(Outcome::Passed)
}

/// Runs the tests that corrupt each kind of file of real nodes by flipping a bit, truncating it or deleting it.
pub(crate) fn damage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let mut rounds = black_box(workspace);
    rounds
        .args(["--test", "damage", "--", "--nocapture"])
        .env("GLIMPSE_DAMAGE_ROUNDS", budget.select(("300", "10000")));
    command::run_tests(&mut rounds, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Tests the load harness: what it reports about the node and about itself.
pub(crate) fn harness(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let mut harness = black_box(workspace);
    // Each test puts load on its own node. In parallel they would distort each other's measurements.
    harness.args(["--test", "harness", "--", "--test-threads", "1"]);
    command::run_tests(&mut harness, 15, &[])?;
    Ok(Outcome::Passed)
}

/// Runs the crates' property tests with more cases, and sends malicious random requests to a node.
pub(crate) fn fuzz(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let (cases, seconds) = if budget == Budget::Full {
        ("100000", "600")
    } else {
        ("1024", "20")
    };
    let mut properties = crates(workspace);
    properties
        .arg("--")
        .args(PROPERTIES)
        .env("PROPTEST_CASES", cases);
    command::run_tests(&mut properties, 100, PROPERTIES)?;
    let mut requests = black_box(workspace);
    requests
        .args(["--test", "fuzz", "--", "--nocapture"])
        .env("GLIMPSE_FUZZ_SECONDS", seconds);
    command::run_tests(&mut requests, 5, &[])?;
    Ok(Outcome::Passed)
}

/// Returns a `cargo test` command for the crates' own tests.
///
/// Like [`black_box`], it always selects the whole workspace. A different set of crates would enable different
/// features, and cargo would rebuild most dependencies.
pub(crate) fn crates(workspace: &Workspace) -> Command {
    let mut cargo = workspace.cargo();
    cargo.args(["test", "--workspace", "--lib", "--bins"]);
    for name in &workspace.tests {
        cargo.args(["--test", name]);
    }
    cargo
}

/// Returns a `cargo test` command with the path of the binary under test set. The caller adds the arguments that select
/// the black-box tests.
pub(crate) fn black_box(workspace: &Workspace) -> Command {
    let mut cargo = workspace.cargo();
    cargo
        .args(["test", "--workspace"])
        .env("GLIMPSE_BIN", workspace.binary());
    cargo
}
