//! `POST /v2/images/{id}/import`: validates the request and creates a task that performs the import. The order of the
//! checks decides which error the client sees.

use std::sync::Arc;

use axum::{body::Body, response::IntoResponse as _};
use glimpse_auth::{Context, signatures};
use glimpse_base::ImageId;
use glimpse_data::{
    copies::writer,
    imports::{Caller, INTERNAL_SOURCE},
    records::removed_locations,
    stores::projects::ensure_trust,
};
use glimpse_http::outbound::{Outbound, UrlRejected};
use glimpse_model::{image::Image, import::TaskId, status::Status};
use glimpse_protocol::checksum::Checksum;
use glimpse_registry::{
    Error::Rejected,
    outcome::Rejection,
    task::{NewTask, Plan, Source, Task, TaskKind},
};
use http::{HeaderMap, Request, StatusCode};
use serde_json::{Map, Value, json};

use crate::{
    ApiError, ApiResult, authorize,
    images::{encryption, import_checksums, stage_host},
    request::{body, forwarded::header_text, precondition},
    shares,
    state::ApiState,
};

/// Maximum size in bytes of a string in an import request. It leaves room for URLs that contain a signature and a
/// token.
pub(crate) const MAX_STRING_BYTES: usize = 16 << 10;
/// Maximum number of store names in an import request.
const MAX_STORES: usize = 256;

/// A parsed import request.
pub(crate) struct ImportRequest {
    source: Source,
    /// The `stores` list of the request body, if given.
    stores: Option<Vec<String>>,
    all_stores: bool,
    must_succeed: bool,
    /// The digests that the data must match.
    checksums: Vec<Checksum>,
    /// The request as it is shown in the task's input.
    task_input: Value,
}

/// `POST .../import`
pub(crate) async fn start_import(
    app: &ApiState,
    context: &Context,
    id: &str,
    request: Request<Body>,
) -> ApiResult {
    let headers = request.headers().clone();
    let (body, _reserved) = body::read_json_body(request, app).await?;
    let import = parse_import_request(app, &body)?;

    let image = authorize::find_current_visible_image(app, context, id).await?;
    check_owner_storage_quota(app, &image).await?;
    check_image_importable(&image, &import.source)?;
    let rule = if import.source == Source::Store {
        "copy_image"
    } else {
        "modify_image"
    };
    authorize::enforce_image_policy(app, rule, context, &image)?;
    check_import_lock(app, &image)?;

    let Some(stores) = resolve_import_target_stores(app, &image, &import, &headers)? else {
        return Ok(StatusCode::ACCEPTED.into_response());
    };

    let image = Box::pin(app.adopt_glance_staged_file(image)).await?;
    if let Some(host) = stage_host::find_staging_glance_worker(app, &image, &headers) {
        precondition::check_write_preconditions(&headers, image.version)?;
        if !import.checksums.is_empty() {
            return Err(ApiError::bad_request(
                "The data is staged on a Glance server, which would not verify the digest. Import it without one.",
            ));
        }
        return stage_host::forward_to_staging_glance_worker(
            app,
            host,
            &image,
            &headers,
            Some(&body),
        )
        .await;
    }

    let mut input = json!({
        "image_id": image.id.to_string(),
        "import_req": import.task_input,
        "backend": stores,
    });
    import_checksums::add_to_task_input(&mut input, &import.checksums);

    if let Source::Web { uri } = &import.source {
        check_web_download_uri(app, context, uri, &mut input).await?;
    }
    if import.must_succeed {
        for store in stores.iter().filter_map(|name| app.stores.get(name)) {
            writer::check_peers(app, store, &image).await?;
        }
    }

    let spec = ImportTaskSpec {
        kind: TaskKind::ApiImageImport,
        input,
        source: import.source,
        stores,
        must_succeed: import.must_succeed,
    };
    create_import_task(app, context, &image, spec, &headers).await?;
    Ok(StatusCode::ACCEPTED.into_response())
}

/// Fails with 413 if the image's owner already exceeds its unified storage limit in Keystone. As in Glance, this comes
/// before the other checks on the image.
async fn check_owner_storage_quota(app: &ApiState, image: &Image) -> ApiResult<()> {
    if !app.config.limits.unified {
        return Ok(());
    }
    let Some(owner) = image.attributes.owner.as_deref() else {
        return Ok(());
    };
    let Some(limit) = app.allowed(Some(owner)).await?.bytes else {
        return Ok(());
    };
    let used = app.registry.read_local().usage_counters(owner)?.used();
    if used <= limit {
        return Ok(());
    }
    Err(Rejection::StorageQuota {
        used,
        requested: 0,
        limit,
    }
    .into())
}

/// Checks that the node may fetch a `web-download` URI. Every rejection gives the same 400, whatever the reason.
///
/// An admin may also name a host on the node's own networks, which is then noted in `task_input`. An admin's other
/// URIs are fetched like a tenant's, so that an external server cannot redirect into those networks.
pub(crate) async fn check_web_download_uri(
    app: &ApiState,
    context: &Context,
    uri: &str,
    task_input: &mut Value,
) -> ApiResult<()> {
    let check_with = |outbound: Arc<Outbound>| {
        let uri = uri.to_owned();
        let check = async move { outbound.check(&uri).await };
        shares::run_url_check_with_permit(app, context, check)
    };

    let mut checked = check_with(Arc::clone(&app.outbound)).await?;
    if context.is_admin && checked.is_err_and(UrlRejected::is_forbidden) {
        checked = check_with(app.internal_outbound()).await?;
        task_input[INTERNAL_SOURCE] = Value::Bool(true);
    }
    checked.map_err(|refused| {
        ApiError::bad_request("URI for web-download does not pass filtering")
            .with_cause(refused.cause(uri))
    })
}

/// The parameters of a new import task.
pub(crate) struct ImportTaskSpec {
    /// The task type shown to clients.
    pub(crate) kind: TaskKind,
    /// The task input shown to clients.
    pub(crate) input: Value,
    /// Where the data comes from.
    pub(crate) source: Source,
    /// The stores to write the data to.
    pub(crate) stores: Vec<String>,
    /// Whether the import fails unless every store succeeds.
    pub(crate) must_succeed: bool,
}

/// Creates an import task and wakes the job runner.
pub(crate) async fn create_import_task(
    app: &ApiState,
    context: &Context,
    image: &Image,
    spec: ImportTaskSpec,
    headers: &HeaderMap,
) -> ApiResult<Task> {
    let config = &app.config.import;
    let exempt = &config.inject.ignore_user_roles;
    // Fetch a signed image's certificate now: that needs the caller's token, which is not stored with the task.
    let signed = if spec.kind == TaskKind::LocationImport {
        // As in Glance, adding a location does not verify signatures.
        None
    } else {
        signatures::from_image(image, &app.key_manager, glimpse_auth::token(headers)).await?
    };
    ensure_trust(app, context, headers, image, &spec.stores).await;

    let task = NewTask {
        kind: spec.kind,
        owner: context.project_id.clone(),
        user: context.user_id.clone(),
        request: header_text(headers, "x-openstack-request-id").map(str::to_owned),
        input: spec.input.to_string(),
        plan: Plan {
            source: match signed {
                Some((signature, _)) => Source::Signed {
                    from: Box::new(spec.source),
                    signature,
                },
                None => spec.source,
            },
            stores: spec.stores,
            must_succeed: spec.must_succeed,
            inject: !context.roles.iter().any(|role| exempt.contains(role)),
            keep: u64::try_from(config.task_time_to_live.as_micros()).unwrap_or(u64::MAX),
        },
    };
    let id = TaskId::from_random(rand::random());
    let registry = precondition::registry_with_if_match(&app.registry, headers, image)?;
    let region = matches!(task.plan.origin(), Source::Region { .. });

    let allowed = app.allowed(image.attributes.owner.as_deref()).await?;
    let _permit = shares::acquire_project_permit(app, &app.shares.task_creations, context).await?;
    let max_jobs = open_task_limit_for_caller(app, context)?;

    // The registry refuses a store that still has a removed copy, so let the reaper delete it before the client retries.
    for store in &task.plan.stores {
        removed_locations::release(&app.registry, image.id, store).await?;
    }

    // Keep the caller's token before the task exists, because a worker may start the task at once.
    if let Some(token) = glimpse_auth::token(headers)
        && region
    {
        let caller = Caller {
            token: token.clone(),
            context: context.clone(),
        };
        app.data.workers.imports.keep_caller(id, caller);
    }
    let begun = registry
        .within(allowed.bounds)
        .begin_task(
            id,
            image.id,
            task,
            allowed.bytes,
            config.lock_timeout,
            max_jobs,
        )
        .await;
    if begun.is_err() {
        app.data.workers.imports.forget_caller(id);
    }
    app.data.workers.imports.wake.notify_one();

    match begun {
        Err(Rejected(Rejection::ImageNotFound)) => Err(ApiError::no_image(&image.id.to_string())),
        Err(Rejected(Rejection::FormatsUnset)) => Err(ApiError::conflict(
            "disk_format and container_format need to be set before import",
        )),
        result => Ok(result?),
    }
}

/// Returns the number of open tasks at which the caller may create no more. A project's own tasks count twice, so it
/// gets half of the room that other projects leave.
fn open_task_limit_for_caller(app: &ApiState, context: &Context) -> ApiResult<u64> {
    let mut limit = app.config.import.max_jobs;
    if shares::project_under_fair_share_limits(app, context).is_some() {
        let open = app.registry.read_local().open_tasks()?;
        let own = open
            .iter()
            .filter(|task| task.made.owner == context.project_id);
        limit = limit.saturating_sub(own.count());
    }
    Ok(u64::try_from(limit).unwrap_or(u64::MAX))
}

/// Parses an import request. Unknown keys are ignored and not stored, unless they hold a digest.
fn parse_import_request(app: &ApiState, body: &Value) -> ApiResult<ImportRequest> {
    let bad = |text: &str| Err(ApiError::bad_request(text));
    let Some(method) = body.get("method") else {
        return bad("Import request requires a 'method' field.");
    };
    let Some(name) = method.get("name") else {
        return bad("Import request requires a 'name' field.");
    };

    let source = match name.as_str().filter(|name| app.config.import.offers(name)) {
        Some("glance-direct") => Source::Staged,
        Some("copy-image") => Source::Store,
        Some("web-download") => match method.get("uri").and_then(Value::as_str) {
            Some(uri) => Source::Web {
                uri: uri.to_owned(),
            },
            None => return bad("'uri' needs to be set for web-download import method"),
        },
        Some("glance-download") => parse_remote_region_import_source(method)?,
        _ => {
            let name = name
                .as_str()
                .map_or_else(|| name.to_string(), str::to_owned);
            return bad(&format!("Unknown import method name '{name}'."));
        }
    };

    let checksums = import_checksums::find_checksums(&[method, body])?;

    let flag = |key: &str, default| match body.get(key) {
        None => Ok(default),
        Some(Value::Bool(value)) => Ok(*value),
        Some(_) => Err(ApiError::bad_request(format!(
            "'{key}' must be boolean value only"
        ))),
    };
    let must_succeed = flag("all_stores_must_succeed", true)?;
    let all_stores = flag("all_stores", false)?;
    let stores = body.get("stores").map(parse_store_names).transpose()?;

    let method = extract_import_method_fields(method)?;
    let mut rendered = Map::new();
    rendered.insert("method".to_owned(), method);
    for key in ["stores", "all_stores", "all_stores_must_succeed"] {
        let value = match (key, body.get(key)) {
            ("stores", Some(_)) => stores.clone().into(),
            (_, Some(value)) => value.clone(),
            (_, None) => continue,
        };
        rendered.insert(key.to_owned(), value);
    }

    Ok(ImportRequest {
        source,
        stores,
        all_stores,
        must_succeed,
        checksums,
        task_input: Value::Object(rendered),
    })
}

/// Parses the source of a `glance-download` import, an image in another region. It does not check that the image
/// exists.
fn parse_remote_region_import_source(method: &Value) -> ApiResult<Source> {
    let text = |key: &str| method.get(key).and_then(Value::as_str);
    let needed = |key: &str| {
        text(key).ok_or_else(|| {
            ApiError::bad_request(format!(
                "'{key}' needs to be set for glance-download import method"
            ))
        })
    };
    let region = needed("glance_region")?.to_owned();
    let image = needed("glance_image_id")?;
    let image = image.parse::<ImageId>().map_err(|_| {
        ApiError::bad_request(format!(
            "Remote image id does not look like a UUID: {image}"
        ))
    })?;
    Ok(Source::Region {
        region,
        image: image.to_string(),
        interface: text("glance_service_interface")
            .unwrap_or("public")
            .to_owned(),
    })
}

/// Parses a non-empty list of store names, dropping duplicates.
fn parse_store_names(value: &Value) -> ApiResult<Vec<String>> {
    let bad = || ApiError::bad_request("'stores' must be a list of store names");
    let mut names: Vec<String> = Vec::new();
    let listed = value
        .as_array()
        .filter(|names| (1..=MAX_STORES).contains(&names.len()));
    for name in listed.ok_or_else(bad)? {
        let name = name
            .as_str()
            .filter(|name| name.len() <= MAX_STRING_BYTES)
            .ok_or_else(bad)?;
        if !names.iter().any(|known| known == name) {
            names.push(name.to_owned());
        }
    }
    Ok(names)
}

/// Returns the recognized keys of the `method` object, checking that each is a string within the size limit.
fn extract_import_method_fields(method: &Value) -> ApiResult<Value> {
    const KEYS: [&str; 6] = [
        "name",
        "uri",
        "checksum",
        "glance_region",
        "glance_image_id",
        "glance_service_interface",
    ];
    let mut known = Map::new();
    for key in KEYS {
        match method.get(key) {
            None => {}
            Some(Value::String(text)) if text.len() <= MAX_STRING_BYTES => {
                known.insert(key.to_owned(), text.as_str().into());
            }
            Some(_) => {
                return Err(ApiError::bad_request(format!(
                    "'{key}' must be a string of at most {MAX_STRING_BYTES} bytes"
                )));
            }
        }
    }
    Ok(Value::Object(known))
}

/// Fails with 409 if the image's status does not suit the import method, or if its formats are not set.
fn check_image_importable(image: &Image, source: &Source) -> ApiResult<()> {
    let (status, refusal) = match source {
        Source::Store => (
            Status::Active,
            "Only images with status active can be targeted for copying",
        ),
        _ if image.status == Status::Active => (
            Status::Queued,
            "Image with status active cannot be target for import",
        ),
        Source::Staged => (
            Status::Uploading,
            "Image needs to be staged before 'glance-direct' method can be used",
        ),
        Source::Web { .. }
        | Source::Region { .. }
        | Source::Signed { .. }
        | Source::Location { .. } => (
            Status::Queued,
            "Image needs to be in 'queued' state to use this method",
        ),
    };
    if image.status != status {
        return Err(ApiError::conflict(refusal));
    }
    let attributes = &image.attributes;
    if matches!(source, Source::Region { .. }) && encryption::has_standard_key(attributes) {
        return Err(ApiError::conflict(
            "An encrypted image cannot be imported with 'glance-download', because its key may be in another region",
        ));
    }
    for (name, format) in [
        ("container_format", &attributes.container_format),
        ("disk_format", &attributes.disk_format),
    ] {
        if format.is_none() {
            return Err(ApiError::conflict(format!(
                "'{name}' needs to be set before import"
            )));
        }
    }
    Ok(())
}

/// Fails with 409 if another task holds an unexpired import lock on the image. The registry makes the final decision
/// when the task is created.
fn check_import_lock(app: &ApiState, image: &Image) -> ApiResult<()> {
    if let Some(holder) = image.import.as_ref().and_then(|import| import.task)
        && let Some(task) = app.registry.read_local().task(holder)?
        && app.registry.shared_clock().since(task.updated_at) < app.config.import.lock_timeout
    {
        return Err(Rejection::ImportLocked.into());
    }
    Ok(())
}

/// Returns the stores to import into, or `None` if there is nothing to do.
fn resolve_import_target_stores(
    app: &ApiState,
    image: &Image,
    import: &ImportRequest,
    headers: &HeaderMap,
) -> ApiResult<Option<Vec<String>>> {
    let header = headers
        .get("x-image-meta-store")
        .map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned());
    let is_writable = |name: &String| {
        let named = app.stores.get(name);
        named.is_some_and(|named| named.store.capabilities().writable)
    };
    let all = app.stores.by_name.keys();
    let mut stores = match (import.all_stores, &import.stores, header) {
        (true, None, None) => all.filter(|name| is_writable(name)).cloned().collect(),
        (true, ..) => {
            return Err(ApiError::bad_request(
                "All_stores parameter can't be used with x-image-meta-store header or stores \
                 parameter",
            ));
        }
        (false, Some(_), Some(_)) => {
            return Err(ApiError::bad_request(
                "Stores parameter and x-image-meta-store header can't be both specified",
            ));
        }
        (false, Some(stores), None) => stores.clone(),
        (false, None, Some(header)) => vec![header],
        (false, None, None) => vec![app.stores.default.clone()],
    };

    if let Some(unknown) = stores.iter().find(|name| !is_writable(name)) {
        return Err(ApiError::conflict(match app.stores.get(unknown) {
            Some(_) => format!("store {unknown:?} is read-only"),
            None => format!("store {unknown:?} is not configured"),
        }));
    }

    if import.source == Source::Store {
        if import.all_stores {
            stores.retain(|name| !app.stores.has_location_in(image, name));
        } else if let Some(present) = stores
            .iter()
            .find(|name| app.stores.has_location_in(image, name))
        {
            return Err(Rejection::StoreHolds(present.clone()).into());
        }
    }
    Ok(Some(stores).filter(|stores| !stores.is_empty()))
}
