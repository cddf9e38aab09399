//! Maps tasks between records and the tables `tasks` and `task_info`. Glimpse and Glance each show the other's tasks,
//! but run only their own.

use std::{collections::BTreeMap, time::Duration};

use glimpse_base::{ImageId, Timestamp};
use glimpse_registry::task::{NewTask, Plan, Run, Source, Task, TaskKind, TaskStatus};

use super::columns::{Inconsistencies, escape_non_ascii, parse_json_object};
use crate::{
    connection::Connection,
    error::Result,
    times::restore_subsecond_precision,
    value::{Cell, cells},
};

/// How long a finished Glance task without an expiry time is kept. This is Glance's default `task_time_to_live`.
const DEFAULT_TASK_TTL: Duration = Duration::from_secs(48 * 3600);
/// Maximum number of characters in a task's message. This many always fit the column, whatever their encoded size.
const MAX_MESSAGE_CHARS: usize = 20_000;

/// The placeholder image ID for a Glance task that names no image.
const NO_IMAGE: ImageId = ImageId([0; 16]);

pub(super) struct TaskRow {
    id: String,
    kind: String,
    pub(super) status: String,
    owner: String,
    deleted: bool,
    created_at: Option<Timestamp>,
    updated_at: Option<Timestamp>,
    expires_at: Option<Timestamp>,
    image_id: Option<String>,
    request_id: Option<String>,
    user_id: Option<String>,
    input: Option<String>,
    result: Option<String>,
    message: String,
}

/// Loads the rows of the given tasks, keyed by lower-case ID. `lock` is appended to the query.
pub(super) async fn load_task_rows(
    db: &mut Connection,
    ids: &[String],
    lock: &str,
) -> Result<BTreeMap<String, TaskRow>> {
    if ids.is_empty() {
        return Ok(BTreeMap::new());
    }
    let (list, values) = db.id_in_clause(ids);
    let sql = format!(
        "SELECT id, type, status, owner, deleted, CAST(created_at AS CHAR), CAST(updated_at AS CHAR), CAST(expires_at AS CHAR), \
         image_id, request_id, user_id, input, result, message FROM tasks LEFT JOIN task_info ON task_id = id WHERE id {list}{lock}"
    );
    let rows = db.query(&sql, &values).await?.into_iter();
    let rows = rows.map(|mut row| TaskRow {
        id: row.text_or_empty(),
        kind: row.text_or_empty(),
        status: row.text_or_empty(),
        owner: row.text_or_empty(),
        deleted: row.flag(),
        created_at: row.time(),
        updated_at: row.time(),
        expires_at: row.time(),
        image_id: row.text(),
        request_id: row.text(),
        user_id: row.text(),
        input: row.text(),
        result: row.text(),
        message: row.text_or_empty(),
    });
    Ok(rows.map(|row| (row.id.to_ascii_lowercase(), row)).collect())
}

/// Builds a task's record from its row and the previous record `known`. Returns `None` if the row is soft-deleted or
/// its ID is invalid.
pub(super) fn task_record_from_row(
    row: &TaskRow,
    known: Option<&Task>,
    flaws: &mut Inconsistencies,
) -> Option<Task> {
    if row.deleted {
        return None;
    }

    let status = TaskStatus::parse(&row.status).unwrap_or_else(|| {
        let status = &row.status;
        flaws.push(format!(
            "its status {status:?} is unknown, so it is served as failed"
        ));
        TaskStatus::Failure
    });
    let has_ended = matches!(status, TaskStatus::Success | TaskStatus::Failure);
    let own = known.filter(|known| !known.is_foreign());
    // For a task that Glimpse runs, ignore the row unless Glance has ended the task. That is the only change that
    // Glance makes to such a task, and it happens when Glance takes over the image's import lock.
    if let Some(own) = own.filter(|own| !(own.is_open() && has_ended)) {
        return Some(own.clone());
    }

    let created_at = row.created_at.unwrap_or_default();
    let updated_at = row.updated_at.unwrap_or(created_at);
    let expires_at = row.expires_at.unwrap_or(updated_at.plus(DEFAULT_TASK_TTL));
    Some(Task {
        id: row.id.parse().ok()?,
        sequence: known.map_or(0, |known| known.sequence),
        image: task_image_id(row).unwrap_or(NO_IMAGE),
        made: own.map_or_else(
            || task_parameters_from_row(row, flaws),
            |own| own.made.clone(),
        ),
        status,
        message: row.message.clone(),
        created_at: restore_subsecond_precision(created_at, known.map(|known| known.created_at)),
        updated_at: restore_subsecond_precision(updated_at, known.map(|known| known.updated_at)),
        expires_at: has_ended.then(|| {
            restore_subsecond_precision(expires_at, known.and_then(|known| known.expires_at))
        }),
        run: known.map_or_else(Run::foreign, |known| known.run.clone()),
    })
}

/// Returns the ID of the task's image. Older task rows have it only in their `result` JSON.
fn task_image_id(row: &TaskRow) -> Option<ImageId> {
    if let Some(id) = &row.image_id {
        return id.parse().ok();
    }
    let result = parse_json_object(row.result.as_ref()?)?;
    result.get("image_id")?.as_str()?.parse().ok()
}

fn task_parameters_from_row(row: &TaskRow, flaws: &mut Inconsistencies) -> NewTask {
    let kinds = [
        TaskKind::ApiImageImport,
        TaskKind::Import,
        TaskKind::LocationImport,
    ];
    let kind = kinds.into_iter().find(|kind| kind.as_str() == row.kind);
    if kind.is_none() {
        flaws.push(format!("its type {:?} is unknown", row.kind));
    }
    NewTask {
        kind: kind.unwrap_or(TaskKind::Import),
        owner: Some(row.owner.clone()).filter(|owner| !owner.is_empty()),
        user: row.user_id.clone(),
        request: row.request_id.clone(),
        input: row.input.clone().unwrap_or_default(),
        // The plan is a placeholder, because nodes never run Glance's tasks.
        plan: Plan {
            source: Source::Staged,
            stores: Vec::new(),
            must_succeed: false,
            inject: false,
            keep: Timestamp(0).plus(DEFAULT_TASK_TTL).0,
        },
    }
}

/// The rows of a transaction's new tasks. They are buffered, so that a batch needs one statement per table.
#[derive(Default)]
pub(super) struct NewTaskRows {
    tasks: Vec<Vec<Cell>>,
    task_info: Vec<Vec<Cell>>,
}

impl NewTaskRows {
    pub(super) async fn insert(self, db: &mut Connection) -> Result<()> {
        let head = "INSERT INTO tasks (status, updated_at, expires_at, id, type, owner, created_at, deleted, image_id, request_id, user_id)";
        db.insert(head, self.tasks, "").await?;
        let head = "INSERT INTO task_info (message, result, task_id, input)";
        db.insert(head, self.task_info, "").await
    }
}

/// Updates a task's rows, or adds them to `new_rows` if it has none.
pub(super) async fn write_task_rows(
    db: &mut Connection,
    new_rows: &mut NewTaskRows,
    row: Option<&TaskRow>,
    after: Option<&Task>,
    now: Timestamp,
) -> Result<()> {
    let Some(task) = after else {
        if let Some(row) = row {
            let sql = "UPDATE tasks SET deleted = 1, deleted_at = ?, updated_at = ? WHERE id = ?";
            let values = cells![
                db.timestamp_to_sql_value(now),
                db.timestamp_to_sql_value(now),
                row.id.as_str()
            ];
            db.execute(sql, &values).await?;
        }
        return Ok(());
    };

    let id = row.map_or_else(|| task.id.to_string(), |row| row.id.clone());
    let status = task.status.as_str();
    let updated_at = db.timestamp_to_sql_value(task.updated_at);
    let expires_at = task.expires_at.map(|at| db.timestamp_to_sql_value(at));
    let state = cells![status, updated_at, expires_at, &*id];

    // The message may quote arbitrary input, so replace the characters that a three-byte UTF-8 column cannot store.
    let narrow = |character: char| match character.len_utf8() {
        4 => char::REPLACEMENT_CHARACTER,
        _ => character,
    };
    let message = task.message.chars().take(MAX_MESSAGE_CHARS);
    let message: String = message.map(narrow).collect();
    let image = Some(task.image).filter(|image| *image != NO_IMAGE);
    let sets_result = !task.is_foreign() || row.is_none();
    let result = if task.status == TaskStatus::Success && sets_result {
        image
    } else {
        None
    };
    let result = result.map(|image| format!("{{\"image_id\": \"{image}\"}}"));
    let info = cells![message, result, id];

    if row.is_some() {
        let sql = "UPDATE tasks SET status = ?, updated_at = ?, expires_at = ? WHERE id = ?";
        db.execute(sql, &state).await?;
        let sql =
            "UPDATE task_info SET message = ?, result = COALESCE(?, result) WHERE task_id = ?";
        return db.execute(sql, &info).await.map(drop);
    }

    let made = &task.made;
    let rest = cells![
        made.kind.as_str(),
        made.owner.clone().unwrap_or_default(),
        db.timestamp_to_sql_value(task.created_at),
        false,
        image.map(|image| image.to_string()),
        made.request.clone(),
        made.user.clone(),
    ];
    let input = cells![escape_non_ascii(&made.input)];
    new_rows.tasks.push([state, rest].concat());
    new_rows.task_info.push([info, input].concat());
    Ok(())
}
