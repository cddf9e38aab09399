//! Removes Glimpse's triggers and tables from a database, and first moves into Glance's tables what Glance can finish.

use std::collections::BTreeMap;

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::image::Location;

use crate::{
    Config,
    connection::Connection,
    error::{Error, Result},
    fence,
    migrate::{
        all_trigger_definitions, connect_existing_database, execute_atomically, retry_on_conflict,
    },
    running_nodes,
    s3_keys::S3Locations,
    schema::GLIMPSE_TABLES,
    value::{Cell, cells},
};

/// The server variable without which only a user with `SUPER` may drop a trigger, if the server has a binary log.
const TRUST_VARIABLE: &str = "log_bin_trust_function_creators";

/// The changes to Glance's tables that precede a removal.
#[derive(Default)]
pub struct Settlement {
    /// The deleted images whose data is left to Glance's scrubber. Each has the time from which the scrubber counts its
    /// `scrub_time`, and the locations.
    pub deletions: BTreeMap<ImageId, (Timestamp, Vec<Location>)>,
    /// The images whose upload no node will finish.
    pub uploads: Vec<ImageId>,
    /// The S3 locations, some of which get their keys.
    pub s3: S3Locations,
}

async fn has_visible_triggers(db: &mut Connection) -> Result<bool> {
    let existing = db.schema_object_names("trigger").await?;
    let own = all_trigger_definitions(db.dialect());
    Ok(own.iter().any(|(name, _)| existing.contains(name)))
}

/// Returns whether Glimpse's triggers may exist. MySQL hides them from a user who may not drop them, so Glimpse's
/// tables count as a sign of them.
async fn may_have_triggers(db: &mut Connection) -> Result<bool> {
    let tables = db.schema_object_names("table").await?;
    let has_table = GLIMPSE_TABLES.iter().any(|own| tables.contains(own.name));
    Ok(has_table || has_visible_triggers(db).await?)
}

/// Fails with [`Error::InTheWay`] and the remedy if this user may not drop Glimpse's triggers. Changes nothing.
pub async fn require_trigger_removal(config: &Config) -> Result<()> {
    let mut db = connect_existing_database(config).await?;
    let checked = if may_have_triggers(&mut db).await? {
        retry_on_conflict(&mut db, config, fence::check_trigger_privilege).await
    } else {
        Ok(())
    };
    db.close().await;

    match checked {
        Err(Error::Refused(cause)) if cause.contains(TRUST_VARIABLE) => {
            Err(Error::InTheWay(format!(
                "this user cannot drop triggers, because the server has a binary log. As the database's root user, run \
                 `SET GLOBAL {TRUST_VARIABLE} = 1`. Set it back to 0 after the removal \
                 (docs/deploy.md, \"After going back\")"
            )))
        }
        Err(Error::Refused(cause)) => Err(Error::InTheWay(format!(
            "this user cannot drop triggers: grant it the TRIGGER privilege on the database ({cause})"
        ))),
        other => other,
    }
}

/// Fails if a node is still running on the database.
pub async fn require_stopped_nodes(config: &Config) -> Result<()> {
    let mut db = connect_existing_database(config).await?;
    let checked = running_nodes::require_none(&mut db).await;
    db.close().await;
    checked
}

/// Drops the triggers, applies `settlement` and drops the tables. No node may be running. It can be repeated after a
/// failure.
pub async fn settle_and_remove(config: &Config, settlement: &Settlement) -> Result<()> {
    let mut db = connect_existing_database(config).await?;

    // Drop the triggers first: without the inbox table they would make Glance's writes fail. It also keeps a node from
    // starting on records that miss the changes below.
    if may_have_triggers(&mut db).await? {
        for (name, _) in all_trigger_definitions(db.dialect()) {
            let sql = format!("DROP TRIGGER IF EXISTS {name}");
            retry_on_conflict(&mut db, config, async |db| db.execute_script(&sql).await).await?;
        }
    }

    settlement.s3.add_missing_keys(&mut db, config).await?;
    for (id, (since, locations)) in &settlement.deletions {
        leave_to_scrubber(&mut db, config, *id, *since, locations).await?;
    }
    for id in &settlement.uploads {
        let sql = "UPDATE images SET status = 'queued' \
                   WHERE id IN (?, ?) AND deleted = 0 AND status IN ('saving', 'uploading')";
        execute_atomically(&mut db, config, &[(sql, id_spellings(*id))]).await?;
    }

    // A deployment tool may have run a migration in the meantime.
    if has_visible_triggers(&mut db).await? {
        let message =
            "a migration has created the triggers again; let it finish, and run the command again";
        return Err(Error::InTheWay(message.to_owned()));
    }
    for table in GLIMPSE_TABLES {
        let sql = format!("DROP TABLE IF EXISTS {}", table.name);
        retry_on_conflict(&mut db, config, async |db| db.execute_script(&sql).await).await?;
    }
    db.close().await;
    Ok(())
}

/// Returns an image's ID in lower and in upper case, which SQLite tells apart.
pub(crate) fn id_spellings(id: ImageId) -> Vec<Cell> {
    let lower = id.to_string();
    cells![lower.to_ascii_uppercase(), lower]
}

/// Gives a deleted image the rows of a delayed delete that happened at `since`.
async fn leave_to_scrubber(
    db: &mut Connection,
    config: &Config,
    id: ImageId,
    since: Timestamp,
    locations: &[Location],
) -> Result<()> {
    const IS_DELETED: &str = "id IN (?, ?) AND deleted = 1 AND status <> 'pending_delete'";
    let insert = format!(
        "INSERT INTO image_locations (image_id, value, meta_data, status, deleted, created_at, updated_at, deleted_at) \
         SELECT id, ?, ?, 'pending_delete', 1, ?, ?, ? FROM images WHERE {IS_DELETED}"
    );
    let update =
        format!("UPDATE images SET status = 'pending_delete', deleted_at = ? WHERE {IS_DELETED}");
    let time = db.timestamp_to_sql_value(since);

    let mut statements = Vec::new();
    for location in locations {
        let metadata = if location.store.is_empty() {
            serde_json::json!({})
        } else {
            serde_json::json!({"store": location.store})
        };
        let mut values = cells![
            db.location_column_value(&location.url),
            metadata.to_string()
        ];
        values.extend(vec![time.clone(); 3]);
        values.extend(id_spellings(id));
        statements.push((insert.as_str(), values));
    }
    statements.push((update.as_str(), [vec![time], id_spellings(id)].concat()));
    execute_atomically(db, config, &statements).await
}
