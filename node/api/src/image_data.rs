//! Handlers for `PUT`, `GET` and `HEAD /v2/images/{id}/file`, and for staging. They parse and authorize the request,
//! leave the transfer to the `data` module, and build the response.

use std::{ops::Range, sync::Arc};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use glimpse_auth::{
    Context,
    signatures::{self, Signature},
};
use glimpse_data::{
    download::{ChunkBody, locations::Locations, straight::StraightBody},
    manifests::reading::Names,
    stores::{
        healing,
        named::NamedStore,
        places::{Class, Reader},
        projects::entrust,
    },
    upload::{self, Job, pipeline::Broken},
};
use glimpse_http::{
    conditional,
    delivery::Delivery,
    error::ApiError,
    range::Wanted,
    serve::Client,
    slots::{Slot, Taken},
};
use glimpse_protocol::chunk_use::ChunkUse;
use glimpse_registry::{
    Registry,
    image::{Image, MemberStatus},
    outcome::Rejection,
    status::Status,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use percent_encoding::percent_decode_str;

use crate::{
    authorize, cache_status,
    chunks::tickets::{self, Issuer},
    precondition,
    responses::closing,
    staleness,
    state::ApiState,
};

/// Range requests up to this many bytes are treated as latency-sensitive reads. Larger ones are treated as bulk copies.
pub(crate) const SMALL_PART: u64 = 8 << 20;

/// `PUT /v2/images/{id}/file`
pub async fn upload(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: http::Request<Body>,
) -> Result<Response, ApiError> {
    receive(app, context, id, request, Target::Store).await
}

/// `PUT /v2/images/{id}/stage`: uploads data to the staging area for a later import.
pub(crate) async fn stage(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: http::Request<Body>,
) -> Result<Response, ApiError> {
    receive(app, context, id, request, Target::Staging).await
}

/// The destination of an upload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Store,
    Staging,
}

async fn receive(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: http::Request<Body>,
    target: Target,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let expects_continue = parts.headers.contains_key(header::EXPECT);
    let declared = declared_size(&parts.headers);
    let accepted = accept_upload(app, context, id, &parts.headers, declared, target).await;
    match accepted {
        Ok(accepted) => take(app, id, accepted, body, expects_continue).await,
        Err(error) => Err(unread(app, error, body, expects_continue)),
    }
}

/// Stores the request body as the image's data.
pub(crate) async fn take(
    app: &Arc<ApiState>,
    id: &str,
    accepted: Accepted,
    body: Body,
    expects_continue: bool,
) -> Result<Response, ApiError> {
    let Accepted {
        image,
        registry,
        store,
        declared,
        signature,
        slot,
    } = accepted;
    let job = Job {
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
        Err(error) => Err(closing(ApiError::of_upload(error, id))),
    }
}

/// An upload that has passed all checks on its request headers.
pub(crate) struct Accepted {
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
    target: Target,
) -> Result<Accepted, ApiError> {
    let staging = target == Target::Staging;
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
        Target::Store => ("upload_image", Status::Saving),
        Target::Staging => ("modify_image", Status::Uploading),
    };
    let image = find(app, context, id, &[rule]).await?;
    let registry = precondition::hold(&app.registry, headers, &image)?;
    let store = match target {
        Target::Store => target_store(app, headers)?,
        Target::Staging => app.staging.named.clone(),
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
        return Err(Broken::TooLarge { cap }.into());
    }
    let signature = match target {
        Target::Store => {
            let token = glimpse_auth::token(headers);
            signatures::of_image(&image, &app.key_manager, token).await?
        }
        // The signature of staged data is verified during import.
        Target::Staging => None,
    };
    let slot = upload_slot(app, context)?;
    let stores = std::slice::from_ref(&store.name);
    entrust(app, context, headers, &image, stores).await;
    Ok(Accepted {
        image,
        registry,
        store,
        declared,
        signature: signature.map(|(_, signature)| signature),
        slot,
    })
}

/// Takes an upload permit, or fails with 503 if the node or the project is at its limit.
pub(crate) fn upload_slot(app: &ApiState, context: &Context) -> Result<Slot, ApiError> {
    let slot = app.upload_slots.take(context.project_id.as_deref());
    slot.map_err(|taken| {
        app.metrics.refuse_upload("slots");
        ApiError::busy(match taken {
            Taken::Node => "uploads",
            Taken::Project => "uploads of the project",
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
    let rules: &[&str] = match prefer.is_empty() {
        true => &["download_image"],
        false => &["download_image", "download_from_store"],
    };
    let (view, age) = staleness::read(app, &request.headers).await?;
    let image = authorize::find(&view, context, id)?;
    let issuer = tickets::is_asked(app, &request.headers).then(|| Issuer::new(app, view));
    check(app, context, &image, rules)?;
    let ticket = match issuer {
        Some(issuer) => issuer?.header(image.id)?,
        None => None,
    };
    let image = healing::heal(app, image).await;
    check_not_withheld(context, &image)?;
    if let Some(unknown) = prefer.iter().find(|name| app.stores.get(name).is_none()) {
        return Err(ApiError::new(
            StatusCode::BAD_REQUEST,
            format!("store {unknown:?} is not configured"),
        ));
    }
    note_rejected(app, context, &image)?;
    // A location left on a queued image points to data that was rejected.
    if image.locations.is_empty() || image.status == Status::Queued {
        return Ok(age.told(StatusCode::NO_CONTENT.into_response()));
    }
    // HEAD needs a permit too, because it may also wait while a lost manifest is rebuilt from the full data.
    let slot = download_slot(app, context)?;
    // Only a plain GET can start without a manifest. Range requests and responses that depend on the `ETag` must wait
    // for one.
    let manifests = &app.data.manifests;
    let names = match request.method == Method::GET && conditional::is_plain(&request.headers) {
        true => manifests.along(&image, app).await,
        false => manifests.of(&image, app).await.map(Names::Known),
    };
    let names = names.inspect_err(|error| {
        app.metrics.refuse_download("manifest");
        if app.data.said.first(image.id, "no manifest") {
            tracing::error!(image.id = %image.id, %error, "no manifest");
        }
    })?;
    let mut response = answer(app, context, &image, names, &prefer, &request, slot).await?;
    if let Some(ticket) = ticket {
        response
            .headers_mut()
            .insert(glimpse_protocol::tickets::HEADER, ticket);
    }
    Ok(age.told(response))
}

/// Fails with 403 if the image is deactivated and the caller is not an admin.
pub(crate) fn check_not_withheld(context: &Context, image: &Image) -> Result<(), ApiError> {
    if image.status == Status::Deactivated && !context.is_admin {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "the image has been deactivated; its data cannot be downloaded",
        ));
    }
    Ok(())
}

/// Takes a download permit, or fails with 503 if the node or the project is at its limit.
pub(crate) fn download_slot(app: &ApiState, context: &Context) -> Result<Slot, ApiError> {
    app.download_slots
        .take(context.project_id.as_deref())
        .map_err(|taken| {
            app.metrics.refuse_download("slots");
            ApiError::busy(match taken {
                Taken::Node => "downloads",
                Taken::Project => "downloads of the project",
            })
        })
}

/// Logs a download by a member project that has rejected the image. Such downloads are allowed, as in Glance.
fn note_rejected(app: &ApiState, context: &Context, image: &Image) -> Result<(), ApiError> {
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

/// Builds the response to an authorized download, honouring its conditional and range headers.
async fn answer(
    app: &Arc<ApiState>,
    context: &Context,
    image: &Image,
    names: Names,
    prefer: &[String],
    request: &http::request::Parts,
    slot: Slot,
) -> Result<Response, ApiError> {
    let delivery = Delivery {
        length: names.length(),
        etag: names.etag(),
        checksum: image.checksum.as_deref(),
    };
    let Some(wanted) = delivery.wanted(request)? else {
        return Ok(delivery.not_modified());
    };
    let part = wanted.bytes(delivery.length);
    let reader = Reader {
        class: match wanted {
            Wanted::Part(_) if part.end - part.start <= SMALL_PART => Class::Part,
            Wanted::Part(_) | Wanted::Whole => Class::Whole,
        },
        project: context.project_id.as_deref().map(Arc::from),
        client: request.extensions.get::<Client>().map(Client::address),
    };
    let locations = Locations::of(image, &app.stores, prefer).wanted_by(reader);
    let locations = Arc::new(locations);
    let had = match context.read_only {
        true => None,
        false => cache_status::of(app, &names, &part, &locations),
    };
    let chunks = request.extensions.get::<Arc<ChunkUse>>();
    let chunks = chunks.cloned().unwrap_or_default();
    let body = if request.method == Method::HEAD {
        Body::empty()
    } else if let Some(body) = straight(app, &locations, &part, &chunks).await {
        Body::new(body.holding(slot))
    } else {
        let mut body = ChunkBody::from_plane(
            Arc::clone(app),
            names,
            locations,
            chunks,
            part.clone(),
            slot,
        );
        if let Wanted::Part(_) = wanted {
            body = body.of_part();
        }
        body.first()
            .await
            .map_err(|error| unreadable(app, &error))?;
        Body::new(body)
    };
    let mut response = delivery.answer(&wanted, body);
    let had = had.map(|had| (header::HeaderName::from_static("cache-status"), had));
    response.headers_mut().extend(had);
    Ok(response)
}

/// Counts a download whose first chunk cannot be read and returns its 503 error.
pub(crate) fn unreadable(app: &ApiState, error: &glimpse_cache::Error) -> ApiError {
    let no_room = *error == glimpse_cache::Error::NoRoom;
    app.metrics
        .refuse_download(if no_room { "cache" } else { "unreadable" });
    ApiError::unavailable(format!("the image data cannot be read now: {error}"))
}

/// Starts streaming a range directly from a trusted store. Returns `None` if the first location is not trusted or the
/// read fails, so that the caller can try other locations.
async fn straight(
    app: &Arc<ApiState>,
    locations: &Locations,
    part: &Range<u64>,
    chunks: &Arc<ChunkUse>,
) -> Option<StraightBody> {
    let (place, image) = (locations.trusted()?, locations.image());
    let (ours, chunks) = (Arc::clone(&app.plane), Arc::clone(chunks));
    let body = StraightBody::open(ours, image, place, part.clone(), chunks).await;
    let told = body.inspect_err(|error| {
        if app.data.said.first(image, "reading failed") {
            tracing::warn!(image.id = %image, store = place.name, %error, "a trusted store does not give an image");
        }
    });
    told.ok()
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
    query
        .split('&')
        .filter_map(|pair| pair.strip_prefix("prefer="))
        .flat_map(|value| {
            let value = value.replace('+', " ");
            let value = percent_decode_str(&value).decode_utf8_lossy().into_owned();
            value
                .split(',')
                .map(|name| name.trim().to_owned())
                .filter(|name| !name.is_empty())
                .collect::<Vec<_>>()
        })
        .collect()
}

/// Rejects a request whose body has not been read. The body is drained unless the client is waiting for `100 Continue`.
pub(crate) fn unread(
    app: &ApiState,
    error: ApiError,
    body: Body,
    expects_continue: bool,
) -> ApiError {
    if !expects_continue {
        upload::drain(app, body);
    }
    closing(error)
}
