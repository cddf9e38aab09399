//! `glimpse edge`: sets up an edge, shows its status, and prefetches images into it.

mod authority;
mod export;
mod up;

use std::process::ExitCode;

use clap::Subcommand;
use glimpse_cli::arguments::{ConfigFile, OutputFormat};

#[derive(Debug, Subcommand)]
pub(super) enum EdgeCommand {
    /// Write the configuration of an edge, check its upstream and this machine, and serve
    Up(Box<up::Up>),
    /// Have edges fetch images now or later, once or as they come; exit code 1 if any failed
    Prefetch(Box<glimpse_cli::edge::prefetch::Prefetch>),
    /// Show, learn and pin what the first minutes of images read
    #[command(subcommand)]
    Bootset(glimpse_cli::edge::boot_sets::BootSetCommand),
    /// Ask a running edge, through its admin listener, how its link and its cache are; exit code 1 if it is not ready
    Status {
        #[command(flatten)]
        config: ConfigFile,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Offer an image as a read-only block device, by NBD, until told to stop; prints the URI for QEMU
    Export(Box<export::Export>),
}

pub(super) fn run(command: &EdgeCommand) -> ExitCode {
    match command {
        EdgeCommand::Up(up) => up::run(up),
        EdgeCommand::Prefetch(prefetch) => {
            prefetch.run(glimpse_cli::edge::prefetch::PrefetchScope::Whole)
        }
        EdgeCommand::Bootset(command) => glimpse_cli::edge::boot_sets::run(command),
        EdgeCommand::Status { config, output } => {
            glimpse_cli::status::run_for_edge(config.load_edge(), output.output)
        }
        EdgeCommand::Export(export) => export.run(),
    }
}
