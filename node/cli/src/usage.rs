//! `glimpse usage`: shows used and free space by store, node and project.

use std::time::Duration;

use indicatif::HumanBytes;
use serde_json::Value;

use crate::{
    admin::AdminOptions,
    json::{items, text, u64_or_zero},
    output::{CommandResult, columns_with_header},
    progress::WaitNotice,
};

/// How long the node may take. After a start, it reads every image record once.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The most projects in the table.
const MAX_PROJECTS: usize = 20;

const SPACE_COLUMNS: &str = "COPIES USED FREE SIZE GROWTH/DAY FULL";
const UNKNOWN: &str = "unknown";

/// Runs `glimpse usage`.
pub fn run(options: &AdminOptions) -> CommandResult {
    let admin = options.listener()?;
    let notice = WaitNotice::start(format!(
        "the node at {admin} to count its images and ask its peers"
    ));
    let (status, report) = admin.call("GET /usage", TIMEOUT)?;
    drop(notice);
    let table = || format_usage_report(&report);
    match status {
        200 => Ok(options.output().print(&report, 0, table)),
        404 => Err("this is an edge, or a node whose version does not report usage".into()),
        _ => Err(text(&report["error"]).into()),
    }
}

fn format_usage_report(report: &Value) -> String {
    let mut sections = vec![format!(
        "Images: {} (including retained deleted images), using {} with all copies\n",
        report["images"],
        format_bytes(&report["used_bytes"])
    )];
    for (key, names) in [("stores", "STORE"), ("nodes", "NODE STORE")] {
        let rows = Vec::from_iter(items(&report[key]).map(format_storage_usage_row));
        if !rows.is_empty() {
            sections.push(columns_with_header(
                &format!("{names} {SPACE_COLUMNS}"),
                rows,
            ));
        }
    }

    let projects = items(&report["projects"])
        .take(MAX_PROJECTS)
        .map(|project| {
            vec![
                project["id"].as_str().unwrap_or("(no owner)").to_owned(),
                project["images"].to_string(),
                format_bytes(&project["used_bytes"]),
            ]
        });
    let count = u64_or_zero(&report["project_count"]);
    if count > 0 {
        sections.push(columns_with_header("PROJECT IMAGES USED", projects));
    }
    if count > MAX_PROJECTS as u64 {
        sections.push(format!(
            "These are the {MAX_PROJECTS} largest of {count} projects; `-o json` lists more.\n"
        ));
    }

    let missing = Vec::from_iter(items(&report["missing_nodes"]).map(text)).join(", ");
    if !missing.is_empty() {
        sections.push(format!(
            "These nodes do not respond or run an earlier version: {missing}\n"
        ));
    }
    sections.join("\n")
}

fn format_storage_usage_row(row: &Value) -> Vec<String> {
    let growth = row["growth_bytes_per_day"].as_i64();
    let full_at = row["full_at"]
        .as_i64()
        .and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    let mut cells = vec![text(&row["name"]).to_owned()];
    cells.extend(row["store"].as_str().map(str::to_owned));
    cells.push(row["copies"].to_string());
    cells.extend(["used_bytes", "free_bytes", "total_bytes"].map(|key| format_bytes(&row[key])));
    cells.push(match growth {
        Some(bytes @ ..0) => format!("-{}", HumanBytes(bytes.unsigned_abs())),
        _ => format_bytes(&row["growth_bytes_per_day"]),
    });
    cells.push(match (full_at, growth) {
        _ if row["free_bytes"] == 0 => "now".to_owned(),
        (Some(time), _) => time.strftime("%Y-%m-%d").to_string(),
        (None, Some(..=0)) => "not growing".to_owned(),
        (None, _) => UNKNOWN.to_owned(),
    });
    cells
}

fn format_bytes(value: &Value) -> String {
    value
        .as_u64()
        .map_or_else(|| UNKNOWN.to_owned(), |bytes| HumanBytes(bytes).to_string())
}
