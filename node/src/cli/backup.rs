//! `glimpse cluster snapshot`: saves, lists, fetches, inspects and restores backups of the registry.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Subcommand;
use glimpse_base::{
    Timestamp,
    clock::{Clock as _, SystemClock},
    text::terminal::escape_inline,
    timestamp, whole_file,
};
use glimpse_cli::{
    admin::AdminListener,
    arguments::{ConfigAndOutput, OutputFormat},
    client::runtime,
    hints,
    output::{CommandError, CommandResult, Output, show},
    packaged::{NODE_FILE, admin_is_listening, find_usable_config},
};
use glimpse_config::Config;
use glimpse_http::outbound::redact_url;
use glimpse_protocol::reports::{error::ErrorBody, operations::SnapshotWritten};
use glimpse_registry::{restoring::UNCONFIRMED_REASON, snapshot::RescueLosses};
use serde_json::{Value, json};

use super::{
    owner_output::write_as_data_owner,
    scheduled_snapshots::{fetch_scheduled_snapshot, list_scheduled_snapshots},
};
use crate::backup::{self, BackupError};

/// How long to wait for the node to write a backup.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Save all metadata of a running node to a file
    ///
    /// Run it on the node's machine, as a user who can access the data directory.
    #[command(after_help = "Examples:
  glimpse cluster snapshot save glimpse.snapshot -c glimpse.toml
  glimpse cluster snapshot save node-1.snapshot --salvage -c glimpse.toml")]
    Save {
        /// The file to create; it must not exist
        file: PathBuf,
        /// Read the data directory of a stopped node, after a permanent loss of quorum. The snapshot may include
        /// writes that only this node had, acknowledged or not
        #[arg(long)]
        salvage: bool,
        /// With --salvage, skip damaged table rows and list them; for a single node that has no backup
        #[arg(long, requires = "salvage")]
        skip_damaged: bool,
        #[command(flatten)]
        common: ConfigAndOutput,
    },
    /// List the scheduled snapshots in the directory or store that workers.snapshotter names
    ///
    /// No node needs to run. The list includes the snapshots of other clusters, such as the one before a restore.
    #[command(after_help = "Example:\n  glimpse cluster snapshot list -c glimpse.toml")]
    List {
        #[command(flatten)]
        common: ConfigAndOutput,
    },
    /// Copy a scheduled snapshot to a file and verify it; no node needs to run
    #[command(
        after_help = "Example:\n  glimpse cluster snapshot fetch NAME glimpse.snapshot -c glimpse.toml"
    )]
    Fetch {
        /// A name that `snapshot list` prints
        name: String,
        /// The file to create; it must not exist
        file: PathBuf,
        #[command(flatten)]
        common: ConfigAndOutput,
    },
    /// Verify a snapshot file and summarize its content
    #[command(after_help = "Example:\n  glimpse cluster snapshot inspect glimpse.snapshot")]
    Inspect {
        /// A file written by `snapshot save` or `snapshot fetch`
        file: PathBuf,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Create a new single-node cluster from a snapshot
    ///
    /// The node must have no data directory, or one that contains only stores. The new cluster takes over the
    /// file stores. Until `glimpse restore --confirm`, it serves only admins and changes nothing outside itself.
    #[command(after_help = "Example:
  glimpse cluster snapshot restore glimpse.snapshot -c glimpse.toml")]
    Restore {
        /// A file written by `snapshot save` or `snapshot fetch`
        file: PathBuf,
        #[command(flatten)]
        common: ConfigAndOutput,
    },
}

pub(super) fn run_snapshot_command(command: &SnapshotCommand) -> CommandResult {
    let now = SystemClock::default().wall();
    match command {
        SnapshotCommand::Inspect { file, output } => print_backup_summary(file, output.output),
        SnapshotCommand::List { common } => list_scheduled_snapshots(
            &common.config.or_packaged_config().load_node()?,
            common.output(),
        ),
        SnapshotCommand::Fetch { name, file, common } => {
            let config = common.config.or_packaged_config().load_node()?;
            fetch_scheduled_snapshot(&config, name, file, common.output())
        }
        SnapshotCommand::Save {
            file,
            salvage,
            skip_damaged,
            common,
        } => {
            let config = if *salvage {
                common.config.or_packaged_config().load_node()?
            } else {
                find_usable_config(common.config.load_node()?, &[NODE_FILE], admin_is_listening)
            };
            if *skip_damaged {
                return back_up_skipping_damaged_rows(&config, file, now, common.output());
            }

            let text = if *salvage {
                write_as_data_owner(&config.node.data_dir, file, |path| {
                    backup::salvage(&config, path, now)
                        .map_err(|error| CommandError::Failed(error.to_string()))
                })?;
                format!("saved the salvaged snapshot to {}\n", file.display())
            } else {
                save_running_node_snapshot(&config, file)?;
                String::new()
            };
            let report = file_path_and_size_json(file);
            Ok(common.output().print(&report, 0, || text))
        }
        SnapshotCommand::Restore { file, common } => {
            let config = common.config.load_node()?;
            if config.registry.is_database() {
                let message = "registry.type is a database; use `glimpse registry restore` instead";
                return Err(message.into());
            }

            let runtime = runtime().map_err(|cause| cause.to_string())?;
            let (report, text) = runtime.block_on(restore_backup(&config, None, file, false))?;
            Ok(common.output().print(&report, 0, || text))
        }
    }
}

/// Describes a saved snapshot for `-o json`.
fn file_path_and_size_json(file: &Path) -> Value {
    let bytes = file.metadata().ok().map(|metadata| metadata.len());
    json!({"file": file.to_string_lossy(), "bytes": bytes})
}

fn back_up_skipping_damaged_rows(
    config: &Config,
    file: &Path,
    now: Duration,
    output: Output,
) -> CommandResult {
    // redb may panic on a damaged page, and the salvage continues without that page. Print such a panic as a warning.
    std::panic::set_hook(Box::new(|panic| {
        let cause = panic.payload_as_str().unwrap_or_default();
        eprintln!("glimpse: a page of the tables cannot be read: {cause}");
    }));
    let advice = "Nothing was saved. The stores still have the data of each image under its ID";
    let left_out = write_as_data_owner(&config.node.data_dir, file, |path| {
        backup::salvage_damaged(config, path, now)
            .map_err(|error| CommandError::Failed(format!("{error}. {advice}")))
    })?;
    let images = Vec::from_iter(left_out.images.iter().map(ToString::to_string));
    let tables = left_out.tables.iter();
    let tables = Vec::from_iter(tables.map(|(name, rows)| json!({"table": name, "rows": rows})));
    let report = json!({
        "file": file.to_string_lossy(),
        "bytes": file.metadata().ok().map(|metadata| metadata.len()),
        "left_out": {"images": images, "tables": tables},
    });
    Ok(output.print(&report, 0, || describe_salvage_losses(&left_out)))
}

fn describe_salvage_losses(left_out: &RescueLosses) -> String {
    let tables = left_out.tables.iter().map(|(name, rows)| match rows {
        Some(rows) => format!("left out: {rows} rows of table {name}\n"),
        None => format!("left out: all of table {name}\n"),
    });
    let images = left_out.images.iter();
    let images = images.map(|id| format!("left out: image {id}\n"));
    let lines: String = tables.chain(images).collect();
    if lines.is_empty() {
        "no row was left out\n".to_owned()
    } else {
        lines
            + "Images whose ID was also lost are not listed. After the restore, `glimpse doctor orphans` lists \
                   the data of all lost images.\n"
    }
}

/// Asks the running node to write a backup to its data directory, where only the node's user can read it, and then
/// moves the backup to `file`.
fn save_running_node_snapshot(config: &Config, file: &Path) -> Result<(), CommandError> {
    if file.exists() {
        return Err(format!("{} already exists", file.display()).into());
    }
    if let Some(folder) = file.parent()
        && !folder.as_os_str().is_empty()
        && !folder.is_dir()
    {
        return Err(format!("{} is not a directory", folder.display()).into());
    }

    let admin = AdminListener::from_config(config);
    let _notice = glimpse_cli::progress::WaitNotice::start(format!(
        "the node at {admin} to write the snapshot, which in a cluster needs a quorum"
    ));
    let (code, response) = admin.call("POST /snapshot", SNAPSHOT_TIMEOUT)?;
    if code != 200 {
        let body: ErrorBody =
            serde_json::from_value(response).map_err(|_| "the node did not write a snapshot")?;
        return Err(body.error.into());
    }

    let written: SnapshotWritten = serde_json::from_value(response)
        .map_err(|_| "the node did not return the snapshot's path")?;
    let snapshot_path = written.path.as_path();
    // Check the path in the response. Otherwise any process on the admin address could make this command move an
    // arbitrary file.
    let is_snapshot =
        snapshot_path.ends_with(backup::MADE) && snapshot_path.with_file_name("FORMAT").is_file();
    if !is_snapshot {
        return Err(format!(
            "{} is not a snapshot in a data directory. Check that the node at {admin} runs on this machine and that \
             you can access its data directory.",
            snapshot_path.display()
        ).into());
    }

    whole_file::move_file(snapshot_path, file).map_err(|cause| {
        format!(
            "cannot move {} to {}: {cause}",
            snapshot_path.display(),
            file.display()
        )
        .into()
    })
}

/// Restores a backup, and returns the report as JSON and as text.
pub(super) async fn restore_backup(
    config: &Config,
    database: Option<&glimpse_sql::Config>,
    file: &Path,
    is_confirmed: bool,
) -> Result<(Value, String), CommandError> {
    let root = crate::node::format_absolute_path(&config.node.data_dir);
    let now = SystemClock::default().wall();
    let restored = backup::restore_cluster(config, database, file, now, is_confirmed).await;
    let restored = restored.map_err(|error| {
        if matches!(error, BackupError::Registry(_) | BackupError::Store(_)) {
format!(
                "{error}; remove FORMAT, REGISTRY, STORES and registry/ in {root} before you try again"
            )
} else {
error.to_string()
}
    })?;

    let mut text = describe_unfenced_stores(&restored.unfenced);
    let mut left_out = Vec::new();
    let mut skipped_deletions = Vec::new();
    for row in &restored.left_out {
        let (subject, wrong) = (escape_inline(&row.subject), escape_inline(&row.wrong));
        text += &format!("left out: {subject}: {wrong}\n");
        left_out.push(json!({"subject": row.subject, "wrong": row.wrong}));
    }
    for pending in &restored.spared {
        let url = redact_url(&pending.location.url);
        text += &format!("pending deletion skipped: {}\n", escape_inline(&url));
        skipped_deletions.push(url);
    }
    text += &format!("restored a new cluster in {root}: now start the node\n");
    if !is_confirmed {
        text += &format!("{}\n", hints::with_config(UNCONFIRMED_REASON));
        text += "until then it serves only admins, because the backup may show images that were withdrawn since\n";
    }

    let report = json!({
        "data_dir": root,
        "confirmed": is_confirmed,
        "unfenced_stores": restored.unfenced,
        "left_out": left_out,
        "skipped_deletions": skipped_deletions,
    });
    Ok((report, text))
}

pub(super) fn describe_unfenced_stores(stores: &[String]) -> String {
    let mut text = String::new();
    for store in stores {
        text += &format!(
            "store {store:?} denies writes, so it was not fenced: the old cluster can still modify it\n"
        );
    }
    text
}

fn print_backup_summary(file: &Path, output: Output) -> CommandResult {
    let (head, summary) = backup::inspect(file).map_err(|error| error.to_string())?;
    let time = |seconds: u64| timestamp::text(Timestamp(seconds.saturating_mul(1_000_000)));
    let rows = |name: &str| {
        let mut tables = summary.tables.iter();
        tables
            .find(|(table, _)| *table == name)
            .map_or(0, |(_, rows)| *rows)
    };
    let record = json!({
        "cluster_id": head.cluster_id,
        "node": head.node,
        "program": head.program,
        "taken_at": time(head.taken_at),
        "last_entry": summary.applied,
        "last_change": time(summary.time.0 / 1_000_000),
        "images": rows("records"),
        "tasks": rows("tasks"),
        "namespaces": rows("namespaces"),
    });
    Ok(show(&record, output))
}
