//! Checks for `/ready` that the node's directories are writable and that the Raft log has disk space. The check has a
//! short timeout, so a hung disk cannot block it.

use std::{path::PathBuf, sync::Arc, time::Duration};

use glimpse_config::Config;
use glimpse_data::stores::named::Stores;
use glimpse_host::{disk_space::DiskSpace, metrics::Metrics};
use rustix::fs::Access;
use tokio::sync::Semaphore;

/// The node is not ready if the disk checks take longer than this.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The directories that a node writes to.
pub struct Disks {
    watched: Arc<[WatchedDir]>,
    /// The image stores. A store that reports a problem for the operator to fix makes the node not ready.
    stores: Stores,
    /// Allows one check at a time, so that a hung disk blocks one thread rather than one per request.
    check_limiter: Arc<Semaphore>,
}

struct WatchedDir {
    label: String,
    path: PathBuf,
    /// The free space that the directory must have. It is zero except for the directory of the Raft log.
    min_free_bytes: u64,
    /// Whether the node cannot serve without this directory.
    is_required: bool,
}

/// The problems found by the disk checks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// Problems that keep the node from writing, and thus from being ready.
    pub reasons: Vec<String>,
    /// Problems that the node can keep serving with.
    pub warnings: Vec<String>,
}

impl Disks {
    /// Collects the directories to check from a configuration.
    pub fn from_config(config: &Config) -> Self {
        let data_dir = &config.node.data_dir;
        let required = |label: &str, path: PathBuf| WatchedDir {
            label: label.to_owned(),
            path,
            min_free_bytes: 0,
            is_required: true,
        };
        // Check each directory separately, because each may be on its own file system.
        let mut watched = vec![
            required("the data directory", data_dir.clone()),
            // Require room for the Raft log's next segment. Uploads alone cannot make the node unready in this way,
            // because they leave `node.keep_free` unused.
            WatchedDir {
                min_free_bytes: config.registry.segment_size,
                ..required("the registry", data_dir.join("registry"))
            },
            required("the manifest directory", data_dir.join("manifests")),
            WatchedDir {
                is_required: false,
                ..required("the disk cache (pool)", data_dir.join("cache"))
            },
        ];
        for store in &config.stores {
            let label = format!("store {:?}", store.name);
            for (path, _) in store.weighted_directories() {
                watched.push(required(&label, path.to_owned()));
            }
        }
        Self {
            watched: watched.into(),
            stores: Stores::default(),
            check_limiter: Arc::new(Semaphore::new(1)),
        }
    }

    /// The released name of [`Self::from_config`].
    #[deprecated = "use `from_config`"]
    pub fn of(config: &Config) -> Self {
        Self::from_config(config)
    }

    /// Adds the open stores, which check their own directories.
    #[must_use]
    pub fn with_stores(mut self, stores: &Stores) -> Self {
        self.stores = stores.clone();
        self
    }

    /// The released name of [`Self::with_stores`].
    #[deprecated = "use `with_stores`"]
    pub fn and(self, stores: &Stores) -> Self {
        self.with_stores(stores)
    }

    /// Copies the free space of the required directories into the metrics.
    pub(crate) async fn update_disk_space_metrics(&self, metrics: Arc<Metrics>, keep_free: u64) {
        let required = self.watched.iter().filter(|dir| dir.is_required);
        let paths = required.map(|dir| dir.path.clone()).collect();
        metrics.observe_disks(paths, keep_free).await;
    }

    /// Checks all directories. A hung disk makes the node not ready even if the directory is optional, because it
    /// stalls requests.
    pub async fn check_directories(&self) -> Found {
        let watched = Arc::clone(&self.watched);
        let limiter = Arc::clone(&self.check_limiter);
        let stores = self.stores.clone();
        let look = async move {
            // The semaphore is never closed.
            let permit = limiter.acquire_owned().await.ok()?;
            let look = tokio::task::spawn_blocking(move || {
                let closed = stores.by_name.values().filter_map(|named| {
                    let problem = named.store.problem()?;
                    Some(format!("store {:?} is closed: {problem}", named.name))
                });
                let mut found = Found::default();
                for watched in watched.iter() {
                    let list = if watched.is_required {
                        &mut found.reasons
                    } else {
                        &mut found.warnings
                    };
                    list.extend(watched.find_problem());
                }
                found.reasons.extend(closed);
                drop(permit);
                found
            });
            look.await.ok()
        };
        match tokio::time::timeout(CHECK_TIMEOUT, look).await {
            Ok(Some(found)) => found,
            Ok(None) | Err(_) => {
                let unresponsive = vec!["the disks are not responding".to_owned()];
                Found {
                    reasons: unresponsive.clone(),
                    warnings: unresponsive,
                }
            }
        }
    }

    /// The released name of [`Self::check_directories`].
    #[deprecated = "use `check_directories`"]
    pub async fn look(&self) -> Found {
        self.check_directories().await
    }
}

impl WatchedDir {
    fn find_problem(&self) -> Option<String> {
        let label = &self.label;
        let path = self.path.display();
        let needed = self.min_free_bytes;
        let space = match DiskSpace::of(&self.path) {
            Ok(space) => space,
            Err(cause) => return Some(format!("{label} is not accessible: {cause}, {path}")),
        };
        if space.is_read_only {
            return Some(format!("{label} is mounted read-only, {path}"));
        }
        if let Err(cause) = rustix::fs::access(&self.path, Access::WRITE_OK | Access::EXEC_OK) {
            return Some(format!("{label} cannot be written: {cause}, {path}"));
        }
        let free = space.free;
        (free < needed).then(|| {
            format!(
                "{label} has too little free space for its log: {free} bytes free, {needed} needed \
                 (registry.segment_size), in {path}"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unusable_directories_fail_readiness() {
        let temp = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.node.data_dir = temp.path().to_owned();
        config.registry.segment_size = 1;
        config.stores[0].path = temp.path().join("images");
        for folder in ["registry", "manifests", "cache", "images"] {
            std::fs::create_dir(temp.path().join(folder)).unwrap();
        }
        assert_eq!(
            Disks::from_config(&config).check_directories().await,
            Found::default()
        );
        for folder in ["manifests", "cache", "images"] {
            std::fs::remove_dir(temp.path().join(folder)).unwrap();
        }
        config.registry.segment_size = 1 << 60;
        let Found { reasons, warnings } = Disks::from_config(&config).check_directories().await;
        let [log, manifests, store] = reasons.as_slice() else {
            panic!("{reasons:?}");
        };
        let folder = temp.path().join("registry");
        let expected = format!(
            "{} needed (registry.segment_size), in {}",
            1_u64 << 60,
            folder.display()
        );
        assert!(
            log.contains(" bytes free, ") && log.ends_with(&expected),
            "{log}"
        );
        assert!(
            manifests.starts_with("the manifest directory is not accessible"),
            "{manifests}"
        );
        assert!(
            store.starts_with("store \"local\" is not accessible"),
            "{store}"
        );
        let pool = warnings.concat();
        assert!(
            pool.starts_with("the disk cache (pool) is not accessible"),
            "{pool}"
        );
    }

    #[tokio::test]
    async fn hung_disk_fails_readiness() {
        let disks = Disks::from_config(&Config::default());
        let _hung = disks.check_limiter.acquire().await.unwrap();
        assert_eq!(
            disks.check_directories().await.reasons,
            ["the disks are not responding"]
        );
    }
}
