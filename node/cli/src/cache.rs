//! `glimpse cache`: inspects the caches of all nodes, and fetches, pins and evicts images.

use std::{cell::Cell, process::ExitCode};

use clap::{Args, Subcommand};
use glimpse_base::{ImageId, Timestamp, text::terminal::escape_inline, timestamp};
use glimpse_client::Client;
use glimpse_protocol::reports::cache::{
    CacheContents, DownloadSummary, Entry, ExplainResponse, Explanation,
};
use reqwest::Method;
use serde_json::Value;

use crate::{
    client::ServerOptions,
    image::{find, id},
    output::{
        CommandError, CommandResult, Output, columns_with_header, print_message, report_each,
        run_and_report_each,
    },
    progress, reports,
};

/// The arguments of `glimpse cache`.
#[derive(Debug, Args)]
pub struct CacheCommand {
    #[command(subcommand)]
    task: CacheAction,
    /// Act only on the node that receives the request, instead of on all nodes
    #[arg(long, global = true)]
    local: bool,
    #[command(flatten)]
    server: ServerOptions,
}

#[derive(Debug, Subcommand)]
enum CacheAction {
    /// List fully and partly cached images, and queued and failed fetches
    #[command(after_help = "Examples:\n  \
        glimpse cache list\n  \
        glimpse cache list --local -o json")]
    List,
    /// Fetch images into the cache and wait until they are fully cached. Exit code 1 if any fetch fails
    #[command(after_help = "Example:\n  glimpse cache fetch debian-13 ubuntu-24.04")]
    Fetch {
        /// Image names or IDs
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
        /// Queue the fetches and return without waiting
        #[arg(long)]
        no_wait: bool,
    },
    /// Fetch images into the cache and protect them from eviction. Waits, and exits with 1 if any fetch fails
    #[command(after_help = "Example:\n  glimpse cache pin debian-13")]
    Pin {
        /// Image names or IDs
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
        /// Queue the fetches and return without waiting
        #[arg(long)]
        no_wait: bool,
    },
    /// Allow pinned images to be evicted again
    #[command(after_help = "Example:\n  glimpse cache unpin debian-13")]
    Unpin {
        /// Image names or IDs
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
    /// Show where an image is cached, why its last downloads or one download took their time, and who deleted it
    #[command(after_help = "Examples:\n  \
        glimpse cache explain debian-13\n  \
        glimpse cache explain req-3f2b8c1e-6d4a-4f0b-9a57-0c8e1d7b2a64")]
    Explain {
        /// Image name or ID (a deleted image needs its ID), or the request ID of a download (X-Openstack-Request-Id)
        #[arg(value_name = "IMAGE|REQUEST-ID")]
        what: String,
    },
    /// Unpin images and evict them from the cache. Chunks shared with other cached images stay
    #[command(after_help = "Example:\n  glimpse cache drop debian-13")]
    Drop {
        /// Image names or IDs
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
    /// Evict everything, and clear the fetch queue and all pins
    #[command(after_help = "Example:\n  glimpse cache clear --local")]
    Clear,
    /// Remove the cache entries of images that no longer exist
    #[command(after_help = "Example:\n  glimpse cache clean")]
    Clean,
}

/// Runs `glimpse cache`.
pub fn run(command: &CacheCommand) -> CommandResult {
    let output = command.server.output();
    command.server.with_client(async |client| {
        let caches = CacheClient {
            client,
            local_only: command.local,
            incomplete: Cell::new(false),
        };

        let done = match &command.task {
            CacheAction::List => {
                let state = caches.request(Method::GET, "?detail=true").await?;
                reports::show(&state, output, format_cache_list)
            }
            CacheAction::Fetch { images, no_wait } => {
                let done = if *no_wait { "queued" } else { "fetched" };
                let results = caches.fetch_images("", images, *no_wait).await;
                Ok(report_each(images, results, done, output))
            }
            CacheAction::Pin { images, no_wait } => {
                let results = caches.fetch_images("/pins", images, *no_wait).await;
                Ok(report_each(images, results, "pinned", output))
            }
            CacheAction::Unpin { images } => {
                let unpin = async |image: &str| {
                    caches
                        .send_image_request(Method::DELETE, "/pins", image)
                        .await
                };
                run_and_report_each(images, "unpinned", output, unpin).await
            }
            CacheAction::Explain { what } => caches.print_explanation(what, output).await,
            CacheAction::Drop { images } => {
                let evict =
                    async |image: &str| caches.send_image_request(Method::DELETE, "", image).await;
                run_and_report_each(images, "dropped", output, evict).await
            }
            CacheAction::Clear => {
                caches.request(Method::DELETE, "?").await?;
                Ok(ExitCode::SUCCESS)
            }
            CacheAction::Clean => {
                caches.request(Method::POST, "/clean?").await?;
                Ok(ExitCode::SUCCESS)
            }
        };

        if caches.incomplete.get() {
            done.map(|_| ExitCode::FAILURE)
        } else {
            done
        }
    })
}

/// A client for the cache API, addressing either all nodes or only the node that receives the request.
struct CacheClient<'c> {
    client: &'c Client,
    local_only: bool,
    /// Set if some node did not carry out a requested change.
    incomplete: Cell<bool>,
}

impl CacheClient<'_> {
    /// Sends a request to a path under `/v2/cache`, and reports any nodes that were not reached. `path` must end in a
    /// query string, which may be just `?`.
    async fn request(&self, method: Method, path: &str) -> Result<Value, CommandError> {
        let path = format!("/v2/cache{path}&everywhere={}", !self.local_only);
        let is_change = method != Method::GET;
        let response = self.client.call(method, &path, |request| request).await?;
        let missed = response.headers.get("x-glimpse-missed-nodes");
        if let Some(missed) = missed.and_then(|names| names.to_str().ok()) {
            print_message(&format!(
                "these nodes did not carry out the request: {missed}"
            ));
            self.incomplete.set(self.incomplete.get() || is_change);
        }
        Ok(response.json()?)
    }

    /// Queues the images for caching and, unless `no_wait` is set, waits for the fetches. Returns each image's result.
    async fn fetch_images(
        &self,
        path: &str,
        images: &[String],
        no_wait: bool,
    ) -> Vec<Result<(), String>> {
        let mut results = Vec::new();
        let mut running = Vec::new();
        for (index, image) in images.iter().enumerate() {
            let mut queued = self.send_image_request(Method::PUT, path, image).await;
            // This command's own fetches may have filled the node's queue.
            if queued.is_err() && !running.is_empty() {
                self.wait_for_fetches(std::mem::take(&mut running), &mut results)
                    .await;
                queued = self.send_image_request(Method::PUT, path, image).await;
            }
            if !no_wait && let Ok(id) = &queued {
                running.push((index, id.clone()));
            }
            results.push(queued.map(drop).map_err(|cause| cause.to_string()));
        }
        if !running.is_empty() {
            self.wait_for_fetches(running, &mut results).await;
        }
        results
    }

    /// Sends a cache request for an image given by name or ID, and returns the image's ID.
    async fn send_image_request(
        &self,
        method: Method,
        path: &str,
        image: &str,
    ) -> Result<String, CommandError> {
        // Use an ID as given, without fetching the image's record: the image may be deleted but still have cached data.
        let id = match image.parse::<ImageId>() {
            Ok(id) => id.to_string(),
            Err(_) => id(&find(self.client, image).await?).to_owned(),
        };
        self.request(method, &format!("{path}/{id}?")).await?;
        Ok(id)
    }

    async fn print_explanation(&self, what: &str, output: Output) -> CommandResult {
        let what = if what.starts_with("req-") {
            what.to_owned()
        } else {
            match find(self.client, what).await {
                Ok(image) => id(&image).to_owned(),
                // The image may be deleted.
                Err(_) if what.parse::<ImageId>().is_ok() => what.to_owned(),
                Err(error) => return Err(error.into()),
            }
        };
        let path = format!("/explain/{what}?");
        let response = self.request(Method::GET, &path).await?;
        reports::show(&response, output, |all: ExplainResponse| {
            let mut text: String = all.explained.iter().map(format_cache_explanation).collect();
            if let Some(deletion) = &all.deletion {
                text += &format!("{}\n", escape_inline(&deletion.to_string()));
            }
            if !all.downloads.is_empty() {
                text += &format!("\n{}", format_downloads(&all.downloads));
            }
            text
        })
    }

    /// Shows the progress of fetches until all have finished. `running` has the index in `results` and the image ID of
    /// each.
    async fn wait_for_fetches(
        &self,
        mut running: Vec<(usize, String)>,
        results: &mut [Result<(), String>],
    ) {
        let followed = progress::poll_until_done(async |bar| {
            let path = format!("/v2/cache?detail=true&everywhere={}", !self.local_only);
            let state = self.client.get(&path).await?;
            let state: CacheContents = match reports::parse(&state) {
                Ok(state) => state,
                Err(cause) => return Ok(Some(Err(cause))),
            };

            // Take each result at once, because the later images may evict the earlier ones.
            running.retain(|(index, image)| {
                let Some(result) = fetch_result(&state, image) else {
                    return true;
                };
                results[*index] = result;
                false
            });
            let Some((_, next)) = running.first() else {
                return Ok(Some(Ok(())));
            };
            if let Some(row) = state
                .partial_images
                .iter()
                .find(|partial| partial.image_id == *next)
            {
                bar.set_message(format!("{} chunks", format_cached_chunks(row)));
            }
            Ok(None)
        });

        let followed = followed.await.map_err(|cause| cause.to_string());
        if let Err(cause) = followed.flatten() {
            for (index, _) in running {
                results[index] = Err(cause.clone());
            }
        }
    }
}

/// Returns how the fetch of an image has ended, or `None` if it is still queued.
fn fetch_result(state: &CacheContents, image: &str) -> Option<Result<(), String>> {
    if let Some(failed) = state
        .failed_images
        .iter()
        .find(|failed| failed.image_id == image)
    {
        return Some(Err(format!("{}: {}", failed.node, failed.message)));
    }
    if state.queued_images.iter().any(|id| id == image) {
        return None;
    }
    let is_cached = state
        .cached_images
        .iter()
        .any(|cached| cached.image_id == image);
    let dropped = || "the image was evicted during the fetch".to_owned();
    Some(is_cached.then_some(()).ok_or_else(dropped))
}

/// Formats one node's answer to `glimpse cache explain`, which describes the chunks of an image or a download.
fn format_cache_explanation(report: &Explanation) -> String {
    let mut lines = format!("{}: image {}", escape_inline(&report.node), report.image_id);
    let missed = report.missed;
    if let Some(cached_chunks) = report.held {
        lines += &format!(", {}", describe_cache_hits(cached_chunks, missed));
    }
    if let Some(error) = &report.error {
        lines += &format!(": {}", escape_inline(error));
    }
    lines += "\n";
    let rows = Vec::from_iter(report.chunks.iter().map(|run| {
        let first = run.first;
        let last = first.saturating_add(run.count.saturating_sub(1));
        let chunks = if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        };
        vec![
            chunks,
            run.state.clone(),
            run.from.clone().unwrap_or_default(),
        ]
    }));
    if !rows.is_empty() {
        lines += &columns_with_header("CHUNKS STATE FROM", rows);
    }
    lines
}

/// Formats a table of downloads, with what took most of the time of each.
fn format_downloads(downloads: &[DownloadSummary]) -> String {
    let rows = downloads.iter().map(|download| {
        vec![
            timestamp::text(Timestamp((download.ended_at * 1e6) as u64)),
            download.node.clone(),
            download.request_id.clone(),
            download.bytes.to_string(),
            format!("{:.3}", download.seconds),
            download.cause.clone(),
        ]
    });
    columns_with_header("ENDED NODE REQUEST BYTES SECONDS MOSTLY", rows)
}

/// Formats a table of the cached, queued and failed images.
fn format_cache_list(state: CacheContents) -> String {
    let mut rows = Vec::new();
    for (list, name) in [
        (&state.cached_images, "cached"),
        (&state.partial_images, "partial"),
    ] {
        rows.extend(list.iter().map(|row| {
            let state = if row.pinned {
                format!("{name}, pinned")
            } else {
                name.to_owned()
            };
            vec![
                row.image_id.clone(),
                state,
                format_cached_chunks(row),
                row.hits.to_string(),
                row.nodes.join(" "),
            ]
        }));
    }
    for id in &state.queued_images {
        rows.push(
            [id.as_str(), "queued", "", "", ""]
                .map(str::to_owned)
                .to_vec(),
        );
    }
    for row in &state.failed_images {
        let state = format!("failed: {}", row.message);
        let cells = [row.image_id.as_str(), &state, "", "", &row.node];
        rows.push(cells.map(str::to_owned).to_vec());
    }
    columns_with_header("ID STATE CHUNKS HITS NODES", rows)
}

fn format_cached_chunks(entry: &Entry) -> String {
    match entry.chunks_cached.zip(entry.chunks) {
        Some((cached, all)) => format!("{cached} of {all}"),
        None => "unknown".to_owned(),
    }
}

/// Describes how many chunks of a download were cache hits. `missed` is `None` if the download bypassed the cache.
fn describe_cache_hits(cached_chunks: u32, missed: Option<u32>) -> String {
    match (cached_chunks, missed) {
        (_, None) => "bypassed the cache".to_owned(),
        (1, Some(0)) => "its only chunk was a cache hit".to_owned(),
        (cached_chunks, Some(0)) => format!("all {cached_chunks} chunks were cache hits"),
        (cached_chunks, Some(missed)) => format!("chunk hits: {cached_chunks}, misses: {missed}"),
    }
}
