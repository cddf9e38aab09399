//! Handlers for `/v2/images` and `/v2/images/{id}`: create, list, show, update and delete.

pub(crate) mod actions;
mod clones;
pub(crate) mod deleted;
pub(crate) mod encryption;
pub(crate) mod image_view;
pub(crate) mod import;
pub(crate) mod import_checksums;
pub(crate) mod last_use;
pub(crate) mod location_access;
pub(crate) mod location_patch;
pub(crate) mod locations;
pub(crate) mod members;
pub(crate) mod new_image;
pub(crate) mod patch;
mod patch_access;
pub(crate) mod protection;
pub(crate) mod stage_host;
pub(crate) mod tags;

use std::sync::Arc;

use axum::body::Body;
use glimpse_auth::{
    Context,
    policy::{self, image::check_project},
};
use glimpse_base::ImageId;
use glimpse_data::{
    records::{deletions, holds::lost::hold_before_deletion, key_deletion, removed_locations},
    usage::{self, listing::UsePage},
};
use glimpse_model::image::{Attributes, Image, Visibility};
use glimpse_protocol::{
    access, attribute, hold,
    list_query::{self, BadQuery, Listing},
};
use glimpse_registry::{
    Error::Rejected, View, command::ImageData, outcome::Rejection, shares::only_revokes_access,
};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode};
use serde_json::{Map, Value};

use crate::{
    ApiError, ApiResult, authorize,
    concurrency::{acquire_with_timeout, run_blocking},
    create_rate::CreateRateLimiter,
    discovery::info,
    images::{
        encryption::KeyConsumer, last_use::UseListing, location_patch::LocationPatcher,
        patch::Change, patch_access::PatchAuthorizer,
    },
    memory::MemoryReservation,
    raw_view,
    request::{
        body,
        forwarded::header_text,
        precondition,
        staleness::{self, Age},
    },
    responses::{budgeted_json_response, created_with_location, no_content},
    shares,
    state::ApiState,
    transfer::chunks::holds,
};

/// Maximum number of attempts at a PATCH, a conditional DELETE or the removal of an image's copy, when concurrent
/// writes cause version conflicts. A PATCH retries while holding the image's retry lock, so it can lose only to a
/// writer on its first attempt, and to each such writer only once.
pub(crate) const MAX_ATTEMPTS: usize = 16;

const IMPORT_METHODS: HeaderName = HeaderName::from_static("openstack-image-import-methods");
const STORE_IDS: HeaderName = HeaderName::from_static("openstack-image-store-ids");

/// `POST /v2/images`
pub(crate) async fn handle_create_image(
    app: &ApiState,
    context: &Context,
    request: Request<Body>,
) -> ApiResult {
    let base = app.base_url(request.headers());
    let token = glimpse_auth::token(request.headers()).cloned();
    let (Value::Object(members), _reserved) = body::read_json_body(request, app).await? else {
        return Err(ApiError::bad_request(
            "Request body must be a JSON object of image attributes.",
        ));
    };
    let (image, reserved) = create_image(app, context, &members, token.as_ref()).await?;
    let response = image_response_with_etag(app, context, &image, reserved)?;
    let mut response = created_with_location(response, format!("{base}/v2/images/{}", image.id));
    let headers = response.headers_mut();
    let methods = app.config.import.methods.join(",");
    if !methods.is_empty()
        && let Ok(methods) = HeaderValue::try_from(methods)
    {
        headers.insert(IMPORT_METHODS, methods);
    }
    let stores = info::stores_in_config_order(app).map(|store| store.name.as_str());
    let stores: Vec<&str> = stores.collect();
    if let Ok(stores) = HeaderValue::try_from(stores.join(",").into_bytes()) {
        headers.insert(STORE_IDS, stores);
    }
    Ok(response)
}

/// Creates a queued image from client-supplied attributes. Also returns the memory reserved for the response.
pub(crate) async fn create_image(
    app: &ApiState,
    context: &Context,
    members: &Map<String, Value>,
    token: Option<&HeaderValue>,
) -> ApiResult<(Image, MemoryReservation)> {
    let config = &app.config;
    let project = context.project_id.as_deref();
    let new = new_image::parse_new_image(members, project, &config.image_format, &config.limits)?;
    encryption::check_new_image(&new.attributes)?;
    authorize_image_creation(app, context, &new)?;
    protection::authorize_new_properties(&app.policy, context, &new.attributes)?;
    let id = new
        .id
        .unwrap_or_else(|| ImageId::from_random(rand::random()));
    let reserved = reserve_response_memory(app, &new.attributes)?;
    CreateRateLimiter::check_create_rate(app, context)?;
    let allowed = app.allowed(new.attributes.owner.as_deref()).await?;
    let registry = app.registry.within(allowed.bounds);
    let id_is_taken = || ApiError::conflict(format!("Image ID {id} already exists!"));
    if new.id.is_some() && is_id_reserved(app, id).await? {
        return Err(id_is_taken());
    }

    let consumer = KeyConsumer::new(id, &new.attributes, token);
    match &consumer {
        // Replication gives a copy the ID of its original, and leaves it to the operator to bring the key along.
        Some(consumer) if context.is_admin && new.id.is_some() => {
            consumer.register_if_possible(app).await
        }
        Some(consumer) => consumer.register(app).await?,
        None => {}
    }

    match registry.create_image(id, new.attributes).await {
        Ok(image) => Ok((image, reserved)),
        // The registration stays, because the image that has this ID may need it.
        Err(Rejected(Rejection::IdTaken)) => Err(id_is_taken()),
        Err(error) => {
            // After any other error the image may exist nevertheless, and then needs its registration.
            if let (Some(consumer), Rejected(_)) = (consumer, &error) {
                consumer.unregister(app).await;
            }
            Err(error.into())
        }
    }
}

/// Returns true if the ID is taken or its image is being restored. A restore frees the ID for a moment, so the
/// registry's own check is not enough.
async fn is_id_reserved(app: &ApiState, id: ImageId) -> ApiResult<bool> {
    let view = app.registry.read().await?;
    let restoring = view.note(&glimpse_registry::restoring::image_key(id))?;
    Ok(restoring.is_some() || view.id_taken(id)?)
}

fn authorize_image_creation(
    app: &ApiState,
    context: &Context,
    new: &new_image::NewImage,
) -> ApiResult<()> {
    let owner = new.attributes.owner.as_deref();
    let visibility = new.visibility.unwrap_or(Visibility::Private);
    policy::image::check_create(&app.policy, context, owner, visibility).map_err(|denied| {
        if owner == context.project_id.as_deref() {
            denied.into()
        } else {
            ApiError::forbidden(format!(
                "You are not permitted to create images owned by '{}'.",
                owner.unwrap_or("None")
            ))
        }
    })
}

/// `GET /v2/images`
pub(crate) async fn list_images(
    app: &Arc<ApiState>,
    context: Arc<Context>,
    query: &str,
    headers: &HeaderMap,
) -> ApiResult {
    let access = authorize::access_header(app, &context, headers);
    let mut response = list_visible_images(app, context, query, headers).await?;
    response.headers_mut().extend(access);
    Ok(response)
}

async fn list_visible_images(
    app: &Arc<ApiState>,
    context: Arc<Context>,
    query: &str,
    headers: &HeaderMap,
) -> ApiResult {
    let scope = authorize::visibility_scope(&context);
    let mut listing = list_query::parse(query, scope, &app.config.limits)?;
    if let Some(part) = headers.get(list_query::NAME_CONTAINS) {
        let filter = list_query::parse_name_contains(part.as_bytes())?;
        listing.query.filters.push(filter);
    }
    if let Some(prefix) = headers.get(list_query::ID_PREFIX) {
        let filter = list_query::parse_id_prefix(prefix.as_bytes());
        listing.query.filters.push(filter);
    }
    check_project(&app.policy, "get_images", &context)?;

    let uses = match last_use::take_last_use_parameters(&mut listing.query.filters)? {
        Some(wanted) => {
            Some(Box::pin(UseListing::authorize_and_fetch_uses(app, &context, wanted)).await?)
        }
        None => None,
    };

    protection::mask_unreadable_property_filters(&app.policy, &context, &mut listing.query.filters);
    glimpse_config::apply_name_match(&mut listing.query, app.config.api.name_match);

    if context.sees_raw_view {
        raw_view::refuse_query_on_changed_attributes(query)?;
        Box::pin(examine_listed_images(app, &context, &listing)).await?;
    }

    if listing.is_cheap() && uses.is_none() {
        let (view, age) = staleness::read_registry_honoring_max_stale(app, headers).await?;
        let page = render_image_list_page(app, &context, &view, &listing, None, headers)?;
        return Ok(age.add_header(page));
    }

    // Take the permit before building the page, so that waiting requests use little memory.
    let share = shares::acquire_project_permit(app, &app.shares.pages, &context).await?;
    let permit = acquire_with_timeout(app, Arc::clone(&app.page_limiter).acquire_owned()).await?;

    let (view, age) = staleness::read_registry_honoring_max_stale(app, headers).await?;
    let (app, headers) = (Arc::clone(app), headers.clone());
    let page = run_blocking(move || {
        // The work continues if the client disconnects, so it must own the permits.
        let _permits = (share, permit);
        render_image_list_page(&app, &context, &view, &listing, uses.as_ref(), &headers)
    });
    Ok(age.add_header(page.await??))
}

/// Finds out which images of a page the raw view shows as raw, as far as that takes little time.
async fn examine_listed_images(
    app: &Arc<ApiState>,
    context: &Arc<Context>,
    listing: &Listing,
) -> ApiResult<()> {
    let share = shares::acquire_project_permit(app, &app.shares.pages, context).await?;
    let permit = acquire_with_timeout(app, Arc::clone(&app.page_limiter).acquire_owned()).await?;

    let view = app.registry.read().await?;
    let listing = listing.clone();
    let page = run_blocking(move || {
        let _permits = (share, permit);
        // The listing that follows reports any error.
        let images = view.list_allowing_deleted_marker(&listing.query);
        images.unwrap_or_default()
    });
    raw_view::examine_briefly(app, page.await?).await;
    Ok(())
}

/// Builds one page of the image list as JSON. If the images are large, the page ends early with a `next` link.
fn render_image_list_page(
    app: &ApiState,
    context: &Arc<Context>,
    view: &View,
    listing: &Listing,
    uses: Option<&UseListing>,
    headers: &HeaderMap,
) -> ApiResult {
    let page = match uses {
        Some(uses) => uses.query.list(app, view, &listing.query, &uses.coverage),
        None => view
            .list_allowing_deleted_marker(&listing.query)
            .map(|images| UsePage {
                images,
                resume_after: None,
            }),
    };
    let mut page = match page {
        Err(Rejected(Rejection::ImageNotFound)) => {
            let marker = listing.query.marker.map(|id| id.to_string());
            return Err(BadQuery::Marker(marker.unwrap_or_default()).into());
        }
        result => result?,
    };
    let has_clones = match uses {
        Some(uses) => uses.check_for_clones(app, &listing.query, &mut page),
        None => Vec::new(),
    };

    let mut full = listing.query.is_full(&page.images);
    let mut last = None;
    let marks_restricted = headers.contains_key(access::HEADER);
    let mut out = Vec::with_capacity(256 + page.images.len() * image_view::TYPICAL_JSON_BYTES);
    out.extend_from_slice(b"{\"images\":[");
    for (index, image) in page.images.iter().enumerate() {
        if !authorize::image_policy_allows(&app.policy, "get_image", context, image) {
            continue;
        }
        if last.is_some() {
            // The registry limited the page by an estimated size, which JSON escaping can exceed, so check it again.
            if out.len() >= app.config.limits.page_size {
                full = true;
                break;
            }
            out.push(b',');
        }
        if context.sees_raw_view {
            let shown = raw_view::shown_image(app, view, image)?;
            image_view::write_image_json(&mut out, app, context, &shown);
        } else {
            image_view::write_image_json(&mut out, app, context, image);
        }
        if marks_restricted && authorize::is_download_restricted(app, image) {
            // The field goes before the object's closing brace.
            out.pop();
            out.extend_from_slice(format!(",\"{}\":true}}", access::RESTRICTED).as_bytes());
        }
        if let Some(uses) = uses {
            uses.append_last_use_json(
                &mut out,
                app,
                image,
                has_clones.get(index).copied().flatten(),
            );
        }
        last = Some(image.id);
    }

    out.extend_from_slice(b"],\"first\":\"");
    listing.write_first(&mut out);
    out.extend_from_slice(b"\",\"schema\":\"/v2/schemas/images\"");
    // If the policy hides a whole page, the list ends there, as in Glance. A `next` link would reveal the ID of an
    // image that the caller may not see. Only administrators can start a search that sets `resume_after`.
    let last = if full { last } else { None };
    if let Some(last) = last.or(page.resume_after) {
        out.extend_from_slice(b",\"next\":\"");
        listing.write_next(&mut out, last);
        out.push(b'"');
    }

    if let Some(uses) = uses {
        uses.write_tracking_coverage_json(&mut out);
    }
    out.push(b'}');
    let reserved = app.memory.empty_reservation_for_caller(Arc::clone(context));
    precondition::respond_if_page_changed(headers, reserved, out)
}

/// `GET /v2/images/{id}`
pub(crate) async fn show_image(
    app: &ApiState,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
) -> ApiResult {
    if headers.contains_key(hold::GONE) {
        Box::pin(holds::reject_if_gone(app, context, id)).await?;
    }

    let max_age = staleness::parse_capped_max_stale(headers, app.config.limits.max_staleness);
    let (image, age) = match max_age {
        None => (
            authorize::find_current_visible_image(app, context, id).await?,
            Age::default(),
        ),
        Some(max_age) => {
            let (view, age) = staleness::read_registry_within_age(&app.registry, max_age).await?;
            (authorize::find_visible_image(&view, context, id)?, age)
        }
    };
    authorize::enforce_image_policy(app, "get_image", context, &image)?;
    let mut is_use = last_use::show_counts_as_use(app, context, &image, headers);

    let response = if context.sees_raw_view {
        let shown = Box::pin(raw_view::prepare_shown_image(app, context, &image, is_use)).await?;
        // The raw copies are in Ceph even if the image itself is not.
        is_use = last_use::show_counts_as_use(app, context, &shown, headers);
        image_response(app, context, &shown, app.memory.reservation())?
    } else {
        let render = || image_response_with_etag(app, context, &image, app.memory.reservation());
        precondition::respond_if_modified(headers, image.version, render)?
    };
    if is_use {
        usage::last_use::record_image_use(app, image.id);
    }
    Ok(age.add_header(response))
}

/// `PATCH /v2/images/{id}`. Applies the patch to the record as read, and retries on a version conflict so that no
/// update is lost. The client's preconditions are checked again on each attempt.
pub(crate) async fn update_image(
    app: &ApiState,
    context: &Context,
    id: &str,
    request: Request<Body>,
) -> ApiResult {
    let headers = request.headers().clone();
    let media = patch::MediaType::parse(header_text(&headers, "content-type"))?;
    let (document, _reserved) = body::read_json_body(request, app).await?;
    let changes = patch::parse_patch(media, document, &app.config.image_format)?;
    patch::check_location_operations(&changes, app.config.limits.image_location_quota)?;

    if changes.is_empty() {
        let image = authorize::find_allowed_image(app, context, id, "get_image").await?;
        precondition::check_write_preconditions(&headers, image.version)?;
        return image_response_with_etag(app, context, &image, app.memory.reservation());
    }

    if let Some(refusal) = shares::deferred_refusal()
        && changes.iter().any(|change| change.name() == "locations")
    {
        return Err(refusal);
    }

    let mut queued = None;
    let mut patcher = LocationPatcher::new(app, context);
    for _ in 0..MAX_ATTEMPTS {
        // Try this node's copy of the record first, since it is almost always current. If it is stale, the write fails
        // with a version conflict, by which time this node has the newer record. A client error may also be caused by
        // stale data, so in that case repeat the checks after an up-to-date read.
        let mut prepared = None;
        if let Some(image) = authorize::find_visible_image_locally(app, context, id) {
            match authorize_and_apply_patch(&headers, &image, &changes, &mut patcher).await {
                Ok(changed) => prepared = Some((image, changed)),
                Err(error) if error.status.is_server_error() => return Err(error),
                Err(_) => {}
            }
        }
        let (image, (attributes, data, reserved)) = match prepared {
            Some(prepared) => prepared,
            None => {
                let image = authorize::find_current_visible_image(app, context, id).await?;
                let changed =
                    authorize_and_apply_patch(&headers, &image, &changes, &mut patcher).await?;
                (image, changed)
            }
        };

        if let Some(refusal) = shares::deferred_refusal()
            && !only_revokes_access(&image.attributes, &attributes)
        {
            // No write will show whether the record was stale, so check that here.
            let current = authorize::find_current_visible_image(app, context, id).await?;
            if current.version != image.version {
                continue;
            }
            if attributes != image.attributes {
                return Err(refusal);
            }
            return image_response_with_etag(app, context, &image, reserved);
        }

        let (key, version) = (image.id, image.version);
        let data_changed = data != ImageData::from_image(&image);
        let registry = &app.registry;
        let updated = if data_changed {
            let allowed = app.allowed(attributes.owner.as_deref()).await?;
            removed_locations::retain(app, &image, &data.locations).await?;
            registry
                .within(allowed.bounds)
                .set_data(key, version, attributes, data, allowed.bytes)
                .await
        } else {
            registry.update_image(key, version, attributes).await
        };

        match updated {
            Err(Rejected(Rejection::VersionConflict { .. })) => {
                if queued.is_none() {
                    let lock = app.retry_locks.lock_for(image.id).lock();
                    queued = Some(acquire_with_timeout(app, lock).await?);
                }
            }
            Err(Rejected(Rejection::ImageNotFound)) => return Err(ApiError::no_image(id)),
            result => {
                let image = result?;
                if data_changed {
                    // The patch may have removed a location, so wake the reaper to delete its data.
                    app.data.workers.reaper_wake.send_replace(());
                }
                return image_response_with_etag(app, context, &image, reserved);
            }
        }
    }
    Err(repeated_write_conflict_error())
}

/// `DELETE /v2/images/{id}`
pub(crate) async fn delete_image(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    headers: &HeaderMap,
) -> ApiResult {
    let conditional = precondition::has_etag_precondition(headers);
    let has_retention = !app.config.workers.reaper.keep_deleted.is_zero();
    for _ in 0..MAX_ATTEMPTS {
        let image = authorize::find_allowed_image(app, context, id, "delete_image").await?;
        precondition::check_write_preconditions(headers, image.version)?;
        // The registry would destroy an image that is deactivated after this check, so retention needs the version too.
        let expected = (conditional || has_retention).then_some(image.version);
        if !image.attributes.protected {
            if has_retention {
                deleted::refuse_deletion_without_retention(&image)?;
            }
            clones::refuse_cloned_locations(app, context, image.id, &image.locations).await?;
        }

        if !conditional
            && let Some(host) = stage_host::find_staging_glance_worker(app, &image, headers)
        {
            let forwarded =
                stage_host::forward_to_staging_glance_worker(app, host, &image, headers, None);
            match Box::pin(forwarded).await {
                Ok(done) => {
                    if done.status().is_success() {
                        deletions::record(&app.plane, &image, context);
                    }
                    return Ok(done);
                }
                Err(error) => tracing::warn!(
                    image.id = id,
                    host,
                    ?error,
                    "cannot forward the deletion to the Glance worker that staged the image; \
                     staged data may remain there"
                ),
            }
            // The Glance worker may have deleted the image despite the error, so check before deleting it here.
            let current = app.registry.read().await?.image(image.id)?;
            if current.is_none_or(|image| image.is_deleted()) {
                return Ok(no_content());
            }
        }

        if !image.attributes.protected {
            let ttl = app.config.api.hold_ttl;
            Box::pin(hold_before_deletion(&app.registry, &image, ttl)).await?;
        }

        let token = glimpse_auth::token(headers);
        let queued = key_deletion::queue_key_deletion(app, &image, context, token);
        let key = Box::pin(queued).await?;

        let deleted = if has_retention {
            app.registry.delay_delete(image.id, expected).await
        } else {
            app.registry.delete_image(image.id, expected).await
        };
        match deleted {
            Ok(()) => {
                deletions::record(&app.plane, &image, context);
                app.data.end_uploads(image.id);
                app.data.workers.reaper_wake.send_replace(());
                if image.is_staged_by_glance() {
                    Box::pin(app.remove_glance_staged_file(image.id)).await;
                }
                let consumer = KeyConsumer::new(image.id, &image.attributes, token);
                release_encryption_key(app, consumer, key).await;
                return Ok(no_content());
            }
            Err(Rejected(Rejection::VersionConflict { .. })) => {}
            Err(Rejected(Rejection::ImageNotFound)) => return Err(ApiError::no_image(id)),
            Err(Rejected(Rejection::Protected)) => {
                return Err(ApiError::forbidden(format!(
                    "Image {id} is protected and cannot be deleted."
                )));
            }
            Err(error) => return Err(ApiError::from_status_change(error, StatusCode::BAD_REQUEST)),
        }
    }
    Err(repeated_write_conflict_error())
}

/// Removes a deleted image from the consumers of its key, and deletes the key if that is due. This runs in a separate
/// task, which a client that disconnects cannot cancel.
async fn release_encryption_key(
    app: &Arc<ApiState>,
    consumer: Option<KeyConsumer>,
    key: Option<key_deletion::KeyToDelete>,
) {
    if consumer.is_none() && key.is_none() {
        return;
    }
    let app = Arc::clone(app);
    let task = glimpse_base::concurrency::spawn(async move {
        if let Some(consumer) = consumer {
            consumer.unregister(&app).await;
        }
        if let Some(key) = key {
            key.delete_key(&app).await;
        }
    });
    drop(task.await);
}

/// Authorizes `changes` and applies them to a copy of the image's attributes and its `ImageData` (locations, size and
/// hashes). Also reserves memory for the response.
async fn authorize_and_apply_patch(
    headers: &HeaderMap,
    image: &Image,
    changes: &[Change],
    patcher: &mut LocationPatcher<'_>,
) -> ApiResult<(Attributes, ImageData, MemoryReservation)> {
    let LocationPatcher { app, context, .. } = *patcher;
    let mut authorizer = PatchAuthorizer::new(app, context, image);
    if let Some(first) = changes.first() {
        // Authorize before evaluating preconditions, so that an unauthorized caller cannot learn whether the image has
        // changed (RFC 9110 13.2.1).
        authorizer.authorize(first)?;
    }
    precondition::check_write_preconditions(headers, image.version)?;

    let mut attributes = image.attributes.clone();
    let mut data = ImageData::from_image(image);
    let is_location = |change: &Change| matches!(change, Change::Locations(_));
    if changes.iter().any(is_location) {
        if context.sees_raw_view {
            raw_view::refuse_change_of_hidden_locations(image)?;
        }
        // Sort the locations as the client saw them, because the N in `/locations/N` refers to that order.
        data.locations = image_view::sort_locations_by_store_weight(app, data.locations);
    }

    for change in changes {
        authorizer.authorize(change)?;
        if let Change::Locations(change) = change {
            // Check the location quota first, because applying the change asks a store for each new location's size.
            let now = data.locations.len();
            attribute::check_locations(now, change.location_count_after(now), &app.config.limits)?;
            patcher.apply_change(image, change, &mut data).await?;
            continue;
        }
        protection::authorize_property_change(&app.policy, context, &attributes, change)?;
        let formats = &app.config.image_format;
        patch::apply_attribute_patch_operation(change, &mut attributes, image.status, formats)?;
    }

    encryption::check_change(&image.attributes, &attributes)?;
    let limits = &app.config.limits;
    attribute::check_quotas(Some(&image.attributes), &attributes, limits)?;
    attribute::check_locations(image.locations.len(), data.locations.len(), limits)?;
    if changes.iter().any(is_location) {
        patcher
            .inspect_added_locations(image, &attributes, &data)
            .await?;
    }

    let reserved = reserve_response_memory(app, &attributes)?;
    Ok((attributes, data, reserved))
}

/// Reserves memory for the response to a write. This is done before the write, so that a client rejected for lack of
/// memory can safely retry.
fn reserve_response_memory(
    app: &ApiState,
    attributes: &Attributes,
) -> ApiResult<MemoryReservation> {
    let mut reserved = app.memory.reservation();
    reserved.resize(image_view::max_image_json_bytes(attributes))?;
    Ok(reserved)
}

/// Builds a 200 response with the image and its `ETag`. A record in the raw view has none, because its locations change
/// without a new version.
fn image_response_with_etag(
    app: &ApiState,
    context: &Context,
    image: &Image,
    reserved: MemoryReservation,
) -> ApiResult {
    if context.sees_raw_view {
        let shown = raw_view::shown_image(app, &app.registry.read_local(), image)?;
        return image_response(app, context, &shown, reserved);
    }
    let response = image_response(app, context, image, reserved)?;
    Ok(precondition::with_etag(response, image.version))
}

fn image_response(
    app: &ApiState,
    context: &Context,
    image: &Image,
    reserved: MemoryReservation,
) -> ApiResult {
    let mut out = Vec::with_capacity(image_view::TYPICAL_JSON_BYTES);
    image_view::write_image_json(&mut out, app, context, image);
    budgeted_json_response(reserved, out)
}

/// Returns the 503 for a write that hit a version conflict on every attempt.
pub(crate) fn repeated_write_conflict_error() -> ApiError {
    ApiError::unavailable(
        "The request conflicted repeatedly with concurrent changes to the image. Retry later.",
    )
}
