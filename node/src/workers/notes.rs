//! What workers keep in the registry, so that it holds for all nodes and after a restart: who is paused, what an
//! operator has set, and how far a pass is (`checkpoint`).
//!
//! A note is JSON, so that a field can be added without a new command.

use glimpse_registry::{Registry, Result};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::config::Window;

/// The note under a key, as far as this node knows. The default where there is none, or none that can be read.
pub(super) fn read<T: DeserializeOwned + Default>(registry: &Registry, key: &str) -> T {
    let note = match registry.read_local().note(key) {
        Ok(None) => Ok(T::default()),
        Ok(Some(note)) => serde_json::from_str(&note).map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    note.unwrap_or_else(|error| {
        tracing::warn!(key, error, "a worker's note cannot be read: it begins anew");
        T::default()
    })
}

/// Replaces it. Fails as [`Registry::put_note`].
pub(super) async fn write(registry: &Registry, key: &str, note: &impl Serialize) -> Result<()> {
    registry
        .put_note(key, serde_json::to_string(note).ok())
        .await
}

fn pause_key(worker: &str) -> String {
    format!("paused/{worker}")
}

/// Whether an operator has paused the workers of that name, as far as this node knows. In doubt he has.
pub(crate) fn is_paused(registry: &Registry, worker: &str) -> bool {
    !matches!(registry.read_local().note(&pause_key(worker)), Ok(None))
}

/// Pauses them on all nodes, or ends that.
pub(crate) async fn set_paused(registry: &Registry, worker: &str, paused: bool) -> Result<()> {
    let note = paused.then(|| "{}".to_owned());
    registry.put_note(&pause_key(worker), note).await
}

/// What `glimpse worker set` has changed for the workers of one name on all nodes. `None`: as configured.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Bytes in a second.
    pub rate: Option<u64>,
    /// Items in a second.
    pub items_per_second: Option<u32>,
    /// When they work.
    pub window: Option<Window>,
    /// They change nothing, and report what they would do.
    pub dry_run: bool,
}

fn settings_key(worker: &str) -> String {
    format!("settings/{worker}")
}

/// Those of the workers of that name, as far as this node knows.
pub(crate) fn settings(registry: &Registry, worker: &str) -> Settings {
    read(registry, &settings_key(worker))
}

/// Replaces them on all nodes.
pub(crate) async fn set(registry: &Registry, worker: &str, settings: &Settings) -> Result<()> {
    write(registry, &settings_key(worker), settings).await
}
