//! Preserves the tables in which each Glance API worker lists the images in its local cache.
//!
//! The rows describe those workers' disks and are of no use to a node. Each is kept as an internal key-value record
//! only so that an export can restore it. No trigger watches these tables.

use std::collections::BTreeMap;

use crate::{
    connection::Connection, error::Result, schema::CACHE_TABLES, target::Dialect, times,
    value::cells,
};

/// Key prefix of the internal key-value records for Glance's cache rows. The rest of the key is `<image id> <URL of the
/// worker>`.
pub(crate) const CACHE_NOTE_PREFIX: &str = "glance-cache/";

/// The registry's saved copy of the rows of Glance's cache tables: JSON values keyed by
/// `<image id> <URL of the worker>`.
pub(crate) type CacheNotes = BTreeMap<String, String>;

/// The JSON value of a cache row's record: last access and last modification in whole seconds, size, hits, checksum.
type CacheRow = (String, String, i64, i64, Option<String>);

/// Whether the database has Glance's cache tables. Glance added them in 2024.1.
pub(crate) async fn has_glance_cache_tables(db: &mut Connection) -> Result<bool> {
    let tables = db.schema_object_names("table").await?;
    Ok(CACHE_TABLES.iter().all(|name| tables.contains(*name)))
}

pub(crate) async fn load_glance_cache_rows(db: &mut Connection) -> Result<CacheNotes> {
    if !has_glance_cache_tables(db).await? {
        return Ok(CacheNotes::new());
    }
    let sql = "SELECT image_id, node_reference_url, CAST(last_accessed AS CHAR), CAST(last_modified AS CHAR), size, hits, checksum \
               FROM cached_images JOIN node_reference USING (node_reference_id)";
    let mut notes = CacheNotes::new();
    for mut row in db.query(sql, &[]).await? {
        let key = format!("{} {}", row.text_or_empty(), row.text_or_empty());
        let mut time =
            || times::format_sql_timestamp(row.time().unwrap_or_default(), Dialect::MySql);
        let entry: CacheRow = (time(), time(), row.number(), row.number(), row.text());
        notes.insert(key, serde_json::json!(entry).to_string());
    }
    Ok(notes)
}

/// Restores the cache rows from `notes` if the database has none. Existing rows were written by Glance and are at least
/// as recent.
pub(crate) async fn restore_glance_cache_rows(
    db: &mut Connection,
    notes: &CacheNotes,
) -> Result<()> {
    let any_row = "SELECT 1 FROM cached_images LIMIT 1";
    if !has_glance_cache_tables(db).await? || db.has_row(any_row, &[]).await? {
        return Ok(());
    }
    const WORKER: &str =
        "SELECT node_reference_id FROM node_reference WHERE node_reference_url = ?";
    for (key, note) in notes {
        let entry = serde_json::from_str::<CacheRow>(note).ok();
        let Some(((image, url), (accessed, modified, size, hits, checksum))) =
            key.split_once(' ').zip(entry)
        else {
            continue;
        };
        if !db.has_row(WORKER, &cells![url]).await? {
            let head = "INSERT INTO node_reference (node_reference_url)";
            db.insert(head, [cells![url]], "").await?;
        }
        let sql = format!(
            "INSERT INTO cached_images (image_id, last_accessed, last_modified, size, hits, checksum, node_reference_id) \
             VALUES (?, ?, ?, ?, ?, ?, ({WORKER}))"
        );
        let values = cells![image, accessed, modified, size, hits, checksum, url];
        db.execute(&sql, &values).await?;
    }
    Ok(())
}
