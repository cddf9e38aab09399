//! How far a worker is, kept in a note so that the next process goes on from there.

use std::time::Duration;

use glimpse_registry::{Error, Registry, Result, outcome::Rejection};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use super::notes;

/// That of one worker.
pub(super) struct Checkpoint<T> {
    registry: Registry,
    key: String,
    interval: Duration,
    /// What the note says,
    kept: T,
    /// unless a write has gone without an answer.
    is_unsure: bool,
    kept_at: Instant,
}

impl<T: Serialize + DeserializeOwned + Default + Clone + PartialEq> Checkpoint<T> {
    /// Of a worker that runs on each node.
    pub(super) fn of_node(registry: &Registry, worker: &str, interval: Duration) -> Self {
        Self::of_all(registry, &format!("{worker}/{}", registry.node()), interval)
    }

    /// Of a worker that runs on one node at a time.
    pub(super) fn of_all(registry: &Registry, worker: &str, interval: Duration) -> Self {
        Self {
            registry: registry.clone(),
            key: worker.to_owned(),
            interval,
            kept: notes::read(registry, worker),
            is_unsure: false,
            kept_at: Instant::now(),
        }
    }

    /// Where to go on.
    pub(super) fn kept(&self) -> T {
        self.kept.clone()
    }

    /// Reads the note anew, and gives it if another node or process has gone on meanwhile.
    pub(super) fn reload(&mut self) -> Option<T> {
        let noted = notes::read(&self.registry, &self.key);
        (std::mem::replace(&mut self.kept, noted) != self.kept).then(|| self.kept())
    }

    /// Whether the interval has passed since the last [`Checkpoint::keep`].
    pub(super) fn is_due(&self) -> bool {
        self.kept_at.elapsed() >= self.interval
    }

    /// Writes it if it has changed. Until all nodes are updated to a program that knows notes, nothing is kept.
    pub(super) async fn keep(&mut self, now: &T) -> Result<()> {
        self.kept_at = Instant::now();
        if self.kept == *now && !self.is_unsure {
            return Ok(());
        }
        self.is_unsure = true;
        let written = match *now == T::default() {
            true => self.registry.put_note(&self.key, None).await,
            false => notes::write(&self.registry, &self.key, now).await,
        };
        match written {
            Ok(()) => self.kept.clone_from(now),
            Err(Error::Rejected(Rejection::NodeTooOld)) => {}
            Err(error) => return Err(error),
        }
        self.is_unsure = false;
        Ok(())
    }
}
