//! `glimpse usage`: shows used and free space by store, node and project, or what one image takes.

use std::time::Duration;

use clap::Args;
use glimpse_base::{ImageId, Timestamp, timestamp};
use glimpse_protocol::reports::usage::{ImageUsage, ProjectRow, SpaceRow, Usage};
use indicatif::HumanBytes;

use crate::{
    admin::AdminOptions,
    output::{CommandResult, columns_with_header, format_columns},
    progress::WaitNotice,
    reports,
};

/// How long the node may take. After a start, it reads every image record once.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The most projects in the table.
const MAX_PROJECTS: usize = 20;

const SPACE_COLUMNS: &str = "COPIES USED ON_DISK FREE SIZE GROWTH/DAY FULL";
const UNKNOWN: &str = "unknown";

/// The arguments of `glimpse usage`.
#[derive(Debug, Args)]
pub struct UsageCommand {
    /// ID of an image: show the space that it takes, its raw copies, its clones and its whole downloads
    image: Option<ImageId>,
    #[command(flatten)]
    common: AdminOptions,
}

/// Runs `glimpse usage`.
pub fn run(command: &UsageCommand) -> CommandResult {
    let admin = command.common.listener()?;
    let (request, work) = match command.image {
        Some(id) => (format!("GET /usage/{id}"), "ask its stores"),
        None => (
            "GET /usage".to_owned(),
            "count its images and ask its peers",
        ),
    };
    let notice = WaitNotice::start(format!("the node at {admin} to {work}"));
    let (status, report) = admin.call(&request, TIMEOUT)?;
    drop(notice);

    let output = command.common.output();
    match status {
        200 if command.image.is_some() => reports::show(&report, output, format_image_report),
        200 => reports::show(&report, output, format_usage_report),
        404 if reports::error_message(&report).is_none() => {
            Err("this is an edge, or a node whose version does not report usage".into())
        }
        _ => Err(reports::describe_error(status, &report).into()),
    }
}

fn format_image_report(report: ImageUsage) -> String {
    let facts = [
        ("image", report.id),
        ("status", report.status),
        ("size", format_bytes(report.size)),
        ("used", format_bytes(report.used_bytes)),
        (
            "downloaded whole under /raw",
            format_download(report.raw_download_at),
        ),
        (
            "downloaded whole by a service, without /raw",
            format_download(report.service_download_at),
        ),
    ];
    let facts = facts.map(|(label, value)| vec![label.to_owned(), value]);
    let mut sections = vec![format_columns(&facts)];

    let (mut objects, mut clones) = (Vec::new(), Vec::new());
    let mut unnamed_clones = 0;
    for object in report.objects {
        let name = object.rbd_name.unwrap_or_else(|| "-".to_owned());
        let count = object.clone_count;
        unnamed_clones += count.unwrap_or(0).saturating_sub(object.clones.len());
        for clone in object.clones {
            clones.push(vec![clone, name.clone()]);
        }
        objects.push(vec![
            object.kind,
            object.store,
            object.node.unwrap_or_else(|| "-".to_owned()),
            format_bytes(object.used_bytes),
            count.map_or(UNKNOWN.to_owned(), |count| count.to_string()),
            name,
        ]);
    }
    for (header, rows) in [
        ("KIND STORE NODE USED CLONES RBD_NAME", objects),
        ("CLONE PARENT", clones),
    ] {
        if !rows.is_empty() {
            sections.push(columns_with_header(header, rows));
        }
    }

    if unnamed_clones > 0 {
        sections.push(format!(
            "{unnamed_clones} more clones are not shown; `rbd children` lists all.\n"
        ));
    }
    let missing = report.missing_stores.join(", ");
    if !missing.is_empty() {
        sections.push(format!("These stores do not respond: {missing}\n"));
    }
    sections.join("\n")
}

fn format_download(unix_seconds: Option<u64>) -> String {
    let Some(seconds) = unix_seconds else {
        return "no".to_owned();
    };
    let time = Timestamp(seconds.saturating_mul(1_000_000));
    format!("last at {}", timestamp::text(time))
}

fn format_usage_report(report: Usage) -> String {
    let mut sections = vec![format!(
        "Images: {} (including retained deleted images), using {} with all copies (on disk: {})\n",
        report.images,
        HumanBytes(report.used_bytes),
        format_bytes(report.disk_bytes)
    )];
    for (rows, header) in [
        (&report.stores, format!("STORE {SPACE_COLUMNS} UPLOADABLE")),
        (&report.nodes, format!("NODE STORE {SPACE_COLUMNS}")),
    ] {
        if !rows.is_empty() {
            sections.push(columns_with_header(&header, rows.iter().map(space_cells)));
        }
    }

    if let Some(pools) = &report.pools {
        let rows = pools.iter().map(|row| {
            let count = row
                .count
                .map_or(UNKNOWN.to_owned(), |count| count.to_string());
            let used = format_bytes(row.used_bytes);
            vec![row.store.clone(), row.content.clone(), count, used]
        });
        sections.push(columns_with_header("STORE IN_POOL COUNT USED", rows));
    }

    let rows = report.kinds.iter().map(|row| {
        let sizes = [row.project_bytes, row.used_bytes].map(|bytes| HumanBytes(bytes).to_string());
        Vec::from_iter([row.kind.clone()].into_iter().chain(sizes))
    });
    sections.push(columns_with_header("KIND IN_PROJECTS ALL_COPIES", rows));

    let count = report.project_count;
    if count > 0 {
        let projects = report.projects.iter().take(MAX_PROJECTS);
        let rows = projects.map(|project| project_cells(&report, project));
        let header = "PROJECT IMAGES USED ON_DISK QUOTA MAX_IMAGES NAME";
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
    cells.extend(
        [
            Some(row.used_bytes),
            row.disk_bytes,
            row.free_bytes,
            row.total_bytes,
        ]
        .map(format_bytes),
    );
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
        format_bytes(project.disk_bytes),
        max_bytes.map_or(no_limit.to_owned(), |max| HumanBytes(max).to_string()),
        max_images.map_or(no_limit.to_owned(), |max| max.to_string()),
        project.name.as_deref().unwrap_or("-").to_owned(),
    ]
}

fn format_bytes(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| UNKNOWN.to_owned(), |bytes| HumanBytes(bytes).to_string())
}
