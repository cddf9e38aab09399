//! Backups of the registry: one file with a line of JSON that says what it is, and the snapshot behind it.
//!
//! A running node writes one while it works. A restore begins a new cluster with the images and the stores of the old one.
//! It marks the directories as the new cluster's and fences the stores on servers (`stores::fence`), so that nodes of the old
//! cluster that still run cannot change them.

use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    io::{self, BufRead as _, BufReader, BufWriter, Read, Write as _},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{DirBuilderExt as _, OpenOptionsExt as _},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use glimpse_registry::{
    image::{Location, PendingDelete},
    mirror::Mirror,
    snapshot::{self, Summary},
};
use glimpse_replication::transport::Snapshot;
use glimpse_store::{
    Store, StoreError,
    file::{NotOurs, Owner},
};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use crate::{
    config::Config,
    data_dir::{DataDir, DataDirError, Founder, StoreRoots},
    moving::{self, Scratch, export},
    stores::{fence, server},
};

/// What a running node calls one that it makes in its data directory, from where `glimpse cluster` takes it.
pub const MADE: &str = "SNAPSHOT";
/// The version of the first line.
const VERSION: u32 = 1;
/// Bytes of it at most.
const LINE: u64 = 1 << 20;
/// Bytes that are written or read at once.
const BUFFER: usize = 1 << 20;

/// What a backup says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// Of this line.
    pub glimpse_backup: u32,
    /// The cluster that it is of.
    pub cluster_id: String,
    /// `node.name` of the node that made it.
    pub node: String,
    /// Of its program.
    pub program: String,
    /// Seconds since the Unix epoch.
    pub taken_at: u64,
    /// The directories that its stores have had.
    pub stores: StoreRoots,
}

/// Why a backup is not made, read or restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file, or one of the data directory.
    #[error("{}: {cause}", path.display())]
    Io {
        /// Which.
        path: PathBuf,
        /// Why.
        cause: io::Error,
    },
    /// It is no backup, or another version's.
    #[error("{}: this is no backup that this program knows", path.display())]
    Unknown {
        /// Which.
        path: PathBuf,
    },
    /// It is damaged.
    #[error("{}: {cause}", path.display())]
    Damaged {
        /// Which.
        path: PathBuf,
        /// How.
        cause: glimpse_replication::Fault,
    },
    /// There is a data directory, which would be lost.
    #[error("{} is a data directory already: move it away first", path.display())]
    There {
        /// Where.
        path: PathBuf,
    },
    /// The data directory.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The registry.
    #[error("registry: {0}")]
    Registry(#[from] glimpse_registry::OpenError),
    /// The database; for people.
    #[error("{0}")]
    Database(String),
    /// A store on a server did not answer before the restore began.
    #[error(
        "store {store:?}: {cause}. Nothing was restored: try again when the store works, or without it in the configuration"
    )]
    Unreachable {
        /// The name of the store.
        store: String,
        /// The store's error.
        cause: StoreError,
    },
    /// A store on a server could not be fenced against the old cluster.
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
    /// A store's directory.
    #[error(transparent)]
    Store(#[from] glimpse_store::file::NotOurs),
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.to_owned();
    move |cause| BackupError::Io { path, cause }
}

/// Writes a backup to `path`, which must not exist; durable on return, and gone where that fails. Blocks.
pub fn write(
    path: &Path,
    cluster_id: &str,
    node: &str,
    stores: StoreRoots,
    registry: &dyn Snapshot,
) -> Result<u64, BackupError> {
    let taken_at = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let head = Head {
        glimpse_backup: VERSION,
        cluster_id: cluster_id.to_owned(),
        node: node.to_owned(),
        program: env!("CARGO_PKG_VERSION").to_owned(),
        taken_at: taken_at.as_secs(),
        stores,
    };
    let mut options = OpenOptions::new();
    // Locations may hold secrets.
    options.write(true).create_new(true).mode(0o600);
    let file = options.open(path).map_err(at(path))?;
    let write = || {
        let mut out = BufWriter::with_capacity(BUFFER, file);
        serde_json::to_writer(&mut out, &head)?;
        out.write_all(b"\n")?;
        io::copy(&mut *registry.read()?, &mut out)?;
        let file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()?;
        Ok(file.metadata()?.len())
    };
    write().map_err(|cause| {
        drop(fs::remove_file(path));
        at(path)(cause)
    })
}

/// Reads a backup's first line; the rest is the snapshot.
pub(crate) fn open(path: &Path) -> Result<(Head, impl Read + use<>), BackupError> {
    let mut from = BufReader::with_capacity(BUFFER, File::open(path).map_err(at(path))?);
    let mut line = Vec::new();
    (&mut from)
        .take(LINE)
        .read_until(b'\n', &mut line)
        .map_err(at(path))?;
    let head: Option<Head> = serde_json::from_slice(&line).ok();
    let head = head.filter(|head| head.glimpse_backup == VERSION);
    let unknown = || BackupError::Unknown {
        path: path.to_owned(),
    };
    Ok((head.ok_or_else(unknown)?, from))
}

/// Reads a backup to its end, which proves every piece of it. Blocks.
pub fn inspect(path: &Path) -> Result<(Head, Summary), BackupError> {
    let (head, mut from) = open(path)?;
    let summary = snapshot::inspect(&mut from).map_err(|cause| BackupError::Damaged {
        path: path.to_owned(),
        cause,
    })?;
    Ok((head, summary))
}

/// What of a backup the new cluster does without.
pub struct Restored {
    /// What the old one was about to delete.
    pub spared: Vec<PendingDelete>,
    /// Deleted rows that its database does not take.
    pub left_out: Vec<glimpse_sql::Finding>,
    /// The stores on servers that the old cluster can still change, because the new one may not write to them.
    pub unfenced: Vec<String>,
}

/// Makes the data directory of a node that begins a new cluster with the registry of a backup, and gives it the
/// stores. `database`: the empty one in which the registry is to be. Blocks.
pub async fn restore(
    config: &Config,
    database: Option<&glimpse_sql::Config>,
    path: &Path,
    now: Duration,
) -> Result<Restored, BackupError> {
    let root = &config.node.data_dir;
    let there = DataDir::look(root)?.map(|(identity, _)| identity.cluster_id);
    if there.is_some() && database.is_none() {
        return Err(BackupError::There { path: root.clone() });
    }
    // Before anything is made.
    inspect(path)?;
    let (head, mut from) = open(path)?;
    let stores = config.stores.iter();
    let places =
        stores.flat_map(|store| store.places().map(|(place, _)| (store.name.clone(), place)));
    let mut places: Vec<(String, &Path)> = places.collect();
    let owner = |cluster: &str, store: &str| Owner {
        cluster: cluster.to_owned(),
        store: store.to_owned(),
    };
    let founder = match database {
        // The same for each try, so that one goes on from the one before.
        Some(database) => {
            let of = blake3::hash(
                format!("{} {} {}", head.cluster_id, head.taken_at, database.target).as_bytes(),
            );
            let id = of.as_bytes().first_chunk().copied().unwrap_or_default();
            Founder::in_cluster(uuid::Builder::from_custom_bytes(id).into_uuid().to_string())
        }
        None => Founder::of_new_cluster(),
    };
    if there.is_some_and(|cluster_id| cluster_id != founder.cluster_id) {
        return Err(BackupError::There { path: root.clone() });
    }
    places.retain(|(store, place)| {
        !matches!(
            owner(&founder.cluster_id, store).claimable(place, true),
            Ok(false)
        )
    });
    for (store, place) in &places {
        owner(&head.cluster_id, store)
            .claimable(place, true)
            .map(drop)
            .or_else(|problem| {
                // One that is not there yet, or has no owner, is taken or refused at the start.
                matches!(problem, NotOurs::Unmarked { .. })
                    .then_some(())
                    .ok_or(problem)
            })?;
    }
    let raft_id = founder.raft_id;
    let cluster_id = founder.cluster_id.clone();
    let servers = reach_servers(config, &head.cluster_id, &cluster_id).await?;
    // Each node may have had the stores elsewhere.
    let mut roots = head.stores.clone();
    let mut seen = |location: &Location| {
        if let Some(path) = location.url.strip_prefix("file://") {
            let path: Vec<u8> = percent_decode_str(path).collect();
            let root = Path::new(OsStr::from_bytes(&path)).parent();
            let known = roots.entry(location.store.clone()).or_default();
            if let Some(root) = root.filter(|root| !known.iter().any(|known| known == root)) {
                known.push(root.to_owned());
            }
        }
    };
    let mut restore =
        |dir: &Path| snapshot::restore(dir, raft_id, rand::random(), &mut from, &mut seen);
    let failed = |error: moving::Error| BackupError::Database(error.in_full());
    let mut filled = None;
    let (made, spared) = match database {
        Some(database) => {
            let scratch = Scratch::new(config).map_err(|cause| failed(cause.into()))?;
            let (export, spared) = fill(&scratch, database, &cluster_id, restore)
                .await
                .map_err(failed)?;
            filled = Some((export, scratch));
            let made = DataDir::open_as(root, now, Some(founder))?;
            made.keep_database()?;
            (made, spared)
        }
        None => {
            let made = DataDir::open_as(root, now, Some(founder))?;
            // What is cut from here on is no new node without images, but one that lacks its registry.
            made.keep_registry()?;
            let spared = restore(&made.registry())?;
            (made, spared)
        }
    };
    made.keep_store_roots(&roots)?;
    // Last: from here on the old cluster is shut out.
    let unfenced = fence_servers(&servers, &head.cluster_id, &cluster_id).await?;
    for (store, place) in &places {
        owner(&head.cluster_id, store).pass_on(place, &owner(&cluster_id, store))?;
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

/// Opens the stores on servers for the cluster `new`, and fails if one of them does not answer. Changes nothing.
async fn reach_servers(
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

/// Fences the stores against the cluster `old`. Returns those that deny the write, as they do in a drill with read-only
/// credentials.
async fn fence_servers(
    servers: &[(String, Arc<dyn Store>)],
    old: &str,
    new: &str,
) -> Result<Vec<String>, BackupError> {
    let (mut fenced, mut unfenced) = (Vec::new(), Vec::new());
    for (name, driver) in servers {
        match fence::place(driver.as_ref(), old, new).await {
            Ok(()) => fenced.push(name.clone()),
            Err(StoreError::Denied(_)) => unfenced.push(name.clone()),
            Err(cause) => {
                let store = name.clone();
                return Err(BackupError::Fence {
                    store,
                    cause,
                    fenced,
                });
            }
        }
    }
    Ok(unfenced)
}

/// Gives an empty database the registry that `restore` makes in a directory, and leaves it closed.
async fn fill<T>(
    scratch: &Scratch,
    database: &glimpse_sql::Config,
    cluster_id: &str,
    restore: impl FnOnce(&Path) -> Result<T, glimpse_registry::OpenError>,
) -> moving::Result<(glimpse_sql::Export, T)> {
    let (dir, memory) = scratch.place();
    let restored = restore(&dir)?;
    let tables = Mirror::open(&dir.join(glimpse_registry::TABLES), memory)?;
    let if_refused = "the database does not take these, and has to be made anew: restore to a replicated registry, change them there, and export that";
    let export = export::copied(database, cluster_id, &tables.view(), scratch, if_refused).await?;
    Ok((export, restored))
}

/// Writes a backup of what a node has that does not run, its whole log included: for a cluster of which most nodes
/// are lost. Its data directory stays as it is. Blocks.
pub fn salvage(config: &Config, path: &Path, now: Duration) -> Result<u64, BackupError> {
    let open = |dir: &Path, scratch: &Path| {
        let salvaged = snapshot::salvage(dir, &scratch.join(glimpse_registry::TABLES))?;
        Ok((salvaged, ()))
    };
    salvage_with(config, path, now, open).map(|(size, ())| size)
}

/// Like [`salvage`], but leaves out the damaged rows of the tables, and returns what it left out. Blocks.
pub fn salvage_damaged(
    config: &Config,
    path: &Path,
    now: Duration,
) -> Result<snapshot::LeftOut, BackupError> {
    salvage_with(config, path, now, snapshot::salvage_damaged).map(|(_, left_out)| left_out)
}

/// `open` gets the registry's directory and an empty private directory beside `path`.
fn salvage_with<T>(
    config: &Config,
    path: &Path,
    now: Duration,
    open: impl FnOnce(&Path, &Path) -> Result<(snapshot::Salvaged, T), glimpse_registry::OpenError>,
) -> Result<(u64, T), BackupError> {
    let root = &config.node.data_dir;
    if DataDir::look(root)?.is_none() {
        let cause = io::Error::other("there is no data directory");
        return Err(at(root)(cause));
    }
    let data_dir = DataDir::open(root, now)?;
    let mut scratch = path.as_os_str().to_owned();
    scratch.push(format!(".{:016x}", rand::random::<u64>()));
    let scratch = PathBuf::from(scratch);
    let made = fs::DirBuilder::new().mode(0o700).create(&scratch);
    made.map_err(at(&scratch))?;
    let opened = open(&data_dir.registry(), &scratch).map_err(BackupError::from);
    let written = opened.and_then(|(view, more)| {
        let (cluster, stores) = (&data_dir.identity().cluster_id, data_dir.store_roots()?);
        Ok((
            write(path, cluster, &config.node.name, stores, &view)?,
            more,
        ))
    });
    drop(fs::remove_dir_all(&scratch));
    written
}
