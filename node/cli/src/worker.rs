//! `glimpse worker`: shows and controls the background workers of a running node through its admin listener.

use std::time::Duration;

use clap::{Args, Subcommand};
use glimpse_host::values::format_duration;
use glimpse_text::{messages::simplify_library_error_message, terminal::escape_inline};
use indicatif::HumanBytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::{
    admin::{ADMIN_TIMEOUT, AdminOptions},
    json,
    output::{CommandError, CommandResult, columns_with_header, format_columns, table},
    progress::WaitNotice,
};

/// The arguments of `glimpse worker`.
#[derive(Debug, Args)]
pub struct WorkerCommand {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: AdminOptions,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the node's workers and their progress
    #[command(after_help = "Example:\n  glimpse worker list -c glimpse.toml")]
    List,
    /// Show a worker's status, passes and findings on this node
    #[command(after_help = "Example:\n  glimpse worker show store-auditor -c glimpse.toml")]
    Show(WorkerName),
    /// Start a worker's pending work now on this node, without waiting for it to finish
    #[command(after_help = "Example:\n  glimpse worker run store-auditor -c glimpse.toml")]
    Run(WorkerName),
    /// Pause a worker on all nodes; the pause survives restarts
    #[command(after_help = "Example:\n  glimpse worker pause reaper -c glimpse.toml")]
    Pause(WorkerName),
    /// Resume a paused worker on all nodes
    #[command(after_help = "Example:\n  glimpse worker resume reaper -c glimpse.toml")]
    Resume(WorkerName),
    /// Allow this node's reaper to delete an unusually large number of orphans
    ///
    /// First check that the store is the right one: `glimpse worker show reaper` lists the objects.
    #[command(after_help = "Example:\n  glimpse worker confirm reaper -c glimpse.toml")]
    Confirm(WorkerName),
    /// Change a worker's limits on all nodes; the settings survive restarts
    #[command(after_help = "Examples:
  glimpse worker set store-auditor rate=64MiB window='* 0-5 * * *' -c glimpse.toml
  glimpse worker set store-auditor rate= -c glimpse.toml")]
    Set {
        #[command(flatten)]
        name: WorkerName,
        /// `rate=64MiB` or `items_per_second=100` (per node; 0 is unlimited), `window='* 0-5 * * *'` (cron, in UTC),
        /// or `dry_run=true`. `KEY=` restores the configured value
        #[arg(required = true, value_name = "KEY=VALUE")]
        settings: Vec<String>,
    },
}

#[derive(Debug, Args)]
struct WorkerName {
    /// Name of the worker, as shown by `glimpse worker list`
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
}

impl Action {
    fn http_method_and_path(&self) -> String {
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
    let admin = command.common.listener()?;
    let timeout = ADMIN_TIMEOUT + admin.registry_timeout;
    let notice = WaitNotice::start(format!(
        "the node at {admin}; in a cluster, a change needs a quorum"
    ));
    let response = admin.call(&command.action.http_method_and_path(), timeout)?;
    drop(notice);
    let workers = match response {
        (200, Value::Array(workers)) => workers,
        (400 | 404, body) => {
            return Err(CommandError::Usage(format_json_table_cell(&body["error"])));
        }
        (_, body) => return Err(CommandError::Failed(format_json_table_cell(&body["error"]))),
    };
    let text = || {
        if matches!(command.action, Action::Show(_) | Action::Set { .. }) {
            Vec::from_iter(workers.iter().cloned().map(format_worker_details)).join("\n")
        } else {
            format_workers(&workers)
        }
    };
    Ok(command.common.output().print(&workers, 0, text))
}

/// Formats a table with one row per worker.
fn format_workers(workers: &[Value]) -> String {
    let header = "NAME STORE STATE LAST_PASS NEXT_PASS FOUND REPAIRED BACKLOG RATE LAST_ERROR";
    let row = |worker: &Value| {
        let report = &worker["report"];
        vec![
            format_json_table_cell(&worker["name"]),
            format_json_table_cell(&worker["store"]),
            format_worker_state(worker),
            format_json_table_cell(&report["last_pass"]),
            format_json_table_cell(&report["next_pass"]),
            format_json_table_cell(&report["found"]),
            format_json_table_cell(&report["healed"]),
            format_backlog(report),
            format_rate(&worker["per_second"]),
            format_json_table_cell(&worker["last_error"]),
        ]
    };
    columns_with_header(header, workers.iter().map(row))
}

fn format_worker_state(worker: &Value) -> String {
    let mut state = format_json_table_cell(&worker["activity"]);
    if worker["paused"] == true && state != "paused" {
        state += ", pausing";
    }
    if worker["dry_run"] == true {
        state += ", dry run";
    }
    state
}

fn format_backlog(report: &Value) -> String {
    let count = format_json_table_cell(&report["backlog"]);
    match report["backlog_age_seconds"].as_u64() {
        None | Some(0) => count,
        Some(age) => format!("{count} ({})", format_duration(Duration::from_secs(age))),
    }
}

fn format_rate(per_second: &Value) -> String {
    match (per_second["bytes"].as_u64(), per_second["items"].as_u64()) {
        (Some(bytes @ 1..), _) => format!("{}/s", HumanBytes(bytes)),
        (_, Some(items @ 1..)) => format!("{items}/s"),
        _ => "-".to_owned(),
    }
}

/// Formats a worker's full status, followed by the problems that it has found.
fn format_worker_details(mut worker: Value) -> String {
    let report = worker.get_mut("report").and_then(Value::as_object_mut);
    let findings = match report.and_then(|report| report.remove("findings")) {
        Some(Value::Array(all)) if !all.is_empty() => format_findings(&all),
        _ => "no findings so far\n".to_owned(),
    };
    format!("{}\n{findings}", table(&worker))
}

/// Formats the problems that a worker or a doctor check found. Problems with the same remedy are listed together above
/// it. If the remedy ends with commands for one object, those of each problem follow.
pub(crate) fn format_findings(all: &[Value]) -> String {
    let mut remedies = Vec::new();
    for (remedy, _) in all.iter().map(split_remedy_and_commands) {
        if !remedies.contains(&remedy) {
            remedies.push(remedy);
        }
    }
    let row = |finding: &Value| {
        vec![
            format_json_table_cell(finding.get("named_subject").unwrap_or(&finding["subject"])),
            simplify_library_error_message(json::text(&finding["wrong"])),
        ]
    };
    let mut text = String::new();
    for remedy in remedies {
        let group = all
            .iter()
            .filter(|it| split_remedy_and_commands(it).0 == remedy);
        text += &format_columns(&Vec::from_iter(group.clone().map(row)));
        text += &format!("  remedy: {}\n", escape_inline(remedy));
        for commands in group.filter_map(|it| split_remedy_and_commands(it).1) {
            text += &format!("    {}\n", escape_inline(commands));
        }
    }
    text
}

/// Splits the remedy of a finding after the colon that introduces its commands, if it has one.
fn split_remedy_and_commands(finding: &Value) -> (&str, Option<&str>) {
    let remedy = json::text(&finding["remedy"]);
    match remedy.find(": `") {
        Some(colon) => (&remedy[..=colon], Some(&remedy[colon + 2..])),
        None => (remedy, None),
    }
}

pub(crate) fn format_json_table_cell(value: &Value) -> String {
    match value.as_str() {
        Some(text) => text.to_owned(),
        None if value.is_null() => "-".to_owned(),
        None => value.to_string(),
    }
}
