//! The commands that move the registry between backends: `glimpse registry import`, `export` and `reopen`.

use std::{sync::Arc, time::Duration};

use clap::Args;
use glimpse_host::clock::SystemClock;
use glimpse_sql::Finding;
use serde_json::{Value, json};

use super::{CommandContext, CommandOutput, Secrets, inspection, line, object};
use crate::migration::{
    Error, Result, ScratchDir,
    export::{self, ExportStage},
    import::{self, ImportOptions},
};

#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// As Glance's `[database] connection`
    #[arg(long, value_name = "URL")]
    from: String,
    /// Then close the database for good, to nodes and to Glance, and let this node begin
    #[arg(long)]
    cut_over: bool,
    /// Cut over though rows break the rules
    #[arg(long)]
    accept_flaws: bool,
    /// Only read the database, and say what would be carried
    #[arg(long, conflicts_with = "cut_over")]
    dry_run: bool,
    #[command(flatten)]
    secrets: Secrets,
}

#[derive(Debug, Args)]
pub(super) struct ExportArgs {
    /// As Glance's `[database] connection`
    #[arg(long, value_name = "URL")]
    to: String,
    /// Then close the replicated registry for good, and open the database
    #[arg(long)]
    cut_over: bool,
    /// Only say whether the database can be used, and what there is; records that it does not take show in a real run
    #[arg(long, conflicts_with = "cut_over")]
    dry_run: bool,
    #[command(flatten)]
    secrets: Secrets,
}

fn seconds(times: Vec<(&'static str, Duration)>) -> Value {
    let seconds = |took: Duration| took.as_millis() as f64 / 1000.0;
    object(times.into_iter().map(|(step, took)| (step, seconds(took))))
}

fn lines(flaws: &[Finding]) -> Vec<String> {
    flaws.iter().map(line).collect()
}

pub(super) async fn import(context: &CommandContext, args: &ImportArgs) -> Result<CommandOutput> {
    let from = context.database_at(&args.from, &args.secrets)?;
    if args.dry_run {
        let scratch = ScratchDir::new(&context.config)?;
        let (copy, mut flaws) = inspection::read(&from, &scratch).await?;
        if let Err(cause) = glimpse_sql::require_trigger_privilege(&from).await {
            flaws.push(Finding::new("triggers", cause.to_string()));
        }
        flaws.extend(import::unreachable_stores(&context.config, &copy.view())?);
        let next = "nothing was changed; run this without --dry-run";
        return Ok(CommandOutput::Record(
            json!({"carried": object(glimpse_sql::counts(&copy.view())?), "flaws": lines(&flaws), "next": next}),
        ));
    }
    if !context.config.cluster.bootstrap.is_empty() {
        let why = "cluster.bootstrap must be empty: this node begins alone, and the others join it";
        return Err(Error::Refused(why.to_owned()));
    }
    let options = ImportOptions {
        cut_over: args.cut_over,
        accept_flaws: args.accept_flaws,
    };
    let done = import::run(&context.config, &from, options).await?;
    let next = match done.is_cut_over {
        true => {
            "the database is closed and this node has the registry: start it unless it was waiting, and have the others join it"
        }
        false => {
            "all is copied and compared. Start this node, which waits; STOP GLANCE NOW, but no node; then run this with --cut-over"
        }
    };
    Ok(CommandOutput::Record(json!({
        "carried": object(done.counts), "flaws": lines(&done.flaws), "seconds": seconds(done.times), "cut_over": done.is_cut_over, "next": next,
    })))
}

pub(super) async fn export(context: &CommandContext, args: &ExportArgs) -> Result<CommandOutput> {
    let to = context.database_at(&args.to, &args.secrets)?;
    let scratch = ScratchDir::new(&context.config)?;
    let until = match (args.dry_run, args.cut_over) {
        (true, _) => ExportStage::Checked,
        (false, false) => ExportStage::Copied,
        (false, true) => ExportStage::CutOver,
    };
    let done = export::run(context.connect_node()?, &to, &scratch, until).await?;
    let next = match (done.is_cut_over, args.dry_run) {
        (true, _) => {
            "the database has the registry: START GLANCE NOW if it is wanted, and start each node again on that database"
        }
        (false, true) => "nothing was changed; run this without --dry-run",
        (false, false) => {
            "all but what left_out names is copied and compared. Start a node on the database, which is not ready yet; then run this with --cut-over"
        }
    };
    Ok(CommandOutput::Record(json!({
        "carried": object(done.counts), "records_written": done.written, "left_out": lines(&done.left_out),
        "seconds": seconds(done.times), "cut_over": done.is_cut_over, "next": next,
    })))
}

pub(super) async fn reopen(context: &CommandContext) -> Result<CommandOutput> {
    match context.configured_database()? {
        None => context.connect_node()?.set_closed(None)?,
        Some(database) => {
            let scratch = ScratchDir::new(&context.config)?;
            let (path, memory) = scratch.allocate_path();
            glimpse_sql::reopen(&database, (&path, memory), Arc::new(SystemClock::default()))
                .await?;
        }
    }
    Ok(CommandOutput::Record(
        json!({"open": true, "next": "no node of the home that it had moved to may run: both would take writes, and delete each other's data"}),
    ))
}
