//! Keeps the copies of an import safe when its task changes hands, after a restart or a takeover by another node.
//!
//! If all stores must succeed, a task records each finished store long before the image lists it. The process that
//! commits the task may thus not be the one that wrote the data. It commits only what the holders have confirmed to it.
//! The earlier process may still be running, so it proves that the task is its own before it removes an object.

use std::{sync::Arc, time::Duration};

use glimpse_model::{image::Location, import::TaskId};
use glimpse_registry::{
    Error as RegistryError, Registry, command::UploadedData, outcome::Rejection, task::Task,
};
use glimpse_replication::planted::is_planted;
use glimpse_store::StoreError;
use tokio::time::{Instant, sleep};

use super::{
    proof::check_stored_copy_size,
    protocol::{CopyFailure, CopyRequest},
    sender::PeerCopies,
};
use crate::stores::named::NamedStore;

/// The pause before a node or a store is asked again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A recorded copy that is gone, or whose node or store did not respond in time.
#[derive(Debug, thiserror::Error)]
#[error("the import was interrupted, and its copy {place} cannot be confirmed: {cause}")]
pub struct Unconfirmed {
    place: String,
    cause: StoreError,
}

/// Returns the current state of the task. Fails with `TaskLost` unless it is open and claimed by this process.
pub async fn require_task(registry: &Registry, id: TaskId) -> Result<Task, RegistryError> {
    let task = registry.read().await?.task(id)?;
    match task {
        Some(task) if task.is_open() && task.run.incarnation == registry.incarnation() => Ok(task),
        Some(_) | None => Err(Rejection::TaskLost.into()),
    }
}

/// Makes sure that every copy of `data` exists. An earlier process has written it to `store` for `task`, which this
/// process has claimed. A peer that has lost its copy gets this node's. Nodes and stores that do not respond are asked
/// again for up to `timeout`, because they may be restarting too.
pub async fn confirm_copies(
    store: &NamedStore,
    task: &Task,
    data: &UploadedData,
    timeout: Duration,
) -> Result<(), Unconfirmed> {
    if is_planted("a resumed import trusts its record") {
        return Ok(());
    }
    let deadline = Instant::now() + timeout;
    // This node's copy comes first, because it is the source for the others.
    let mut copies = data.location.copies();
    copies.sort_by_key(|copy| store.peer_with(copy).is_some());

    for copy in &copies {
        while let Err(cause) = confirm_copy(store, task, data, copy).await {
            let is_gone = matches!(
                cause,
                StoreError::NotFound | StoreError::BadLocation | StoreError::Damaged(_)
            );
            if is_gone || Instant::now() >= deadline {
                let place = match copy.holder() {
                    Some(node) => format!("on node {node}"),
                    None => "in the store".to_owned(),
                };
                return Err(Unconfirmed { place, cause });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
    Ok(())
}

async fn confirm_copy(
    store: &NamedStore,
    task: &Task,
    data: &UploadedData,
    copy: &Location,
) -> Result<(), StoreError> {
    let (Some(all), Some(holder)) = (&store.elsewhere, store.peer_with(copy)) else {
        store.health.check()?;
        return check_stored_copy_size(Some(data.size), copy.clone(), store.driver_for(copy)).await;
    };
    let peers = all.cluster.peers(None);
    let peer = peers.iter().find(|peer| peer.name == holder);
    let peer = peer.ok_or(StoreError::NotFound)?;
    let me = all.node();
    let copies = data.location.copies();
    let own = copies.iter().find(|own| own.holder() == Some(me.as_str()));

    // Unlike a question about the file's size, a request to store the copy also replaces one that the peer has lost.
    let request = CopyRequest {
        store: store.name.clone(),
        image: task.image,
        writer: CopyRequest::import_writer(task.id, task.run.incarnation),
        size: Some(data.size),
    };
    let sender = PeerCopies::new(Arc::clone(all), request);
    let sent = sender.send_stored_object_to_peer(peer, data, own).await?;
    match sent {
        Ok(found) if found.url == copy.url => Ok(()),
        // The peer has put the new copy into another of its directories, and the task's record cannot be changed.
        Ok(_) => Err(StoreError::NotFound),
        Err(failure @ CopyFailure::Differs) => {
            Err(StoreError::Damaged(format!("node {holder} {failure}")))
        }
        Err(failure) => Err(StoreError::unavailable(format!("node {holder} {failure}"))),
    }
}
