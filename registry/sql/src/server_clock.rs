//! Reads the database server's clock, with which a node can confirm a correction of its own.

use std::time::Duration;

use crate::{Config, connection::Connection, error::Result, target::Dialect};

/// Returns the server's time since the Unix epoch, in whole seconds. SQLite has no clock of its own.
pub async fn read_server_clock(config: &Config) -> Result<Option<Duration>> {
    if config.target.dialect() == Dialect::Sqlite {
        return Ok(None);
    }

    let mut db = Connection::new(&config.target, config);
    db.connect().await?;
    let row = db
        .query_row("SELECT CAST(UNIX_TIMESTAMP() AS SIGNED)", &[])
        .await;
    db.close().await;

    let seconds = row?.and_then(|mut row| u64::try_from(row.int()?).ok());
    Ok(seconds.map(Duration::from_secs))
}
