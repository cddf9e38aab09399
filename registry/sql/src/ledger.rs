//! Queries on the four tables that Glimpse adds to Glance's database.
//!
//! | table | contents |
//! | --- | --- |
//! | `glimpse_head` | One row that describes the last commit. Only the node that holds its lock may write. |
//! | `glimpse_history` | Version and stamp of each commit since `forgotten`. Shows whether the database has a given commit. |
//! | `glimpse_records` | Each record with a version from the commit that last changed it. A null record has been removed. |
//! | `glimpse_inbox` | External changes that no node has applied yet. The IDs do not reflect commit order. |

use std::collections::{BTreeMap, BTreeSet};

use glimpse_base::Timestamp;
use glimpse_registry::{
    mirror::{Draft, Mark},
    record::{Key, Record},
};

use crate::{
    cipher::Cipher,
    connection::Connection,
    error::{Error, Result},
    target::Dialect,
    value::{Cell, Row, cells, sql_placeholders},
};

/// The only row of `glimpse_head`, which describes the database's last commit.
#[derive(Debug, Clone)]
pub(crate) struct Head {
    /// The schema revision of Glimpse's own tables.
    pub(crate) revision: u32,
    pub(crate) cluster_id: String,
    /// The encryption key's [`Cipher::fingerprint`], or empty if there is no key.
    pub(crate) key_fingerprint: String,
    /// The oldest version in the history. Earlier commits have been pruned, along with the tombstones of the records
    /// that they removed.
    pub(crate) history_start: u64,
    pub(crate) mark: Mark,
}

/// A row of `glimpse_inbox`, in which a trigger reports that another writer changed an image, task or metadata
/// definition.
pub(crate) struct InboxEntry {
    pub(crate) id: i64,
    pub(crate) kind: String,
    pub(crate) subject: String,
}

async fn query_last_commit_row(db: &mut Connection, sql: &str) -> Result<Row> {
    let cause = "glimpse_head is empty: run `glimpse registry migrate`";
    let row = db.query_row(sql, &[]).await?;
    row.ok_or_else(|| Error::Schema(cause.to_owned()))
}

/// Reads the row of `glimpse_head`. With `locked`, locks it until the transaction ends.
pub(crate) async fn read_last_commit(db: &mut Connection, locked: bool) -> Result<Head> {
    let sql = format!(
        "SELECT revision, cluster_id, key_print, forgotten, version, stamp, clock, newest, next_row, last_sequence \
         FROM glimpse_head WHERE id = 1{}",
        if locked { db.row_lock_sql_suffix() } else { "" }
    );
    let mut row = query_last_commit_row(db, &sql).await?;
    Ok(Head {
        revision: row.number(),
        cluster_id: row.text_or_empty(),
        key_fingerprint: row.text_or_empty(),
        history_start: row.number(),
        mark: Mark {
            version: row.number(),
            stamp: row.number(),
            time: Timestamp(row.number()),
            newest: Timestamp(row.number()),
            next_row: row.number(),
            last_sequence: row.number(),
        },
    })
}

/// Reads the head row if it exists. `tables` are the names of the database's tables.
pub(crate) async fn read_last_commit_if_present(
    db: &mut Connection,
    tables: &BTreeSet<String>,
) -> Result<Option<Head>> {
    let sql = "SELECT 1 FROM glimpse_head";
    if tables.contains("glimpse_head") && db.has_row(sql, &[]).await? {
        read_last_commit(db, false).await.map(Some)
    } else {
        Ok(None)
    }
}

/// Returns the version of the database's last commit and its stamp, a random number that tells equal versions apart.
/// Returns `None` if `glimpse_inbox` lists changes by other writers that no node has applied yet, or if a proxy has
/// changed the session so that the result may be stale.
pub(crate) async fn poll_database_version(
    db: &mut Connection,
    is_replica: bool,
) -> Result<Option<(u64, i64)>> {
    let (commit, is_read_only) = query_database_version(db).await?;
    if !is_read_only || is_replica {
        return Ok(commit);
    }
    // A demoted primary keeps its connections but gets no more writes. Reconnecting reaches the new primary.
    db.disconnect();
    let (commit, _) = query_database_version(db).await?;
    Ok(commit)
}

/// Returns the result of [`poll_database_version`], and whether the server is read-only.
async fn query_database_version(db: &mut Connection) -> Result<(Option<(u64, i64)>, bool)> {
    db.connect().await?;
    let (read_only, lost_settings) = match db.dialect() {
        Dialect::Sqlite => ("'0'", "0"),
        Dialect::MySql => ("CAST(@@read_only AS CHAR)", db.lost_settings_condition()),
    };
    let sql = format!(
        "SELECT version, stamp, EXISTS (SELECT 1 FROM glimpse_inbox), {read_only}, {lost_settings} \
         FROM glimpse_head WHERE id = 1"
    );

    let mut row = query_last_commit_row(db, &sql).await?;
    let commit = (row.number(), row.number());
    let has_pending_inbox = row.flag();
    let is_read_only = row
        .text()
        .is_some_and(|value| value != "0" && value != "OFF");
    let has_lost_settings = row.flag();

    if has_lost_settings {
        // Without autocommit the query has begun a transaction, which this ends.
        db.execute_script(&db.session_settings()).await?;
    }
    let is_known = !has_pending_inbox && !has_lost_settings;
    Ok((is_known.then_some(commit), is_read_only))
}

/// Returns true if the commit `mark` is in the history.
pub(crate) async fn history_contains_commit(db: &mut Connection, mark: Mark) -> Result<bool> {
    let sql = "SELECT 1 FROM glimpse_history WHERE version = ? AND stamp = ?";
    db.has_row(sql, &cells![mark.version, mark.stamp]).await
}

/// Returns up to `limit` inbox entries, lowest ID first.
pub(crate) async fn read_inbox(db: &mut Connection, limit: usize) -> Result<Vec<InboxEntry>> {
    read_inbox_after(db, i64::MIN, limit).await
}

/// Returns up to `limit` inbox entries. If they are fewer than `limit`, the inbox has no others.
///
/// Starts after the ID `last_applied` while enough entries follow it, because a read from the start steps over every
/// deleted entry that the server has not purged yet.
pub(crate) async fn next_inbox_entries(
    db: &mut Connection,
    last_applied: Option<i64>,
    limit: usize,
) -> Result<Vec<InboxEntry>> {
    if let Some(after) = last_applied {
        let entries = read_inbox_after(db, after, limit).await?;
        if entries.len() == limit {
            return Ok(entries);
        }
    }
    // An entry with a lower ID may have been committed meanwhile. Without it, readers would see later changes but not
    // this one.
    read_inbox(db, limit).await
}

/// Returns up to `limit` inbox entries whose ID is greater than `after`, lowest ID first.
async fn read_inbox_after(
    db: &mut Connection,
    after: i64,
    limit: usize,
) -> Result<Vec<InboxEntry>> {
    let sql = "SELECT id, kind, subject FROM glimpse_inbox WHERE id > ? ORDER BY id LIMIT ?";
    let rows = db.query(sql, &cells![after, limit as u64]).await?;
    let entry = |mut row: Row| InboxEntry {
        id: row.number(),
        kind: row.text_or_empty(),
        subject: row.text_or_empty(),
    };
    Ok(rows.into_iter().map(entry).collect())
}

/// Deletes these entries from the inbox by their exact IDs. Deleting a range could remove an unprocessed entry with a
/// lower ID that was committed after these were read. `entries` must not be empty.
pub(crate) async fn delete_inbox_entries(
    db: &mut Connection,
    entries: &[InboxEntry],
) -> Result<()> {
    let ids: Vec<Cell> = entries.iter().map(|entry| entry.id.into()).collect();
    let hint = db.primary_key_hint();
    let placeholders = sql_placeholders(ids.len());
    // MySQL accepts an index hint only in the multi-table form of DELETE.
    let table = match hint {
        "" => "",
        _ => "glimpse_inbox",
    };
    let sql = format!("DELETE {table} FROM glimpse_inbox{hint} WHERE id IN ({placeholders})");
    db.execute(&sql, &ids).await.map(drop)
}

/// Returns the highest ID in the inbox, or `None` if it is empty.
pub(crate) async fn last_inbox_id(db: &mut Connection) -> Result<Option<i64>> {
    let sql = "SELECT MAX(id) FROM glimpse_inbox";
    let row = db.query_row(sql, &[]).await?;
    Ok(row.and_then(|mut row| row.int()))
}

/// Deletes the inbox entries that this transaction's own writes have caused, which are those after the ID `last`. Only
/// SQLite needs this, because its triggers cannot recognize a node's session. SQLite has no concurrent writers, so no
/// other entry is lost.
pub(crate) async fn delete_own_inbox_entries(db: &mut Connection, last: Option<i64>) -> Result<()> {
    if db.dialect() == Dialect::Sqlite {
        let after = cells![last.unwrap_or(i64::MIN)];
        db.execute("DELETE FROM glimpse_inbox WHERE id > ?", &after)
            .await?;
    }
    Ok(())
}

/// A cursor into `glimpse_records`: a record's version and name, which is the order in which records are read.
pub(crate) type RecordCursor = (u64, String);

/// Puts up to `limit` records after `cursor` into `draft`, and advances the cursor. Returns true if there may
/// be more.
pub(crate) async fn read_records_into_draft(
    db: &mut Connection,
    draft: &mut Draft,
    cursor: &mut RecordCursor,
    limit: usize,
) -> Result<bool> {
    let records = read_record_page(db, cursor, limit).await?;
    let is_full = records.len() == limit;
    put_records_into_draft(draft, records)?;
    Ok(is_full)
}

/// A row of `glimpse_records`: the key, the version and the record, which is `None` if it has been removed.
pub(crate) type RecordRow = (Key, u64, Option<Record>);

/// Returns up to `limit` records after `cursor`. Advances the cursor unless it fails.
pub(crate) async fn read_record_page(
    db: &mut Connection,
    cursor: &mut RecordCursor,
    limit: usize,
) -> Result<Vec<RecordRow>> {
    let rows = query_records_after(db, "name, version, record", cursor, limit).await?;
    db.check_not_rolled_back().await?;
    let records = rows
        .into_iter()
        .map(|row| parse_record_row(row, db.cipher()))
        .collect::<Result<Vec<_>>>()?;
    if let Some((key, version, _)) = records.last() {
        *cursor = (*version, key.to_string());
    }
    Ok(records)
}

pub(crate) fn put_records_into_draft(draft: &mut Draft, mut records: Vec<RecordRow>) -> Result<()> {
    // The indexes grow fastest in the order of the images' row numbers.
    records
        .sort_by_cached_key(|(_, _, record)| Some(record.as_ref()?.image()?.image.as_ref()?.row));
    for (key, version, record) in records {
        draft.put(&key, record, version)?;
    }
    Ok(())
}

/// Returns the keys of up to `limit` records after `cursor`, and advances the cursor.
pub(crate) async fn changed_keys(
    db: &mut Connection,
    cursor: &mut RecordCursor,
    limit: usize,
) -> Result<Vec<Key>> {
    let mut keys = Vec::new();
    for mut row in query_records_after(db, "version, name", cursor, limit).await? {
        *cursor = (row.number(), row.text_or_empty());
        keys.push(cursor.1.parse()?);
    }
    Ok(keys)
}

async fn query_records_after(
    db: &mut Connection,
    columns: &str,
    (version, name): &RecordCursor,
    limit: usize,
) -> Result<Vec<Row>> {
    let sql = format!(
        "SELECT {columns} FROM glimpse_records WHERE version >= ? AND (version > ? OR name > ?) ORDER BY version, name LIMIT ?"
    );
    let values = cells![*version, *version, &**name, limit as u64];
    db.query(&sql, &values).await
}

/// Reads one record directly from the database.
pub(crate) async fn read_record(db: &mut Connection, key: &Key) -> Result<Option<Record>> {
    let sql = "SELECT name, version, record FROM glimpse_records WHERE name = ?";
    let row = db.query_row(sql, &cells![key.to_string()]).await?;
    let found = row.map(|row| parse_record_row(row, db.cipher()));
    Ok(found.transpose()?.and_then(|(_, _, record)| record))
}

/// Reads the value of an internal key-value record directly from the database.
pub(crate) async fn read_note(db: &mut Connection, key: &str) -> Result<Option<String>> {
    let Some(Record::Note(note)) = read_record(db, &Key::Note(key.to_owned())).await? else {
        return Ok(None);
    };
    Ok(Some(note))
}

/// Returns the key, version and record in a row of `glimpse_records`.
fn parse_record_row(mut row: Row, cipher: Option<&Cipher>) -> Result<RecordRow> {
    let (name, version) = (row.text_or_empty(), row.number());
    let damaged = |cause| Error::Schema(format!("glimpse_records, name {name:?}: {cause}"));
    let record = row.bytes().map(|bytes| match cipher {
        Some(cipher) => Record::decode(&cipher.decrypt_bytes(&bytes).unwrap_or_default()),
        None => Record::decode(&bytes),
    });
    let key: Key = name.parse().map_err(damaged)?;
    Ok((key, version, record.transpose().map_err(damaged)?))
}

/// Changed records by key, each encoded by [`Record::encode`]. `None` stands for a removed record.
pub(crate) type EncodedRecords = BTreeMap<Key, Option<Vec<u8>>>;

/// Writes changed records. `version` must be after the previous commit, and no later than the commit that they belong
/// to. If a key is configured, records are encrypted, because they contain locations.
pub(crate) async fn upsert_encoded_records(
    db: &mut Connection,
    records: EncodedRecords,
    version: u64,
) -> Result<()> {
    let cipher = db.cipher();
    let mut rows = Vec::new();
    for (key, bytes) in records {
        let bytes = bytes.map(|plain| {
            cipher
                .map(|cipher| cipher.encrypt_bytes(&plain))
                .unwrap_or(plain)
        });
        let bytes = bytes.map(Cell::Bytes);
        rows.push(cells![key.to_string(), version, bytes]);
    }
    let or_replace = db.upsert_sql_suffix("name", &["version", "record"]);
    let records = "INSERT INTO glimpse_records (name, version, record)";
    db.insert(records, rows, &or_replace).await
}

/// Writes the head and the history entry of the commit `mark`.
pub(crate) async fn write_commit_metadata(db: &mut Connection, mark: Mark) -> Result<()> {
    let head = "UPDATE glimpse_head SET version = ?, stamp = ?, clock = ?, newest = ?, next_row = ?, last_sequence = ? \
                WHERE id = 1";
    let Mark { version, stamp, .. } = mark;
    let (clock, newest) = (mark.time.0, mark.newest.0);
    let (next_row, last_sequence) = (mark.next_row, mark.last_sequence);
    let values = cells![version, stamp, clock, newest, next_row, last_sequence];
    db.execute(head, &values).await?;
    let history = "INSERT INTO glimpse_history (version, stamp) VALUES (?, ?)";
    db.execute(history, &cells![version, stamp]).await.map(drop)
}

/// Prunes the history entries and the tombstones of removed records that are more than `keep` versions old. Does
/// nothing until enough have accumulated to be worth the statements.
pub(crate) async fn prune_commit_history(
    db: &mut Connection,
    head: &Head,
    keep: u64,
) -> Result<()> {
    let from = head.history_start;
    let step = keep.div_ceil(64);
    if head.mark.version.saturating_sub(keep) < from + step {
        return Ok(());
    }
    // Limit the work per call, even if `keep` has been reduced.
    let to = (head.mark.version - keep).min(from + step * 4);
    let removed =
        "DELETE FROM glimpse_records WHERE version > ? AND version <= ? AND record IS NULL";
    db.execute(removed, &cells![from, to]).await?;
    (db.execute("DELETE FROM glimpse_history WHERE version < ?", &cells![to])).await?;
    let head = "UPDATE glimpse_head SET forgotten = ? WHERE id = 1";
    db.execute(head, &cells![to]).await.map(drop)
}
