//! The requests of [`glimpse_protocol::hold`], which let a host go on reading an image that guests already run on, even
//! if it is deleted, deactivated or made private. [`glimpse_data::records::holds`] stores the holds.
//!
//! A hold reveals nothing that its caller could not have downloaded when it was first granted, so whoever may download an
//! image may hold it. The data that it keeps after a deletion counts against the holder's quota. Only a host's hold is
//! still renewed once its project has lost access, so that no tenant can keep another's image for ever.

use std::sync::Arc;

use glimpse_auth::{Context, policy};
use glimpse_base::ImageId;
use glimpse_config::AuthMode;
use glimpse_data::{
    download::open::wait_for_download_slot,
    records::holds::{self, Hold, lost::may_have_lost_holds},
};
use glimpse_model::image::{Image, ManifestRef};
use glimpse_protocol::hold::{self, GONE, HEADER, HeldData, HoldGrant};
use glimpse_store::StoreError;
use http::{HeaderValue, request::Parts};
use serde_json::json;

use super::{batch, find_downloadable_image, no_manifest_error};
use crate::{
    ApiError, ApiResult, authorize, concurrency, responses, state::ApiState,
    transfer::image_data::check_download_access,
};

/// The most holds that one project can have on one image. Its further callers share one.
const MAX_HOLDS_PER_PROJECT: usize = 1024;

/// `POST .../hold`: takes a hold, or takes one again that the registry has lost.
pub(crate) async fn grant_image_hold(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    request: &Parts,
) -> ApiResult {
    let token = requested_token(request)?;
    let wanted = requested_data(request)?;
    let (image_id, manifest) = match find_data_to_hold(app, context, id, wanted).await {
        Ok(found) => found,
        Err(refusal) => match id.parse().ok().zip(wanted) {
            Some((id, data)) if may_hold_again(app, id, data).await? => (id, data),
            Some(_) | None => return Err(refusal),
        },
    };

    let (registry, ttl) = (&app.registry, app.config.api.hold_ttl);
    let project = context.project_id.clone();
    let own = match token {
        Some(token) => choose_own_hold(app, context, image_id, manifest, token)?,
        None => None,
    };
    let hold = if let Some(mut hold) = own {
        hold.extend(registry, ttl).await?;
        hold
    } else {
        // The lock keeps the callers that arrive together from making one shared hold each.
        let _guard = concurrency::acquire_with_timeout(app, app.edges.hold_lock.lock()).await?;
        let all = holds::valid_at(&registry.read_local(), image_id, registry.shared_clock())?;
        let roles = limiting_roles(app, context);
        let existing = all.into_iter().find(|hold| {
            hold.is_shared_by(&project)
                && hold.manifest == manifest
                && hold.roles.is_some() == roles.is_some()
        });
        let mut hold = existing.unwrap_or_else(|| {
            let mut hold = Hold::shared(project, image_id, manifest);
            hold.roles = roles;
            hold
        });
        hold.extend(registry, ttl).await?;
        hold
    };

    // The reaper may have removed the data before the hold was stored, and a restored record may have outlived it.
    let view = registry.read().await?;
    let image = hold.record(&view, &app.stores)?;
    let is_deleted = view.deleted_at(image_id)?.is_some();
    drop(view);
    if let Some(image) = image {
        let has_data = if has_lost_holds(app).await? {
            may_exist_in_a_store(app, &image, manifest.length).await
        } else {
            !is_deleted
        };
        if has_data {
            return Ok(grant(app, hold, &image));
        }
    }
    hold.release(registry).await?;
    Err(ApiError::no_image(id))
}

/// Returns the value of [`Hold::roles`] for the caller's holds. Without authentication, any caller may be a host.
fn limiting_roles(app: &ApiState, context: &Context) -> Option<Vec<String>> {
    let is_host = context.is_image_host || app.config.auth.mode == AuthMode::None;
    (!is_host).then(|| context.roles.clone())
}

/// Returns the ID and the manifest of an image that the caller may download now.
async fn find_data_to_hold(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    wanted: Option<ManifestRef>,
) -> ApiResult<(ImageId, ManifestRef)> {
    authorize::reject_user_before_confirmation(app, None, context)?;
    let image = find_downloadable_image(app, context, id).await?;
    let found = image.and_then(|image| Some((image.id, image.manifest?)));
    let (id, manifest) = found.ok_or_else(no_manifest_error)?;
    if wanted.is_some_and(|wanted| wanted != manifest) {
        return Err(ApiError::conflict("the image has other data now"));
    }
    Ok((id, manifest))
}

async fn has_lost_holds(app: &ApiState) -> ApiResult<bool> {
    let view = app.registry.read().await?;
    let ttl = app.config.api.hold_ttl;
    Ok(may_have_lost_holds(&app.registry, &view, ttl)?)
}

/// Returns true if the registry may have lost a hold on this data, and the data is still there. The manifest's digest
/// then stands in for the lost token.
async fn may_hold_again(app: &ApiState, id: ImageId, data: ManifestRef) -> ApiResult<bool> {
    if !has_lost_holds(app).await? {
        return Ok(false);
    }

    let view = app.registry.read().await?;
    let Some(image) = Hold::shared(None, id, data).record(&view, &app.stores)? else {
        return Ok(false);
    };
    // Once no hold is left, as after `glimpse hold end`, the reaper may be removing the data of a deleted image.
    if view.image(id)?.is_none() && !view.copies_pending_deletion(id)?.is_empty() {
        let now = app.registry.expiry_clock(app.config.api.hold_ttl);
        let others = holds::valid_at(&view, id, now)?;
        return Ok(others.iter().any(|hold| hold.manifest == data));
    }
    drop(view);
    Ok(may_exist_in_a_store(app, &image, data.length).await)
}

/// Returns false if no location has an object of at least `size` bytes. A store that fails may still have it, and so may
/// the disk of another node.
async fn may_exist_in_a_store(app: &ApiState, image: &Image, size: u64) -> bool {
    for location in &image.locations {
        if app.cluster.is_some() && location.holder().is_some() {
            return true;
        }
        let Some(named) = app.stores.get(&location.store) else {
            continue;
        };
        match named.store.stat(&location.url).await {
            Ok(object) if object.size < size => {}
            Err(StoreError::NotFound) => {}
            Ok(_) | Err(_) => return true,
        }
    }
    false
}

/// Returns the existing or a new hold with the caller's token, or `None` if its project has too many.
fn choose_own_hold(
    app: &ApiState,
    context: &Context,
    image: ImageId,
    manifest: ManifestRef,
    token: &str,
) -> ApiResult<Option<Hold>> {
    let registry = &app.registry;
    let project = context.project_id.clone();
    let (view, now) = (registry.read_local(), registry.shared_clock());
    if let Some(hold) = holds::find(&view, image, token, now)?
        && hold.manifest == manifest
    {
        return Ok(Some(hold));
    }

    let others = holds::valid_at(&view, image, now)?.into_iter();
    let count = others
        .filter(|hold| hold.project() == project.as_deref())
        .count();
    let mut hold = Hold::own(project, image, manifest, token);
    hold.roles = limiting_roles(app, context);
    Ok((count < MAX_HOLDS_PER_PROJECT).then_some(hold))
}

fn requested_token(request: &Parts) -> ApiResult<Option<&str>> {
    let Some(value) = request.headers.get(HEADER) else {
        return Ok(None);
    };
    let token = value.to_str().ok().filter(|token| hold::is_token(token));
    let invalid = || ApiError::bad_request("Glimpse-Hold must be 64 hexadecimal digits");
    token.map(Some).ok_or_else(invalid)
}

fn requested_data(request: &Parts) -> ApiResult<Option<ManifestRef>> {
    let Some(query) = request.uri.query().filter(|query| !query.is_empty()) else {
        return Ok(None);
    };
    let invalid = || ApiError::bad_request("the query must be manifest=DIGEST&size=BYTES");
    Ok(Some(HeldData::from_query(query).ok_or_else(invalid)?.0))
}

fn grant(app: &ApiState, hold: Hold, image: &Image) -> axum::response::Response {
    let is_external = image.locations.iter().all(|location| {
        let store = app.stores.get(&location.store);
        store.is_some_and(|named| !named.store.capabilities().writable)
    });
    let grant = HoldGrant {
        expires_in: hold.until.since(app.registry.shared_clock()).as_secs(),
        needs_access: hold.roles.is_some(),
        token: hold.token,
        is_external,
    };
    responses::json(json!(grant).to_string())
}

/// `PUT .../hold/lease`: renews the hold that the request's token names.
pub(crate) async fn renew_hold(app: &ApiState, id: &str, request: &Parts) -> ApiResult {
    let (hold, image) = require_hold(app, id, request).await?;
    let hold = renew_if_needed(app, hold, id).await?;
    Ok(grant(app, hold, &image))
}

async fn renew_if_needed(app: &ApiState, mut hold: Hold, id: &str) -> ApiResult<Hold> {
    let ttl = app.config.api.hold_ttl;
    if !hold.needs_renewal(&app.registry, ttl) {
        return Ok(hold);
    }
    if !may_renew(app, &hold, id) {
        return Err(ApiError::forbidden(
            "The hold cannot be renewed, because its project may no longer download the image.",
        ));
    }

    if !hold.renew(&app.registry, ttl).await? {
        return Err(unknown_hold_error());
    }
    Ok(hold)
}

/// Returns true if the hold is a host's, or its project may still download the image. A holder whose access depends on
/// more than its project and its roles is refused here, and renews the hold with its login instead.
fn may_renew(app: &ApiState, hold: &Hold, id: &str) -> bool {
    let Some(roles) = &hold.roles else {
        return true;
    };
    let mut holder = Context {
        project_id: hold.project().map(str::to_owned),
        roles: roles.clone(),
        ..Context::default()
    };
    holder.is_admin = policy::is_admin(&app.policy, &holder);

    let image = authorize::find_visible_image(&app.registry.read_local(), &holder, id);
    image.is_ok_and(|image| check_download_access(app, &holder, &image, &[]).is_ok())
}

/// `DELETE .../hold/lease`: releases the hold that the request's token names, if there is one.
pub(crate) async fn release_hold(app: &ApiState, id: &str, request: &Parts) -> ApiResult {
    if let Some(hold) = find_hold(app, id, request).await? {
        hold.release(&app.registry).await?;
        app.data.workers.reaper_wake.send_replace(());
    }
    Ok(responses::no_content())
}

/// `GET .../hold/chunks`: serves chunks like `GET .../chunks`. The hold's token replaces authentication and the policy
/// check. The read counts against the project that took the hold.
pub(crate) async fn serve_chunks_by_hold_token(
    app: &Arc<ApiState>,
    id: &str,
    request: &Parts,
) -> ApiResult {
    let (mut hold, mut image) = require_hold(app, id, request).await?;
    let context = Context {
        project_id: hold.project().map(str::to_owned),
        ..Context::default()
    };
    let slot = wait_for_download_slot(app, &context).await?;
    if slot.has_waited() {
        (hold, image) = require_hold(app, id, request).await?;
    }

    // A registry that is full or read-only must not keep a guest from reading.
    if let Err(cause) = Box::pin(renew_if_needed(app, hold, id)).await {
        tracing::debug!(image.id = id, ?cause, "cannot renew a hold");
    }
    let options = batch::BatchOptions::default();
    batch::stream_requested_chunks(app, &context, &image, request, options, slot).await
}

/// Returns the hold that the request's token names and its image, or fails with 403.
async fn require_hold(app: &ApiState, id: &str, request: &Parts) -> ApiResult<(Hold, Arc<Image>)> {
    if let Some(hold) = find_hold(app, id, request).await?
        && let Some(image) = hold.record(&app.registry.read_local(), &app.stores)?
    {
        return Ok((hold, image));
    }
    Err(unknown_hold_error())
}

fn unknown_hold_error() -> ApiError {
    ApiError::forbidden("The hold is unknown or has expired.")
}

async fn find_hold(app: &ApiState, id: &str, request: &Parts) -> ApiResult<Option<Hold>> {
    let token = request.headers.get(HEADER).map(HeaderValue::to_str);
    let (Ok(id), Some(Ok(token))) = (id.parse(), token) else {
        return Ok(None);
    };
    let view = app.registry.read().await?;
    let now = app.registry.expiry_clock(app.config.api.hold_ttl);
    Ok(holds::find(&view, id, token, now)?)
}

/// Fails with a 404 that has the header [`GONE`] if the image is deleted for good and no hold keeps its data for the
/// caller. An image that is only hidden from the caller, can be restored or is unknown to this registry is not gone.
pub(crate) async fn reject_if_gone(app: &ApiState, context: &Context, id: &str) -> ApiResult<()> {
    let (Ok(image), Ok(value)) = (id.parse(), HeaderValue::try_from(id)) else {
        return Ok(());
    };
    // The answer must not show whether another project runs guests on the image. Its hold is of use to the caller only
    // while a lost hold can be taken again.
    let can_use_any_hold = has_lost_holds(app).await?;
    let project = context.project_id.as_deref();

    let view = app.registry.read().await?;
    let now = app.registry.expiry_clock(app.config.api.hold_ttl);
    let is_held = holds::valid_at(&view, image, now)?
        .iter()
        .any(|hold| can_use_any_hold || hold.project().is_none() || hold.project() == project);
    if view.deleted_at(image)?.is_some() && !is_held {
        return Err(ApiError::no_image(id).with_header(GONE, value));
    }
    Ok(())
}
