//! Handlers for `/v2/images/{id}/locations` and `DELETE /v2/stores/{store}/{id}`.

use axum::{body::Body, response::IntoResponse as _};
use glimpse_auth::Context;
use glimpse_data::{
    copies::proof, manifests::external, records::removed_locations, stores::references,
};
use glimpse_http::outbound::without_credentials;
use glimpse_model::{image::Location, status::Status};
use glimpse_protocol::{attribute, hashes::Algorithm};
use glimpse_registry::{
    Error::Rejected,
    command::ImageData,
    outcome::Rejection,
    task::{Source, TaskKind},
};
use http::{HeaderMap, Request, StatusCode};
use serde_json::{Map, Value, json};

use crate::{
    ApiError, ApiResult, authorize,
    images::{
        self,
        image_view::{self, write_comma_separated},
        import,
        location_access::find_store_accepting_url,
        location_patch::BadLocation,
    },
    raw_view,
    request::{body, precondition},
    responses, shares,
    state::ApiState,
};

/// `GET /v2/images/{id}/locations`
pub(crate) async fn list_locations(app: &ApiState, context: &Context, id: &str) -> ApiResult {
    let mut image = authorize::find_image_to_list_locations(app, context, id).await?;
    if context.sees_raw_view {
        let shown = Box::pin(raw_view::prepare_shown_image(app, context, &image, true)).await?;
        image = std::sync::Arc::new(shown);
    }

    let withheld = image.status == Status::Deactivated && !context.is_admin;
    let locations = image_view::sort_locations_by_store_weight(app, image.locations.clone());
    if !withheld && !locations.is_empty() {
        glimpse_data::usage::last_use::record_image_use(app, image.id);
    }
    let visible = locations
        .iter()
        .filter(|at| !withheld && !images::clones::is_damaged_clone_source(at));
    let mut out = Vec::with_capacity(256);
    out.push(b'[');
    let has_names = glimpse_data::stores::location_repair::has_store_names(app);
    write_comma_separated(&mut out, visible, |out, location| {
        image_view::write_location_json(out, location, has_names);
    });
    out.push(b']');
    responses::budgeted_json_response(app.memory.reservation(), out)
}

/// `POST /v2/images/{id}/locations`: creates a task that adds the location.
pub(crate) async fn start_add_location_task(
    app: &ApiState,
    context: &Context,
    id: &str,
    request: Request<Body>,
) -> ApiResult {
    let headers = request.headers().clone();
    let (Value::Object(members), _reserved) = body::read_json_body(request, app).await? else {
        return Err(ApiError::bad_request("A location must be a JSON object."));
    };
    let (url, hash) = parse_location_url_and_hash(&members)?;

    let image = authorize::find_current_visible_image(app, context, id).await?;
    if image.status != Status::Queued {
        return Err(ApiError::conflict(format!(
            "It's not allowed to add locations if image status is {}.",
            image.status.as_str()
        )));
    }
    authorize::enforce_image_policy(app, "add_image_location", context, &image)?;

    let found = find_store_accepting_url(app, context, &image, url, None);
    if !context.is_service() && found.is_none() {
        return Err(ApiError::forbidden(
            "http store must be enabled to use location API by normal user.",
        ));
    }
    let (store, url) = found.ok_or(BadLocation::Invalid)?;
    if references::is_taken(&app.registry.read_local(), store, &url, image.id).await? {
        return Err(BadLocation::InUse.into());
    }
    attribute::check_locations(0, 1, &app.config.limits)?;

    let check = {
        let plane = std::sync::Arc::clone(&app.plane);
        let store = store.clone();
        let url = url.clone();
        async move { external::check_outbound_filter(&plane, &store, &url).await }
    };
    if let Err(refused) = shares::run_url_check_with_permit(app, context, check).await? {
        let message = "URI for add location does not pass filtering";
        return Err(ApiError::bad_request(message).with_cause(refused.cause(&url)));
    }

    let input = json!({
        "image_id": image.id.to_string(),
        "loc_url": without_credentials(&url),
        "validation_data": members.get("validation_data").unwrap_or(&json!({})),
    });
    let location = Location {
        url,
        metadata: [("store".to_owned(), store.name.clone())].into(),
        store: store.name.clone(),
    };
    let spec = import::ImportTaskSpec {
        kind: TaskKind::LocationImport,
        input,
        source: Source::Location { location, hash },
        stores: Vec::new(),
        must_succeed: true,
    };
    import::create_import_task(app, context, &image, spec, &headers).await?;
    Ok(StatusCode::ACCEPTED.into_response())
}

/// An expected hash, as algorithm name and hex digest.
type ExpectedHash = (String, String);

/// Parses the URL and the expected hash of a location to add.
fn parse_location_url_and_hash(
    members: &Map<String, Value>,
) -> ApiResult<(&str, Option<ExpectedHash>)> {
    let url = members.get("url").and_then(Value::as_str);
    let url =
        url.ok_or_else(|| ApiError::bad_request("A location must have a 'url' of type string."))?;
    Ok((url, parse_expected_location_hash(members)?))
}

/// Parses `validation_data`, which must have both `os_hash_algo` and `os_hash_value` or neither.
fn parse_expected_location_hash(members: &Map<String, Value>) -> ApiResult<Option<ExpectedHash>> {
    let invalid = |text: &str| Err(ApiError::bad_request(text));
    let data = match members.get("validation_data") {
        None => return Ok(None),
        Some(Value::Object(data)) => data,
        Some(_) => return invalid("'validation_data' must be an object."),
    };
    let is_unknown = |key: &&String| !matches!(key.as_str(), "os_hash_algo" | "os_hash_value");
    if let Some(key) = data.keys().find(is_unknown) {
        return invalid(&format!(
            "'validation_data' does not accept the key '{key}'."
        ));
    }
    let (name, value) = match (data.get("os_hash_algo"), data.get("os_hash_value")) {
        (None, None) => return Ok(None),
        (Some(Value::String(name)), Some(Value::String(value))) => (name, value),
        _ => return invalid("os_hash_algo and os_hash_value must both be given, as strings."),
    };
    let Some(length) = Algorithm::parse(name).map(|algorithm| algorithm.hex_digits()) else {
        return invalid(&format!("os_hash_algo: '{name}' is not supported."));
    };
    if !value.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return invalid(&format!(
            "os_hash_value ({value}) is not a valid hexadecimal value"
        ));
    }
    if value.len() != length {
        return invalid(&format!(
            "os_hash_value ({value}) must have {length} hexadecimal digits"
        ));
    }
    Ok(Some((name.clone(), value.to_ascii_lowercase())))
}

/// `DELETE /v2/stores/{store}/{id}`: removes the copy in that store, unless it is the last whole one.
pub(crate) async fn remove_image_copy_from_store(
    app: &ApiState,
    context: &Context,
    store: &str,
    id: &str,
    headers: &HeaderMap,
) -> ApiResult {
    if app.stores.get(store).is_none() {
        return Err(ApiError::conflict(format!(
            "The selected store {store} is not available on this node."
        )));
    }

    for _ in 0..images::MAX_ATTEMPTS {
        let image = authorize::find_allowed_image(app, context, id, "get_image_location").await?;
        authorize::enforce_image_policy(app, "delete_image_location", context, &image)?;
        precondition::registry_with_if_match(&app.registry, headers, &image)?;

        if image.status != Status::Active {
            return Err(ApiError::conflict(
                "It's not allowed to remove image data from store if image status is not 'active'",
            ));
        }
        if image.locations.len() <= 1 {
            return Err(ApiError::forbidden(
                "Cannot delete image data from the only store containing it. Consider deleting the \
                 image instead.",
            ));
        }
        let Some(position) = image.locations.iter().position(|at| at.store == store) else {
            return Err(ApiError::not_found(format!(
                "Image {id} is not stored in store {store}."
            )));
        };

        let mut data = ImageData::from_image(&image);
        let removed = [data.locations.remove(position)];
        images::clones::refuse_cloned_locations(app, context, image.id, &removed).await?;
        proof::check_location_is_removable(&app.stores, data.size, &data.locations, &removed[0])
            .await
            .map_err(BadLocation::from)?;
        removed_locations::retain(app, &image, &data.locations).await?;

        let attributes = image.attributes.clone();
        let set = app
            .registry
            .set_data(image.id, image.version, attributes, data, None);
        match set.await {
            Ok(_) => {
                app.data.workers.reaper_wake.send_replace(());
                return Ok(responses::no_content());
            }
            Err(Rejected(Rejection::VersionConflict { .. })) => {}
            Err(Rejected(Rejection::ImageNotFound)) => return Err(ApiError::no_image(id)),
            Err(error) => return Err(error.into()),
        }
    }
    Err(images::repeated_write_conflict_error())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn malformed_location_bodies_are_rejected() {
        let check = |body: Value| parse_location_url_and_hash(body.as_object().unwrap()).is_ok();
        let md5 = "d41d8cd98f00b204e9800998ecf8427e";
        assert!(check(json!({"url": "http://x/y"})));
        assert!(check(json!({"url": "x", "validation_data": {}})));
        assert!(check(json!({"url": "x", "validation_data":
            {"os_hash_algo": "md5", "os_hash_value": md5}})));
        for bad in [
            json!({}),
            json!({"url": 1}),
            json!({"url": "x", "validation_data": []}),
            json!({"url": "x", "validation_data": {"os_hash_algo": "md5"}}),
            json!({"url": "x", "validation_data": {"os_hash_value": md5}}),
            json!({"url": "x", "validation_data": {"checksum": md5}}),
            json!({"url": "x", "validation_data":
                {"os_hash_algo": "sha1", "os_hash_value": md5}}),
            json!({"url": "x", "validation_data":
                {"os_hash_algo": "md5", "os_hash_value": "zz1d8cd98f00b204e9800998ecf8427e"}}),
            json!({"url": "x", "validation_data":
                {"os_hash_algo": "crc32", "os_hash_value": "00000000"}}),
        ] {
            assert!(!check(bad.clone()), "{bad}");
        }
    }
}
