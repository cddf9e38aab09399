//! `glimpse edge bootset`: shows, learns and pins boot sets, the chunks of an image that are read during boot.

use clap::Subcommand;
use glimpse_base::ImageId;
use glimpse_protocol::reports::edge::{BootSetStatus, BootSets};
use serde_json::Value;

use super::prefetch::{Prefetch, PrefetchScope};
use crate::{
    admin::{ADMIN_TIMEOUT, AdminListener, AdminOptions},
    output::{CommandError, CommandResult, columns_with_header},
    progress::WaitNotice,
    reports,
};

/// The subcommands of `glimpse edge bootset`.
#[derive(Debug, Subcommand)]
pub enum BootSetCommand {
    /// List the boot sets of a running edge, or show the chunks of one boot set in order
    #[command(after_help = "Examples:\n  \
        glimpse edge bootset show\n  \
        glimpse edge bootset show 71c675ab-d94f-49cd-a114-e12490b328d9")]
    Show {
        /// Image ID. Exit code 1 if the image has no boot set
        #[arg(value_parser = |text: &str| text.parse::<ImageId>().or(Err("not a valid image ID")))]
        image: Option<ImageId>,
        /// The configuration file and the output format.
        #[command(flatten)]
        common: AdminOptions,
    },
    /// End the boot recordings of a running edge now, then list the updated boot sets
    #[command(after_help = "Example:\n  glimpse edge bootset learn --config glimpse-edge.toml")]
    Learn(AdminOptions),
    /// Fetch boot sets into edges and pin them within cache.pinned_size. Exit code 1 if any fetch fails
    #[command(after_help = "Example:\n  glimpse edge bootset pin --all --edge http://edge-1:9292")]
    Pin(Box<Prefetch>),
}

/// Runs `glimpse edge bootset`.
pub fn run(command: &BootSetCommand) -> CommandResult {
    let (image, common) = match command {
        BootSetCommand::Pin(prefetch) => return prefetch.run(PrefetchScope::BootSet),
        BootSetCommand::Show { image, common } => (*image, common),
        BootSetCommand::Learn(common) => (None, common),
    };
    let admin = common.edge_listener()?;
    if matches!(command, BootSetCommand::Learn(_)) {
        send_edge_admin_request(&admin, "POST /boot-sets/learn")?;
    }
    let response = send_edge_admin_request(&admin, "GET /boot-sets")?;

    let mut sets = Vec::new();
    let mut json = Vec::new();
    for value in reports::parse::<BootSets<Value>>(&response)?.boot_sets {
        let set: BootSetStatus = reports::parse(&value)?;
        if image.is_none_or(|image| set.image == image.to_string()) {
            sets.push(set);
            json.push(value);
        }
    }
    if let Some(image) = image
        && sets.is_empty()
    {
        return Err(format!("this edge has no boot set for image {image}").into());
    }

    let table = || format_boot_sets(&sets, image.is_some());
    Ok(common.output().print(&json, 0, table))
}

fn send_edge_admin_request(admin: &AdminListener, request: &str) -> Result<Value, CommandError> {
    let _notice = WaitNotice::start(format!("the edge at {admin}"));
    match admin.call_node_or_edge(request, 6 * ADMIN_TIMEOUT)? {
        (200..300, response) => Ok(response),
        (404, _) => Err(format!("the server at {admin} is not an edge").into()),
        (other, _) => Err(format!("{admin} returned HTTP {other}").into()),
    }
}

fn format_boot_sets(sets: &[BootSetStatus], with_chunks: bool) -> String {
    let rows = sets.iter().map(|set| {
        vec![
            set.image.clone(),
            set.boots.to_string(),
            set.chunks.len().to_string(),
            set.held.to_string(),
            set.pinned.to_string(),
        ]
    });
    let mut table = columns_with_header("IMAGE BOOTS CHUNKS CACHED PINNED", rows);
    if let Some(set) = sets.first()
        && with_chunks
    {
        let chunks = set.chunks.iter().map(u32::to_string);
        table.push_str(&format!("\n{}\n", Vec::from_iter(chunks).join(" ")));
    }
    table
}
