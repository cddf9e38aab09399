//! `glimpse glance-manage`: the commands of Glance's `glance-manage` that deployment tools run. They need only the
//! database, and can run while Glance or a node serves.

mod purge;

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};

use glimpse_cli::{
    arguments::ConfigAndOutput,
    client::block_on,
    metadefs,
    output::{CommandError, CommandResult, Output, print_message, show},
};
use glimpse_config::Config;
use glimpse_registry::{Error::Rejected, Registry, outcome::Rejection};
use glimpse_sql::{Config as Database, Error, Migrated};
use serde_json::{Value, json};

use self::purge::{DEFAULT_AGE, DEFAULT_IMAGE_AGE, PurgeOptions};
use crate::{migration::ScratchDir, node::backend::open_database_registry};

const DEFAULT_FILE: &str = "/etc/glance/glance-api.conf";

/// The minimum timeout of a statement. Schema changes take longer than a node's requests.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The maximum number of attempts at a migration. It can collide with another at each table and trigger.
const MAX_ATTEMPTS: usize = 64;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The exit code with which Glance's `db check` asks for `db expand`.
const EXIT_NEEDS_MIGRATION: u8 = 3;

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// db sync, db upgrade, db expand, db migrate, db contract, db check, db version, db purge, db purge_images_table
    /// or db load_metadefs; also as db_sync and so on
    #[arg(required = true, value_name = "COMMAND", allow_negative_numbers = true)]
    words: Vec<String>,
    /// The same as --config, whose default is /etc/glance/glance-api.conf for this command
    #[arg(long, value_name = "FILE")]
    config_file: Option<PathBuf>,
    /// glance.conf.d or glance-api.conf.d next to that file, which are read in any case
    #[arg(long, value_name = "DIR")]
    config_dir: Vec<PathBuf>,
    /// Directory of the metadata definitions, which may also follow the command [default: metadefs next to that file]
    #[arg(long, value_name = "DIR")]
    path: Option<PathBuf>,
    #[command(flatten)]
    purge: PurgeOptions,
    /// Options of load_metadefs that only `glimpse metadefs load` supports
    #[arg(long, aliases = ["prefer_new", "overwrite"], hide = true, action = clap::ArgAction::Count)]
    merge: u8,
    #[command(flatten)]
    common: ConfigAndOutput,
}

impl Arguments {
    pub(super) fn run(&self) -> CommandResult {
        let words = Vec::from_iter(self.words.iter().map(String::as_str));
        let (action, rest) = match words.as_slice() {
            ["db", action, rest @ ..] => (*action, rest),
            [word, rest @ ..] => (word.strip_prefix("db_").unwrap_or_default(), rest),
            [] => ("", &[][..]),
        };

        let output = self.common.output();
        match (action, rest) {
            // Glance ignores the version that may follow `sync`.
            ("sync", [_]) | ("sync" | "upgrade" | "expand" | "migrate" | "contract", []) => {
                block_on(sync(&self.database()?, output))
            }
            ("check", []) => block_on(check(&self.database()?, output)),
            ("version", []) => block_on(version(&self.database()?, output)),
            ("purge", [] | [_] | [_, _]) => {
                let limits = self.purge.limits(rest, DEFAULT_AGE)?;
                block_on(purge::purge_rows(&self.database()?, limits, output))
            }
            ("purge_images_table", [] | [_] | [_, _]) => {
                let limits = self.purge.limits(rest, DEFAULT_IMAGE_AGE)?;
                block_on(purge::purge_images(&self.config()?, limits, output))
            }
            ("load_metadefs", [] | [_]) if self.merge == 0 => {
                let path = rest
                    .first()
                    .map(PathBuf::from)
                    .or_else(|| self.path.clone());
                let path = path.unwrap_or_else(|| self.file().with_file_name("metadefs"));
                block_on(load_metadefs(&self.config()?, path, output))
            }
            _ => Err(CommandError::Usage(format!(
                "`{}` is not supported; {}",
                words.join(" "),
                replacement(action)
            ))),
        }
    }

    fn file(&self) -> PathBuf {
        let named = self
            .config_file
            .clone()
            .or_else(|| self.common.config.path());
        named.unwrap_or_else(|| DEFAULT_FILE.into())
    }

    fn config(&self) -> Result<Config, CommandError> {
        let file = self.file();
        let read = ["glance.conf.d", "glance-api.conf.d"].map(|name| file.with_file_name(name));
        if let Some(other) = self
            .config_dir
            .iter()
            .find(|directory| !read.contains(directory))
        {
            return Err(CommandError::Usage(format!(
                "{} is not read: move its files to {}",
                other.display(),
                read[0].display()
            )));
        }

        let mut config = glimpse_glance::load_database_only(&file)?;
        config.registry.timeout = config.registry.timeout.max(TIMEOUT);
        Ok(config)
    }

    fn database(&self) -> Result<Database, CommandError> {
        super::take_over::database(&self.config()?)
    }
}

/// Returns what to do instead of an unsupported command.
fn replacement(action: &str) -> &'static str {
    match action {
        "load_metadefs" => {
            "to change existing namespaces, use `glimpse metadefs load` with --merge or --overwrite"
        }
        "export_metadefs" => "use `glimpse metadefs export`",
        "unload_metadefs" => {
            "delete namespaces with `openstack image metadef namespace delete`, or replace them with \
             `glimpse metadefs load --overwrite`"
        }
        _ => "run it with Glance's own glance-manage",
    }
}

async fn sync(database: &Database, output: Output) -> CommandResult {
    let done = migrate_alongside_others(database).await;
    let done = done.map_err(|cause| format!("{}: {cause}", database.target))?;
    Ok(show(&super::registry::migration_report(done), output))
}

/// Migrates the database, which other hosts may be doing too. A collision means that one of them has made progress, so
/// only an error that repeats is final.
async fn migrate_alongside_others(database: &Database) -> Result<Migrated, Error> {
    let mut last_error = String::new();
    for _ in 1..MAX_ATTEMPTS {
        match glimpse_sql::migrate_unattended(database).await {
            Err(error) if error.to_string() != last_error => last_error = error.to_string(),
            result => return result,
        }
        tokio::time::sleep(RETRY_DELAY.mul_f64(1.0 + rand::random::<f64>())).await;
    }
    glimpse_sql::migrate_unattended(database).await
}

async fn check(database: &Database, output: Output) -> CommandResult {
    let (code, message) = match glimpse_sql::identify(database).await {
        Ok(_) => (0, "the database is up to date".to_owned()),
        Err(Error::Schema(why)) => (EXIT_NEEDS_MIGRATION, why),
        Err(cause) => return Err(format!("{}: {cause}", database.target).into()),
    };
    Ok(
        output.print(&json!({"ok": code == 0, "message": message}), code, || {
            format!("{message}\n")
        }),
    )
}

async fn version(database: &Database, output: Output) -> CommandResult {
    let revisions = glimpse_sql::glance_revisions(database).await;
    let revisions = revisions.map_err(|cause| format!("{}: {cause}", database.target))?;
    if revisions.is_empty() {
        print_message("the database has no schema; run `glance-manage db sync`");
    }
    let text = Vec::from_iter(revisions.iter().map(|revision| format!("{revision}\n"))).concat();
    Ok(output.print(&revisions, 0, || text))
}

/// Runs `work` on the registry in the database, with a temporary copy of its records.
async fn with_registry(
    config: &Config,
    work: impl AsyncFnOnce(&Registry) -> CommandResult,
) -> CommandResult {
    let scratch = ScratchDir::new(config)
        .map_err(|cause| format!("cannot create a temporary directory: {cause}"))?;
    let (root, _) = scratch.new_path_with_memory_budget();
    let registry = open_database_registry(config, &root)
        .await
        .map_err(|cause| cause.to_string())?;

    let result = work(&registry).await;
    registry.stop().await.map_err(|cause| cause.to_string())?;
    result
}

/// Creates the namespaces in `path` that the database lacks.
async fn load_metadefs(config: &Config, path: PathBuf, output: Output) -> CommandResult {
    // The tools name a directory of Glance's own image, and a deployment must not fail for lack of it.
    if is_missing_or_empty(&path) {
        print_message(&format!(
            "{} has no metadata definitions, so none are loaded",
            path.display()
        ));
        return Ok(output.print(&json!([]), 0, String::new));
    }

    with_registry(config, async |registry| {
        let create = async |_: &str, file: Value| -> Result<&'static str, CommandError> {
            let command = glimpse_api::create_namespace_command(&file, &config.limits)?;
            match registry.change_namespace(command).await {
                Ok(_) => Ok("created"),
                Err(Rejected(Rejection::NamespaceExists)) => Ok("skipped"),
                Err(cause) => Err(cause.to_string().into()),
            }
        };
        metadefs::load_files(&[path], output, create).await
    })
    .await
}

fn is_missing_or_empty(directory: &Path) -> bool {
    match directory.read_dir() {
        Ok(mut entries) => entries.next().is_none(),
        Err(cause) => cause.kind() == ErrorKind::NotFound,
    }
}
