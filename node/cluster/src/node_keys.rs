//! The keys by which nodes on a database recognize each other when they have no certificates.
//!
//! Each node keeps a private key in its data directory, and publishes the public key as an internal record of the
//! registry. Whoever can write to the database already controls every image, so the database can vouch for the keys.
//! A record belongs to a Raft id, and counts only while that node is a member. Removing or replacing a node therefore
//! also revokes its key.

use std::{collections::BTreeMap, io, path::Path};

use anyhow::{Result, bail};
use glimpse_base::data_dir::{self, DataDirError};
use glimpse_config::{
    Config,
    peer_tls::{TlsConfigs, authority, keys::KeyTls},
};
use glimpse_registry::{Error, Registry, View};

use crate::{Cluster, connection::PeerIdentity, membership_controller};

/// The file in the data directory that holds the node's private key.
const KEY_FILE: &str = "NODE_KEY";

/// Returns the key of the registry's record that holds a node's public key.
fn record_key(raft_id: u64) -> String {
    format!("node-key/{raft_id}")
}

/// This node's key, and those of the other members.
pub(crate) struct NodeKeys {
    name: String,
    tls: KeyTls,
}

impl NodeKeys {
    /// Makes a key, unless the data directory `root` has a usable one. The caller must have locked that directory.
    pub(crate) fn create_if_missing(root: &Path) -> Result<(), DataDirError> {
        // Nothing depends on a lost or damaged key, because the node publishes the new one.
        if read_key(root).is_ok() {
            return Ok(());
        }
        let key = authority::generate_key().map_err(io::Error::other);
        let key = key.map_err(|cause| key_file_error(root, cause))?;
        data_dir::replace(root, KEY_FILE, &key)
    }

    /// Reads the node's key. At first only that key is trusted, with which commands reach their own node.
    pub(crate) fn open(config: &Config) -> Result<Self, DataDirError> {
        let root = &config.node.data_dir;
        let keys = Self {
            name: config.node.name.clone(),
            tls: read_key(root).map_err(|cause| key_file_error(root, cause))?,
        };
        keys.trust(BTreeMap::new());
        Ok(keys)
    }

    pub(crate) fn configs(&self) -> TlsConfigs {
        self.tls.configs()
    }

    fn trust(&self, mut keys: BTreeMap<String, String>) {
        keys.insert(self.name.clone(), self.tls.public_key().to_owned());
        self.tls.trust(keys);
    }

    /// Trusts the keys that the current members have published, and no others.
    pub(crate) fn sync_from_registry(&self, view: &View) -> Result<(), Error> {
        let known = view.cluster()?;
        let mut keys = BTreeMap::new();
        for node in known.live() {
            if let Some(key) = view.note(&record_key(node.raft_id))? {
                keys.insert(node.name.clone(), key);
            }
        }
        self.trust(keys);
        Ok(())
    }

    /// Publishes this node's key if the registry lacks it, as it does at the first start and after a restored dump.
    pub(crate) async fn publish(&self, registry: &Registry) -> Result<()> {
        let record = record_key(registry.node());
        let own = self.tls.public_key();
        let published = registry.read_local().note(&record)?;
        if published.as_deref() == Some(own) {
            return Ok(());
        }
        match registry.put_note(&record, Some(own.to_owned())).await {
            Ok(()) | Err(Error::Unavailable(_)) => Ok(()),
            Err(error) => bail!("this node cannot publish its key: {error}"),
        }
    }

    /// Fails if the member `name` has published no key. The error of the TLS handshake would not say why.
    pub(crate) fn require_key_of(&self, name: &str) -> io::Result<()> {
        if self.tls.has_key_of(name) {
            return Ok(());
        }
        Err(io::Error::other(
            "the database has no key of that node: if it uses certificates or a loopback address, give all nodes \
             the same kind of [cluster] settings",
        ))
    }
}

fn read_key(root: &Path) -> io::Result<KeyTls> {
    let text = std::fs::read_to_string(root.join(KEY_FILE))?;
    KeyTls::new(&text).map_err(io::Error::other)
}

fn key_file_error(root: &Path, cause: io::Error) -> DataDirError {
    let cause = if cause.kind() == io::ErrorKind::NotFound {
        io::Error::other("the node makes this key when it starts: start or restart it first")
    } else {
        cause
    };
    DataDirError::Io {
        path: root.join(KEY_FILE),
        cause,
    }
}

/// Finds the member whose key a caller has presented, and fails if there is none. If the nodes do not use keys, the
/// TLS handshake has already verified the caller, and its identity is returned unchanged.
pub(crate) async fn identify_caller(
    cluster: &Cluster,
    registry: &Registry,
    identity: PeerIdentity,
) -> Result<PeerIdentity> {
    let Some(keys) = cluster.node_keys() else {
        return Ok(identity);
    };
    let PeerIdentity::Certificate(key) = identity else {
        bail!("the caller has presented no key");
    };

    if keys.tls.name_of(&key).is_none() {
        // The caller may have published its key a moment ago.
        drop(registry.confirm().await);
        membership_controller::sync_members_from_registry(cluster, registry).await?;
    }
    let Some(name) = keys.tls.name_of(&key) else {
        bail!(
            "the database lists no member with this key; if the node was removed or replaced, stop it"
        );
    };
    Ok(PeerIdentity::Member(name))
}
