//! Quarantines complete objects that no record refers to, instead of deleting them.
//!
//! An object stored under the ID of an image without data is usually left over from an unfinished upload. But if the
//! registry was corrupted or restored from an older copy, it may be the only copy of an acknowledged upload. So before
//! a worker frees such a key, it saves the object in the same store as `<id>-quarantine-<date>-<hash>`. That object
//! stays until its image is deleted, or the operator removes it or shortens `workers.reaper.orphan_quarantine`, which
//! counts from that day's end.

use std::time::Duration;

use futures_util::TryStreamExt as _;
use glimpse_base::{ImageId, Timestamp};
use glimpse_registry::{Registry, lost_changes};
use glimpse_store::{Result, Store, StoreError};
use jiff::{civil::Date, tz::Offset};

use crate::stores::named::NamedStore;

const INFIX: &str = "-quarantine-";
const DATE_LENGTH: usize = "2000-01-01".len();
const DAY: Duration = Duration::from_secs(86_400);

/// The information encoded in the key of a quarantined object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quarantined {
    /// The image under whose id the object was found.
    pub image: ImageId,
    /// The start of the day on which it was quarantined, in UTC.
    day: Timestamp,
}

impl Quarantined {
    /// Parses a quarantine key. Returns `None` for any other key.
    pub fn from_key(key: &str) -> Option<Self> {
        let (image, rest) = key.split_once(INFIX)?;
        let date: Date = rest.get(..DATE_LENGTH)?.parse().ok()?;
        let day = Offset::UTC.to_timestamp(date.into()).ok()?;
        Some(Self {
            image: image.parse().ok()?,
            day: Timestamp(day.as_microsecond().try_into().ok()?),
        })
    }

    /// Returns the time after which the object may be deleted.
    pub fn expiry(self, period: Duration) -> Timestamp {
        self.day.plus(DAY).plus(period)
    }
}

/// Saves a quarantine copy of the object under the key `id`, ignoring peers' directories, and returns whether the
/// caller may now delete the original. Nothing is saved if `period` is zero or the image was deleted. Fails if the
/// store cannot be queried. Returns `false` if the store rejects the copy, for example because it is full, or if
/// a restored database has lost the image's data.
pub async fn quarantine_object(
    registry: &Registry,
    period: Duration,
    named: &NamedStore,
    id: ImageId,
) -> Result<bool> {
    let deleted_at = registry.read_local().deleted_at(id);
    let is_deleted = deleted_at.map_err(StoreError::unavailable)?.is_some();
    let is_kept = lost_changes::keeps_data(&registry.read_local(), id);
    let is_kept = is_kept.map_err(StoreError::unavailable)?;
    if !is_kept && (period.is_zero() || is_deleted) {
        return Ok(true);
    }

    named.health.check()?;
    let store = named.own().as_ref();
    for url in store.urls(&id.to_string())? {
        let size = match store.stat(&url).await {
            Ok(stat) if !stat.foreign => stat.size,
            // `objects::remove_key` never deletes a foreign, missing or inaccessible object, so none needs a copy.
            Ok(_) | Err(StoreError::NotFound | StoreError::BadLocation) => continue,
            Err(StoreError::Denied(_)) if store.projects().is_some() => continue,
            Err(error) => return Err(error),
        };

        if is_kept {
            tracing::warn!(
                image.id = %id,
                store = named.name,
                cause = lost_changes::REASON,
                "left an object in place that no image refers to"
            );
            return Ok(false);
        }
        match copy_to_quarantine(store, &url, size, id, registry.shared_clock()).await {
            Ok(key) => {
                tracing::warn!(
                    image.id = %id,
                    store = named.name,
                    key,
                    "quarantined an object that no image refers to"
                );
            }
            Err(error @ StoreError::Unavailable(_)) => return Err(error),
            Err(error) => {
                tracing::error!(
                    image.id = %id,
                    store = named.name,
                    %error,
                    "cannot quarantine an object that no image refers to; it is left in place"
                );
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Links or copies the object to its quarantine key, and returns that key. The key depends on the content, so a retry
/// on the same day makes no second copy.
async fn copy_to_quarantine(
    store: &dyn Store,
    url: &str,
    size: u64,
    id: ImageId,
    now: Timestamp,
) -> Result<String> {
    if store.projects().is_some() {
        return Err(StoreError::Unsupported(
            "a multi-tenant store holds only images",
        ));
    }

    let mut hasher = blake3::Hasher::new();
    let mut pieces = store.get(url, 0..size).await?;
    while let Some(piece) = pieces.try_next().await? {
        hasher.update(&piece);
    }
    let now = jiff::Timestamp::from_microsecond(now.0.cast_signed()).unwrap_or_default();
    let date = Offset::UTC.to_datetime(now).date();
    let hash = hasher.finalize();
    let key = format!("{id}{INFIX}{date}-{}", hex::encode(&hash.as_bytes()[..8]));

    if store.link(url, &key).await.is_ok() {
        return Ok(key);
    }
    let copied = async {
        let mut writer = store.put(&key, Some(size)).await?;
        let mut pieces = store.get(url, 0..size).await?;
        while let Some(piece) = pieces.try_next().await? {
            writer.write(piece).await?;
        }
        writer.finish().await
    };

    match copied.await {
        Ok(_) => Ok(key),
        Err(StoreError::Exists) if has_object_of_size(store, &key, size).await => Ok(key),
        // RBD creates the object when a copy begins. Discard an interrupted copy, which would block every retry.
        Err(StoreError::Exists) => {
            glimpse_store::discard_attempts(store, &key).await?;
            Err(StoreError::unavailable(
                "an earlier copy of the object in quarantine is incomplete",
            ))
        }
        Err(error) => Err(error),
    }
}

async fn has_object_of_size(store: &dyn Store, key: &str, size: u64) -> bool {
    for url in store.urls(key).unwrap_or_default() {
        if store.stat(&url).await.is_ok_and(|stat| stat.size == size) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use glimpse_store::testing::put;

    use super::*;
    use crate::testing::{Fixture, registry_with_clock_behind};

    #[tokio::test]
    async fn clock_that_is_behind_does_not_shorten_the_quarantine() {
        let (rig, dir) = (Fixture::open(), tempfile::tempdir().unwrap());
        let (registry, id) = registry_with_clock_behind(&dir).await;
        let named = rig.services.stores.get("local").unwrap();
        put(&*named.store, &id.to_string(), None, &"data".into(), 4)
            .await
            .unwrap();
        assert!(quarantine_object(&registry, DAY, named, id).await.unwrap());

        let objects: Vec<_> = named
            .store
            .list()
            .await
            .unwrap()
            .try_collect()
            .await
            .unwrap();
        let copy = objects
            .iter()
            .find_map(|object| Quarantined::from_key(&object.key));
        assert!(copy.unwrap().expiry(DAY) > registry.time().plus(DAY));
    }
}
