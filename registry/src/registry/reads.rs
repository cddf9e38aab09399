//! The read methods of [`Registry`]. A confirmed read includes every write acknowledged before it. A local read does
//! not contact the metadata backend and may be stale.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::image::Image;
use glimpse_replication::LogIndex;
use tokio::time::Instant;

use super::{Confirmed, Registry, registry_closed_error};
use crate::{Result, encoding::fault, view::View};

/// The confirmation that was requested last. Every read updates it, so it has no lock.
///
/// The time and the index may come from different confirmations. That is harmless, because this node has applied both
/// indexes.
#[derive(Default)]
pub(super) struct LastConfirmed {
    first_requested_at: OnceLock<Instant>,
    nanos_after_first: AtomicU64,
    index: AtomicU64,
}

impl LastConfirmed {
    fn record(&self, confirmed: Confirmed) {
        // The index rarely changes, and reading it costs the other cores less than writing it.
        if self.index.load(Ordering::Relaxed) != confirmed.index {
            self.index.store(confirmed.index, Ordering::Relaxed);
        }
        let first = self
            .first_requested_at
            .get_or_init(|| confirmed.requested_at);
        let after_first = confirmed.requested_at.saturating_duration_since(*first);
        let nanos = u64::try_from(after_first.as_nanos()).unwrap_or(u64::MAX);
        self.nanos_after_first.fetch_max(nanos, Ordering::Release);
    }

    fn get(&self) -> Option<Confirmed> {
        let first = *self.first_requested_at.get()?;
        let nanos = self.nanos_after_first.load(Ordering::Acquire);
        Some(Confirmed {
            requested_at: first + Duration::from_nanos(nanos),
            index: self.index.load(Ordering::Relaxed),
        })
    }
}

impl Registry {
    /// Asks the backend for the log position that covers all acknowledged writes (Raft's ReadIndex), and caches it for
    /// [`Registry::read_within`]. Afterwards, [`Registry::image_local`] reflects every write that any node acknowledged
    /// before this call.
    pub async fn confirm(&self) -> Result<Confirmed> {
        let requested_at = Instant::now();
        let index = self.backend.read_index().await?;
        if let reason @ Some(_) = self.closed() {
            return Err(registry_closed_error(reason).into());
        }
        let now = Confirmed {
            requested_at,
            index,
        };
        self.confirmed.record(now);
        Ok(now)
    }

    /// Returns a view that includes every write acknowledged before this call.
    pub async fn read(&self) -> Result<View> {
        self.read_at(self.confirm().await?)
    }

    /// Like [`Registry::read`], but never lags with a database's read replica. Use it where a missed write would damage or
    /// delete data.
    pub async fn read_from_primary(&self) -> Result<View> {
        self.backend.catch_up_with_primary().await?;
        self.read().await
    }

    /// Returns a view at least as new as the confirmed position `now`.
    pub fn read_at(&self, now: Confirmed) -> Result<View> {
        let view = self.view_if_applied(now.index);
        Ok(view.ok_or_else(|| fault("reading")("a committed entry has not been applied"))?)
    }

    /// Returns when the latest successful `Registry::confirm` began. In a cluster, it is called every second.
    pub fn last_read(&self) -> Option<Instant> {
        self.confirmed.get().map(|confirmed| confirmed.requested_at)
    }

    /// Returns a view that is at most `max_age` out of date, and an instant before which it includes every acknowledged
    /// write. If the backend has to be asked and takes longer than `max_age`, the instant is older than that.
    pub async fn read_within(&self, max_age: Duration) -> Result<(View, Instant)> {
        if let Some(last) = self.confirmed.get()
            && last.requested_at.elapsed() <= max_age
            && let Some(view) = self.view_if_applied(last.index)
        {
            return Ok((view, last.requested_at));
        }
        let now = self.confirm().await?;
        Ok((self.read_at(now)?, now.requested_at))
    }

    /// Returns a view that includes the entry at `index`, if this node has applied it.
    fn view_if_applied(&self, index: LogIndex) -> Option<View> {
        Some(self.reader.view()).filter(|view| view.applied_index() >= index)
    }

    /// Returns an image from this node's local state. Under concurrent writes this is cheaper than
    /// [`Registry::read_local`].
    pub fn image_local(&self, id: ImageId) -> Result<Option<Arc<Image>>> {
        self.reader.image(id)
    }

    /// Returns true if this node has an internal key-value record under `key`. Under concurrent writes this is cheaper
    /// than [`Registry::read_local`].
    pub fn has_note(&self, key: &str) -> Result<bool> {
        Ok(self.reader.has_note(key)?)
    }

    /// Returns the index of the last log entry that this node has applied. It is updated atomically with the records.
    /// The read index from [`Registry::confirm`] can be lower, so it cannot show that a record is unchanged.
    pub fn applied_index(&self) -> LogIndex {
        self.reader.applied_index()
    }

    /// Returns the state machine time of the last entry that this node has applied.
    pub fn time(&self) -> Timestamp {
        self.reader.time()
    }

    /// Returns a view of this node's local state without contacting the backend, so it may be stale. Meant for workers
    /// and metrics.
    pub fn read_local(&self) -> View {
        self.reader.view()
    }
}
