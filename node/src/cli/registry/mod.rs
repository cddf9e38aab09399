//! `glimpse registry`: checks, backs up, compares and migrates the metadata as a whole, with either metadata backend.

mod inspection;
mod migrate;

use std::{io::IsTerminal as _, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use clap::{Args, Subcommand};
use glimpse_cli::{
    arguments::ConfigAndOutput,
    client::runtime,
    output::{CommandError, CommandResult, Output, print, print_json, print_message, show},
    progress,
};
use glimpse_config::{Config, database::throttled_progress};
use glimpse_host::{terminal::escape_inline, values::parse_duration};
use glimpse_sql::{Config as Database, Finding};
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::backup;
use crate::migration::{Error, Result, socket::Client};

#[derive(Debug, Args)]
pub(super) struct RegistryCommand {
    #[command(subcommand)]
    action: Action,
    /// How long one statement may take, or one answer of the node
    #[arg(long, global = true, default_value = "2m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    common: ConfigAndOutput,
}

/// What a database that is named by its URL needs besides.
#[derive(Debug, Args)]
struct Secrets {
    /// Holds the password, which others could read in the URL
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Holds Glance's metadata_encryption_key [default: registry.encryption_key_file]
    #[arg(long, value_name = "FILE")]
    encryption_key_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add the tables glimpse_* and their triggers to Glance's database, or make all tables in an empty one
    ///
    /// Glance may go on meanwhile, and none of its rows is changed. It can be broken off and run again.
    Migrate {
        /// Have the nodes look at all rows once more: after changes that went past the triggers
        #[arg(long)]
        again: bool,
    },
    /// Drop those tables and triggers, with all that only nodes know: manifests, queued deletes, running uploads
    ///
    /// Stop the nodes first. Glance's tables stay as they are.
    Unmigrate {
        /// It is meant
        #[arg(long, required = true)]
        yes: bool,
    },
    /// Move from a database to a replicated registry that begins with this node, while Glance and nodes go on
    ///
    /// It migrates the database, copies all into this node's data directory, compares it with every row, and says when to stop
    /// Glance. Each run goes on from the one before. A node that is started meanwhile waits for the cut-over.
    Import(migrate::ImportArgs),
    /// Move from the replicated registry of this running node to an empty database, or to the one that it came from
    ///
    /// The database is closed to nodes and to Glance until the cut-over. Each run writes only what differs.
    Export(migrate::ExportArgs),
    /// Open the registry of this configuration again, from which an import or an export has moved it away
    ///
    /// It is as it was then: what was written to the other home since is not in it. Stop all that use the other home first, since
    /// both have the same stores. To keep those writes, move back instead.
    Reopen {
        /// It is meant
        #[arg(long, required = true)]
        yes: bool,
    },
    /// Show in what two registries differ, each at one moment; exit code 1 if they do
    Compare {
        /// The URL of a database, the file of a backup, or `this`: the registry of this configuration
        a: String,
        /// The same
        b: String,
        #[command(flatten)]
        secrets: Secrets,
    },
    /// Write all metadata to a file, while it is in use; refused where the registry has moved away
    Backup {
        /// Must not exist yet
        file: PathBuf,
    },
    /// Begin a new cluster with the metadata of a backup of either home: replicated, or in an empty database
    ///
    /// The node must have no data directory. The stores that it is configured with are taken from the cluster that the file is of.
    Restore {
        /// Made by `backup`
        file: PathBuf,
    },
    /// Find what is not as it should be; changes nothing; exit code 1 if there is anything
    Check,
    /// Count what it has
    Stats,
}

/// The context shared by all registry subcommands.
struct CommandContext {
    config: Config,
    timeout: Duration,
    bar: ProgressBar,
}

/// The output of a registry subcommand.
enum CommandOutput {
    Record(Value),
    /// A list of findings, and the plural noun to print for them.
    Findings(Vec<Finding>, &'static str),
    Nothing,
}

impl CommandContext {
    fn with_progress(&self, database: Database) -> Database {
        let bar = self.bar.clone();
        Database {
            timeout: self.timeout,
            progress: match std::io::stderr().is_terminal() {
                true => Arc::new(move |what, count| bar.set_message(format!("{count} {what}"))),
                false => {
                    throttled_progress(|what, count| print_message(&format!("{count} {what}")))
                }
            },
            ..database
        }
    }

    /// Returns the configured database, or `None` if the registry is replicated.
    fn configured_database(&self) -> Result<Option<Database>> {
        let own = self.config.registry.database();
        let own = own.map_err(|problem| Error::Refused(problem.to_string()))?;
        Ok(own.map(|it| self.with_progress(it)))
    }

    /// Returns the settings for a database given by URL on the command line.
    fn database_at(&self, url: &str, secrets: &Secrets) -> Result<Database> {
        let password = secrets.password_file.as_ref();
        let key = secrets.encryption_key_file.as_ref();
        let database = self.config.registry.database_at(url, password, key);
        Ok(self.with_progress(database.map_err(|problem| Error::Refused(problem.to_string()))?))
    }

    fn connect_node(&self) -> Result<Client> {
        Client::connect(&self.config.node.data_dir, self.timeout)
    }
}

pub(super) fn run(command: &RegistryCommand) -> CommandResult {
    let config = command.common.config.load()?;
    let mismatch = match (&command.action, config.registry.is_database()) {
        (Action::Migrate { .. } | Action::Unmigrate { .. }, false) => {
            "\"replicated\", which has no database"
        }
        (Action::Import(_) | Action::Export(_), true) => {
            "a database, and this needs the configuration of a replicated node"
        }
        _ => "",
    };
    if !mismatch.is_empty() {
        return Err(CommandError::Usage(format!("registry.type is {mismatch}")));
    }
    let (timeout, bar) = (command.timeout, progress::spinner());
    let context = CommandContext {
        config,
        timeout,
        bar,
    };
    let result = runtime()
        .map_err(Error::from)
        .and_then(|it| it.block_on(run_action(&command.action, &context)));
    context.bar.finish_and_clear();
    let output = command.common.output();
    let message = match result {
        Ok(CommandOutput::Record(record)) => return Ok(show(&record, output)),
        Ok(CommandOutput::Findings(all, noun)) => return Ok(print_findings(&all, noun, output)),
        Ok(CommandOutput::Nothing) => return Ok(ExitCode::SUCCESS),
        Err(Error::Findings(findings, advice)) => {
            print_findings(&findings, "findings", output);
            advice.to_owned()
        }
        Err(Error::Database(cause)) if cause.lacks_password() => {
            format!("{cause}; see --password-file, and registry.password_file")
        }
        Err(Error::Database(cause)) => match (&command.action, context.configured_database()) {
            (Action::Compare { .. }, _) | (_, Ok(None) | Err(_)) => {
                format!("the database: {cause}")
            }
            (_, Ok(Some(own))) => format!("{}: {cause}", own.target),
        },
        Err(error) => error.to_string(),
    };
    Err(CommandError::Failed(message))
}

async fn run_action(action: &Action, context: &CommandContext) -> Result<CommandOutput> {
    let database = || {
        context
            .configured_database()?
            .ok_or_else(|| Error::Refused("there is no database".to_owned()))
    };
    match action {
        Action::Migrate { again } => {
            let done = glimpse_sql::migrate(&database()?, *again).await?;
            let done = json!({"made_glance_schema": done.made_schema, "triggers_made": done.triggers, "to_take_over": done.to_adopt.unwrap_or(0)});
            Ok(CommandOutput::Record(done))
        }
        Action::Unmigrate { .. } => {
            glimpse_sql::remove(&database()?).await?;
            Ok(CommandOutput::Record(json!({"removed": true})))
        }
        Action::Import(args) => migrate::import(context, args).await,
        Action::Export(args) => migrate::export(context, args).await,
        Action::Reopen { .. } => migrate::reopen(context).await,
        Action::Compare { a, b, secrets } => inspection::compare(context, [a, b], secrets).await,
        Action::Backup { file } => inspection::backup(context, file).await,
        Action::Restore { file } => {
            let database = context.configured_database()?;
            let restored = backup::restore(&context.config, database.as_ref(), file).await;
            restored.map_err(Error::Refused)?;
            Ok(CommandOutput::Nothing)
        }
        Action::Check => inspection::check(context).await,
        Action::Stats => inspection::stats(context).await,
    }
}

fn object<T: Into<Value>>(members: impl IntoIterator<Item = (&'static str, T)>) -> Value {
    Value::from_iter(members)
}

fn print_findings(findings: &[Finding], noun: &str, output: Output) -> ExitCode {
    let code = u8::from(!findings.is_empty());
    if output == Output::Json {
        let each = findings
            .iter()
            .map(|it| json!({"subject": it.subject, "wrong": it.wrong}));
        return print_json(&json!({noun: Vec::from_iter(each)}), code);
    }
    let lines: String = findings.iter().map(|it| line(it) + "\n").collect();
    print(&format!("{lines}{} {noun}\n", findings.len()), code)
}

fn line(finding: &Finding) -> String {
    escape_inline(&format!("{}: {}", finding.subject, finding.wrong))
}
