//! The commands that change an image's record. Each changes an image in one request, so it changes all or nothing.

use std::collections::BTreeSet;

use clap::Args;
use glimpse_client::{Client, PATCH_TYPE, json_pointer};
use http::{StatusCode, header};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use super::{
    find::{find_and_announce, find_image_to_change, id, image_api_path},
    list::parse_pair,
    members::resolve_project,
};
use crate::{
    catalog::records::if_match,
    json::{items, text},
    output::{CommandError, CommandResult, Output, run_and_report_each},
};

/// How often a change of tags is tried while other clients are changing the image.
const MAX_TAG_ATTEMPTS: usize = 20;

#[derive(Debug, Args)]
pub(super) struct SetArgs {
    /// Image name, ID or ID prefix
    image: String,
    /// New name
    #[arg(long)]
    name: Option<String>,
    /// Visibility: public, community, shared or private
    #[arg(long)]
    visibility: Option<String>,
    /// Project name or ID of the new owner (for admins)
    #[arg(long, value_name = "PROJECT")]
    owner: Option<String>,
    /// Disk format of an image without data
    #[arg(long, value_name = "FORMAT")]
    disk_format: Option<String>,
    /// Container format of an image without data
    #[arg(long, value_name = "FORMAT")]
    container_format: Option<String>,
    /// Minimum disk size to boot the image, in GiB
    #[arg(long, value_name = "GIB")]
    min_disk: Option<u32>,
    /// Minimum memory to boot the image, in MiB
    #[arg(long, value_name = "MIB")]
    min_ram: Option<u32>,
    /// Protect the image from deletion
    #[arg(long)]
    protected: bool,
    /// Set a property. Can be repeated
    #[arg(long = "property", value_name = "NAME=VALUE", value_parser = parse_pair)]
    properties: Vec<(String, String)>,
    /// Add a tag. Can be repeated
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
}

impl SetArgs {
    pub(super) async fn run(&self, client: &Client) -> Result<Value, CommandError> {
        let image = find_image_to_change(client, &self.image).await?;
        let owner = match &self.owner {
            Some(project) => Some(resolve_project(client, project).await?),
            None => None,
        };

        let mut changes = Vec::new();
        for (name, value) in &self.properties {
            changes.push(json!({"op": "add", "path": json_pointer(name), "value": value}));
        }
        for (name, value) in [
            ("name", json!(self.name)),
            ("visibility", json!(self.visibility)),
            ("owner", json!(owner)),
            ("disk_format", json!(self.disk_format)),
            ("container_format", json!(self.container_format)),
            ("min_disk", json!(self.min_disk)),
            ("min_ram", json!(self.min_ram)),
            ("protected", json!(self.protected.then_some(true))),
        ] {
            if !value.is_null() {
                changes.push(patch_replace_op(name, &value));
            }
        }
        patch_image_and_tags(client, &image, &changes, &self.tags, &[]).await
    }
}

#[derive(Debug, Args)]
pub(super) struct UnsetArgs {
    /// Image name, ID or ID prefix
    image: String,
    /// Remove the name
    #[arg(long)]
    name: bool,
    /// Require no minimum disk size
    #[arg(long)]
    min_disk: bool,
    /// Require no minimum memory
    #[arg(long)]
    min_ram: bool,
    /// Allow the image to be deleted
    #[arg(long)]
    protected: bool,
    /// Remove a property. Can be repeated
    #[arg(long = "property", value_name = "NAME")]
    properties: Vec<String>,
    /// Remove a tag. Can be repeated
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
}

impl UnsetArgs {
    pub(super) async fn run(&self, client: &Client) -> Result<Value, CommandError> {
        let image = find_image_to_change(client, &self.image).await?;
        let mut changes = Vec::new();
        for name in BTreeSet::from_iter(&self.properties) {
            changes.push(json!({"op": "remove", "path": json_pointer(name)}));
        }
        for (is_selected, name, default) in [
            (self.name, "name", Value::Null),
            (self.min_disk, "min_disk", json!(0)),
            (self.min_ram, "min_ram", json!(0)),
            (self.protected, "protected", json!(false)),
        ] {
            if is_selected {
                changes.push(patch_replace_op(name, &default));
            }
        }
        patch_image_and_tags(client, &image, &changes, &[], &self.tags).await
    }
}

#[derive(Debug, Args)]
pub(super) struct ImageNames {
    /// Image names, IDs or ID prefixes
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

impl ImageNames {
    /// Sets one attribute of each image, and prints `done` for each success.
    pub(super) async fn set_attribute_on_each(
        &self,
        client: &Client,
        name: &str,
        value: impl Into<Value>,
        done: &'static str,
        output: Output,
    ) -> CommandResult {
        let changes = [patch_replace_op(name, &value.into())];
        let set = async |image: &str| -> Result<Value, CommandError> {
            let image = find_and_announce(client, image, output).await?;
            Ok(client.patch_image(id(&image), &changes).await?)
        };
        run_and_report_each(&self.images, done, output, set).await
    }

    /// Requests an action for each image, and prints `done` for each success.
    pub(super) async fn request_action_on_each(
        &self,
        client: &Client,
        action: &str,
        done: &'static str,
        output: Output,
    ) -> CommandResult {
        let request = async |image: &str| -> Result<(), CommandError> {
            let image = find_and_announce(client, image, output).await?;
            client.run_image_action(id(&image), action).await?;
            Ok(())
        };
        run_and_report_each(&self.images, done, output, request).await
    }
}

fn patch_replace_op(name: &str, value: &Value) -> Value {
    json!({"op": "replace", "path": json_pointer(name), "value": value})
}

/// Applies `changes`, and adds and removes tags in the same request. A patch can only replace the whole list of tags, so
/// it is conditional, and is built again if another client has changed the image meanwhile.
async fn patch_image_and_tags(
    client: &Client,
    image: &Value,
    changes: &[Value],
    added: &[String],
    removed: &[String],
) -> Result<Value, CommandError> {
    if added.is_empty() && removed.is_empty() {
        if changes.is_empty() {
            let message = "nothing to change; --help lists the options";
            return Err(CommandError::Usage(message.to_owned()));
        }
        return Ok(client.patch_image(id(image), changes).await?);
    }

    let path = image_api_path(image);
    for _ in 0..MAX_TAG_ATTEMPTS {
        let read = client.call(Method::GET, &path, |request| request).await?;
        let latest = read.json()?;
        let mut tags: BTreeSet<&str> = items(&latest["tags"]).map(text).collect();
        if let Some(tag) = removed.iter().find(|tag| !tags.contains(tag.as_str())) {
            return Err(format!("the image has no tag {tag}").into());
        }
        for tag in removed {
            tags.remove(tag.as_str());
        }
        tags.extend(added.iter().map(String::as_str));

        let mut patch = changes.to_vec();
        patch.push(patch_replace_op("tags", &json!(tags)));
        let body = Value::from(patch).to_string();
        let with = |request: RequestBuilder| {
            request
                .headers(if_match(&read.headers))
                .header(header::CONTENT_TYPE, PATCH_TYPE)
                .body(body.clone())
        };
        let response = client.call(Method::PATCH, &path, with).await?;
        if response.status != StatusCode::PRECONDITION_FAILED {
            return Ok(response.json()?);
        }
    }
    Err("other clients keep changing the image; run the command again".into())
}
