//! Deletes an object with all of its versions. In a bucket with versioning, a plain DELETE only adds a delete marker,
//! and the data stays.

use futures_util::TryStreamExt as _;
use http::Method;
use reqwest::Response;
use serde::Deserialize;

use super::S3Store;
use crate::{
    Result, StoreError,
    errors::NotFoundExt as _,
    remote::{
        http_client::{self, Request},
        pages::{self, Page},
    },
};

/// One page of a ListObjectVersions response.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listing {
    is_truncated: bool,
    #[serde(default)]
    next_key_marker: String,
    #[serde(default)]
    next_version_id_marker: String,
    #[serde(default)]
    version: Vec<Version>,
    #[serde(default)]
    delete_marker: Vec<Version>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Version {
    key: String,
    version_id: String,
}

fn version_id(response: &Response) -> Option<String> {
    http_client::header(response, "x-amz-version-id").map(str::to_owned)
}

impl S3Store {
    /// Deletes the object `name`. A bucket without versioning gets no request that concerns versions, so it needs no
    /// permission for them.
    pub(super) async fn delete_object(&self, name: &str) -> Result<()> {
        let delete = Request::new(Method::DELETE, [name]);
        // Check first, because DELETE does not report whether the object existed.
        let head = Request::new(Method::HEAD, [name]);
        let mut newest = version_id(&self.client.send(&head).await?);
        if newest.is_none() {
            // Some servers name no version for an object that is older than the bucket's versioning.
            let response = self.client.send(&delete).await?;
            if http_client::header(&response, "x-amz-delete-marker") == Some("true") {
                newest = version_id(&response);
            }
        }
        let Some(newest) = newest else {
            return Ok(());
        };

        let mut versions = match self.list_versions(name).await {
            // Some servers name versions although they keep only one.
            Err(StoreError::Unsupported(_)) => return self.client.send(&delete).await.map(drop),
            versions => versions?,
        };
        // The newest goes last, so that no older version reappears and a retry still finds the object.
        versions.retain(|version| *version != newest);
        versions.push(newest);
        for version in versions {
            let request = delete.clone().query("versionId", &version);
            self.client.send(&request).await.optional()?;
        }
        Ok(())
    }

    /// Returns the IDs of the versions and delete markers of the object `name`.
    async fn list_versions(&self, name: &str) -> Result<Vec<String>> {
        let (store, name) = (self.clone(), name.to_owned());
        let page = move |marker| store.clone().list_versions_page(name.clone(), marker);
        pages::stream_paginated_listing(self.uploads.settings.retry, page)
            .try_collect()
            .await
    }

    async fn list_versions_page(
        self,
        name: String,
        (key_marker, version_marker): (String, String),
    ) -> Result<Page<String, (String, String)>> {
        let request = Request::new(Method::GET, [])
            .query("versions", "")
            .query("prefix", &name)
            .query_if_nonempty("key-marker", &key_marker)
            .query_if_nonempty("version-id-marker", &version_marker);
        let page: Listing = self.client.request_xml(&request).await?;

        // The prefix also matches longer names, such as that of a quarantined object.
        let listed = page.version.into_iter().chain(page.delete_marker);
        let own = listed.filter(|version| version.key == name);
        let ids = own.map(|version| version.version_id).collect();
        let next = (page.next_key_marker, page.next_version_id_marker);
        Ok((ids, page.is_truncated.then_some(next)))
    }
}
