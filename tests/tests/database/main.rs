//! Nodes whose registry is in a database. Stage `database` starts a MariaDB, and a Galera of three for the tests of `nodes` and `galera`,
//! and installs the reference.

mod beside;
mod cutter;
mod faults;
mod galera;
mod kills;
mod moves;
mod nodes;
mod remains;
mod rows;
mod schema;
mod under_fire;

use glimpse_tests::{Database, Node, Setup, eventually};

/// Makes tests of functions of a database: one on SQLite, one on MariaDB.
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

/// A node on a database that is made ready for it.
async fn started(database: Database) -> (Node, Database) {
    let database = database.migrated();
    (Setup::new().on(&database).start().await, database)
}

/// What `/ready` says once it has that status.
async fn readiness(node: &Node, status: u16) -> String {
    eventually("another answer of /ready", async || {
        let answer = node.admin().call("GET", "/ready").attempt().await.ok()?;
        (answer.status == status).then(|| answer.text())
    })
    .await
}

/// What `glimpse registry check` finds, as lines.
async fn findings(node: &Node) -> String {
    let output = node.command(&["registry", "check"]).await;
    let is_well = output.stdout == "0 findings\n";
    assert_eq!(output.code, Some(i32::from(!is_well)), "{output:?}");
    assert!(output.stdout.ends_with(" findings\n"), "{output:?}");
    output.stdout
}

/// Records are as their rows, and those keep the rules.
async fn assert_sound(node: &Node) {
    assert_eq!(findings(node).await, "0 findings\n");
}

/// An image id that is easily told from others.
fn id(number: u32) -> String {
    format!("aaaaaaaa-0000-4000-8000-{number:012}")
}

/// What makes the row of a public image, as another service would.
fn new_image(id: &str, status: &str, created_at: &str) -> String {
    format!(
        "INSERT INTO images (id, name, status, created_at, deleted, min_disk, min_ram, visibility) \
         VALUES ('{id}', 'theirs', '{status}', '{created_at}', 0, 0, 0, 'public');"
    )
}
