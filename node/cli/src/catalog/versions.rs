//! The state of a catalog entry, as its image records hold it.
//!
//! A *candidate* is a private image that has never been published. One request publishes it and gives it the next
//! serial number, which makes it a *version*. The version with the highest number is the current one, and all others
//! are then hidden. Any user can copy the tag and the properties, so a version counts only if it is public, and a
//! candidate only if its owner is known.

use std::collections::{BTreeSet, HashSet};

use glimpse_client::{Client, escape};
use http::{HeaderMap, header};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use crate::{
    image::{PATCH_TYPE, find::image_api_path, id},
    json::text,
    output::CommandError,
};

/// The tag of the catalog's images. A server's snapshot inherits properties, but no tags.
pub(super) const TAG: &str = "managed_by_glimpse";
/// The property with the name of the catalog entry.
pub(super) const ENTRY: &str = "glimpse_catalog";
/// The property with the digest of the upstream file. openstack-image-manager uses the same name.
pub(super) const CHECKSUM: &str = "upstream_checksum";
/// The property with the time of the checksum file's signature.
pub(super) const SIGNED_AT: &str = "glimpse_catalog_signed_at";
/// The property with the time at which the version was last hidden.
pub(super) const HIDDEN_AT: &str = "glimpse_catalog_hidden_at";
/// The property of a version whose rotation is unfinished. Its value is the action that began the rotation.
pub(super) const PENDING: &str = "glimpse_catalog_pending";
const SERIAL: &str = "glimpse_catalog_serial";
/// The property with the digests of the builds that were rolled back. Each new version inherits it.
const SKIPPED: &str = "glimpse_catalog_skipped";

pub(super) struct Versions {
    pub(super) name: String,
    /// The versions, highest serial number first.
    pub(super) published: Vec<Value>,
    /// The digests of the builds that were rolled back.
    pub(super) skipped: BTreeSet<String>,
}

impl Versions {
    pub(super) async fn load(client: &Client, name: &str) -> Result<Self, CommandError> {
        let mut published = list_catalog_entry_images(client, name, "visibility=public").await?;
        published.extend(
            list_catalog_entry_images(client, name, "visibility=public&os_hidden=true").await?,
        );
        // Another run may have hidden an image between the two requests.
        let mut seen = HashSet::new();
        published.retain(|image| {
            image_serial_number(image).is_some() && seen.insert(id(image).to_owned())
        });
        published
            .sort_by(|a, b| (image_serial_number(b), id(b)).cmp(&(image_serial_number(a), id(a))));
        let skipped = published
            .iter()
            .flat_map(|image| text(&image[SKIPPED]).split_whitespace())
            .map(str::to_owned)
            .collect();
        Ok(Self {
            name: name.to_owned(),
            published,
            skipped,
        })
    }

    pub(super) fn is_rolled_back(&self, image: &Value) -> bool {
        self.skipped.contains(text(&image[CHECKSUM]))
    }

    pub(super) fn current(&self) -> Option<&Value> {
        self.published
            .iter()
            .find(|image| !self.is_rolled_back(image))
    }

    /// Returns the fields that make an image the current version. It stays hidden until the rotation ends.
    pub(super) fn fields_to_publish(&self, action: &str) -> Value {
        let highest = self
            .published
            .first()
            .and_then(image_serial_number)
            .unwrap_or(0);
        let mut fields =
            json!({"name": self.name, "visibility": "public", "os_hidden": true, PENDING: action});
        fields[SERIAL] = highest.saturating_add(1).to_string().into();
        if !self.skipped.is_empty() {
            fields[SKIPPED] = Vec::from_iter(self.skipped.iter().map(String::as_str))
                .join(" ")
                .into();
        }
        fields
    }
}

fn image_serial_number(image: &Value) -> Option<u64> {
    text(&image[SERIAL]).parse().ok()
}

/// Lists the candidates of an entry that belong to `owner`.
pub(super) async fn list_unpublished_images(
    client: &Client,
    name: &str,
    owner: &Value,
) -> Result<Vec<Value>, CommandError> {
    let mut images =
        list_catalog_entry_images(client, name, "visibility=private&os_hidden=true").await?;
    images.retain(|image| image["owner"] == *owner && image[SERIAL].is_null());
    Ok(images)
}

async fn list_catalog_entry_images(
    client: &Client,
    name: &str,
    filter: &str,
) -> Result<Vec<Value>, CommandError> {
    let path = format!("/v2/images?tag={TAG}&{ENTRY}={}&{filter}", escape(name));
    let mut images = client.list(&path, "images", usize::MAX).await?;
    // A database may compare without regard to case.
    images.retain(|image| image[ENTRY] == name);
    Ok(images)
}

/// Sets the fields of an image in one request, and returns the new record. Null removes a property.
pub(super) async fn patch_image_if_unchanged(
    client: &Client,
    image: &Value,
    fields: &Value,
) -> Result<Value, CommandError> {
    let fields = fields.as_object().into_iter().flatten();
    let patch: Value = fields
        .map(|(key, value)| {
            let path = format!("/{key}");
            if value.is_null() {
                json!({"op": "remove", "path": path})
            } else {
                json!({"op": "add", "path": path, "value": value})
            }
        })
        .collect();
    let path = image_api_path(image);
    let condition = require_image_unchanged(client, image).await?;
    let with = |request: RequestBuilder| {
        request
            .headers(condition.clone())
            .header(header::CONTENT_TYPE, PATCH_TYPE)
            .body(patch.to_string())
    };
    Ok(client.call(Method::PATCH, &path, with).await?.json()?)
}

pub(super) async fn delete_image_if_unchanged(
    client: &Client,
    image: &Value,
) -> Result<(), CommandError> {
    let path = image_api_path(image);
    let condition = require_image_unchanged(client, image).await?;
    let with = |request: RequestBuilder| request.headers(condition.clone());
    let response = client.call(Method::DELETE, &path, with).await?;
    Ok(response.require_success()?)
}

/// Fails if the image has been published or hidden since it was read. Returns the `If-Match` header that extends this
/// check to the next request, or no header for Glance, which has no entity tags.
async fn require_image_unchanged(
    client: &Client,
    image: &Value,
) -> Result<HeaderMap, CommandError> {
    let path = image_api_path(image);
    let response = client.call(Method::GET, &path, |request| request).await?;
    let latest = response.json()?;
    if [SERIAL, "os_hidden", "visibility"]
        .into_iter()
        .any(|key| latest[key] != image[key])
    {
        return Err(format!(
            "another client has changed image {}; run the command again",
            id(image)
        )
        .into());
    }
    let mut condition = HeaderMap::new();
    if let Some(tag) = response.headers.get(header::ETAG) {
        condition.insert(header::IF_MATCH, tag.clone());
    }
    Ok(condition)
}
