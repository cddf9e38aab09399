//! `GET /v2/stores/{store}/{id}/tempurl`: temporary URLs that the node issues itself, for stores that allow them.
//!
//! They have the form of the URLs that clients sign (`glimpse_auth::temp_urls`), with a reserved account and the store
//! as their container. Such a URL opens its image whoever owns it, so it must not be signed with a key of
//! `[api.temp_urls]`, which clients know. Its key is derived from the short-lived keys that the nodes share.

use std::{sync::Arc, time::Duration};

use glimpse_auth::{Context, temp_urls};
use glimpse_base::{ImageId, Secret, Timestamp, timestamp};
use glimpse_config::StoreConfig;
use glimpse_model::{image::Image, status::Status};
use glimpse_registry::{View, events::Report};
use http::{HeaderMap, HeaderValue, Method, Uri, header, request::Parts};
use serde_json::json;

use super::{
    chunks::{
        continuation_keys::{PERIOD_SECONDS, continuation_key_at, rotate_continuation_keys},
        tickets::unix_seconds,
    },
    image_data::unknown_store_error,
};
use crate::{ApiError, ApiResult, authorize, responses, state::ApiState};

/// `GET /v2/stores/{store}/{id}/tempurl`. The checks are in Glance's order.
pub(crate) async fn issue_temp_url(
    app: &ApiState,
    context: &Context,
    store: &str,
    id: &str,
    headers: &HeaderMap,
) -> ApiResult {
    let config = find_store(app, store).ok_or_else(|| unknown_store_error(store))?;
    let image = authorize::find_allowed_image(app, context, id, "download_image").await?;
    authorize::enforce_image_policy(app, "download_from_store", context, &image)?;
    authorize_issuing(app, context, &image)?;

    if image.status != Status::Active {
        return Err(ApiError::conflict(
            "Only an active image can have a temporary URL.",
        ));
    }
    if !image
        .locations
        .iter()
        .any(|location| location.store == store)
    {
        return Err(ApiError::not_found(format!(
            "Image {id} is not stored in store {store}."
        )));
    }
    if !config.temp_url_enabled {
        return Err(ApiError::conflict(format!(
            "Temporary URLs are not enabled for store {store}."
        )));
    }
    // The URL serves the stored data, while the caller's record may describe a raw disk.
    if context.sees_raw_view && image.attributes.disk_format.as_deref() == Some("qcow2") {
        return Err(ApiError::conflict(
            "A qcow2 image has no temporary URL under /raw.",
        ));
    }

    rotate_continuation_keys(app).await;
    let expires = unix_seconds() + config.temp_url_expiry.as_secs();
    let key = signing_key(&app.registry.read_local(), expires).ok_or_else(|| {
        ApiError::unavailable("The key for temporary URLs cannot be stored. Retry later.")
    })?;
    let path = temp_urls::sign_issued_url(&key, store, image.id, expires);
    let expires_at = Timestamp(0).plus(Duration::from_secs(expires));

    let (project, user) = (context.project_id.as_deref(), context.user_id.as_deref());
    app.registry
        .report(Report::temp_url(&image, store, expires_at, project, user));

    let body = json!({
        "image_id": image.id.to_string(),
        "store_id": store,
        "temp_url": app.base_url(headers) + path.as_str(),
        "expires_at": timestamp::text(expires_at),
    });
    let no_store = HeaderValue::from_static("no-store");
    Ok(responses::with_header(
        responses::json(body.to_string()),
        header::CACHE_CONTROL,
        no_store,
    ))
}

/// Enforces `generate_image_temp_url`. It sees the roles of both tokens, because a service asks on behalf of a user.
fn authorize_issuing(app: &ApiState, context: &Context, image: &Image) -> ApiResult<()> {
    let mut with_service = context.clone();
    with_service.roles.extend_from_slice(&context.service_roles);
    authorize::enforce_image_policy(app, "generate_image_temp_url", &with_service, image)
}

/// Returns the image that a request asks for, if it is for a temporary URL of either kind.
pub(crate) fn requested_image(app: &ApiState, method: &Method, uri: &Uri) -> Option<ImageId> {
    if temp_urls::issuing_store(uri).is_some() && *method != Method::OPTIONS {
        return temp_urls::temp_url_image_id(uri);
    }
    temp_urls::requested_temp_url_image(&app.config.api.temp_urls, method, uri)
}

/// Verifies a request for a temporary URL of either kind, and rewrites it to a download of the image `id`. Returns the
/// identity that downloads.
pub(crate) async fn verify_and_rewrite(
    app: &ApiState,
    id: ImageId,
    head: &mut Parts,
) -> ApiResult<Arc<Context>> {
    let config = &app.config.api.temp_urls;
    let mut context = temp_urls::context(config, &app.policy);
    let Some(store) = temp_urls::issuing_store(&head.uri) else {
        temp_urls::verify_and_rewrite_temp_url(config, id, head)?;
        return Ok(Arc::new(context));
    };

    // Without a key, no signature is valid.
    let mut keys = Vec::new();
    let mut max_lifetime = Duration::ZERO;
    if let Some(store) = find_store(app, store)
        && store.temp_url_enabled
    {
        // Another node may have just created the keys. A URL that is still valid expires in this period or the next.
        let view = app.registry.read().await?;
        let now = unix_seconds();
        keys.extend(signing_key(&view, now));
        keys.extend(signing_key(&view, now + PERIOD_SECONDS));
        max_lifetime = store.temp_url_expiry;
    }
    temp_urls::verify_and_rewrite_with_keys(&keys, max_lifetime, id, head)?;

    // The policy was applied when the URL was issued. A host may download any image, but the request names one.
    context.is_image_host = true;
    Ok(Arc::new(context))
}

/// Returns the key of the URLs that expire at `expires`, in Unix seconds.
fn signing_key(view: &View, expires: u64) -> Option<Secret> {
    let key = blake3::derive_key(
        "glimpse issued temporary URL",
        &continuation_key_at(view, expires)?,
    );
    Some(Secret::new(hex::encode(key)))
}

fn find_store<'a>(app: &'a ApiState, name: &str) -> Option<&'a StoreConfig> {
    app.config.stores.iter().find(|store| store.name == name)
}
