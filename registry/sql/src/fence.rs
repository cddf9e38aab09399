//! Keeps Glance from writing to a database whose registry is closed. Each of its writes goes through the inbox, so one more
//! trigger there fails them all; and that is only made once those that are under way have ended.

use crate::{connection::Connection, error::Result, target::Dialect};

const WHY: &str = "The image registry has moved: see glimpse registry reopen --help";

/// Nodes pass it on a server. In SQLite nobody does, so they take it down within their transactions.
pub(crate) async fn raise(db: &mut Connection) -> Result<()> {
    let there = crate::migrate::names(db, "trigger").await?;
    if there.contains("glimpse_fence") {
        return Ok(());
    }
    let body = match db.dialect() {
        Dialect::Sqlite => format!("BEGIN SELECT RAISE(ABORT, '{WHY}'); END"),
        Dialect::MySql => {
            format!(
                "IF @glimpse IS NULL THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = '{WHY}'; END IF"
            )
        }
    };
    let sql =
        format!("CREATE TRIGGER glimpse_fence BEFORE INSERT ON glimpse_inbox FOR EACH ROW {body}");
    db.script(&sql).await
}

pub(crate) async fn lower(db: &mut Connection) -> Result<()> {
    db.script("DROP TRIGGER IF EXISTS glimpse_fence").await
}
