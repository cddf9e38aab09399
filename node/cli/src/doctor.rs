//! `glimpse doctor`: runs the checks of a node or an edge in parallel and formats their findings.

use std::{collections::BTreeMap, path::PathBuf, sync::mpsc, time::Duration};

use clap::Args;
use glimpse_base::{Finding, Severity, text::terminal::escape_inline, values::parse_duration};
use glimpse_protocol::reports::listener::CheckResult;
use serde_json::{Value, json};

use crate::{
    admin::{ADMIN_TIMEOUT, AdminListener, AdminOptions},
    hints,
    output::CommandError,
    progress, reports,
    worker::format_findings,
};

/// The number of findings after which a check may stop looking for more.
const MAX_EXACT_COUNT: usize = 100;

/// The result of a check, or the reason why it did not run.
type Outcome = Result<CheckResult, String>;

/// The arguments of `glimpse doctor`.
#[derive(Debug, Args)]
pub struct DoctorCommand {
    /// Checks to run, such as node, copies or orphans [default: all]
    pub checks: Vec<String>,
    /// Time limit for each check; a check that exceeds it fails
    #[arg(long, default_value = "1h", value_parser = parse_duration)]
    timeout: Duration,
    /// The listener and the output format.
    #[command(flatten)]
    pub common: AdminOptions,
}

/// What the checks of a node or an edge have found.
pub struct DoctorReport {
    /// No check has found a problem.
    pub is_healthy: bool,
    /// The listener's response for each check, by name.
    pub checks: Value,
    /// The findings for a terminal.
    pub text: String,
}

/// Runs the checks of `glimpse doctor` on a node or an edge.
pub fn run_checks(command: &DoctorCommand) -> Result<DoctorReport, CommandError> {
    let admin = command.common.listener()?;
    let notice = progress::WaitNotice::start(format!("the list of checks from {admin}"));
    let (_, names) = admin.call_node_or_edge("GET /doctor", ADMIN_TIMEOUT)?;
    drop(notice);
    let mut checks: Vec<String> = serde_json::from_value(names).map_err(|_| {
        format!("the node at {admin} returned no list of checks; see `glimpse status`")
    })?;
    if let Some(unknown) = command.checks.iter().find(|name| !checks.contains(name)) {
        let known = checks.join(", ");
        let message = format!("there is no check {unknown:?}; the checks are {known}");
        return Err(CommandError::Usage(message));
    }
    checks.retain(|name| command.checks.is_empty() || command.checks.contains(name));

    let responses = run_doctor_checks(&admin, &checks, command);
    let mut results = BTreeMap::<&str, Outcome>::new();
    for (&name, response) in &responses {
        let error = reports::error_message(response);
        results.insert(name, error.map_or_else(|| reports::parse(response), Err));
    }
    let is_healthy = results
        .values()
        .all(|result| result.as_ref().is_ok_and(|report| report.well));

    for result in results.values_mut().flatten() {
        for finding in &mut result.findings {
            finding.message = hints::with_config(&finding.message);
            finding.remedy = hints::with_config(&finding.remedy);
        }
    }
    Ok(DoctorReport {
        is_healthy,
        checks: json!(responses),
        text: format_results(&results),
    })
}

/// Runs the checks in parallel and returns their results by name. On a terminal, a spinner lists the checks that are
/// still running.
fn run_doctor_checks<'a>(
    admin: &AdminListener,
    checks: &'a [String],
    command: &DoctorCommand,
) -> BTreeMap<&'a str, Value> {
    let bar = progress::spinner("the checks");
    let mut results = BTreeMap::new();
    std::thread::scope(|threads| {
        let (sender, receiver) = mpsc::sync_channel(checks.len());
        for name in checks {
            let sender = sender.clone();
            threads.spawn(move || {
                sender.send((name.as_str(), run_doctor_check(admin, name, command)))
            });
        }
        drop(sender);
        bar.set_message(checks.join(", "));
        for (name, result) in receiver {
            results.insert(name, result);
            let names = checks.iter().map(String::as_str);
            let running = Vec::from_iter(names.filter(|name| !results.contains_key(name)));
            bar.set_message(running.join(", "));
        }
    });
    bar.finish_and_clear();
    results
}

fn run_doctor_check(admin: &AdminListener, check: &str, command: &DoctorCommand) -> Value {
    let mut request = format!("POST /doctor/{check}");
    if !command.checks.is_empty() {
        // Someone who names a check is looking for that fault, and also wants the findings that are often false alarms.
        request += "?uncertain";
    }
    let error = match admin.call_node_or_edge(&request, command.timeout) {
        Ok((200, result)) => return result,
        Ok((status, refusal)) => reports::describe_error(status, &refusal),
        Err(cause) => cause.to_string(),
    };
    json!({"well": false, "error": error})
}

fn format_results(results: &BTreeMap<&str, Outcome>) -> String {
    let mut text = String::new();
    for (name, result) in results {
        text += &format_check_result(name, result);
    }
    if text.contains("docs/")
        && let Some(manual) = packaged_manual()
    {
        text += &format!("The manual is in {}\n", manual.display());
    }
    text
}

/// Returns the directory of the manual if this binary came with one, in a package or the tarball.
fn packaged_manual() -> Option<PathBuf> {
    let binary = std::env::current_exe().ok()?;
    let manual = binary.parent()?.parent()?.join("share/glimpse/manual");
    manual.is_dir().then_some(manual)
}

fn format_check_result(name: &str, outcome: &Outcome) -> String {
    let result = match outcome {
        Ok(result) => result,
        Err(error) => return format!("{name}: NOT CHECKED: {}\n", escape_inline(error)),
    };
    let (found, shown) = (result.found, &result.findings);
    if found == 0 {
        return format!("{name}: OK\n");
    }

    // Release 0.3.0 sends no severity, so its warnings show only in the verdict.
    if result.well {
        return format_section(name, "warning", found, shown);
    }

    // Scripts read the headings, so problems and warnings each get their own.
    let (warnings, problems): (Vec<Finding>, Vec<Finding>) = shown
        .iter()
        .cloned()
        .partition(|finding| finding.severity == Severity::Warning);

    // The worst are listed first, so all problems are listed if any warning is.
    let problem_count = if warnings.is_empty() {
        found
    } else {
        problems.len()
    };
    let warning_count = found.saturating_sub(problem_count);
    format_section(name, "problem", problem_count, &problems)
        + &format_section(name, "warning", warning_count, &warnings)
}

/// Formats the findings of one kind, of which only some may be `shown`. Returns nothing if none was found.
fn format_section(name: &str, kind: &str, found: usize, shown: &[Finding]) -> String {
    if found == 0 {
        return String::new();
    }

    let plural = if found == 1 { "" } else { "s" };
    let bound = if found < MAX_EXACT_COUNT {
        ""
    } else {
        "at least "
    };
    let mut text = format!("{name}: {bound}{found} {kind}{plural}\n");
    for line in format_findings(shown).lines() {
        text += &format!("  {line}\n");
    }
    if let more @ 1.. = found.saturating_sub(shown.len()) {
        text += &format!("  and {more} more\n");
    }
    text
}
