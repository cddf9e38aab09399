//! What the containers hold: images, their segments, and segments that no image was made of.

use std::{collections::BTreeSet, future::ready};

use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use http::Method;
use serde::Deserialize;

use super::{
    SwiftStore,
    location::{Object, is_our_container},
    segments,
};
use crate::{
    Attempt, Listed, Result, Store as _,
    errors::Found as _,
    key::is_key,
    remote::{pages, web::Request},
};

/// Names of one listing at most, where users can make as many as they like: the largest image and its segments.
const MOST_CONFINED: usize = 10_001;

/// A line of a listing, or of the manifest of a static large object, which Ceph's gateway has other names for.
#[derive(Deserialize)]
pub(super) struct Entry {
    /// Empty for data that stands in a manifest itself.
    #[serde(default, alias = "path")]
    pub(super) name: String,
    #[serde(default, alias = "size_bytes")]
    pub(super) bytes: u64,
    #[serde(default, alias = "etag")]
    pub(super) hash: String,
    /// Of a manifest: only this of the segment counts.
    pub(super) range: Option<String>,
    /// Of a manifest: the segment is a manifest too.
    #[serde(default)]
    pub(super) sub_slo: bool,
}

impl SwiftStore {
    /// A bound that holds only in the accounts of projects.
    fn confined_to(&self, most: usize) -> usize {
        match self.config.multi_tenant {
            true => most,
            false => usize::MAX,
        }
    }

    /// What begins with `prefix` in a container, or without one in the account, by name. What is not there holds nothing.
    pub(super) fn entries(
        &self,
        container: Option<&str>,
        prefix: &str,
    ) -> BoxStream<'static, Result<Entry>> {
        let request = Request::new(Method::GET, container).query("format", "json");
        let (request, account) = (request.filter("prefix", prefix), self.account.clone());
        let all = pages::all(self.uploads.settings.retry, move |marker: String| {
            let (request, account) = (request.clone().filter("marker", &marker), account.clone());
            async move {
                let page: Vec<Entry> = match account.list(&request).await {
                    first if marker.is_empty() => first.found()?.unwrap_or_default(),
                    later => later?,
                };
                let next = page.last().map(|last| last.name.clone());
                Ok((page, next))
            }
        });
        // What is listed may be deleted: nothing that was not asked for.
        let prefix = prefix.to_owned();
        all.take(self.confined_to(MOST_CONFINED))
            .try_filter(move |entry| ready(entry.name.starts_with(&prefix)))
            .boxed()
    }

    /// Those that may hold images.
    async fn containers(&self) -> Result<Vec<String>> {
        let config = &self.config;
        if config.multiple_containers_seed == 0 {
            return Ok(vec![config.container.clone()]);
        }
        let names = self
            .entries(None, &config.container)
            .map_ok(|entry| entry.name);
        let mut names: Vec<_> = names.try_collect().await?;
        names.retain(|name| is_our_container(config, name));
        Ok(names)
    }

    pub(super) async fn images(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        let store = self.clone();
        let all = stream::iter(self.containers().await?).flat_map(move |container| {
            let (entries, store) = (store.entries(Some(&container), ""), store.clone());
            entries.try_filter_map(move |entry| store.clone().image(container.clone(), entry))
        });
        Ok(all.boxed())
    }

    async fn image(self, container: String, entry: Entry) -> Result<Option<Listed>> {
        let Entry { name, bytes, .. } = entry;
        if !is_key(&name) || segments::without_number(&name).is_some() {
            return Ok(None);
        }
        let key = name.clone();
        let url = Object { container, name }.url(&self.config);
        // A manifest may be listed with its own size.
        let size = match bytes < segments::MOST_MANIFEST {
            true => {
                let stat = self.uploads.settings.retry.run(|| self.stat(&url)).await;
                stat.found()?.map(|stat| stat.size)
            }
            false => Some(bytes),
        };
        Ok(size.map(|size| Listed { key, url, size }))
    }

    /// Those of which there are segments, but for an object's own.
    pub(super) async fn unfinished(&self, key: Option<&str>) -> Result<Vec<Attempt>> {
        let containers = match key {
            Some(key) => vec![Object::of_key(&self.config, key).container],
            None => self.containers().await?,
        };
        let (mut attempts, mut objects) = (BTreeSet::new(), BTreeSet::new());
        for container in containers {
            let mut entries = self.entries(Some(&container), key.unwrap_or_default());
            while let Some(Entry { name, .. }) = entries.try_next().await? {
                match segments::attempt_of(&name) {
                    Some(attempt) => attempts.insert(attempt),
                    None => objects.insert(name),
                };
            }
        }
        attempts.retain(|attempt| key.is_none_or(|key| key == attempt.key));
        let (attempts, mut unfinished) = (Vec::from_iter(attempts), Vec::new());
        for of_key in attempts.chunk_by(|one, other| one.key == other.key) {
            for attempt in of_key
                .iter()
                .take(self.confined_to(self.config.max_leftovers))
            {
                // The only one beside an object is taken for that one's, which spares a request for each image.
                let is_own = objects.contains(&attempt.key)
                    && (of_key.len() == 1 || self.is_finished(attempt).await?);
                unfinished.extend((!is_own).then(|| attempt.clone()));
            }
        }
        Ok(unfinished)
    }
}
