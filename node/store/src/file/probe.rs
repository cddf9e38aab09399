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
}

impl Probe {
    /// Creates a probe in `dir`. Blocks.
    pub fn create(dir: &Path) -> io::Result<Self> {
        let key = format!("{PROBE_PREFIX}{:032x}", rand::random::<u128>());
        let path = dir.join(&key);
        fs::File::create_new(&path)?;
        Ok(Self { key, path })
    }

    /// Returns the key under which a store finds the probe.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Removes the probe. Fails if it is gone already, because the cleanup of unfinished uploads may remove any probe.
    /// It then means nothing that a peer has not found it. Blocks.
    pub fn remove(self) -> io::Result<()> {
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
    async fn probe_is_found_but_not_listed_and_does_not_outlast_a_cleanup() {
        let temp = tempfile::tempdir().unwrap();
        let store = FileStore::open(Config::new(temp.path())).unwrap();
        let probe = Probe::create(temp.path()).unwrap();
        store.stat(&store.url(probe.key()).unwrap()).await.unwrap();
        assert_eq!(store.list().await.unwrap().count().await, 0);

        assert_eq!(store.remove_unfinished().await.unwrap(), 1);
        assert!(probe.remove().is_err());
    }
}
