//! Tests for nodes that keep their registry in an SQL database.
//!
//! The `database` stage installs Glance and starts a MariaDB server. It also starts a three-node Galera cluster for the
//! tests in `nodes`, `proxies` and `galera`.

mod abandoned_imports;
mod alongside_glance;
mod bulk_load;
mod faults;
mod galera;
mod going_back;
mod holds;
mod image_host;
mod kills;
mod leftovers;
mod migration;
mod migration_under_load;
mod nodes;
mod old_images;
mod old_locations;
mod ordinary_events;
mod proxies;
mod purge;
mod rebuilt_nodes;
mod restored_dumps;
mod retention;
mod rows;
mod schema;
mod shared_files;
mod soft_deleted;
mod sql_fault_proxy;
mod statement_counts;
mod unprepared;
mod unsupported_stores;
mod urls;

use glimpse_tests::{Database, Node, Setup, eventually};

/// Generates two tests from each function that takes a database: one on SQLite and one on MariaDB.
macro_rules! on_both {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            #[tokio::test]
            #[ignore = "needs sqlite3: cargo xtask test --servers --stage database"]
            async fn on_sqlite() {
                super::$name(glimpse_tests::Database::sqlite()).await;
            }

            #[tokio::test]
            #[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
            async fn on_mariadb() {
                super::$name(glimpse_tests::Database::mysql()).await;
            }
        }
    )*};
}
use on_both;

/// Migrates the database and starts a node on it.
async fn migrate_and_start(database: Database) -> (Node, Database) {
    let database = database.migrated();
    (
        Setup::new().with_database(&database).start().await,
        database,
    )
}

/// Waits until `/ready` returns the given status, and returns the response body.
async fn wait_for_readiness(node: &Node, status: u16) -> String {
    eventually("another answer of /ready", async || {
        let response = node.admin().call("GET", "/ready").try_send().await.ok()?;
        (response.status == status).then(|| response.text())
    })
    .await
}

/// Runs `glimpse registry check` and returns its output.
async fn run_registry_check(node: &Node) -> String {
    let output = node.command(&["registry", "check"]).await;
    let is_healthy = output.stdout == "0 findings\n";
    assert_eq!(output.code, Some(i32::from(!is_healthy)), "{output:?}");
    assert!(output.stdout.ends_with(" findings\n"), "{output:?}");
    output.stdout
}

/// Asserts that the node's records match the table rows and that the rows satisfy all invariants.
async fn assert_consistent(node: &Node) {
    assert_eq!(run_registry_check(node).await, "0 findings\n");
}

/// Returns an easily recognizable image ID.
fn id(number: u32) -> String {
    format!("aaaaaaaa-0000-4000-8000-{number:012}")
}

/// Returns the SQL that inserts a public image the way another service would.
fn new_image(id: &str, status: &str, created_at: &str) -> String {
    format!(
        "INSERT INTO images (id, name, status, created_at, deleted, min_disk, min_ram, visibility) \
         VALUES ('{id}', 'theirs', '{status}', '{created_at}', 0, 0, 0, 'public');"
    )
}
