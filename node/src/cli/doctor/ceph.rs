//! Compares the Ceph clusters of Nova and Cinder with those of the node's RBD stores. A service clones only within its
//! own cluster. Each cluster is identified by the `fsid` in its `ceph.conf`, so none is contacted.

use std::path::{Path, PathBuf};

use glimpse_base::text;
use glimpse_config::StoreConfig;

pub(super) const DEFAULT_CEPH_CONF: &str = "/etc/ceph/ceph.conf";

/// A Ceph cluster, as a file on this host describes it.
pub(super) struct CephCluster {
    file: PathBuf,
    fsid: Option<String>,
}

impl CephCluster {
    pub(super) fn read(file: PathBuf) -> Self {
        let fsid = read_fsid(&file);
        Self { file, fsid }
    }

    /// Returns the clusters of the RBD stores among `stores`.
    pub(super) fn of_stores(stores: &[StoreConfig]) -> Vec<Self> {
        let rbd_stores = stores.iter().filter(|store| store.kind == "rbd");
        let files = rbd_stores.map(|store| match store.rbd.ceph_conf.as_str() {
            "" => DEFAULT_CEPH_CONF,
            file => file,
        });
        files.map(|file| Self::read(file.into())).collect()
    }

    /// Returns whether one of `stores` is in this cluster, or `None` if the files do not tell. A host without a node
    /// knows no stores.
    pub(super) fn has_store(&self, stores: &[Self]) -> Option<bool> {
        self.fsid.as_ref()?;
        if stores.iter().any(|store| store.fsid == self.fsid) {
            return Some(true);
        }
        let knows_all = !stores.is_empty() && stores.iter().all(|store| store.fsid.is_some());
        knows_all.then_some(false)
    }

    pub(super) fn describe(&self) -> String {
        let fsid = self.fsid.as_deref().unwrap_or("unknown");
        format!("{}, fsid {fsid}", self.file.display())
    }
}

/// Unlike oslo.config, Ceph allows indented options and comments after a value.
fn read_fsid(file: &Path) -> Option<String> {
    let content = text::read(file).ok()?;
    content.lines().rev().find_map(|line| {
        let (name, value) = line.split(['#', ';']).next()?.split_once('=')?;
        let value = value.trim().trim_matches('"');
        (name.trim() == "fsid" && !value.is_empty()).then(|| value.to_ascii_lowercase())
    })
}
