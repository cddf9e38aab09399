//! Prevents a delete that a server executes late from removing a newer object with the same name.
//!
//! An image's object always has the image's ID as its key. Before a node deletes the object of an image that still
//! exists, it writes a key-value record (a note) to the registry, and removes the note once the server has responded.
//! If no response arrives or the node dies, the note stays, and no node writes under that key until
//! `workers.reaper.late_delete_window` has passed.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use glimpse_base::{ImageId, Timestamp};
use glimpse_registry::{Error, Registry, note::Note};
use glimpse_store::{
    Result, StoreError, Write,
    layers::{Call, Layer},
};

use crate::records::table::UNANSWERED_DELETES;

/// Holds the node's registry, which is set later because it is opened after the stores.
pub type RegistrySlot = Arc<OnceLock<Registry>>;

/// A store layer that records deletes in the registry, and refuses uploads that an unanswered delete could remove.
pub(super) struct LateDeletes {
    pub(super) store: String,
    pub(super) window: Duration,
    pub(super) registry: RegistrySlot,
}

async fn save_pending_delete_deadline(
    registry: &Registry,
    note: &Note<Timestamp>,
    until: Option<Timestamp>,
) -> Result<(), Error> {
    match until {
        Some(until) => note.put(registry, &until).await,
        None => note.remove(registry).await,
    }
}

impl LateDeletes {
    /// Returns the registry and the record for a delete of the object `name`. Returns `None` unless
    /// `name` is the ID of an image that exists, since only such an image can get a new object.
    fn record_for(&self, name: &str) -> Option<(&Registry, Note<Timestamp>)> {
        if self.window.is_zero() {
            return None;
        }
        let registry = self.registry.get()?;
        let id: ImageId = name.parse().ok()?;
        let exists = !matches!(registry.image_local(id), Ok(None));
        exists.then(|| {
            (
                registry,
                UNANSWERED_DELETES.note(format!("{}/{id}", self.store)),
            )
        })
    }
}

/// Returns the time until which an unanswered delete may still take effect, unless that time has passed.
fn pending_delete_deadline(
    registry: &Registry,
    note: &Note<Timestamp>,
) -> Result<Option<Timestamp>> {
    let until = note.get(&registry.read_local());
    let until = until.map_err(StoreError::unavailable)?;
    Ok(until.filter(|until| *until > registry.clock()))
}

#[async_trait]
impl Layer for LateDeletes {
    async fn put<'a>(
        &self,
        key: &str,
        call: &(dyn Fn() -> Call<'a, Box<dyn Write>> + Sync),
    ) -> Result<Box<dyn Write>> {
        if let Some((registry, note)) = self.record_for(key)
            && let Some(until) = pending_delete_deadline(registry, &note)?
        {
            return Err(StoreError::unavailable(format!(
                "an earlier request to delete this image's object got no response and may still take effect: retry in \
                 {} s (workers.reaper.late_delete_window)",
                until.since(registry.clock()).as_secs() + 1
            )));
        }
        call().await
    }

    async fn delete<'a>(&self, url: &str, call: &(dyn Fn() -> Call<'a, ()> + Sync)) -> Result<()> {
        let Some((registry, note)) = url.rsplit('/').find_map(|name| self.record_for(name)) else {
            return call().await;
        };
        let earlier = pending_delete_deadline(registry, &note)?;
        let from_now = || Some(registry.shared_clock().plus(self.window));
        let begun = from_now();
        let recorded = save_pending_delete_deadline(registry, &note, begun).await;
        recorded.map_err(StoreError::unavailable)?;
        let deleted = call().await;
        // Block uploads for a full window if this delete got no response. If it did, keep any block set by another
        // delete, earlier or concurrent, which may still take effect.
        let until = match deleted {
            Err(StoreError::Unavailable(_)) => from_now(),
            Ok(()) | Err(_) if pending_delete_deadline(registry, &note)? > begun => return deleted,
            Ok(()) | Err(_) => earlier,
        };
        if let Err(error) = save_pending_delete_deadline(registry, &note, until).await {
            tracing::warn!(store = self.store, note = note.key(), %error, "the outcome of a delete was not recorded");
        }
        deleted
    }
}

#[cfg(test)]
mod tests {
    use glimpse_store::{
        Store,
        layers::{Operation, around},
        testing::put,
    };

    use super::*;
    use crate::{
        records::kind::{redate, sweep},
        testing::{Fixture, config, registry_with_clock_behind},
    };

    /// A server that never answers a delete.
    struct Silent;

    #[async_trait]
    impl Layer for Silent {
        async fn once<T: Send>(&self, operation: Operation, call: Call<'_, T>) -> Result<T> {
            if operation == Operation::Delete {
                Err(StoreError::silent(Duration::ZERO))
            } else {
                call.await
            }
        }
    }

    #[tokio::test]
    async fn clock_that_is_behind_does_not_shorten_the_window() {
        let (rig, dir) = (Fixture::open(), tempfile::tempdir().unwrap());
        let (registry, id) = registry_with_clock_behind(&dir).await;
        let layer = LateDeletes {
            store: "local".to_owned(),
            window: Duration::from_secs(3600),
            registry: Arc::new(registry.clone().into()),
        };
        let files = &rig.services.stores.get("local").unwrap().store;
        let url = files.urls(&id.to_string()).unwrap().remove(0);
        let store = around(around(Arc::clone(files), Arc::new(Silent)), Arc::new(layer));
        store.delete(&url).await.unwrap_err();

        let until =
            pending_delete_deadline(&registry, &UNANSWERED_DELETES.note(format!("local/{id}")));
        assert!(until.unwrap().unwrap() > registry.time());
    }

    #[tokio::test]
    async fn window_from_the_future_starts_again_after_a_reset() {
        let dir = tempfile::tempdir().unwrap();
        let (registry, id) = registry_with_clock_behind(&dir).await;
        let (key, window) = (
            UNANSWERED_DELETES.note(format!("local/{id}")),
            Duration::from_secs(3600),
        );
        let until = Some(registry.shared_clock().plus(window));
        save_pending_delete_deadline(&registry, &key, until)
            .await
            .unwrap();

        registry.rewind_time().await.unwrap();
        let mut config = config();
        config.workers.reaper.late_delete_window = window;
        redate(&registry, &config, &UNANSWERED_DELETES)
            .await
            .unwrap();
        let until = pending_delete_deadline(&registry, &key).unwrap().unwrap();
        assert!((window / 2..window * 2).contains(&until.since(registry.clock())));
    }

    #[tokio::test]
    async fn unanswered_delete_blocks_uploads_to_key() {
        let rig = Fixture::open();
        let registry = &rig.services.registry;
        let files = &rig.services.stores.get("local").unwrap().store;
        let node = |store: Arc<dyn Store>, window| {
            let registry = Arc::new(registry.clone().into());
            around(
                store,
                Arc::new(LateDeletes {
                    store: "local".to_owned(),
                    window,
                    registry,
                }),
            )
        };
        let hour = Duration::from_secs(3600);
        let mut config = config();
        config.workers.reaper.late_delete_window = hour;
        let silent = || around(Arc::clone(files), Arc::new(Silent));
        let healthy = node(Arc::clone(files), hour);
        let key = rig.image().await.to_string();
        let upload = async || put(&*healthy, &key, None, &"data".into(), 4).await;

        let url = upload().await.unwrap().url;
        healthy.delete(&url).await.unwrap();
        upload().await.unwrap();
        // Once a delete is too old to take effect, it blocks nothing and its record is removed.
        node(silent(), Duration::from_nanos(1))
            .delete(&url)
            .await
            .unwrap_err();
        let notes = || {
            registry
                .read_local()
                .notes_under("unanswered-delete/", 9)
                .unwrap()
                .len()
        };
        assert_eq!(notes(), 1);
        sweep(registry, &config, &UNANSWERED_DELETES, "")
            .await
            .unwrap();
        assert_eq!(notes(), 0);

        node(silent(), hour).delete(&url).await.unwrap_err();
        healthy.delete(&url).await.unwrap();
        sweep(registry, &config, &UNANSWERED_DELETES, "")
            .await
            .unwrap();
        let refused = upload().await.unwrap_err().to_string();
        assert!(refused.contains("late_delete_window"), "{refused}");
    }
}
