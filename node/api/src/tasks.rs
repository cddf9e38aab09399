//! Handlers for `/v2/tasks` and `/v2/images/{id}/tasks`.

pub(crate) mod task_view;

use axum::body::Body;
use glimpse_auth::{Context, policy::image::check_project};
use glimpse_model::import::TaskId;
use glimpse_protocol::list_query::{self, BadQuery};
use glimpse_registry::{
    View,
    task::{Source, Task, TaskKind, TaskStatus},
};
use http::{HeaderValue, Request, StatusCode, header};
use serde_json::{Value, json};

use crate::{
    ApiError, ApiResult, authorize,
    images::{
        self,
        import::{self, MAX_STRING_BYTES},
    },
    request::body,
    responses::{self, pagination_link},
    state::ApiState,
};

/// The sort keys that Glance supports. All are accepted, but tasks are always sorted by creation time.
const SORT_KEYS: [&str; 7] = [
    "id",
    "type",
    "status",
    "owner",
    "created_at",
    "updated_at",
    "expires_at",
];

/// A parsed task list request.
#[derive(Default)]
struct TaskQuery {
    status: Option<TaskStatus>,
    import_only: bool,
    owner: Option<String>,
    marker: Option<TaskId>,
    limit: Option<usize>,
    oldest_first: bool,
    /// All parameters except the marker, for building pagination links.
    rest: Vec<(String, String)>,
}

/// `GET /v2/tasks`
pub(crate) async fn list_tasks(app: &ApiState, context: &Context, query: &str) -> ApiResult {
    check_tasks_access(app, context)?;
    let query = parse_task_query(query)?;
    let limits = &app.config.limits;
    let limit = query.limit.unwrap_or(limits.limit_param_default);
    let limit = limit.min(limits.api_limit_max);
    let view = app.registry.read().await?;
    let from = match query.marker {
        None => None,
        Some(id) => {
            let missing = || ApiError::bad_request(format!("No task found with ID {id}"));
            let marker = find_visible_task(&view, context, id)?;
            Some(marker.ok_or_else(missing)?.sequence)
        }
    };
    let tasks = view.tasks(from, !query.oldest_first, limit, |task| {
        may_see_task(context, task)
            && query.status.is_none_or(|status| task.status == status)
            && (!query.import_only || task.made.kind.as_str() == "import")
            && (query.owner.is_none() || task.made.owner == query.owner)
    })?;
    let mut page = json!({
        "tasks": tasks.iter().map(task_view::render_task_summary).collect::<Vec<_>>(),
        "first": pagination_link("/v2/tasks", &query.rest, None),
        "schema": "/v2/schemas/tasks",
    });
    if let Some(last) = tasks.last()
        && tasks.len() == limit
    {
        page["next"] = pagination_link("/v2/tasks", &query.rest, Some(last.id.to_string())).into();
    }
    responses::budgeted_json_value(app, &page)
}

fn parse_task_query(query: &str) -> ApiResult<TaskQuery> {
    let mut parsed = TaskQuery::default();
    for (name, value) in list_query::decode(query)? {
        let refused = |name| BadQuery::Value {
            name,
            value: value.clone(),
        };
        match (name.as_str(), value.as_str()) {
            ("status" | "type" | "marker", "") => {}
            ("status", text) => {
                parsed.status = Some(TaskStatus::parse(text).ok_or_else(|| refused("status"))?);
            }
            ("type", "import") => parsed.import_only = true,
            ("type", _) => return Err(refused("type").into()),
            ("sort_dir", "asc") => parsed.oldest_first = true,
            ("sort_dir", "desc") => parsed.oldest_first = false,
            ("sort_dir", _) => return Err(refused("sort_dir").into()),
            ("sort_key", key) if !SORT_KEYS.contains(&key) => {
                return Err(refused("sort_key").into());
            }
            ("marker", text) => parsed.marker = Some(text.parse().map_err(|_| refused("marker"))?),
            ("limit", text) => parsed.limit = Some(list_query::parse_limit(text)?),
            ("owner", text) => parsed.owner = Some(text.to_owned()),
            _ => {}
        }
        if name != "marker" {
            parsed.rest.push((name, value));
        }
    }
    Ok(parsed)
}

/// `POST /v2/tasks` (deprecated in Glance): creates a task of type `import`, which creates an image and downloads its
/// data.
pub(crate) async fn create_task(
    app: &ApiState,
    context: &Context,
    request: Request<Body>,
) -> ApiResult {
    let base = app.base_url(request.headers());
    check_tasks_access(app, context)?;
    let headers = request.headers().clone();
    let (body, _reserved) = body::read_json_body(request, app).await?;

    let bad = |text: &str| Err(ApiError::bad_request(text));
    for required in ["type", "input"] {
        if body.get(required).is_none() {
            return bad(&format!("Task '{required}' is required"));
        }
    }
    let is_offered = body["type"] == "import" && app.config.import.offers("web-download");
    let input = if is_offered {
        body["input"].as_object()
    } else {
        None
    };
    let Some(input) = input else {
        return bad("Tasks of this type cannot be created at this site.");
    };

    let incomplete = "Input must have 'import_from', 'import_from_format' and 'image_properties'.";
    let texts = ["import_from", "import_from_format"].map(|key| input.get(key)?.as_str());
    let [Some(uri), Some(format)] = texts else {
        return bad(incomplete);
    };
    if uri.len() > MAX_STRING_BYTES {
        return bad(&format!(
            "'import_from' must be a string of at most {MAX_STRING_BYTES} bytes"
        ));
    }
    let Some(Value::Object(properties)) = input.get("image_properties") else {
        return bad(incomplete);
    };

    let owner = properties.get("owner");
    if !context.is_admin
        && owner.is_some_and(|owner| owner.as_str() != context.project_id.as_deref())
    {
        return Err(ApiError::forbidden(
            "You are not permitted to import into an image that you do not own.",
        ));
    }

    let mut properties = properties.clone();
    for (key, value) in [("disk_format", format), ("container_format", "bare")] {
        properties.entry(key).or_insert_with(|| value.into());
    }
    let mut input = json!({
        "import_from": uri,
        "import_from_format": format,
        "image_properties": properties,
    });
    import::check_web_download_uri(app, context, uri, &mut input).await?;
    let checksums = images::import_checksums::find_checksums(&[&body["input"]])?;
    images::import_checksums::add_to_task_input(&mut input, &checksums);
    let source = Source::Web {
        uri: uri.to_owned(),
    };
    let token = glimpse_auth::token(&headers);
    let (image, _reserved) = images::create_image(app, context, &properties, token).await?;
    let spec = import::ImportTaskSpec {
        kind: TaskKind::Import,
        input,
        source,
        stores: vec![app.stores.default.clone()],
        must_succeed: true,
    };

    let begun = import::create_import_task(app, context, &image, spec, &headers).await;
    let task = match begun {
        Ok(task) => task,
        Err(error) => {
            // Without a task, the client never learns the ID of the image just created, so delete that image.
            drop(app.registry.delete_image(image.id, None).await);
            if let Some(consumer) =
                images::encryption::KeyConsumer::new(image.id, &image.attributes, token)
            {
                consumer.unregister(app).await;
            }
            return Err(error);
        }
    };

    let response = responses::json(task_view::render_full_task(&task).to_string());
    let url = format!("{base}/v2/tasks/{}", task.id);
    Ok(responses::created_with_location(response, url))
}

/// `GET /v2/tasks/{id}`
pub(crate) async fn show_task(app: &ApiState, context: &Context, id: &str) -> ApiResult {
    check_tasks_access(app, context)?;
    let task = find_visible_task_or_404(app, context, id).await?;
    Ok(responses::json(
        task_view::render_full_task(&task).to_string(),
    ))
}

/// `DELETE /v2/tasks/{id}`: always rejected, because tasks expire automatically.
pub(crate) fn reject_task_deletion(app: &ApiState, context: &Context) -> ApiResult {
    check_tasks_access(app, context)?;
    Err(ApiError::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "This operation is not permitted on tasks: they are deleted after the time in their \
         expires_at property.",
    )
    .with_header(header::ALLOW, HeaderValue::from_static("GET")))
}

/// `POST /v2/tasks/{id}/actions/cancel`, a Glimpse extension. Returns 204 once the cancellation is recorded. The task's
/// work is then rolled back, except for what was already committed to the image. The caller must be allowed to modify
/// the image or to use the tasks API.
pub(crate) async fn cancel_task(app: &ApiState, context: &Context, id: &str) -> ApiResult {
    let task = find_visible_task_or_404(app, context, id).await?;
    if check_tasks_access(app, context).is_err() {
        authorize::find_allowed_image(app, context, &task.image.to_string(), "modify_image")
            .await?;
    }
    if task.is_foreign() && task.is_open() {
        // No node runs a task of Glance, so none would act on a request to cancel it.
        let message = "The task was cancelled.";
        app.registry.fail_foreign_task(task.id, message).await?;
        return Ok(responses::no_content());
    }
    app.registry.cancel_task(task.id).await?;
    app.data.workers.imports.end_task(task.id);
    app.data.workers.imports.wake.notify_one();
    Ok(responses::no_content())
}

/// `GET /v2/images/{id}/tasks`: lists the image's most recent tasks. A task is visible only to the task's project and
/// to admins, because its input may contain secrets such as a download URL.
pub(crate) async fn list_image_tasks(app: &ApiState, context: &Context, id: &str) -> ApiResult {
    let image = authorize::find_current_visible_image(app, context, id).await?;
    if !authorize::image_policy_allows(&app.policy, "get_image", context, &image) {
        return Err(ApiError::no_image(id));
    }
    let limit = app.config.limits.api_limit_max;
    let tasks = app.registry.read_local().image_tasks(image.id, limit)?;
    let visible = tasks.iter().filter(|task| may_see_task(context, task));
    let tasks: Vec<Value> = visible.map(task_view::render_image_task_entry).collect();
    responses::budgeted_json_value(app, &json!({ "tasks": tasks }))
}

/// Looks up a task. Fails with 404 unless it is visible to the caller.
async fn find_visible_task_or_404(app: &ApiState, context: &Context, id: &str) -> ApiResult<Task> {
    let none = || ApiError::not_found(format!("No task found with ID {id}"));
    let parsed = id.parse::<TaskId>().map_err(|_| none())?;
    let view = app.registry.read().await?;
    find_visible_task(&view, context, parsed)?.ok_or_else(none)
}

fn find_visible_task(view: &View, context: &Context, id: TaskId) -> ApiResult<Option<Task>> {
    Ok(view.task(id)?.filter(|task| may_see_task(context, task)))
}

/// Returns whether the caller is an admin or belongs to the task's project.
fn may_see_task(context: &Context, task: &Task) -> bool {
    context.is_admin || context.project_id.is_some() && context.project_id == task.made.owner
}

fn check_tasks_access(app: &ApiState, context: &Context) -> ApiResult<()> {
    Ok(check_project(&app.policy, "tasks_api_access", context)?)
}
