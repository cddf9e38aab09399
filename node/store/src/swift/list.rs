//! Lists the contents of a store's containers: images, their segments, and segments that belong to no image.

use std::{collections::BTreeSet, future::ready};

use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use http::Method;
use serde::Deserialize;

use super::{
    SwiftStore,
    location::{Object, matches_configured_container_name},
    segments,
};
use crate::{
    Attempt, Listed, Result, Store as _,
    errors::NotFoundExt as _,
    key::is_valid_object_key,
    remote::{http_client::Request, pages},
};

/// Maximum number of names that are read when listing a project's account or one of its containers, where users can
/// create any number of objects. It is enough for the largest image and its segments.
const MAX_TENANT_LISTING: usize = 10_001;

/// An item of a Swift account or container listing, or a segment in a static large object's manifest. The serde aliases
/// are the field names that Ceph's gateway uses.
#[derive(Deserialize)]
pub(super) struct Entry {
    /// The entry's name. Empty for data that is inlined in a manifest.
    #[serde(default, alias = "path")]
    pub(super) name: String,
    #[serde(default, alias = "size_bytes")]
    pub(super) bytes: u64,
    #[serde(default, alias = "etag")]
    pub(super) hash: String,
    /// In a manifest: the byte range of the segment that is used, if not all of it.
    pub(super) range: Option<String>,
    /// In a manifest: whether the segment is itself a manifest.
    #[serde(default)]
    pub(super) sub_slo: bool,
}

impl SwiftStore {
    /// Returns `limit` for a multi-tenant store, and no limit otherwise.
    fn limit_if_multi_tenant(&self, limit: usize) -> usize {
        if self.config.multi_tenant {
            limit
        } else {
            usize::MAX
        }
    }

    /// Streams the entries whose names start with `prefix`, sorted by name. Lists `container`, or the account if that
    /// is `None`. A missing container or account is treated as empty.
    pub(super) fn stream_listing_by_prefix(
        &self,
        container: Option<&str>,
        prefix: &str,
    ) -> BoxStream<'static, Result<Entry>> {
        let request = Request::new(Method::GET, container).query("format", "json");
        let request = request.query_if_nonempty("prefix", prefix);
        let account = self.account.clone();
        let all =
            pages::stream_paginated_listing(self.uploads.settings.retry, move |marker: String| {
                let request = request.clone().query_if_nonempty("marker", &marker);
                let account = account.clone();
                async move {
                    let page: Vec<Entry> = match account.fetch_json_list(&request).await {
                        first if marker.is_empty() => first.optional()?.unwrap_or_default(),
                        later => later?,
                    };
                    let next = page.last().map(|last| last.name.clone());
                    Ok((page, next))
                }
            });
        // Do not rely on the server to filter by prefix, because callers may delete every object that is listed.
        let prefix = prefix.to_owned();
        all.take(self.limit_if_multi_tenant(MAX_TENANT_LISTING))
            .try_filter(move |entry| ready(entry.name.starts_with(&prefix)))
            .boxed()
    }

    /// Returns the names of the containers that may hold images.
    async fn list_containers(&self) -> Result<Vec<String>> {
        let config = &self.config;
        if config.multiple_containers_seed == 0 {
            return Ok(vec![config.container.clone()]);
        }
        let entries = self.stream_listing_by_prefix(None, &config.container);
        let mut names: Vec<_> = entries.map_ok(|entry| entry.name).try_collect().await?;
        names.retain(|name| matches_configured_container_name(config, name));
        Ok(names)
    }

    pub(super) async fn list_images(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        let store = self.clone();
        let all = stream::iter(self.list_containers().await?).flat_map(move |container| {
            let (entries, store) = (
                store.stream_listing_by_prefix(Some(&container), ""),
                store.clone(),
            );
            entries.try_filter_map(move |entry| {
                store.clone().into_listed_image(container.clone(), entry)
            })
        });
        Ok(all.boxed())
    }

    async fn into_listed_image(self, container: String, entry: Entry) -> Result<Option<Listed>> {
        let Entry { name, bytes, .. } = entry;
        if !is_valid_object_key(&name) || segments::strip_segment_number(&name).is_some() {
            return Ok(None);
        }
        let key = name.clone();
        let url = Object { container, name }.url(&self.config);
        // For a segmented image, the container listing may give its manifest's size. Ask for the real size of any
        // object that is small enough to be a manifest.
        let size = if bytes < segments::MAX_MANIFEST_BYTES {
            let stat = self.uploads.settings.retry.run(|| self.stat(&url)).await;
            stat.optional()?.map(|stat| stat.size)
        } else {
            Some(bytes)
        };
        Ok(size.map(|size| Listed { key, url, size }))
    }

    /// Returns the unfinished uploads, which are the groups of segments that do not belong to a finished object.
    pub(super) async fn list_unfinished_uploads(&self, key: Option<&str>) -> Result<Vec<Attempt>> {
        let containers = match key {
            Some(key) => vec![Object::from_key(&self.config, key).container],
            None => self.list_containers().await?,
        };
        let mut attempts = BTreeSet::new();
        let mut objects = BTreeSet::new();
        for container in containers {
            let mut entries =
                self.stream_listing_by_prefix(Some(&container), key.unwrap_or_default());
            while let Some(Entry { name, .. }) = entries.try_next().await? {
                match segments::upload_from_segment_name(&name) {
                    Some(attempt) => attempts.insert(attempt),
                    None => objects.insert(name),
                };
            }
        }
        attempts.retain(|attempt| key.is_none_or(|key| key == attempt.key));
        let attempts = Vec::from_iter(attempts);
        let mut unfinished = Vec::new();
        let limit = self.limit_if_multi_tenant(self.config.max_leftovers);
        for same_key in attempts.chunk_by(|one, other| one.key == other.key) {
            for attempt in same_key.iter().take(limit) {
                // If the finished object exists and only one upload left segments for its key, assume that they are the
                // object's segments. This saves a request per image.
                let is_own = objects.contains(&attempt.key)
                    && (same_key.len() == 1 || self.is_upload_finished(attempt).await?);
                unfinished.extend((!is_own).then(|| attempt.clone()));
            }
        }
        Ok(unfinished)
    }
}
