//! Resumable uploads ("Resumable Uploads for HTTP"). Each request appends data, and every offset reported to the client
//! is durable. The last request copies the complete data to its store, or links it there.
//!
//! The parts are collected in staging (`parts`), not in the store. That works for every kind of store, and lets the
//! complete data go through the normal upload path without persisting inspector or hash state. Meanwhile the image is
//! `saving`, and the upload's lease determines how long the parts are kept. Each request renews the lease, and the
//! reaper removes abandoned uploads.
//!
//! Like a plain upload, each part is received in its own task. Only one request is active at a time. A query for the
//! current offset first interrupts the active request, because the client has most likely lost that connection.

use std::sync::Arc;

use axum::body::Body;
use futures_util::future::BoxFuture;
use glimpse_auth::signatures::Signature;
use glimpse_base::{Timestamp, concurrency::min_rate::MinRateMeter, sparse::SparseWriter};
use glimpse_http::slots::Slot;
use glimpse_model::image::{Image, UploadId};
use glimpse_protocol::expected::ExpectedHashes;
use glimpse_registry::Registry;
use glimpse_store::StoreError;
use http_body::Body as _;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::{
    UploadError, UploadJob,
    dead_upload::{CleanupError, DeadUpload, clean_up_upload},
    drain_for_project,
    lease::UploadLease,
    state::RunningUploadGuard,
    task::UploadTask,
};
use crate::{
    pipeline::{self, QuotaReservation, TransferError, UploadLimits},
    plane::DataPlane,
    stores::objects,
    upload::parts::{FinalResponse, ResumableState, ResumableUpload},
};

/// The parameters of a request that appends data.
pub struct AppendRequest {
    /// Whether the client waits for `100 Continue`.
    pub expects_continue: bool,
    /// The byte offset at which this part starts.
    pub offset: u64,
    /// Whether this is the final part.
    pub complete: bool,
    /// The total size in bytes, if the client declared it.
    pub length: Option<u64>,
    /// The size of this part in bytes, if the client declared it.
    pub coming: Option<u64>,
    /// The signature to verify against the complete data, if the image is signed.
    pub signature: Option<Arc<Signature>>,
    /// The expected hashes of the complete data, if the client supplied any.
    pub expected: Option<ExpectedHashes>,
    /// Whether the client sent this part as a delta, which refers to chunks of other images instead of repeating them.
    pub is_delta: bool,
    /// Converts an error into the response for the client. The request handler supplies this function, because the
    /// response is saved with the upload so that a retry gets the same one.
    pub tell: fn(UploadError) -> FinalResponse,
}

/// The result of an append request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The upload is still open and has this many bytes.
    Open(u64),
    /// The upload has ended: either the image is active, or the data was rejected and deleted.
    Ended(FinalResponse),
    /// The request failed. The data received so far is kept.
    Failed(FinalResponse),
    /// Another request is active, or has interrupted this one.
    Busy,
    /// The request's offset is wrong. The upload continues at this offset.
    Elsewhere(u64),
    /// The request exceeds the size limit for one append. The data received before that point is kept.
    TooMuch,
    /// The length conflicts with one declared earlier, or with the amount of data sent.
    Length,
    /// The final part came without hashes, although the upload needs them ([`ResumableState::needs_hashes`]).
    NoHashes,
    /// Nothing can be appended, because the upload is complete.
    Over,
    /// The upload no longer exists.
    Gone,
}

/// The result of looking up a resumable upload.
pub enum FoundUpload {
    /// The upload accepts more data.
    Open(Arc<ResumableUpload>),
    /// The upload has ended, with this final state.
    Ended(ResumableState),
}

/// Finds an image's resumable upload by ID. Without an ID, returns its open upload or the one that supplied its data.
pub async fn find(
    plane: &DataPlane,
    image: &Image,
    upload: Option<UploadId>,
) -> Result<Option<FoundUpload>, UploadError> {
    let parts = &plane.staging.parts;
    let is_requested = |found| upload.is_none_or(|upload| upload == found);
    if let Some(part) = parts.get(image.id) {
        let view = plane.registry.read().await.map_err(TransferError::from)?;
        let image = view.image(part.image).map_err(TransferError::from)?;
        let row = image.as_ref().and_then(|image| image.upload.as_ref());
        if row.is_some_and(|row| row.id == part.upload) {
            return Ok(is_requested(part.upload).then_some(FoundUpload::Open(part)));
        }
        // The registry says that the upload has ended, but its state file may not say so yet. Bring that up to date.
        let settled = parts.close_unlisted_upload(&part, image.as_deref()).await;
        settled.map_err(TransferError::from)?;
    }
    let ended = parts.ended(image.id).await;
    // Without an upload ID, report only a successful upload. After a rejected one the image is waiting for a new
    // upload, and the old error would mislead the client that starts it.
    let is_wanted = |state: &ResumableState| match upload {
        Some(upload) => upload == state.upload,
        None => state.ended == Some(FinalResponse::done()),
    };
    Ok(ended.filter(is_wanted).map(FoundUpload::Ended))
}

/// Starts a resumable upload to a queued image, claiming the image and reserving `length` bytes if known. `registry`
/// carries the request's preconditions.
pub async fn begin(
    plane: Arc<DataPlane>,
    registry: Registry,
    image: Arc<Image>,
    store: String,
    length: Option<u64>,
) -> Result<Arc<ResumableUpload>, UploadError> {
    let tasks = plane.data.uploads.tasks.clone();
    // Run in a task, so that a client disconnect cannot leave this half done.
    let begun = tasks.spawn(glimpse_base::trace::propagate(async move {
        claim_image_for_resumable_upload(&plane, &registry, &image, store, length).await
    }));
    begun.await.unwrap_or(Err(UploadError::Unknown))
}

/// Appends a request body to an upload.
pub async fn append(
    plane: Arc<DataPlane>,
    part: Arc<ResumableUpload>,
    request: AppendRequest,
    body: Body,
    slot: Slot,
) -> Result<AppendOutcome, UploadError> {
    let tasks = plane.data.uploads.tasks.clone();
    let task = AppendTask {
        plane,
        upload: part,
        request,
    };
    let outcome = tasks.spawn(glimpse_base::trace::propagate(
        task.append_and_drain(body, slot),
    ));
    outcome.await.map_err(|_| UploadError::Unknown)
}

/// Returns an upload's current state, first interrupting any request that is receiving data.
pub async fn current_state(part: &ResumableUpload) -> ResumableState {
    let mut moving = part.moving.subscribe();
    let whole = async {
        let moving = moving.wait_for(Option::is_some).await;
        moving.ok().and_then(|length| *length)
    };
    tokio::select! {
        state = part.take() => state.clone(),
        // Copying to the store may take a long time, so report the full length without waiting for it.
        length = whole => ResumableState {
            upload: part.upload,
            owner: part.owner.clone(),
            store: String::new(),
            length,
            offset: length.unwrap_or(0),
            needs_hashes: false,
            crc32: None,
            ended: None,
        },
    }
}

/// Cancels an upload and deletes its data. Returns `false` if it had already ended.
pub async fn cancel(plane: &DataPlane, part: &ResumableUpload) -> Result<bool, UploadError> {
    plane.data.uploads.end_upload(part.upload);
    let state = part.take().await;
    if state.ended.is_some() {
        return Ok(false);
    }
    match discard_resumable_upload(plane, part, &state).await {
        Ok(_) => Ok(true),
        Err(CleanupError::Registry(error)) => Err(TransferError::from(error).into()),
        Err(CleanupError::Store(error)) => Err(TransferError::from(error).into()),
    }
}

async fn discard_resumable_upload(
    plane: &DataPlane,
    part: &ResumableUpload,
    state: &ResumableState,
) -> Result<bool, CleanupError> {
    let mut dead = DeadUpload {
        image: part.image,
        upload: part.upload,
        lease_until: Timestamp(u64::MAX),
        store: state.store.clone(),
        has_object: true,
    };
    let image = plane.registry.image_local(part.image)?;
    // Quarantine the object only if the image has no location. Otherwise the object may be the image's data.
    if image.is_some_and(|image| image.locations.is_empty()) {
        dead.quarantine(plane).await?;
    }
    clean_up_upload(plane, &dead, None).await
}

/// Generates an upload ID whose upper 64 bits identify the node that holds the parts.
fn new_upload_id(node: u64) -> UploadId {
    UploadId(u128::from(node) << 64 | u128::from(rand::random::<u64>()))
}

/// Returns the ID of the node that started a resumable upload.
pub fn node_of(upload: UploadId) -> u64 {
    (upload.0 >> 64) as u64
}

async fn claim_image_for_resumable_upload(
    plane: &DataPlane,
    registry: &Registry,
    image: &Image,
    store: String,
    length: Option<u64>,
) -> Result<Arc<ResumableUpload>, UploadError> {
    let id = image.id;
    let upload = new_upload_id(registry.node());
    let allowed = plane.allowed(image.attributes.owner.as_deref()).await;
    let allowed = allowed.map_err(UploadError::Quota)?;
    // Start with a short lease, which each append extends. If the response to this request is lost, no client will
    // resume the upload, and a long lease would keep the image blocked.
    let limits = &plane.config.limits;
    let lease = limits.upload_lease.min(limits.resumable_max_age);
    let registry = registry.within(allowed.bounds).leasing(lease);
    let reserve = length.unwrap_or(0);
    let begun = registry.begin_upload(id, upload, store.clone(), reserve, allowed.bytes);
    begun.await.map_err(UploadError::Begin)?;
    let state = ResumableState {
        upload,
        owner: image.attributes.owner.clone(),
        store,
        length,
        offset: 0,
        crc32: Some(0),
        needs_hashes: false,
        ended: None,
    };
    match plane.staging.parts.begin(id, state).await {
        Ok(part) => Ok(part),
        Err(error) => {
            // If the abort fails, the reaper cleans up.
            drop(plane.registry.abort_upload(id, upload).await);
            Err(TransferError::from(error).into())
        }
    }
}

/// An append request in progress.
struct AppendTask {
    plane: Arc<DataPlane>,
    upload: Arc<ResumableUpload>,
    request: AppendRequest,
}

impl AppendTask {
    /// Processes the request, holding `slot` until the outcome is known.
    /// The future is boxed so that only this crate compiles it.
    fn append_and_drain(self, mut body: Body, slot: Slot) -> BoxFuture<'static, AppendOutcome> {
        Box::pin(async move {
            let outcome = self.process_append(&mut body, slot).await;
            if !self.request.expects_continue && !body.is_end_stream() {
                drain_for_project(&self.plane, self.upload.owner.as_deref(), body);
            }
            outcome
        })
    }

    async fn process_append(&self, body: &mut Body, mut slot: Slot) -> AppendOutcome {
        let plane = &self.plane;
        let part = &self.upload;
        // Do not reject a retried final request while the data is being copied to the store: it waits for the outcome.
        let awaited = self.request.complete && part.moving.borrow().is_some();
        if plane.data.uploads.is_live(part.upload) && !awaited {
            return AppendOutcome::Busy;
        }
        let mut state = part.state.lock().await;
        if let Some(refused) = self.rejection_reason(&state) {
            return refused;
        }

        let lost = CancellationToken::new();
        let _running =
            RunningUploadGuard::new(&plane.data.uploads, part.image, part.upload, lost.clone());
        state.length = state.length.or(self.request.length);
        state.needs_hashes |= self.request.is_delta;
        let (image, lease) = match self.renew_lease(lost).await {
            Ok(Some(found)) => found,
            Ok(None) => return AppendOutcome::Gone,
            Err(error) => return self.handle_append_error(&mut state, error).await,
        };

        let appended = tokio::select! {
            appended = self.append_body(body, &mut state, &lease) => appended,
            never = plane.staging.named.health.pause_slot_while_hung(&mut slot) => match never {},
        };
        match appended {
            Err(broken) => return self.handle_append_error(&mut state, broken.into()).await,
            Ok(BodyEnd::Interrupted) => return AppendOutcome::Busy,
            Ok(BodyEnd::TooLarge) => return AppendOutcome::TooMuch,
            Ok(BodyEnd::Complete) if !self.request.complete => {
                return AppendOutcome::Open(state.offset);
            }
            Ok(BodyEnd::Complete) if state.length.is_some_and(|length| length != state.offset) => {
                return AppendOutcome::Length;
            }
            Ok(BodyEnd::Complete) => state.length = Some(state.offset),
        }

        part.moving.send_replace(state.length);
        let stored = self.copy_to_store(image, &state, slot).await;
        part.moving.send_replace(None);
        if let Err(error) = stored {
            return self.handle_append_error(&mut state, error).await;
        }

        state.ended = Some(FinalResponse::done());
        let parts = &plane.staging.parts;
        let ended = match parts.end(part, &state).await {
            Ok(()) => parts.forget(part.image, part.upload).await,
            Err(error) => Err(error),
        };
        if let Err(error) = ended {
            tracing::warn!(image.id = %part.image, %error, "cannot remove the parts of an upload yet");
        }
        AppendOutcome::Ended(FinalResponse::done())
    }

    /// Returns the reason to reject the request in this state, if any.
    fn rejection_reason(&self, state: &ResumableState) -> Option<AppendOutcome> {
        let request = &self.request;
        if request.offset != state.offset || state.ended.is_some() {
            return Some(outcome_for_retry(request, state));
        }
        let parts = &self.plane.staging.parts;
        if parts
            .get(self.upload.image)
            .is_none_or(|open| open.upload != state.upload || open.is_over())
        {
            return Some(AppendOutcome::Gone);
        }
        let needs_hashes = state.needs_hashes || request.is_delta;
        if needs_hashes && request.complete && request.expected.is_none() {
            return Some(AppendOutcome::NoHashes);
        }
        let length = state.length.or(request.length)?;
        let end = state.offset.saturating_add(request.coming.unwrap_or(0));
        let agree = request.length.is_none_or(|declared| declared == length) && end <= length;
        (!agree).then_some(AppendOutcome::Length)
    }

    /// Returns the image and the upload's renewed lease, or `None` if the image no longer has this upload. The lease
    /// keeps `lost`, the token that is cancelled to interrupt this request.
    async fn renew_lease(
        &self,
        lost: CancellationToken,
    ) -> Result<Option<(Arc<Image>, UploadLease)>, UploadError> {
        let view = self.plane.registry.read().await;
        let view = view.map_err(TransferError::from)?;
        let image = view.image(self.upload.image).map_err(TransferError::from)?;
        let Some((image, row)) = image.and_then(|image| {
            let row = image.upload.clone()?;
            (row.id == self.upload.upload).then_some((image, row))
        }) else {
            return Ok(None);
        };
        let allowed = self.plane.allowed(image.attributes.owner.as_deref()).await;
        let allowed = allowed.map_err(UploadError::Quota)?;
        let lease = UploadLease::new(&self.plane, &image, row.id, row.reserved);
        let mut lease = lease.with_owner_limits(&image, allowed.bytes, None);
        lease.duration = self.plane.config.limits.resumable_max_age;
        lease.lost = lost;
        lease.renew().await?;
        Ok(Some((image, lease)))
    }

    /// Appends the body to the staging file. Unless the disk fails, the data received so far is kept however the
    /// request ends. `state` has the length of what is kept.
    async fn append_body(
        &self,
        body: &mut Body,
        state: &mut ResumableState,
        lease: &UploadLease,
    ) -> Result<BodyEnd, TransferError> {
        let plane = &self.plane;
        let image = self.upload.image;
        let parts = &plane.staging.parts;
        let limits = &plane.config.limits;
        plane.staging.named.health.check_accepts_uploads()?;
        // Hashes and signature are checked later, when the complete data is copied to its store.
        let bounds = UploadLimits::for_node(plane, state.length);

        let begun = state.offset;
        let mut file = SparseWriter::new(parts.writer(image, begun).await?, begun);
        let mut rate_meter = MinRateMeter::default();
        let mut wanted = self.upload.wanted.subscribe();
        // `saved` is the last durable offset and checksum, and `reserved_bytes` the space reserved in staging.
        let mut saved = (begun, state.crc32);
        let mut reserved_bytes = begun;
        let mut reclaimed_until = begun;

        let copied = async {
            loop {
                let received = state.offset.saturating_sub(begun);
                let next = tokio::select! {
                    next = pipeline::next_body_bytes(body, received, &bounds, &mut rate_meter) => next,
                    () = lease.lost.cancelled() => Err(TransferError::Lost),
                    () = wait_for_competing_request(&mut wanted) => return Ok(BodyEnd::Interrupted),
                };
                let Some(data) = next? else {
                    return Ok(BodyEnd::Complete);
                };

                let bytes = data.len() as u64;
                if received.saturating_add(bytes) > limits.resumable_max_append.unwrap_or(u64::MAX)
                {
                    return Ok(BodyEnd::TooLarge);
                }
                let end = state.offset.saturating_add(bytes);
                bounds.check(end)?;

                if end > reserved_bytes {
                    reserved_bytes = state
                        .length
                        .unwrap_or(end.saturating_add(limits.reserve_step));
                    parts.reserve(image, reserved_bytes, state.offset).await?;
                }
                if end.saturating_sub(saved.0) > limits.reserve_step {
                    self.save_progress(&mut file, state).await?;
                    saved = (state.offset, state.crc32);
                    lease.renew().await?;
                }
                lease.reserve(end).await?;
                if end > reclaimed_until {
                    let ahead = parts.reclaim_cache_space(bytes).await?;
                    reclaimed_until = state.offset.saturating_add(ahead);
                }

                let written = file.write(&data).await;
                written.map_err(|error| StoreError::from_io(&error))?;
                state.advance(&data);
            }
        };

        let copied = copied.await;
        // A failed write or sync may have lost earlier bytes too, which a second sync would not report.
        if matches!(copied, Err(TransferError::Store(_))) {
            (state.offset, state.crc32) = saved;
        }
        if let Err(error) = self.save_progress(&mut file, state).await {
            (state.offset, state.crc32) = saved;
            return Err(error.into());
        }

        // Release the staging space reserved beyond the data. Ignore errors: shrinking never fails for lack of room.
        let reserved_bytes = state.length.unwrap_or(state.offset);
        drop(parts.reserve(image, reserved_bytes, reserved_bytes).await);
        copied
    }

    /// Makes the received data and then `state` durable.
    async fn save_progress(
        &self,
        file: &mut SparseWriter,
        state: &ResumableState,
    ) -> Result<(), StoreError> {
        let file = file
            .flush()
            .await
            .map_err(|error| StoreError::from_io(&error))?;
        self.plane
            .staging
            .parts
            .save(self.upload.image, file, state)
            .await
    }

    /// Copies the complete data to its store and makes the image active.
    async fn copy_to_store(
        &self,
        image: Arc<Image>,
        state: &ResumableState,
        mut slot: Slot,
    ) -> Result<(), UploadError> {
        let plane = &self.plane;
        let key = image.id.to_string();
        let named = plane.stores.get(&state.store).ok_or_else(|| {
            let text = format!("store {:?} is not configured", state.store);
            TransferError::Store(StoreError::unavailable(text))
        })?;

        let is_intact = plane
            .staging
            .parts
            .data_matches_checksum(image.id, state)
            .await;
        if !is_intact.map_err(TransferError::from)? {
            let text = "the received parts are damaged on the node's disk: cancel the upload and start it again";
            return Err(TransferError::Store(StoreError::unavailable(text)).into());
        }

        // A killed process may have left an object under the image's key, so quarantine and remove it first.
        let remove_leftover = async {
            named.health.check_accepts_uploads()?;
            if !plane.quarantine(named, image.id).await? {
                return Err(TransferError::Store(StoreError::Exists));
            }
            objects::remove_key(named, &key).await?;
            Ok::<_, TransferError>(())
        };
        tokio::select! {
            removed = remove_leftover => removed?,
            never = named.health.pause_slot_while_hung(&mut slot) => match never {},
        }

        // The store may link to the file. With its length on record, nothing is appended to it even after a restart.
        let saved = plane.staging.parts.save_state(image.id, state).await;
        saved.map_err(TransferError::from)?;

        let data = plane.staging.parts.read(image.id, state.offset).await;
        let job = UploadJob {
            image,
            registry: plane.registry.clone(),
            store: named.clone(),
            declared: Some(state.offset),
            unsized_upload: None,
            signature: self.request.signature.clone(),
            expected: self.request.expected.clone(),
            body: Body::from_stream(data.map_err(TransferError::from)?),
            expects_continue: true,
            in_parts: true,
        };
        let (sender, outcome) = oneshot::channel();
        UploadTask::new(Arc::clone(plane), job, sender)
            .run(slot)
            .await;

        match outcome.await.unwrap_or(Err(UploadError::Unknown)) {
            // The body is read from staging, so a short or slow body is not the client's fault.
            Err(UploadError::Broken(
                broken @ (TransferError::Cut { .. } | TransferError::Idle(_)),
            )) => Err(TransferError::Store(StoreError::unavailable(broken)).into()),
            other => other,
        }
    }

    /// Converts an error into an outcome. The upload stays resumable if the client, the network or this node failed. If
    /// the data was rejected, it is deleted.
    async fn handle_append_error(
        &self,
        state: &mut ResumableState,
        error: UploadError,
    ) -> AppendOutcome {
        let is_resumable = matches!(
            error,
            UploadError::Broken(
                TransferError::Cut { .. } | TransferError::Idle(_) | TransferError::Lost
            )
        );
        let response = (self.request.tell)(error);
        if is_resumable || response.status >= 500 {
            return AppendOutcome::Failed(response);
        }
        state.ended = Some(response.clone());
        let plane = &self.plane;
        let part = &self.upload;
        if let Err(error) = plane.staging.parts.end(part, state).await {
            tracing::warn!(image.id = %part.image, %error, "cannot remove the parts of an upload yet");
        }
        // Abort the upload in the registry. If that fails, the reaper retries.
        if let Err(error) = discard_resumable_upload(plane, part, state).await {
            tracing::warn!(image.id = %part.image, %error, "cannot clean up a rejected upload; the reaper will retry");
        }
        AppendOutcome::Ended(response)
    }
}

/// Returns the outcome for a request that has the wrong offset or arrives after the upload has ended. An empty final
/// request gets the recorded outcome.
pub fn outcome_for_retry(request: &AppendRequest, state: &ResumableState) -> AppendOutcome {
    match &state.ended {
        _ if request.offset != state.offset => AppendOutcome::Elsewhere(state.offset),
        Some(response) if request.complete && request.coming == Some(0) => {
            AppendOutcome::Ended(response.clone())
        }
        Some(_) => AppendOutcome::Over,
        None => AppendOutcome::Gone,
    }
}

/// How reading a request body ended.
enum BodyEnd {
    /// The whole body was received.
    Complete,
    /// The body exceeds the size limit for one append.
    TooLarge,
    /// Another request interrupted this one to get the state lock.
    Interrupted,
}

async fn wait_for_competing_request(wanted: &mut watch::Receiver<usize>) {
    // The upload owns the sender, so the channel should never close.
    if wanted.wait_for(|wanted| *wanted > 0).await.is_err() {
        std::future::pending::<()>().await;
    }
}
