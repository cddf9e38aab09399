//! Worker state that is kept in the registry, so that it applies to all nodes and survives restarts: pause flags,
//! operator settings, and how far each worker has got (`checkpoint`).

use glimpse_config::Window;
use glimpse_registry::{Registry, Result, note::Note};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::records::{PAUSES, SETTINGS};

/// Parses the registry's key-value record under `key`, from this node's local state. Returns the default if the record
/// is missing or unreadable.
pub(crate) fn read_json_from_registry<T: DeserializeOwned + Default>(
    registry: &Registry,
    key: &str,
) -> T {
    match Note::<T>::new(key).get(&registry.read_local()) {
        Ok(saved) => saved.unwrap_or_default(),
        Err(error) => {
            tracing::warn!(key, %error, "cannot read a worker's saved state; starting from the beginning");
            T::default()
        }
    }
}

/// Returns true if an operator has paused the workers with this name, according to this node's local state. A read
/// error counts as paused.
pub fn is_paused(registry: &Registry, worker: &str) -> bool {
    PAUSES
        .note(worker)
        .exists(&registry.read_local())
        .unwrap_or(true)
}

/// Pauses or resumes the workers with this name on all nodes.
pub async fn set_paused(registry: &Registry, worker: &str, paused: bool) -> Result<()> {
    PAUSES.note(worker).set(registry, paused).await
}

/// The overrides from `glimpse worker set`, which apply to the workers with one name on all nodes. `None` means that
/// the configured value is used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Rate limit in bytes per second.
    pub rate: Option<u64>,
    /// Rate limit in items per second.
    pub items_per_second: Option<u32>,
    /// The time window in which the workers may run.
    pub window: Option<Window>,
    /// Whether the workers only report what they would do, without changing anything.
    pub dry_run: bool,
}

/// Returns the overrides for the workers with this name, from this node's local state.
pub fn settings(registry: &Registry, worker: &str) -> Settings {
    read_json_from_registry(registry, SETTINGS.note(worker).key())
}

/// Returns true if an operator has paused the workers with this name or put them in dry-run mode.
pub(crate) fn is_paused_or_dry_run(registry: &Registry, worker: &str) -> bool {
    is_paused(registry, worker) || settings(registry, worker).dry_run
}

/// Replaces the overrides for the workers with this name on all nodes.
pub async fn set_settings(registry: &Registry, worker: &str, settings: &Settings) -> Result<()> {
    SETTINGS.note(worker).put(registry, settings).await
}
