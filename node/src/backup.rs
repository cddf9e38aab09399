//! Backup and restore of the registry. A backup is a single file: a JSON header line followed by the snapshot.
//!
//! A node can write a backup while it is serving. A restore creates a new cluster with the images and stores of the old
//! one, and marks the store directories as owned by it. Once an operator confirms that it replaces the old cluster, the
//! remote stores are fenced (`stores::fence`), so that any old nodes that are still running cannot modify them.

pub(crate) mod image;
pub(crate) mod opened;

use std::{
    ffi::OsStr,
    fs,
    io::{self, BufReader, BufWriter, Read, Write as _},
    os::unix::{ffi::OsStrExt as _, fs::DirBuilderExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use glimpse_base::{
    data_dir::{DataDir, DataDirError, InitialIdentity, StoreRoots},
    whole_file::{self, IfExists},
};
use glimpse_config::Config;
pub(crate) use glimpse_data::records::snapshots::header::Head;
use glimpse_data::stores::{fence, server};
use glimpse_model::image::{Location, PendingDelete};
use glimpse_registry::{
    Registry,
    cluster::{confirm_losses, unconfirmed_losses},
    lost_changes,
    mirror::Mirror,
    note::Note,
    restoring::{ADMINS_ONLY, UNCONFIRMED},
    snapshot::{self, Summary},
};
use glimpse_replication::transport::Snapshot;
use glimpse_store::{
    Store, StoreError,
    file::{NotOurs, Owner, is_in_use},
};
use percent_encoding::percent_decode_str;

use crate::migration::{self, ScratchDir, export};

/// The name of the backup file that a running node writes to its data directory. `glimpse cluster snapshot` then moves
/// the file to its destination.
pub(crate) const MADE: &str = "SNAPSHOT";
/// The size of the read and write buffers, in bytes.
const BUFFER_BYTES: usize = 1 << 20;

/// An error in writing, reading or restoring a backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    /// An I/O error on the backup file or in the data directory.
    #[error("{}: {cause}", path.display())]
    Io {
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The file is not a backup, or has an unsupported format version.
    #[error("{}: the file is not a snapshot, or this version does not support its format", path.display())]
    Unknown {
        /// The path of the file.
        path: PathBuf,
    },
    /// The backup is corrupt.
    #[error("{}: {cause}", path.display())]
    Damaged {
        /// The path of the backup.
        path: PathBuf,
        /// The corruption that was found.
        cause: glimpse_replication::Fault,
    },
    /// A data directory already exists, and the restore would overwrite it.
    #[error("{} is already a data directory: move it away first", path.display())]
    There {
        /// The path of the data directory.
        path: PathBuf,
    },
    /// The data directory could not be opened or updated.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The registry could not be opened or restored.
    #[error("registry: {0}")]
    Registry(#[from] glimpse_registry::OpenError),
    /// A database error, as a human-readable message.
    #[error("{0}")]
    Database(String),
    /// A remote store did not respond to the check before the restore.
    #[error(
        "store {store:?}: {cause}. Nothing was restored: retry when the store is available, or remove it from the \
         configuration"
    )]
    Unreachable {
        /// The name of the store.
        store: String,
        /// The store's error.
        cause: StoreError,
    },
    /// A remote store could not be fenced against the old cluster.
    #[error(
        "store {store:?} cannot be fenced against the old cluster: {cause}. These stores are fenced already: {fenced:?}. Remove the new data directory and restore again"
    )]
    Fence {
        /// The name of the store.
        store: String,
        /// The store's error.
        cause: StoreError,
        /// The stores that the old cluster can no longer change.
        fenced: Vec<String>,
    },
    /// A store directory could not be claimed for the new cluster.
    #[error(transparent)]
    Store(#[from] NotOurs),
}

fn map_io_error_with_path(path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.to_owned();
    move |cause| BackupError::Io { path, cause }
}

/// Writes a backup to `path`, which must not exist, and returns its size in bytes. The file appears whole or not at
/// all. Blocks.
pub(crate) fn write(
    path: &Path,
    cluster_id: &str,
    node: &str,
    stores: StoreRoots,
    registry: &dyn Snapshot,
) -> Result<u64, BackupError> {
    let taken_at = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let head = Head::new(cluster_id, node, taken_at.as_secs(), stores);
    // Make the file private, because image locations may contain credentials.
    let written = whole_file::write(path, whole_file::PRIVATE, IfExists::Fail, |file| {
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, file);
        out.write_all(&head.to_line()?)?;
        io::copy(&mut *registry.read()?, &mut out)?;
        out.flush()?;
        Ok(out.get_ref().metadata()?.len())
    });
    written.map_err(map_io_error_with_path(path))
}

/// Removes the node's previous backup from its data directory, and any that a crash has left unfinished. Blocks.
pub(crate) fn remove_previous(data_dir: &Path) {
    for entry in fs::read_dir(data_dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name == MADE || (name.starts_with("unfinished-") && name.ends_with(".part")) {
            drop(fs::remove_file(entry.path()));
        }
    }
}

/// Opens a backup and returns its header and a reader for the snapshot that follows.
pub(crate) fn open_backup(path: &Path) -> Result<(Head, impl Read + use<>), BackupError> {
    let mut from = BufReader::with_capacity(
        BUFFER_BYTES,
        opened::open(path).map_err(map_io_error_with_path(path))?,
    );
    let head = Head::read(&mut from).map_err(map_io_error_with_path(path))?;
    let unknown = || BackupError::Unknown {
        path: path.to_owned(),
    };
    Ok((head.ok_or_else(unknown)?, from))
}

/// Reads and verifies a whole backup, and returns its header and a summary. Blocks.
pub(crate) fn inspect(path: &Path) -> Result<(Head, Summary), BackupError> {
    let (head, mut from) = open_backup(path)?;
    let summary = snapshot::inspect(&mut from).map_err(|cause| BackupError::Damaged {
        path: path.to_owned(),
        cause,
    })?;
    Ok((head, summary))
}

/// What a restore skipped or could not do.
pub(crate) struct Restored {
    /// Deletions that were pending in the old cluster and are not carried out.
    pub spared: Vec<PendingDelete>,
    /// Soft-deleted rows that the new cluster's database cannot hold.
    pub left_out: Vec<glimpse_sql::Finding>,
    /// Remote stores that could not be fenced because the new cluster has no write access. The old cluster can still
    /// modify them.
    pub unfenced: Vec<String>,
}

/// Creates the data directory for the first node of a new cluster from a backup, and transfers the stores to that
/// cluster. If `database` is given, it must be empty, and the registry is restored into it. Unless `is_confirmed`,
/// everything that the old cluster may still be using stays unchanged until [`confirm`]. Blocks.
pub(crate) async fn restore_cluster(
    config: &Config,
    database: Option<&glimpse_sql::Config>,
    path: &Path,
    now: Duration,
    is_confirmed: bool,
) -> Result<Restored, BackupError> {
    let root = &config.node.data_dir;
    let existing_id = DataDir::inspect(root)?.map(|(identity, _)| identity.cluster_id);
    if existing_id.is_some() && database.is_none() {
        return Err(BackupError::There { path: root.clone() });
    }

    // Verify the backup before creating anything.
    inspect(path)?;
    let (head, mut from) = open_backup(path)?;

    let mut directories = Vec::new();
    for store in &config.stores {
        for (directory, _) in store.weighted_directories() {
            if !is_confirmed && is_in_use(directory) {
                let cause = io::Error::other(
                    "a running node uses this directory, so nothing was restored. To replace that node, stop it \
                     first. For a drill, configure a copy of the directory",
                );
                return Err(map_io_error_with_path(directory)(cause));
            }
            directories.push((&store.name, directory));
        }
    }

    let owner = |cluster: &str, store: &str| Owner {
        cluster: cluster.to_owned(),
        store: store.to_owned(),
    };
    let founder = match database {
        // Derive the cluster ID deterministically, so that a retry can resume an earlier attempt.
        Some(database) => {
            let seed = format!("{} {} {}", head.cluster_id, head.taken_at, database.target);
            let hash = blake3::hash(seed.as_bytes());
            let bytes = hash.as_bytes().first_chunk().copied().unwrap_or_default();
            let id = uuid::Builder::from_custom_bytes(bytes).into_uuid();
            InitialIdentity::in_cluster(id.to_string())
        }
        None => InitialIdentity::of_new_cluster(),
    };
    if existing_id.is_some_and(|cluster_id| cluster_id != founder.cluster_id) {
        return Err(BackupError::There { path: root.clone() });
    }

    directories.retain(|(store, directory)| {
        let claimable = owner(&founder.cluster_id, store).claimable(directory, true);
        !matches!(claimable, Ok(false))
    });
    for (store, directory) in &directories {
        match owner(&head.cluster_id, store).claimable(directory, true) {
            // A node cannot read a directory without owning it, so this decision cannot wait until the node runs.
            Ok(false) if !is_confirmed && fence::may_be_shared(directory, root) => {
                let cause = io::Error::other(
                    "the original cluster may still be using this shared directory, so nothing was restored. To \
                     replace that cluster, run `glimpse restore FILE --confirm`. For a drill, use a copy of the \
                     directory, and empty the copy's .glimpse-store",
                );
                return Err(map_io_error_with_path(directory)(cause));
            }
            // A directory that is missing or has no owner is claimed or rejected when the node starts.
            Ok(_) | Err(NotOurs::Unmarked { .. }) => {}
            Err(problem) => return Err(problem.into()),
        }
    }

    let raft_id = founder.raft_id;
    let cluster_id = founder.cluster_id.clone();
    let servers = open_remote_stores(config, &head.cluster_id, &cluster_id).await?;

    // Each node may have used different store directories, so also collect directories from the images' `file://` URLs.
    let mut roots = head.stores.clone();
    let mut collect_root = |location: &Location| {
        if let Some(path) = location.url.strip_prefix("file://") {
            let path: Vec<u8> = percent_decode_str(path).collect();
            let root = Path::new(OsStr::from_bytes(&path)).parent();
            let known = roots.entry(location.store.clone()).or_default();
            if let Some(root) = root.filter(|root| !known.iter().any(|known| known == root)) {
                known.push(root.to_owned());
            }
        }
    };

    let mut replaced = vec![head.cluster_id.clone()];
    let mut mark = |earlier: Option<String>| {
        replaced.extend(earlier);
        (!is_confirmed).then(|| replaced.join(" "))
    };
    let mut restore = |dir: &Path| {
        snapshot::restore(
            dir,
            raft_id,
            rand::random(),
            glimpse_base::Timestamp(0).plus(now),
            &mut from,
            &mut collect_root,
            &mut mark,
        )
    };
    let failed = |error: migration::Error| BackupError::Database(error.format_with_findings());
    let mut filled = None;
    let (made, spared) = match database {
        Some(database) => {
            let scratch = ScratchDir::new(config).map_err(|cause| failed(cause.into()))?;
            let (export, spared) = restore_into_database(&scratch, database, &cluster_id, restore)
                .await
                .map_err(failed)?;
            filled = Some((export, scratch));
            let made = DataDir::open_as(root, now, Some(founder))?;
            made.mark_database_backed()?;
            (made, spared)
        }
        None => {
            let made = DataDir::open_as(root, now, Some(founder))?;
            // Record that this directory has a registry before restoring it. If the restore is interrupted, a node
            // started here then reports a missing registry instead of starting empty.
            made.mark_registry_created()?;
            let spared = restore(&made.registry())?;
            (made, spared)
        }
    };
    made.save_store_roots(&roots)?;

    // Fence the stores last, because from then on the old cluster cannot write to them.
    let unfenced = if is_confirmed {
        fence_remote_stores(&servers, &replaced.join(" "), &cluster_id).await?
    } else {
        Vec::new()
    };
    for (store, directory) in &directories {
        owner(&head.cluster_id, store).transfer_to(directory, &owner(&cluster_id, store))?;
    }

    let mut left_out = Vec::new();
    if let Some((export, _scratch)) = filled {
        left_out = export.left_out().to_vec();
        export.open().await.map_err(|cause| failed(cause.into()))?;
    }
    Ok(Restored {
        spared,
        left_out,
        unfenced,
    })
}

/// Confirms that a running, restored cluster replaces the original, and accepts the changes that its registry has lost.
/// Returns the stores that could not be fenced for lack of write access, or `None` if there was nothing to confirm.
pub(crate) async fn confirm(
    config: &Config,
    registry: &Registry,
    cluster_id: &str,
) -> anyhow::Result<Option<Vec<String>>> {
    // The time comes first, because hosts can take their lost holds again only while it or an unconfirmed loss is recorded.
    let view = registry.read().await?;
    let has_loss = view.note(UNCONFIRMED)?.is_some() || !unconfirmed_losses(&view)?.is_empty();
    drop(view);
    if has_loss {
        let now = registry.shared_clock();
        Note::new(lost_changes::LAST_LOSS)
            .put(registry, &now)
            .await?;
    }

    let images = lost_changes::confirm(registry).await?;
    if images > 0 {
        tracing::warn!(
            images,
            "an operator accepted that the database has lost changes"
        );
    }
    let has_lost_writes = confirm_losses(registry).await?;
    if has_lost_writes {
        tracing::warn!("an operator accepted that the cluster has lost writes");
    }
    let Some(replaced) = registry.read().await?.note(UNCONFIRMED)? else {
        return Ok((images > 0 || has_lost_writes).then(Vec::new));
    };

    // Fence first, so that the two clusters never write to a store at the same time.
    let fenced = match open_remote_stores(config, cluster_id, cluster_id).await {
        Ok(servers) => fence_remote_stores(&servers, &replaced, cluster_id).await,
        Err(error) => Err(error),
    };
    if let Err(
        BackupError::Unreachable { store, cause } | BackupError::Fence { store, cause, .. },
    ) = &fenced
    {
        anyhow::bail!(
            "store {store:?} cannot be fenced: {cause}. Confirm again when it is available"
        );
    }
    let unfenced = fenced?;

    registry.put_note(ADMINS_ONLY, None).await?;
    registry.put_note(UNCONFIRMED, None).await?;
    tracing::warn!(
        replaced,
        "an operator confirmed that this cluster replaces the original"
    );
    Ok(Some(unfenced))
}

/// Opens the remote stores for the cluster `new`, and fails if any of them does not respond. Changes nothing.
async fn open_remote_stores(
    config: &Config,
    old: &str,
    new: &str,
) -> Result<Vec<(String, Arc<dyn Store>)>, BackupError> {
    let mut servers = Vec::new();
    for store in &config.stores {
        if matches!(store.kind.as_str(), "file" | "http") {
            continue;
        }
        let failed = |cause| BackupError::Unreachable {
            store: store.name.clone(),
            cause,
        };
        let driver = server::open(store, new).map_err(failed)?;
        match fence::find(driver.as_ref(), old).await {
            Ok(_) | Err(StoreError::Denied(_)) => servers.push((store.name.clone(), driver)),
            Err(cause) => return Err(failed(cause)),
        }
    }
    Ok(servers)
}

/// Fences the stores, so that the clusters in the space-separated list `old` can no longer modify them. Returns the
/// stores that could not be fenced for lack of write access.
async fn fence_remote_stores(
    servers: &[(String, Arc<dyn Store>)],
    old: &str,
    new: &str,
) -> Result<Vec<String>, BackupError> {
    let mut fenced = Vec::new();
    let mut unfenced = Vec::new();
    for (name, driver) in servers {
        let written = async {
            for cluster in old.split(' ') {
                fence::write_fence(driver.as_ref(), cluster, new).await?;
            }
            Ok::<(), StoreError>(())
        };
        match written.await {
            Ok(()) => fenced.push(name.clone()),
            Err(StoreError::Denied(_)) => unfenced.push(name.clone()),
            Err(cause) => {
                return Err(BackupError::Fence {
                    store: name.clone(),
                    cause,
                    fenced,
                });
            }
        }
    }
    Ok(unfenced)
}

/// Has `restore` build a registry in a scratch directory, and copies that registry into an empty database. Nodes cannot
/// use the database until the caller calls `open` on the returned export.
async fn restore_into_database<T>(
    scratch: &ScratchDir,
    database: &glimpse_sql::Config,
    cluster_id: &str,
    restore: impl FnOnce(&Path) -> Result<T, glimpse_registry::OpenError>,
) -> migration::Result<(glimpse_sql::Export, T)> {
    let (dir, memory) = scratch.new_path_with_memory_budget();
    let restored = restore(&dir)?;
    let tables = Mirror::open(&dir.join(glimpse_registry::TABLES), memory)?;
    let if_refused = "the database rejected these records and must be recreated: restore to a replicated registry, \
        fix them there, and export that registry";
    let export = export::export_and_verify_registry(
        database,
        cluster_id,
        &tables.view(),
        scratch,
        if_refused,
    )
    .await?;
    Ok((export, restored))
}

/// Writes a backup from the data directory of a stopped node, including every entry of its log. This is for clusters
/// that have permanently lost quorum. The data directory is not modified. Blocks.
pub(crate) fn salvage(config: &Config, path: &Path, now: Duration) -> Result<u64, BackupError> {
    let open = |dir: &Path, scratch: &Path| {
        let salvaged = snapshot::salvage(dir, &scratch.join(glimpse_registry::TABLES))?;
        Ok((salvaged, ()))
    };
    back_up_stopped_node(config, path, now, open).map(|(size, ())| size)
}

/// Writes a backup from a stopped node as [`salvage`] does, but skips damaged table rows and reports them. Blocks.
pub(crate) fn salvage_damaged(
    config: &Config,
    path: &Path,
    now: Duration,
) -> Result<snapshot::RescueLosses, BackupError> {
    back_up_stopped_node(config, path, now, snapshot::salvage_damaged).map(|(_, left_out)| left_out)
}

/// Writes a backup of the registry that `open` salvages. `open` receives the registry directory and an empty private
/// scratch directory next to `path`.
fn back_up_stopped_node<T>(
    config: &Config,
    path: &Path,
    now: Duration,
    open: impl FnOnce(&Path, &Path) -> Result<(snapshot::Salvaged, T), glimpse_registry::OpenError>,
) -> Result<(u64, T), BackupError> {
    let root = &config.node.data_dir;
    if DataDir::inspect(root)?.is_none() {
        let cause = io::Error::other("there is no data directory");
        return Err(map_io_error_with_path(root)(cause));
    }
    let data_dir = DataDir::open(root, now)?;
    let mut scratch = path.as_os_str().to_owned();
    scratch.push(format!(".{:016x}", rand::random::<u64>()));
    let scratch = PathBuf::from(scratch);
    let made = fs::DirBuilder::new().mode(0o700).create(&scratch);
    made.map_err(map_io_error_with_path(&scratch))?;
    let opened = open(&data_dir.registry(), &scratch).map_err(BackupError::from);
    let written = opened.and_then(|(view, losses)| {
        let (cluster, stores) = (&data_dir.identity().cluster_id, data_dir.store_roots()?);
        let size = write(path, cluster, &config.node.name, stores, &view)?;
        Ok((size, losses))
    });
    drop(fs::remove_dir_all(&scratch));
    written
}
