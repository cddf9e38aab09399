//! Stages `database-mariadb` and `database-galera`: nodes on SQLite, MariaDB and Galera, also alongside Glance.

use std::{path::PathBuf, process::Command};

use anyhow::Result;

use crate::{
    command,
    rust_tests::{black_box, run_with_tools},
    stage::{Budget, Outcome},
    stores::Servers,
    tools,
    workspace::Workspace,
};

/// Modules of the API tests that mainly exercise the metadata backend.
const AREAS: &[&str] = &[
    "actions::",
    "create::",
    "delete::",
    "etag::",
    "list::",
    "members::",
    "metadefs::",
    "tags::",
    "tasks::",
];
/// A subset of the API test modules for Galera, where creating each test's tables is slow.
const GALERA_AREAS: &[&str] = &["etag::", "members::", "tags::"];

/// API tests that depend on the log, tables or data directory of the replicated backend. They are skipped on SQL
/// backends.
const REPLICATED_ONLY_TESTS: &[&str] = &[
    "backup::a_new_cluster_begins_with_what_a_backup_has_and_takes_the_stores",
    "backup::a_new_cluster_removes_nothing_that_was_written_after_its_backup",
    "a_byte_flipped_in_the_tables_is_never_served_as_a_record",
    "what_keeps_a_node_from_starting_is_also_a_line_of_its_log",
    "a_lost_registry_is_refused_and_costs_no_data",
    // These tests join new nodes to a node that started standalone.
    "a_node_that_began_alone_grows_to_three_and_they_go_on_without_it",
    "what_a_node_had_alone_is_copied_to_who_joins_and_is_not_drained_below_the_rule",
    "what_a_node_has_from_the_time_when_it_was_alone_counts_as_its_own",
    // In a SQL database a location keeps its store's name, because Glance identifies the store by that name.
    "a_store_under_another_name_is_told_and_loses_nothing",
];

/// API tests that use names differing only in case. They are skipped on MySQL, whose keys treat such names as equal.
const CASE_SENSITIVE_TESTS: &[&str] = &["tags_are_made_shown_renamed_and_removed_one_by_one"];

/// Starts the given number of MariaDB servers. They run until the returned value is dropped.
pub(crate) fn mariadb(workspace: &Workspace, servers: &str) -> Result<Servers> {
    let settings = [("MARIADB_PORT", "10500"), ("MARIADB_NODES", servers)];
    Servers::start(workspace, &["tests/servers/mariadb.sh"], &settings)
}

fn root_gap() -> Option<Outcome> {
    let reason = "its servers and its full disk need root";
    (!tools::is_root()).then(|| Outcome::gap("database", reason))
}

/// Builds the node, installs sqlite3 and Glance, and returns Glance's virtual environment.
fn prepare_programs(workspace: &Workspace) -> Result<PathBuf> {
    workspace.build()?;
    tools::ensure_program("sqlite3", "sqlite3")?;
    tools::glance_venv(workspace)
}

/// Returns a `cargo test` command that runs one test binary against `servers`.
fn tests(workspace: &Workspace, servers: &Servers, program: &str, threads: &str) -> Command {
    let mut tests = black_box(workspace);
    tests
        .args(["--test", program, "--", "--test-threads", threads])
        .envs(servers.variables.clone());
    tests
}

/// Runs these areas of the API tests on a metadata backend; with `--full`, all areas.
fn api(
    workspace: &Workspace,
    budget: Budget,
    servers: &Servers,
    backend: &str,
    areas: &[&str],
) -> Result<()> {
    let on_backend = || {
        let mut api = tests(workspace, servers, "api", "8");
        api.env("GLIMPSE_TEST_REGISTRY", backend);
        api
    };
    let mut api = on_backend();
    let areas = budget.select((areas, &[]));
    let skipped = REPLICATED_ONLY_TESTS
        .iter()
        .chain(CASE_SENSITIVE_TESTS.iter().filter(|_| backend == "mysql"));
    api.args(areas)
        .args(skipped.flat_map(|name| ["--skip", name]));
    command::run_tests(&mut api, budget.select((15, 600)), areas)?;
    match budget {
        Budget::Standard => Ok(()),
        Budget::Full => run_with_tools(&mut on_backend()),
    }
}

fn conformance(workspace: &Workspace, servers: &Servers) -> Result<()> {
    let mut tests = tests(workspace, servers, "conformance", "3");
    command::run_tests(tests.arg("--ignored"), 3, &["mysql"])
}

pub(crate) fn mariadb_and_sqlite(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if let Some(gap) = root_gap() {
        return Ok(gap);
    }
    let reference = prepare_programs(workspace)?;
    let single = mariadb(workspace, "1")?;
    conformance(workspace, &single)?;
    let mut nodes = tests(workspace, &single, "database", "3");
    nodes
        .args(["--ignored", "--skip", "galera::"])
        .env("GLIMPSE_REFERENCE", &reference)
        .env("GLIMPSE_KILL_ROUNDS", budget.select(("8", "200")))
        .env("GLIMPSE_FIRE_IMAGES", budget.select(("2000", "100000")))
        .env("GLIMPSE_BESIDE_SECONDS", budget.select(("10", "600")));
    command::run_tests(
        &mut nodes,
        40,
        &[
            "alongside_glance",
            "faults",
            "kills",
            "migration",
            "soft_deleted",
            "rows",
            "migration_under_load",
        ],
    )?;
    api(workspace, budget, &single, "sqlite", AREAS)?;
    api(workspace, budget, &single, "mysql", AREAS)?;
    Ok(Outcome::Passed)
}

pub(crate) fn galera(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if let Some(gap) = root_gap() {
        return Ok(gap);
    }
    let reference = prepare_programs(workspace)?;
    let galera = mariadb(workspace, "3")?;
    conformance(workspace, &galera)?;
    let mut shared = tests(workspace, &galera, "database", "2");
    let names: &[&str] = budget.select((
        &[
            "nodes::",
            "migration::round_trip_migration_preserves_all_records",
            "soft_deleted::export_to_original_database_duplicates_no_rows",
        ][..],
        &[
            "nodes::",
            "migration::",
            "soft_deleted::",
            "migration_under_load::",
        ],
    ));
    shared
        .args(["--ignored", "--skip", "on_sqlite"])
        .args(names)
        .env("GLIMPSE_REFERENCE", &reference);
    command::run_tests(&mut shared, 4, &["nodes", "migration", "soft_deleted"])?;
    api(workspace, budget, &galera, "mysql", GALERA_AREAS)?;
    let mut last = tests(workspace, &galera, "database", "1");
    command::run_tests(last.args(["--ignored", "galera::"]), 4, &[])?;
    Ok(Outcome::Passed)
}
