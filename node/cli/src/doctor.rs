//! `glimpse doctor`: runs a node's checks in parallel and prints their findings.

use std::{collections::BTreeMap, process::ExitCode, sync::mpsc, time::Duration};

use clap::Args;
use glimpse_config::Config;
use glimpse_host::{terminal::escape_inline, values::parse_duration};
use serde_json::{Value, json};

use crate::{
    arguments::{ConfigFile, EXIT_USAGE, OutputFormat},
    output::{Output, fail, print, print_json},
    progress, status,
    worker::{cell, findings},
};

/// The arguments of `glimpse doctor`.
#[derive(Debug, Args)]
pub struct DoctorCommand {
    /// Only these checks
    checks: Vec<String>,
    /// A check that takes longer is broken off, and counts as failed
    #[arg(long, default_value = "1h", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    config: ConfigFile,
    #[command(flatten)]
    output: OutputFormat,
}

/// Runs `glimpse doctor`.
pub fn run(command: &DoctorCommand) -> ExitCode {
    let config = match command.config.load() {
        Ok(config) => config,
        Err(error) => return fail(EXIT_USAGE, &error),
    };
    let mut checks: Vec<String> = match status::call(&config, "GET /doctor", status::ADMIN_TIMEOUT)
    {
        Ok((_, names)) => match serde_json::from_value(names) {
            Ok(names) => names,
            Err(_) => return fail(1, &"that node names no checks"),
        },
        Err(cause) => return fail(1, &cause),
    };
    if let Some(unknown) = command.checks.iter().find(|name| !checks.contains(name)) {
        let known = checks.join(", ");
        return fail(
            EXIT_USAGE,
            &format!("there is no check {unknown:?}; there are {known}"),
        );
    }
    checks.retain(|name| command.checks.is_empty() || command.checks.contains(name));
    let results = run_checks(&config, &checks, command.timeout);
    let is_well = results.values().all(|result| result["well"] == true);
    let code = u8::from(!is_well);
    match command.output.output {
        Output::Json => print_json(&json!({"well": is_well, "checks": results}), code),
        Output::Table => {
            let text = results
                .iter()
                .map(|(name, result)| format_section(name, result));
            print(text.collect::<String>().as_bytes(), code)
        }
    }
}

/// Runs the checks in parallel and returns their results by name. On a terminal, a spinner lists the checks that are
/// still running.
fn run_checks<'a>(
    config: &Config,
    checks: &'a [String],
    timeout: Duration,
) -> BTreeMap<&'a str, Value> {
    let (bar, mut results) = (progress::spinner(), BTreeMap::new());
    std::thread::scope(|threads| {
        let (ended, ends) = mpsc::sync_channel(checks.len());
        for name in checks {
            let ended = ended.clone();
            threads.spawn(move || ended.send((name.as_str(), run_check(config, name, timeout))));
        }
        drop(ended);
        bar.set_message(checks.join(", "));
        for (name, result) in ends {
            results.insert(name, result);
            let left = checks.iter().map(String::as_str);
            bar.set_message(
                Vec::from_iter(left.filter(|name| !results.contains_key(name))).join(", "),
            );
        }
    });
    bar.finish_and_clear();
    results
}

fn run_check(config: &Config, check: &str, timeout: Duration) -> Value {
    let error = match status::call(config, &format!("POST /doctor/{check}"), timeout) {
        Ok((200, result)) => return result,
        Ok((_, refusal)) => cell(&refusal["error"]),
        Err(cause) => cause,
    };
    json!({"well": false, "error": error})
}

fn format_section(name: &str, result: &Value) -> String {
    let Some(shown) = result["findings"].as_array() else {
        return format!(
            "{name}: NOT CHECKED: {}\n",
            escape_inline(&cell(&result["error"]))
        );
    };
    let found = result["found"].as_u64().unwrap_or_default();
    let kind = match result["well"] == true {
        true if found == 0 => return format!("{name}: well\n"),
        true => "worth knowing",
        false => "WRONG",
    };
    let mut text = format!("{name}: {found} {kind}\n");
    for line in findings(shown).lines() {
        text += &format!("  {line}\n");
    }
    if let more @ 1.. = found.saturating_sub(shown.len() as u64) {
        text += &format!("  and {more} more\n");
    }
    text
}
