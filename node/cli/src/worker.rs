//! `glimpse worker`: shows and controls the background workers of a running node through its admin listener.

use std::time::Duration;

use clap::{Args, Subcommand};
use glimpse_host::values::format_duration;
use indicatif::HumanBytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::{
    arguments::ConfigAndOutput,
    output::{CommandError, CommandResult, columns_with_header, table},
    status,
};

/// The arguments of `glimpse worker`.
#[derive(Debug, Args)]
pub struct WorkerCommand {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: ConfigAndOutput,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the workers of this node, and what each is at
    List,
    /// Show one of this node, with its passes and what it has found
    Show(WorkerName),
    /// Have one of this node do now what it would do later; does not wait for it
    Run(WorkerName),
    /// Pause one on all nodes until it is resumed, whoever restarts meanwhile
    Pause(WorkerName),
    /// End its pause
    Resume(WorkerName),
    /// Let this node's reaper remove what looks orphaned now, though it is suspiciously much
    ///
    /// First make sure that the store is the right one: `glimpse worker show reaper` names the objects.
    Confirm(WorkerName),
    /// Change how one works on all nodes, whoever restarts meanwhile
    Set {
        #[command(flatten)]
        name: WorkerName,
        /// rate=64MiB, items_per_second=100 (of each node; 0: no bound), window='* 0-5 * * *' (cron, in UTC),
        /// dry_run=true; KEY= goes back to the configuration
        #[arg(required = true, value_name = "KEY=VALUE")]
        settings: Vec<String>,
    },
}

#[derive(Debug, Args)]
struct WorkerName {
    /// As `glimpse worker list` has it
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
}

impl Action {
    fn request(&self) -> String {
        let encoded = |text: &String| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        let (method, WorkerName { name }, suffix) = match self {
            Self::List => return "GET /workers".to_owned(),
            Self::Show(name) => ("GET", name, String::new()),
            Self::Run(name) => ("POST", name, "/run".to_owned()),
            Self::Pause(name) => ("POST", name, "/pause".to_owned()),
            Self::Resume(name) => ("POST", name, "/resume".to_owned()),
            Self::Confirm(name) => ("POST", name, "/confirm".to_owned()),
            Self::Set { name, settings } => {
                let query = Vec::from_iter(settings.iter().map(encoded)).join("&");
                ("POST", name, format!("/set?{query}"))
            }
        };
        format!("{method} /workers/{}{suffix}", encoded(name))
    }
}

/// Runs `glimpse worker`.
pub fn run(command: &WorkerCommand) -> CommandResult {
    let config = command.common.config.load()?;
    let timeout = status::ADMIN_TIMEOUT + config.registry.timeout;
    let workers = match status::call(&config, &command.action.request(), timeout)? {
        (200, Value::Array(workers)) => workers,
        (400 | 404, answer) => return Err(CommandError::Usage(cell(&answer["error"]))),
        (_, answer) => return Err(CommandError::Failed(cell(&answer["error"]))),
    };
    let text = || match matches!(command.action, Action::Show(_) | Action::Set { .. }) {
        true => Vec::from_iter(workers.iter().cloned().map(format_details)).join("\n"),
        false => list(&workers),
    };
    Ok(command.common.output().print(&workers, 0, text))
}

/// Formats a table with one row per worker.
fn list(workers: &[Value]) -> String {
    let header = "NAME STORE STATE LAST_PASS NEXT_PASS FOUND HEALED BACKLOG RATE LAST_ERROR";
    let row = |worker: &Value| {
        let report = &worker["report"];
        vec![
            cell(&worker["name"]),
            cell(&worker["store"]),
            state(worker),
            cell(&report["last_pass"]),
            cell(&report["next_pass"]),
            cell(&report["found"]),
            cell(&report["healed"]),
            backlog(report),
            rate(&worker["per_second"]),
            cell(&worker["last_error"]),
        ]
    };
    columns_with_header(header, workers.iter().map(row))
}

fn state(worker: &Value) -> String {
    let mut state = cell(&worker["activity"]);
    if worker["paused"] == true && state != "paused" {
        state += ", pausing";
    }
    if worker["dry_run"] == true {
        state += ", dry run";
    }
    state
}

fn backlog(report: &Value) -> String {
    let count = cell(&report["backlog"]);
    match report["backlog_age_seconds"].as_u64() {
        None | Some(0) => count,
        Some(age) => format!("{count} ({})", format_duration(Duration::from_secs(age))),
    }
}

fn rate(per_second: &Value) -> String {
    match (per_second["bytes"].as_u64(), per_second["items"].as_u64()) {
        (Some(bytes @ 1..), _) => format!("{}/s", HumanBytes(bytes)),
        (_, Some(items @ 1..)) => format!("{items}/s"),
        _ => "-".to_owned(),
    }
}

/// Formats a worker's full status, followed by its findings.
fn format_details(mut worker: Value) -> String {
    let report = worker.get_mut("report").and_then(Value::as_object_mut);
    let findings = match report.and_then(|report| report.remove("findings")) {
        Some(Value::Array(all)) if !all.is_empty() => findings(&all),
        _ => "no findings\n".to_owned(),
    };
    format!("{}\n{findings}", table(&worker))
}

/// Formats a table with one row per finding.
pub(crate) fn findings(all: &[Value]) -> String {
    let keys = ["subject", "wrong", "remedy"];
    let row = |finding: &Value| keys.map(|key| cell(&finding[key])).to_vec();
    columns_with_header("SUBJECT WRONG REMEDY", all.iter().map(row))
}

pub(crate) fn cell(value: &Value) -> String {
    match value.as_str() {
        Some(text) => text.to_owned(),
        None if value.is_null() => "-".to_owned(),
        None => value.to_string(),
    }
}
