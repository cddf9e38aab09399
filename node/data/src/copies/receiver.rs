//! Stores a copy of another node's upload or import, and removes it again if the image does not get that data.
//!
//! A delayed request to remove the copy could hit the copy of a later upload. This node therefore decides by itself: it
//! holds a lock on the image's key until the registry shows the outcome. Uploads and imports on this node take the same
//! lock. Only the cleanup of a dead upload or a failed import sends such a request, which `peer_server` checks first.
//!
//! A copy that an import task has recorded stays when the task changes hands. Its next process confirms it, and then
//! commits it or rolls it back.

use std::{pin::pin, sync::Arc, time::Duration};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use futures_util::stream;
use glimpse_base::ImageId;
use glimpse_registry::{Error as RegistryError, Registry, View, task::Task};
use glimpse_replication::planted::is_planted;
use glimpse_store::{StoreError, Write};
use tokio::{
    sync::{OwnedMutexGuard, oneshot},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use super::{
    locks::{CopyLocks, lock_key},
    protocol::{ALREADY_STORED, CopyFailure, CopyReply, CopyRequest, StoredCopy},
};
use crate::{
    pipeline::TransferError,
    stores::{
        named::NamedStore,
        objects::{self, CommitFailure, CommitLeftover},
        quarantine::quarantine_object,
    },
};

/// How often to check in the local registry whether the upload has ended.
const OUTCOME_POLL: Duration = Duration::from_millis(50);

/// The state of the upload or import that a copy belongs to.
enum UploadState {
    /// The sender's upload owns the image. If it is an import, it may have recorded a copy on this node already.
    Running(Option<StoredCopy>),
    /// Another process has taken over the import, which has recorded this copy on this node.
    HandedOver(StoredCopy),
    /// The image has its data in the store.
    Recorded,
    /// The upload has ended, and the image has no data in the store.
    Failed,
}

/// How this node accepts a request.
enum Admission {
    /// It has the copy already.
    Stored(StoredCopy),
    /// It has locked the key and opened the object.
    Opened(OwnedMutexGuard<()>, Box<dyn Write>),
}

/// One copy that this node receives.
pub struct IncomingCopy {
    /// The registry.
    pub registry: Registry,
    /// The store that the request names.
    pub store: NamedStore,
    /// This node's locks.
    pub locks: Arc<CopyLocks>,
    /// The value of `workers.reaper.orphan_quarantine`.
    pub quarantine: Duration,
    /// The peer's request.
    pub request: CopyRequest,
}

impl IncomingCopy {
    /// Handles the request until the copy is recorded or removed. The response is sent to `respond` long before that,
    /// so this must run in its own task.
    ///
    /// `write` must write the request's body and make it and its manifest durable. Its token is cancelled if the upload
    /// ends first.
    pub async fn run<F>(
        self,
        respond: oneshot::Sender<Response>,
        write: impl FnOnce(Box<dyn Write>, CancellationToken) -> F,
    ) where
        F: Future<Output = Result<StoredCopy, CommitFailure>>,
    {
        let request = &self.request;
        let finished = &self.locks.finished;
        let key = (request.store.clone(), request.image, request.writer);
        let (_lock, writer) = match self.admit(&key).await {
            Ok(Admission::Opened(lock, writer)) => (lock, writer),
            Ok(Admission::Stored(stored)) => {
                let reply = serde_json::to_vec(&CopyReply::Ok(stored)).unwrap_or_default();
                return drop(respond.send((ALREADY_STORED, reply).into_response()));
            }
            Err(error) => {
                let failure = self.log_and_classify_failure(&error.into());
                return drop(respond.send(failure.http_status().into_response()));
            }
        };
        // Ignore failures to send: the sender then does not count this copy.
        let (reply, body) = copy_reply_channel();
        drop(respond.send(Response::new(body)));

        let ended = CancellationToken::new();
        let mut writing = pin!(write(writer, ended.clone()));
        let written = tokio::select! {
            biased;
            written = &mut writing => written,
            _ = self.wait_for_upload_end() => {
                ended.cancel();
                writing.await
            }
        };

        match written {
            Ok(stored) => {
                let manifest = stored.manifest;
                finished.lock().insert(key.clone(), stored.clone());
                drop(reply.send(Ok(stored)));
                let outcome = self.wait_for_upload_end().await;
                finished.lock().remove(&key);
                let is_unwanted = match outcome {
                    Some(UploadState::Failed) => true,
                    Some(UploadState::Recorded) => self.is_superseded(manifest),
                    Some(UploadState::HandedOver(recorded)) => recorded.manifest != manifest,
                    Some(UploadState::Running(_)) | None => false,
                };
                if is_unwanted && !is_planted("a peer keeps the copy of a failed upload") {
                    self.remove_copy().await;
                }
            }
            Err(CommitFailure { broken, left }) => {
                if !matches!(left, CommitLeftover::Nothing) {
                    self.remove_copy().await;
                }
                drop(reply.send(Err(self.log_and_classify_failure(&broken))));
            }
        }
    }

    /// Finds the copy if this node has it. Otherwise locks the key, checks that the sender's upload owns it, and opens
    /// the object. `request_key` identifies the request among the finished copies.
    async fn admit(&self, request_key: &(String, ImageId, u128)) -> Result<Admission, StoreError> {
        let store = &self.store;
        let image = self.request.image;
        // Catch up first, so that the holder of the lock sees at once if its upload has ended. It could otherwise
        // remove a copy after this request has reported it.
        self.registry
            .read()
            .await
            .map_err(StoreError::unavailable)?;
        let finished = self.locks.finished.lock().get(request_key).cloned();
        if let Some(stored) = finished
            && self.has_object(&stored).await?
        {
            return Ok(Admission::Stored(stored));
        }

        let lock = lock_key(&self.locks, &store.name, image).await?;
        let state = self.read_upload_state(&self.registry.read_local());
        let UploadState::Running(recorded) = state.map_err(StoreError::unavailable)? else {
            return Err(StoreError::unavailable("the upload has ended"));
        };
        if let Some(stored) = recorded
            && self.has_object(&stored).await?
        {
            return Ok(Admission::Stored(stored));
        }

        // An earlier upload may have left an object, if this node was killed before it saw the outcome.
        if !quarantine_object(&self.registry, self.quarantine, store, image).await? {
            return Err(StoreError::Exists);
        }
        let key = image.to_string();
        objects::remove_key(store, &key).await?;
        let writer = store.own().put(&key, self.request.size).await?;
        Ok(Admission::Opened(lock, writer))
    }

    /// Returns true if the copy's object exists and has the size that the request names, if it names one.
    async fn has_object(&self, copy: &StoredCopy) -> Result<bool, StoreError> {
        match self.store.own().stat(&copy.url).await {
            Ok(stat) => Ok(self.request.size.is_none_or(|size| size == stat.size)),
            Err(StoreError::NotFound | StoreError::BadLocation) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn read_upload_state(&self, view: &View) -> Result<UploadState, RegistryError> {
        let Some(image) = view.image(self.request.image)? else {
            return Ok(UploadState::Failed);
        };
        if image.is_in(&self.store.name) {
            return Ok(UploadState::Recorded);
        }
        let (writer, recorded) = match image.import.as_ref().and_then(|import| import.task) {
            Some(id) => {
                let Some(task) = view.task(id)? else {
                    return Ok(UploadState::Failed);
                };
                let writer = CopyRequest::import_writer(id, task.run.incarnation);
                (Some(writer), self.copy_recorded_by(&task))
            }
            None => (image.upload.as_ref().map(|upload| upload.id.0), None),
        };

        if writer == Some(self.request.writer) {
            return Ok(UploadState::Running(recorded));
        }
        if is_planted("a peer removes a recorded copy when its task changes hands") {
            return Ok(UploadState::Failed);
        }
        Ok(recorded.map_or(UploadState::Failed, UploadState::HandedOver))
    }

    /// Returns the copy on this node that the task has recorded, but has not added to its image yet.
    fn copy_recorded_by(&self, task: &Task) -> Option<StoredCopy> {
        let me = self.store.elsewhere.as_ref()?.node();
        let mut held = task.run.held.iter();
        let data = held.find(|data| data.location.store == self.store.name)?;
        let mut copies = data.location.copies().into_iter();
        let copy = copies.find(|copy| copy.holder() == Some(me.as_str()))?;
        Some(StoredCopy {
            url: copy.url,
            manifest: data.manifest.name,
        })
    }

    /// Waits until the upload has ended. Returns `None` if the registry stops first; the orphan scan then finds an
    /// unrecorded copy.
    async fn wait_for_upload_end(&self) -> Option<UploadState> {
        while self.registry.status().stopped.is_none() {
            match self.read_upload_state(&self.registry.read_local()).ok()? {
                UploadState::Running(_) => {}
                ended @ (UploadState::HandedOver(_)
                | UploadState::Recorded
                | UploadState::Failed) => return Some(ended),
            }
            sleep(OUTCOME_POLL).await;
        }
        None
    }

    /// Returns true if the image has other data than the copy with this manifest, and lists no copy on this node. A
    /// later upload may have succeeded before this node saw the earlier one fail.
    fn is_superseded(&self, manifest: [u8; 32]) -> bool {
        let Ok(Some(image)) = self.registry.image_local(self.request.image) else {
            return false;
        };
        let me = self.store.elsewhere.as_ref().map(|all| all.node());
        let is_listed = image.copies().any(|copy| copy.holder() == me.as_deref());
        !is_listed && image.manifest.is_some_and(|one| one.name != manifest)
    }

    async fn remove_copy(&self) {
        let key = self.request.image.to_string();
        if let Err(error) = objects::remove_key(&self.store, &key).await {
            tracing::warn!(
                image.id = key,
                store = self.store.name,
                %error,
                "cannot remove the copy of a failed upload; the reaper will remove it"
            );
        }
    }

    /// Logs an error and returns what the sender is told about it.
    fn log_and_classify_failure(&self, error: &TransferError) -> CopyFailure {
        let CopyRequest { store, image, .. } = &self.request;
        if matches!(error, TransferError::Cut { .. } | TransferError::Lost) {
            tracing::debug!(image.id = %image, store, %error, "a peer's upload ended early");
        } else {
            tracing::warn!(image.id = %image, store, %error, "cannot store a copy of a peer's upload");
        }
        if let TransferError::Store(error) = error {
            return CopyFailure::from_store_error(error);
        }
        CopyFailure::Failed
    }
}

/// Returns a response body that consists of the reply which is later sent to the channel.
fn copy_reply_channel() -> (oneshot::Sender<CopyReply>, Body) {
    let (sender, reply) = oneshot::channel();
    let body = stream::once(async move {
        let reply = reply.await.unwrap_or(Err(CopyFailure::Failed));
        Ok::<_, !>(serde_json::to_vec(&reply).unwrap_or_default())
    });
    (sender, Body::from_stream(body))
}
