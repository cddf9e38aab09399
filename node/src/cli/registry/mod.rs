//! `glimpse registry`: checks, backs up, compares and migrates the metadata as a whole, with either metadata backend.

mod inspection;
mod migrate;
pub(super) mod restore;
mod stranded;
mod unmigrate;

use std::{
    io::IsTerminal as _,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use clap::{Args, Subcommand};
use glimpse_base::{text::terminal::escape_inline, values::parse_duration};
use glimpse_cli::{
    arguments::{ConfigAndOutput, ConfigFile, EXIT_USAGE},
    client::runtime,
    output::{CommandError, CommandResult, Output, print_message, show},
    progress,
};
use glimpse_config::Config;
use glimpse_glance::database::throttled_progress;
use glimpse_sql::{Config as Database, Finding};
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::{backup, cluster::setup::ensure_ca_for_restore};
use crate::migration::{Error, Result, socket::Client};

#[derive(Debug, Args)]
pub(super) struct RegistryCommand {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    options: RegistryOptions,
}

#[derive(Debug, Args)]
pub(super) struct RegistryOptions {
    /// Timeout for each SQL statement and each response from the node
    #[arg(long, global = true, default_value = "2m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    common: ConfigAndOutput,
}

/// The secrets of a database that is given by URL.
#[derive(Debug, Args)]
struct Secrets {
    /// File with the database password; other users could see a password in the URL
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// File with Glance's metadata_encryption_key [default: registry.encryption_key_file]
    #[arg(long, value_name = "FILE")]
    encryption_key_file: Option<PathBuf>,
}

impl Secrets {
    /// Reads the files, and returns the settings for the database at `url`.
    fn database_at(&self, url: &str, config: &Config) -> Result<Database> {
        let password = self.password_file.as_ref();
        let key = self.encryption_key_file.as_ref();
        let database = glimpse_glance::database::at_url(&config.registry, url, password, key);
        database.map_err(|problem| Error::Refused(problem.to_string()))
    }
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Prepare a database for Glimpse
    ///
    /// Adds the `glimpse_*` tables and their triggers to Glance's database, or creates all tables in an empty one.
    /// Glance can keep running, and its rows are not changed. You can interrupt the command and run it again.
    #[command(after_help = "Example:\n  glimpse registry migrate -c glimpse.toml")]
    Migrate {
        /// Make the nodes read all rows again, after changes that bypassed the triggers
        #[arg(long)]
        again: bool,
    },
    /// Report what going back to Glance would strand, or remove Glimpse from the database
    ///
    /// Without --yes, the command only reports, and exits with code 2. Run it on each host while the nodes still serve.
    /// With --yes, the nodes must be stopped. The command then leaves queued deletions to Glance's scrubber, resets
    /// unfinished uploads, names what it cannot settle, and drops Glimpse's tables and triggers.
    #[command(after_help = "Examples:
  glimpse registry unmigrate -c glimpse.toml
  glimpse registry unmigrate --yes -c glimpse.toml")]
    Unmigrate {
        /// Confirm the operation
        #[arg(long)]
        yes: bool,
    },
    /// Move the metadata from a database to a new replicated registry on this node
    ///
    /// Prepares the database, copies all metadata into this node's data directory, verifies the copy against every row,
    /// and tells you when to stop Glance. Glance and the nodes keep running until then. Each run resumes from the
    /// previous one. If you start this node in the meantime, it waits for the cut-over.
    #[command(after_help = "Examples:
  glimpse registry import --from mysql://glance@db/glance --password-file pw -c glimpse.toml
  glimpse registry import --from mysql://glance@db/glance --cut-over -c glimpse.toml")]
    Import(migrate::ImportArgs),
    /// Move the metadata from this running node's replicated registry to a database
    ///
    /// The database must be empty, or be the one that the registry was imported from. It stays closed to nodes and
    /// Glance until the cut-over. Each run writes only the differences.
    #[command(after_help = "Examples:
  glimpse registry export --to mysql://glance@db/glance --password-file pw -c glimpse.toml
  glimpse registry export --to mysql://glance@db/glance --cut-over -c glimpse.toml")]
    Export(migrate::ExportArgs),
    /// Reopen the configured registry after an import or export has closed it
    ///
    /// The registry returns to its state at the cut-over, without the later writes to the other metadata backend. To
    /// keep those writes, import or export in the opposite direction instead. First stop everything that uses the other
    /// backend, because both use the same stores.
    #[command(after_help = "Example:\n  glimpse registry reopen --yes -c glimpse.toml")]
    Reopen {
        /// Confirm the operation
        #[arg(long, required = true)]
        yes: bool,
    },
    /// Compare consistent views of two registries; exit code 1 if they differ
    #[command(after_help = "Example:
  glimpse registry compare this mysql://glance@db/glance -c glimpse.toml")]
    Compare {
        /// First registry: a database URL, a backup file, or `this` for the configured registry
        a: String,
        /// Second registry, in the same form
        b: String,
        #[command(flatten)]
        secrets: Secrets,
    },
    /// Save all metadata to a file while the registry is in use; fails if a cut-over has closed it
    #[command(after_help = "Example:\n  glimpse registry backup glimpse.snapshot -c glimpse.toml")]
    Backup {
        /// The file to create; it must not exist
        file: PathBuf,
    },
    /// Create a new cluster from a backup, with a replicated registry or in an empty database
    ///
    /// The backup can come from either metadata backend. The node must have no data directory. The new cluster takes
    /// over the file stores. Until `glimpse restore --confirm`, it serves only admins and changes nothing outside itself.
    #[command(after_help = "Example:\n  glimpse registry restore glimpse.snapshot -c glimpse.toml")]
    Restore {
        /// A file written by `registry backup`
        file: PathBuf,
        #[arg(skip)]
        is_confirmed: bool,
    },
    /// Check the registry for inconsistencies without changing it; exit code 1 if there are any
    #[command(after_help = "Example:\n  glimpse registry check -c glimpse.toml")]
    Check,
    /// Count the records in the registry
    #[command(after_help = "Example:\n  glimpse registry stats -c glimpse.toml")]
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
    /// A report as JSON and as text.
    Report(Value, String),
    /// The report of a command that changed nothing, because `--yes` is missing.
    Unconfirmed(Value, String),
}

impl CommandContext {
    fn apply_database_timeout_and_progress(&self, database: Database) -> Database {
        let bar = self.bar.clone();
        Database {
            timeout: self.timeout,
            progress: if std::io::stderr().is_terminal() {
                Arc::new(move |what, count| bar.set_message(format!("{count} {what}")))
            } else {
                throttled_progress(|what, count| print_message(&format!("{count} {what}")))
            },
            ..database
        }
    }

    /// Returns the configured database, or `None` if the registry is replicated.
    fn configured_database_settings(&self) -> Result<Option<Database>> {
        let configured = glimpse_glance::database::configured(&self.config.registry);
        let configured = configured.map_err(|problem| Error::Refused(problem.to_string()))?;
        Ok(configured.map(|database| self.apply_database_timeout_and_progress(database)))
    }

    /// Returns the settings for a database given by URL on the command line.
    fn database_config_from_url(&self, url: &str, secrets: &Secrets) -> Result<Database> {
        let database = secrets.database_at(url, &self.config)?;
        Ok(self.apply_database_timeout_and_progress(database))
    }

    fn connect_node(&self) -> Result<Client> {
        Client::connect(&self.config.node.data_dir, self.timeout)
    }
}

pub(super) fn run_registry_subcommand(command: &RegistryCommand) -> CommandResult {
    let RegistryCommand { action, options } = command;
    let config = &options.common.config;
    // These actions need no existing node, so they work with the built-in settings.
    if matches!(
        action,
        Action::Import(_) | Action::Restore { .. } | Action::Compare { .. }
    ) {
        config.print_packaged_config_hint();
        return load_and_run_registry_action(action, config, options);
    }
    load_and_run_registry_action(action, &config.or_packaged_config(), options)
}

/// Runs `glimpse backup`.
pub(super) fn run_backup(file: &Path, options: &RegistryOptions) -> CommandResult {
    let action = Action::Backup { file: file.into() };
    load_and_run_registry_action(
        &action,
        &options.common.config.or_packaged_config(),
        options,
    )
}

fn load_and_run_registry_action(
    action: &Action,
    file: &ConfigFile,
    options: &RegistryOptions,
) -> CommandResult {
    // The files on the command line may belong to root, so they are opened before the switch.
    if let Action::Restore { file, .. } = action {
        crate::backup::opened::keep_open(file);
    }
    let import_source = if let Action::Import(args) = action {
        // If this fails, the import tries again and reports why.
        args.source(&file.load_node()?).ok()
    } else {
        None
    };

    if matches!(
        action,
        Action::Restore { .. } | Action::Import(_) | Action::Reopen { .. }
    ) {
        super::service_user::switch(file);
    }
    if matches!(action, Action::Restore { .. }) {
        ensure_ca_for_restore(file)?;
    }
    let config = file.load_node()?;

    let mismatch = match (action, config.registry.is_database()) {
        (Action::Migrate { .. } | Action::Unmigrate { .. }, false) => {
            "\"replicated\", but this command needs a database"
        }
        (Action::Import(_) | Action::Export(_), true) => {
            "a database, but this command needs the configuration of a replicated node"
        }
        _ => "",
    };
    if !mismatch.is_empty() {
        return Err(CommandError::Usage(format!("registry.type is {mismatch}")));
    }

    let context = CommandContext {
        config,
        timeout: options.timeout,
        bar: progress::spinner("the registry"),
    };
    let result = runtime().map_err(Error::from).and_then(|runtime| {
        runtime.block_on(run_registry_action(action, &context, file, import_source))
    });
    context.bar.finish_and_clear();

    let output = options.common.output();
    let message = match result {
        Ok(CommandOutput::Record(record)) => return Ok(show(&record, output)),
        Ok(CommandOutput::Findings(all, noun)) => return Ok(print_findings(&all, noun, output)),
        Ok(CommandOutput::Report(report, text)) => return Ok(output.print(&report, 0, || text)),
        Ok(CommandOutput::Unconfirmed(report, text)) => {
            return Ok(output.print(&report, EXIT_USAGE, || text));
        }
        Err(Error::Findings(findings, advice)) => {
            let _ = print_findings(&findings, "findings", output);
            advice.to_owned()
        }
        Err(Error::Database(cause)) if cause.lacks_password() => {
            format!("{cause}; pass --password-file or set registry.password_file")
        }
        Err(Error::Database(cause)) => match (action, context.configured_database_settings()) {
            (Action::Compare { .. }, _) | (_, Ok(None) | Err(_)) => {
                format!("the database: {cause}")
            }
            (_, Ok(Some(configured))) => format!("{}: {cause}", configured.target),
        },
        Err(error) => error.to_string(),
    };
    Err(CommandError::Failed(message))
}

async fn run_registry_action(
    action: &Action,
    context: &CommandContext,
    config_file: &ConfigFile,
    import_source: Option<Database>,
) -> Result<CommandOutput> {
    let database = || {
        context
            .configured_database_settings()?
            .ok_or_else(|| Error::Refused("no database is configured".to_owned()))
    };
    match action {
        Action::Migrate { again } => {
            let done = glimpse_sql::migrate(&database()?, *again).await?;
            Ok(CommandOutput::Record(migration_report(done)))
        }
        Action::Unmigrate { yes } => unmigrate::run(context, &database()?, config_file, *yes).await,
        Action::Import(args) => migrate::run_registry_import(context, args, import_source).await,
        Action::Export(args) => migrate::run_registry_export(context, args).await,
        Action::Reopen { .. } => migrate::reopen_registry(context).await,
        Action::Compare { a, b, secrets } => {
            inspection::compare_registries(context, [a, b], secrets).await
        }
        Action::Backup { file } => inspection::back_up_registry(context, file).await,
        Action::Restore { file, is_confirmed } => {
            let database = context.configured_database_settings()?;
            let restored =
                backup::restore_backup(&context.config, database.as_ref(), file, *is_confirmed)
                    .await;
            let (report, text) = restored.map_err(|error| Error::Refused(error.to_string()))?;
            Ok(CommandOutput::Report(report, text))
        }
        Action::Check => inspection::check_registry_integrity(context).await,
        Action::Stats => inspection::show_registry_stats(context).await,
    }
}

pub(super) fn migration_report(done: glimpse_sql::Migrated) -> Value {
    json!({
        "made_glance_schema": done.made_schema,
        "triggers_made": done.triggers,
        "to_take_over": done.to_adopt.unwrap_or(0),
    })
}

fn print_findings(findings: &[Finding], noun: &str, output: Output) -> ExitCode {
    let code = u8::from(!findings.is_empty());
    let describe = |finding: &Finding| json!({"subject": finding.subject, "wrong": finding.wrong});
    let report = json!({noun: Vec::from_iter(findings.iter().map(describe))});
    output.print(&report, code, || {
        let lines = String::from_iter(
            findings
                .iter()
                .map(|finding| format_finding(finding) + "\n"),
        );
        format!("{lines}{} {noun}\n", findings.len())
    })
}

fn format_finding(finding: &Finding) -> String {
    escape_inline(&format!("{}: {}", finding.subject, finding.wrong))
}
