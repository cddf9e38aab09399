//! `glimpse image list` and `glimpse image deleted`.

use std::{process::ExitCode, time::Duration};

use clap::Args;
use glimpse_base::values::parse_duration;
use glimpse_client::{Client, PAGE_SIZE, Pager, name_contains_header};
use http::HeaderMap;
use indicatif::BinaryBytes;
use serde_json::Value;
use wildmatch::WildMatch;

use super::{last_use, members::resolve_project, mislabeled, projects::table_with_names};
use crate::{
    json::{items, text, u64_or_zero},
    output::{CommandError, CommandResult, Output, print, print_json, print_message},
    progress::WaitNotice,
};

/// The filters and the sort order of an image list.
#[derive(Debug, Args)]
pub(super) struct ListFilter {
    /// Only images whose name contains this text, or matches it if it has `*` or `?`. Ignores case
    pattern: Option<String>,
    /// Also show the owner, format, stores, tags, creation time and, to admins of Glimpse, the last use
    #[arg(short, long, conflicts_with = "mislabeled")]
    long: bool,
    /// Only images that have not been used for this long, such as 90d, and have no clones in Ceph (for admins of
    /// Glimpse). Nova's own image cache can use an image unseen
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    unused_for: Option<Duration>,
    /// Only images with fewer healthy, reachable copies than required (for admins of Glimpse)
    #[arg(long)]
    short_of_copies: bool,
    /// Only images with this name
    #[arg(long)]
    name: Option<String>,
    /// Only images with this status, such as `active` or `queued`
    #[arg(long)]
    status: Option<String>,
    /// Only images with this visibility: public, community, shared, private or all
    #[arg(long)]
    visibility: Option<String>,
    /// Only images owned by the project with this name or ID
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
    /// Only images that are declared as raw but contain a qcow2, VMDK, VHD, VHDX, VDI or compressed file. Reads the
    /// first bytes of each raw image. Exit code 1 if any cannot be read
    #[arg(long)]
    mislabeled: bool,
    /// Sort order, such as `name:asc` or `size:desc,name:asc`. The default direction is `desc`. Admins of Glimpse can
    /// also sort by `last_use` alone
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
    fn request_path(&self, limit: usize, owner: Option<String>) -> String {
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
            ("owner", &owner),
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
        if let Some(direction) = self.last_use_order() {
            query.append_pair("os_glance_last_use", direction);
        } else if let Some(sort) = &self.sort {
            query.append_pair("sort", sort);
        }
        if let Some(period) = self.unused_for {
            query.append_pair("os_glance_unused_for", &period.as_secs().to_string());
        }
        if self.short_of_copies {
            query.append_pair("os_glance_short_of_copies", "true");
        }
        format!("/v2/images?{}", query.finish())
    }

    fn last_use_order(&self) -> Option<&str> {
        let sort = self.sort.as_deref()?;
        let (key, direction) = sort.split_once(':').unwrap_or((sort, "desc"));
        matches!(key, "last_use" | "last-use").then_some(direction)
    }

    fn needs_last_use(&self) -> bool {
        self.unused_for.is_some() || self.last_use_order().is_some()
    }

    fn matches_name(&self, image: &Value) -> bool {
        self.pattern.as_deref().is_none_or(|pattern| {
            let pattern = pattern.to_lowercase();
            let name = text(&image["name"]).to_lowercase();
            if pattern.contains(['*', '?']) {
                WildMatch::new(&pattern).matches(&name)
            } else {
                name.contains(&pattern)
            }
        })
    }

    /// Returns the header with which Glimpse leaves out most images that do not match the pattern.
    fn pattern_header(&self) -> HeaderMap {
        let pattern = self.pattern.as_deref().unwrap_or_default().to_lowercase();
        let longest = pattern.split(['*', '?']).max_by_key(|part| part.len());
        name_contains_header(longest.unwrap_or_default())
    }

    async fn fetch_first_page<'a>(
        &self,
        client: &'a Client,
        size: usize,
    ) -> Result<Pager<'a>, CommandError> {
        let owner = match &self.owner {
            Some(project) => Some(resolve_project(client, project).await?),
            None => None,
        };
        let path = self.request_path(size, owner);
        let with_last_use = format!("{path}&os_glance_last_use=show");
        let headers = self.pattern_header();
        let needs_glimpse = self.needs_last_use() || self.short_of_copies;
        // `--long` does without the last use if the server lacks it or denies it to this user.
        if self.long
            && !needs_glimpse
            && let Ok(pager) = Pager::open(client, &with_last_use, "images", headers.clone()).await
            && pager.page.last_use.is_some()
        {
            return Ok(pager);
        }
        let pager = Pager::open(client, &path, "images", headers).await?;
        // Other servers take Glimpse's parameters for property filters, and wrongly report that nothing matches.
        if needs_glimpse && pager.page.last_use.is_none() {
            let message = "this server does not track the use or the copies of images: --unused-for, \
                --short-of-copies and --sort last_use do not work with Glance";
            return Err(message.into());
        }
        Ok(pager)
    }

    /// Returns at most `limit` matching images, and the `last_use` field of the first page.
    async fn fetch_matching_images(
        &self,
        client: &Client,
        limit: usize,
    ) -> Result<(Vec<Value>, Option<Value>), CommandError> {
        let _notice = WaitNotice::start("the list of images");
        let size = if self.pattern.is_some() || self.short_of_copies {
            PAGE_SIZE
        } else {
            limit
        };
        let pager = self.fetch_first_page(client, size).await?;
        let coverage = pager.page.last_use.clone();
        let mut images = Vec::new();
        let collect = |image: Value| {
            if images.len() < limit && self.matches_name(&image) {
                images.push(image);
            }
            images.len() < limit
        };
        pager.visit(collect).await?;
        Ok((images, coverage))
    }
}

pub(super) async fn list_images(
    client: &Client,
    filter: &ListFilter,
    output: Output,
) -> CommandResult {
    let limit = filter.limit.unwrap_or(usize::MAX);
    if filter.mislabeled {
        let (images, _) = filter.fetch_matching_images(client, usize::MAX).await?;
        let found = mislabeled::find_mislabeled_images(client, images, limit).await;
        let keys = ["id", "name", "owner", "size", "detected_format"];
        let code = print_images(client, &found.images, &keys, output).await;
        return Ok(if found.is_incomplete {
            ExitCode::FAILURE
        } else {
            code
        });
    }
    let (images, coverage) = filter.fetch_matching_images(client, limit).await?;
    let mut keys = vec!["id", "name", "status", "visibility", "size"];
    if filter.long {
        keys.extend(["owner", "disk_format", "stores", "tags", "created_at"]);
    }
    let shows_last_use = filter.long || filter.needs_last_use();
    if shows_last_use {
        keys.push("last_use");
    }
    let code = print_images(client, &images, &keys, output).await;
    if output == Output::Table {
        print_image_total(&images);
    }
    if shows_last_use && let Some(coverage) = coverage {
        last_use::print_last_use_caveats(&coverage, filter.unused_for);
    }
    Ok(code)
}

/// Prints the total on standard error, so that a script can take every line below the header for an image.
fn print_image_total(images: &[Value]) {
    let sizes = images.iter().map(|image| u64_or_zero(&image["size"]));
    let size = BinaryBytes(sizes.fold(0, u64::saturating_add));
    let noun = if images.len() == 1 { "image" } else { "images" };
    print_message(&format!("listed {} {noun}, {size} in total", images.len()));
}

pub(super) async fn list_deleted_images(client: &Client, output: Output) -> CommandResult {
    let path = format!("/v2/deleted_images?limit={PAGE_SIZE}");
    let images = client.list(&path, "images", usize::MAX).await?;
    let keys = ["id", "name", "owner", "size", "deleted_at", "kept_until"];
    Ok(print_images(client, &images, &keys, output).await)
}

fn format_image_table_cell(image: &Value, key: &str) -> String {
    let value = &image[key];
    if key == "last_use" {
        last_use::describe_last_use(image).to_owned()
    } else if let Some(size) = value.as_u64() {
        BinaryBytes(size).to_string()
    } else if items(value).next().is_some() {
        Vec::from_iter(items(value).map(text)).join(",")
    } else {
        value.as_str().unwrap_or("-").to_owned()
    }
}

/// Prints images as JSON, or as a table with one column per key.
async fn print_images(
    client: &Client,
    images: &[Value],
    keys: &[&str],
    output: Output,
) -> ExitCode {
    if output == Output::Json {
        return print_json(&images, 0);
    }
    let rows = images
        .iter()
        .map(|image| Vec::from_iter(keys.iter().map(|key| format_image_table_cell(image, key))));
    let header = keys.join(" ").to_uppercase();
    let table = table_with_names(client, &header, "OWNER", rows.collect()).await;
    print(&table, 0)
}
