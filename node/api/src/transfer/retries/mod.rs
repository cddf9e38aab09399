//! Keeps the repetition of an upload from storing only the end of a file. `glimpse_http::upload_retries` says which
//! clients repeat uploads in that way.
//!
//! The first attempt of a request is recorded in the registry before its handler runs, so the record exists however that
//! attempt ends, and every node sees it. It is completed while the body is read, also if the body is only drained. A
//! later attempt of the same request must match it. The registry auditor removes the records of abandoned images.
//!
//! No node may have seen the first attempt, so the upload also inspects what arrives (`glimpse_format::ExpectedDisk`).
//! The record catches what that cannot: a rest of the file whose size and first bytes are plausible.

mod attempt;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use glimpse_auth::Context;
use glimpse_base::ImageId;
use glimpse_http::upload_retries::UnsizedUpload;
use glimpse_model::status::Status;
use glimpse_registry::{Registry, note::Note, outcome::Rejection, upload_attempts::record_key};
use http::{Request, header};
use tokio::sync::{oneshot, watch};

use self::attempt::{Attempt, LostStart, Recorder, Verifier};
use crate::{
    ApiError, ApiResult, authorize,
    resource::{Flag, Resource},
    router::route_request,
    state::ApiState,
    transfer::image_data::{self, UploadTarget},
};

/// How long the response to a failed attempt waits for its record to be completed from the rest of the body.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// An upload to `/file` or `/stage` whose repetition could lack the start of the file.
pub(crate) struct GuardedUpload {
    image: ImageId,
    target: UploadTarget,
    upload: UnsizedUpload,
}

impl GuardedUpload {
    /// Returns `None` for any other request.
    pub(crate) fn from_request(resource: &Resource<'_>, request: &Request<Body>) -> Option<Self> {
        let is_file = resource.has_flag(Flag::ImageFile);
        if !is_file && !resource.has_flag(Flag::Stage) {
            return None;
        }
        let upload = UnsizedUpload::from_request(request.method(), request.headers())?;
        Some(Self {
            image: resource.image_id()?,
            target: if is_file {
                UploadTarget::Store
            } else {
                UploadTarget::Staging
            },
            upload,
        })
    }

    /// Adapts the error of an attempt, so that the client does not repeat it.
    pub(crate) fn final_error(&self, mut error: ApiError) -> ApiError {
        let status = self.upload.final_status(error.status);
        if status != error.status {
            error.status = status;
            error.retry_after = None;
        }
        error
    }

    /// Passes the request to its handler, and records it or checks it against the record of its first attempt.
    pub(crate) async fn route(
        mut self,
        app: &Arc<ApiState>,
        context: &Arc<Context>,
        resource: &Resource<'_>,
        request: Request<Body>,
    ) -> ApiResult {
        let registry = &app.registry;
        let (head, body) = request.into_parts();
        let (body, is_requested) = note_first_read(body);
        let expects_continue = head.headers.contains_key(header::EXPECT);
        let length = image_data::parse_byte_count_header(&head.headers, "content-length");
        let reject = |error, body| {
            image_data::drain_body_and_reject(app, context, error, body, expects_continue)
        };
        let run_handler = async |body| {
            let request = Request::from_parts(head, body);
            route_request(app, context, Some(resource), request).await
        };

        let plan = self.begin(app, context, length.ok().flatten()).await;
        let result = match plan {
            Ok(Plan::Record(attempt)) => {
                let (sender, updates) = watch::channel(attempt.clone());
                let saving = save_updates(registry.clone(), self.image, updates);
                let mut saving = glimpse_base::concurrency::spawn(saving);
                let result = run_handler(Recorder::new(attempt, sender).observe(body)).await;

                if result.is_ok() {
                    let removal = remove(registry.clone(), self.image);
                    glimpse_base::concurrency::spawn(async move {
                        // The last update must not come after the removal.
                        drop(saving.await);
                        removal.await;
                    });
                } else if expects_continue && !is_requested.load(Ordering::Relaxed) {
                    // The client got no `100 Continue`, so it has lost nothing.
                    remove(registry.clone(), self.image).await;
                } else {
                    // An honest retry may follow at once, and is accepted only if the record can tell it apart.
                    drop(tokio::time::timeout(RECORD_TIMEOUT, &mut saving).await);
                }
                result
            }
            Ok(Plan::Verify(verifier)) => {
                let (sender, mut verdict) = oneshot::channel();
                let result = run_handler(verified_body(body, verifier, sender)).await;

                if result.is_ok() {
                    glimpse_base::concurrency::spawn(remove(registry.clone(), self.image));
                } else if verdict.try_recv().is_ok() {
                    // The handler has seen only a broken body.
                    return reject(self.lost_start_error(), Body::empty());
                }
                result
            }
            Ok(Plan::Refuse) => reject(self.lost_start_error(), body),
            Ok(Plan::Pass) => run_handler(body).await,
            Err(error) => reject(error, body),
        };

        // Even a recorded attempt must not invite a repetition, because its record can be lost with the database.
        if is_requested.load(Ordering::Relaxed) {
            self.upload.note_body_requested();
        }
        result.map_err(|error| self.final_error(error))
    }

    /// Looks for an earlier attempt of this request, and records this one if there is none.
    async fn begin(
        &self,
        app: &ApiState,
        context: &Context,
        length: Option<u64>,
    ) -> ApiResult<Plan> {
        let Some(request_id) = self.upload.request_id() else {
            return Ok(Plan::Pass);
        };

        // Another node may have recorded the first attempt a moment ago, which a read replica would not show yet.
        let registry = &app.registry;
        drop(registry.read_from_primary().await?);

        // Only a caller who may upload can replace the record. The handler repeats the checks and reports their errors
        // in its own order.
        let (rule, to) = self.target.rule_and_status();
        let id = self.image.to_string();
        let image = match authorize::find_allowed_image(app, context, &id, rule).await {
            Ok(image) => image,
            Err(error) if error.status.is_server_error() => return Err(error),
            Err(_) => return Ok(Plan::Pass),
        };

        let earlier = attempt_note(self.image).get(&registry.read_local())?;
        if let Some(first) = earlier.filter(|first| first.request_id == request_id) {
            return Ok(match Verifier::new(first, length) {
                Ok(verifier) => Plan::Verify(verifier),
                Err(LostStart) => Plan::Refuse,
            });
        }

        // The record of a running upload must stay. The handler must not get this attempt either, because it would
        // accept it without a record if that upload failed in the meantime.
        if image.status != Status::Queued {
            let from = image.status;
            return Err(Rejection::ForbiddenMove { from, to }.into());
        }
        let attempt = Attempt::new(request_id.to_owned(), length);
        attempt_note(self.image).put(registry, &attempt).await?;
        Ok(Plan::Record(attempt))
    }

    fn lost_start_error(&self) -> ApiError {
        tracing::warn!(
            image.id = %self.image,
            request.id = self.upload.request_id(),
            "refused the repetition of an upload that may lack the start of its file"
        );
        ApiError::conflict(LostStart.to_string())
    }
}

/// What to do with an attempt.
enum Plan {
    /// It is the first, and has been recorded.
    Record(Attempt),
    /// It is a repetition, whose body shows whether it is whole.
    Verify(Verifier),
    /// It is a repetition that cannot be shown to be whole.
    Refuse,
    /// It has no request ID, or the handler is going to refuse it.
    Pass,
}

fn attempt_note(image: ImageId) -> Note<Attempt> {
    Note::new(record_key(image))
}

async fn remove(registry: Registry, image: ImageId) {
    // The auditor removes the record if this fails.
    drop(attempt_note(image).remove(&registry).await);
}

/// Saves what the body reveals about the first attempt, until the body has been dropped.
async fn save_updates(registry: Registry, image: ImageId, mut updates: watch::Receiver<Attempt>) {
    while updates.changed().await.is_ok() {
        let attempt = updates.borrow_and_update().clone();

        // A body can be drained long after its response, when another request may have replaced the record.
        let Ok(Some(stored)) = attempt_note(image).get(&registry.read_local()) else {
            return;
        };
        if stored.request_id != attempt.request_id {
            return;
        }
        // Without the update, the record only accepts fewer repetitions.
        if let Err(error) = attempt_note(image).put(&registry, &attempt).await {
            tracing::debug!(image.id = %image, %error, "cannot update the record of an upload");
        }
    }
}

/// Returns a body with the same data, and a flag that is set once something tries to read it.
fn note_first_read(body: Body) -> (Body, Arc<AtomicBool>) {
    let is_requested = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_requested);
    let mut pieces = body.into_data_stream();
    let pieces = stream::poll_fn(move |context| {
        flag.store(true, Ordering::Relaxed);
        pieces.poll_next_unpin(context)
    });
    (Body::from_stream(pieces), is_requested)
}

/// Returns a body that fails, at the latest in place of its end, unless `verifier` accepts it. It then also sends to
/// `refused`. The rest of the body stays readable, so that it can be drained.
fn verified_body(body: Body, verifier: Verifier, refused: oneshot::Sender<()>) -> Body {
    let state = (body.into_data_stream().fuse(), Some((verifier, refused)));
    let pieces = stream::unfold(state, |(mut pieces, check)| async move {
        let next = pieces.next().await;
        let Some((mut verifier, refused)) = check else {
            return next.map(|piece| (piece, (pieces, None)));
        };
        let verdict = match &next {
            Some(Ok(piece)) => verifier.update(piece),
            Some(Err(_)) => Ok(()),
            None => verifier.finish(),
        };
        match verdict {
            Ok(()) => next.map(|piece| (piece, (pieces, Some((verifier, refused))))),
            Err(error) => {
                let _ = refused.send(());
                Some((Err(axum::Error::new(error)), (pieces, None)))
            }
        }
    });
    // A drain reads the body again after its end.
    Body::from_stream(pieces.fuse())
}
