//! `glimpse catalog`: keeps public images current with the files that their distributions publish.
//!
//! The command has no local state. The server holds all of it (`versions.rs`, `history.rs`), so any run on any machine
//! completes the work of one that was interrupted.

mod adopt;
mod builds;
mod checksums;
mod examples;
mod file;
mod format;
mod history;
mod import;
mod mirror;
mod nova;
mod owners;
mod prune;
mod publish;
pub(crate) mod records;
mod rotation;
mod settings;
mod signature;
mod sync;
mod upstream;
mod versions;

use std::{path::PathBuf, process::ExitCode};

use clap::{Args, Subcommand, builder::PossibleValuesParser};
use glimpse_client::Client;
use serde::Serialize;
use serde_json::{Value, json};

use self::{
    examples::{EXAMPLES, keyring_steps},
    file::Catalog,
    history::History,
    nova::Clouds,
};
use crate::{
    client::ServerOptions,
    json::text,
    output::{CommandResult, Output, format_columns, print_message},
};

/// The arguments of `glimpse catalog`.
#[derive(Debug, Args)]
pub struct CatalogCommand {
    #[command(subcommand)]
    task: CatalogTask,
    #[command(flatten)]
    server: ServerOptions,
}

#[derive(Debug, Subcommand)]
enum CatalogTask {
    /// Print a catalog file made from the packaged examples
    #[command(
        after_help = "Example:\n  glimpse catalog init ubuntu-26.04 debian-13 > catalog.toml"
    )]
    Init {
        /// Examples to include [default: all]
        #[arg(value_name = "EXAMPLE", value_parser = PossibleValuesParser::new(EXAMPLES.map(|(name, _)| name)))]
        examples: Vec<String>,
    },
    /// Import, verify and publish new builds, and hide the old ones. Exit code 1 if any image fails
    #[command(after_help = "Examples:\n  \
        glimpse catalog sync catalog.toml --dry-run\n  \
        glimpse catalog sync catalog.toml --prune")]
    Sync {
        /// Catalog file
        file: PathBuf,
        /// Show what would be done, and change nothing
        #[arg(long)]
        dry_run: bool,
        /// Delete versions past `keep` that have been hidden for 30 days, if no region's Nova has a server that uses
        /// them
        #[arg(long)]
        prune: bool,
        /// Take over an existing public image of the same name under its ID, if its hash shows that it is the build
        #[arg(long)]
        adopt: bool,
    },
    /// Publish the previous version of an image again, and never import the current build again
    #[command(after_help = "Example:\n  glimpse catalog rollback \"Ubuntu 24.04\"")]
    Rollback {
        /// Name of the image in the catalog file
        name: String,
    },
    /// Delete the history of an image that you no longer follow, so that it is not reported as overdue. Its versions
    /// stay
    #[command(after_help = "Example:\n  glimpse catalog forget \"Ubuntu 22.04\"")]
    Forget {
        /// Name that the image had in the catalog file
        name: String,
    },
}

/// Runs `glimpse catalog`.
pub fn run(command: &CatalogCommand) -> CommandResult {
    let server = &command.server;
    let output = server.output();

    match &command.task {
        CatalogTask::Init { examples } => {
            let mut entries = Vec::new();
            for (name, entry) in EXAMPLES {
                if examples.is_empty() || examples.iter().any(|example| example == name) {
                    // The file has these steps too, but its text is usually redirected.
                    if let Some(steps) = keyring_steps(entry) {
                        print_message(&format!("{name} needs gpgv and a keyring.\n{steps}"));
                    }
                    entries.push(entry);
                }
            }
            let file = entries.join("\n");
            Ok(output.print(&json!({"catalog": file}), 0, || file.clone()))
        }

        CatalogTask::Sync {
            file,
            dry_run,
            prune,
            adopt,
        } => {
            let catalog = Catalog::load(file)?;
            let clouds = Clouds::load(server, &catalog.other_clouds)?;
            server.with_client(async |client| {
                let mut run = CatalogRun::new(client, *dry_run);
                run.may_adopt = *adopt;
                for entry in &catalog.entries {
                    if let Err(error) = run.sync(entry, &clouds, *prune).await {
                        run.add_failure(&entry.name, &error.to_string());
                    }
                }
                Ok(run.print_report(output))
            })
        }

        CatalogTask::Rollback { name } => server.with_client(async |client| {
            let mut run = CatalogRun::new(client, false);
            run.roll_back(name).await?;
            Ok(run.print_report(output))
        }),
        CatalogTask::Forget { name } => server.with_client(async |client| {
            History::delete(client, name).await?;
            let mut run = CatalogRun::new(client, false);
            run.add_report_line(&json!({"name": name}), "forget", "its history is deleted");
            Ok(run.print_report(output))
        }),
    }
}

/// The action that makes the exit code 1.
const FAILED: &str = "failed";
const CONCURRENT_RUN: &str = "another client has changed this entry; run the command again";

#[derive(Serialize)]
struct ReportLine {
    name: String,
    id: Value,
    action: &'static str,
    detail: String,
}

/// One run of `sync` or `rollback`, with what it has done so far.
struct CatalogRun<'a> {
    client: &'a Client,
    is_dry_run: bool,
    may_adopt: bool,
    lines: Vec<ReportLine>,
}

impl<'a> CatalogRun<'a> {
    fn new(client: &'a Client, is_dry_run: bool) -> Self {
        Self {
            client,
            is_dry_run,
            may_adopt: false,
            lines: Vec::new(),
        }
    }

    fn add_report_line(&mut self, image: &Value, action: &'static str, detail: &str) {
        self.lines.push(ReportLine {
            name: text(&image["name"]).to_owned(),
            id: image["id"].clone(),
            action,
            detail: detail.to_owned(),
        });
    }

    fn add_failure(&mut self, name: &str, cause: &str) {
        self.add_report_line(&json!({"name": name}), FAILED, cause);
    }

    fn print_report(&self, output: Output) -> ExitCode {
        let code = u8::from(self.lines.iter().any(|line| line.action == FAILED));
        let row = |line: &ReportLine| {
            vec![
                line.name.clone(),
                line.action.to_owned(),
                line.detail.clone(),
            ]
        };
        let rows = Vec::from_iter(self.lines.iter().map(row));
        let exit = output.print(&self.lines, code, || format_columns(&rows));
        if self.is_dry_run {
            print_message(
                "dry run: nothing was changed, and the server's URL filter was not checked",
            );
        }
        exit
    }
}
