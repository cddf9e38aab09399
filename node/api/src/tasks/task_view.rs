//! Renders a task as JSON in three forms: in full, as a summary for task lists, and as a row in an image's task list.

use glimpse_base::{Timestamp, timestamp};
use glimpse_registry::task::{Task, TaskStatus};
use serde_json::{Map, Value, json};

/// Renders the summary used in task lists, which omits the input, result and message.
pub(crate) fn render_task_summary(task: &Task) -> Map<String, Value> {
    let mut rendered = Map::new();
    let mut put = |key: &str, value: Value| rendered.insert(key.to_owned(), value);
    put("id", task.id.to_string().into());
    put("type", task.made.kind.as_str().into());
    put("status", task.status.as_str().into());
    put("owner", task.made.owner.clone().unwrap_or_default().into());
    put("created_at", timestamp::text(task.created_at).into());
    put("updated_at", timestamp::text(task.updated_at).into());
    if let Some(at) = task.expires_at {
        put("expires_at", timestamp::text(at).into());
    }
    put("self", format!("/v2/tasks/{}", task.id).into());
    put("schema", "/v2/schemas/task".into());
    rendered
}

/// Renders a task in full.
pub(crate) fn render_full_task(task: &Task) -> Value {
    let mut rendered = render_task_summary(task);
    let mut put = |key: &str, value: Value| rendered.insert(key.to_owned(), value);
    put("input", render_task_input(task));
    put("result", render_task_result(task));
    put("message", task.message.as_str().into());
    put("image_id", task.image.to_string().into());
    if let Some(request) = &task.made.request {
        put("request_id", request.as_str().into());
    }
    if let Some(user) = &task.made.user {
        put("user_id", user.as_str().into());
    }
    Value::Object(rendered)
}

/// Renders a task for `/v2/images/{id}/tasks`. As in Glance, timestamps there have microseconds and no time zone.
pub(crate) fn render_image_task_entry(task: &Task) -> Value {
    json!({
        "id": task.id.to_string(),
        "type": task.made.kind.as_str(),
        "status": task.status.as_str(),
        "owner": task.made.owner,
        "expires_at": task.expires_at.map(format_timestamp_with_micros),
        "created_at": format_timestamp_with_micros(task.created_at),
        "updated_at": format_timestamp_with_micros(task.updated_at),
        "deleted_at": null,
        "deleted": false,
        "image_id": task.image.to_string(),
        "request_id": task.made.request,
        "user_id": task.made.user,
        "input": render_task_input(task),
        "result": render_task_result(task),
        "message": task.message,
    })
}

fn render_task_input(task: &Task) -> Value {
    serde_json::from_str(&task.made.input).unwrap_or_default()
}

fn render_task_result(task: &Task) -> Value {
    match task.status {
        TaskStatus::Success => json!({"image_id": task.image.to_string()}),
        TaskStatus::Pending | TaskStatus::Processing | TaskStatus::Failure => Value::Null,
    }
}

fn format_timestamp_with_micros(time: Timestamp) -> String {
    let seconds = timestamp::text(time);
    format!(
        "{}.{:06}",
        seconds.trim_end_matches('Z'),
        time.0 % 1_000_000
    )
}
