//! `glimpse edge`: sets an edge up, shows how it is, and has it fetch images before they are asked for.

mod export;
pub(super) mod status;

use std::process::ExitCode;

use clap::Subcommand;

use super::{ConfigFile, OutputFormat};

#[derive(Debug, Subcommand)]
pub(super) enum EdgeCommand {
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
        EdgeCommand::Status { config, output } => status::run(config.load(), output.output),
        EdgeCommand::Export(export) => export.run(),
    }
}
