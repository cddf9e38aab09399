//! The commands that move the registry between backends: `glimpse registry import`, `export` and `reopen`.

use std::{sync::Arc, time::Duration};

use clap::Args;
use glimpse_base::clock::SystemClock;
use glimpse_config::Config;
use glimpse_sql::{Config as Database, Finding};
use serde_json::{Value, json};

use super::{CommandContext, CommandOutput, Secrets, format_finding, inspection};
use crate::migration::{
    Error, Result, ScratchDir,
    export::{self, ExportStage},
    import::{self, ImportOptions},
};

#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// URL of the database, as in Glance's `[database] connection`
    #[arg(long, value_name = "URL")]
    from: String,
    /// After copying, permanently close the database to nodes and Glance, and activate this node
    #[arg(long)]
    cut_over: bool,
    /// Cut over even if some rows are invalid
    #[arg(long)]
    accept_problems: bool,
    /// Only read the database and report what would be copied
    #[arg(long, conflicts_with = "cut_over")]
    dry_run: bool,
    #[command(flatten)]
    secrets: Secrets,
}

impl ImportArgs {
    /// Returns the settings for the database to import.
    pub(super) fn source(&self, config: &Config) -> Result<Database> {
        self.secrets.database_at(&self.from, config)
    }
}

#[derive(Debug, Args)]
pub(super) struct ExportArgs {
    /// URL of the database, as in Glance's `[database] connection`
    #[arg(long, value_name = "URL")]
    to: String,
    /// After copying, permanently close the replicated registry and open the database
    #[arg(long)]
    cut_over: bool,
    /// Only check the database and count the records; only a real run finds records that the database rejects
    #[arg(long, conflicts_with = "cut_over")]
    dry_run: bool,
    #[command(flatten)]
    secrets: Secrets,
}

fn step_durations_json(times: Vec<(&'static str, Duration)>) -> Value {
    let seconds = |took: Duration| took.as_millis() as f64 / 1000.0;
    Value::from_iter(times.into_iter().map(|(step, took)| (step, seconds(took))))
}

fn format_findings(flaws: &[Finding]) -> Vec<String> {
    flaws.iter().map(format_finding).collect()
}

/// Runs `glimpse registry import`. `source` has the settings of the database, if they were already read.
pub(super) async fn run_registry_import(
    context: &CommandContext,
    args: &ImportArgs,
    source: Option<Database>,
) -> Result<CommandOutput> {
    let from = match source {
        Some(source) => context.apply_database_timeout_and_progress(source),
        None => context.database_config_from_url(&args.from, &args.secrets)?,
    };
    if args.dry_run {
        let scratch = ScratchDir::new(&context.config)?;
        let (copy, mut flaws) = inspection::mirror_database_locally(&from, &scratch).await?;
        if let Err(cause) = glimpse_sql::require_trigger_privilege(&from).await {
            flaws.push(Finding::new("triggers", cause.to_string()));
        }
        flaws.extend(import::find_stores_missing_files(
            &context.config,
            &copy.view(),
        )?);
        let next = "nothing was changed; run this without --dry-run";
        return Ok(CommandOutput::Record(
            json!({"carried": Value::from_iter(glimpse_sql::counts(&copy.view())?), "flaws": format_findings(&flaws), "next": next}),
        ));
    }

    if !context.config.cluster.bootstrap.is_empty() {
        let why = "cluster.bootstrap must be empty: this node starts alone, and the others join it";
        return Err(Error::Refused(why.to_owned()));
    }

    let options = ImportOptions {
        cut_over: args.cut_over,
        accept_flaws: args.accept_problems,
    };
    let done = import::import_registry_from_database(&context.config, &from, options).await?;

    let next = if done.is_cut_over {
        "the database is closed and this node has the registry. Start this node if it is not already running, then \
             join the other nodes to it"
    } else {
        "all records are copied and verified. Start this node, which waits for the cut-over. STOP GLANCE NOW, but \
             keep the nodes running. Then run this command with --cut-over"
    };
    Ok(CommandOutput::Record(json!({
        "carried": Value::from_iter(done.counts), "flaws": format_findings(&done.flaws), "seconds": step_durations_json(done.times), "cut_over": done.is_cut_over, "next": next,
    })))
}

pub(super) async fn run_registry_export(
    context: &CommandContext,
    args: &ExportArgs,
) -> Result<CommandOutput> {
    let to = context.database_config_from_url(&args.to, &args.secrets)?;
    let scratch = ScratchDir::new(&context.config)?;
    let until = match (args.dry_run, args.cut_over) {
        (true, _) => ExportStage::Checked,
        (false, false) => ExportStage::Copied,
        (false, true) => ExportStage::CutOver,
    };
    let done =
        export::export_registry_to_database(context.connect_node()?, &to, &scratch, until).await?;
    let next = match (done.is_cut_over, args.dry_run) {
        (true, _) => {
            "the database has the registry. START GLANCE NOW if you need it, and restart each node with that database \
             as its registry"
        }
        (false, true) => "nothing was changed; run this without --dry-run",
        (false, false) => {
            "all records except those in left_out are copied and verified. Start a node on the database; it stays not \
             ready until the cut-over. Then run this command with --cut-over"
        }
    };
    Ok(CommandOutput::Record(json!({
        "carried": Value::from_iter(done.counts), "records_written": done.written, "left_out": format_findings(&done.left_out),
        "seconds": step_durations_json(done.times), "cut_over": done.is_cut_over, "next": next,
    })))
}

pub(super) async fn reopen_registry(context: &CommandContext) -> Result<CommandOutput> {
    match context.configured_database_settings()? {
        None => context.connect_node()?.close_or_reopen_registry(None)?,
        Some(database) => {
            let scratch = ScratchDir::new(&context.config)?;
            let (path, memory) = scratch.new_path_with_memory_budget();
            let clock = Arc::new(SystemClock::default());
            let check = import::find_running_importer;
            glimpse_sql::reopen(&database, (&path, memory), clock, check).await?;
        }
    }
    let next = "keep all nodes of the other metadata backend stopped: otherwise both backends accept writes and \
                delete each other's data";
    Ok(CommandOutput::Record(json!({"open": true, "next": next})))
}
