//! Asks the database whether the mirror lacks anything: one statement for all reads that wait, on a connection of its own,
//! so that none waits for a write.

use std::sync::Arc;

use glimpse_registry::mirror::Mark;
use glimpse_replication::{LogIndex, Unavailable};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{Config, connection::Connection, error::Result, home::Shared, ledger, writes::Errand};

/// A read that waits.
pub(crate) struct Read {
    /// It is not tried again after that.
    pub(crate) until: Instant,
    /// `None`: it is the node's own look.
    pub(crate) waiting: Option<oneshot::Sender<Result<LogIndex, Unavailable>>>,
}

impl Read {
    pub(crate) fn answer(self, index: Result<LogIndex, Unavailable>) {
        if let Some(waiting) = self.waiting {
            drop(waiting.send(index));
        }
    }
}

/// Runs for as long as it is polled. `mark`: that of the mirror.
pub(crate) async fn run(
    config: Config,
    mark: Arc<Mutex<Mark>>,
    reads: &mut mpsc::Receiver<Read>,
    shared: &Shared,
) {
    let mut db = Connection::to(config.replica.as_ref().unwrap_or(&config.target), &config);
    loop {
        let mut waiting = Vec::new();
        let some = reads.recv_many(&mut waiting, shared.limits.queue);
        if tokio::time::timeout(config.poll_interval, some)
            .await
            .is_err()
        {
            waiting.push(Read {
                until: Instant::now() + config.poll_interval,
                waiting: None,
            });
        }
        let before = *mark.lock();
        let found = look(&mut db, config.replica.is_some()).await;
        // A write of this node may have ended meanwhile.
        let now = *mark.lock();
        let has = |at: &(u64, i64)| {
            let is_behind = config.replica.is_some() && at.0 < now.version;
            is_behind || [before, now].iter().any(|it| (it.version, it.stamp) == *at)
        };
        if !shared.is_wrong() && found.as_ref().is_ok_and(|at| at.as_ref().is_some_and(has)) {
            shared.note_well();
            waiting
                .into_iter()
                .for_each(|read| read.answer(Ok(now.version)));
            continue;
        }
        // This connection may lead to a server that the others have left.
        if found.is_ok_and(|at| at.is_some_and(|at| at.0 < before.version)) {
            db.hang_up();
        }
        // What is new and what is wrong, the session finds out.
        if let Err(full) = shared.errands.try_send(Errand::Refresh(waiting))
            && let Errand::Refresh(waiting) = full.into_inner()
        {
            waiting
                .into_iter()
                .for_each(|read| read.answer(Err(Unavailable::Overloaded)));
        }
    }
}

/// Version and stamp of the head; `None`: the inbox has something.
pub(crate) async fn look(db: &mut Connection, is_replica: bool) -> Result<Option<(u64, i64)>> {
    db.connect().await?;
    let mut found = ledger::look(db).await?;
    // A primary that was demoted keeps its connections and stands still. The address leads to the new one.
    if found.is_read_only && !is_replica {
        db.hang_up();
        db.connect().await?;
        found = ledger::look(db).await?;
    }
    Ok((!found.is_touched).then_some(found.at))
}
