//! Resumable uploads, following draft-ietf-httpbis-resumable-upload (interop version 8). A `PUT` of image data with
//! `Upload-Complete` starts an upload, and requests to `/v2/images/{id}/uploads/{upload}` continue it.
//!
//! Clients that declare that version receive the upload's URL immediately, in a 104 interim response. Other clients,
//! and those that have lost the URL, can use `current` as `{upload}`.

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use glimpse_auth::{
    Context,
    signatures::{self, Signature},
};
use glimpse_base::ImageId;
use glimpse_cluster::{RequestPurpose, wire::Relayed};
use glimpse_data::upload::{
    self,
    parts::{self, FinalResponse},
    resumable::{self, AppendOutcome, AppendRequest, FoundUpload},
};
use glimpse_http::{fields, serve::Client, slots::Slot};
use glimpse_model::image::{Image, UploadId};
use glimpse_protocol::{delta, expected::ExpectedHashes, tickets::boolean_header_value};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Version, header,
    request::Parts,
};
use serde_json::json;

use crate::{
    ApiError, ApiResult, authorize,
    request::{body, precondition},
    responses::{self, with_connection_close},
    state::ApiState,
    transfer::{
        chunks::{expand_delta, prepare_first_boot},
        image_data::{self, UploadTarget, check_upload_before_body, drain_body_and_reject},
    },
};

const COMPLETE: HeaderName = HeaderName::from_static("upload-complete");
const OFFSET: HeaderName = HeaderName::from_static("upload-offset");
const LENGTH: HeaderName = HeaderName::from_static("upload-length");
pub(crate) const LIMIT: HeaderName = HeaderName::from_static("upload-limit");
const ACCEPT_PATCH: HeaderName = HeaderName::from_static("accept-patch");
const VERSION: HeaderName = HeaderName::from_static("upload-draft-interop-version");

/// The version of the IETF resumable upload draft that the node supports (`Upload-Draft-Interop-Version`).
const INTEROP_VERSION: u64 = 8;
/// The media type of an appended part.
const MEDIA_TYPE: &str = "application/partial-upload";
/// The word that a URL may have in place of an upload ID, to name the image's current upload.
const CURRENT: &str = "current";

/// Returns whether a `PUT` of image data starts a resumable upload. As the draft requires, a request that carries all
/// the data but declares another interop version is a regular upload.
pub(crate) fn starts_resumable_upload(headers: &HeaderMap) -> bool {
    fields::boolean(headers, &COMPLETE)
        .is_some_and(|complete| !complete || is_supported_upload_draft_version(headers))
}

fn is_supported_upload_draft_version(headers: &HeaderMap) -> bool {
    fields::integer(headers, &VERSION).is_none_or(|version| version == INTEROP_VERSION)
}

/// `PUT /v2/images/{id}/file` with `Upload-Complete`.
pub(crate) async fn handle_resumable_upload_creation(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: Request<Body>,
) -> ApiResult {
    let base = app.base_url(request.headers());
    let (head, body) = request.into_parts();
    let part = PartHeaders::parse(&head, 0);
    let (upload, signature, slot) =
        match validate_and_begin_resumable_upload(app, context, id, &head, &part).await {
            Ok(begun) => begun,
            Err(error) => {
                return drain_body_and_reject(app, context, error, body, part.expects_continue);
            }
        };
    let url = upload_url(&base, upload.image, upload.upload);
    send_upload_url_in_104(app, &head, &url).await;
    let is_last_part = part.complete;
    let append = part.into_append_request(0, signature);
    let outcome = resumable::append(Arc::clone(app), upload, append, body, slot).await;
    let outcome =
        outcome.map_err(|error| with_connection_close(ApiError::from_upload(error, id)))?;
    if is_last_part {
        prepare_first_boot(app, context, id);
    }
    build_append_response(app, outcome, 0, Some(&url))
}

/// Sends a 104 interim response with the upload's URL before the data is read, if the client declared the supported
/// interop version.
async fn send_upload_url_in_104(app: &ApiState, head: &Parts, url: &str) {
    let has_version = fields::integer(&head.headers, &VERSION) == Some(INTEROP_VERSION);
    let client = head.extensions.get::<Client>();
    // The 104 is written to the socket without hyper's header validation, so check the URL's characters here.
    let plain = url.bytes().all(|byte| byte.is_ascii_graphic());
    if let Some(client) = client
        && has_version
        && plain
        && head.version == Version::HTTP_11
    {
        let limits = initial_upload_limit_header(app);
        let limits = limits.to_str().unwrap_or_default();
        client
            .send_interim(format!(
                "HTTP/1.1 104 Upload Resumption Supported\r\nLocation: {url}\r\n\
                 Upload-Limit: {limits}\r\nUpload-Draft-Interop-Version: {INTEROP_VERSION}\r\n\r\n"
            ))
            .await;
    }
}

/// Runs all checks needed before a resumable upload starts, and then starts it.
async fn validate_and_begin_resumable_upload(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    head: &Parts,
    part: &PartHeaders,
) -> ApiResult<(Arc<parts::ResumableUpload>, Option<Arc<Signature>>, Slot)> {
    if !is_supported_upload_draft_version(&head.headers) {
        return Err(ApiError::bad_request(format!(
            "Only Upload-Draft-Interop-Version {INTEROP_VERSION} is supported."
        )));
    }
    let length = part.length.clone();
    let accepted =
        check_upload_before_body(app, context, id, &head.headers, length, UploadTarget::Store)
            .await?;
    part.validate_part(app)?;
    // Resumable uploads stay open for a long time, so one owner may use only about three quarters of the node's limit.
    let (parts, limit) = (&app.staging.parts, app.config.limits.resumable_uploads);
    let owner = accepted.image.attributes.owner.as_deref();
    if parts.count() >= limit || parts.count_of(owner) >= limit - limit / 4 {
        return Err(ApiError::busy("resumable uploads"));
    }
    let (registry, image, store) = (accepted.registry, accepted.image, accepted.store.name);
    let begun = resumable::begin(Arc::clone(app), registry, image, store, accepted.declared).await;
    let upload = begun.map_err(|error| ApiError::from_upload(error, id))?;
    Ok((upload, accepted.signature, accepted.slot))
}

/// Handles `/v2/images/{id}/uploads/{upload}`, relaying the request if another node holds the data received so far.
pub(crate) async fn handle_resumable_request(
    app: &Arc<ApiState>,
    context: &Arc<Context>,
    id: &str,
    name: &str,
    request: Request<Body>,
) -> ApiResult {
    if let Some(cluster) = &app.cluster
        && request.extensions().get::<Relayed>().is_none()
        && let Some(node) = find_upload_node(app, id, name).await?
        && cluster.others(None).iter().any(|peer| peer.raft_id == node)
    {
        // Rewrite the path to start with `/v2/`, because the client may have selected the API version in another way.
        let path = format!("/v2/images/{id}/uploads/{name}");
        let mut request = request;
        *request.uri_mut() = path.parse().map_err(|_| upload_not_found())?;

        // A part waits for its turn here and takes no permit on the other node. Only this node notices that the client
        // has left, and two nodes that waited for each other's permits could deadlock.
        let (purpose, _slot) = if request.method() == Method::PATCH {
            match image_data::take_upload_permit(app, context).await {
                Ok(slot) => (RequestPurpose::Part, Some(slot)),
                Err(error) => {
                    let expects_continue = request.headers().contains_key(header::EXPECT);
                    let body = request.into_body();
                    return drain_body_and_reject(app, context, error, body, expects_continue);
                }
            }
        } else {
            (RequestPurpose::Client, None)
        };

        return cluster.relay(node, purpose, request).await.map_err(|error| {
            tracing::warn!(image.id = id, peer.id = node, %error, "cannot forward a request to the upload's node");
            with_connection_close(ApiError::unavailable("The node that has this upload is unreachable. Retry later."))
        });
    }
    match *request.method() {
        Method::PATCH => append_resumable_upload_part(app, context, id, name, request).await,
        Method::DELETE => cancel_upload(app, context, id, name, request.headers()).await,
        _ => report_resumable_upload_offset(app, context, id, name).await,
    }
}

/// Returns the ID of the node that holds an upload's parts.
async fn find_upload_node(app: &ApiState, id: &str, name: &str) -> ApiResult<Option<u64>> {
    if name != CURRENT {
        return Ok(parse_upload_id(name).map(resumable::node_of));
    }
    let Ok(id) = id.parse() else { return Ok(None) };
    let image = app.registry.read().await?.image(id)?;
    Ok(image.and_then(|image| Some(resumable::node_of(image.upload.as_ref()?.id))))
}

/// `PATCH`: appends a part to an upload.
async fn append_resumable_upload_part(
    app: &Arc<ApiState>,
    context: &Arc<Context>,
    id: &str,
    name: &str,
    request: Request<Body>,
) -> ApiResult {
    let (head, body) = request.into_parts();
    let offset = fields::integer(&head.headers, &OFFSET);
    let part = PartHeaders::parse(&head, offset.unwrap_or(0));

    let accepted = async {
        let is_delta = part.is_delta && app.config.api.chunks;
        if !is_delta && !has_media_type(&head.headers, MEDIA_TYPE) {
            let error = ApiError::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                format!("a part must be sent as Content-Type {MEDIA_TYPE}"),
            );
            let accepted = HeaderValue::from_static(MEDIA_TYPE);
            return Err(error.with_header(ACCEPT_PATCH, accepted));
        }
        let Some(offset) = offset else {
            return Err(ApiError::bad_request(
                "Upload-Offset must be a number of bytes",
            ));
        };
        if fields::boolean(&head.headers, &COMPLETE).is_none() {
            return Err(ApiError::bad_request("Upload-Complete must be ?0 or ?1"));
        }

        let (mut image, mut found) =
            find_authorized_resumable_upload(app, context, id, name).await?;
        precondition::check_subresource_if_match(&head.headers, &image)?;
        if part.length.clone()?.is_none() && part.is_delta {
            return Err(ApiError::bad_request("A delta requires Upload-Length."));
        }
        part.validate_part(app)?;

        // A forwarded part has its permit on the node that has forwarded it.
        let slot = if head.extensions.get::<Relayed>().is_some() {
            image_data::reject_upload_if_stopping(app)?;
            Slot::uncounted()
        } else {
            image_data::take_upload_permit(app, context).await?
        };
        if slot.has_waited() {
            (image, found) = find_authorized_resumable_upload(app, context, id, name).await?;
            precondition::check_subresource_if_match(&head.headers, &image)?;
        }

        // An image's signature covers all its data, so fetch the certificate only for the last part, with its token.
        let signature = match &found {
            FoundUpload::Open(_) if part.complete => {
                let token = glimpse_auth::token(&head.headers);
                signatures::from_image(&image, &app.key_manager, token).await?
            }
            FoundUpload::Open(_) | FoundUpload::Ended(_) => None,
        };

        let signature = signature.map(|(_, signature)| signature);
        Ok((offset, found, signature, slot))
    };
    let (offset, found, signature, slot) = match accepted.await {
        Ok(accepted) => accepted,
        Err(error) => {
            return drain_body_and_reject(app, context, error, body, part.expects_continue);
        }
    };

    let is_last_part = part.complete;
    let append = part.into_append_request(offset, signature);
    let outcome = match found {
        FoundUpload::Open(part) if append.is_delta => {
            let rest = offset..append.length.unwrap_or_default();
            let (data, mut refusal) = expand_delta(app, context, head.headers, body, rest);
            let outcome = resumable::append(Arc::clone(&app.plane), part, append, data, slot).await;
            match (outcome, refusal.try_recv()) {
                // If expanding the delta failed, the upload saw only a broken body, so report the expansion's error.
                (Ok(AppendOutcome::Failed(_)), Ok(error)) => {
                    Ok(AppendOutcome::Failed(upload_failure_response(error)))
                }
                (outcome, _) => outcome,
            }
        }
        FoundUpload::Open(part) => {
            resumable::append(Arc::clone(app), part, append, body, slot).await
        }
        FoundUpload::Ended(state) => {
            if !append.expects_continue {
                upload::drain_for_project(app, context.project_id.as_deref(), body);
            }
            Ok(resumable::outcome_for_retry(&append, &state))
        }
    };

    let outcome =
        outcome.map_err(|error| with_connection_close(ApiError::from_upload(error, id)))?;
    if is_last_part {
        prepare_first_boot(app, context, id);
    }
    build_append_response(app, outcome, offset, None)
}

/// `GET` and `HEAD`: reports an upload's offset and whether it is complete.
async fn report_resumable_upload_offset(
    app: &ApiState,
    context: &Context,
    id: &str,
    name: &str,
) -> ApiResult {
    let (image, found) = find_authorized_resumable_upload(app, context, id, name).await?;
    let state = match &found {
        FoundUpload::Open(part) => resumable::current_state(part).await,
        FoundUpload::Ended(state) => state.clone(),
    };
    let until = image.upload.as_ref().map_or(0, |row| row.lease_until.0);
    let left = Duration::from_micros(until.saturating_sub(app.registry.shared_clock().0));
    let mut response = responses::no_content();
    let headers = response.headers_mut();
    headers.insert(OFFSET, state.offset.into());
    headers.insert(COMPLETE, boolean_header_value(state.ended.is_some()));
    if let Some(length) = state.length {
        headers.insert(LENGTH, length.into());
    }
    headers.insert(LIMIT, upload_limit_header(app, left));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if let Ok(url) = HeaderValue::try_from(upload_url("", image.id, state.upload)) {
        headers.insert(header::CONTENT_LOCATION, url);
    }
    Ok(response)
}

/// `DELETE`: cancels an upload.
async fn cancel_upload(
    app: &ApiState,
    context: &Context,
    id: &str,
    name: &str,
    headers: &HeaderMap,
) -> ApiResult {
    let (image, found) = find_authorized_resumable_upload(app, context, id, name).await?;
    precondition::check_subresource_if_match(headers, &image)?;
    let cancelled = match found {
        FoundUpload::Open(part) => resumable::cancel(app, &part).await,
        FoundUpload::Ended(_) => Ok(false),
    };
    if cancelled.map_err(|error| ApiError::from_upload(error, id))? {
        Ok(responses::no_content())
    } else {
        Err(ApiError::conflict("The upload has already ended.")
            .with_header(COMPLETE, boolean_header_value(true)))
    }
}

/// Returns the `Upload-Limit` header value that applies to a new upload.
pub(crate) fn initial_upload_limit_header(app: &ApiState) -> HeaderValue {
    upload_limit_header(app, app.config.limits.resumable_max_age)
}

/// Looks up the upload named in the path, checking that the caller may upload to the image.
async fn find_authorized_resumable_upload(
    app: &ApiState,
    context: &Context,
    id: &str,
    name: &str,
) -> ApiResult<(Arc<Image>, FoundUpload)> {
    let image = authorize::find_allowed_image(app, context, id, "upload_image").await?;
    let wanted = match name {
        CURRENT => None,
        name => Some(parse_upload_id(name).ok_or_else(upload_not_found)?),
    };
    let found = resumable::find(app, &image, wanted).await;
    let found = found.map_err(|error| ApiError::from_upload(error, id))?;
    Ok((image, found.ok_or_else(upload_not_found)?))
}

fn upload_not_found() -> ApiError {
    ApiError::not_found("The image has no such upload.")
}

/// Parses the upload ID in a URL, which is 32 hex digits.
fn parse_upload_id(name: &str) -> Option<UploadId> {
    let plain = name.len() == 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let id = u128::from_str_radix(name, 16).ok()?;
    plain.then_some(UploadId(id))
}

fn upload_url(base: &str, image: ImageId, upload: UploadId) -> String {
    format!("{base}/v2/images/{image}/uploads/{:032x}", upload.0)
}

/// What a request's headers declare about the part in its body.
struct PartHeaders {
    complete: bool,
    /// The total size of the upload in bytes, or an error if the headers disagree.
    length: ApiResult<Option<u64>>,
    /// The size of this part in bytes, if known.
    part_size: Option<u64>,
    expects_continue: bool,
    /// Whether the body holds delta entries (see `glimpse_protocol::delta`) rather than image data.
    is_delta: bool,
    /// The expected hashes of the whole image. `Some(None)` means that the header is malformed.
    expected: Option<Option<ExpectedHashes>>,
}

fn has_media_type(headers: &HeaderMap, media_type: &str) -> bool {
    let sent = headers.get(header::CONTENT_TYPE);
    sent.is_some_and(|sent| sent.as_bytes().eq_ignore_ascii_case(media_type.as_bytes()))
}

impl PartHeaders {
    fn parse(head: &Parts, offset: u64) -> Self {
        let headers = &head.headers;
        let complete = fields::boolean(headers, &COMPLETE).unwrap_or(false);
        let is_delta = has_media_type(headers, delta::MEDIA_TYPE);
        let expected = headers.get(ExpectedHashes::HEADER);
        let part_size = match body::request_has_body(&head.method, headers) {
            true if is_delta => None,
            true => fields::integer(headers, &header::CONTENT_LENGTH),
            false => Some(0),
        };
        let whole = if complete { part_size } else { None };
        // Up to three headers give the upload's total size. Those that are present must agree.
        let lengths = [
            fields::integer(headers, &LENGTH),
            fields::integer(headers, &HeaderName::from_static("x-openstack-image-size")),
            whole.map(|size| offset.saturating_add(size)),
        ];
        let mut lengths = lengths.into_iter().flatten();
        let length = lengths.next();
        Self {
            complete,
            length: if lengths.all(|other| Some(other) == length) {
                Ok(length)
            } else {
                Err(inconsistent_upload_length_error())
            },
            part_size,
            expects_continue: headers.contains_key(header::EXPECT),
            is_delta,
            expected: expected.map(|text| ExpectedHashes::parse(text.to_str().ok()?)),
        }
    }

    /// Checks that `x-glimpse-hashes`, if sent, is well-formed, and that this part is neither too large nor too small.
    fn validate_part(&self, app: &ApiState) -> ApiResult<()> {
        if self.expected == Some(None) {
            return Err(ApiError::bad_request(format!(
                "{} must be md5=HEX, optionally followed by other hashes, separated by commas",
                ExpectedHashes::HEADER
            )));
        }
        let limits = &app.config.limits;
        let size = self.part_size.unwrap_or(0);
        if size > max_append_bytes(app) {
            return Err(part_too_large_error(app));
        }
        if !self.complete && size > 0 && size < limits.resumable_min_append {
            let minimum = limits.resumable_min_append;
            return Err(ApiError::bad_request(format!(
                "every part except the last must have at least {minimum} bytes"
            ))
            .with_header(LIMIT, initial_upload_limit_header(app)));
        }
        Ok(())
    }

    fn into_append_request(self, offset: u64, signature: Option<Arc<Signature>>) -> AppendRequest {
        AppendRequest {
            expects_continue: self.expects_continue,
            offset,
            complete: self.complete,
            length: self.length.ok().flatten(),
            coming: self.part_size,
            signature,
            expected: self.expected.flatten(),
            is_delta: self.is_delta,
            tell: |error| upload_failure_response(ApiError::from_upload(error, "of the upload")),
        }
    }
}

/// Converts an error into the status and message that report a failed upload to the client.
fn upload_failure_response(error: ApiError) -> FinalResponse {
    FinalResponse {
        status: error.status.as_u16(),
        message: error.0.message,
    }
}

/// Builds the response to an append. `created` is the upload's URL if this request started it, and `offset` is the
/// offset at which the request appended.
fn build_append_response(
    app: &ApiState,
    outcome: AppendOutcome,
    offset: u64,
    created: Option<&str>,
) -> ApiResult {
    let location = created.and_then(|url| HeaderValue::from_bytes(url.as_bytes()).ok());
    let (error, complete) = match outcome {
        AppendOutcome::Open(offset) => {
            let mut response = responses::no_content();
            if created.is_some() {
                *response.status_mut() = StatusCode::CREATED;
            }
            let headers = response.headers_mut();
            headers.insert(COMPLETE, boolean_header_value(false));
            headers.insert(OFFSET, offset.into());
            headers.insert(LIMIT, initial_upload_limit_header(app));
            let media_types = HeaderValue::try_from(format!("{MEDIA_TYPE}, {}", delta::MEDIA_TYPE));
            headers.extend(media_types.ok().map(|types| (ACCEPT_PATCH, types)));
            headers.extend(location.map(|url| (header::LOCATION, url)));
            return Ok(response);
        }
        AppendOutcome::Ended(response) if response == FinalResponse::done() => {
            let response = responses::no_content();
            let complete = boolean_header_value(true);
            return Ok(responses::with_header(response, COMPLETE, complete));
        }
        AppendOutcome::Ended(response) => (upload_failure_to_api_error(response), true),
        AppendOutcome::Failed(response) => (upload_failure_to_api_error(response), false),
        AppendOutcome::Busy => {
            let text = "Another request is writing to this upload. Query the upload's offset, \
                        then retry.";
            (ApiError::conflict(text), false)
        }
        AppendOutcome::Elsewhere(expected) => (offset_mismatch_error(expected, offset), false),
        AppendOutcome::TooMuch => (part_too_large_error(app), false),
        AppendOutcome::Length => (inconsistent_upload_length_error(), false),
        AppendOutcome::NoHashes => {
            let text = format!(
                "The last part of an upload with a delta requires {}.",
                ExpectedHashes::HEADER
            );
            (ApiError::bad_request(text), false)
        }
        AppendOutcome::Over => (ApiError::conflict("The upload is complete."), false),
        AppendOutcome::Gone => (upload_not_found(), true),
    };

    let mut error =
        with_connection_close(error).with_header(COMPLETE, boolean_header_value(complete));
    if let Some(url) = location
        && !complete
    {
        error = error.with_header(header::LOCATION, url);
    }
    Err(error)
}

fn upload_failure_to_api_error(response: FinalResponse) -> ApiError {
    match StatusCode::from_u16(response.status) {
        Ok(StatusCode::SERVICE_UNAVAILABLE) | Err(_) => ApiError::unavailable(response.message),
        Ok(status) => ApiError::new(status, response.message),
    }
}

fn max_append_bytes(app: &ApiState) -> u64 {
    let configured = app.config.limits.resumable_max_append;
    configured.unwrap_or_else(|| app.image_size_cap())
}

fn part_too_large_error(app: &ApiState) -> ApiError {
    let max = max_append_bytes(app);
    let key = match app.config.limits.resumable_max_append {
        Some(_) => "limits.resumable_max_append",
        None => "limits.image_size_cap",
    };
    ApiError::too_large(format!(
        "the part exceeds the largest allowed size of {max} bytes ({key})"
    ))
    .with_header(LIMIT, initial_upload_limit_header(app))
}

/// Builds the 409 with the draft's `mismatching-upload-offset` problem type.
fn offset_mismatch_error(expected: u64, provided: u64) -> ApiError {
    let title = "offset from request does not match offset of resource";
    let mut error = ApiError::conflict(title).with_header(OFFSET, expected.into());
    error.problem = Some(json!({
        "type": "https://iana.org/assignments/http-problem-types#mismatching-upload-offset",
        "title": title,
        "status": 409,
        "expected-offset": expected,
        "provided-offset": provided,
    }));
    error
}

/// Builds the 400 with the draft's `inconsistent-upload-length` problem type.
fn inconsistent_upload_length_error() -> ApiError {
    let title = "inconsistent length values for upload";
    let mut error = ApiError::bad_request(title).with_header(COMPLETE, boolean_header_value(false));
    error.problem = Some(json!({
        "type": "https://iana.org/assignments/http-problem-types#inconsistent-upload-length",
        "title": title,
        "status": 400,
    }));
    error
}

/// Builds the `Upload-Limit` header value for an upload that expires after `age`.
fn upload_limit_header(app: &ApiState, age: Duration) -> HeaderValue {
    /// The largest integer that an HTTP structured field can hold.
    const MAX_INTEGER: u64 = 999_999_999_999_999;
    let limits = &app.config.limits;
    let text = format!(
        "max-size={}, min-append-size={}, max-append-size={}, max-age={}",
        app.image_size_cap().min(MAX_INTEGER),
        limits.resumable_min_append.min(MAX_INTEGER),
        max_append_bytes(app).min(MAX_INTEGER),
        age.as_secs().min(MAX_INTEGER),
    );
    HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("min-size=0"))
}
