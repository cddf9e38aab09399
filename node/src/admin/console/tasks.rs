//! The console's routes for tasks: the open ones of the whole cluster with their progress, pages of those that have
//! ended, and the imports that failed. They leave out the tasks' input, because a URL may hold a secret.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use glimpse_base::Finding;
use glimpse_data::peers::reports::{self, ImportReport};
use glimpse_http::admin::{
    blocking,
    console::{MAX_ROWS, parameter},
    error_response,
};
use glimpse_model::{collation::fold_case_and_accents, image::Image};
use glimpse_registry::{
    Result, View,
    task::{Source, Task, TaskStatus},
};
use http::{StatusCode, Uri};
use serde_json::{Value, json};

use super::{json_response_or_503, timestamp_to_unix_seconds};
use crate::admin::Admin;

const PAGE_TASKS: usize = 20;

/// No index finds a task by its status, so one request examines at most this many, newest first.
const MAX_EXAMINED_TASKS: usize = 5000;

/// How many tasks are read from the registry at once.
const BATCH: usize = 100;

/// Which of the ended tasks the operator is looking for.
struct TaskSearch {
    status: Option<TaskStatus>,
    /// The folded text that the image's name or ID must contain.
    text: String,
    /// The sequence number of the last task that the previous page has examined.
    marker: Option<u64>,
}

impl TaskSearch {
    fn parse(uri: &Uri) -> Option<Self> {
        let value = |name: &str| parameter(uri, name).filter(|text| !text.is_empty());
        let status = match value("status") {
            Some(text) => Some(TaskStatus::parse(&text)?),
            None => None,
        };
        Some(Self {
            status,
            text: fold_case_and_accents(&value("q").unwrap_or_default()),
            marker: value("marker")
                .map(|text| text.parse::<u64>())
                .transpose()
                .ok()?,
        })
    }

    fn matches(&self, view: &View, task: &Task) -> Result<bool> {
        let result = if has_failed(task) {
            TaskStatus::Failure
        } else {
            task.status
        };
        if task.is_open() || self.status.is_some_and(|status| status != result) {
            return Ok(false);
        }
        if self.text.is_empty() {
            return Ok(true);
        }

        let name = image_name(view, task)?.unwrap_or_default();
        let texts = [name, task.image.to_string()];
        Ok(texts
            .iter()
            .any(|text| fold_case_and_accents(text).contains(&self.text)))
    }
}

/// Returns true if the task has ended without filling all of its stores. The API calls it a success if it filled any.
fn has_failed(task: &Task) -> bool {
    task.status == TaskStatus::Failure || !task.is_open() && !task.run.failed.is_empty()
}

/// `GET /console/api/tasks`, with `status`, `q` and `marker` for the ended tasks.
pub(super) async fn list_tasks(State(admin): State<Arc<Admin>>, uri: Uri) -> Response {
    let Some(search) = TaskSearch::parse(&uri) else {
        let why = "the status or the marker is invalid";
        return error_response(StatusCode::BAD_REQUEST, why);
    };
    let progress = reports::imports_on_all_nodes(&admin.app).await;
    blocking(move || {
        let view = admin.app.registry.read_local();
        json_response_or_503(open_and_ended_tasks_json(&view, &search, &progress))
    })
    .await
}

/// Returns a warning for each image whose last import has failed, the newest first.
pub(in crate::admin) fn failed_imports(view: &View) -> Result<Vec<Finding>> {
    let mut failures = Vec::new();
    visit_tasks(view, None, |task| {
        if has_failed(task)
            && let Some(image) = view.image(task.image)?
            && view
                .image_tasks(image.id, 1)?
                .iter()
                .all(|last| last.id == task.id)
        {
            failures.extend(describe_import_failure(view, &image)?);
        }
        Ok(true)
    })?;
    Ok(failures)
}

/// Describes why the image's last import failed, unless the image has since been deleted or has got its data.
pub(super) fn describe_import_failure(view: &View, image: &Image) -> Result<Option<Finding>> {
    let task = view.image_tasks(image.id, 1)?.pop();
    if image.is_deleted() || task.as_ref().is_some_and(Task::is_open) {
        return Ok(None);
    }

    // The task's record expires, but the reason stays.
    let import = image.import.as_ref();
    let Some(reason) = import.and_then(|import| import.failure.as_ref()) else {
        return Ok(task.and_then(|task| describe_missed_stores(image, &task)));
    };
    let source = task.as_ref().map(|task| task.made.plan.origin());
    if !image.locations.is_empty() && source != Some(&Source::Store) {
        return Ok(None);
    }
    let message = format!("the last import failed: {}", reason.trim_end_matches('.'));
    Ok(Some(
        Finding::for_image(image.id, message, import_remedy(source)).warning(),
    ))
}

/// Reports an import that succeeded without some of its stores, until the image is in those too.
fn describe_missed_stores(image: &Image, task: &Task) -> Option<Finding> {
    if task.run.failed.iter().all(|store| image.is_in(store)) {
        return None;
    }
    let message = format!("the last import did not reach all stores. {}", task.message);
    let remedy = import_remedy(Some(&Source::Store));
    Some(Finding::for_image(image.id, message, remedy).warning())
}

fn import_remedy(source: Option<&Source>) -> &'static str {
    match source {
        Some(Source::Web { .. }) => {
            "check the URL and the file behind it, and import the image again, or delete it"
        }
        Some(Source::Region { .. }) => {
            "check the image in the other region, and import it again, or delete this one"
        }
        Some(Source::Staged) => "check the file, stage and import it again, or delete the image",
        Some(Source::Store) => {
            "the image is still usable; check the target store, and copy the image again"
        }
        Some(Source::Signed { from, .. }) => import_remedy(Some(from)),
        Some(Source::Location { .. }) | None => {
            "remove the cause and try again, or delete the image"
        }
    }
}

/// Calls `visit` for the tasks after `marker`, newest first, until it returns false for one or the limit is reached.
/// Returns the marker from which to continue, if tasks may remain. That includes the one for which `visit` returned false.
fn visit_tasks(
    view: &View,
    mut marker: Option<u64>,
    mut visit: impl FnMut(&Task) -> Result<bool>,
) -> Result<Option<u64>> {
    for _ in 0..MAX_EXAMINED_TASKS / BATCH {
        let batch = view.tasks(marker, true, BATCH, |_| true)?;
        for task in &batch {
            if !visit(task)? {
                return Ok(marker);
            }
            marker = Some(task.sequence);
        }
        if batch.len() < BATCH {
            return Ok(None);
        }
    }
    Ok(marker)
}

fn open_and_ended_tasks_json(
    view: &View,
    search: &TaskSearch,
    progress: &ImportReport,
) -> Result<Value> {
    let mut ended = Vec::new();
    let next = visit_tasks(view, search.marker, |task| {
        if search.matches(view, task)? {
            if ended.len() == PAGE_TASKS {
                return Ok(false);
            }
            ended.push(task.clone());
        }
        Ok(true)
    })?;

    let mut total = 0_usize;
    let unexamined = visit_tasks(view, None, |task| {
        total += usize::from(search.matches(view, task)?);
        Ok(true)
    })?;

    let (cluster, open) = (view.cluster()?, view.open_tasks()?);
    let row = |task: &Task| -> Result<Value> {
        let id = task.id.to_string();
        let node = cluster
            .nodes
            .iter()
            .find(|node| node.raft_id == task.run.node);
        let status = if task.status == TaskStatus::Success && has_failed(task) {
            "partial_failure"
        } else {
            task.status.as_str()
        };
        Ok(json!({
            "id": id,
            "method": import_method_name(task.made.plan.origin()),
            "status": status,
            "message": task.message,
            "image": task.image.to_string(),
            "image_name": image_name(view, task)?,
            "node": node.map(|node| &node.name),
            "stores": task.made.plan.stores,
            "created_at": timestamp_to_unix_seconds(task.created_at),
            "updated_at": timestamp_to_unix_seconds(task.updated_at),
            "progress": progress.get(&id),
        }))
    };
    let rows = |tasks: &[Task]| -> Result<Value> { tasks.iter().take(MAX_ROWS).map(row).collect() };
    Ok(json!({
        "open": rows(&open)?,
        "total_open": open.len(),
        "ended": rows(&ended)?,
        "total_ended": unexamined.is_none().then_some(total),
        "next": next.map(|marker| marker.to_string()),
    }))
}

fn image_name(view: &View, task: &Task) -> Result<Option<String>> {
    let image = view.image(task.image)?;
    Ok(image.and_then(|image| image.attributes.name.clone()))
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
