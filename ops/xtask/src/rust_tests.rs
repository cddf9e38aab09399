//! Stages that are `cargo test` with another choice of tests and another budget.

use std::process::Command;

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Modules whose tests throw random input at a parser or a format, by parts of their paths.
const PROPERTIES: &[&str] = &[
    "conditional",
    "config::tests",
    "damage",
    "digest::tests",
    "format::tests::random",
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

/// Tests on storage that loses what was not synced, or damages what was, by parts of their paths.
const POWER_CUTS: &[&str] = &[
    "no_fault_of_the_disks",
    "data::tests::power_cut",
    "power_cut",
    "crash",
    "a_cut_at_any",
    "cuts_again",
];

/// The API tests that start clusters, by parts of their names. A node that gets too little CPU time misses heartbeats, so these run apart
/// from the other tests, and few at a time.
const CLUSTERS: &[&str] = &[
    "backup::",
    "cluster::",
    "data_loss::clusters_",
    "elsewhere::",
    "membership::",
    "once::",
    "replicas::",
    "rolling::",
    "storms::",
    "upkeep::",
    "edge::site::",
    "cache::a_deleted_image_leaves_the_caches_of_all_nodes",
    "cache::what_is_asked_of_all_nodes",
    "edge::link::a_boot_overtakes_a_prefetch_of_its_own_chunk",
    "for_edges::any_node_of_a_cluster",
    "replicate::an_upload_that_was_cut",
    "sites::one_node_of_a_cluster",
    "workers::a_paused_reaper",
    "workers::each_node_audits",
];

/// Tests inside the crates, documentation examples included.
pub(crate) fn unit(workspace: &Workspace, _budget: Budget) -> Result<Outcome, String> {
    command::run_tests(&mut crates(workspace), 500, &[])?;
    command::run(workspace.cargo().args(["test", "--workspace", "--doc"]))?;
    Ok(Outcome::Passed)
}

/// Every black-box test that is not a stage of its own.
pub(crate) fn api(workspace: &Workspace, budget: Budget) -> Result<Outcome, String> {
    workspace.build()?;
    let rounds = if budget == Budget::Full { "200" } else { "12" };
    // Many of these wait for a time limit to pass, so more of them than cores may run.
    let mut api = black_box(workspace);
    api.args(["--test", "api", "--", "--test-threads", "8"]);
    api.args(CLUSTERS.iter().flat_map(|name| ["--skip", name]));
    command::run_tests(&mut api, 650, &[])?;
    let mut clusters = black_box(workspace);
    clusters.args(["--test", "api", "--", "--test-threads", "4"]);
    command::run_tests(clusters.args(CLUSTERS), 60, CLUSTERS)?;
    let mut model = black_box(workspace);
    model
        .args(["--test", "model", "--", "--nocapture"])
        .env("GLIMPSE_MODEL_ROUNDS", rounds);
    command::run_tests(&mut model, 1, &[])?;
    Ok(Outcome::Passed)
}

/// The unit and API tests that run other programs.
pub(crate) fn with_tools(workspace: &Workspace, _budget: Budget) -> Result<Outcome, String> {
    workspace.build()?;
    run_with_tools(black_box(workspace).args(["--test", "api", "--"]))?;
    let git = ["--", "--ignored", "git::tests::"];
    command::run_tests(crates(workspace).args(git), 1, &[])?;
    Ok(Outcome::Passed)
}

/// Installs the programs that the API tests in `with_tools` modules run, and runs those tests with `api`, a `cargo test`
/// command that already has its `--`.
pub(crate) fn run_with_tools(api: &mut Command) -> Result<(), String> {
    for (name, package) in [
        ("curl", "curl"),
        ("zip", "zip"),
        ("xz", "xz-utils"),
        ("zstd", "zstd"),
        ("bzip2", "bzip2"),
        ("qemu-img", "qemu-utils"),
    ] {
        tools::program(name, package)?;
    }
    command::run_tests(api.args(["--ignored", "with_tools::"]), 4, &[])
}

/// kill -9 of the real node, and power cuts inside the crates.
pub(crate) fn crash(workspace: &Workspace, budget: Budget) -> Result<Outcome, String> {
    workspace.build()?;
    let (rounds, points, faults) = budget.of((("100", "500", "1000"), ("2000", "50000", "10000")));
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

/// A flipped bit, a cut or a removal in each kind of file of real nodes.
pub(crate) fn damage(workspace: &Workspace, budget: Budget) -> Result<Outcome, String> {
    workspace.build()?;
    let mut rounds = black_box(workspace);
    rounds
        .args(["--test", "damage", "--", "--nocapture"])
        .env("GLIMPSE_DAMAGE_ROUNDS", budget.of(("300", "10000")));
    command::run_tests(&mut rounds, 1, &[])?;
    Ok(Outcome::Passed)
}

/// The load harness: what it says of the node, and of itself.
pub(crate) fn harness(workspace: &Workspace, _budget: Budget) -> Result<Outcome, String> {
    workspace.build()?;
    let mut harness = black_box(workspace);
    // Each loads a node of its own: side by side they would measure each other.
    harness.args(["--test", "harness", "--", "--test-threads", "1"]);
    command::run_tests(&mut harness, 13, &[])?;
    Ok(Outcome::Passed)
}

/// Random input: the property tests of the crates with more cases, hostile requests to the node.
pub(crate) fn fuzz(workspace: &Workspace, budget: Budget) -> Result<Outcome, String> {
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

/// `cargo test` over what the crates test of themselves.
///
/// Always of the whole workspace, as [`black_box`] is too: of another choice of crates cargo would build most
/// dependencies anew, for other features of theirs.
pub(crate) fn crates(workspace: &Workspace) -> Command {
    let mut cargo = workspace.cargo();
    cargo.args(["test", "--workspace", "--lib", "--bins"]);
    for name in &workspace.tests {
        cargo.args(["--test", name]);
    }
    cargo
}

/// `cargo test` over the black-box tests, told which binary they test. Which of them is for the caller to say.
pub(crate) fn black_box(workspace: &Workspace) -> Command {
    let mut cargo = workspace.cargo();
    cargo
        .args(["test", "--workspace"])
        .env("GLIMPSE_BIN", workspace.binary());
    cargo
}
