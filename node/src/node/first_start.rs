//! Refuses to create a data directory if something shows that the node had one before.
//!
//! A node whose disk is not mounted looks like a new one. It would serve an empty registry, and the writes that it
//! accepts would disappear when the disk returns.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use glimpse_base::{
    clock::{Clock as _, SystemClock},
    data_dir::DataDir,
};
use glimpse_config::Config;
use glimpse_data::stores::hung::find_hung_directories;
use glimpse_store::file::{MARKER, NotOurs, Owner};

use super::StartError;

/// What to do about a data directory that the node should have had.
const ADVICE: &str = "If this node's disk is not mounted, mount it. If the disk is lost, rejoin with \
    `glimpse cluster join --replace`, or restore a backup if the node has no cluster";

/// Fails if the node is about to create its data directory, but should not. Blocks.
pub(crate) async fn check(config: &Config) -> Result<(), StartError> {
    let root = &config.node.data_dir;
    if !matches!(DataDir::inspect(root), Ok(None)) {
        return Ok(());
    }

    reject_signs_of_earlier_data_dir(config).await?;
    if founds_cluster_with_own_certificates(config) && !config.is_cluster_on_loopback() {
        return Err(StartError::Backend(format!(
            "{} has no registry. {ADVICE}. On a new node, run `glimpse cluster join NAME@HOST:PORT`, or \
             `glimpse cluster init` if it is the first",
            root.display()
        )));
    }
    Ok(())
}

/// Returns true if a new node would found a cluster alone, with the certificates in `cluster.tls`. Unlike the cluster's
/// own CA, those outlast the data directory, so only the operator can tell the first node from one that lost its disk.
pub(crate) fn founds_cluster_with_own_certificates(config: &Config) -> bool {
    let cluster = &config.cluster;
    !config.registry.is_database()
        && !cluster.listen.is_empty()
        && !cluster.tls.is_empty()
        && cluster.bootstrap.is_empty()
}

/// Creates the data directory of a node that the operator has declared the first of a cluster, unless it has one. Blocks.
pub(crate) async fn create_data_dir(config: &Config) -> Result<(), StartError> {
    let root = &config.node.data_dir;
    if DataDir::inspect(root)?.is_none() {
        reject_signs_of_earlier_data_dir(config).await?;
        DataDir::open(root, SystemClock::default().wall())?;
    }
    Ok(())
}

async fn reject_signs_of_earlier_data_dir(config: &Config) -> Result<(), StartError> {
    let root = config.node.data_dir.display();
    let fstab = fs::read_to_string("/etc/fstab").unwrap_or_default();
    if let Some(mount_point) = find_missing_mount(&fstab, &config.node.data_dir) {
        return Err(StartError::Backend(format!(
            "{root} belongs on the file system {}, which is in /etc/fstab but is not mounted: mount it, or remove its \
             line",
            mount_point.display()
        )));
    }

    // A node that needs a database or other founders cannot begin an empty registry by itself.
    if config.registry.is_database() || config.cluster.bootstrap.len() > 1 {
        return Ok(());
    }

    let listen = &config.cluster.listen;
    if !listen.is_empty() && glimpse_cluster::detect_incoming_member_connections(config).await {
        return Err(StartError::Backend(format!(
            "{root} has no registry, but the members of a cluster connect to {listen}. {ADVICE}. For a new node, choose \
             another cluster.listen"
        )));
    }
    if let Some((directory, owner)) = find_claimed_store_directory(config) {
        return Err(StartError::Backend(format!(
            "{root} has no registry, but {} belongs to store {:?} of cluster {}, according to its {MARKER}. {ADVICE}. \
             For a new cluster, give the store another directory",
            directory.display(),
            owner.store,
            owner.cluster
        )));
    }
    Ok(())
}

/// Returns a directory of a file store that a cluster has claimed, and its owner.
fn find_claimed_store_directory(config: &Config) -> Option<(PathBuf, Owner)> {
    let hung = find_hung_directories(config);
    for store in &config.stores {
        // No cluster has an empty ID, so every valid marker names another owner.
        let nobody = Owner {
            cluster: String::new(),
            store: store.name.clone(),
        };
        for (directory, _) in store.weighted_directories() {
            if !hung.iter().any(|path| path == directory)
                && let Err(NotOurs::Other { dir, owner }) = nobody.check(directory)
            {
                return Some((dir, owner));
            }
        }
    }
    None
}

/// Returns a mount point in `fstab` that contains `path` and has nothing mounted.
fn find_missing_mount(fstab: &str, path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let resolved = path
        .ancestors()
        .find_map(|ancestor| ancestor.canonicalize().ok())?;
    fstab
        .lines()
        .filter_map(parse_mount_point)
        .filter(|mount_point| path.starts_with(mount_point) || resolved.starts_with(mount_point))
        .find(|mount_point| !is_mounted(mount_point))
}

/// Returns the mount point of a line of `fstab`. Leaves out those that [`is_mounted`] cannot judge: the root, and bind
/// mounts.
fn parse_mount_point(line: &str) -> Option<PathBuf> {
    let mut fields = line.split_whitespace();
    let (source, target) = (fields.next()?, fields.next()?);
    let options = fields.nth(1).unwrap_or_default();
    let is_bind = options
        .split(',')
        .any(|option| matches!(option, "bind" | "rbind"));
    let is_skipped = source.starts_with('#') || target == "/" || is_bind;
    (!is_skipped).then(|| PathBuf::from(target.replace("\\040", " ")))
}

/// Returns true if the directory is on another device than its parent. The kernel's list of mounts would not do,
/// because systemd adds each of a unit's `ReadWritePaths=` to it.
fn is_mounted(mount_point: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    device(mount_point).is_some_and(|own| Some(own) != device(&mount_point.join("..")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unmounted_file_system_above_the_path_is_reported() {
        let temp = tempfile::tempdir().unwrap();
        let base = temp.path().canonicalize().unwrap();
        let disk = base.join("a disk");
        let target = format!("{}/a\\040disk", base.display());
        let fstab = format!("/dev/a / ext4\n/dev/b none swap sw\n\n/dev/c {target} ext4 nofail\n");
        let data = disk.join("data");
        assert_eq!(find_missing_mount(&fstab, &data), Some(disk.clone()));
        assert_eq!(find_missing_mount(&fstab, &base.join("data")), None);

        fs::create_dir(&disk).unwrap();
        std::os::unix::fs::symlink(&disk, base.join("link")).unwrap();
        let linked = base.join("link/data");
        assert_eq!(find_missing_mount(&fstab, &linked), Some(disk));

        let ignored = format!("#/dev/c {target} ext4\n/srv {target} none rw,bind 0 0\n");
        assert_eq!(find_missing_mount(&ignored, &data), None);
        let mounted = find_missing_mount("proc /proc proc", Path::new("/proc/data"));
        assert_eq!(mounted, None);
    }
}
