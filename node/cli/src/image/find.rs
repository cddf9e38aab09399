//! Looks up images by ID, name or the prefix of an ID.

use glimpse_base::text::terminal::escape_inline;
use glimpse_client::{Client, PAGE_SIZE, Pager, escape};
use glimpse_protocol::list_query::ID_PREFIX;
use http::{HeaderMap, HeaderValue};
use serde_json::Value;

use crate::{
    json::text,
    output::{CommandError, Output, print_message},
};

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

/// Finds an image that is to be changed, in the order of [`find()`]. An admin sees the images of all projects, which
/// choose their names and IDs freely, so a name or a short prefix selects none of those unless it is public.
pub(super) async fn find_image_to_change(
    client: &Client,
    image: &str,
) -> Result<Value, CommandError> {
    let scopes = [
        "",
        "&os_hidden=true",
        "&visibility=all",
        "&visibility=all&os_hidden=true",
    ];
    let found = find_image_by_id_or_name(client, image, &scopes).await?;
    refuse_if_own_image_is_hidden(client, image, &found).await?;
    refuse_foreign_match(client, image, &found).await?;
    Ok(found)
}

/// Fails if the user may mean a hidden image, while its name has selected an image of another owner. Without Keystone,
/// any owner may be the user's project.
async fn refuse_if_own_image_is_hidden(
    client: &Client,
    asked: &str,
    found: &Value,
) -> Result<(), CommandError> {
    if is_long_id_prefix(found, asked) || text(&found["owner"]).is_empty() {
        return Ok(());
    }

    let name = escape(asked);
    let path = format!("/v2/images?name=eq:{name}&os_hidden=true&limit={PAGE_SIZE}");
    for hidden in client.list(&path, "images", usize::MAX).await? {
        if hidden["owner"] != found["owner"]
            && !is_other_project(client, text(&hidden["owner"])).await?
        {
            return Err(ambiguity_error(&[found.clone(), hidden], "name", asked));
        }
    }
    Ok(())
}

/// Fails if a name or a short prefix has selected an image of another project that is not public.
pub(super) async fn refuse_foreign_match(
    client: &Client,
    asked: &str,
    found: &Value,
) -> Result<(), CommandError> {
    if !is_long_id_prefix(found, asked) && is_foreign(client, found).await? {
        return Err(CommandError::Failed(format!(
            "{asked} matches only an image of another project: {}; use its ID if you mean that image",
            id_and_owner(found)
        )));
    }
    Ok(())
}

/// Finds an image as [`find_image_to_change`] does, and says which one it is. This is for the commands that do not
/// print the image's record.
pub(super) async fn find_and_announce(
    client: &Client,
    image: &str,
    output: Output,
) -> Result<Value, CommandError> {
    let found = find_image_to_change(client, image).await?;
    announce(image, &found, output);
    Ok(found)
}

/// Finds an image as [`find_and_announce`] does, but requires a longer prefix.
pub(super) async fn find_image_to_delete(
    client: &Client,
    image: &str,
    output: Output,
) -> Result<Value, CommandError> {
    let found = find_image_to_change(client, image).await?;
    let is_name = text(&found["name"]).eq_ignore_ascii_case(image);
    if has_id_prefix(&found, image) && !is_name && image.len() < MIN_DELETE_PREFIX_LENGTH {
        return Err(CommandError::Failed(format!(
            "there is no image {image}; deleting by an ID prefix needs at least {MIN_DELETE_PREFIX_LENGTH} characters"
        )));
    }
    announce(image, &found, output);
    Ok(found)
}

/// Returns true if the image belongs to another project than the user's, and is not public.
pub(crate) async fn is_foreign(client: &Client, image: &Value) -> Result<bool, CommandError> {
    let owner = text(&image["owner"]);
    if owner.is_empty() || image["visibility"] == "public" {
        return Ok(false);
    }
    is_other_project(client, owner).await
}

async fn is_other_project(client: &Client, owner: &str) -> Result<bool, CommandError> {
    client.is_other_project(owner).await.map_err(|cause| {
        CommandError::Failed(format!(
            "cannot ask Keystone for your project ({cause}); use the image's ID"
        ))
    })
}

/// Tells a person which image a name or prefix has selected.
pub(super) fn announce(asked: &str, found: &Value, output: Output) {
    if output == Output::Table && asked != id(found) {
        print_message(&format!(
            "{} is {}",
            escape_inline(asked),
            id_and_owner(found)
        ));
    }
}

fn id_and_owner(image: &Value) -> String {
    let owner = image["owner"].as_str().unwrap_or("none");
    escape_inline(&format!("{} (owner {owner})", id(image)))
}

fn has_id_prefix(image: &Value, prefix: &str) -> bool {
    let start = id(image).get(..prefix.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

/// Returns true if `asked` is so much of the image's ID that it cannot mean another image.
fn is_long_id_prefix(image: &Value, asked: &str) -> bool {
    has_id_prefix(image, asked) && asked.len() >= MIN_DELETE_PREFIX_LENGTH
}

/// Finds an image as [`find()`] does, but searches for its name with each of the query suffixes in `scopes`, until one
/// has a match.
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
        return Err(ambiguity_error(&found, kind, image));
    }
    Ok(found.pop())
}

fn ambiguity_error(found: &[Value], kind: &str, image: &str) -> CommandError {
    let ids = Vec::from_iter(found.iter().map(id_and_owner)).join(", ");
    format!("several images have the {kind} {image}; use one of these IDs: {ids}").into()
}

/// Returns the images whose IDs start with `prefix`.
///
/// Glimpse selects them by a header. Glance has no such filter, and a marker must be an existing image. Its newest images
/// are a random sample of IDs, so a list sorted by ID can start at the closest of them. Among a million images, that is
/// about one page away.
async fn find_images_by_id_prefix(
    client: &Client,
    prefix: &str,
) -> Result<Vec<Value>, CommandError> {
    let lowercase_id = |image: &Value| id(image).to_ascii_lowercase();
    let is_before = |image: &Value| lowercase_id(image).as_str() < prefix;
    let is_match = |image: &Value| lowercase_id(image).starts_with(prefix);
    let mut headers = HeaderMap::new();
    if let Ok(value) = HeaderValue::try_from(prefix) {
        headers.insert(ID_PREFIX, value);
    }

    let mut found = Vec::new();
    for hidden in [false, true] {
        let path = format!(
            "/v2/images?limit={PAGE_SIZE}&visibility=all&member_status=all&os_hidden={hidden}"
        );
        let sample = Pager::open(client, &path, "images", headers.clone());
        let sample = sample.await?.page;
        if sample.next.is_none() {
            found.extend(sample.items.into_iter().filter(is_match));
            continue;
        }
        let closest = sample
            .items
            .iter()
            .filter(|image| is_before(image))
            .map(id)
            .max();
        let marker = closest.map_or_else(String::new, |id| format!("&marker={id}"));
        let path = format!("{path}&sort=id:asc{marker}");
        let sorted = Pager::open(client, &path, "images", headers.clone()).await?;
        let collect = |image: Value| {
            if !is_match(&image) {
                return is_before(&image);
            }
            found.push(image);
            found.len() < MAX_MATCHES
        };
        sorted.visit(collect).await?;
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
