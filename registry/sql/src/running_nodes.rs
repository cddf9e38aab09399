//! Finds out from the database alone which nodes it has, and whether one of them is using it.
//!
//! A running node renews its leases on singleton tasks, and releases them when it stops. A node that was killed leaves
//! its leases behind, so only a renewal proves that it runs. No clocks are compared.

use std::time::Duration;

use glimpse_registry::{
    cluster::Cluster,
    record::{Key, Record},
};
use tokio::time::{Instant, sleep};

use crate::{
    Config,
    connection::Connection,
    error::{Error, Result},
    ledger,
    migrate::connect_existing_database,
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
    let before = read_cluster_record(db).await?.duties;
    let mut leases = before.clone();
    while !leases.is_empty() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        leases = read_cluster_record(db).await?.duties;
        if leases.iter().any(|lease| !before.contains(lease)) {
            let message =
                "a node is still using this database; stop all nodes, and run the command again";
            return Err(Error::InTheWay(message.to_owned()));
        }
    }
    Ok(())
}

/// Reads the list of nodes without opening the registry, which needs this node's ID.
pub async fn read_cluster(config: &Config) -> Result<Cluster> {
    let mut db = connect_existing_database(config).await?;
    let cluster = read_cluster_record(&mut db).await;
    db.close().await;
    cluster
}

async fn read_cluster_record(db: &mut Connection) -> Result<Cluster> {
    match ledger::read_record(db, &Key::Cluster).await {
        Ok(Some(Record::Cluster(cluster))) => Ok(cluster),
        // A damaged record must not prevent the removal, which is how it is repaired.
        Ok(_) | Err(Error::Schema(_)) => Ok(Cluster::default()),
        Err(error) => Err(error),
    }
}
