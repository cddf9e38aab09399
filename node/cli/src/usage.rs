//! `glimpse usage`: shows used and free space by store, node and project.

use std::time::Duration;

use glimpse_protocol::reports::usage::{ProjectRow, SpaceRow, Usage};
use indicatif::HumanBytes;

use crate::{
    admin::AdminOptions,
    output::{CommandResult, columns_with_header},
    progress::WaitNotice,
    reports,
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
    match status {
        200 => reports::show(&report, options.output(), format_usage_report),
        404 => Err("this is an edge, or a node whose version does not report usage".into()),
        _ => Err(reports::describe_error(status, &report).into()),
    }
}

fn format_usage_report(report: Usage) -> String {
    let mut sections = vec![format!(
        "Images: {} (including retained deleted images), using {} with all copies\n",
        report.images,
        HumanBytes(report.used_bytes)
    )];
    for (rows, header) in [
        (&report.stores, format!("STORE {SPACE_COLUMNS} UPLOADABLE")),
        (&report.nodes, format!("NODE STORE {SPACE_COLUMNS}")),
    ] {
        if !rows.is_empty() {
            sections.push(columns_with_header(&header, rows.iter().map(space_cells)));
        }
    }

    if let Some(stores) = &report.raw_copies {
        let rows = stores.iter().map(|(store, raw)| {
            let used = HumanBytes(raw.used_bytes).to_string();
            vec![store.clone(), raw.copies.to_string(), used]
        });
        sections.push(columns_with_header("STORE RAW_COPIES USED", rows));
    }

    let rows = report.kinds.iter().map(|row| {
        let sizes = [row.project_bytes, row.used_bytes].map(|it| HumanBytes(it).to_string());
        Vec::from_iter([row.kind.clone()].into_iter().chain(sizes))
    });
    sections.push(columns_with_header("KIND IN_PROJECTS ALL_COPIES", rows));

    let count = report.project_count;
    if count > 0 {
        let projects = report.projects.iter().take(MAX_PROJECTS);
        let rows = projects.map(|project| project_cells(&report, project));
        let header = "PROJECT IMAGES USED QUOTA MAX_IMAGES NAME";
        sections.push(columns_with_header(header, rows));
    }
    if count > MAX_PROJECTS {
        sections.push(format!(
            "These are the {MAX_PROJECTS} largest of {count} projects; `-o json` lists more.\n"
        ));
    }

    let missing = report.missing_nodes.join(", ");
    if !missing.is_empty() {
        sections.push(format!("These nodes do not respond: {missing}\n"));
    }
    sections.join("\n")
}

fn space_cells(row: &SpaceRow) -> Vec<String> {
    let growth = row.growth_bytes_per_day;
    let full_at = row.full_at.and_then(|seconds| i64::try_from(seconds).ok());
    let full_at = full_at.and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());

    let mut cells = vec![row.name.clone()];
    cells.extend(row.store.clone());
    cells.push(row.copies.to_string());
    cells.extend([Some(row.used_bytes), row.free_bytes, row.total_bytes].map(format_bytes));
    cells.push(match growth {
        Some(bytes @ ..0) => format!("-{}", HumanBytes(bytes.unsigned_abs())),
        _ => format_bytes(growth.map(i64::unsigned_abs)),
    });
    cells.push(match (full_at, growth) {
        _ if row.free_bytes == Some(0) => "now".to_owned(),
        (Some(time), _) => time.strftime("%Y-%m-%d").to_string(),
        (None, Some(..=0)) => "not growing".to_owned(),
        (None, _) => UNKNOWN.to_owned(),
    });
    if row.store.is_none() {
        cells.push(format_bytes(row.uploadable_bytes));
    }
    cells
}

fn project_cells(report: &Usage, project: &ProjectRow) -> Vec<String> {
    let id = project.id.as_deref();
    let quota = id.and_then(|id| report.quotas.as_ref()?.get(id));
    let no_limit = if quota.is_none() && id.is_some() {
        UNKNOWN
    } else {
        "unlimited"
    };
    let max_bytes = quota.and_then(|quota| quota.bytes);
    let max_images = quota.and_then(|quota| quota.images);
    vec![
        id.unwrap_or("(no owner)").to_owned(),
        project.images.to_string(),
        HumanBytes(project.used_bytes).to_string(),
        max_bytes.map_or(no_limit.to_owned(), |max| HumanBytes(max).to_string()),
        max_images.map_or(no_limit.to_owned(), |max| max.to_string()),
        project.name.as_deref().unwrap_or("-").to_owned(),
    ]
}

fn format_bytes(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| UNKNOWN.to_owned(), |bytes| HumanBytes(bytes).to_string())
}
