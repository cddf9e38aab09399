//! The command-line interface. The exit code is 0 on success, 1 for a runtime failure, 2 for invalid usage or
//! configuration, and 3 if a configuration conversion lost a setting.

mod backup;
mod check;
mod cluster;
mod edge;
pub(crate) mod host_checks;
mod man;
mod registry;
mod serve;
mod store;
#[cfg(test)]
mod tests;

use std::{path::PathBuf, process::ExitCode};

use clap::{CommandFactory as _, Parser, Subcommand};
use glimpse_cli::{
    arguments::{ConfigAndOutput, ConfigFile},
    cache, doctor, from_glance, image, metadefs,
    output::{CommandResult, fail, print},
    policy, reload, replicate, status, task, worker,
};

use self::serve::serve;

/// Glimpse: an OpenStack Image API v2 node.
///
/// Without a command it serves with the defaults: at 127.0.0.1:9292, without authentication, with
/// its data under ./glimpse-data. Every key of the configuration can be overridden by an
/// environment variable: api.listen by GLIMPSE_API__LISTEN.
#[derive(Debug, Parser)]
#[command(name = "glimpse", version, max_term_width = 100)]
pub struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the node until it is told to stop (SIGTERM or SIGINT; a second one ends it at once)
    Serve(ConfigFile),
    /// Say what is wrong with a configuration, by the names of the keys; exit code 2 if anything is
    Check(ConfigAndOutput),
    /// Ask a running node, through its admin listener, how it is; exit code 1 if it is not ready
    Status(ConfigAndOutput),
    /// Have a running node read its configuration again, and say which changed keys hold now and which
    /// need a restart; exit code 2 if the configuration is wrong, and nothing has changed then
    Reload(ConfigAndOutput),
    /// Show the nodes of a cluster, and say who is to be one
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// The metadata as a whole: check, back up, compare, and move it between a database and the replicated registry
    Registry(registry::RegistryCommand),
    /// Set up an edge before another Image API, show how it is, and have it fetch images ahead
    #[command(subcommand)]
    Edge(edge::EdgeCommand),
    /// List the policy's rules, check a policy, or explain what a rule decides and why
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// List, make, fill, fetch, import and delete images, of this node or any other Image API
    Image(image::ImageCommand),
    /// Show what a node's cache has, have it fetch images or drop them
    Cache(cache::CacheCommand),
    /// List the stores of a configuration, prove that they work, or look at a location; no node has to run
    Store(store::StoreCommand),
    /// Show the background work of a running node, have it done now, pause it, or set its pace
    Worker(worker::WorkerCommand),
    /// Have a running node do all its checks at once, and say what is wrong and what would be done; changes
    /// nothing; exit code 1 if anything is wrong
    Doctor(doctor::DoctorCommand),
    /// Compare or copy images between two Image APIs, or through a directory
    #[command(subcommand)]
    Replicate(replicate::ReplicateCommand),
    /// List, show and cancel tasks
    Task(task::TaskCommand),
    /// Load metadata definitions from files into a running node, or write them to files
    #[command(subcommand)]
    Metadefs(metadefs::MetadefsCommand),
    /// Make a configuration of others'
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Write the completions of a shell to standard output
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory
    Man {
        /// The directory; it must exist
        directory: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Write the configuration that the files of Glance come to, to standard output
    ///
    /// Standard error says what is not in it and why: "lost" changes what the node does (exit code
    /// 3), "dropped" does not, "note" is worth knowing. No value is said there. Variables
    /// `OS_<GROUP>__<NAME>` of the environment stand in place of options, as for Glance.
    FromGlance(from_glance::Arguments),
}

/// Runs the selected command and returns its exit code.
pub fn run(cli: &Cli) -> ExitCode {
    let default = Command::Serve(ConfigFile { config: None });
    let result = dispatch(cli.command.as_ref().unwrap_or(&default));
    result.unwrap_or_else(|error| fail(error.code(), &error))
}

fn dispatch(command: &Command) -> CommandResult {
    match command {
        Command::Serve(file) => Ok(serve(file.load()?)),
        Command::Check(common) => Ok(check::run(common.config.load(), common.output())),
        Command::Status(common) => status::run(common.config.load(), common.output()),
        Command::Reload(common) => Ok(reload::run(common.config.load(), common.output())),
        Command::Cluster(command) => cluster::run(command),
        Command::Registry(command) => registry::run(command),
        Command::Edge(command) => edge::run(command),
        Command::Policy(command) => policy::run(command),
        Command::Image(command) => image::run(command),
        Command::Cache(command) => cache::run(command),
        Command::Store(command) => store::run(command),
        Command::Worker(command) => worker::run(command),
        Command::Doctor(command) => doctor::run(command),
        Command::Replicate(command) => replicate::run(command),
        Command::Task(command) => task::run(command),
        Command::Metadefs(command) => metadefs::run(command),
        Command::Config(ConfigCommand::FromGlance(arguments)) => from_glance::run(arguments),
        Command::Completions { shell } => {
            let mut text = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "glimpse", &mut text);
            Ok(print(&String::from_utf8_lossy(&text), 0))
        }
        Command::Man { directory } => match man::write(directory) {
            Ok(()) => Ok(ExitCode::SUCCESS),
            Err(cause) => Err(format!("{}: {cause}", directory.display()).into()),
        },
    }
}
