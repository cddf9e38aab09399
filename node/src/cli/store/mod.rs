//! `glimpse store`: accesses the configured stores directly, with this process's permissions and without going through
//! a node.

mod check;
pub(super) mod get;
mod opened_store;
mod probe;
mod raw_copies;
mod step;

use std::{cmp::Reverse, path::PathBuf, process::ExitCode};

use clap::{Args, Subcommand};
use futures_util::future::join_all;
use glimpse_cli::{
    arguments::ConfigAndOutput,
    output::{CommandError, CommandResult, Output, columns_with_header, show},
};
use glimpse_config::{Config, StoreConfig};
use glimpse_store::{Capabilities, Store, StoreError};
use serde::Serialize;
use serde_json::json;
use tokio::runtime::Runtime;

use self::opened_store::OpenedStore;
use super::service_user;

#[derive(Debug, Args)]
pub(super) struct StoreCommand {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: ConfigAndOutput,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the stores by priority, with their capabilities, address and reachability
    #[command(after_help = "Example:\n  glimpse store list -c glimpse.toml")]
    List,
    /// Test every operation that the node needs from its stores; exit code 1 if one fails
    ///
    /// Writes, reads, lists and deletes test objects, under keys that no image can have. The report names the
    /// permission that a denied step needs, and any test object that could not be removed. Run it as the node's user,
    /// in the node's working directory.
    #[command(after_help = "Examples:
  glimpse store check -c glimpse.toml
  glimpse store check ceph -c glimpse.toml")]
    Check {
        /// Name of the store to test [default: all stores]
        name: Option<String>,
    },
    /// Show the store of a location, the object's size, and whether it has clones
    #[command(after_help = "Example:
  glimpse store stat file:///var/lib/glimpse/glimpse-data/images/IMAGE_ID -c glimpse.toml")]
    Stat {
        /// The object's location
        url: String,
    },
    /// Copy an object into a new file, for example one that `glimpse doctor` lists as quarantined
    #[command(after_help = "Example:
  glimpse store get file:///var/lib/glimpse/glimpse-data/images/IMAGE_ID disk.img -c glimpse.toml")]
    Get {
        /// The object's location
        url: String,
        /// The file to create
        file: PathBuf,
    },
    /// List or remove the raw copies of qcow2 images in the RBD stores; exit code 1 if a store or a removal fails
    ///
    /// Reads only the pools, so it also works after `glimpse registry unmigrate`, and includes the copies of any other
    /// Glimpse cluster in the same pool. Clones keep their data. A running node makes a new copy when a consumer needs one.
    #[command(after_help = "Examples:
  glimpse store raw-copies -c glimpse.toml
  glimpse store raw-copies --remove unused -c glimpse.toml")]
    RawCopies(raw_copies::Arguments),
}

pub(super) fn run_store_subcommand(command: &StoreCommand) -> CommandResult {
    let file = command.common.config.or_packaged_config();
    let is_check = matches!(command.action, Action::Check { .. } | Action::List);
    if is_check {
        service_user::enter_working_directory(file.path().as_deref());
    }
    let config = file.load_node()?;
    if is_check {
        service_user::limit_access(&config);
    }

    let mut stores = Vec::from_iter(&config.stores);
    stores.sort_by_key(|store| Reverse(store.weight));
    if let Action::Check { name: Some(name) } = &command.action {
        let all = Vec::from_iter(stores.iter().map(|store| &*store.name)).join(", ");
        stores.retain(|store| store.name == *name);
        if stores.is_empty() {
            let message = format!("there is no store {name:?}; the configured stores are {all}");
            return Err(CommandError::Usage(message));
        }
    }
    let runtime = Runtime::new().map_err(|cause| format!("cannot start threads: {cause}"))?;
    let _notice = glimpse_cli::progress::WaitNotice::start("the stores");
    let result = runtime.block_on(run_store_action(command, &config, &stores));
    // Do not wait for blocking calls, because a call to a hung disk or storage cluster may never return.
    runtime.shutdown_background();
    result
}

async fn run_store_action(
    command: &StoreCommand,
    config: &Config,
    stores: &[&StoreConfig],
) -> CommandResult {
    let mut opened_stores = Vec::new();
    for store in stores {
        opened_stores.extend(OpenedStore::open_all(config, store));
    }
    let output = command.common.output();
    match &command.action {
        Action::List => Ok(list_stores(&opened_stores, output).await),
        Action::Check { .. } => Ok(check::run_store_checks(&opened_stores, output).await),
        Action::RawCopies(arguments) => raw_copies::run(&opened_stores, arguments, output).await,
        Action::Stat { url } => {
            let (opened, _, size, clones) = find_store_holding_object(&opened_stores, url).await?;
            let found = json!({"store": opened.config.name, "type": opened.config.kind, "where": opened.description, "size": size, "clones": clones});
            Ok(show(&found, output))
        }
        Action::Get { url, file } => {
            opened_stores.push(OpenedStore::open_staging(config));
            let (_, store, size, _) = find_store_holding_object(&opened_stores, url).await?;
            get::download_object_to_file(store, url, size, file, |_| Ok(())).await?;
            let report = json!({"file": file.to_string_lossy(), "bytes": size});
            Ok(output.print(&report, 0, String::new))
        }
    }
}

/// One row of `glimpse store list`.
#[derive(Serialize)]
struct StoreRow<'a> {
    name: &'a str,
    r#type: &'a str,
    weight: i64,
    default: bool,
    capabilities: Vec<&'static str>,
    r#where: &'a str,
    /// Whether the store responds, or `None` if it has no server or directory to probe.
    answers: Option<bool>,
    error: Option<String>,
}

impl<'a> StoreRow<'a> {
    async fn new(opened: &'a OpenedStore) -> Self {
        let reached = opened.probe().await;
        Self {
            name: &opened.config.name,
            r#type: &opened.config.kind,
            weight: opened.config.weight,
            default: opened.config.default,
            capabilities: opened
                .store
                .iter()
                .flat_map(|store| store_capability_names(store.capabilities()))
                .collect(),
            r#where: &opened.description,
            answers: reached.as_ref().map(Result::is_ok),
            error: reached.and_then(Result::err).map(|error| error.to_string()),
        }
    }

    fn table_cells(&self) -> Vec<String> {
        let yes_or_not = |yes| if yes { "yes" } else { "-" }.to_owned();
        vec![
            self.name.to_owned(),
            self.r#type.to_owned(),
            self.weight.to_string(),
            yes_or_not(self.default),
            self.capabilities.join(","),
            self.r#where.to_owned(),
            match &self.error {
                Some(error) => format!("no: {error}"),
                None => yes_or_not(self.answers.is_some()),
            },
        ]
    }
}

fn store_capability_names(can: Capabilities) -> impl Iterator<Item = &'static str> {
    let all = [
        (true, "read"),
        (can.random_access, "range"),
        (can.writable, "write"),
        (can.thin, "thin"),
        (can.clones, "clones"),
    ];
    all.into_iter()
        .filter_map(|(has, word)| has.then_some(word))
}

async fn list_stores(opened_stores: &[OpenedStore], output: Output) -> ExitCode {
    let listed = join_all(opened_stores.iter().map(StoreRow::new)).await;
    let header = "NAME TYPE WEIGHT DEFAULT CAPABILITIES WHERE REACHABLE";
    let rows = listed.iter().map(StoreRow::table_cells);
    output.print(&listed, 0, || columns_with_header(header, rows))
}

/// Finds the store that holds the object at `url`, and returns it with the object's size and whether it has clones. The
/// error omits the URL, which may contain credentials.
async fn find_store_holding_object<'a>(
    opened_stores: &'a [OpenedStore],
    url: &str,
) -> Result<(&'a OpenedStore, &'a dyn Store, u64, bool), CommandError> {
    let stat =
        async |store: &dyn Store| Ok((store.stat(url).await?.size, store.has_clones(url).await?));
    let mut failed = Vec::new();
    let mut skipped = String::new();
    for opened in opened_stores {
        let name = &opened.config.name;
        match &opened.store {
            Err(error) => skipped += &format!("\nstore {name:?} was skipped: {error}"),
            Ok(store) => match stat(store.as_ref()).await {
                Ok((size, clones)) => return Ok((opened, store.as_ref(), size, clones)),
                Err(StoreError::BadLocation) => {}
                // Try the other stores too, because two Ceph clusters can each have a pool of this name.
                Err(error) => failed.push(format!("store {name:?}: {error}")),
            },
        }
    }
    if failed.is_empty() {
        let scope = if skipped.is_empty() {
            ""
        } else {
            " that could be opened"
        };
        Err(format!("this location belongs to no configured store{scope}{skipped}").into())
    } else {
        Err(failed.join("\n").into())
    }
}
