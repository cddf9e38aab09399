//! `glimpse cluster snapshot`: saves, inspects and restores backups of the registry.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::Subcommand;
use glimpse_cli::{
    arguments::{ConfigFile, OutputFormat},
    client::runtime,
    output::{CommandResult, Output, print, show},
    status,
};
use glimpse_config::Config;
use glimpse_host::{clock::SystemClock, terminal::escape_inline, timestamp};
use glimpse_http::outbound::redact_url;
use glimpse_registry::{image::Timestamp, snapshot::RescueLosses};
use glimpse_replication::Clock as _;
use serde_json::json;

use crate::backup::{self, BackupError};

/// How long to wait for the node to write a backup.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Write all metadata to a file, while the node goes on
    Save {
        /// Must not exist yet
        file: PathBuf,
        /// Read the data directory of this node, which does not run: for a cluster that has lost most of its nodes.
        /// What only this node had may be in it, acknowledged or not
        #[arg(long)]
        salvage: bool,
        /// With --salvage, leave out the damaged rows of the tables and list them: for a single node without a backup
        #[arg(long, requires = "salvage")]
        skip_damaged: bool,
        #[command(flatten)]
        config: ConfigFile,
    },
    /// Prove a file to its end, and show what is in it
    Inspect {
        /// Made by `save`
        file: PathBuf,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Begin a new cluster, of this node alone, with the metadata of a file
    ///
    /// The node must have no data directory. The stores that it is configured with are taken from the cluster that the
    /// file is of: nodes of that which still run cannot use them any more.
    Restore {
        /// Made by `save`
        file: PathBuf,
        #[command(flatten)]
        config: ConfigFile,
    },
}

pub(super) fn run(command: &SnapshotCommand) -> CommandResult {
    let now = SystemClock::default().wall();
    match command {
        SnapshotCommand::Inspect { file, output } => return inspect(file, output.output),
        SnapshotCommand::Save {
            file,
            salvage,
            skip_damaged,
            config,
        } => {
            let config = config.load()?;
            if *skip_damaged {
                return salvage_damaged(&config, file, now);
            } else if *salvage {
                backup::salvage(&config, file, now).map_err(|error| error.to_string())?;
            } else {
                save(&config, file)?;
            }
        }
        SnapshotCommand::Restore { file, config } => {
            let config = config.load()?;
            if config.registry.is_database() {
                let message = "registry.type is a database: `glimpse registry restore` fills one";
                return Err(message.to_owned().into());
            }
            let runtime = runtime().map_err(|cause| cause.to_string())?;
            runtime.block_on(restore(&config, None, file))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn salvage_damaged(config: &Config, file: &Path, now: Duration) -> CommandResult {
    // redb may panic on a damaged page. The salvage continues without that page.
    std::panic::set_hook(Box::new(|panic| {
        let cause = panic.payload_as_str().unwrap_or_default();
        eprintln!("glimpse: a page of the tables cannot be read: {cause}");
    }));
    let advice = "Nothing was saved. The stores still have the data of each image under its id";
    let saved = backup::salvage_damaged(config, file, now);
    let left_out = saved.map_err(|error| format!("{error}. {advice}"))?;
    Ok(print(&describe(&left_out), 0))
}

fn describe(left_out: &RescueLosses) -> String {
    let tables = left_out.tables.iter().map(|(name, rows)| match rows {
        Some(rows) => format!("left out: {rows} of the rows of table {name}\n"),
        None => format!("left out: all of table {name}\n"),
    });
    let images = left_out.images.iter();
    let images = images.map(|id| format!("left out: image {id}\n"));
    let lines: String = tables.chain(images).collect();
    match lines.is_empty() {
        true => "no row was left out\n".to_owned(),
        false => {
            lines
                + "This list lacks images whose id was lost too. After the restore, `glimpse doctor orphans` lists the data of all lost images.\n"
        }
    }
}

/// Asks the running node to write a backup to its data directory, where only the node's user can read it, and then
/// moves the backup to `file`.
fn save(config: &Config, file: &Path) -> Result<(), String> {
    if file.exists() {
        return Err(format!("{} exists already", file.display()));
    }
    let folder = file
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty());
    if let Some(folder) = folder.filter(|folder| !folder.is_dir()) {
        return Err(format!("{} is no directory", folder.display()));
    }
    let listen = &config.admin.listen;
    let (code, answer) = status::call(config, "POST /snapshot", SNAPSHOT_TIMEOUT)?;
    if code != 200 {
        let cause = answer["error"].as_str();
        return Err(cause.unwrap_or("the node has written nothing").to_owned());
    }
    let path = answer["path"].as_str();
    let made = Path::new(path.ok_or("the node does not say where the snapshot is")?);
    // Check the path, or any process listening on the admin address could make this command move an arbitrary file.
    let is_made = made.file_name().is_some_and(|name| name == backup::MADE)
        && made.with_file_name("FORMAT").is_file();
    if !is_made {
        return Err(format!(
            "{} is no snapshot of a node: does it listen at {listen} (admin.listen)?",
            made.display()
        ));
    }
    let moved = fs::rename(made, file).or_else(|cause| {
        if cause.kind() != io::ErrorKind::CrossesDevices {
            return Err(cause);
        }
        fs::copy(made, file)?;
        fs::File::open(file)?.sync_all()?;
        fs::remove_file(made)
    });
    moved.map_err(|cause| format!("{} to {}: {cause}", made.display(), file.display()))
}

pub(super) async fn restore(
    config: &Config,
    database: Option<&glimpse_sql::Config>,
    file: &Path,
) -> Result<(), String> {
    let root = &config.node.data_dir;
    let root = std::path::absolute(root).unwrap_or_else(|_| root.clone());
    let restored = backup::restore(config, database, file, SystemClock::default().wall()).await;
    let root = root.display();
    let restored = restored.map_err(|error| {
        match matches!(error, BackupError::Registry(_) | BackupError::Store(_)) {
            true => format!(
                "{error}; remove FORMAT, REGISTRY, STORES and registry/ in {root} before you try again"
            ),
            false => error.to_string(),
        }
    })?;
    let mut text = String::new();
    for store in &restored.unfenced {
        text += &format!(
            "store {store:?} denies writes and is not fenced: the old cluster can still change it\n"
        );
    }
    for row in &restored.left_out {
        let (subject, wrong) = (escape_inline(&row.subject), escape_inline(&row.wrong));
        text += &format!("left out: {subject}: {wrong}\n");
    }
    for pending in &restored.spared {
        let url = escape_inline(&redact_url(&pending.location.url));
        text += &format!("was to be deleted, and is left alone: {url}\n");
    }
    text += &format!("a new cluster begins in {root}: now start the node\n");
    print(&text, 0);
    Ok(())
}

fn inspect(file: &Path, output: Output) -> CommandResult {
    let (head, summary) = backup::inspect(file).map_err(|error| error.to_string())?;
    let time = |seconds: u64| timestamp::text(Timestamp(seconds.saturating_mul(1_000_000)));
    let rows = |name: &str| {
        let mut tables = summary.tables.iter();
        tables
            .find(|(table, _)| *table == name)
            .map_or(0, |(_, rows)| *rows)
    };
    let shown = json!({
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
    Ok(show(&shown, output))
}
