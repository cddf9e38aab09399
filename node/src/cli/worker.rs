//! `glimpse worker`: the background work of a running node, through its admin listener.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::{
    ConfigFile, OutputFormat, USAGE,
    output::{Output, columns, fail, print, print_json},
    status,
};
use crate::config::Config;

#[derive(Debug, Args)]
pub(super) struct WorkerCommand {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    config: ConfigFile,
    #[command(flatten)]
    output: OutputFormat,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the workers of this node, and what each is at
    List,
    /// Show one of this node, with its passes and what it has found
    Show(Name),
    /// Have one of this node do now what it would do later; does not wait for it
    Run(Name),
    /// Pause one on all nodes until it is resumed, whoever restarts meanwhile
    Pause(Name),
    /// End its pause
    Resume(Name),
}

#[derive(Debug, Args)]
struct Name {
    /// As `glimpse worker list` has it
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
}

impl Action {
    fn request(&self) -> String {
        let (method, Name { name }, order) = match self {
            Self::List => return "GET /workers".to_owned(),
            Self::Show(name) => ("GET", name, ""),
            Self::Run(name) => ("POST", name, "/run"),
            Self::Pause(name) => ("POST", name, "/pause"),
            Self::Resume(name) => ("POST", name, "/resume"),
        };
        let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
        format!("{method} /workers/{name}{order}")
    }
}

pub(super) fn run(command: &WorkerCommand) -> ExitCode {
    let config = command
        .config
        .load()
        .map_err(|error| (USAGE, error.to_string()));
    let workers = match config.and_then(|config| ask(&config, &command.action.request())) {
        Ok(workers) => workers,
        Err((code, cause)) => return fail(code, &cause),
    };
    let text = match command.output.output {
        Output::Json => return print_json(&workers, 0),
        Output::Table if matches!(command.action, Action::Show(_)) => {
            Vec::from_iter(workers.into_iter().map(whole)).join("\n")
        }
        Output::Table => table(
            &workers,
            &[
                "name",
                "store",
                "activity",
                "paused",
                "steps",
                "failures",
                "last_error",
            ],
        ),
    };
    print(text.as_bytes(), 0)
}

/// The workers that the node answers with, or an exit code and its cause.
fn ask(config: &Config, request: &str) -> Result<Vec<Value>, (u8, String)> {
    let patience = status::PATIENCE + config.registry.timeout;
    match status::call(config, request, patience).map_err(|cause| (1, cause))? {
        (200, Value::Array(workers)) => Ok(workers),
        (404, answer) => Err((USAGE, cell(&answer["error"]))),
        (_, answer) => Err((1, cell(&answer["error"]))),
    }
}

/// A line for each value, and one for each finding.
fn whole(mut worker: Value) -> String {
    let report = worker.get_mut("report").and_then(Value::as_object_mut);
    let findings = match report.and_then(|report| report.remove("findings")) {
        Some(Value::Array(all)) if all.is_empty() => "\nno findings\n".to_owned(),
        Some(Value::Array(all)) => {
            format!(
                "\n{}",
                table(&all, &["image", "store", "defect", "certainty", "since"])
            )
        }
        _ => String::new(),
    };
    status::table(&worker) + &findings
}

fn table(things: &[Value], keys: &[&str]) -> String {
    let head = keys.iter().map(|key| key.to_uppercase()).collect();
    let row = |thing: &Value| keys.iter().map(|key| cell(&thing[key])).collect();
    columns(&Vec::from_iter(
        [head].into_iter().chain(things.iter().map(row)),
    ))
}

fn cell(value: &Value) -> String {
    match value.as_str() {
        Some(text) => text.to_owned(),
        None if value.is_null() => "-".to_owned(),
        None => value.to_string(),
    }
}
