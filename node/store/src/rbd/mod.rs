//! The `rbd` driver: block images of one Ceph pool, each named by its key, with a protected snapshot that Nova and Cinder
//! clone from.

mod client;
mod config;
mod ffi;
mod images;
mod location;
mod read;
#[cfg(test)]
mod tests;
mod write;

use std::{
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use async_trait::async_trait;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};

pub use self::config::Config;
use self::{
    client::{Client, Session},
    location::{Location, SNAPSHOT},
    write::RbdWrite,
};
use crate::{
    Attempt, Capabilities, Listed, Located, Pieces, Result, Stat, Store, StoreError, Write,
    errors::Found as _,
    key::{self, is_key},
    remote::{Settings, mark},
};

/// Bytes that the objects of an image can have: the powers of two among these.
pub const OBJECT_SIZES: RangeInclusive<u64> = 4 << 10..=32 << 20;

/// Those of the reference.
pub const USUAL_OBJECT: u64 = 8 << 20;

/// The id of the cluster of a store of this driver, within whatever layers; `None` until it has been reached.
pub fn fsid(store: &dyn Store) -> Option<String> {
    let url = store.urls("any").ok()?.pop()?;
    Some(url.strip_prefix("rbd://")?.split_once('/')?.0.to_owned())
}

/// A store of images in a pool. Clones are the same.
#[derive(Clone)]
pub struct RbdStore(Arc<Client>);

impl RbdStore {
    /// Neither loads Ceph's libraries nor connects: calls do that, and are `Unavailable` as long as it fails.
    pub fn open(config: Config, settings: Settings) -> Self {
        Self(Arc::new(Client::new(config, settings)))
    }

    /// What a location of this store names, and the connection to it.
    async fn find(&self, url: &str) -> Result<(Arc<Session>, Location)> {
        let at = Location::parse(&self.0.config, url)?;
        let session = self.0.session().await?;
        match at.is_in(&session.fsid) {
            true => Ok((session, at)),
            false => Err(StoreError::BadLocation),
        }
    }

    fn url(&self, key: &str) -> Result<String> {
        Ok(Location::of_key(self.0.fsid(), key::check(key)?).url(&self.0.config))
    }

    async fn keys(&self) -> Result<Vec<String>> {
        let mut names = self.0.session().await?.run(|pool| pool.names()).await?;
        names.retain(|name| is_key(name));
        Ok(names)
    }

    /// `None`: it has no snapshot yet, or is gone.
    async fn listed(self, key: String) -> Result<Option<Listed>> {
        let url = self.url(&key)?;
        let stat = self.stat(&url).await.found()?;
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
        let at = Location::parse(&self.0.config, url).ok()?;
        self.0
            .fsid()
            .is_none_or(|fsid| at.is_in(fsid))
            .then(|| Located {
                url: at.url(&self.0.config),
                name: Some(at.image),
            })
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        let key = key::check(key)?.to_owned();
        Ok(Box::new(
            RbdWrite::begin(Arc::clone(&self.0), key, size).await?,
        ))
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        self.read(url, range, None).await
    }

    async fn get_part(&self, url: &str, range: Range<u64>, data: &str) -> Result<Pieces> {
        self.read(url, range, Some(data)).await
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        let (session, at) = self.find(url).await?;
        let owner = self.0.settings.owner.clone();
        let stat = session.run(move |pool| {
            let image = pool.view(&at.image, at.snapshot())?;
            Ok(Stat {
                size: image.size()?,
                foreign: !mark::is_of(images::mark_of(&image)?.as_deref(), &owner, &at.image),
                // What is no snapshot can change.
                parts: at.snapshot().map(|_| image.id()).transpose()?,
            })
        });
        stat.await
    }

    async fn has_clones(&self, url: &str) -> Result<bool> {
        let (session, at) = self.find(url).await?;
        let asked = session.run(move |pool| {
            pool.view(&at.image, at.snapshot().or(Some(SNAPSHOT)))?
                .has_clones()
        });
        Ok(asked.await.found()?.unwrap_or(false))
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let (session, at) = self.find(url).await?;
        // Dropped with this future, which tells the blocking thread that the caller has given up.
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let removed = session.run(move |pool| {
            let snapshot = at.snapshot().unwrap_or(SNAPSHOT);
            images::remove(pool, &at.image, snapshot, &|| waiting.strong_count() > 0)
        });
        let removed = removed.await;
        session.readers.forget(url);
        removed
    }

    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        let (store, keys) = (self.clone(), stream::iter(self.keys().await?).map(Ok));
        Ok(keys
            .try_filter_map(move |key| store.clone().listed(key))
            .boxed())
    }

    async fn attempts(&self, key: Option<&str>) -> Result<Vec<Attempt>> {
        let keys = match key {
            Some(key) => vec![key::check(key)?.to_owned()],
            None => self.keys().await?,
        };
        let (session, mut attempts) = (self.0.session().await?, Vec::new());
        for key in keys {
            let owner = self.0.settings.owner.clone();
            attempts.extend(
                session
                    .run(move |pool| images::attempt(pool, &owner, &key))
                    .await?,
            );
        }
        Ok(attempts)
    }

    async fn discard(&self, attempt: &Attempt) -> Result<()> {
        let (attempt, owner) = (attempt.clone(), self.0.settings.owner.clone());
        let session = self.0.session().await?;
        let removed = session.run(
            move |pool| match images::attempt(pool, &owner, &attempt.key)? {
                // Ceph refuses where it is being written, or has got its snapshot meanwhile.
                Some(found) if found == attempt => pool.remove(&attempt.key),
                _ => Ok(()),
            },
        );
        removed.await.found().map(drop)
    }
}
