//! Handlers for `/v2/info`: import methods, stores and quota usage. As in Glance, a store's `default` and `read-only`
//! are strings, not JSON booleans.

use std::collections::BTreeMap;

use axum::response::Response;
use glimpse_auth::{Context, policy::image::check_project, quotas};
use glimpse_data::stores::named::NamedStore;
use serde_json::{Map, Value, json};

use crate::{ApiResult, responses, state::ApiState};

/// The I/O size in bytes that `/v2/info/stores/detail` reports for `file` stores.
const FILE_CHUNK_BYTES: u64 = 1 << 20;

/// `GET /v2/info/import`
pub(crate) fn list_import_methods(app: &ApiState) -> Response {
    responses::json(import_methods_json(app).to_string())
}

/// `GET /v2/info/import/detail`: the methods, and the plugins with those of their options that Glance has.
pub(crate) fn show_import_details(app: &ApiState, context: &Context) -> ApiResult {
    check_project(&app.policy, "import_info_detail", context)?;
    let config = &app.config.import;
    let plugins = config.plugins.iter().map(|name| {
        let properties = match name.as_str() {
            "inject_image_metadata" => json!({
                "ignore_user_roles": config.inject.ignore_user_roles,
                "inject": BTreeMap::from_iter(config.inject.pairs()),
            }),
            "image_conversion" => json!({"output_format": config.conversion.output_format}),
            _ => json!({}),
        };
        json!({"name": name, "properties": properties})
    });

    let mut details = import_methods_json(app);
    details["plugins"] = plugins.collect();
    Ok(responses::json(details.to_string()))
}

fn import_methods_json(app: &ApiState) -> Value {
    json!({
        "import-methods": {
            "description": "Import methods available.",
            "type": "array",
            "value": app.config.import.methods,
        }
    })
}

/// `GET /v2/info/usage`: the usage and limits of the caller's project. Empty unless unified limits are enabled.
pub(crate) async fn show_project_quota_usage(app: &ApiState, context: &Context) -> ApiResult {
    let project = context.project_id.as_deref();
    let mut rendered = Map::new();
    if let Some(project) = project.filter(|project| !project.is_empty())
        && let Some(limits) = app.quotas.limits(project).await?
    {
        let view = app.registry.read().await?;
        let owned = view.usage_counters(project)?;
        for (name, usage) in [
            (quotas::SIZE_TOTAL, owned.used() >> 20),
            (quotas::STAGE_TOTAL, owned.staged >> 20),
            (quotas::COUNT_TOTAL, owned.images),
            (quotas::COUNT_UPLOADING, owned.transfers),
        ] {
            let limit = limits.get(name).copied().unwrap_or(0);
            rendered.insert(name.into(), json!({"usage": usage, "limit": limit}));
        }
    }
    Ok(responses::json(json!({"usage": rendered}).to_string()))
}

/// `GET /v2/info/stores`
pub(crate) fn list_stores(app: &ApiState) -> Response {
    stores_response(stores_in_config_order(app).map(|store| store_summary_json(app, store)))
}

/// `GET /v2/info/stores/detail`
pub(crate) fn list_store_details(app: &ApiState, context: &Context) -> ApiResult {
    check_project(&app.policy, "stores_info_detail", context)?;
    Ok(stores_response(stores_in_config_order(app).map(|store| {
        let mut rendered = store_summary_json(app, store);
        rendered["type"] = store.store.kind().into();
        rendered["weight"] = store.weight.into();
        let mut configured = app.config.stores.iter();
        rendered["temp_url_enabled"] = configured
            .any(|config| config.name == store.name && config.temp_url_enabled)
            .into();
        rendered["properties"] = store_driver_options_json(app, store);
        rendered
    })))
}

/// Returns the stores in configuration order, which is how Glance lists them.
pub(crate) fn stores_in_config_order(app: &ApiState) -> impl Iterator<Item = &NamedStore> {
    let configured = &app.config.stores;
    let mut stores: Vec<&NamedStore> = app.stores.by_name.values().collect();
    stores.sort_by_key(|store| configured.iter().position(|entry| entry.name == store.name));
    stores.into_iter()
}

fn stores_response(stores: impl Iterator<Item = Value>) -> Response {
    responses::json(json!({ "stores": Value::from_iter(stores) }).to_string())
}

fn store_summary_json(app: &ApiState, store: &NamedStore) -> Value {
    // The node serves ranges through its cache, whatever the store itself can do.
    let mut rendered = json!({
        "id": store.name,
        "read_random": true,
        "max_concurrent_range_requests": app.config.api.max_concurrent_range_requests,
    });
    if !store.description.is_empty() {
        rendered["description"] = store.description.as_str().into();
    }
    if store.name == app.stores.default {
        rendered["default"] = "true".into();
    }
    if !store.store.capabilities().writable {
        rendered["read-only"] = "true".into();
    }
    rendered
}

/// Returns a store's driver options, excluding secrets.
fn store_driver_options_json(app: &ApiState, store: &NamedStore) -> Value {
    let mut configured = app.config.stores.iter();
    let Some(config) = configured.find(|config| config.name == store.name) else {
        return json!({});
    };
    let part_size = config.part_bytes();
    match store.store.kind() {
        "file" => json!({
            "data_dir": config.path,
            "chunk_size": FILE_CHUNK_BYTES,
            "thin_provisioning": config.thin_provisioning,
        }),
        "rbd" => json!({
            "chunk_size": part_size,
            "pool": config.rbd.pool,
            "thin_provisioning": config.thin_provisioning,
            "fsid": glimpse_store::rbd::fsid(store.store.as_ref()),
        }),
        "s3" => json!({
            "s3_store_large_object_size": part_size,
            "s3_store_large_object_chunk_size": part_size,
            "s3_store_thread_pools": config.parallel_parts,
        }),
        "swift" => json!({
            "container": config.swift.container,
            "large_object_size": part_size,
            "large_object_chunk_size": part_size,
        }),
        _ => json!({}),
    }
}
