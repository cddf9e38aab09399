//! The data directory: its layout, its identity, and the lock that gives one process exclusive access.
//!
//! ```text
//! LOCK          flock'd while a node runs; holds its pid
//! FORMAT        cluster id, raft id, the version of every format; written last at the first start
//! REGISTRY      exists once a replicated registry has been created
//! MEMBERS       the members of the cluster; absent on a standalone node
//! CLUSTER_CA    the certificate and the key of the cluster's CA, if the cluster issues its own certificates
//! NODE_KEY      the private key of a node on a database that connects to the others without a certificate
//! DATABASE      replaces REGISTRY if the registry is in a database; `registry/` then holds a local copy
//! IMPORT        exists while `glimpse registry import` is unfinished; a replicated node waits to start
//! JOINING       replaces DATABASE after the node has joined a Raft group, until it creates its registry
//! SOCKET        the name of the socket on which the most recently started node serves `glimpse registry`
//! STORES        every directory that each store has ever used, since image locations may still refer to them
//! ADMIN_TOKEN   the admin listener's secret, for a POST and the console; written when the listener starts
//! USAGE         when each image was last used, and the history of used space
//! CLOCK         the node's trusted time, and the spans that it has skipped
//! registry/     the Raft log and the metadata tables
//! cache/        the disk cache
//! manifests/    the manifests (lists of chunk digests) of images
//! images/       the default file store
//! staging/      data that waits for its import
//! SNAPSHOT      the most recently requested registry backup, until it is moved away
//! ```
//!
//! The TOML files begin with a checksum (module `checksum`).

pub mod admin_token;
mod checksum;
mod error;
mod files;
mod identity;
mod lock;

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};

use self::{
    error::path_error,
    files::{create_private_directory, not_found_as_none, remove_durably},
    identity::{read_data_dir_identity, supported_format_versions},
    lock::lock,
};
pub use self::{
    error::{DataDirError, RECOVERY_ADVICE},
    files::{read_checksummed_toml, replace, write_checksummed_toml},
    identity::{FORMAT_VERSION, Formats, Identity, InitialIdentity, new_raft_id},
};
use crate::durable;

/// The marker file that exists once a registry has been created.
const REGISTRY_MARK: &str = "REGISTRY";

/// The subdirectories of a new data directory.
const FOLDERS: [&str; 4] = ["registry", "cache", "manifests", "images"];

/// The file that holds the name of the socket on which the node serves `glimpse registry`.
pub const SOCKET: &str = "SOCKET";

/// Entries that a directory may contain before it is initialized. `images` may exist when a backup is restored.
const ALLOWED_BEFORE_INIT: [&str; 11] = [
    CLUSTER_CA,
    "CLUSTER_CA.new",
    "LOCK",
    SOCKET,
    IMPORT,
    "IMPORT.new",
    "FORMAT.new",
    MEMBERS,
    "MEMBERS.new",
    "lost+found",
    "images",
];

/// The file that holds the certificate and the private key of the cluster's CA.
pub const CLUSTER_CA: &str = "CLUSTER_CA";

/// The file that lists the members of the cluster.
const MEMBERS: &str = "MEMBERS";

/// The marker file for a node whose registry is in a database.
const DATABASE_MARK: &str = "DATABASE";

/// The marker file for a node that has left a database and joins a Raft group at its next start.
const JOINING_MARK: &str = "JOINING";

/// The file that records the progress of `glimpse registry import`.
const IMPORT: &str = "IMPORT";

/// The paths that must exist once a registry has been created.
const REGISTRY_PARTS: [&str; 3] = ["registry", "registry/log", "registry/tables.redb"];

/// All directories that each store uses or has used, by store name.
pub type StoreRoots = BTreeMap<String, Vec<PathBuf>>;

/// An open data directory. The lock is held until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    root: PathBuf,
    identity: Identity,
    has_registry: bool,
    /// Closing this file releases the lock.
    _lock: File,
}

impl DataDir {
    /// Opens and locks the directory, creating it durably at the first start. `now` is the time since the Unix epoch.
    pub fn open(root: &Path, now: Duration) -> Result<Self, DataDirError> {
        Self::open_as(root, now, None)
    }

    /// Opens and locks the directory. A new directory gets the cluster and node IDs in `initial`, or new random IDs.
    pub fn open_as(
        root: &Path,
        now: Duration,
        initial: Option<InitialIdentity>,
    ) -> Result<Self, DataDirError> {
        if read_data_dir_identity(root)?.is_none() && root.join(MEMBERS).exists() {
            return Err(DataDirError::JoinCut {
                dir: root.to_owned(),
            });
        }
        Self::create_or_open(root, now, initial)
    }

    fn create_or_open(
        root: &Path,
        now: Duration,
        initial: Option<InitialIdentity>,
    ) -> Result<Self, DataDirError> {
        // Run all checks before writing, so that a directory of an unknown format stays untouched.
        check_data_dir_owner(root)?;
        if read_data_dir_identity(root)?.is_none() {
            reject_unexpected_directory_entries(root)?;
            create_private_directory(root)?;
        }

        let lock = lock(root)?;
        // Another process may have initialized the directory between the first check and the lock.
        let identity = match read_data_dir_identity(root)? {
            Some(identity) => identity,
            None => {
                let created = initialize_data_directory(root, now, initial)?;
                tracing::warn!(data_dir = %root.display(), "created a new data directory");
                created
            }
        };

        let has_registry = detect_and_verify_registry(root)?;
        // Recreate missing subdirectories, with access for the owner only.
        for folder in ["registry", "manifests"] {
            create_private_directory(&root.join(folder))?;
        }
        // Ignore errors here: the cache reports them when it opens, and can run without its disk tier.
        let _ = create_private_directory(&root.join("cache"));

        Ok(Self {
            root: root.to_owned(),
            identity,
            has_registry,
            _lock: lock,
        })
    }

    /// Runs the checks of [`DataDir::open`] without locking or changing it. Returns the identity and the recorded
    /// store directories, or `None` if the directory is not initialized yet.
    pub fn inspect(root: &Path) -> Result<Option<(Identity, StoreRoots)>, DataDirError> {
        check_data_dir_owner(root)?;
        let Some(identity) = read_data_dir_identity(root)? else {
            reject_unexpected_directory_entries(root)?;
            return Ok(None);
        };
        detect_and_verify_registry(root)?;
        Ok(Some((identity, read_store_roots(root)?)))
    }

    /// Returns the directory's cluster and node identity.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }
    /// Durably records the ID that the first members of a new cluster have agreed on.
    pub fn save_cluster_id(&mut self, cluster_id: String) -> Result<(), DataDirError> {
        self.identity.cluster_id = cluster_id;
        self.identity.is_founding = false;
        write_checksummed_toml(&self.root, "FORMAT", &self.identity)
    }
    /// Gives a node on a database a new ID, under which it registers as a new member.
    pub fn renew_raft_id(&mut self) -> Result<(), DataDirError> {
        // The list of members names the old ID. It goes first, because a node can create it for either ID.
        remove_durably(&self.root, MEMBERS)?;
        self.identity.raft_id = new_raft_id();
        write_checksummed_toml(&self.root, "FORMAT", &self.identity)
    }
    /// Returns the path of the data directory.
    pub fn root(&self) -> &Path {
        &self.root
    }
    /// Returns the directory of the replicated log and the tables.
    pub fn registry(&self) -> PathBuf {
        self.root.join("registry")
    }
    /// Returns the directory of the disk cache.
    pub fn cache(&self) -> PathBuf {
        self.root.join("cache")
    }
    /// Returns the directory that holds the images' manifests.
    pub fn manifests(&self) -> PathBuf {
        self.root.join("manifests")
    }

    /// Returns true if a replicated registry had already been created when the directory was opened. If so, the caller
    /// must not replace an empty or missing registry with a new one, which would silently lose acknowledged writes.
    pub fn has_registry(&self) -> bool {
        self.has_registry
    }

    /// Returns true if the data directory at `root` has a replicated registry.
    pub fn has_registry_at(root: &Path) -> Result<bool, DataDirError> {
        detect_and_verify_registry(root)
    }

    /// Durably records that a registry has been created. Call this before persisting anything else.
    pub fn mark_registry_created(&self) -> Result<(), DataDirError> {
        if !self.root.join(REGISTRY_MARK).exists() {
            let text = "A registry was begun here: the folder `registry` must hold it.\n";
            replace(&self.root, REGISTRY_MARK, text)?;
        }
        remove_durably(&self.root, DATABASE_MARK)?;
        remove_durably(&self.root, JOINING_MARK)
    }

    /// Returns true if this node's registry is in a database.
    pub fn is_database_backed(&self) -> bool {
        Self::is_database_at(&self.root)
    }

    /// Returns true if the registry of the data directory at `root` is in a database.
    pub fn is_database_at(root: &Path) -> bool {
        root.join(DATABASE_MARK).exists()
    }

    /// Durably records that the registry is in a database. Call this before persisting anything else.
    pub fn mark_database_backed(&self) -> Result<(), DataDirError> {
        if self.is_database_backed() {
            return Ok(());
        }
        let text = "The registry of this node is in a database.\n";
        replace(&self.root, DATABASE_MARK, text)
    }

    /// Returns true if a registry import into `root` has started and not finished.
    pub fn is_importing(root: &Path) -> bool {
        root.join(IMPORT).exists()
    }

    /// Reads the saved state of an unfinished registry import, if any.
    pub fn import<T: DeserializeOwned>(&self) -> Result<Option<T>, DataDirError> {
        read_checksummed_toml(&self.root, IMPORT)
    }

    /// Durably saves the state of a registry import. Call this before `root` is initialized as a data directory, or a
    /// node that starts meanwhile could create an empty registry there.
    pub fn save_import(root: &Path, state: &impl Serialize) -> Result<(), DataDirError> {
        create_private_directory(root)?;
        write_checksummed_toml(root, IMPORT, state)
    }

    /// Abandons `glimpse registry import`. The imported tables serve as the node's local copy of the database again.
    pub fn forget_import(&self) -> Result<(), DataDirError> {
        remove_durably(&self.root, IMPORT)
    }

    /// Completes `glimpse registry import`, so that the node starts as the first voter of a new Raft group. The
    /// imported registry must already be in this directory.
    pub fn end_import(self) -> Result<(), DataDirError> {
        self.mark_registry_created()?;
        // Release the lock first, so that a node waiting for the import to end can take it.
        drop(self._lock);
        remove_durably(&self.root, IMPORT)
    }

    /// Converts the directory of a database-backed node into that of a new member of a Raft group. Everything except
    /// the local registry is kept.
    pub fn leave_database(self, members: &impl Serialize) -> Result<(), DataDirError> {
        let root = &self.root;
        let registry = self.registry();
        fs::remove_dir_all(&registry).map_err(path_error(&registry))?;
        write_checksummed_toml(root, MEMBERS, members)?;
        remove_durably(root, IMPORT)?;
        durable::rename(&root.join(DATABASE_MARK), &root.join(JOINING_MARK))
            .map_err(path_error(root))
    }

    /// Reads the members of the cluster, or returns `None` if the node runs alone.
    pub fn members<T: DeserializeOwned>(&self) -> Result<Option<T>, DataDirError> {
        read_checksummed_toml(&self.root, MEMBERS)
    }

    /// Creates the data directory of a cluster member. `MEMBERS` is written before `FORMAT`, so that the directory
    /// never looks like that of a standalone node.
    pub fn make_member(
        root: &Path,
        now: Duration,
        initial: InitialIdentity,
        members: &impl Serialize,
    ) -> Result<(), DataDirError> {
        reject_unexpected_directory_entries(root)?;
        create_private_directory(root)?;
        Self::save_members(root, members)?;
        Self::create_or_open(root, now, Some(initial)).map(drop)
    }

    /// Durably saves the cluster's CA in `root`, which need not exist or be initialized yet.
    pub fn save_cluster_ca(root: &Path, pem: &str) -> Result<(), DataDirError> {
        create_private_directory(root)?;
        replace(root, CLUSTER_CA, pem)
    }

    /// Durably saves the list that [`DataDir::members`] returns. This process must have `root` open.
    pub fn save_members(root: &Path, members: &impl Serialize) -> Result<(), DataDirError> {
        write_checksummed_toml(root, MEMBERS, members)
    }

    /// Returns the directories that each store uses or has used, oldest first.
    pub fn store_roots(&self) -> Result<StoreRoots, DataDirError> {
        read_store_roots(&self.root)
    }

    /// Durably saves the map that [`DataDir::store_roots`] returns. Call this before writing to a store directory that
    /// is not recorded yet.
    pub fn save_store_roots(&self, roots: &StoreRoots) -> Result<(), DataDirError> {
        let text = toml::to_string(roots).map_err(|cause| DataDirError::Damaged {
            path: self.root.join("STORES"),
            // The likely cause is a path that is not valid Unicode.
            cause: format!("cannot record the store directories: {cause}"),
        })?;
        let text = checksum::prepend_checksum_line(&text);
        replace(&self.root, "STORES", &text)
    }
}

/// Reads the directories that each store uses or has used, without locking the data directory.
pub fn read_store_roots(root: &Path) -> Result<StoreRoots, DataDirError> {
    Ok(read_checksummed_toml(root, "STORES")?.unwrap_or_default())
}

/// Reads the cluster ID of a data directory, which may be in use. Returns `None` if it is not initialized.
pub fn read_cluster_id(root: &Path) -> Result<Option<String>, DataDirError> {
    Ok(read_data_dir_identity(root)?.map(|identity| identity.cluster_id))
}

/// Reads the members of the cluster, without locking the data directory.
pub fn read_members<T: DeserializeOwned>(root: &Path) -> Result<Option<T>, DataDirError> {
    read_checksummed_toml(root, MEMBERS)
}

/// Returns true if a replicated registry was ever created here, judging by the `REGISTRY` marker file or by files that
/// a node writes only after creating its registry.
fn has_registry(root: &Path) -> Result<bool, DataDirError> {
    if root.join(DATABASE_MARK).exists() || root.join(JOINING_MARK).exists() {
        return Ok(false);
    }
    if root.join(REGISTRY_MARK).exists() || root.join("STORES").exists() {
        return Ok(true);
    }
    let manifests = root.join("manifests");
    let entries = not_found_as_none(&manifests, fs::read_dir(&manifests))?;
    Ok(entries.is_some_and(|mut entries| entries.next().is_some()))
}

/// Returns true if a replicated registry was created here. Fails if a part of it is missing.
fn detect_and_verify_registry(root: &Path) -> Result<bool, DataDirError> {
    let has_registry = has_registry(root)?;
    for path in REGISTRY_PARTS.map(|part| root.join(part)) {
        if has_registry && !fs::exists(&path).map_err(path_error(&path))? {
            return Err(DataDirError::RegistryGone { path });
        }
    }
    Ok(has_registry)
}

/// Rejects a directory whose `FORMAT` belongs to another user.
fn check_data_dir_owner(root: &Path) -> Result<(), DataDirError> {
    let path = root.join("FORMAT");
    let ours = rustix::process::geteuid().as_raw();
    match not_found_as_none(&path, fs::metadata(&path))?.map(|found| found.uid()) {
        // Some file systems give all files one owner, and so also those that this process creates.
        Some(owner) if owner != ours && !new_files_have_owner(root, owner) => {
            Err(DataDirError::Owner { path, owner, ours })
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns true if a file that this process creates in `root` is owned by `owner`. NFS, CIFS and others may assign an
/// owner other than the process's user.
fn new_files_have_owner(root: &Path, owner: u32) -> bool {
    let path = root.join(format!("OWNER-{:016x}", rand::random::<u64>()));
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    if options.open(&path).is_err() {
        return false;
    }
    let found = fs::metadata(&path).map(|found| found.uid());
    let removed = fs::remove_file(&path);
    removed.is_ok() && found.is_ok_and(|found| found == owner)
}

/// Rejects a non-empty directory without `FORMAT`, which holds unrelated files or is a data directory that lost its
/// identity. The standard subdirectories are allowed if empty, because an interrupted first start leaves them.
fn reject_unexpected_directory_entries(root: &Path) -> Result<(), DataDirError> {
    let entries = not_found_as_none(root, fs::read_dir(root))?;
    for entry in entries.into_iter().flatten() {
        let entry = entry.map_err(path_error(root))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_empty_folder = FOLDERS.contains(&name.as_str())
            && fs::read_dir(entry.path()).is_ok_and(|mut inside| inside.next().is_none());
        if !is_empty_folder && !ALLOWED_BEFORE_INIT.contains(&name.as_str()) {
            return Err(DataDirError::Foreign {
                dir: root.to_owned(),
                found: name,
            });
        }
    }
    Ok(())
}

/// Initializes the data directory durably. `FORMAT` is written last, and atomically.
fn initialize_data_directory(
    root: &Path,
    now: Duration,
    initial: Option<InitialIdentity>,
) -> Result<Identity, DataDirError> {
    for folder in FOLDERS {
        create_private_directory(&root.join(folder))?;
    }
    let initial = initial.unwrap_or_else(InitialIdentity::of_new_cluster);
    let identity = Identity {
        version: FORMAT_VERSION,
        cluster_id: initial.cluster_id,
        is_founding: initial.is_founding,
        raft_id: initial.raft_id,
        created_at: now.as_secs(),
        formats: supported_format_versions(),
    };
    write_checksummed_toml(root, "FORMAT", &identity)?;
    Ok(identity)
}

#[cfg(test)]
mod tests;
