//! Runs one upload from its first byte to its outcome.
//!
//! The upload runs in its own task, which owns the body, the writer, the lease and the cleanup, so a client that
//! disconnects loses only the response. Safety depends on the order of the steps:
//!
//! 1. `begin_upload` makes the image `saving`. From then on nothing else writes under its key.
//! 2. The data is received. The format inspection completes before anything is visible in the store.
//! 3. The object and the manifest are made durable, on other nodes too if the image needs several copies.
//! 4. `finish_upload` makes the image active. This single command is the only commit point.
//!
//! After a failure before step 4, the object is removed first and the upload is aborted last. That way a second upload
//! never finds a leftover, and a crash in between leaves the upload row for the reaper. If the response to step 4 is
//! lost, the command may still be applied, so nothing is removed until the registry has reported its outcome.
//!
//! A resumable upload (`resumable`) is collected in staging and then follows the same steps. `dead_upload` cleans up
//! uploads that will never finish.

mod cleanup;
pub mod commit_outcome;
pub mod dead_upload;
pub mod expected_disk;
mod lease;
pub mod parts;
pub mod resumable;
pub mod staging;
pub mod state;
mod task;
mod warm;

use std::sync::Arc;

use axum::body::Body;
use glimpse_auth::signatures::Signature;
use glimpse_http::{drain::DrainLimits, slots::Slot, upload_retries::UnsizedUpload};
use glimpse_model::image::Image;
use glimpse_protocol::expected::ExpectedHashes;
use glimpse_registry::{Error as RegistryError, Registry};
use tokio::sync::oneshot;

use self::task::UploadTask;
use crate::{pipeline::TransferError, plane::DataPlane, stores::named::NamedStore};

/// An upload that has passed all checks that do not need its data.
pub struct UploadJob {
    /// The queued image, as read by the handler.
    pub image: Arc<Image>,
    /// A registry handle that carries the request's preconditions. The upload begins only if they hold.
    pub registry: Registry,
    /// The destination, which is a store or the staging area.
    pub store: NamedStore,
    /// The size that the client declared.
    pub declared: Option<u64>,
    /// The request, if its body could lack the start of the file.
    pub unsized_upload: Option<UnsizedUpload>,
    /// The signature to verify, if the image is signed.
    pub signature: Option<Arc<Signature>>,
    /// The hashes that the client expects, if it supplied any.
    pub expected: Option<ExpectedHashes>,
    /// The request body with the image data.
    pub body: Body,
    /// Whether the client waits for `100 Continue`. If so, the body of a rejected request is not drained.
    pub expects_continue: bool,
    /// Whether this is a completed resumable upload read from staging. If so, it has already begun in the registry.
    pub in_parts: bool,
}

/// Why an upload did not make the image active.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// The upload could not begin in the registry. No data has been read.
    #[error(transparent)]
    Begin(RegistryError),
    /// The owner's quota could not be determined.
    #[error(transparent)]
    Quota(glimpse_auth::keystone::Error),
    /// The data was incomplete or was rejected.
    #[error(transparent)]
    Broken(#[from] TransferError),
    /// The image was deleted during the upload (410).
    #[error("the image was deleted during the upload; its data was removed")]
    Gone,
    /// Another node aborted the upload because its lease had expired (409).
    #[error("the upload was aborted because its lease expired; upload the image again")]
    Abandoned,
    /// The registry did not respond (503). The image may end up either active or queued.
    #[error("the outcome of the upload is not known yet; check the image's status")]
    Unknown,
}

/// Runs the upload in its own task and waits for the outcome. The task holds `slot` until then.
pub async fn run(plane: Arc<DataPlane>, job: UploadJob, slot: Slot) -> Result<(), UploadError> {
    let (sender, outcome) = oneshot::channel();
    let task = UploadTask::new(Arc::clone(&plane), job, sender);
    plane
        .data
        .uploads
        .tasks
        .spawn(glimpse_base::trace::propagate(task.run(slot)));
    // The sender is dropped unused only if the task panicked or the runtime is shutting down.
    outcome.await.unwrap_or(Err(UploadError::Unknown))
}

/// Reads and discards a rejected request's body in the background for a limited time, and then closes the connection.
/// This lets a client that writes everything before reading see the response.
pub fn drain(plane: &DataPlane, body: Body) {
    drain_for_project(plane, None, body);
}

/// Like [`drain`], but counts against the share of `project`.
pub fn drain_for_project(plane: &DataPlane, project: Option<&str>, body: Body) {
    let limits = DrainLimits::from_limits(&plane.config.limits);
    let tasks = &plane.data.uploads.tasks;
    if plane.config.auth.enables_per_project_resource_limits() {
        tasks.spawn(limits.discard_body_for_project(project.map(str::to_owned), body));
    } else {
        tasks.spawn(limits.discard(body));
    }
}
