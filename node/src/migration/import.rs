//! Imports the registry from a database into a replicated registry, with this node as the first voter.
//!
//! The cluster keeps its identity, stores and members. The other members keep serving the data on their disks until
//! they join. The copy is built in the data directory, where `glimpse serve` may already be waiting for it.

use std::{
    collections::BTreeMap,
    fs,
    net::{TcpStream, ToSocketAddrs as _},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::{
    clock::{Clock as _, SystemClock},
    data_dir::{DataDir, InitialIdentity},
};
use glimpse_cluster::{Cluster, membership_controller};
use glimpse_config::{Config, StoreConfig};
use glimpse_registry::{TABLES, View, mirror::Mirror, moving::CLOSED};
use glimpse_sql::{Finding, Import, MIRROR, UnsupportedStores};
use glimpse_store::file::Owner;
use serde::{Deserialize, Serialize};

use super::{Error, Result, fail_on_findings};

/// How often a waiting node checks whether the import has ended. It is short because all writers are
/// blocked during this time.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How long `registry reopen` waits for a connection to the importing node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The persisted state of an unfinished import.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct ImportState {
    /// A random ID that identifies the import in the database.
    name: u32,
    /// Whether all database rows have been compared with the local copy once and found equal.
    is_compared: bool,
}

/// Options for an import run.
#[derive(Clone, Copy)]
pub(crate) struct ImportOptions {
    pub(crate) cut_over: bool,
    pub(crate) accept_flaws: bool,
}

/// The result of an import run.
#[derive(Default)]
pub(crate) struct Imported {
    /// The number of records of each kind.
    pub(crate) counts: Vec<(&'static str, u64)>,
    /// Rows that cannot be imported unchanged.
    pub(crate) flaws: Vec<Finding>,
    /// The duration of each step.
    pub(crate) times: Vec<(&'static str, Duration)>,
    /// Whether the cut-over is complete, so that the data directory holds the live registry.
    pub(crate) is_cut_over: bool,
}

/// Copies the database records that the data directory does not have yet and, if requested, makes the data directory
/// the live registry. Blocks the thread on disk I/O.
pub(crate) async fn import_registry_from_database(
    config: &Config,
    from: &glimpse_sql::Config,
    options: ImportOptions,
) -> Result<Imported> {
    let started = Instant::now();
    let mut done = Imported::default();
    let (data_dir, mut state) = prepare_registry_import(config, from).await?;

    // Use only two thirds of `registry.table_cache`, to leave memory for the buffer of unwritten changes. That buffer
    // is always full, because the disk never keeps up with an import.
    let name = state.name.to_string();
    let memory = config.registry.table_cache / 3 * 2;
    let raft_id = data_dir.identity().raft_id;
    // Open the cluster membership now, so that anything that would keep the node from starting fails before the
    // cut-over.
    let own_record = Cluster::open(config, &data_dir)?
        .as_ref()
        .and_then(membership_controller::own_record);
    let [mirror, tables] = [MIRROR, TABLES].map(|file| data_dir.registry().join(file));

    let has_closed = Import::has_closed(from, &name).await?;
    if has_closed && tables.exists() {
        // An earlier import closed the database but was interrupted in its final step, so finish that step.
        let imported = Mirror::open(&tables, memory)?;
        done.counts = glimpse_sql::counts(&imported.view())?;
        imported.convert_to_replicated(&tables, raft_id, rand::random())?;
        data_dir.end_import()?;
        done.is_cut_over = true;
        return Ok(done);
    }

    data_dir.mark_database_backed()?;
    if tables.exists() {
        // Remove the stale tables, which must never be mistaken for the result of this import.
        fs::remove_file(&tables)?;
        fs::File::open(data_dir.registry())?.sync_all()?;
    }

    let clock = Arc::new(SystemClock::default());
    let mut import = Import::begin(from, &name, (&mirror, memory), clock).await?;
    import.catch_up().await?;
    done.times.push(("copying", started.elapsed()));
    done.flaws = import.flaws()?;

    if !state.is_compared {
        let started = Instant::now();
        let [differences, flaws] = import.compare().await?;
        fail_on_findings(
            differences,
            "the imported copy differs from the database; nothing was closed",
        )?;
        state.is_compared = true;
        DataDir::save_import(data_dir.root(), &state)?;
        import.catch_up().await?;
        done.flaws = flaws;
        done.times.push(("comparing", started.elapsed()));
    }

    let unreached = find_stores_missing_files(config, &import.view())?;
    done.flaws.extend(unreached.clone());
    done.counts = import.counts()?;
    if own_record.is_none() && import.view().cluster()?.live().next().is_some() {
        let why = "the nodes on this database form a cluster: set node.name and cluster.listen so that this node can \
            reach them";
        return Err(Error::Refused(why.to_owned()));
    }

    if !options.cut_over && !has_closed {
        return Ok(done);
    }
    if !options.accept_flaws && !has_closed {
        let advice = "the new registry would not serve these records as they are: fix them, or pass --accept-problems";
        fail_on_findings([import.flaws()?, unreached].concat(), advice)?;
    }
    if let Some(own_record) = own_record
        && !has_closed
    {
        import.introduce(own_record).await?;
    }

    let started = Instant::now();
    import.close(&closing_reason(&config.node.name)).await?;
    done.counts = import.counts()?;
    let imported = import.into_mirror();
    imported.convert_to_replicated(&mirror, raft_id, rand::random())?;
    data_dir.end_import()?;
    done.times.push(("cutting_over", started.elapsed()));
    done.is_cut_over = true;
    Ok(done)
}

/// Returns what the nodes of a database report once the node `importer` has taken over its registry.
fn closing_reason(importer: &str) -> String {
    format!(
        "the registry has moved from the database to node {importer:?}: set registry.type to \"replicated\" on this node \
         and join that node (docs/migrate.md)"
    )
}

/// Returns a refusal if the node that has imported this closed registry still accepts connections from peers. Blocks.
pub(crate) fn find_running_importer(view: &View) -> glimpse_registry::Result<Option<String>> {
    let reason = view.note(CLOSED)?;
    let cluster = view.cluster()?;
    let mut nodes = cluster.live();
    let Some(importer) = nodes.find(|node| reason == Some(closing_reason(&node.name))) else {
        return Ok(None);
    };

    let (name, address) = (&importer.name, &importer.address);
    let mut resolved = address.to_socket_addrs().into_iter().flatten();
    let is_running =
        resolved.any(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok());
    Ok(is_running.then(|| {
        format!(
            "node {name:?} has imported this registry, and is still running at {address}: stop it and the nodes that have \
             joined it, or the two registries would delete each other's data"
        )
    }))
}

/// Reports file stores in which this node finds none of the files of the oldest images. Locations that name another
/// node as their holder are ignored. Also reports images that have copies only in unsupported stores.
pub(crate) fn find_stores_missing_files(config: &Config, view: &View) -> Result<Vec<Finding>> {
    let images = view.images_from(0, config.registry.page)?;
    let mut is_found = BTreeMap::new();
    for location in images.iter().flat_map(|image| &image.locations) {
        let (Some(path), None) = (location.url.strip_prefix("file://"), location.holder()) else {
            continue;
        };
        let name = Path::new(path).file_name().unwrap_or_default();
        let is_candidate =
            |store: &&StoreConfig| location.store.is_empty() || store.name == location.store;
        let mut directories = config
            .stores
            .iter()
            .filter(is_candidate)
            .flat_map(StoreConfig::weighted_directories);
        *is_found.entry(&location.store).or_insert(false) |=
            directories.any(|(directory, _)| directory.join(name).exists());
    }
    let wrong =
        "this node has none of the store's files: configure the same directory on this node";
    let lacking = is_found.into_iter().filter(|(_, is_found)| !is_found);
    let mut findings = UnsupportedStores::from_records(view)?.findings();
    findings.extend(lacking.map(|(store, _)| Finding::new(format!("store {store:?}"), wrong)));
    Ok(findings)
}

/// Installs Glimpse's triggers in the Glance database, and opens the data directory. The directory must be new or
/// belong to a node that uses this database.
async fn prepare_registry_import(
    config: &Config,
    from: &glimpse_sql::Config,
) -> Result<(DataDir, ImportState)> {
    let root = &config.node.data_dir;
    let now = SystemClock::default().wall();
    let refused = |what| {
        Error::Refused(format!(
            "{} is the data directory of {what}: use a new node.data_dir",
            root.display()
        ))
    };

    let existing = DataDir::inspect(root)?
        .map(|_| DataDir::open(root, now))
        .transpose()?;
    let state = existing.as_ref().map(DataDir::import::<ImportState>);
    let state = state.transpose()?.flatten();
    if state.is_none() && existing.as_ref().is_some_and(DataDir::has_registry) {
        return Err(refused(
            "an existing replicated registry; if an import created it, that import has finished. To run another import",
        ));
    }

    glimpse_sql::require_glance(from).await?;
    glimpse_sql::migrate(from, false).await?;
    let cluster_id = glimpse_sql::identify(from).await?;
    if let Some(data_dir) = &existing
        && data_dir.identity().cluster_id != cluster_id
    {
        return Err(refused("a cluster that does not use this database"));
    }

    for store in &config.stores {
        let owner = Owner {
            cluster: cluster_id.clone(),
            store: store.name.clone(),
        };
        for (directory, _) in store.weighted_directories() {
            owner.claimable(directory, false)?;
        }
    }

    let state = state.unwrap_or_else(|| ImportState {
        name: rand::random(),
        is_compared: false,
    });
    DataDir::save_import(root, &state)?;
    let data_dir = match existing {
        Some(data_dir) => data_dir,
        None => DataDir::open_as(root, now, Some(InitialIdentity::in_cluster(cluster_id)))?,
    };
    Ok((data_dir, state))
}

/// Waits until no import into the data directory is in progress.
pub(crate) async fn wait_for_registry_import(config: &Config) {
    let is_in_progress =
        || !config.registry.is_database() && DataDir::is_importing(&config.node.data_dir);
    if is_in_progress() {
        tracing::info!("waiting for `glimpse registry import --cut-over` to end");
        crate::systemd::notify_systemd_ready(
            "Waiting for `glimpse registry import --cut-over` to end",
        )
        .await;
    }
    while is_in_progress() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
