//! `glimpse image list` and `glimpse image deleted`.

use std::process::ExitCode;

use clap::Args;
use glimpse_client::Client;
use indicatif::BinaryBytes;
use serde_json::Value;

use super::mislabeled;
use crate::output::{CommandResult, Output, columns_with_header};

/// The requested page size. Servers may return fewer images.
const PAGE_SIZE: usize = 1000;

/// The filters and the sort order of an image list.
#[derive(Debug, Args)]
pub(super) struct ListFilter {
    /// Only images with this name
    #[arg(long)]
    name: Option<String>,
    /// Only images with this status, such as `active` or `queued`
    #[arg(long)]
    status: Option<String>,
    /// Only images with this visibility: public, community, shared, private or all
    #[arg(long)]
    visibility: Option<String>,
    /// Only images owned by this project ID
    #[arg(long, value_name = "PROJECT")]
    owner: Option<String>,
    /// Only images with this tag. If repeated, all tags must match
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Only images with this property. If repeated, all properties must match
    #[arg(long = "property", value_name = "NAME=VALUE", value_parser = parse_pair)]
    properties: Vec<(String, String)>,
    /// List hidden images instead of the others
    #[arg(long)]
    hidden: bool,
    /// Only images that are declared as raw but contain a qcow2, VMDK, VHD, VHDX or VDI file. Reads the first bytes of
    /// each raw image. Exit code 1 if any cannot be read
    #[arg(long)]
    mislabeled: bool,
    /// Sort order, such as `name:asc` or `size:desc,name:asc`
    #[arg(long, value_name = "KEY:DIRECTION,...")]
    sort: Option<String>,
    /// Maximum number of images to list
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
}

/// Parses a `NAME=VALUE` argument.
pub(crate) fn parse_pair(text: &str) -> anyhow::Result<(String, String)> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => anyhow::bail!("expected NAME=VALUE"),
    }
}

impl ListFilter {
    fn request_path(&self, limit: usize) -> String {
        let page = limit.min(PAGE_SIZE);
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.append_pair("limit", &page.to_string());
        if let Some(name) = &self.name {
            // Without `eq:`, a colon in the name would be parsed as a filter operator.
            query.append_pair("name", &format!("eq:{name}"));
        }
        for (name, value) in [
            ("status", &self.status),
            ("visibility", &self.visibility),
            ("owner", &self.owner),
            ("sort", &self.sort),
        ] {
            if let Some(value) = value {
                query.append_pair(name, value);
            }
        }
        query.extend_pairs(self.tags.iter().map(|tag| ("tag", tag)));
        query.extend_pairs(&self.properties);
        if self.hidden {
            query.append_pair("os_hidden", "true");
        }
        format!("/v2/images?{}", query.finish())
    }
}

pub(super) async fn run(client: &Client, filter: &ListFilter, output: Output) -> CommandResult {
    let limit = filter.limit.unwrap_or(usize::MAX);
    if filter.mislabeled {
        let path = filter.request_path(usize::MAX);
        let images = client.list(&path, "images", usize::MAX).await?;
        let found = mislabeled::search(client, images, limit).await;
        let keys = ["id", "name", "owner", "size", "detected_format"];
        let code = print_images(&found.images, &keys, output);
        return Ok(if found.is_incomplete {
            ExitCode::FAILURE
        } else {
            code
        });
    }
    let images = client
        .list(&filter.request_path(limit), "images", limit)
        .await?;
    let keys = ["id", "name", "status", "visibility", "size"];
    Ok(print_images(&images, &keys, output))
}

pub(super) async fn list_deleted(client: &Client, output: Output) -> CommandResult {
    let path = format!("/v2/deleted_images?limit={PAGE_SIZE}");
    let images = client.list(&path, "images", usize::MAX).await?;
    let keys = ["id", "name", "owner", "size", "deleted_at", "kept_until"];
    Ok(print_images(&images, &keys, output))
}

/// Prints images as JSON, or as a table with one column per key.
fn print_images(images: &[Value], keys: &[&str], output: Output) -> ExitCode {
    let rows = images.iter().map(|image| {
        let cell = |key: &&str| match image[*key].as_u64() {
            Some(size) => BinaryBytes(size).to_string(),
            None => image[*key].as_str().unwrap_or("-").to_owned(),
        };
        Vec::from_iter(keys.iter().map(cell))
    });
    let header = keys.join(" ").to_uppercase();
    output.print(&images, 0, || columns_with_header(&header, rows))
}
