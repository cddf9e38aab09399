//! The in-memory state that a node's uploads share.

use std::{collections::HashMap, sync::Arc, time::Duration};

use glimpse_base::{ImageId, concurrency::keyed_locks::KeyedLocks};
use glimpse_http::serve::RunningUploads;
use glimpse_model::image::UploadId;
use parking_lot::Mutex;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// State shared by all uploads on this node.
#[derive(Default)]
pub struct UploadState {
    /// The uploads running in this process, each with its image and a token that cancels it when the image is deleted.
    /// The reaper skips these uploads.
    running: Mutex<HashMap<UploadId, (ImageId, CancellationToken)>>,
    /// Per-image locks, held while cleaning up after a dead upload.
    pub(super) cleanup_locks: KeyedLocks<ImageId>,
    /// The upload tasks, which finish their cleanup even if the client disconnects.
    pub(super) tasks: TaskTracker,
    /// The uploads from clients and the copies from peers that a shutdown waits for.
    pub incoming: RunningUploads,
}

impl UploadState {
    /// Returns whether the upload is still running in this process.
    pub fn is_live(&self, upload: UploadId) -> bool {
        self.running.lock().contains_key(&upload)
    }

    /// Cancels an upload's task. The data of a resumable upload may be kept.
    pub(super) fn end_upload(&self, upload: UploadId) {
        if let Some((_, lost)) = self.running.lock().get(&upload) {
            lost.cancel();
        }
    }

    /// Cancels all uploads to an image.
    pub(crate) fn end_image(&self, id: ImageId) {
        for (image, lost) in self.running.lock().values() {
            if *image == id {
                lost.cancel();
            }
        }
    }

    /// Returns whether any upload task is still running.
    pub fn is_busy(&self) -> bool {
        !self.tasks.is_empty()
    }

    /// Waits up to `deadline` for all uploads to end, and returns whether they did. Called during graceful shutdown,
    /// after the server has closed its connections.
    pub async fn wait_for_uploads(&self, deadline: Duration) -> bool {
        self.tasks.close();
        tokio::time::timeout(deadline, self.tasks.wait())
            .await
            .is_ok()
    }
}

/// Lists an upload as running until the guard is dropped.
pub(super) struct RunningUploadGuard {
    uploads: Arc<UploadState>,
    upload: UploadId,
}

impl RunningUploadGuard {
    pub(super) fn new(
        uploads: &Arc<UploadState>,
        image: ImageId,
        upload: UploadId,
        lost: CancellationToken,
    ) -> Self {
        uploads.running.lock().insert(upload, (image, lost));
        let uploads = Arc::clone(uploads);
        Self { uploads, upload }
    }
}

impl Drop for RunningUploadGuard {
    fn drop(&mut self) {
        self.uploads.running.lock().remove(&self.upload);
    }
}
