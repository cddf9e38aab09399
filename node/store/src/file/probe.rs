//! Short-lived files with which a node finds out whether another node mounts the same directory.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// File name prefix of probes. They have valid keys, so that a peer can look them up, but no listing shows them.
pub(super) const PROBE_PREFIX: &str = "glimpse-probe-";

/// An empty file in a store's directory. Its name is new, so no copy of the directory has it, and no client of a
/// network file system has cached its absence.
#[derive(Debug)]
pub struct Probe {
    key: String,
    path: PathBuf,
    /// Holds the lock that keeps the cleanup of unfinished uploads away.
    file: fs::File,
}

impl Probe {
    /// Creates a probe in `dir`. Blocks.
    pub fn create(dir: &Path) -> io::Result<Self> {
        let key = format!("{PROBE_PREFIX}{:032x}", rand::random::<u128>());
        let path = dir.join(&key);
        let file = fs::File::create_new(&path)?;
        // If locking fails and the cleanup takes the probe, `remove` reports that.
        drop(file.try_lock());
        Ok(Self { key, path, file })
    }

    /// Returns the key under which a store finds the probe.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Removes the probe. Fails if it is gone already, in which case it means nothing that a peer has not found it.
    /// Blocks.
    pub fn remove(self) -> io::Result<()> {
        // NFS would keep an open file under another name.
        drop(self.file);
        fs::remove_file(self.path)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;
    use crate::{
        Store as _,
        file::{Config, FileStore},
    };

    #[tokio::test]
    async fn probe_is_found_but_not_listed_and_is_cleaned_up_only_if_abandoned() {
        let temp = tempfile::tempdir().unwrap();
        let store = FileStore::open(Config::new(temp.path())).unwrap();
        let probe = Probe::create(temp.path()).unwrap();
        store.stat(&store.url(probe.key()).unwrap()).await.unwrap();
        assert_eq!(store.list().await.unwrap().count().await, 0);

        assert_eq!(store.remove_unfinished().await.unwrap(), 0);
        probe.file.unlock().unwrap();
        assert_eq!(store.remove_unfinished().await.unwrap(), 1);
        assert!(probe.remove().is_err());
    }
}
