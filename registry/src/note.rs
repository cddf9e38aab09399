//! Typed access to the internal key-value records ("notes") that hold JSON. Such a record can gain a field without a new
//! registry command.

use std::marker::PhantomData;

use glimpse_replication::Unavailable;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{Registry, Result, View, encoding::fault};

/// How often a conditional write is tried. It fails only if another write has succeeded.
const MAX_ATTEMPTS: usize = 16;

/// The value of a record that only needs to exist. It is stored as `{}`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Flag {}

/// The key of an internal record whose value is a `T`.
pub struct Note<T> {
    key: String,
    value: PhantomData<fn() -> T>,
}

impl<T> Note<T> {
    /// Names the record under `key`.
    pub fn new(key: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            value: PhantomData,
        }
    }

    /// Returns the record's key.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns true if the record exists, whatever its value.
    pub fn exists(&self, view: &View) -> Result<bool> {
        Ok(view.note(&self.key)?.is_some())
    }

    /// Removes the record, if it exists.
    pub async fn remove(&self, registry: &Registry) -> Result<()> {
        registry.put_note(&self.key, None).await
    }

    /// Removes the record so that no [`Self::update`] that is under way brings it back.
    pub async fn revoke(&self, registry: &Registry) -> Result<()> {
        for _ in 0..MAX_ATTEMPTS {
            let stored = registry.read_local().note(&self.key)?;
            let removal = registry.replace_note(&self.key, stored.as_deref(), None);
            if removal.await? {
                return Ok(());
            }
        }
        Err(Unavailable::Overloaded.into())
    }
}

impl<T: Serialize> Note<T> {
    /// Creates or replaces the record.
    pub async fn put(&self, registry: &Registry, value: &T) -> Result<()> {
        let json = serde_json::to_string(value).map_err(fault("encoding an internal record"))?;
        registry.put_note(&self.key, Some(json)).await
    }
}

impl<T: DeserializeOwned> Note<T> {
    /// Returns the record's value, or `None` if it is missing or is not a `T`.
    pub fn get(&self, view: &View) -> Result<Option<T>> {
        let Some(json) = view.note(&self.key)? else {
            return Ok(None);
        };
        let value = serde_json::from_str(&json).ok();
        if value.is_none() {
            // The error could quote a secret.
            let key = self.key();
            tracing::warn!(key, "ignoring an internal record that cannot be decoded");
        }
        Ok(value)
    }

    /// Returns the records whose keys start with `prefix`, each with the rest of its key. Skips those that are not a `T`.
    pub fn all_under(view: &View, prefix: &str) -> Result<Vec<(String, T)>> {
        let mut found = Vec::new();
        for note in view.notes(prefix, "")? {
            let (rest, json) = note?;
            if let Ok(value) = serde_json::from_str(&json) {
                found.push((rest, value));
            }
        }
        Ok(found)
    }
}

impl<T: Serialize + DeserializeOwned> Note<T> {
    /// Stores what `change` makes of the record's value, or leaves the record alone if that is `None`. If another
    /// update comes first, `change` is called again. Returns the record's value afterwards.
    ///
    /// `change` gets `None` if the record is missing or is not a `T`. It may also get a value that already has its own
    /// change.
    pub async fn update(
        &self,
        registry: &Registry,
        mut change: impl FnMut(Option<&T>) -> Option<T>,
    ) -> Result<Option<T>> {
        for _ in 0..MAX_ATTEMPTS {
            let stored = registry.read_local().note(&self.key)?;
            let before: Option<T> = stored
                .as_deref()
                .and_then(|json| serde_json::from_str(json).ok());
            let Some(after) = change(before.as_ref()) else {
                return Ok(before);
            };

            let json =
                serde_json::to_string(&after).map_err(fault("encoding an internal record"))?;
            let write = registry.replace_note(&self.key, stored.as_deref(), Some(&json));
            if write.await? {
                return Ok(Some(after));
            }
        }
        Err(Unavailable::Overloaded.into())
    }
}

impl Note<Flag> {
    /// Creates the record if `is_set`, and otherwise removes it.
    pub async fn set(&self, registry: &Registry, is_set: bool) -> Result<()> {
        if is_set {
            self.put(registry, &Flag {}).await
        } else {
            self.remove(registry).await
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use glimpse_replication::testing::HostClock;

    use super::*;
    use crate::testing::single_node_config;

    #[tokio::test]
    async fn simultaneous_updates_all_take_effect() {
        let dir = tempfile::tempdir().unwrap();
        let config = single_node_config(dir.path().join("registry"), Duration::from_secs(300), 1);
        let registry = Registry::open(config, Arc::new(HostClock::default())).unwrap();
        let note = Note::<u8>::new("bits");
        let set = async |bit: u8| {
            let change = |bits: Option<&u8>| Some(bits.copied().unwrap_or(0) | bit);
            note.update(&registry, change).await.unwrap();
        };

        tokio::join!(set(1), set(2), set(4));
        assert_eq!(note.get(&registry.read_local()).unwrap(), Some(7));
        registry.stop().await.unwrap();
    }

    #[tokio::test]
    async fn values_are_stored_as_json() {
        let dir = tempfile::tempdir().unwrap();
        let config = single_node_config(dir.path().join("registry"), Duration::from_secs(300), 1);
        let registry = Registry::open(config, Arc::new(HostClock::default())).unwrap();
        let (flag, number) = (Note::<Flag>::new("a/flag"), Note::<u64>::new("a/number"));
        flag.set(&registry, true).await.unwrap();
        number.put(&registry, &7).await.unwrap();

        let view = registry.read_local();
        assert_eq!(view.note("a/flag").unwrap().unwrap(), "{}");
        assert_eq!(view.note("a/number").unwrap().unwrap(), "7");
        assert_eq!(number.get(&view).unwrap(), Some(7));
        assert_eq!(Note::<u64>::new("a/flag").get(&view).unwrap(), None);
        let numbers = Note::<u64>::all_under(&view, "a/").unwrap();
        assert_eq!(numbers, [("number".to_owned(), 7)]);
        drop(view);

        flag.set(&registry, false).await.unwrap();
        assert!(!flag.exists(&registry.read_local()).unwrap());
        registry.stop().await.unwrap();
    }
}
