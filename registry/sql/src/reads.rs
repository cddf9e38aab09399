//! Checks whether the mirror, the node's local copy of the database's records, is current before it serves reads.
//!
//! One statement serves all waiting reads. It runs on a dedicated connection, so that the check never waits for a
//! write. If the mirror is behind, the reads are handed to the session, which catches up first.

use std::{ops::Range, sync::Arc, time::Duration};

use glimpse_registry::mirror::Mark;
use glimpse_replication::{LogIndex, Unavailable};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::Instant,
};

use crate::{Config, backend::Shared, connection::Connection, ledger, writes::SessionRequest};

/// The numbers of concurrent reads at which a check waits for more of them. Fewer are no load for the database, and more
/// share each statement well enough.
const GATHERED_READS: Range<usize> = 4..32;
/// How long a check waits for more reads.
const MAX_GATHERING_TIME: Duration = Duration::from_millis(1);

/// A read that is waiting for confirmation that the mirror is up to date.
pub(crate) struct PendingRead {
    /// The deadline after which the read is not retried.
    pub(crate) deadline: Instant,
    /// The response channel, or `None` for the node's own periodic poll.
    pub(crate) responder: Option<oneshot::Sender<Result<LogIndex, Unavailable>>>,
}

/// Counts the queued reads. Unlike their queue, it wakes the database thread only once enough of them have arrived.
pub(crate) struct Arrivals(Semaphore);

impl Arrivals {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(0))
    }

    pub(crate) fn record(&self) {
        self.0.add_permits(1);
    }

    /// Confirms `reads`. On a busy node, then waits briefly until as many new ones have arrived. `queued` reads are
    /// waiting for the next check already.
    ///
    /// Busy clients ask again at once. Without the wait they would split into groups, each of which arrives just too
    /// late for the statement of another, and a statement takes more CPU time than a small request.
    async fn confirm_and_gather(&self, reads: Vec<PendingRead>, version: LogIndex, queued: usize) {
        let confirmed = reads.len();
        self.0.forget_permits(self.0.available_permits());
        respond_to_pending_reads(reads, &Ok(version));

        if GATHERED_READS.contains(&(confirmed + queued)) {
            let arriving = self.0.acquire_many(confirmed as u32);
            drop(tokio::time::timeout(MAX_GATHERING_TIME, arriving).await);
        }
    }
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
            is_behind
                || [before, now]
                    .iter()
                    .any(|head| (head.version, head.stamp) == *at)
        };
        if !shared.is_database_invalid() && matches!(&found, Ok(Some(at)) if is_mirrored(at)) {
            shared.mark_database_available();
            let (arrivals, queued) = (&shared.read_arrivals, reads.len());
            arrivals
                .confirm_and_gather(waiting, now.version, queued)
                .await;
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

#[cfg(test)]
mod tests {
    use tokio::task::yield_now;

    use super::*;

    /// Returns how many checks it takes until each client has made 100 reads, and how long that takes.
    async fn serve_clients(clients: usize) -> (usize, Duration) {
        let arrivals = Arc::new(Arrivals::new());
        let (sender, mut queue) = mpsc::channel(clients);
        for number in 0..clients {
            let (arrivals, sender) = (Arc::clone(&arrivals), sender.clone());
            tokio::spawn(async move {
                for _ in 0..100 {
                    // The clients take different times between their reads.
                    for _ in 0..number * 2 {
                        yield_now().await;
                    }
                    let (responder, response) = oneshot::channel();
                    let read = PendingRead {
                        deadline: Instant::now(),
                        responder: Some(responder),
                    };
                    assert!(sender.try_send(read).is_ok());
                    arrivals.record();
                    assert!(matches!(response.await, Ok(Ok(7))));
                }
            });
        }
        drop(sender);

        let (began, mut checks) = (Instant::now(), 0);
        let mut waiting = Vec::new();
        while queue.recv_many(&mut waiting, clients).await > 0 {
            checks += 1;
            // The statement runs.
            for _ in 0..10 {
                yield_now().await;
            }
            let reads = std::mem::take(&mut waiting);
            arrivals.confirm_and_gather(reads, 7, queue.len()).await;
        }
        (checks, began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn busy_clients_share_one_statement() {
        let (checks, _) = serve_clients(8).await;
        assert!(checks <= 110, "{checks}");
    }

    #[tokio::test(start_paused = true)]
    async fn few_clients_never_wait() {
        assert_eq!(serve_clients(3).await.1, Duration::ZERO);
    }
}
