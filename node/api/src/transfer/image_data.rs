//! Handlers for `PUT`, `GET` and `HEAD /v2/images/{id}/file`, and for staging. They parse and authorize the request,
//! leave the transfer to `glimpse_data`, and build the response.

use std::sync::Arc;

use axum::{body::Body, response::IntoResponse as _};
use glimpse_auth::{
    Context,
    signatures::{self, Signature},
};
use glimpse_data::{
    download::open::{DownloadOptions, has_data, wait_for_download_slot},
    pipeline::TransferError,
    stores::{location_repair, named::NamedStore, projects::ensure_trust},
    upload::{self, UploadJob},
    usage::{last_use, whole_downloads},
};
use glimpse_derived::raw_view::revision::keep_format_during_download;
use glimpse_http::{
    conditional,
    delivery::{Delivery, ranges_are_delayed},
    serve::Client,
    slots::{Slot, WaitError},
    upload_retries::UnsizedUpload,
};
use glimpse_model::{
    image::{Image, MemberStatus},
    status::Status,
};
use glimpse_protocol::{
    chunk_use::{ChunkUse, Phase},
    image_use,
    tickets::{CONTINUATION, HEADER as TICKET},
};
use glimpse_registry::{Registry, outcome::Rejection};
use http::{HeaderMap, Method, Request, StatusCode, header};

use crate::{
    ApiError, ApiResult, authorize,
    metrics::ApiMetrics,
    raw_view,
    request::{forwarded::header_text, precondition, staleness},
    responses::with_connection_close,
    state::ApiState,
    transfer::{
        cache_status,
        chunks::{
            continuation,
            tickets::{self, TicketIssuer},
        },
        resumable,
    },
};

/// `PUT /v2/images/{id}/file`
pub(crate) async fn dispatch_plain_or_resumable_upload(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: Request<Body>,
) -> ApiResult {
    if resumable::starts_resumable_upload(request.headers()) {
        return Box::pin(resumable::handle_resumable_upload_creation(
            app, context, id, request,
        ))
        .await;
    }
    upload(app, context, id, request).await
}

/// `PUT /v2/images/{id}/file`, for an upload that is not resumable.
pub async fn upload(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: Request<Body>,
) -> ApiResult {
    let response = receive_upload(app, context, id, request, UploadTarget::Store).await?;
    super::chunks::prepare_first_boot(app, context, id);
    Ok(response)
}

/// The destination of an upload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadTarget {
    Store,
    Staging,
}

impl UploadTarget {
    /// Returns the policy rule that allows such an upload, and the status that the image has during it.
    pub(crate) const fn rule_and_status(self) -> (&'static str, Status) {
        match self {
            Self::Store => ("upload_image", Status::Saving),
            Self::Staging => ("modify_image", Status::Uploading),
        }
    }
}

/// Receives an upload that is not resumable. `PUT /v2/images/{id}/stage` sends it to the staging area.
pub(crate) async fn receive_upload(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: Request<Body>,
    target: UploadTarget,
) -> ApiResult {
    let (parts, body) = request.into_parts();
    let expects_continue = parts.headers.contains_key(header::EXPECT);
    let declared = declared_upload_size(&parts.headers);
    let accepted =
        check_upload_before_body(app, context, id, &parts.headers, declared, target).await;
    match accepted {
        Ok(accepted) => store_upload(app, id, accepted, body, expects_continue).await,
        Err(error) => drain_body_and_reject(app, context, error, body, expects_continue),
    }
}

/// Stores the request body as the image's data.
pub(crate) async fn store_upload(
    app: &Arc<ApiState>,
    id: &str,
    accepted: AcceptedUpload,
    body: Body,
    expects_continue: bool,
) -> ApiResult {
    let job = UploadJob {
        image: accepted.image,
        registry: accepted.registry,
        store: accepted.store,
        declared: accepted.declared,
        unsized_upload: accepted.unsized_upload,
        signature: accepted.signature,
        expected: None,
        body,
        expects_continue,
        in_parts: false,
    };
    match upload::run(Arc::clone(app), job, accepted.slot).await {
        Ok(()) => Ok(StatusCode::NO_CONTENT.into_response()),
        Err(error) => Err(with_connection_close(ApiError::from_upload(error, id))),
    }
}

/// An upload that has passed all checks on its request headers.
pub(crate) struct AcceptedUpload {
    pub(crate) image: Arc<Image>,
    pub(crate) registry: Registry,
    pub(crate) store: NamedStore,
    pub(crate) declared: Option<u64>,
    pub(crate) unsized_upload: Option<UnsizedUpload>,
    pub(crate) signature: Option<Arc<Signature>>,
    pub(crate) slot: Slot,
}

/// Runs all upload checks that do not need the body, and waits for a permit.
pub(crate) async fn check_upload_before_body(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
    declared: ApiResult<Option<u64>>,
    target: UploadTarget,
) -> ApiResult<AcceptedUpload> {
    let accepted = check_upload(app, context, id, headers, declared, target, None).await?;
    if !accepted.slot.has_waited() {
        return Ok(accepted);
    }
    // The image's owner, formats or signature may have changed during the wait.
    let (declared, slot) = (Ok(accepted.declared), Some(accepted.slot));
    check_upload(app, context, id, headers, declared, target, slot).await
}

/// Runs the checks once, and takes a permit unless `slot` is one. Their order matters, because it decides which error
/// the client sees.
async fn check_upload(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
    declared: ApiResult<Option<u64>>,
    target: UploadTarget,
    slot: Option<Slot>,
) -> ApiResult<AcceptedUpload> {
    let staging = target == UploadTarget::Staging;
    if staging && !app.config.import.offers("glance-direct") {
        return Err(ApiError::not_found(
            "Staging needs the import method glance-direct, which is not enabled.",
        ));
    }
    if !is_octet_stream(headers) {
        return Err(ApiError::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "image data must be sent as Content-Type application/octet-stream",
        ));
    }

    let (rule, to) = target.rule_and_status();
    let image = authorize::find_allowed_image(app, context, id, rule).await?;
    if !staging {
        check_format_allows_upload(app, &image)?;
    }
    let registry = precondition::registry_with_if_match(&app.registry, headers, &image)?;
    let store = match target {
        UploadTarget::Store => resolve_upload_store(app, headers)?,
        UploadTarget::Staging => app.staging.named.clone(),
    };
    let declared = declared?;

    if image.status != Status::Queued {
        let from = image.status;
        return Err(Rejection::ForbiddenMove { from, to }.into());
    }
    let attributes = &image.attributes;
    if !staging && (attributes.disk_format.is_none() || attributes.container_format.is_none()) {
        return Err(Rejection::FormatsUnset.into());
    }
    let cap = app.image_size_cap();
    if declared.is_some_and(|size| size > cap) {
        tracing::info!(image.id = %image.id, declared, cap, "refused an upload beyond limits.image_size_cap");
        return Err(TransferError::TooLarge { cap }.into());
    }

    let signature = match target {
        UploadTarget::Store => {
            signatures::from_image(&image, &app.key_manager, glimpse_auth::token(headers)).await?
        }
        // The signature of staged data is verified during import.
        UploadTarget::Staging => None,
    };

    // An upload to a store that hangs would take a permit from the uploads to other stores.
    store.health.check_accepts_uploads()?;
    let slot = match slot {
        Some(slot) => slot,
        None => take_upload_permit(app, context).await?,
    };
    let stores = std::slice::from_ref(&store.name);
    ensure_trust(app, context, headers, &image, stores).await;
    Ok(AcceptedUpload {
        image,
        registry,
        store,
        declared,
        unsized_upload: UnsizedUpload::from_request(&Method::PUT, headers),
        signature: signature.map(|(_, signature)| signature),
        slot,
    })
}

/// Fails with 400 if images of this disk format must be imported, which runs the operator's plugins on them.
fn check_format_allows_upload(app: &ApiState, image: &Image) -> ApiResult<()> {
    let allowed = &app.config.image_format.allowed_upload_formats;
    if let Some(format) = &image.attributes.disk_format
        && !allowed.is_empty()
        && !allowed.contains(format)
    {
        return Err(ApiError::bad_request(format!(
            "An image with the disk format {format} must be imported. Only these formats can be uploaded: {}.",
            allowed.join(", ")
        )));
    }
    Ok(())
}

/// Fails with 503 if the node is stopping.
pub(crate) fn reject_upload_if_stopping(app: &ApiState) -> ApiResult<()> {
    if app.data.uploads.incoming.refuses_new_uploads() {
        app.metrics.group::<ApiMetrics>().refuse_upload("slots");
        return Err(ApiError(glimpse_http::serve::RunningUploads::refusal()));
    }
    Ok(())
}

/// Waits for an upload permit. Fails with 503 if the queue is full or the node is stopping.
pub(crate) async fn take_upload_permit(app: &ApiState, context: &Context) -> ApiResult<Slot> {
    reject_upload_if_stopping(app)?;
    let slot = app.upload_slots.wait(context.project_id.as_deref());
    slot.await.map_err(|error| {
        if error != WaitError::ClientLeft {
            app.metrics.group::<ApiMetrics>().refuse_upload("slots");
        }
        ApiError::from(error)
    })
}

/// Records what a download is busy with, for `glimpse cache explain`. `extensions` are those of its request.
pub(crate) fn enter_phase(extensions: &http::Extensions, phase: Phase) {
    if let Some(chunks) = extensions.get::<Arc<ChunkUse>>() {
        chunks.enter(phase);
    }
}

/// `GET` and `HEAD /v2/images/{id}/file`
pub async fn download(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: Request<Body>,
) -> ApiResult {
    // Dropping the body is safe, because the router has already rejected downloads that have one.
    let (request, _) = request.into_parts();
    let prefer = parse_preferred_stores(request.uri.query().unwrap_or_default());
    let headers = &request.headers;
    let (mut image, mut age, mut edge_headers) =
        authorize_download(app, context, id, headers, &prefer).await?;
    if !has_data(&image) {
        return Ok(age.add_header(StatusCode::NO_CONTENT.into_response()));
    }

    // HEAD needs a permit too, because it may also wait while a lost manifest is rebuilt from the full data.
    enter_phase(&request.extensions, Phase::Queued);
    let slot = wait_for_download_slot(app, context).await?;
    enter_phase(&request.extensions, Phase::Opening);
    if slot.has_waited() {
        (image, age, edge_headers) =
            Box::pin(authorize_download(app, context, id, headers, &prefer)).await?;
    }

    if context.sees_raw_view {
        // A ticket or a continuation token would let an edge serve the chunks of the stored data.
        edge_headers.clear();
        if let Some(facts) = Box::pin(raw_view::eligible_disk(app, &image)).await? {
            let response = raw_view::download_raw_disk(app, context, &image, facts, &request, slot);
            let response = Box::pin(response).await?;
            let status = response.status();
            whole_downloads::record_if_whole(&app.plane, context, image.id, &request, status);
            return Ok(age.add_header(response));
        }
    }

    let options = DownloadOptions {
        context,
        client: request.extensions.get::<Client>().map(Client::address),
        prefer: &prefer,
        is_plain_get: request.method == Method::GET
            && conditional::is_unconditional(&request.headers),
    };
    let Some(download) = app.open_download(&image, options, slot).await? else {
        return Ok(age.add_header(StatusCode::NO_CONTENT.into_response()));
    };
    // Without the chunk API, edges report no uses, so their authorization checks count instead.
    if image_use::counts_as_image_use(&request.method, &request.headers)
        || (!app.config.api.chunks && request.headers.contains_key(TICKET))
    {
        last_use::record_image_use(app, image.id);
    }

    let mut delivery = Delivery {
        length: download.length(),
        etag: download.etag(),
        checksum: image.checksum.as_deref(),
        has_hash: [&image.checksum, &image.os_hash_value]
            .into_iter()
            .flatten()
            .any(|hash| !hash.is_empty()),
    };
    let mut response = match delivery.requested_range(&request)? {
        None => delivery.not_modified(),
        Some(wanted) => {
            let mut range = download.select(&wanted);
            if range.needs_verification() {
                if request.headers.contains_key(TICKET) {
                    range.verify_in_background();
                    return Err(ApiError(ranges_are_delayed()));
                }
                Box::pin(range.wait_for_verification()).await?;
                delivery.etag = range.names.etag();
            }
            // Only requests from the API listener have a client. Any other caller might read the body itself.
            if options.client.is_some() {
                range.allow_local_file();
            }
            // A hit would tell a tenant that someone else has read the same data.
            let status = if context.is_admin && !context.read_only {
                cache_status::cache_status_header(app, &range.names, &range.bytes, &range.locations)
            } else {
                None
            };
            let chunks = request.extensions.get::<Arc<ChunkUse>>();
            let body = if request.method == Method::HEAD {
                Body::empty()
            } else {
                range.body(chunks.cloned().unwrap_or_default()).await?
            };
            let mut response = delivery.build_response(&request, &wanted, body);
            if let Some(status) = status {
                response.headers_mut().insert(header::CACHE_STATUS, status);
            }
            response
        }
    };
    if context.sees_raw_view {
        response = response.map(|body| keep_format_during_download(&app.plane, &image, body));
    }
    if !edge_headers.is_empty() {
        response.headers_mut().extend(edge_headers);
    }
    whole_downloads::record_if_whole(&app.plane, context, image.id, &request, response.status());
    Ok(age.add_header(response))
}

/// Authorizes a download. Returns the image with its locations repaired, how stale its record may be, and the response
/// headers that an edge asked for.
async fn authorize_download(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
    prefer: &[String],
) -> ApiResult<(Arc<Image>, staleness::Age, HeaderMap)> {
    let (view, age) = staleness::read_registry_honoring_max_stale(app, headers).await?;
    let image = authorize::find_visible_image(&view, context, id)?;
    let issuer = tickets::is_ticket_requested(app, headers).then(|| TicketIssuer::new(app, view));
    check_download_access(app, context, &image, prefer)?;

    let mut edge_headers = match issuer {
        Some(issuer) => issuer?.build_edge_response_headers(app, context, image.id)?,
        None => HeaderMap::new(),
    };
    edge_headers.extend(tickets::property_protection_header(app, headers));
    edge_headers.extend(tickets::access_header(context, headers));

    let image = location_repair::repair_and_save(app, image).await;
    // As in Glance, such a download is allowed.
    if has_member_rejected_image(app, context, &image)? {
        let project = context.project_id.as_deref();
        tracing::info!(image.id = %image.id, project.id = project, "a member is downloading an image it rejected");
    }

    if continuation::is_continuation_requested(app, headers)
        && let Some(token) =
            Box::pin(continuation::issue_continuation_token(app, &image, headers)).await
    {
        edge_headers.insert(CONTINUATION, token);
    }
    Ok((image, age, edge_headers))
}

/// Applies all access rules for downloading an image that is visible to the caller. The order decides which error the
/// client sees.
pub(super) fn check_download_access(
    app: &ApiState,
    context: &Context,
    image: &Image,
    prefer: &[String],
) -> ApiResult<()> {
    authorize::enforce_image_policy(app, "download_image", context, image)?;
    if !prefer.is_empty() {
        authorize::enforce_image_policy(app, "download_from_store", context, image)?;
    }
    // Not even an admin's temporary URL, which is read-only, serves a deactivated image.
    if image.status == Status::Deactivated && (!context.is_admin || context.read_only) {
        return Err(ApiError::forbidden(
            "the image has been deactivated; its data cannot be downloaded",
        ));
    }
    let unknown = prefer.iter().find(|name| app.stores.get(name).is_none());
    unknown.map_or(Ok(()), |name| Err(unknown_store_error(name)))
}

/// Returns whether the caller's project is a member that has rejected the image.
fn has_member_rejected_image(app: &ApiState, context: &Context, image: &Image) -> ApiResult<bool> {
    let Some(project) = context.project_id.as_deref() else {
        return Ok(false);
    };
    if !authorize::is_shared_image_member(context, image) {
        return Ok(false);
    }
    let member = app.registry.read_local().member(image.id, project)?;
    Ok(member.is_some_and(|member| member.status == MemberStatus::Rejected))
}

fn is_octet_stream(headers: &HeaderMap) -> bool {
    let content_type = header_text(headers, "content-type").unwrap_or_default();
    let media = content_type.split(';').next().unwrap_or_default().trim();
    media.eq_ignore_ascii_case("application/octet-stream")
}

/// Returns the store named by `x-image-meta-store`, or the default store.
fn resolve_upload_store(app: &ApiState, headers: &HeaderMap) -> ApiResult<NamedStore> {
    let name = match headers.get("x-image-meta-store") {
        Some(value) => String::from_utf8_lossy(value.as_bytes()).into_owned(),
        None => app.stores.default.clone(),
    };
    let store = app
        .stores
        .get(&name)
        .ok_or_else(|| unknown_store_error(&name))?;
    if !store.store.capabilities().writable {
        return Err(ApiError::new(
            StatusCode::GONE,
            format!("store {name:?} is read-only"),
        ));
    }
    Ok(store.clone())
}

pub(super) fn unknown_store_error(name: &str) -> ApiError {
    ApiError::bad_request(format!("store {name:?} is not configured"))
}

/// Returns the upload size declared by `x-openstack-image-size` or `Content-Length`. If both are present, they must
/// agree.
fn declared_upload_size(headers: &HeaderMap) -> ApiResult<Option<u64>> {
    let read = |name| parse_byte_count_header(headers, name);
    match (read("x-openstack-image-size")?, read("content-length")?) {
        (Some(declared), Some(length)) if declared != length => {
            Err(ApiError::bad_request(format!(
                "x-openstack-image-size is {declared} bytes, but Content-Length is {length} bytes"
            )))
        }
        (declared, length) => Ok(declared.or(length)),
    }
}

/// Parses a header's value as a byte count.
pub(crate) fn parse_byte_count_header(headers: &HeaderMap, name: &str) -> ApiResult<Option<u64>> {
    let Some(value) = headers.get(name) else {
        return Ok(None);
    };
    let text = value.to_str().unwrap_or_default();
    match text.parse::<u64>() {
        Ok(count) if text.bytes().all(|byte| byte.is_ascii_digit()) => Ok(Some(count)),
        Ok(_) | Err(_) => Err(ApiError::bad_request(format!(
            "{name} is not a number of bytes"
        ))),
    }
}

/// Returns the store names in the query parameter `prefer=a,b`.
fn parse_preferred_stores(query: &str) -> Vec<String> {
    let mut names = Vec::new();
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        if key == "prefer" {
            let listed = value.split(',').map(str::trim);
            names.extend(listed.filter(|name| !name.is_empty()).map(str::to_owned));
        }
    }
    names
}

/// Rejects a request whose body has not been read. The body is drained unless the client is waiting for `100 Continue`.
pub(crate) fn drain_body_and_reject(
    app: &ApiState,
    context: &Context,
    error: ApiError,
    body: Body,
    expects_continue: bool,
) -> ApiResult {
    if !expects_continue {
        upload::drain_for_project(app, context.project_id.as_deref(), body);
    }
    Err(with_connection_close(error))
}
