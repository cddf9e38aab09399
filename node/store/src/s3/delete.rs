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

/// Returns true if the server does not support or allow a request for versions, so that repeating it would not help.
fn is_refusal(error: &StoreError) -> bool {
    // Some servers answer 400 to an unknown parameter, and for a version under an object lock.
    error.has_status(&[400])
        || matches!(
            error,
            StoreError::Denied(_) | StoreError::Unsupported(_) | StoreError::NotFound
        )
}

impl S3Store {
    /// Deletes the object `name`, and its versions if the server permits that.
    pub(super) async fn delete_object(&self, name: &str) -> Result<()> {
        // Check first, because DELETE does not report whether the object existed.
        let head = Request::new(Method::HEAD, [name]);
        let current = version_id(&self.client.send(&head).await?);
        let has_version = current.is_some();
        // Some servers name no version for an object that is older than the bucket's versioning.
        let newest = match current {
            Some(version) => Some(version),
            None => self.delete_current(name).await?,
        };
        let Some(newest) = newest else {
            return Ok(());
        };

        let refusal = match self.delete_versions(name, newest).await {
            Err(error) if is_refusal(&error) => error,
            result => return result,
        };

        // A server may name versions although it keeps only one, and a bucket's owner may protect them on purpose. The
        // name must become free all the same, or the image could not be uploaded again or repaired.
        if has_version && self.delete_current(name).await?.is_none() {
            return Ok(());
        }
        tracing::warn!(
            bucket = self.config.bucket,
            key = name,
            error = %refusal,
            "the bucket keeps old versions of a deleted object; grant s3:ListBucketVersions and \
             s3:DeleteObjectVersion, or expire them with a lifecycle rule"
        );
        Ok(())
    }

    /// Sends a plain DELETE. Returns the ID of the delete marker if the server has added one.
    async fn delete_current(&self, name: &str) -> Result<Option<String>> {
        let request = Request::new(Method::DELETE, [name]);
        let response = self.client.send(&request).await?;
        if http_client::header(&response, "x-amz-delete-marker") == Some("true") {
            Ok(version_id(&response))
        } else {
            Ok(None)
        }
    }

    async fn delete_versions(&self, name: &str, newest: String) -> Result<()> {
        let mut versions = self.list_versions(name).await?;
        // The newest goes last, so that no older version reappears and a retry still finds the object.
        versions.retain(|version| *version != newest);
        versions.push(newest);
        for version in versions {
            let request = Request::new(Method::DELETE, [name]).query("versionId", &version);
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
