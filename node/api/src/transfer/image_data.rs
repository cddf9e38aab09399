//! Handlers for `PUT`, `GET` and `HEAD /v2/images/{id}/file`, and for staging. They parse and authorize the request,
//! leave the transfer to `glimpse_data`, and build the response.

use std::sync::Arc;

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use glimpse_auth::{
    Context,
    signatures::{self, Signature},
};
use glimpse_data::{
    download::open::DownloadOptions,
    stores::{location_repair, named::NamedStore, projects::ensure_trust},
    upload::{self, UploadJob, pipeline::TransferError},
};
use glimpse_http::{
    conditional,
    delivery::Delivery,
    error::ApiError,
    serve::Client,
    slots::{Slot, SlotsExhausted},
};
use glimpse_protocol::chunk_use::ChunkUse;
use glimpse_registry::{
    Registry,
    image::{Image, MemberStatus},
    outcome::Rejection,
    status::Status,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

use crate::{
    authorize,
    request::{precondition, staleness},
    responses::with_connection_close,
    state::ApiState,
    transfer::{
        cache_status,
        chunks::tickets::{self, TicketIssuer},
    },
};

/// `PUT /v2/images/{id}/file`
pub async fn upload(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: http::Request<Body>,
) -> Result<Response, ApiError> {
    receive(app, context, id, request, UploadTarget::Store).await
}

/// `PUT /v2/images/{id}/stage`: uploads data to the staging area for a later import.
pub(crate) async fn stage(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: http::Request<Body>,
) -> Result<Response, ApiError> {
    receive(app, context, id, request, UploadTarget::Staging).await
}

/// The destination of an upload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadTarget {
    Store,
    Staging,
}

async fn receive(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: http::Request<Body>,
    target: UploadTarget,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let expects_continue = parts.headers.contains_key(header::EXPECT);
    let declared = declared_size(&parts.headers);
    let accepted = accept_upload(app, context, id, &parts.headers, declared, target).await;
    match accepted {
        Ok(accepted) => store_upload(app, id, accepted, body, expects_continue).await,
        Err(error) => Err(reject_unread_body(app, error, body, expects_continue)),
    }
}

/// Stores the request body as the image's data.
pub(crate) async fn store_upload(
    app: &Arc<ApiState>,
    id: &str,
    accepted: AcceptedUpload,
    body: Body,
    expects_continue: bool,
) -> Result<Response, ApiError> {
    let AcceptedUpload {
        image,
        registry,
        store,
        declared,
        signature,
        slot,
    } = accepted;
    let job = UploadJob {
        image,
        registry,
        store,
        declared,
        signature,
        expected: None,
        body,
        expects_continue,
        in_parts: false,
    };
    match upload::run(Arc::clone(app), job, slot).await {
        Ok(()) => Ok(StatusCode::NO_CONTENT.into_response()),
        Err(error) => Err(with_connection_close(ApiError::of_upload(error, id))),
    }
}

/// An upload that has passed all checks on its request headers.
pub(crate) struct AcceptedUpload {
    pub(crate) image: Arc<Image>,
    pub(crate) registry: Registry,
    pub(crate) store: NamedStore,
    pub(crate) declared: Option<u64>,
    pub(crate) signature: Option<Arc<Signature>>,
    pub(crate) slot: Slot,
}

/// Runs all upload checks that do not need the body. Their order matters, because it decides which error the client
/// sees.
pub(crate) async fn accept_upload(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
    declared: Result<Option<u64>, ApiError>,
    target: UploadTarget,
) -> Result<AcceptedUpload, ApiError> {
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
    let (rule, to) = match target {
        UploadTarget::Store => ("upload_image", Status::Saving),
        UploadTarget::Staging => ("modify_image", Status::Uploading),
    };
    let image = find(app, context, id, &[rule]).await?;
    let registry = precondition::guarded_registry(&app.registry, headers, &image)?;
    let store = match target {
        UploadTarget::Store => target_store(app, headers)?,
        UploadTarget::Staging => app.staging.named.clone(),
    };
    let declared = declared?;
    if image.status != Status::Queued {
        let from = image.status;
        return Err(Rejection::ForbiddenMove { from, to }.into());
    }
    let formats = (
        &image.attributes.disk_format,
        &image.attributes.container_format,
    );
    if !staging && (formats.0.is_none() || formats.1.is_none()) {
        return Err(Rejection::FormatsUnset.into());
    }
    let cap = app.config.limits.image_size_cap;
    if declared.is_some_and(|size| size > cap) {
        return Err(TransferError::TooLarge { cap }.into());
    }
    let signature = match target {
        UploadTarget::Store => {
            let token = glimpse_auth::token(headers);
            signatures::from_image(&image, &app.key_manager, token).await?
        }
        // The signature of staged data is verified during import.
        UploadTarget::Staging => None,
    };
    let slot = upload_permit(app, context)?;
    let stores = std::slice::from_ref(&store.name);
    ensure_trust(app, context, headers, &image, stores).await;
    Ok(AcceptedUpload {
        image,
        registry,
        store,
        declared,
        signature: signature.map(|(_, signature)| signature),
        slot,
    })
}

/// Takes an upload permit, or fails with 503 if the node or the project is at its limit.
pub(crate) fn upload_permit(app: &ApiState, context: &Context) -> Result<Slot, ApiError> {
    let slot = app.upload_slots.take(context.project_id.as_deref());
    slot.map_err(|taken| {
        app.metrics.refuse_upload("slots");
        ApiError::busy(match taken {
            SlotsExhausted::Node => "uploads",
            SlotsExhausted::Project => "uploads of the project",
        })
    })
}

/// `GET` and `HEAD /v2/images/{id}/file`
pub async fn download(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: http::Request<Body>,
) -> Result<Response, ApiError> {
    // The router has already rejected requests with a body.
    let (request, _) = request.into_parts();
    let prefer = preferred_stores(request.uri.query().unwrap_or_default());
    let (image, age, ticket) =
        authorize_download(app, context, id, &request.headers, &prefer).await?;

    let options = DownloadOptions {
        context,
        client: request.extensions.get::<Client>().map(Client::address),
        prefer: &prefer,
        is_plain_get: request.method == Method::GET
            && conditional::is_unconditional(&request.headers),
    };
    let Some(download) = app.open_download(&image, options).await? else {
        return Ok(age.add_header(StatusCode::NO_CONTENT.into_response()));
    };

    let delivery = Delivery {
        length: download.length(),
        etag: download.etag(),
        checksum: image.checksum.as_deref(),
    };
    let mut response = match delivery.requested_range(&request)? {
        None => delivery.not_modified(),
        Some(wanted) => {
            let range = download.select(&wanted);
            let had = match context.read_only {
                true => None,
                false => {
                    cache_status::header_value(app, &range.names, &range.bytes, &range.locations)
                }
            };
            let chunks = request.extensions.get::<Arc<ChunkUse>>();
            let body = match request.method == Method::HEAD {
                true => Body::empty(),
                false => range.body(chunks.cloned().unwrap_or_default()).await?,
            };
            let mut response = delivery.build_response(&wanted, body);
            let had = had.map(|had| (header::HeaderName::from_static("cache-status"), had));
            response.headers_mut().extend(had);
            response
        }
    };
    if let Some(ticket) = ticket {
        response
            .headers_mut()
            .insert(glimpse_protocol::tickets::HEADER, ticket);
    }
    Ok(age.add_header(response))
}

/// Runs the checks that precede a download. Their order matters, because it decides which error the client sees.
/// Returns the image with its locations repaired, the age of that record, and a ticket if an edge asked for one.
async fn authorize_download(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
    prefer: &[String],
) -> Result<(Arc<Image>, staleness::Age, Option<HeaderValue>), ApiError> {
    let rules: &[&str] = match prefer.is_empty() {
        true => &["download_image"],
        false => &["download_image", "download_from_store"],
    };
    let (view, age) = staleness::read(app, headers).await?;
    let image = authorize::find(&view, context, id)?;
    let issuer = tickets::is_requested(app, headers).then(|| TicketIssuer::new(app, view));
    check(app, context, &image, rules)?;
    let ticket = match issuer {
        Some(issuer) => issuer?.header(image.id)?,
        None => None,
    };
    let image = location_repair::repair_and_save(app, image).await;
    check_not_deactivated(context, &image)?;
    if let Some(unknown) = prefer.iter().find(|name| app.stores.get(name).is_none()) {
        return Err(ApiError::new(
            StatusCode::BAD_REQUEST,
            format!("store {unknown:?} is not configured"),
        ));
    }
    log_rejected_member(app, context, &image)?;
    Ok((image, age, ticket))
}

/// Fails with 403 if the image is deactivated and the caller is not an admin.
pub(crate) fn check_not_deactivated(context: &Context, image: &Image) -> Result<(), ApiError> {
    if image.status == Status::Deactivated && !context.is_admin {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "the image has been deactivated; its data cannot be downloaded",
        ));
    }
    Ok(())
}

/// Logs a download by a member project that has rejected the image. Such downloads are allowed, as in Glance.
fn log_rejected_member(app: &ApiState, context: &Context, image: &Image) -> Result<(), ApiError> {
    let Some(project) = context.project_id.as_deref() else {
        return Ok(());
    };
    if !authorize::is_member(context, image) {
        return Ok(());
    }
    let member = app.registry.read_local().member(image.id, project)?;
    if member.is_some_and(|member| member.status == MemberStatus::Rejected) {
        tracing::info!(image.id = %image.id, project.id = project, "a member downloads an image that it has rejected");
    }
    Ok(())
}

/// Looks up an image and checks that the caller passes every policy rule in `rules`.
pub(crate) async fn find(
    app: &ApiState,
    context: &Context,
    id: &str,
    rules: &[&str],
) -> Result<Arc<Image>, ApiError> {
    let image = authorize::find_current(app, context, id).await?;
    check(app, context, &image, rules)?;
    Ok(image)
}

fn check(app: &ApiState, context: &Context, image: &Image, rules: &[&str]) -> Result<(), ApiError> {
    for rule in rules {
        authorize::check(&app.policy, rule, context, image)?;
    }
    Ok(())
}

fn is_octet_stream(headers: &HeaderMap) -> bool {
    headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.split(';').next())
        .is_some_and(|media| {
            media
                .trim()
                .eq_ignore_ascii_case("application/octet-stream")
        })
}

/// Returns the store named by `x-image-meta-store`, or the default store.
fn target_store(app: &ApiState, headers: &HeaderMap) -> Result<NamedStore, ApiError> {
    let name = match headers.get("x-image-meta-store") {
        Some(value) => String::from_utf8_lossy(value.as_bytes()).into_owned(),
        None => app.stores.default.clone(),
    };
    let store = app.stores.get(&name).ok_or_else(|| {
        ApiError::new(
            StatusCode::BAD_REQUEST,
            format!("store {name:?} is not configured"),
        )
    })?;
    if !store.store.capabilities().writable {
        return Err(ApiError::new(
            StatusCode::GONE,
            format!("store {name:?} takes no uploads"),
        ));
    }
    Ok(store.clone())
}

/// Returns the upload size declared by `x-openstack-image-size` or `Content-Length`. If both are present, they must
/// agree.
fn declared_size(headers: &HeaderMap) -> Result<Option<u64>, ApiError> {
    let read = |name| byte_count(headers, name);
    match (read("x-openstack-image-size")?, read("content-length")?) {
        (Some(declared), Some(length)) if declared != length => Err(ApiError::new(
            StatusCode::BAD_REQUEST,
            format!(
                "x-openstack-image-size announces {declared} bytes, Content-Length {length} bytes"
            ),
        )),
        (declared, length) => Ok(declared.or(length)),
    }
}

/// Parses a header's value as a byte count.
pub(crate) fn byte_count(headers: &HeaderMap, name: &str) -> Result<Option<u64>, ApiError> {
    match headers.get(name) {
        None => Ok(None),
        Some(value) => value
            .to_str()
            .ok()
            .filter(|text| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()))
            .and_then(|text| text.parse::<u64>().ok())
            .map(Some)
            .ok_or_else(|| {
                ApiError::new(
                    StatusCode::BAD_REQUEST,
                    format!("{name} is not a number of bytes"),
                )
            }),
    }
}

/// Returns the store names in the query parameter `prefer=a,b`.
fn preferred_stores(query: &str) -> Vec<String> {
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
pub(crate) fn reject_unread_body(
    app: &ApiState,
    error: ApiError,
    body: Body,
    expects_continue: bool,
) -> ApiError {
    if !expects_continue {
        upload::drain(app, body);
    }
    with_connection_close(error)
}
