//! `glimpse edge`: sets up an edge, shows its status, and prefetches images into it.

mod authority;
mod export;
mod leave;
mod revoke;
mod up;

use clap::Subcommand;
use glimpse_cli::{
    admin::AdminOptions,
    edge::{
        boot_sets,
        prefetch::{Prefetch, PrefetchScope},
    },
    output::CommandResult,
    status,
};

#[derive(Debug, Subcommand)]
pub(super) enum EdgeCommand {
    /// Write an edge's configuration, check the upstream and this machine, and start the edge
    #[command(after_help = "Examples:
  glimpse edge up --upstream https://images.example.org:9292 --cache-size 100GiB
  glimpse edge up --os-cloud production --no-start")]
    Up(Box<up::Up>),
    /// Prefetch images into edges, once or continuously; exit code 1 if any prefetch fails
    #[command(after_help = "Examples:
  glimpse edge prefetch debian-13 --endpoint http://127.0.0.1:9292
  glimpse edge prefetch --all --at 03:00 --rate 10MiB --edge http://edge-1:9292")]
    Prefetch(Box<Prefetch>),
    /// Show, learn and pin boot sets, the chunks of an image that are read during boot
    #[command(subcommand)]
    #[command(after_help = "Example:\n  glimpse edge bootset show")]
    Bootset(boot_sets::BootSetCommand),
    /// Show the link and cache status of a running edge; exit code 1 if it is not ready
    #[command(after_help = "Examples:
  glimpse edge status
  glimpse edge status --endpoint http://127.0.0.1:9295 -o json")]
    Status(AdminOptions),
    /// Serve an image as a read-only NBD block device until stopped, and print its URI for QEMU
    #[command(after_help = "Example:
  glimpse edge export debian-13 --socket disk.sock --endpoint http://127.0.0.1:9292")]
    Export(Box<export::Export>),
    /// Revoke the site certificate of an edge; run it on any edge that stays in the site
    #[command(after_help = "Example:
  glimpse edge revoke 5f0c2a9e41d7b3688c1e0a4f9d27b6c3 --site-ca /mnt/site-ca")]
    Revoke(revoke::Revoke),
    /// Stop filling Nova's image cache, and leave plain files; exit code 1 if an image in use cannot be completed
    ///
    /// Waits until the running edge has completed the images that instances use, and lists the guests that still read
    /// through the mount. The edge offers no images from then on, also after a restart or a failure of this command.
    /// Run it as root on the compute host.
    #[command(after_help = "Example:\n  glimpse edge leave -c /etc/glimpse/edge.toml")]
    Leave(leave::Leave),
}

pub(super) fn run_edge_command(command: &EdgeCommand) -> CommandResult {
    match command {
        EdgeCommand::Up(up) => up::configure_and_start_edge(up),
        EdgeCommand::Prefetch(prefetch) => prefetch.run(PrefetchScope::Whole),
        EdgeCommand::Bootset(command) => boot_sets::run(command),
        EdgeCommand::Status(common) => status::run_for_edge(common),
        EdgeCommand::Export(export) => export.run(),
        EdgeCommand::Revoke(revoke) => revoke.run(),
        EdgeCommand::Leave(leave) => leave.run(),
    }
}
