//! The fence: a trigger that keeps Glance from writing to a database whose registry is closed.
//!
//! Every write by Glance inserts into the inbox table, so one trigger on that table makes them all fail. The server
//! creates the trigger only after the writes in progress have finished.

use crate::{
    connection::Connection,
    error::{Error, Result},
    target::Dialect,
};

const FENCE_MESSAGE: &str = "The image registry has moved: see glimpse registry reopen --help";

/// Creates the fence trigger unless it exists. On MySQL, nodes' transactions are exempt from it. SQLite has no such
/// exemption, so nodes drop the trigger inside their own transactions.
pub(crate) async fn create_write_blocking_trigger(db: &mut Connection) -> Result<()> {
    let triggers = db.schema_object_names("trigger").await?;
    if triggers.contains("glimpse_fence") {
        return Ok(());
    }
    let body = match db.dialect() {
        Dialect::Sqlite => format!("BEGIN SELECT RAISE(ABORT, '{FENCE_MESSAGE}'); END"),
        Dialect::MySql => {
            format!(
                "IF @glimpse IS NULL THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = '{FENCE_MESSAGE}'; END IF"
            )
        }
    };
    let sql =
        format!("CREATE TRIGGER glimpse_fence BEFORE INSERT ON glimpse_inbox FOR EACH ROW {body}");
    db.execute_script(&sql).await
}

pub(crate) async fn drop_write_blocking_trigger(db: &mut Connection) -> Result<()> {
    db.execute_script("DROP TRIGGER IF EXISTS glimpse_fence")
        .await
}

/// Fails if the server would refuse to create or drop a trigger for this user.
///
/// It tries to create a trigger on a table that does not exist. The server checks privileges first and then reports the
/// missing table, so nothing is changed or locked.
pub(crate) async fn check_trigger_privilege(db: &mut Connection) -> Result<()> {
    if db.dialect() == Dialect::Sqlite {
        return Ok(());
    }
    let sql = "CREATE TRIGGER glimpse_probe BEFORE INSERT ON glimpse_no_such_table FOR EACH ROW SET @glimpse = 1";
    match db.execute_script(sql).await {
        Err(Error::Schema(_)) => Ok(()),
        Err(Error::Refused(cause)) => Err(Error::Refused(format!(
            "this user cannot create triggers, which a migration and a cut-over need: {cause}"
        ))),
        other => other,
    }
}
