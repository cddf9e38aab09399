//! `GET /console/api/tasks`: the open tasks of the whole cluster with their progress, and those that ended recently. It
//! leaves out the tasks' input, because a URL may hold a secret.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use glimpse_data::peers::reports::{self, ImportReport};
use glimpse_http::admin::{blocking, console::MAX_ROWS};
use glimpse_registry::{
    Result, View,
    task::{Source, Task},
};
use serde_json::{Value, json};

use super::{json_response_or_503, timestamp_to_unix_seconds};
use crate::admin::Admin;

const MAX_ENDED_TASKS: usize = 20;

pub(super) async fn list_tasks(State(admin): State<Arc<Admin>>) -> Response {
    let progress = reports::imports_on_all_nodes(&admin.app).await;
    blocking(move || {
        json_response_or_503(open_and_recent_tasks_json(
            &admin.app.registry.read_local(),
            &progress,
        ))
    })
    .await
}

fn open_and_recent_tasks_json(view: &View, progress: &ImportReport) -> Result<Value> {
    let (cluster, open) = (view.cluster()?, view.open_tasks()?);
    let ended = view.tasks(None, true, MAX_ENDED_TASKS, |task| !task.is_open())?;
    let row = |task: &Task| -> Result<Value> {
        let id = task.id.to_string();
        let image = view.image(task.image)?;
        let node = cluster.nodes.iter().find(|it| it.raft_id == task.run.node);
        Ok(json!({
            "id": id,
            "method": import_method_name(task.made.plan.origin()),
            "status": task.status.as_str(),
            "message": task.message,
            "image": task.image.to_string(),
            "image_name": image.and_then(|image| image.attributes.name.clone()),
            "node": node.map(|node| &node.name),
            "stores": task.made.plan.stores,
            "created_at": timestamp_to_unix_seconds(task.created_at),
            "updated_at": timestamp_to_unix_seconds(task.updated_at),
            "progress": progress.get(&id),
        }))
    };
    let rows = |tasks: &[Task]| -> Result<Value> { tasks.iter().take(MAX_ROWS).map(row).collect() };
    Ok(json!({"open": rows(&open)?, "total_open": open.len(), "ended": rows(&ended)?}))
}

fn import_method_name(source: &Source) -> &'static str {
    match source {
        Source::Staged => "glance-direct",
        Source::Store => "copy-image",
        Source::Web { .. } => "web-download",
        Source::Region { .. } => "glance-download",
        Source::Location { .. } => "add location",
        Source::Signed { from, .. } => import_method_name(from),
    }
}
