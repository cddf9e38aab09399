//! `glimpse edge bootset`: shows, learns and pins boot sets, the chunks of an image that are read during boot.

use std::process::ExitCode;

use clap::Subcommand;
use glimpse_config::Config;
use glimpse_registry::image::ImageId;
use serde_json::Value;

use super::{
    prefetch::{Prefetch, PrefetchScope},
    status::{count, items, text},
};
use crate::{
    arguments::{ConfigFile, EXIT_USAGE, OutputFormat},
    output::{Output, columns, fail, print, print_json},
    status::{ADMIN_TIMEOUT, call},
};

/// The subcommands of `glimpse edge bootset`.
#[derive(Debug, Subcommand)]
pub enum BootSetCommand {
    /// List the boot sets that a running edge knows, or show the chunks of one in their order
    Show {
        /// The id of an image; exit code 1 if it has none
        #[arg(value_parser = |text: &str| text.parse::<ImageId>().or(Err("not an id")))]
        image: Option<ImageId>,
        /// The configuration file.
        #[command(flatten)]
        config: ConfigFile,
        /// The output format.
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Take the boots that a running edge is watching as over, so that they count now, and list the sets
    Learn {
        /// The configuration file.
        #[command(flatten)]
        config: ConfigFile,
        /// The output format.
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Have edges fetch the boot sets of images; they pin them within cache.pinned_size. Exit code 1 if any failed
    Pin(Box<Prefetch>),
}

/// Runs `glimpse edge bootset`.
pub fn run(command: &BootSetCommand) -> ExitCode {
    let (image, config, output) = match command {
        BootSetCommand::Pin(prefetch) => return prefetch.run(PrefetchScope::BootSet),
        BootSetCommand::Show {
            image,
            config,
            output,
        } => (*image, config, output),
        BootSetCommand::Learn { config, output } => (None, config, output),
    };
    let config = match config.load_edge() {
        Ok(config) => config,
        Err(error) => return fail(EXIT_USAGE, &error),
    };
    if matches!(command, BootSetCommand::Learn { .. })
        && let Err(cause) = query_edge(&config, "POST /boot-sets/learn")
    {
        return fail(1, &cause);
    }
    show(&config, image, output.output).unwrap_or_else(|cause| fail(1, &cause))
}

fn query_edge(config: &Config, request: &str) -> Result<Value, String> {
    let listen = &config.admin.listen;
    match call(config, request, 6 * ADMIN_TIMEOUT)? {
        (200..300, answer) => Ok(answer),
        (404, _) => Err(format!("the node at {listen} is no edge")),
        (other, _) => Err(format!("{listen} answered {other}")),
    }
}

fn show(config: &Config, image: Option<ImageId>, output: Output) -> Result<ExitCode, String> {
    let answer = query_edge(config, "GET /boot-sets")?;
    let mut sets: Vec<&Value> = items(&answer["boot_sets"]).collect();
    if let Some(image) = image {
        sets.retain(|set| set["image"] == image.to_string());
        if sets.is_empty() {
            return Err(format!("this edge knows no boot set of image {image}"));
        }
    }
    if output == Output::Json {
        return Ok(print_json(&sets, 0));
    }
    let mut rows = vec![
        ["IMAGE", "BOOTS", "CHUNKS", "HELD", "PINNED"]
            .map(str::to_owned)
            .into(),
    ];
    rows.extend(sets.iter().map(|set| {
        vec![
            text(&set["image"]).to_owned(),
            count(&set["boots"]).to_string(),
            items(&set["chunks"]).count().to_string(),
            set["held"].to_string(),
            set["pinned"].to_string(),
        ]
    }));
    let mut table = columns(&rows);
    if let Some(set) = sets.first().filter(|_| image.is_some()) {
        let chunks = items(&set["chunks"]).map(|index| count(index).to_string());
        table.push_str(&format!("\n{}\n", Vec::from_iter(chunks).join(" ")));
    }
    Ok(print(table.as_bytes(), 0))
}
