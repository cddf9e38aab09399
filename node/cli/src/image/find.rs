//! Looks up images by ID, name or the prefix of an ID.

use glimpse_client::{Client, escape};
use serde_json::Value;

use super::pages::{PAGE_SIZE, Page};
use crate::{json::text, output::CommandError};

/// The shortest prefix of an ID. With fewer characters, the name of a deleted image, such as `2024`, could easily
/// select an unrelated one.
const MIN_PREFIX_LENGTH: usize = 6;

/// The shortest prefix by which an image is deleted. A script that deletes a name such as `202412` or a commit hash
/// twice must not hit an unrelated image. A prefix of this length includes a hyphen, which such names lack.
const MIN_DELETE_PREFIX_LENGTH: usize = 12;

/// The number of matches after which the search for an ambiguous name or prefix stops.
const MAX_MATCHES: usize = 10;

/// Finds an image by ID, or else by name, or else by a prefix of its ID. A name or prefix must be unique. Hidden and
/// community images are searched by name only if no normally listed image has the name.
pub async fn find(client: &Client, image: &str) -> Result<Value, String> {
    let scopes = ["", "&os_hidden=true", "&visibility=community"];
    let found = find_image_by_id_or_name(client, image, &scopes).await;
    found.map_err(|error| error.to_string())
}

/// Finds an image as [`find()`] does, but requires a longer prefix.
pub(super) async fn find_image_to_delete(
    client: &Client,
    image: &str,
) -> Result<Value, CommandError> {
    let found = find(client, image).await?;
    let is_name = text(&found["name"]).eq_ignore_ascii_case(image);
    let is_prefix = id(&found)
        .get(..image.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(image));
    if is_prefix && !is_name && image.len() < MIN_DELETE_PREFIX_LENGTH {
        return Err(CommandError::Failed(format!(
            "there is no image {image}; deleting by an ID prefix needs at least {MIN_DELETE_PREFIX_LENGTH} characters"
        )));
    }
    Ok(found)
}

/// Finds an image as [`find()`] does, but searches for its name with each of the query suffixes in `scopes`.
pub(super) async fn find_image_by_id_or_name(
    client: &Client,
    image: &str,
    scopes: &[&str],
) -> Result<Value, CommandError> {
    let is_id = uuid::Uuid::try_parse(image).is_ok();
    if is_id && let Some(found) = client.find(&format!("/v2/images/{image}")).await? {
        return Ok(found);
    }
    for scope in scopes {
        let path = format!("/v2/images?name=eq:{}{scope}", escape(image));
        let found = client.list(&path, "images", MAX_MATCHES).await?;
        if let Some(found) = reject_ambiguous_match(found, "name", image)? {
            return Ok(found);
        }
    }
    let missing = format!("there is no image {image}");
    let is_id_char = |symbol: char| symbol.is_ascii_hexdigit() || symbol == '-';
    if is_id || !image.chars().all(is_id_char) {
        return Err(missing.into());
    }
    if image.len() < MIN_PREFIX_LENGTH {
        return Err(format!(
            "{missing}; an ID prefix needs at least {MIN_PREFIX_LENGTH} characters"
        )
        .into());
    }
    let found = find_images_by_id_prefix(client, &image.to_ascii_lowercase()).await?;
    reject_ambiguous_match(found, "ID prefix", image)?.ok_or_else(|| missing.into())
}

fn reject_ambiguous_match(
    mut found: Vec<Value>,
    kind: &str,
    image: &str,
) -> Result<Option<Value>, CommandError> {
    if found.len() > 1 {
        let ids = Vec::from_iter(found.iter().map(id)).join(", ");
        return Err(
            format!("several images have the {kind} {image}; use one of these IDs: {ids}").into(),
        );
    }
    Ok(found.pop())
}

/// Returns the images whose IDs start with `prefix`.
///
/// The API has no such filter, and a marker must be an existing image. The newest images are a random sample of IDs,
/// so a list sorted by ID can start at the closest of them. Among a million images, that is about one page away.
async fn find_images_by_id_prefix(
    client: &Client,
    prefix: &str,
) -> Result<Vec<Value>, CommandError> {
    let lowercase_id = |image: &Value| id(image).to_ascii_lowercase();
    let is_before = |image: &Value| lowercase_id(image).as_str() < prefix;
    let is_match = |image: &Value| lowercase_id(image).starts_with(prefix);
    let mut found = Vec::new();
    for hidden in [false, true] {
        let path = format!(
            "/v2/images?limit={PAGE_SIZE}&visibility=all&member_status=all&os_hidden={hidden}"
        );
        let sample = Page::fetch(client, &path).await?;
        if sample.next.is_none() {
            found.extend(sample.images.into_iter().filter(is_match));
            continue;
        }
        let closest = sample
            .images
            .iter()
            .filter(|image| is_before(image))
            .map(id)
            .max();
        let marker = closest.map_or_else(String::new, |id| format!("&marker={id}"));
        let sorted = Page::fetch(client, &format!("{path}&sort=id:asc{marker}")).await?;
        let collect = |image: Value| {
            if !is_match(&image) {
                return is_before(&image);
            }
            found.push(image);
            found.len() < MAX_MATCHES
        };
        sorted.visit_images_across_pages(client, collect).await?;
    }
    Ok(found)
}

/// Returns the ID from an image record.
pub fn id(image: &Value) -> &str {
    image["id"].as_str().unwrap_or_default()
}

/// Returns the API path of an image record.
pub(crate) fn image_api_path(image: &Value) -> String {
    format!("/v2/images/{}", id(image))
}
