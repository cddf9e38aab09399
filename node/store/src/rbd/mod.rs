//! The `rbd` driver, which stores each object as a block image in one Ceph pool. The image is named after its key and
//! has a protected snapshot that Nova and Cinder clone from.

mod capacity;
mod client;
mod ffi;
mod images;
mod keyring;
mod location;
mod raw_copies;
mod read;
mod space;
#[cfg(test)]
mod tests;
mod write;

use std::{io, ops::Range, sync::Arc};

use async_trait::async_trait;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
pub use glimpse_config::sections::rbd::Config;

pub use self::raw_copies::{RAW_COPY_PREFIX, raw_copy_url};
use self::{
    client::{Client, Session},
    ffi::{Image, TrashedImage},
    location::{Location, SNAPSHOT},
    write::RbdWrite,
};
use crate::{
    Attempt, Capabilities, Capacity, Listed, Located, Pieces, Result, Stat, Store, StoreError,
    Trashed, Write,
    errors::NotFoundExt as _,
    key::{self, is_valid_object_key},
    remote::{Settings, mark},
};

/// Returns the cluster ID of an `rbd` store, which may be wrapped in layers. Returns `None` until the store has
/// connected.
pub fn fsid(store: &dyn Store) -> Option<String> {
    let url = store.urls("any").ok()?.pop()?;
    Some(url.strip_prefix("rbd://")?.split_once('/')?.0.to_owned())
}

/// A store of images in a Ceph pool. Cloning it gives another handle to the same store.
#[derive(Clone)]
pub struct RbdStore(Arc<Client>);

impl RbdStore {
    /// Creates the store without loading Ceph's libraries or connecting. Calls do that on demand, and fail with
    /// `Unavailable` until it succeeds.
    pub fn open(config: Config, settings: Settings) -> Self {
        Self(Arc::new(Client::new(config, settings)))
    }

    /// Parses a location, connects, and checks that the location names the connected cluster.
    async fn parse_location_and_connect(&self, url: &str) -> Result<(Arc<Session>, Location)> {
        let location = Location::parse(&self.0.config, url)?;
        let session = self.0.get_or_connect().await?;
        if location.is_in_cluster(&session.fsid) {
            Ok((session, location))
        } else {
            Err(StoreError::BadLocation)
        }
    }

    /// Returns true if the location's snapshot exists and passes `test`.
    async fn snapshot_satisfies(
        &self,
        url: &str,
        test: fn(&Image) -> io::Result<bool>,
    ) -> Result<bool> {
        let (session, location) = self.parse_location_and_connect(url).await?;
        let query = session.run_blocking(move |pool| {
            test(&pool.open_read_only(&location.image, location.snapshot().or(Some(SNAPSHOT)))?)
        });
        Ok(query.await.optional()?.unwrap_or(false))
    }

    fn url(&self, key: &str) -> Result<String> {
        Ok(Location::from_key(self.0.fsid(), key::validate_key(key)?).url(&self.0.config))
    }

    async fn list_keys(&self) -> Result<Vec<String>> {
        let session = self.0.get_or_connect().await?;
        let mut names = session.run_blocking(|pool| pool.list_image_names()).await?;
        names.retain(|name| is_valid_object_key(name));
        Ok(names)
    }

    /// Describes the image `key` for `Store::list`, or returns `None` if it has no snapshot yet or is gone.
    async fn fetch_listing_entry(self, key: String) -> Result<Option<Listed>> {
        let url = self.url(&key)?;
        let stat = self.stat(&url).await.optional()?;
        Ok(stat.map(|Stat { size, .. }| Listed { key, url, size }))
    }
}

#[async_trait]
impl Store for RbdStore {
    fn kind(&self) -> &'static str {
        "rbd"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            writable: true,
            random_access: true,
            thin: self.0.settings.thin_provisioning,
            one_server: true,
            clones: true,
            long_ranges: false,
        }
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        Ok(vec![self.url(key)?])
    }

    fn locate(&self, url: &str) -> Option<Located> {
        let location = Location::parse(&self.0.config, url).ok()?;
        let fsid = self.0.fsid();
        let is_in_cluster = fsid.is_none_or(|fsid| location.is_in_cluster(fsid));
        is_in_cluster.then(|| Located {
            url: location.url(&self.0.config),
            name: Some(location.image),
        })
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        let key = key::validate_key(key)?.to_owned();
        let write = RbdWrite::begin(Arc::clone(&self.0), key, size).await?;
        Ok(Box::new(write))
    }

    async fn put_raw_copy(&self, key: &str, size: u64) -> Result<Box<dyn Write>> {
        let write = raw_copies::begin(&self.0, key, size).await?;
        Ok(Box::new(write))
    }

    async fn room_for_raw_copies(&self) -> Option<u64> {
        capacity::query_room_for_raw_copies(&self.0).await
    }

    async fn raw_copy_keys(&self) -> Result<Vec<String>> {
        raw_copies::list_keys(&self.0).await
    }

    async fn raw_copy_writer(&self, key: &str) -> Result<Option<String>> {
        raw_copies::find_writer(&self.0, key).await
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        self.read(url, range, None).await
    }

    async fn get_part(&self, url: &str, range: Range<u64>, version: &str) -> Result<Pieces> {
        self.read(url, range, Some(version)).await
    }

    async fn allocated_ranges(
        &self,
        url: &str,
        range: Range<u64>,
        version: &str,
    ) -> Result<Vec<Range<u64>>> {
        let (session, location) = self.parse_location_and_connect(url).await?;
        let query = session.run_blocking(move |pool| {
            let image = pool.open_read_only(&location.image, location.snapshot())?;
            Ok((
                image.id()?,
                image.size()?,
                image.allocated_ranges(&range)?,
                range.end,
            ))
        });
        let (id, size, allocated, end) = query.await?;
        if id != version {
            return Err(StoreError::changed());
        }
        if end > size {
            return Err(StoreError::too_short(size, end));
        }
        Ok(allocated)
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        let (session, location) = self.parse_location_and_connect(url).await?;
        let owner = self.0.settings.owner.clone();
        let stat = session.run_blocking(move |pool| {
            let image = pool.open_read_only(&location.image, location.snapshot())?;
            let size = image.size()?;
            let mark = images::read_ownership_mark(&image)?;
            Ok(Stat {
                size,
                foreign: !mark::ownership_mark_matches(mark.as_deref(), &owner, &location.image),
                // Only a snapshot is immutable, so only a snapshot gets a version tag.
                parts: location.snapshot().map(|_| image.id()).transpose()?,
                ..Stat::default()
            })
        });
        stat.await
    }

    async fn capacity(&self) -> Option<Capacity> {
        capacity::query_ceph_pool_capacity(&self.0).await
    }

    async fn has_clones(&self, url: &str) -> Result<bool> {
        self.snapshot_satisfies(url, Image::has_clones).await
    }

    async fn clones_prevent_deletion(&self, url: &str) -> Result<bool> {
        self.snapshot_satisfies(url, images::has_only_format_1_clones)
            .await
    }

    async fn clone_names(&self, url: &str) -> Result<Vec<String>> {
        let (session, location) = self.parse_location_and_connect(url).await?;
        let names = session.run_blocking(move |pool| {
            let snapshot = location.snapshot().or(Some(SNAPSHOT));
            pool.open_read_only(&location.image, snapshot)?
                .clone_names()
        });
        names.await
    }

    async fn used_bytes(&self, url: &str) -> Result<u64> {
        let (session, location) = self.parse_location_and_connect(url).await?;
        space::measure_image(&self.0, &session, location).await
    }

    async fn trash(&self, name_part: &str) -> Result<Vec<Trashed>> {
        space::list_trash(&self.0, name_part).await
    }

    async fn clone_names_in_trash(&self, id: &str) -> Result<Vec<String>> {
        let id = id.to_owned();
        let session = self.0.get_or_connect().await?;
        let names = session.run_blocking(move |pool| pool.open_trashed(&id)?.clone_names());
        names.await
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let (session, location) = self.parse_location_and_connect(url).await?;
        // This guard is dropped with the future, which tells the blocking thread that the caller has given up.
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let removed = session.run_blocking(move |pool| {
            let snapshot = location.snapshot().unwrap_or(SNAPSHOT);
            images::remove_image_and_snapshot(pool, &location.image, snapshot, &|| {
                waiting.strong_count() > 0
            })
        });
        let removed = removed.await;
        session.readers.remove(url);
        removed
    }

    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        let store = self.clone();
        let keys = stream::iter(self.list_keys().await?).map(Ok);
        let entries = keys.try_filter_map(move |key| store.clone().fetch_listing_entry(key));
        Ok(entries.boxed())
    }

    /// Finishes the removal of images whose clones are gone. Ceph does that itself only if the client that removes the
    /// last clone may write to this pool. No upload is removed, so the result is 0.
    async fn remove_unfinished(&self) -> Result<u64> {
        let Ok(permit) = Arc::clone(&self.0.emptying_trash).try_acquire_owned() else {
            return Ok(0);
        };
        let session = self.0.get_or_connect().await?;
        let mut parents = session.run_blocking(|pool| pool.list_trash()).await?;
        parents.retain(|image| image.is_removed_parent);
        // Continue in the background, because a full trash takes longer than the store's timeout.
        glimpse_base::concurrency::spawn(async move {
            let _permit = permit;
            for TrashedImage { id, .. } in parents {
                if session.failed.get().is_some() {
                    return;
                }
                let freed = session.run_blocking(move |pool| images::free_if_unused(pool, &id));
                if let Err(error) = freed.await {
                    tracing::warn!(%error, "cannot free a deleted image in the RBD trash");
                }
            }
        });
        Ok(0)
    }

    async fn attempts(&self, key: Option<&str>) -> Result<Vec<Attempt>> {
        let keys = match key {
            Some(key) => vec![key::validate_key(key)?.to_owned()],
            None => self.list_keys().await?,
        };
        let session = self.0.get_or_connect().await?;
        let mut attempts = Vec::new();
        for key in keys {
            let owner = self.0.settings.owner.clone();
            let found = session
                .run_blocking(move |pool| images::find_unfinished_upload(pool, &owner, &key));
            attempts.extend(found.await?);
        }
        Ok(attempts)
    }

    async fn discard(&self, attempt: &Attempt) -> Result<()> {
        let attempt = attempt.clone();
        let owner = self.0.settings.owner.clone();
        let session = self.0.get_or_connect().await?;
        let removed = session.run_blocking(move |pool| {
            let found = images::find_unfinished_upload(pool, &owner, &attempt.key)?;
            match found {
                // Ceph refuses the removal if the image is being written or has gained its snapshot in the meantime.
                Some(found) if found == attempt => pool.remove_image(&attempt.key),
                _ => Ok(()),
            }
        });
        removed.await.optional().map(drop)
    }
}
