//! Finds out from the database alone whether a node is using it.
//!
//! A running node renews its leases on singleton tasks, and releases them when it stops. A node that was killed leaves
//! its leases behind, so only a renewal proves that it runs. No clocks are compared.

use std::time::Duration;

use glimpse_registry::{
    cluster::Duty,
    record::{Key, Record},
};
use tokio::time::{Instant, sleep};

use crate::{
    connection::Connection,
    error::{Error, Result},
    ledger,
};

/// How long to wait for a renewal. With the default `workers.singleton_lease`, one is due every 15 s.
const MAX_WAIT: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Fails if a node takes or renews a lease. Returns at once if no lease is held.
pub(crate) async fn require_none(db: &mut Connection) -> Result<()> {
    let tables = db.schema_object_names("table").await?;
    if !tables.contains("glimpse_records") {
        return Ok(());
    }

    let deadline = Instant::now() + MAX_WAIT;
    let before = read_leases(db).await?;
    let mut leases = before.clone();
    while !leases.is_empty() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        leases = read_leases(db).await?;
        if leases.iter().any(|lease| !before.contains(lease)) {
            let message =
                "a node is still using this database; stop all nodes, and run the command again";
            return Err(Error::InTheWay(message.to_owned()));
        }
    }
    Ok(())
}

async fn read_leases(db: &mut Connection) -> Result<Vec<Duty>> {
    match ledger::read_record(db, &Key::Cluster).await {
        Ok(Some(Record::Cluster(cluster))) => Ok(cluster.duties),
        // A damaged record must not prevent the removal, which is how it is repaired.
        Ok(_) | Err(Error::Schema(_)) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}
