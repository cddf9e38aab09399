//! The command-line interface. The exit code is 0 on success, 1 for a runtime failure, 2 for invalid usage or
//! configuration, and 3 if a configuration conversion lost a setting.

mod backup;
mod check;
mod cluster;
mod doctor;
mod edge;
mod glance_manage;
pub(crate) mod host_checks;
mod man;
mod mount;
mod owner_output;
mod registry;
mod restored_database;
mod running_node;
mod scheduled_snapshots;
mod serve;
mod service_user;
mod store;
mod stored_images;
mod take_over;
#[cfg(test)]
mod tests;

use std::{path::PathBuf, process::ExitCode, sync::LazyLock};

use clap::{CommandFactory as _, Parser, Subcommand};
use glimpse_cli::from_glance;
use glimpse_cli::{
    admin::AdminOptions,
    arguments::{ConfigAndOutput, ConfigFile, OutputFormat},
    cache, catalog, clock, hold, image, metadefs,
    output::{CommandResult, fail, print},
    policy, reload, replicate, status, task, usage, worker,
};
use serde_json::json;

use self::serve::serve_until_stopped;

/// The text of `--version`. `-V` prints only the version number.
static LONG_VERSION: LazyLock<String> = LazyLock::new(glimpse_base::build::description);

/// The commands that the help lists first. The others follow in alphabetical order.
const DAILY_COMMANDS: [&str; 8] = [
    "image", "status", "usage", "doctor", "catalog", "backup", "restore", "serve",
];

fn set_help_order(command: clap::Command) -> clap::Command {
    let position = DAILY_COMMANDS
        .iter()
        .position(|name| *name == command.get_name());
    command.display_order(position.unwrap_or(DAILY_COMMANDS.len()))
}

/// Glimpse: an OpenStack Image API v2 service
///
/// Without a command, runs a node with the default settings: on 127.0.0.1:9292, without
/// authentication, and with its data in ./glimpse-data. An environment variable can override any
/// configuration key: GLIMPSE_API__LISTEN overrides api.listen. GLIMPSE_CONFIG is the default for --config.
#[derive(Debug, Parser)]
#[command(name = "glimpse", version, long_version = LONG_VERSION.as_str(), max_term_width = 100)]
#[command(mut_subcommands = set_help_order)]
#[command(after_help = "Examples:
  glimpse serve -c glimpse.toml
  glimpse status -c glimpse.toml
  glimpse image upload disk.qcow2 --endpoint http://127.0.0.1:9292")]
pub struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node or an edge
    ///
    /// SIGTERM or SIGINT starts a graceful shutdown. A second signal exits immediately.
    ///
    /// With a file named glance-api.conf, the node runs on Glance's configuration, database and stores. All other
    /// commands accept that file too.
    #[command(after_help = "Examples:
  glimpse serve -c glimpse.toml
  glimpse serve -c /etc/glance/glance-api.conf")]
    Serve(ConfigFile),
    /// Validate a configuration; exit code 2 if it has errors
    #[command(after_help = "Example:\n  glimpse check -c glimpse.toml")]
    Check(ConfigAndOutput),
    /// Show the status of a running node; exit code 1 if it is not ready
    #[command(after_help = "Examples:
  glimpse status -c glimpse.toml
  glimpse status --endpoint http://127.0.0.1:9295 -o json")]
    Status(AdminOptions),
    /// Show used and free space by store, node and project, or what one image takes
    ///
    /// The date on which a store is full follows from its growth over the last two weeks, and is unknown for the first
    /// six hours. Free space is known for file and RBD stores, and for Swift accounts with a quota. Run it on the
    /// machine of a node.
    #[command(after_help = "Examples:
  glimpse usage -c glimpse.toml
  glimpse usage 71c675ab-d94f-49cd-a114-e12490b328d9 -c glimpse.toml")]
    Usage(usage::UsageCommand),
    /// Reload the configuration of a running node or edge
    ///
    /// Lists the changed keys that were applied and those that need a restart. If the configuration is invalid,
    /// nothing changes and the exit code is 2.
    #[command(after_help = "Example:\n  glimpse reload -c glimpse.toml")]
    Reload(AdminOptions),
    /// Manage cluster membership and snapshots
    ///
    /// These commands take --config, not --endpoint. Run them on the machine of a node.
    #[command(subcommand)]
    #[command(after_help = "Examples:
  glimpse cluster status -c glimpse.toml
  glimpse cluster snapshot save glimpse.snapshot -c glimpse.toml")]
    Cluster(cluster::ClusterCommand),
    /// Check, back up and compare metadata, or move it between a database and the replicated registry
    #[command(after_help = "Example:\n  glimpse registry check -c glimpse.toml")]
    Registry(registry::RegistryCommand),
    /// Save all metadata to a file while the node runs
    ///
    /// The file contains no image data, so back up the stores separately. Run it on a node's machine, as a user who can
    /// access the data directory.
    #[command(after_help = "Example:\n  glimpse backup glimpse.snapshot")]
    Backup {
        /// The file to create; it must not exist
        file: PathBuf,
        #[command(flatten)]
        options: registry::RegistryOptions,
    },
    /// Restore a cluster or one deleted image from a backup
    ///
    /// To restore a cluster, the node must have no data directory, or one that contains only stores. A database must be
    /// empty. The new cluster takes over the file stores. Until --confirm, it serves only admins and changes nothing
    /// outside itself. After a database has lost changes, --confirm accepts that, and ends the protection of the affected
    /// images' data.
    #[command(after_help = "Examples:
  glimpse restore glimpse.snapshot
  glimpse restore --confirm
  glimpse restore glimpse.snapshot --image 71c675ab-d94f-49cd-a114-e12490b328d9 --data disk.raw")]
    Restore(registry::restore::RestoreArgs),
    /// Set up and manage an edge, a caching proxy in front of an Image API
    #[command(subcommand)]
    #[command(after_help = "Examples:
  glimpse edge up --upstream https://images.example.org:9292
  glimpse edge status")]
    Edge(edge::EdgeCommand),
    /// Show images as read-only files, through FUSE
    ///
    /// Reads wait while the server or the edge is down. SIGTERM or SIGINT unmounts at once, and the command exits when
    /// the last open file is closed. SIGINT after that exits immediately.
    #[command(after_help = "Examples:
  glimpse mount images --endpoint http://127.0.0.1:9292
  glimpse mount --nova -c glimpse.toml")]
    Mount(mount::MountCommand),
    /// List, validate and explain policy rules
    #[command(subcommand)]
    #[command(after_help = "Example:\n  glimpse policy list -c glimpse.toml")]
    Policy(policy::PolicyCommand),
    /// Manage images on Glimpse or any other Image API
    #[command(after_help = "Examples:
  glimpse image upload disk.qcow2
  glimpse image list --os-cloud production")]
    Image(image::ImageCommand),
    /// Keep public images current with their distributions
    #[command(after_help = "Examples:
  glimpse catalog init debian-13 > catalog.toml
  glimpse catalog sync catalog.toml")]
    Catalog(catalog::CatalogCommand),
    /// Inspect the cache, and prefetch, pin or evict images
    #[command(after_help = "Examples:
  glimpse cache list
  glimpse cache fetch debian-13")]
    Cache(cache::CacheCommand),
    /// List, test and read the configured stores, and remove raw copies; needs no running node
    #[command(after_help = "Example:\n  glimpse store check -c glimpse.toml")]
    Store(store::StoreCommand),
    /// Show and control the background workers of a running node
    #[command(after_help = "Example:\n  glimpse worker list -c glimpse.toml")]
    Worker(worker::WorkerCommand),
    /// List and end the holds with which edges keep reading deleted images
    #[command(after_help = "Example:\n  glimpse hold list -c glimpse.toml")]
    Hold(hold::HoldCommand),
    /// Correct the time of a running node after its clock was wrong
    #[command(after_help = "Example:\n  glimpse clock reset --yes -c glimpse.toml")]
    Clock(clock::ClockCommand),
    /// Run health checks on a running node or edge; exit code 1 if there are problems
    ///
    /// Reports each problem with its remedy, and changes nothing. Run it on the node's own machine.
    ///
    /// On a host of nova-compute or cinder-volume, `glimpse doctor clones` needs no node. It reads the service's
    /// configuration, and says whether /raw is safe there and what to change.
    #[command(after_help = "Examples:
  glimpse doctor -c glimpse.toml
  glimpse doctor copies orphans --endpoint http://127.0.0.1:9295
  glimpse doctor clones --cinder-config /etc/cinder/cinder.conf")]
    Doctor(doctor::Doctor),
    /// Compare or copy images between two Image APIs, directly or through a directory
    #[command(subcommand)]
    #[command(after_help = "Examples:
  glimpse replicate compare east west
  glimpse replicate livecopy east west --members")]
    Replicate(replicate::ReplicateCommand),
    /// List, show and cancel tasks
    #[command(after_help = "Example:\n  glimpse task list")]
    Task(task::TaskCommand),
    /// Load or export metadata definitions
    #[command(subcommand)]
    #[command(after_help = "Example:\n  glimpse metadefs load /etc/glance/metadefs")]
    Metadefs(metadefs::MetadefsCommand),
    /// Convert a Glance configuration
    #[command(subcommand)]
    #[command(after_help = "Example:
  glimpse config from-glance /etc/glance/glance-api.conf > glimpse.toml")]
    Config(ConfigCommand),
    /// Prepare or purge Glance's database, with the commands of glance-manage that deployment tools run
    ///
    /// All commands that change the schema do the same as `glimpse registry migrate`. Glance and the nodes can keep
    /// running.
    #[command(after_help = "Examples:
  glimpse glance-manage db_sync
  glimpse glance-manage db purge --age_in_days 30 --max_rows -1
  glimpse glance-manage db_load_metadefs /etc/glance/metadefs")]
    GlanceManage(glance_manage::Arguments),
    /// Print a shell completion script
    #[command(after_help = "Example:\n  glimpse completions bash > /etc/bash_completion.d/glimpse")]
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory
    #[command(after_help = "Example:\n  glimpse man /usr/local/share/man/man1")]
    Man {
        /// An existing directory
        directory: PathBuf,
        #[command(flatten)]
        output: OutputFormat,
    },
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Convert Glance's configuration files and print the Glimpse configuration
    ///
    /// The report lists each option that was not converted, and why. "lost" means that the node will behave
    /// differently (exit code 3), "dropped" means that it will not, and "note" is for information. The report shows
    /// no option values. As in Glance, `OS_<GROUP>__<NAME>` environment variables override options.
    #[command(after_help = "Example:
  glimpse config from-glance /etc/glance/glance-api.conf > glimpse.toml")]
    FromGlance(from_glance::Arguments),
}

/// Runs the selected command and returns its exit code.
pub fn run(cli: &Cli) -> ExitCode {
    let default = Command::Serve(ConfigFile { config: None });
    let result = dispatch_subcommand(cli.command.as_ref().unwrap_or(&default));
    result.unwrap_or_else(|error| fail(error.code(), &error))
}

fn dispatch_subcommand(command: &Command) -> CommandResult {
    match command {
        Command::Serve(file) => Ok(serve_until_stopped(file.load()?)),
        Command::Check(common) => Ok(check::run_config_check(common)),
        Command::Status(common) => status::run(common),
        Command::Reload(common) => Ok(reload::run(common)),
        Command::Cluster(command) => cluster::run_cluster_command(command),
        Command::Registry(command) => registry::run_registry_subcommand(command),
        Command::Backup { file, options } => registry::run_backup(file, options),
        Command::Restore(arguments) => arguments.run(),
        Command::Edge(command) => edge::run_edge_command(command),
        Command::Mount(command) => command.run(),
        Command::Policy(command) => policy::run(command),
        Command::Image(command) => image::run(command),
        Command::Catalog(command) => catalog::run(command),
        Command::Cache(command) => cache::run(command),
        Command::Store(command) => store::run_store_subcommand(command),
        Command::Worker(command) => worker::run(command),
        Command::Usage(command) => usage::run(command),
        Command::Clock(command) => clock::run(command),
        Command::Hold(command) => hold::run(command),
        Command::Doctor(command) => command.run(),
        Command::Replicate(command) => replicate::run(command),
        Command::Task(command) => task::run(command),
        Command::Metadefs(command) => metadefs::run(command),
        Command::Config(ConfigCommand::FromGlance(arguments)) => from_glance::run(arguments),
        Command::GlanceManage(arguments) => arguments.run(),
        Command::Completions { shell } => {
            let mut text = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "glimpse", &mut text);
            Ok(print(&String::from_utf8_lossy(&text), 0))
        }
        Command::Man { directory, output } => match man::write_manual_pages(directory) {
            Ok(pages) => {
                let report = json!({"directory": directory.to_string_lossy(), "pages": pages});
                Ok(output.output.print(&report, 0, String::new))
            }
            Err(cause) => Err(format!("cannot write to {}: {cause}", directory.display()).into()),
        },
    }
}
