//! Typed access to the internal key-value records ("notes") that hold JSON. Such a record can gain a field without a new
//! registry command.

use std::marker::PhantomData;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{Registry, Result, View, encoding::fault};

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
