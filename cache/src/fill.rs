//! Single flight for cache misses: each missing chunk is fetched once (a "fill") for all readers that wait for it.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use tokio::sync::{Notify, watch};

use crate::{
    chunk::ChunkName,
    errors::{Error, FillError},
    read::{Found, Turn},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

/// The outcome of a fill, or `None` while it is in progress.
type Outcome = Option<Result<Found, FillError>>;

/// The table of fills in progress.
#[derive(Default)]
pub(crate) struct Fills {
    table: Mutex<Table>,
}

type Table = HashMap<ChunkName, Arc<FillState>>;

/// The state that a fill shares with its waiters.
struct FillState {
    sender: watch::Sender<Outcome>,
    /// Whether a waiter needs the chunk now, rather than as a prefetch. Set while the table is locked.
    is_urgent: AtomicBool,
    /// Notified when another reader joins the fill.
    joined: Notify,
}

/// How a reader gets a chunk that it missed in the cache. A fill is the fetch of a chunk from its source.
pub(crate) enum Joined {
    /// The chunk has been cached in the meantime, so there is no need to wait.
    Cached(Bytes),
    /// Another reader has already started the fill.
    Shared(FillWaiter),
    /// A new fill was registered, and the caller must run it.
    Started(FillWaiter, Fill),
}

/// A handle for awaiting the outcome of a fill.
pub(crate) struct FillWaiter(watch::Receiver<Outcome>);

/// A handle for completing a fill. Dropping it without an outcome makes the waiters fail.
pub(crate) struct Fill {
    fills: Arc<Fills>,
    name: ChunkName,
    shared: Arc<FillState>,
}

impl Fills {
    /// Joins the fill of `name`, or starts one. A fill becomes urgent as soon as any of its waiters needs the chunk
    /// now.
    ///
    /// Before starting a fill, calls `find_cached` to check the cache again. This closes the race with a fill that just
    /// ended, because a fill stores its chunk before it leaves the table.
    pub(crate) fn join_or_start(
        self: &Arc<Self>,
        name: ChunkName,
        turn: Turn,
        find_cached: impl Fn() -> Option<Bytes>,
    ) -> Joined {
        let mut table = self.table.lock();
        let due = turn == Turn::Due;
        if let Some(shared) = table.get(&name) {
            shared.is_urgent.fetch_or(due, Ordering::Relaxed);
            shared.joined.notify_one();
            return Joined::Shared(FillWaiter(shared.sender.subscribe()));
        }
        if let Some(bytes) = find_cached() {
            return Joined::Cached(bytes);
        }
        let (sender, receiver) = watch::channel(None);
        let shared = Arc::new(FillState {
            sender,
            is_urgent: AtomicBool::new(due),
            joined: Notify::new(),
        });
        table.insert(name, Arc::clone(&shared));
        let fill = Fill {
            fills: Arc::clone(self),
            name,
            shared,
        };
        Joined::Started(FillWaiter(receiver), fill)
    }

    /// Returns true if no fill is in progress.
    pub(crate) fn is_empty(&self) -> bool {
        self.table.lock().is_empty()
    }

    /// Returns true if a fill of `name` is in progress.
    pub(crate) fn contains(&self, name: ChunkName) -> bool {
        self.table.lock().contains_key(&name)
    }
}

impl FillWaiter {
    /// Waits for the fill to end and returns its outcome.
    pub(crate) async fn wait_for_outcome(mut self) -> Result<Found, FillError> {
        let ended = || Error::Source("the task ended without a result".into());
        let outcome = self.0.wait_for(Option::is_some).await.ok();
        let outcome = outcome.and_then(|outcome| outcome.clone());
        outcome.unwrap_or_else(|| Err(ended().into()))
    }
}

impl Fill {
    /// Completes once no reader waits for the fill, and removes the fill from the table so that no reader can join it.
    /// A fill that is still waiting for a permit is cancelled only in this case.
    pub(crate) async fn wait_until_abandoned(&self) {
        loop {
            self.shared.sender.closed().await;
            let mut table = self.fills.table.lock();
            if self.shared.sender.receiver_count() == 0 {
                self.unregister(&mut table);
                return;
            }
        }
    }

    /// Completes when another reader joins the fill.
    pub(crate) async fn wait_for_new_reader(&self) {
        self.shared.joined.notified().await;
    }

    /// Returns true if only prefetches wait for the fill. It is then also removed from the table, so that a reader who
    /// needs the chunk now starts a new fill instead of joining this one.
    pub(crate) fn close_if_prefetch_only(&self) -> bool {
        let mut table = self.fills.table.lock();
        let ahead = !self.shared.is_urgent.load(Ordering::Relaxed);
        if ahead {
            self.unregister(&mut table);
        }
        ahead
    }

    /// Ends the fill and sends its outcome to the waiters.
    pub(crate) fn finish(self, outcome: Result<Found, FillError>) {
        self.shared.sender.send_replace(Some(outcome));
    }

    fn unregister(&self, table: &mut Table) {
        let is_registered = table
            .get(&self.name)
            .is_some_and(|shared| Arc::ptr_eq(shared, &self.shared));
        if is_registered {
            table.remove(&self.name);
        }
    }
}

impl Drop for Fill {
    fn drop(&mut self) {
        self.unregister(&mut self.fills.table.lock());
    }
}
