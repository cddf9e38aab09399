//! Changes and deletes image records, unless another client has changed them since they were read.

use glimpse_client::{Client, PATCH_TYPE, json_pointer};
use http::{HeaderMap, header};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use super::versions::SERIAL;
use crate::{
    image::{find::image_api_path, id},
    output::CommandError,
};

/// Sets the fields of an image in one request, and returns the new record. Null removes a property.
pub(super) async fn patch_image_if_unchanged(
    client: &Client,
    image: &Value,
    fields: &Value,
) -> Result<Value, CommandError> {
    let fields = fields.as_object().into_iter().flatten();
    let patch: Value = fields
        .map(|(key, value)| {
            let path = json_pointer(key);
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

/// Fails if the image has been published, hidden or withdrawn since it was read. Returns the header that extends this
/// check to the next request.
async fn require_image_unchanged(
    client: &Client,
    image: &Value,
) -> Result<HeaderMap, CommandError> {
    let path = image_api_path(image);
    let response = client.call(Method::GET, &path, |request| request).await?;
    let latest = response.json()?;
    if [
        SERIAL,
        "os_hidden",
        "visibility",
        "status",
        "owner",
        "uuid_validity",
    ]
    .into_iter()
    .any(|key| latest[key] != image[key])
    {
        return Err(format!(
            "another client has changed image {}; run the command again",
            id(image)
        )
        .into());
    }
    Ok(if_match(&response.headers))
}

/// Returns the `If-Match` header for a response's entity tag, or no header for Glance, which has no entity tags.
pub(crate) fn if_match(response: &HeaderMap) -> HeaderMap {
    let mut condition = HeaderMap::new();
    if let Some(tag) = response.get(header::ETAG) {
        condition.insert(header::IF_MATCH, tag.clone());
    }
    condition
}
