//! Checks whether the mirror, the node's local copy of the database's records, is current before it serves reads.
//!
//! The reads that arrive before a check begins form a round, and share its one statement and its result. The check has
//! its own thread and connection, so that it never waits for a write. If the mirror is behind, the round is handed to the
//! session, which catches up first.

use std::{
    ops::Range,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

use glimpse_registry::mirror::Mark;
use glimpse_replication::{Fault, LogIndex, Unavailable};
use parking_lot::{Mutex, RwLock};
use tokio::{
    sync::{Notify, oneshot, watch},
    time::{Instant, timeout},
};

use crate::{
    Config,
    backend::{Shared, closed_error, new_runtime},
    connection::Connection,
    ledger,
    writes::SessionRequest,
};

/// The numbers of concurrent reads at which a check waits for more of them. Fewer are no load for the database, and more
/// share each statement well enough.
const GATHERED_READS: Range<usize> = 4..32;
/// How long a check waits for more reads.
const MAX_GATHERING_TIME: Duration = Duration::from_millis(1);

type ReadResult = Result<LogIndex, Unavailable>;

/// Reads that wait for the same confirmation that the mirror is up to date.
pub(crate) struct Round {
    created: Instant,
    /// The latest deadline of a read, in microseconds after `created`.
    deadline_micros: AtomicU64,
    reads: AtomicUsize,
    result: watch::Sender<Option<ReadResult>>,
}

impl Round {
    pub(crate) fn new() -> Self {
        Self {
            created: Instant::now(),
            deadline_micros: AtomicU64::new(0),
            reads: AtomicUsize::new(0),
            result: watch::Sender::new(None),
        }
    }

    /// Returns the time after which the round is not retried.
    pub(crate) fn deadline(&self) -> Instant {
        self.created + Duration::from_micros(self.deadline_micros.load(Ordering::Relaxed))
    }

    pub(crate) fn extend_deadline(&self, deadline: Instant) {
        let micros = deadline.saturating_duration_since(self.created).as_micros();
        let micros = u64::try_from(micros).unwrap_or(u64::MAX);
        self.deadline_micros.fetch_max(micros, Ordering::Relaxed);
    }

    /// Returns a future of the round's result. It fails if the round is dropped without one.
    pub(crate) fn subscribe(&self) -> impl Future<Output = ReadResult> + use<> {
        let mut receiver = self.result.subscribe();
        async move {
            let result = receiver.wait_for(Option::is_some).await;
            let result = result.ok().and_then(|result| result.clone());
            result.unwrap_or_else(|| Err(closed_error()))
        }
    }

    pub(crate) fn respond(self, result: ReadResult) {
        self.result.send_replace(Some(result));
    }
}

/// The round that new reads join. They take only a shared lock, and wake the check only once it has enough of them.
pub(crate) struct NextRound {
    /// `None` once the check has stopped.
    round: RwLock<Option<Round>>,
    max_reads: usize,
    /// The number of reads for which the check waits.
    wanted: AtomicUsize,
    has_wanted: Notify,
}

impl NextRound {
    pub(crate) fn new(max_reads: usize) -> Self {
        Self {
            round: RwLock::new(Some(Round::new())),
            max_reads,
            wanted: AtomicUsize::new(0),
            has_wanted: Notify::new(),
        }
    }

    /// Adds a read, and returns a future of its result.
    pub(crate) fn join(
        &self,
        deadline: Instant,
    ) -> Result<impl Future<Output = ReadResult> + use<>, Unavailable> {
        let round = self.round.read();
        let round = round.as_ref().ok_or_else(closed_error)?;
        let reads = round.reads.fetch_add(1, Ordering::SeqCst) + 1;
        if reads > self.max_reads {
            return Err(Unavailable::Overloaded);
        }
        round.extend_deadline(deadline);
        if reads == self.wanted.load(Ordering::SeqCst) {
            self.has_wanted.notify_one();
        }
        Ok(round.subscribe())
    }

    /// Returns the number of reads that have joined.
    pub(crate) fn read_count(&self) -> usize {
        let round = self.round.read();
        let reads = round.as_ref().map(|round| &round.reads);
        let reads = reads.map_or(0, |reads| reads.load(Ordering::SeqCst));
        reads.min(self.max_reads)
    }

    /// Fails the reads that have joined, and all later ones.
    pub(crate) fn close(&self) {
        *self.round.write() = None;
    }

    async fn wait_for_reads(&self, count: usize) {
        // This comes first, so that each read is either counted below or sees the new number.
        self.wanted.store(count, Ordering::SeqCst);
        while self.read_count() < count {
            self.has_wanted.notified().await;
        }
    }

    /// Returns the round, and starts the next. A statement covers only the reads that have joined before it begins.
    fn take(&self) -> Option<Round> {
        let next = Round::new();
        let mut round = self.round.write();
        round.as_mut().map(|round| std::mem::replace(round, next))
    }

    /// Confirms the reads of `round`. On a busy node, then waits briefly until as many new ones have arrived.
    ///
    /// Busy clients ask again at once. Without the wait they would split into groups, each of which arrives just too
    /// late for the statement of another, and a statement takes more CPU time than a small request.
    async fn confirm_and_gather(&self, round: Round, version: LogIndex) {
        let concurrent = round.reads.load(Ordering::Relaxed) + self.read_count();
        round.respond(Ok(version));
        if GATHERED_READS.contains(&concurrent) {
            let _ = timeout(MAX_GATHERING_TIME, self.wait_for_reads(concurrent)).await;
        }
    }
}

/// Serves reads until `stop` is dropped. `mark` is the mirror's current position. Blocks.
pub(crate) fn run_checks(
    config: &Config,
    mark: &Mutex<Mark>,
    shared: &Shared,
    stop: oneshot::Receiver<()>,
) -> Result<(), Fault> {
    new_runtime()?.block_on(async {
        tokio::select! {
            () = check_each_round(config, mark, shared) => {}
            _ = stop => {}
        }
    });
    Ok(())
}

async fn check_each_round(config: &Config, mark: &Mutex<Mark>, shared: &Shared) {
    let mut db = Connection::new(config.replica.as_ref().unwrap_or(&config.target), config);
    let next = &shared.next_round;
    loop {
        let arrived = timeout(config.poll_interval, next.wait_for_reads(1)).await;
        let Some(round) = next.take() else { return };
        // An idle node checks too, so that its mirror follows the database.
        if arrived.is_err() {
            round.extend_deadline(Instant::now() + config.poll_interval);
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
        if matches!(&found, Ok(Some(at)) if is_mirrored(at))
            && shared.mark_available_unless_invalid()
        {
            next.confirm_and_gather(round, now.version).await;
            continue;
        }

        // Reconnect if the server is behind the mirror, because it may no longer be the primary.
        if found.is_ok_and(|at| at.is_some_and(|at| at.0 < before.version)) {
            db.disconnect();
        }
        // Pass the round to the session that runs transactions. It fetches the changes or diagnoses the error.
        if let Err(full) = shared.requests.try_send(SessionRequest::Refresh(round))
            && let SessionRequest::Refresh(round) = full.into_inner()
        {
            round.respond(Err(Unavailable::Overloaded));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::task::yield_now;

    use super::*;

    /// Returns how many checks it takes until each client has made 100 reads, and how long that takes.
    async fn serve_clients(clients: usize) -> (usize, Duration) {
        let next = Arc::new(NextRound::new(clients));
        for number in 0..clients {
            let next = Arc::clone(&next);
            tokio::spawn(async move {
                for _ in 0..100 {
                    // The clients take different times between their reads.
                    for _ in 0..number * 2 {
                        yield_now().await;
                    }
                    let result = next.join(Instant::now()).unwrap();
                    assert!(matches!(result.await, Ok(7)));
                }
            });
        }

        let (began, mut checks, mut reads) = (Instant::now(), 0, 0);
        while reads < clients * 100 {
            next.wait_for_reads(1).await;
            let round = next.take().unwrap();
            checks += 1;
            reads += round.reads.load(Ordering::Relaxed);
            // The statement runs.
            for _ in 0..10 {
                yield_now().await;
            }
            next.confirm_and_gather(round, 7).await;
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

    #[tokio::test]
    async fn read_gets_only_the_result_of_a_later_check() {
        let next = NextRound::new(2);
        let join = || next.join(Instant::now());
        let early = [join().unwrap(), join().unwrap()];
        assert!(matches!(join().err(), Some(Unavailable::Overloaded)));

        let round = next.take().unwrap();
        let late = join().unwrap();
        round.respond(Ok(7));
        for read in early {
            assert!(matches!(read.await, Ok(7)));
        }

        next.close();
        assert!(matches!(late.await, Err(Unavailable::Stopped(_))));
        assert!(matches!(join().err(), Some(Unavailable::Stopped(_))));
    }
}
