//! Checks for `/ready` that the node's directories are writable and that the Raft log has disk space. The check has a
//! short timeout, so a hung disk cannot block it. Stores and logins are judged by the node's list of faults.

use std::{path::PathBuf, sync::Arc, time::Duration};

use glimpse_base::{concurrency::spawn_blocking, disk_space::DiskSpace};
use glimpse_config::Config;
use glimpse_data::plane::DataPlane;
use glimpse_http::faults::{Fault, FaultKind};
use glimpse_store::StoreError;
use rustix::fs::Access;
use tokio::{
    sync::Semaphore,
    time::{sleep, timeout},
};

/// The node is not ready if the disk checks take longer than this.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// How often to look whether the stores have been checked, just after the start.
const FIRST_CHECK_POLL: Duration = Duration::from_millis(5);

/// The reason that the node gives if the disk checks take too long.
const UNRESPONSIVE: &str = "the disks are not responding";

/// The directories that a node writes to, apart from those of its stores.
pub(crate) struct Disks {
    watched: Arc<[WatchedDir]>,
    /// Allows one check at a time, so that a hung disk blocks one thread rather than one per request.
    check_limiter: Arc<Semaphore>,
}

struct WatchedDir {
    label: &'static str,
    path: PathBuf,
    /// The free space that the directory must have. It is zero except for the directory of the Raft log.
    min_free_bytes: u64,
    /// Whether the node cannot serve without this directory.
    is_required: bool,
}

/// The problems found by the disk checks.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Found {
    /// Problems that keep the node from writing, and thus from being ready.
    pub reasons: Vec<String>,
    /// Problems that the node can keep serving with.
    pub warnings: Vec<String>,
}

impl Disks {
    /// Collects the directories to check from a configuration.
    pub(crate) fn from_config(config: &Config) -> Self {
        let data_dir = &config.node.data_dir;
        let required = |label, path| WatchedDir {
            label,
            path,
            min_free_bytes: 0,
            is_required: true,
        };

        // Check each directory separately, because each may be on its own file system.
        let watched = [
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

        Self {
            watched: watched.into(),
            check_limiter: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns the directories that the node cannot serve without: the data directory first, and the stores' last.
    pub(crate) fn required_directories(&self, config: &Config) -> Vec<PathBuf> {
        let required = self.watched.iter().filter(|dir| dir.is_required);
        let mut paths = Vec::from_iter(required.map(|dir| dir.path.clone()));
        for store in &config.stores {
            paths.extend(
                store
                    .weighted_directories()
                    .map(|(path, _)| path.to_owned()),
            );
        }
        paths
    }

    /// Checks the directories and the node's faults.
    pub(crate) async fn check(&self, plane: &DataPlane) -> Found {
        let (mut found, faults) = tokio::join!(self.check_directories(), check_faults(plane));
        found.reasons.extend(faults);
        found.reasons.dedup();
        found
    }

    /// A hung disk makes the node not ready even if the directory is optional, because it stalls requests.
    async fn check_directories(&self) -> Found {
        let watched = Arc::clone(&self.watched);
        let checking = async {
            // The semaphore is never closed.
            let permit = Arc::clone(&self.check_limiter).acquire_owned().await.ok()?;
            let task = spawn_blocking(move || {
                let _permit = permit;
                find_problems(&watched)
            });
            task.await.ok()
        };
        let found = timeout(CHECK_TIMEOUT, checking).await.ok().flatten();
        found.unwrap_or_else(|| Found {
            reasons: vec![UNRESPONSIVE.to_owned()],
            warnings: vec![UNRESPONSIVE.to_owned()],
        })
    }
}

fn find_problems(watched: &[WatchedDir]) -> Found {
    let mut found = Found::default();
    for dir in watched {
        if dir.is_required {
            found.reasons.extend(dir.find_problem());
        } else {
            found.warnings.extend(dir.find_problem());
        }
    }
    found
}

/// Returns the faults that make the node not ready.
async fn check_faults(plane: &DataPlane) -> Vec<String> {
    // A node that has just started must not count as ready before it has looked at its stores.
    let first_check = async {
        let stores = &plane.stores.by_name;
        while !stores.values().all(|store| store.health.is_recorded()) {
            sleep(FIRST_CHECK_POLL).await;
        }
    };
    if timeout(CHECK_TIMEOUT, first_check).await.is_err() {
        return vec![UNRESPONSIVE.to_owned()];
    }

    let cluster = plane.cluster.iter();
    let disabling = Vec::from_iter(cluster.flat_map(|cluster| cluster.disabling_faults()));
    let faults = plane.faults().list().into_iter();
    Vec::from_iter(faults.filter_map(|fault| reason_for(plane, &fault, disabling.contains(&fault))))
}

/// Returns why a fault makes the node not ready, if it does. A member that can still serve reads must not hold up a
/// rolling upgrade, and neither must a fault that a peer has too.
fn reason_for(plane: &DataPlane, fault: &Fault, is_disabling: bool) -> Option<String> {
    let cause = fault.cause.clone();
    if fault.kind == FaultKind::Login {
        return is_disabling.then_some(cause);
    }
    let named = plane.stores.get(&fault.subject)?;
    let peers = plane
        .cluster
        .as_ref()
        .filter(|cluster| cluster.can_compare_faults());
    let is_own = peers.is_none_or(|cluster| !cluster.is_shared_fault(fault));

    let counts = if fault.kind != FaultKind::Store {
        fault.kind == FaultKind::StoreWrites && is_own && named.health.is_read_only()
    } else if named.store.capabilities().one_server {
        // The outage of a server is listed as `degraded`, unless the server refuses this node's credentials.
        is_disabling && matches!(named.health.check(), Err(StoreError::Denied(_)))
    } else if !named.health.is_hung() {
        is_disabling || is_own
    } else if peers.is_none() {
        return Some(format!("{UNRESPONSIVE}: {cause}"));
    } else {
        // The peers may be about to notice the hang too.
        is_disabling
    };
    counts.then_some(cause)
}

impl WatchedDir {
    fn find_problem(&self) -> Option<String> {
        let label = self.label;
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
        for folder in ["registry", "manifests", "cache"] {
            std::fs::create_dir(temp.path().join(folder)).unwrap();
        }
        assert_eq!(
            Disks::from_config(&config).check_directories().await,
            Found::default()
        );
        for folder in ["manifests", "cache"] {
            std::fs::remove_dir(temp.path().join(folder)).unwrap();
        }
        config.registry.segment_size = 1 << 60;
        let Found { reasons, warnings } = Disks::from_config(&config).check_directories().await;
        let [log, manifests] = reasons.as_slice() else {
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
