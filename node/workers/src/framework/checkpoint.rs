//! Saves a worker's position as a key-value record in the registry, so that the next process can resume from it.

use std::time::Duration;

use glimpse_registry::{Error, Registry, Result, outcome::Rejection};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use crate::framework::notes;

/// The saved position of one worker.
pub(crate) struct Checkpoint<T> {
    registry: Registry,
    key: String,
    interval: Duration,
    /// The value stored in the registry, as far as this process knows.
    kept: T,
    /// Whether the last write has an unknown outcome, so that the stored value may differ.
    is_unsure: bool,
    kept_at: Instant,
}

impl<T: Serialize + DeserializeOwned + Default + Clone + PartialEq> Checkpoint<T> {
    /// Loads the checkpoint of a worker that runs on every node. Each node has its own.
    pub(crate) fn of_node(registry: &Registry, worker: &str, interval: Duration) -> Self {
        Self::of_all(registry, &format!("{worker}/{}", registry.node()), interval)
    }

    /// Loads the cluster-wide checkpoint of a worker that runs on one node at a time.
    pub(crate) fn of_all(registry: &Registry, worker: &str, interval: Duration) -> Self {
        Self {
            registry: registry.clone(),
            key: worker.to_owned(),
            interval,
            kept: notes::read(registry, worker),
            is_unsure: false,
            kept_at: Instant::now(),
        }
    }

    /// Returns the saved position to resume from.
    pub(crate) fn kept(&self) -> T {
        self.kept.clone()
    }

    /// Reads the checkpoint again, and returns it if another node or process has changed it.
    pub(crate) fn reload(&mut self) -> Option<T> {
        let noted = notes::read(&self.registry, &self.key);
        (std::mem::replace(&mut self.kept, noted) != self.kept).then(|| self.kept())
    }

    /// Returns true if the checkpoint interval has passed since the last [`Checkpoint::keep`].
    pub(crate) fn is_due(&self) -> bool {
        self.kept_at.elapsed() >= self.interval
    }

    /// Saves the position if it has changed. Nothing is saved until all nodes run a version that supports key-value
    /// records.
    pub(crate) async fn keep(&mut self, now: &T) -> Result<()> {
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
