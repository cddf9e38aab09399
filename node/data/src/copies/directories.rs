//! Finds the IDs that this node reports for its directories. Two nodes that report the same ID count as sharing one.
//!
//! An ID is in its directory's marker file, so a copy of the directory has it too. Before a node reports an ID that a
//! peer has reported, it therefore creates a file there and asks the peer for it. If the peer lacks the file, this
//! node's directory gets a new ID. If no such peer can tell, there is no ID to report yet.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Result, bail};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use glimpse_base::concurrency::{spawn, spawn_blocking};
use glimpse_store::{
    StoreError,
    file::{Owner, Probe},
};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::roster::Roster;
use crate::{plane::DataPlane, stores::clustered::ClusteredFileStore};

/// What this process has found out about each directory whose ID a peer reports too.
#[derive(Default)]
pub(crate) struct SharingProofs(Mutex<BTreeMap<PathBuf, Proof>>);

#[derive(Clone, PartialEq, Eq)]
enum Proof {
    /// A peer has found a probe in this directory.
    Shared(Identity),
    /// The last attempt had no result.
    Pending,
}

/// Tells a directory from another one that later appears at the same path.
#[derive(Clone, PartialEq, Eq)]
struct Identity {
    id: String,
    device: u64,
    inode: u64,
}

/// Returns the IDs of this node's directories of a file store. The set is empty while any of them is unavailable, or is
/// not known to be either shared or separate.
pub async fn directory_ids(plane: &Arc<DataPlane>, store: &str) -> BTreeSet<String> {
    // Each call on a hung directory would leave one more thread stuck.
    let named = plane
        .stores
        .get(store)
        .filter(|named| !named.health.is_hung());
    let Some(clustered) = named.and_then(|named| named.elsewhere.clone()) else {
        return BTreeSet::new();
    };
    let limit = plane.config.cluster.timeout;
    let mut paths = Vec::new();
    for configured in plane
        .config
        .stores
        .iter()
        .filter(|configured| configured.name == store)
    {
        let directories = configured.weighted_directories();
        paths.extend(directories.map(|(path, _)| path.to_owned()));
    }

    // The task removes its probe even if the caller stops waiting.
    let (plane, store) = (Arc::clone(plane), store.to_owned());
    let reading = spawn(async move {
        let mut ids = BTreeSet::new();
        for path in paths {
            ids.insert(directory_id(&plane, &clustered, &store, path).await?);
        }
        Some(ids)
    });
    match timeout(limit, reading).await {
        Ok(Ok(Some(ids))) => ids,
        _ => BTreeSet::new(),
    }
}

async fn directory_id(
    plane: &DataPlane,
    clustered: &ClusteredFileStore,
    store: &str,
    path: PathBuf,
) -> Option<String> {
    let identity = read_identity(&path).await.ok()?;
    let proofs = &plane.data.copies.sharing_proofs.0;
    let known = proofs.lock().get(&path).cloned();
    if known == Some(Proof::Shared(identity.clone())) {
        return Some(identity.id);
    }
    let mut peers = peers_with_id(plane, &clustered.node(), store, &identity.id)?;
    if peers.is_empty() {
        return Some(identity.id);
    }

    // The caller asks again every second, which must not cause a write and a warning each time that a peer is down.
    let is_retry = known == Some(Proof::Pending);
    if is_retry {
        peers.retain(|peer| !clustered.is_unreachable(peer));
        if peers.is_empty() {
            return None;
        }
    }

    match renew_id_unless_shared(clustered, &peers, &path).await {
        Ok(None) => {
            proofs.lock().insert(path, Proof::Shared(identity.clone()));
            Some(identity.id)
        }
        Ok(Some(new_id)) => {
            tracing::warn!(
                store,
                path = %path.display(),
                "a store's directory had the same ID as another node's, but is not shared; it now has its own ID"
            );
            proofs.lock().remove(&path);
            Some(new_id)
        }
        Err(error) => {
            if !is_retry {
                tracing::warn!(
                    store,
                    path = %path.display(),
                    %error,
                    "cannot tell yet whether a store's directory is shared with another node or is a copy"
                );
            }
            proofs.lock().insert(path, Proof::Pending);
            None
        }
    }
}

async fn read_identity(path: &Path) -> Result<Identity> {
    let path = path.to_owned();
    let reading = spawn_blocking(move || -> Result<Identity> {
        let metadata = fs::metadata(&path)?;
        Ok(Identity {
            id: Owner::directory_id(&path)?,
            device: metadata.dev(),
            inode: metadata.ino(),
        })
    });
    reading.await?
}

/// Returns the names of the other members that report `id` for a directory of the store.
fn peers_with_id(plane: &DataPlane, me: &str, store: &str, id: &str) -> Option<Vec<String>> {
    let roster = Roster::read(&plane.registry.read_local(), Some(me), &BTreeMap::new()).ok()?;
    let mut members = roster.members;
    members.retain(|member| {
        member.name != me && member.disks.get(store).is_some_and(|ids| ids.contains(id))
    });
    Some(members.into_iter().map(|member| member.name).collect())
}

/// Gives the directory a new ID and returns that, unless one of `peers` mounts the directory too.
async fn renew_id_unless_shared(
    clustered: &ClusteredFileStore,
    peers: &[String],
    path: &Path,
) -> Result<Option<String>> {
    let directory = path.to_owned();
    let probe = spawn_blocking(move || Probe::create(&directory)).await??;
    let found = any_peer_has_key(clustered, peers, probe.key()).await;
    let removed = spawn_blocking(move || probe.remove()).await;
    if found? {
        return Ok(None);
    }
    // The peers' responses count only if the probe was there all the time.
    removed??;

    let directory = path.to_owned();
    spawn_blocking(move || Owner::renew_directory_id(&directory)).await??;
    Ok(Some(read_identity(path).await?.id))
}

/// Returns true as soon as a peer has an object under `key`. Fails unless at least one peer can tell.
async fn any_peer_has_key(
    clustered: &ClusteredFileStore,
    peers: &[String],
    key: &str,
) -> Result<bool> {
    let mut responses = FuturesUnordered::new();
    for peer in peers {
        let asking = clustered.peer_has_key(peer, key);
        responses.push(timeout(clustered.peer_timeout, asking));
    }

    let mut is_missing = false;
    let mut cause = StoreError::silent(clustered.peer_timeout);
    while let Some(response) = responses.next().await {
        match response {
            Ok(Ok(true)) => return Ok(true),
            Ok(Ok(false)) => is_missing = true,
            Ok(Err(error)) => cause = error,
            Err(_) => {}
        }
    }
    if !is_missing {
        bail!("cannot ask {}: {cause}", peers.join(" or "));
    }
    Ok(false)
}
