//! `glimpse worker`: shows and controls the background workers of a running node through its admin listener.

use std::time::Duration;

use clap::{Args, Subcommand};
use glimpse_base::{Finding, text::terminal::escape_inline, values::format_duration};
use glimpse_protocol::reports::operations::{WorkDone, WorkerProgress, WorkerStatus};
use indicatif::HumanBytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use crate::{
    admin::{ADMIN_TIMEOUT, AdminOptions},
    output::{CommandError, CommandResult, columns_with_header, format_columns, table},
    progress::WaitNotice,
    reports,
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
    let (status, body) = admin.call(&command.action.http_method_and_path(), timeout)?;
    drop(notice);
    match status {
        200 => {}
        400 | 404 => return Err(CommandError::Usage(reports::describe_error(status, &body))),
        _ => return Err(reports::describe_error(status, &body).into()),
    }

    let output = command.common.output();
    reports::show(&body, output, |workers: Vec<WorkerStatus>| {
        if matches!(command.action, Action::Show(_) | Action::Set { .. }) {
            Vec::from_iter(workers.into_iter().map(format_worker_details)).join("\n")
        } else {
            format_workers(&workers)
        }
    })
}

/// Formats a table with one row per worker.
fn format_workers(workers: &[WorkerStatus]) -> String {
    let header = "NAME STORE STATE LAST_PASS NEXT_PASS FOUND REPAIRED BACKLOG RATE LAST_ERROR";
    let or_dash = |text: &Option<String>| text.as_deref().unwrap_or("-").to_owned();
    let rows = workers.iter().map(|worker| {
        let report = &worker.report;
        vec![
            worker.name.clone(),
            or_dash(&worker.store),
            format_worker_state(worker),
            or_dash(&report.last_pass),
            or_dash(&report.next_pass),
            report.found.to_string(),
            report.healed.to_string(),
            format_backlog(report),
            format_rate(&worker.per_second),
            or_dash(&worker.last_error),
        ]
    });
    columns_with_header(header, rows)
}

fn format_worker_state(worker: &WorkerStatus) -> String {
    let mut state = worker.activity.clone();
    if worker.paused && state != "paused" {
        state += ", pausing";
    }
    if worker.dry_run {
        state += ", dry run";
    }
    state
}

fn format_backlog(report: &WorkerProgress) -> String {
    let count = report.backlog;
    match report.backlog_age_seconds {
        0 => count.to_string(),
        age => format!("{count} ({})", format_duration(Duration::from_secs(age))),
    }
}

fn format_rate(per_second: &WorkDone) -> String {
    match (per_second.bytes, per_second.items) {
        (0, 0) => "-".to_owned(),
        (0, items) => format!("{items}/s"),
        (bytes, _) => format!("{}/s", HumanBytes(bytes)),
    }
}

/// Formats a worker's full status, followed by the problems that it has found.
fn format_worker_details(mut worker: WorkerStatus) -> String {
    let findings = match worker.report.findings.take() {
        Some(all) if !all.is_empty() => format_findings(&all),
        _ => "no findings so far\n".to_owned(),
    };
    format!("{}\n{findings}", table(&json!(worker)))
}

/// Formats the problems that a worker or a doctor check found. Problems with the same remedy are listed together above
/// it. If the remedy ends with commands for one object, those of each problem follow.
pub(crate) fn format_findings(all: &[Finding]) -> String {
    let mut remedies = Vec::new();
    for (remedy, _) in all.iter().map(split_remedy_and_commands) {
        if !remedies.contains(&remedy) {
            remedies.push(remedy);
        }
    }
    let row = |finding: &Finding| {
        vec![
            finding
                .named_subject
                .as_ref()
                .unwrap_or(&finding.subject)
                .clone(),
            finding.message.clone(),
        ]
    };
    let mut text = String::new();
    for remedy in remedies {
        let group = all
            .iter()
            .filter(|finding| split_remedy_and_commands(finding).0 == remedy);
        text += &format_columns(&Vec::from_iter(group.clone().map(row)));
        text += &format!("  remedy: {}\n", escape_inline(remedy));
        for commands in group.filter_map(|finding| split_remedy_and_commands(finding).1) {
            text += &format!("    {}\n", escape_inline(commands));
        }
    }
    text
}

/// Splits the remedy of a finding after the colon that introduces its commands, if it has one.
fn split_remedy_and_commands(finding: &Finding) -> (&str, Option<&str>) {
    let remedy = finding.remedy.as_str();
    match remedy.find(": `") {
        Some(colon) => (&remedy[..=colon], Some(&remedy[colon + 2..])),
        None => (remedy, None),
    }
}
