//! `glimpse edge`: sets up an edge, shows its status, and prefetches images into it.

mod authority;
mod export;
mod up;

use clap::Subcommand;
use glimpse_cli::{
    arguments::ConfigAndOutput,
    client::block_on,
    edge::{
        boot_sets,
        prefetch::{Prefetch, PrefetchScope},
    },
    output::CommandResult,
    status,
};

#[derive(Debug, Subcommand)]
pub(super) enum EdgeCommand {
    /// Write the configuration of an edge, check its upstream and this machine, and serve
    Up(Box<up::Up>),
    /// Have edges fetch images now or later, once or as they come; exit code 1 if any failed
    Prefetch(Box<Prefetch>),
    /// Show, learn and pin what the first minutes of images read
    #[command(subcommand)]
    Bootset(boot_sets::BootSetCommand),
    /// Ask a running edge, through its admin listener, how its link and its cache are; exit code 1 if it is not ready
    Status(ConfigAndOutput),
    /// Offer an image as a read-only block device, by NBD, until told to stop; prints the URI for QEMU
    Export(Box<export::Export>),
}

pub(super) fn run(command: &EdgeCommand) -> CommandResult {
    match command {
        EdgeCommand::Up(up) => up::run(up),
        EdgeCommand::Prefetch(prefetch) => prefetch.run(PrefetchScope::Whole),
        EdgeCommand::Bootset(command) => boot_sets::run(command),
        EdgeCommand::Status(common) => {
            status::run_for_edge(common.config.load_edge(), common.output())
        }
        EdgeCommand::Export(export) => block_on(export.serve()),
    }
}
