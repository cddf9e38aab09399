//! Deletes objects with all of their versions. In a container with versioning, a plain DELETE keeps the data.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use percent_encoding::percent_decode_str;
use reqwest::Response;
use serde::Deserialize;

use super::{SwiftStore, location::Object};
use crate::{
    Result, StoreError,
    errors::NotFoundExt as _,
    remote::http_client::{self, Request},
};

/// Number of objects that are deleted concurrently.
const MAX_CONCURRENT_DELETES: usize = 8;

/// The version of an object that was written while versioning was off.
const NULL_VERSION: &str = "null";

/// How a container keeps the old versions of its objects.
enum Versioning {
    Off,
    /// `X-Versions-Enabled`: each version has an ID. The header stays when versioning is suspended, as do the versions.
    ById,
    /// `X-History-Location`: a DELETE moves the object into this container.
    History(String),
    /// `X-Versions-Location`: a DELETE replaces the object with its previous version from this container.
    Stack(String),
}

impl Versioning {
    fn from_response(container: &Response) -> Self {
        let archive = |header: &str| {
            let name = http_client::header(container, header).filter(|name| !name.is_empty())?;
            Some(percent_decode_str(name).decode_utf8_lossy().into_owned())
        };
        if let Some(archive) = archive("x-history-location") {
            Self::History(archive)
        } else if let Some(archive) = archive("x-versions-location") {
            Self::Stack(archive)
        } else if container.headers().contains_key("x-versions-enabled") {
            Self::ById
        } else {
            Self::Off
        }
    }
}

/// An item of a container's listing of versions.
#[derive(Deserialize)]
struct Version {
    name: String,
    version_id: String,
}

impl SwiftStore {
    /// Deletes objects of one container, each with its versions. A missing object is no error.
    pub(super) async fn delete_objects(&self, objects: Vec<Object>) -> Result<()> {
        let Some(first) = objects.first() else {
            return Ok(());
        };
        let versioning = self.fetch_versioning(&first.container).await?;
        let deleted = stream::iter(objects).map(|object| self.delete_object(object, &versioning));
        deleted
            .buffer_unordered(MAX_CONCURRENT_DELETES)
            .try_collect::<()>()
            .await
    }

    /// Deletes the versions that an interrupted deletion may have left of an object that no longer exists.
    pub(super) async fn delete_leftover_versions(&self, object: &Object) -> Result<()> {
        let versioning = self.fetch_versioning(&object.container).await?;
        if matches!(versioning, Versioning::Off) {
            return Ok(());
        }
        self.delete_object(object.clone(), &versioning).await
    }

    async fn fetch_versioning(&self, container: &str) -> Result<Versioning> {
        // Only the project can have turned on versioning in its own account, and the store must not follow that setting
        // into another container.
        if self.config.multi_tenant {
            return Ok(Versioning::Off);
        }
        let request = Request::new(Method::HEAD, [container]);
        match self.account.send(&request).await {
            Ok(response) => Ok(Versioning::from_response(&response)),
            // The DELETE itself shows whether the object is there and may be deleted.
            Err(StoreError::NotFound | StoreError::Denied(_)) => Ok(Versioning::Off),
            Err(error) => Err(error),
        }
    }

    async fn delete_object(&self, object: Object, versioning: &Versioning) -> Result<()> {
        let deleted = match versioning {
            Versioning::Off => return self.delete_current(&object).await,
            Versioning::ById => self.delete_versions(&object).await,
            Versioning::History(archive) => {
                self.delete_current(&object).await?;
                self.delete_archived(archive, &object.name).await
            }
            Versioning::Stack(archive) => match self.delete_archived(archive, &object.name).await {
                Ok(()) => return self.delete_current(&object).await,
                failed => failed,
            },
        };
        let Err(refusal @ StoreError::Denied(_)) = deleted else {
            return deleted;
        };

        // The account's owner may protect the versions on purpose. The name must become free all the same, or the image
        // could not be uploaded again or repaired.
        if !matches!(versioning, Versioning::History(_)) {
            self.delete_current(&object).await?;
        }
        tracing::warn!(
            container = object.container,
            object = object.name,
            error = %refusal,
            "Swift keeps old versions of a deleted object; allow the store's user to list and delete them"
        );
        Ok(())
    }

    async fn delete_current(&self, object: &Object) -> Result<()> {
        let request = object.request(Method::DELETE);
        self.account.send(&request).await.optional().map(drop)
    }

    async fn delete_versions(&self, object: &Object) -> Result<()> {
        // The object's own versions come before those of longer names, so the first page is enough.
        let request = Request::new(Method::GET, [object.container.as_str()])
            .query("versions", "")
            .query("format", "json")
            .query("prefix", &object.name);
        let listed = self.account.fetch_json_list::<Version>(&request).await;
        let listed = listed.optional()?.unwrap_or_default();
        let own = listed.into_iter().filter(|entry| entry.name == object.name);
        let mut versions = Vec::from_iter(own.map(|version| version.version_id));

        // The listing may not show the current version yet. It goes last, so that a retry still finds the object.
        if let Some(head) = self.head_newest_replica(object).await.optional()? {
            let current = http_client::header(&head, "x-object-version-id").unwrap_or(NULL_VERSION);
            versions.retain(|version| version != current);
            versions.push(current.to_owned());
        }

        for version in versions {
            let request = object.request(Method::DELETE).query("version-id", &version);
            self.account.send(&request).await.optional()?;
        }
        Ok(())
    }

    /// Deletes the versions of the object `name` from the container `archive`.
    async fn delete_archived(&self, archive: &str, name: &str) -> Result<()> {
        // Swift names a version after the length of the object's name, that name, and the version's time.
        let prefix = format!("{:03x}{name}/", name.len());
        let mut versions = self.stream_listing_by_prefix(Some(archive), &prefix);
        while let Some(entry) = versions.try_next().await? {
            if let Some(version) = Object::from_path(&format!("/{archive}/{}", entry.name)) {
                self.delete_current(&version).await?;
            }
        }
        Ok(())
    }
}
