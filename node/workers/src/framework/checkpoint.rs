//! Saves how far a worker has got as a key-value record in the registry, so that the worker can resume after a restart.

use std::time::Duration;

use glimpse_registry::{Registry, Result, note::Note};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use crate::framework::notes;

/// Returns the registry key of the checkpoint that a worker keeps for one node.
pub(crate) fn node_checkpoint_key(worker: &str, raft_id: u64) -> String {
    format!("{worker}/{raft_id}")
}

/// How far one worker has got, as saved in the registry.
pub(crate) struct Checkpoint<T> {
    registry: Registry,
    key: String,
    interval: Duration,
    /// The value stored in the registry, as far as this process knows.
    saved: T,
    /// Whether the last write to the registry has an unknown outcome, so that the stored value may differ from `saved`.
    is_uncertain: bool,
    saved_at: Instant,
}

impl<T: Serialize + DeserializeOwned + Default + Clone + PartialEq> Checkpoint<T> {
    /// Loads the checkpoint of a worker that runs on every node. Each node has its own.
    pub(crate) fn load_for_this_node(
        registry: &Registry,
        worker: &str,
        interval: Duration,
    ) -> Self {
        Self::load_cluster_wide(
            registry,
            &node_checkpoint_key(worker, registry.node()),
            interval,
        )
    }

    /// Loads the cluster-wide checkpoint of a worker that runs on one node at a time.
    pub(crate) fn load_cluster_wide(registry: &Registry, worker: &str, interval: Duration) -> Self {
        Self {
            registry: registry.clone(),
            key: worker.to_owned(),
            interval,
            saved: notes::read_json_from_registry(registry, worker),
            is_uncertain: false,
            saved_at: Instant::now(),
        }
    }

    /// Returns the saved position to resume from.
    pub(crate) fn saved(&self) -> T {
        self.saved.clone()
    }

    /// Reads the checkpoint again, and returns it if another node or process has changed it.
    pub(crate) fn reload_if_changed(&mut self) -> Option<T> {
        let stored = notes::read_json_from_registry(&self.registry, &self.key);
        (std::mem::replace(&mut self.saved, stored) != self.saved).then(|| self.saved())
    }

    /// Returns true if the checkpoint interval has passed since the last [`Checkpoint::save`].
    pub(crate) fn is_save_due(&self) -> bool {
        self.saved_at.elapsed() >= self.interval
    }

    /// Saves the position if it has changed.
    pub(crate) async fn save(&mut self, position: &T) -> Result<()> {
        self.saved_at = Instant::now();
        if self.saved == *position && !self.is_uncertain {
            return Ok(());
        }
        self.is_uncertain = true;
        let note = Note::<T>::new(&self.key);
        if *position == T::default() {
            note.remove(&self.registry).await?;
        } else {
            note.put(&self.registry, position).await?;
        }
        self.saved.clone_from(position);
        self.is_uncertain = false;
        Ok(())
    }
}
