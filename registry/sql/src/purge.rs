//! Removes old soft-deleted rows, as `glance-manage db purge` does. No record is built from these rows.
//!
//! Unlike Glance, it keeps the rows of images that are pending deletion. They are needed to restore such an image, and
//! to find its data.

use glimpse_base::Timestamp;

use crate::{
    Config,
    connection::Connection,
    error::Result,
    glance_schema::verify_glance_schema,
    migrate::{connect_existing_database, retry_on_conflict},
    value::{Cell, cells, sql_placeholders},
};

/// The number of rows that one query finds. Each such query sorts the table.
const ROWS_PER_QUERY: u64 = 50_000;
/// The number of rows that one statement deletes, and so locks.
const ROWS_PER_DELETE: usize = 500;

/// The condition for a row that has been deleted for long enough. Glance keeps `deleted_at` in some rows that it uses
/// again.
const IS_OLD: &str = "deleted = 1 AND deleted_at <= ?";

/// The tables, in an order that their foreign keys allow.
const TABLES: [&str; 6] = [
    "task_info",
    "image_properties",
    "image_tags",
    "image_locations",
    "image_members",
    "tasks",
];

/// Removes from each table up to `max_rows` rows that were deleted no later than `until`, oldest first. Returns the
/// number for each table. The rows of `images` stay, because they reserve the IDs.
pub async fn purge_soft_deleted_rows(
    config: &Config,
    until: Timestamp,
    max_rows: u64,
) -> Result<Vec<(&'static str, u64)>> {
    let mut db = connect_existing_database(config).await?;
    let tables = db.schema_object_names("table").await?;
    verify_glance_schema(&mut db, &tables).await?;

    let until = db.timestamp_to_sql_value(until);
    let mut counts = Vec::new();
    for table in TABLES {
        let count = purge_table(&mut db, config, table, &until, max_rows).await?;
        counts.push((table, count));
    }
    db.close().await;
    Ok(counts)
}

async fn purge_table(
    db: &mut Connection,
    config: &Config,
    table: &str,
    until: &Cell,
    max_rows: u64,
) -> Result<u64> {
    let select = format!(
        "{} ORDER BY deleted_at LIMIT ?",
        purgeable_rows_query(table)
    );
    let mut purged = 0;
    while purged < max_rows {
        let limit = ROWS_PER_QUERY.min(max_rows - purged);
        let keys = db
            .query_text_column(&select, &cells![until.clone(), limit])
            .await?;

        let purged_before = purged;
        for keys in keys.chunks(ROWS_PER_DELETE) {
            let list = sql_placeholders(keys.len());
            let mut values = Vec::from_iter(keys.iter().map(|key| Cell::from(key.as_str())));
            let delete = if table == "task_info" {
                format!("DELETE FROM task_info WHERE task_id IN ({list})")
            } else {
                // A row may have come into use again since the query.
                values.push(until.clone());
                format!("DELETE FROM {table} WHERE id IN ({list}) AND {IS_OLD}")
            };
            purged += retry_on_conflict(db, config, async |db| db.execute(&delete, &values).await)
                .await?;
        }
        if (keys.len() as u64) < limit || purged == purged_before {
            break;
        }
    }
    Ok(purged)
}

/// Returns the query for the keys of the rows that may be removed.
fn purgeable_rows_query(table: &str) -> String {
    const IS_NOT_PENDING: &str = "NOT EXISTS (SELECT 1 FROM images WHERE images.id = image_id AND \
        images.status = 'pending_delete')";
    let is_unneeded = match table {
        "task_info" => {
            return format!(
                "SELECT task_id FROM task_info JOIN tasks ON id = task_id WHERE {IS_OLD}"
            );
        }
        "tasks" => "NOT EXISTS (SELECT 1 FROM task_info WHERE task_id = id)".to_owned(),
        // With `delayed_delete`, Glance also keeps the data of a location that was removed from a live image.
        "image_locations" => format!("status <> 'pending_delete' AND {IS_NOT_PENDING}"),
        _ => IS_NOT_PENDING.to_owned(),
    };
    format!("SELECT CAST(id AS CHAR) FROM {table} WHERE {IS_OLD} AND {is_unneeded}")
}
