//! `glimpse registry`: the database that a configuration names.

use std::{os::unix::fs::PermissionsExt, process::ExitCode, sync::Arc, time::Duration};

use clap::{Args, Subcommand};
use glimpse_sql::{Config as Database, Error, Finding, Migrated};
use serde_json::{Map, Value, json};

use super::{
    ConfigFile, OutputFormat, USAGE,
    output::{Output, fail, plain, print, print_json, show},
    progress,
};
use crate::{clock::SystemClock, config::values::parse_duration};

#[derive(Debug, Args)]
pub(super) struct RegistryCommand {
    #[command(subcommand)]
    action: Action,
    /// How long one statement may take
    #[arg(long, global = true, default_value = "2m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    config: ConfigFile,
    #[command(flatten)]
    output: OutputFormat,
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
    /// Find rows that break the rules, and records that are not as their rows; changes nothing; exit code 1 if there are any
    Check,
    /// Count the rows of each table
    Stats,
}

pub(super) fn run(command: &RegistryCommand) -> ExitCode {
    let database = match command.config.load().map(|it| it.registry.database()) {
        Ok(Ok(Some(database))) => Database {
            timeout: command.timeout,
            ..database
        },
        Ok(Ok(None)) => {
            let why = "registry.type is \"replicated\", which has no database: see `glimpse doctor`, `glimpse status` and \
                       `glimpse cluster snapshot`";
            return fail(USAGE, &why);
        }
        Ok(Err(problem)) => return fail(USAGE, &problem),
        Err(error) => return fail(USAGE, &error),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    match runtime.map(|runtime| runtime.block_on(act(command, &database))) {
        Ok(Ok(code)) => code,
        Ok(Err(error)) => fail(1, &format!("{}: {error}", database.target)),
        Err(cause) => fail(1, &cause),
    }
}

async fn act(command: &RegistryCommand, database: &Database) -> Result<ExitCode, Error> {
    let (output, bar) = (command.output.output, progress::spinner());
    let seen = |count| bar.set_message(format!("{count} images and tasks"));
    let shown = match command.action {
        Action::Migrate { again } => {
            let Migrated {
                made_schema,
                triggers,
                to_adopt,
            } = glimpse_sql::migrate(database, again, seen).await?;
            json!({"made_glance_schema": made_schema, "triggers_made": triggers, "to_take_over": to_adopt.unwrap_or(0)})
        }
        Action::Unmigrate { .. } => {
            glimpse_sql::remove(database).await?;
            json!({"removed": true})
        }
        Action::Stats => {
            let counts = glimpse_sql::stats(database).await?.into_iter();
            Value::Object(Map::from_iter(
                counts.map(|(name, rows)| (name.to_owned(), rows.into())),
            ))
        }
        Action::Check => {
            // Locations may hold secrets, and this is for its owner alone.
            let scratch = match tempfile::Builder::new()
                .permissions(PermissionsExt::from_mode(0o700))
                .tempdir()
            {
                Ok(scratch) => scratch,
                Err(cause) => return Ok(fail(1, &format!("a temporary directory: {cause}"))),
            };
            let (file, clock) = (
                scratch.path().join(glimpse_sql::MIRROR),
                SystemClock::default(),
            );
            let findings = glimpse_sql::check(database, &file, Arc::new(clock), seen).await?;
            bar.finish_and_clear();
            return Ok(tell(&findings, output));
        }
    };
    bar.finish_and_clear();
    Ok(show(&shown, output))
}

fn tell(findings: &[Finding], output: Output) -> ExitCode {
    let code = u8::from(!findings.is_empty());
    if output == Output::Json {
        let each = findings
            .iter()
            .map(|it| json!({"subject": it.subject, "wrong": it.wrong}));
        return print_json(&json!({"findings": Vec::from_iter(each)}), code);
    }
    let lines = findings
        .iter()
        .map(|it| format!("{}: {}\n", plain(&it.subject), plain(&it.wrong)));
    let text = format!("{}{} findings\n", lines.collect::<String>(), findings.len());
    print(text.as_bytes(), code)
}
