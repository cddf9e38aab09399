//! `glimpse edge prefetch` and `glimpse edge bootset pin`. Edges are handled in parallel, and each fetches one image at
//! a time.
//!
//! An edge fetches with the caller's token and only while the request is open, so it stores neither the token nor the
//! job.

use std::{collections::HashSet, process::ExitCode, time::Duration};

use anyhow::Context as _;
use clap::Args;
use futures_util::future::join_all;
use glimpse_base::{
    text::terminal::escape_inline,
    values::{parse_duration, parse_size},
};
use glimpse_client::{Client, escape, format_request_error, read_response};
use glimpse_protocol::reports::edge::PrefetchProgress;
use indicatif::{BinaryBytes, MultiProgress, ProgressBar};
use jiff::{SignedDuration, Timestamp, civil::Time, tz::TimeZone};
use reqwest::{Method, StatusCode};
use serde::Serialize;
use tokio::time::sleep;

use super::selection::ImageSelection;
use crate::{
    client::{ServerOptions, block_on},
    image::id,
    json::{text, u64_or_zero},
    output::{
        CommandError, CommandResult, Output, append_cause, columns_with_header, print_message,
    },
    progress,
};

/// The maximum length of one line of the progress response that an edge streams during a prefetch, in bytes.
const MAX_LINE_BYTES: usize = 64 << 10;

/// How often the clock is checked while waiting for the time given with `--at`. A single long sleep would miss that
/// time if the clock were adjusted or the machine suspended.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The arguments of `glimpse edge prefetch` and `glimpse edge bootset pin`.
#[derive(Debug, Args)]
pub struct Prefetch {
    #[command(flatten)]
    choice: ImageSelection,
    /// Image API URL of an edge (not its admin listener). Like --endpoint, but can be repeated for several edges
    /// [default: the one server that --endpoint, --config or the cloud selects]
    #[arg(long = "edge", value_name = "URL", conflicts_with = "endpoint")]
    edges: Vec<String>,
    /// Start at this time: 03:00 (next occurrence, UTC) or 2031-05-17T03:00+02:00
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_start_time(text, Timestamp::now()))]
    at: Option<Timestamp>,
    /// Rate limit for each edge in bytes per second, such as 10MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    rate: Option<u64>,
    /// Keep running: at this interval (1m if omitted), fetch newly matching images and retry failed ones
    #[arg(long, value_name = "INTERVAL", num_args = 0..=1, require_equals = true, default_missing_value = "1m", value_parser = parse_duration)]
    follow: Option<Duration>,
    #[command(flatten)]
    server: ServerOptions,
}

/// Which part of an image to fetch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PrefetchScope {
    /// All of the image's data.
    Whole,
    /// Only the chunks that are read during boot.
    BootSet,
}

/// The result of prefetching one image at one edge.
#[derive(Serialize)]
struct PrefetchOutcome {
    edge: String,
    /// The image ID, or the requested name if the lookup failed. Empty if the edge could not be queried.
    image: String,
    name: String,
    result: &'static str,
    bytes: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    cause: String,
}

const FAILED: &str = "failed";
const NO_BOOT_SET: &str = "no boot set";
/// The `result` of a successful prefetch in the JSON output. The table shows it as "cached".
const HELD: &str = "held";

impl PrefetchOutcome {
    fn failed(edge: &str, image: String, cause: String) -> Self {
        Self {
            edge: edge.to_owned(),
            image,
            name: String::new(),
            result: FAILED,
            bytes: 0,
            cause,
        }
    }
}

impl Prefetch {
    /// Has each edge fetch `part` of the selected images, and prints the results.
    pub fn run(&self, part: PrefetchScope) -> CommandResult {
        let mut edges: Vec<_> = self.edges.iter().map(|url| Some(url.as_str())).collect();
        if edges.is_empty() {
            edges.push(None);
        }
        let result = block_on(async {
            // Log in now, so that bad credentials fail immediately, not at the `--at` time or in every `--follow`
            // round.
            if self.at.is_some() || self.follow.is_some() {
                let first = self.edges.first().map(String::as_str);
                self.server.client_at(first).await?;
            }
            if let Some(at) = self.at {
                wait_until(at).await;
            }
            let bars = MultiProgress::new();
            let runs = edges
                .iter()
                .map(|edge| self.run_at_edge(*edge, part, &bars));
            let outcomes: Result<Vec<_>, _> = join_all(runs).await.into_iter().collect();
            let outcomes: Vec<_> = outcomes?.into_iter().flatten().collect();
            Ok(print_prefetch_outcomes(&outcomes, self.server.output()))
        });
        self.server.explain_wrong_listener(&self.edges, result)
    }

    /// Runs the prefetch at one edge. With `--follow`, it prints its own results after each round, so that a slow edge
    /// does not delay the others.
    async fn run_at_edge(
        &self,
        edge: Option<&str>,
        part: PrefetchScope,
        bars: &MultiProgress,
    ) -> Result<Vec<PrefetchOutcome>, CommandError> {
        let mut done = HashSet::new();
        loop {
            let mut outcomes = match self.server.client_at(edge).await {
                Ok(client) => {
                    self.prefetch_remaining_images(&client, part, &mut done, bars)
                        .await
                }
                Err(CommandError::Failed(cause)) => {
                    let edge = edge.unwrap_or_default();
                    vec![PrefetchOutcome::failed(edge, String::new(), cause)]
                }
                Err(usage @ CommandError::Usage(_)) => return Err(usage),
            };
            let Some(interval) = self.follow else {
                return Ok(outcomes);
            };
            outcomes.retain(|outcome| outcome.result != NO_BOOT_SET);
            if !outcomes.is_empty() {
                let _ = bars.suspend(|| print_prefetch_outcomes(&outcomes, self.server.output()));
            }
            sleep(interval).await;
        }
    }

    /// Has an edge fetch the selected images that are not in `done`. An image in `done` is skipped even if the edge has
    /// since evicted it, because a selection larger than the cache would otherwise be fetched over and over.
    async fn prefetch_remaining_images(
        &self,
        client: &Client,
        part: PrefetchScope,
        done: &mut HashSet<String>,
        bars: &MultiProgress,
    ) -> Vec<PrefetchOutcome> {
        let (images, failed_lookups) = self.choice.find_images(client).await;
        let edge = client.base();
        let failed_lookups = failed_lookups
            .into_iter()
            .map(|lookup| PrefetchOutcome::failed(edge, lookup.name_or_id, lookup.cause));
        let mut outcomes: Vec<_> = failed_lookups.collect();

        for image in &images {
            let id = id(image).to_owned();
            let name = text(&image["name"]).to_owned();
            if done.contains(&id) {
                continue;
            }

            let bar = bars.add(progress::byte_progress_bar(Some(u64_or_zero(
                &image["size"],
            ))));
            bar.set_message(escape_inline(&format!("{name} at {edge}")));
            let (result, bytes, cause) =
                match prefetch_image(client, &self.build_request_path(&id, part), &bar).await {
                    Ok(0) if part == PrefetchScope::BootSet => (NO_BOOT_SET, 0, String::new()),
                    Ok(bytes) => {
                        done.insert(id.clone());
                        (HELD, bytes, String::new())
                    }
                    Err(cause) => (FAILED, bar.position(), cause.to_string()),
                };
            bar.finish_and_clear();
            bars.remove(&bar);

            outcomes.push(PrefetchOutcome {
                edge: edge.to_owned(),
                image: id,
                name,
                result,
                bytes,
                cause,
            });
        }
        outcomes
    }

    fn build_request_path(&self, id: &str, part: PrefetchScope) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        if part == PrefetchScope::BootSet {
            query.append_pair("only", "bootset");
        }
        if let Some(rate @ 1..) = self.rate {
            query.append_pair("rate", &rate.to_string());
        }
        let query = query.finish();
        format!("/v2/images/{}/glimpse/v1/prefetch?{query}", escape(id))
    }
}

/// Starts a prefetch, reads its progress lines until it ends, and returns the total number of bytes.
async fn prefetch_image(
    client: &Client,
    path: &str,
    bar: &ProgressBar,
) -> Result<u64, CommandError> {
    let mut response = client.open(Method::POST, path, |request| request).await?;
    if response.status() != StatusCode::OK {
        let buffered = read_response(response).await?;
        let cause = buffered.json().err();
        let cause = cause.unwrap_or_else(|| buffered.status.to_string());
        return Err(CommandError::Failed(match buffered.status {
            // The image was just found, so a 404 suggests that the server lacks this route.
            StatusCode::NOT_FOUND => {
                format!("the server may not be an edge; select one with --edge ({cause})")
            }
            StatusCode::NO_CONTENT => "the image has no data".to_owned(),
            _ => cause,
        }));
    }

    let mut unread = Vec::new();
    while unread.len() <= MAX_LINE_BYTES
        && let Some(piece) = response.chunk().await.map_err(format_request_error)?
    {
        unread.extend(piece);
        while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = unread.drain(..=end).collect();
            let Ok(line) = serde_json::from_slice::<PrefetchProgress>(&line) else {
                continue;
            };
            bar.set_length(line.total);
            bar.set_position(line.done);
            if let Some(cause) = line.error {
                return Err(cause.as_str().into());
            }
            if line.end.as_deref() == Some("ok") {
                return Ok(line.total);
            }
        }
    }
    Err("the edge's response ended without a result".into())
}

/// Prints the results, and returns exit code 1 if any prefetch failed.
fn print_prefetch_outcomes(outcomes: &[PrefetchOutcome], output: Output) -> ExitCode {
    let code = u8::from(outcomes.iter().any(|outcome| outcome.result == FAILED));
    if outcomes.is_empty() && output == Output::Table {
        print_message("no image matches");
    }
    let rows = outcomes.iter().map(|outcome| {
        let result = match outcome.result {
            HELD => "cached",
            other => other,
        };
        vec![
            outcome.edge.clone(),
            outcome.image.clone(),
            outcome.name.clone(),
            BinaryBytes(outcome.bytes).to_string(),
            append_cause(result, &outcome.cause),
        ]
    });
    let table = || columns_with_header("EDGE IMAGE NAME SIZE RESULT", rows);
    output.print(&outcomes, code, table)
}

fn parse_start_time(text: &str, now: Timestamp) -> anyhow::Result<Timestamp> {
    let next = || {
        let time = Time::strptime("%H:%M", text).ok()?;
        let today = TimeZone::UTC.to_datetime(now).date().to_datetime(time);
        let today = TimeZone::UTC.to_timestamp(today).ok()?;
        let later = SignedDuration::from_hours(if today < now { 24 } else { 0 });
        today.checked_add(later).ok()
    };
    let found = text.parse().ok().or_else(next);
    found.context("expected a time such as 03:00 (UTC) or 2031-05-17T03:00+02:00")
}

async fn wait_until(at: Timestamp) {
    print_message(&format!("waiting until {at} to start"));
    while let Ok(left) = Duration::try_from(at.duration_since(Timestamp::now())) {
        sleep(left.min(CLOCK_POLL_INTERVAL)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_time_accepts_clock_time_or_timestamp() {
        let now = "2031-05-17T12:00Z".parse().unwrap();
        for (text, expected) in [
            ("13:30", Some("2031-05-17T13:30:00Z")),
            ("03:00", Some("2031-05-18T03:00:00Z")),
            ("2031-06-01T03:00+02:00", Some("2031-06-01T01:00:00Z")),
            ("2031-06-01T03:00", None),
            ("25:00", None),
        ] {
            let found = parse_start_time(text, now).ok().map(|at| at.to_string());
            assert_eq!(found.as_deref(), expected, "{text}");
        }
    }
}
