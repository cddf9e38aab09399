//! Keeps nodes from blocking a Galera cluster while a dump is being loaded.
//!
//! A dump creates each table anew, locks it while it loads the rows, and creates its triggers afterwards. Galera does
//! not replicate that lock, so no other server can tell a slow load from a finished one. A trigger or a write for that
//! table would wait for the lock, the load would wait for that statement, and all other writes of the cluster would
//! queue behind the two. Only the triggers of a table show that its load has ended.

use crate::{
    connection::Connection,
    error::{Error, Result},
    migrate::missing_triggers,
};

pub(crate) async fn has_other_servers(db: &mut Connection) -> Result<bool> {
    if !db.is_galera() {
        return Ok(false);
    }
    let sql = "SHOW STATUS LIKE 'wsrep_cluster_size'";
    let Some(mut row) = db.query_row(sql, &[]).await? else {
        return Ok(false);
    };
    let (_name, size) = (row.text_or_empty(), row.text_or_empty());
    Ok(size.parse::<u32>().is_ok_and(|size| size > 1))
}

/// Returns the error that leaves missing triggers to the dump or to the operator.
pub(crate) fn missing_triggers_error() -> Error {
    let cause = "triggers are missing, and creating them while a dump is being loaded would block the Galera \
        cluster. If they are still missing once the dump has loaded, run `glimpse registry migrate`";
    Error::Schema(cause.to_owned())
}

/// Fails if one of Glance's tables may be loading. Call it after a transaction has written to them: from then on, Galera
/// aborts the transaction if a dump drops one of those tables.
pub(crate) async fn require_loaded_tables(db: &mut Connection) -> Result<()> {
    if db.is_galera() && !missing_triggers(db).await?.is_empty() {
        let cause = "triggers are missing, so a dump may be loading";
        return Err(Error::Conflict(cause.to_owned()));
    }
    Ok(())
}
