//! Stages `database-mariadb` and `database-galera`: nodes on SQLite, MariaDB and Galera, also alongside Glance.

use std::{path::PathBuf, process::Command};

use anyhow::Result;

use crate::{
    command,
    rust_tests::{black_box_command, run_with_tools},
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
    "backup::restored_cluster_takes_over_stores",
    "backup::restored_cluster_keeps_data_newer_than_backup",
    "corrupt_registry_record_is_never_served",
    "startup_failure_is_logged",
    "lost_registry_prevents_startup_without_data_loss",
    "restore_recovers_backup",
    // These tests join new nodes to a node that started standalone.
    "grown_cluster_survives_removal_of_founder",
    "drain_preserves_required_copies_of_standalone_data",
    "standalone_data_stays_attributed_to_its_node",
    // In a SQL database a location keeps its store's name, because Glance identifies the store by that name.
    "renamed_store_keeps_its_data",
];

/// API tests that are skipped on MySQL.
const NON_MYSQL_TESTS: &[&str] = &[
    // MySQL's keys treat names that differ only in case as equal.
    "tags_support_crud_operations",
    // A node without `cluster.listen` cannot know which images the other nodes on its database have used.
    "list_reports_last_use_and_its_limits",
    "search_returns_each_image_once",
];

/// Starts the given number of MariaDB servers. They run until the returned value is dropped.
pub(crate) fn start_mariadb(workspace: &Workspace, servers: &str) -> Result<Servers> {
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
fn test_command(workspace: &Workspace, servers: &Servers, program: &str, threads: &str) -> Command {
    let mut tests = black_box_command(workspace);
    tests
        .args(["--test", program, "--", "--test-threads", threads])
        .envs(servers.variables.clone());
    tests
}

/// Runs these areas of the API tests on a metadata backend; with `--full`, all areas.
fn run_api_tests(
    workspace: &Workspace,
    budget: Budget,
    servers: &Servers,
    backend: &str,
    areas: &[&str],
) -> Result<()> {
    let on_backend = || {
        let mut api = test_command(workspace, servers, "api", "8");
        api.env("GLIMPSE_TEST_REGISTRY", backend);
        api
    };
    let mut api = on_backend();
    let areas = budget.select((areas, &[]));
    let unsupported = if backend == "mysql" {
        NON_MYSQL_TESTS
    } else {
        &[]
    };
    let skipped = REPLICATED_ONLY_TESTS.iter().chain(unsupported);
    api.args(areas)
        .args(skipped.flat_map(|name| ["--skip", name]));
    command::run_tests(&mut api, budget.select((15, 600)), areas)?;
    match budget {
        Budget::Standard => Ok(()),
        Budget::Full => run_with_tools(&mut on_backend()),
    }
}

fn run_conformance_tests(workspace: &Workspace, servers: &Servers) -> Result<()> {
    let mut tests = test_command(workspace, servers, "conformance", "3");
    command::run_tests(tests.arg("--ignored"), 3, &["mysql"])
}

pub(crate) fn run_mariadb_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if let Some(gap) = root_gap() {
        return Ok(gap);
    }
    let reference = prepare_programs(workspace)?;
    let single = start_mariadb(workspace, "1")?;
    run_conformance_tests(workspace, &single)?;
    let mut nodes = test_command(workspace, &single, "database", "3");
    nodes
        .args(["--ignored", "--skip", "galera::"])
        .env("GLIMPSE_REFERENCE", &reference)
        .env("GLIMPSE_FAKETIME", tools::ensure_faketime()?)
        .env("GLIMPSE_KILL_ROUNDS", budget.select(("8", "200")))
        .env("GLIMPSE_LEFTOVERS_SECONDS", budget.select(("60", "600")))
        .env("GLIMPSE_FIRE_IMAGES", budget.select(("2000", "100000")))
        .env("GLIMPSE_BESIDE_SECONDS", budget.select(("10", "600")));
    command::run_tests(
        &mut nodes,
        40,
        &[
            "alongside_glance",
            "faults",
            "kills",
            "leftovers",
            "ordinary_events",
            "migration",
            "soft_deleted",
            "rows",
            "migration_under_load",
        ],
    )?;
    run_api_tests(workspace, budget, &single, "sqlite", AREAS)?;
    run_api_tests(workspace, budget, &single, "mysql", AREAS)?;
    Ok(Outcome::Passed)
}

pub(crate) fn run_galera_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if let Some(gap) = root_gap() {
        return Ok(gap);
    }
    let reference = prepare_programs(workspace)?;
    let galera = start_mariadb(workspace, "3")?;
    run_conformance_tests(workspace, &galera)?;
    let mut shared = test_command(workspace, &galera, "database", "2");
    let names: &[&str] = budget.select((
        &[
            "nodes::",
            "proxies::",
            "migration::round_trip_migration_preserves_all_records",
            "soft_deleted::export_to_original_database_duplicates_no_rows",
        ][..],
        &[
            "nodes::",
            "proxies::",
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
    run_api_tests(workspace, budget, &galera, "mysql", GALERA_AREAS)?;
    let mut last = test_command(workspace, &galera, "database", "1");
    command::run_tests(last.args(["--ignored", "galera::"]), 5, &[])?;
    Ok(Outcome::Passed)
}
