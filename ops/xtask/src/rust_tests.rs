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
    "no_text_breaks_the_reader_of_the_file",
    "no_text_breaks_the_readers_of_values",
    "no_variable_breaks_the_reader_of_the_environment",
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
    "it_does_not_care_where_the_data_is_cut",
    "a_chunk_is_rebuilt_from_held_chunks_and_a_damaged_delta_yields_no_other",
    "damaged_tables_give_the_same_result_in_any_pieces",
    "the_parts_of_the_chunks_make_up_the_range",
];

/// Name filters for the tests on simulated storage that loses unsynced data or corrupts synced data.
const POWER_CUTS: &[&str] = &[
    "no_fault_of_the_disks_lets_a_wrong_byte_out",
    "tests::power_cut::",
    "tests::crash::",
    "a_peer_keeps_its_copy_through_a_power_cut",
    "after_a_power_cut_an_object_is_absent_or_whole",
    "leftovers_of_a_crash_are_removed_at_start",
    "a_power_cut_costs_misses_and_nothing_else",
    "one_node_keeps_what_it_acknowledged_through_power_cuts",
    "a_cut_at_any_operation_loses_nothing_acknowledged",
    "cuts_again_and_again_lose_nothing_acknowledged",
];

/// Name filters for the API tests that start clusters. A node that gets too little CPU time misses heartbeats, so these
/// tests run separately from the others, and only a few at a time.
const CLUSTERS: &[&str] = &[
    "cluster::",
    "edge::site_certificates::",
    "edge::site::",
    "cache::a_deleted_image_leaves_the_caches_of_all_nodes_also_of_one_that_was_away",
    "cache::what_is_asked_of_all_nodes_is_done_and_told_by_all_of_them",
    "edge::link::a_boot_overtakes_a_prefetch_of_its_own_chunk_also_where_another_edge_owns_it",
    "node_endpoints::any_node_of_a_cluster_serves_tickets_and_boots_until_it_is_alone",
    "notifications::a_cluster_records_events_until_its_last_node_has_notifications_off",
    "notifications::no_event_is_lost_when_the_publisher_or_the_leader_is_killed",
    "glance_download::a_cluster_leaves_the_import_to_the_node_that_has_the_token",
    "glance_download::a_cluster_fails_the_import_when_the_node_with_the_token_is_killed",
    "replicate::an_upload_that_was_cut_goes_on_at_its_byte_in_the_next_run_through_any_node_and_sends_only_what_is_missing",
    "site_replicator::one_node_of_a_cluster_acts_and_another_deletes_what_that_one_has_put",
    "workers::a_paused_reaper_removes_nothing_on_any_node_nor_after_a_kill",
    "workers::each_node_audits_what_lies_on_its_own_disk",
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
    let with_git = ["git::tests::", "runner::tests::"];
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
