//! Checks whether the mirror, the node's local copy of the database's records, is current before it serves reads.
//!
//! One statement serves all waiting reads. It runs on a dedicated connection, so that the check never waits for a
//! write. If the mirror is behind, the reads are handed to the session, which catches up first.

use std::sync::Arc;

use glimpse_registry::mirror::Mark;
use glimpse_replication::{LogIndex, Unavailable};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{Config, backend::Shared, connection::Connection, ledger, writes::SessionRequest};

/// A read that is waiting for confirmation that the mirror is up to date.
pub(crate) struct PendingRead {
    /// The deadline after which the read is not retried.
    pub(crate) deadline: Instant,
    /// The response channel, or `None` for the node's own periodic poll.
    pub(crate) responder: Option<oneshot::Sender<Result<LogIndex, Unavailable>>>,
}

/// Sends `result` to each read that has a caller waiting for it.
pub(crate) fn respond_to_pending_reads(
    reads: Vec<PendingRead>,
    result: &Result<LogIndex, Unavailable>,
) {
    for responder in reads.into_iter().filter_map(|read| read.responder) {
        drop(responder.send(result.clone()));
    }
}

/// Serves queued reads until the future is dropped. `mark` is the mirror's current position.
pub(crate) async fn confirm_freshness_for_queued_reads(
    config: Config,
    mark: Arc<Mutex<Mark>>,
    reads: &mut mpsc::Receiver<PendingRead>,
    shared: &Shared,
) {
    let mut db = Connection::new(config.replica.as_ref().unwrap_or(&config.target), &config);
    loop {
        let mut waiting = Vec::new();
        let receive = reads.recv_many(&mut waiting, shared.limits.queue);
        let received = tokio::time::timeout(config.poll_interval, receive).await;
        if received.is_err() {
            waiting.push(PendingRead {
                deadline: Instant::now() + config.poll_interval,
                responder: None,
            });
        }

        let before = *mark.lock();
        let found = ledger::poll_database_version(&mut db, config.replica.is_some()).await;
        // Read the mirror's position again, because a write by this node may have finished during the query.
        let now = *mark.lock();

        let is_mirrored = |at: &(u64, i64)| {
            let is_behind = config.replica.is_some() && at.0 < now.version;
            is_behind || [before, now].iter().any(|it| (it.version, it.stamp) == *at)
        };
        if !shared.is_database_invalid() && matches!(&found, Ok(Some(at)) if is_mirrored(at)) {
            shared.mark_database_available();
            respond_to_pending_reads(waiting, &Ok(now.version));
            continue;
        }

        // Reconnect if the server is behind the mirror, because it may no longer be the primary.
        if found.is_ok_and(|at| at.is_some_and(|at| at.0 < before.version)) {
            db.disconnect();
        }
        // Pass the reads to the session that runs transactions. It fetches the changes or diagnoses the error.
        if let Err(full) = shared.requests.try_send(SessionRequest::Refresh(waiting))
            && let SessionRequest::Refresh(waiting) = full.into_inner()
        {
            respond_to_pending_reads(waiting, &Err(Unavailable::Overloaded));
        }
    }
}
