//! `glimpse cluster snapshot`: saves, inspects and restores backups of the registry.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::Subcommand;
use glimpse_cli::{
    arguments::{ConfigFile, EXIT_USAGE, OutputFormat},
    output::{Output, fail, print, print_json, table},
    status,
};
use glimpse_config::Config;
use glimpse_host::{clock::SystemClock, terminal::escape_inline, timestamp};
use glimpse_http::outbound::redact_url;
use glimpse_registry::{image::Timestamp, snapshot::RescueLosses};
use glimpse_replication::Clock as _;
use serde_json::json;

use crate::backup::{self, BackupError, Restored};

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

pub(super) fn run(command: &SnapshotCommand) -> ExitCode {
    let now = SystemClock::default().wall();
    let done = match command {
        SnapshotCommand::Inspect { file, output } => return inspect(file, output.output),
        SnapshotCommand::Save {
            file,
            salvage,
            skip_damaged,
            config,
        } => match config.load() {
            Err(error) => return fail(EXIT_USAGE, &error),
            Ok(config) if *skip_damaged => {
                // redb may panic on a damaged page. The salvage continues without that page.
                std::panic::set_hook(Box::new(|panic| {
                    let cause = panic.payload_as_str().unwrap_or_default();
                    eprintln!("glimpse: a page of the tables cannot be read: {cause}");
                }));
                return match backup::salvage_damaged(&config, file, now) {
                    Ok(left_out) => print(describe(&left_out).as_bytes(), 0),
                    Err(error) => fail(
                        1,
                        &format!(
                            "{error}. Nothing was saved. The stores still have the data of each image under its id"
                        ),
                    ),
                };
            }
            Ok(config) if *salvage => {
                let saved = backup::salvage(&config, file, now);
                saved.map(drop).map_err(|error| error.to_string())
            }
            Ok(config) => save(&config, file),
        },
        SnapshotCommand::Restore { file, config } => match config.load() {
            Err(error) => return fail(EXIT_USAGE, &error),
            Ok(config) if config.registry.is_database() => {
                Err("registry.type is a database: `glimpse registry restore` fills one".to_owned())
            }
            Ok(config) => {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build();
                let runtime = runtime.map_err(|cause| cause.to_string());
                runtime.and_then(|runtime| runtime.block_on(restore(&config, None, file)))
            }
        },
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(cause) => fail(1, &cause),
    }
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
    let answer = status::call(config, "POST /snapshot", SNAPSHOT_TIMEOUT)?;
    let path = match &answer {
        (200, answer) => answer.get("path").and_then(|path| path.as_str()),
        (_, answer) => {
            let cause = answer.get("error").and_then(|cause| cause.as_str());
            return Err(cause.unwrap_or("the node has written nothing").to_owned());
        }
    };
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
    if let Ok(Restored {
        spared,
        left_out,
        unfenced,
    }) = &restored
    {
        for store in unfenced {
            let said = format!(
                "store {store:?} denies writes and is not fenced: the old cluster can still change it\n"
            );
            print(said.as_bytes(), 0);
        }
        for row in left_out {
            let said = format!(
                "left out: {}: {}\n",
                escape_inline(&row.subject),
                escape_inline(&row.wrong)
            );
            print(said.as_bytes(), 0);
        }
        for pending in spared {
            let said = format!(
                "was to be deleted, and is left alone: {}\n",
                escape_inline(&redact_url(&pending.location.url))
            );
            print(said.as_bytes(), 0);
        }
        let said = format!(
            "a new cluster begins in {}: now start the node\n",
            root.display()
        );
        print(said.as_bytes(), 0);
    }
    restored.map(drop).map_err(|error| {
        let half = matches!(error, BackupError::Registry(_) | BackupError::Store(_));
        let root = root.display();
        match half {
            true => format!(
                "{error}; remove FORMAT, REGISTRY, STORES and registry/ in {root} before you try again"
            ),
            false => error.to_string(),
        }
    })
}

fn inspect(file: &Path, output: Output) -> ExitCode {
    let (head, summary) = match backup::inspect(file) {
        Ok(found) => found,
        Err(error) => return fail(1, &error),
    };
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
    match output {
        Output::Json => print_json(&shown, 0),
        Output::Table => print(table(&shown).as_bytes(), 0),
    }
}
