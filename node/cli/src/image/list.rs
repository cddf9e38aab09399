//! `glimpse image list` and `glimpse image deleted`.

use std::process::ExitCode;

use clap::Args;
use glimpse_client::{Client, escape};
use indicatif::BinaryBytes;
use serde_json::Value;

use crate::output::{CommandError, Output, columns, print, print_json};

/// The requested page size. Servers may return fewer images.
const PAGE_SIZE: usize = 1000;

/// Which images.
#[derive(Debug, Args)]
pub(super) struct ListFilter {
    /// Of this name
    #[arg(long)]
    name: Option<String>,
    /// In this status, such as `active` or `queued`
    #[arg(long)]
    status: Option<String>,
    /// public, community, shared, private, or `all`
    #[arg(long)]
    visibility: Option<String>,
    /// Of this project, by its id
    #[arg(long, value_name = "PROJECT")]
    owner: Option<String>,
    /// With this tag; several: with all of them
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// With this property; several: with all of them
    #[arg(long = "property", value_name = "NAME=VALUE", value_parser = parse_pair)]
    properties: Vec<(String, String)>,
    /// Those that lists leave out
    #[arg(long)]
    hidden: bool,
    /// Order, such as `name:asc` or `size:desc,name:asc`
    #[arg(long, value_name = "KEY:DIRECTION,...")]
    sort: Option<String>,
    /// So many at most
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
}

/// Parses a `NAME=VALUE` argument.
pub(crate) fn parse_pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("it must be NAME=VALUE".to_owned()),
    }
}

impl ListFilter {
    fn path(&self) -> String {
        let page = self.limit.unwrap_or(PAGE_SIZE).min(PAGE_SIZE);
        let mut path = format!("/v2/images?limit={page}");
        let mut add = |name: &str, value: &str| {
            path.push_str(&format!("&{}={}", escape(name), escape(value)));
        };
        if let Some(name) = &self.name {
            // Without `eq:`, a colon in the name would be parsed as a filter operator.
            add("name", &format!("eq:{name}"));
        }
        for (name, value) in [
            ("status", &self.status),
            ("visibility", &self.visibility),
            ("owner", &self.owner),
            ("sort", &self.sort),
        ] {
            if let Some(value) = value {
                add(name, value);
            }
        }
        for tag in &self.tags {
            add("tag", tag);
        }
        for (name, value) in &self.properties {
            add(name, value);
        }
        if self.hidden {
            add("os_hidden", "true");
        }
        path
    }
}

pub(super) async fn run(
    client: &Client,
    filter: &ListFilter,
    output: Output,
) -> Result<ExitCode, CommandError> {
    let most = filter.limit.unwrap_or(usize::MAX);
    let images = client.list(&filter.path(), "images", most).await?;
    let keys = ["id", "name", "status", "visibility", "size"];
    Ok(show(&images, &keys, output))
}

pub(super) async fn list_deleted(
    client: &Client,
    output: Output,
) -> Result<ExitCode, CommandError> {
    let path = format!("/v2/deleted_images?limit={PAGE_SIZE}");
    let images = client.list(&path, "images", usize::MAX).await?;
    let keys = ["id", "name", "owner", "size", "deleted_at", "kept_until"];
    Ok(show(&images, &keys, output))
}

/// Prints images as JSON, or as a table with one column per key.
fn show(images: &[Value], keys: &[&str], output: Output) -> ExitCode {
    if output == Output::Json {
        return print_json(&images, 0);
    }
    let mut rows = vec![Vec::from_iter(keys.iter().map(|key| key.to_uppercase()))];
    for image in images {
        let cell = |key: &&str| match image[*key].as_u64() {
            Some(size) => BinaryBytes(size).to_string(),
            None => image[*key].as_str().unwrap_or("-").to_owned(),
        };
        rows.push(keys.iter().map(cell).collect());
    }
    print(columns(&rows).as_bytes(), 0)
}
