//! Reads and restores the soft-deleted rows of an image or task that have not been purged yet.
//!
//! The registry never interprets these rows, so they are copied column by column. Only their own row IDs and fractions
//! of a second are dropped.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_registry::record::Key;

use crate::{
    cipher::Cipher,
    connection::Connection,
    error::Result,
    target::Dialect,
    times,
    value::{Cell, Row, cells, sql_placeholders},
};

/// A row's values in the order of [`SoftDeleteTable::columns`]. Numbers are held as text, which both dialects accept.
type Values = Vec<Option<String>>;

/// The soft-deleted rows of one image or task, keyed by table name.
pub(crate) type SoftDeletedRows = BTreeMap<String, Vec<Values>>;

/// Describes a table that can contain soft-deleted rows.
pub(crate) struct SoftDeleteTable {
    pub(crate) name: &'static str,
    /// The parent table (`images` or `tasks`), and the column of this table that holds the parent's ID.
    owner: (&'static str, &'static str),
    /// An SQL condition with which a scan finds every row that may be soft-deleted. `None` if the table is not scanned,
    /// because its rows are found through their parent row.
    candidate_condition: Option<&'static str>,
    /// The copied columns. Registries store values in this order, so it must never change. `deleted_at` and `deleted`
    /// come last.
    columns: &'static [&'static str],
    /// An SQL condition that selects the soft-deleted rows that no record represents. `t` is the row and `o` is its
    /// parent row.
    condition: &'static str,
    /// How many leading columns identify a row, in that they stay the same when it is restored or deleted again. `None`
    /// if rows of this table are never reused.
    identity_columns: Option<usize>,
}

const IMAGES: &str = "images";
const TASKS: &str = "tasks";
const LOCATIONS: &str = "image_locations";

/// The condition for a soft-deleted child row. It excludes rows deleted together with an image in `pending_delete`,
/// because the image's record still contains those.
const DELETED_CHILD_CONDITION: &str =
    "t.deleted = 1 AND (o.status <> 'pending_delete' OR COALESCE(t.deleted_at < o.deleted_at, 1))";

/// Excludes an image row if an older row has the same ID in another case. In SQLite any client can create such a row,
/// and its data does not belong to the image.
const NO_OLDER_COLLISION: &str = "NOT EXISTS (SELECT 1 FROM images e WHERE e.id IN (lower(o.id), upper(o.id)) AND +e.created_at < o.created_at)";

/// The tables with soft-deleted rows. Each comes after the tables that it refers to.
#[rustfmt::skip]
pub(crate) const TABLES: &[SoftDeleteTable] = &[
    SoftDeleteTable {
        name: IMAGES,
        owner: (IMAGES, "id"),
        candidate_condition: Some("(deleted = 1 OR status = 'deleted')"),
        columns: &[
            "status", "name", "visibility", "protected", "os_hidden", "owner", "disk_format", "container_format", "min_disk", "min_ram",
            "size", "virtual_size", "checksum", "os_hash_algo", "os_hash_value", "created_at", "updated_at", "deleted_at", "deleted",
        ],
        condition: "(t.deleted = 1 OR t.status = 'deleted') AND t.status <> 'pending_delete'",
        identity_columns: None,
    },
    SoftDeleteTable {
        name: "image_properties",
        owner: (IMAGES, "image_id"),
        candidate_condition: Some("deleted = 1"),
        columns: &["name", "value", "created_at", "updated_at", "deleted_at", "deleted"],
        condition: DELETED_CHILD_CONDITION,
        identity_columns: Some(1),
    },
    SoftDeleteTable {
        name: "image_tags",
        owner: (IMAGES, "image_id"),
        candidate_condition: Some("deleted = 1"),
        columns: &["value", "created_at", "updated_at", "deleted_at", "deleted"],
        condition: DELETED_CHILD_CONDITION,
        identity_columns: None,
    },
    SoftDeleteTable {
        name: "image_members",
        owner: (IMAGES, "image_id"),
        candidate_condition: Some("deleted = 1"),
        columns: &["`member`", "status", "can_share", "created_at", "updated_at", "deleted_at", "deleted"],
        condition: DELETED_CHILD_CONDITION,
        identity_columns: Some(1),
    },
    SoftDeleteTable {
        name: LOCATIONS,
        owner: (IMAGES, "image_id"),
        candidate_condition: Some("deleted = 1"),
        columns: &["value", "created_at", "meta_data", "status", "updated_at", "deleted_at", "deleted"],
        condition: "t.deleted = 1 AND (o.status <> 'pending_delete' OR t.status <> 'pending_delete')",
        identity_columns: Some(2),
    },
    SoftDeleteTable {
        name: TASKS,
        owner: (TASKS, "id"),
        // `+ 0` prevents use of the index, with which SQLite would sort all rows for each page.
        candidate_condition: Some("deleted + 0 = 1"),
        columns: &[
            "type", "status", "owner", "image_id", "request_id", "user_id", "expires_at", "created_at", "updated_at", "deleted_at", "deleted",
        ],
        condition: "t.deleted = 1",
        identity_columns: None,
    },
    SoftDeleteTable {
        name: "task_info",
        owner: (TASKS, "task_id"),
        candidate_condition: None,
        columns: &["input", "result", "message"],
        condition: "o.deleted = 1",
        identity_columns: None,
    },
];

/// A cursor value that sorts before every row ID, whether numeric or UUID.
pub(crate) const START_CURSOR: &str = "0";

/// A soft-deleted row that the registry saved during an import, and that the database lacks.
pub(crate) struct MissingRow<'r> {
    pub(crate) owner: &'r Key,
    pub(crate) table: &'static SoftDeleteTable,
    values: &'r Values,
}

fn is_time_column(column: &str) -> bool {
    column.ends_with("_at")
}

/// Returns true if `text` looks like a URL. Any other location value is encrypted with an earlier key, so it is copied
/// unchanged.
fn is_url(text: &str) -> bool {
    text.contains("://")
}

impl SoftDeleteTable {
    /// Scans up to `limit` soft-deleted rows after the row ID `after`, and returns the images or tasks that they belong
    /// to. Advances `after`. Returns `None` when no rows are left.
    pub(crate) async fn scan_parent_keys(
        &self,
        db: &mut Connection,
        after: &mut String,
        limit: usize,
    ) -> Result<Option<Vec<Key>>> {
        let Some(condition) = self.candidate_condition else {
            return Ok(None);
        };
        let name = self.name;
        let (_, owner) = self.owner;
        let is_plain = db.non_blob_id_condition();
        let sql = format!(
            "SELECT id, {owner} FROM {name} WHERE {condition} AND id > ? AND {is_plain} ORDER BY id LIMIT ?"
        );
        let before = after.clone();
        let mut owners = Vec::new();
        for mut row in db.query(&sql, &cells![&*before, limit as u64]).await? {
            *after = row.text_or_empty();
            owners.extend(self.parent_key(&row.text_or_empty()));
        }
        Ok((*after != before).then_some(owners))
    }

    fn parent_key(&self, id: &str) -> Option<Key> {
        match self.owner.0 {
            IMAGES => id.parse().ok().map(Key::Image),
            _ => id.parse().ok().map(Key::Task),
        }
    }

    /// Returns the image or task ID in `key`, or `None` if this table's rows belong to another kind of record.
    fn parent_id(&self, key: &Key) -> Option<String> {
        match (self.owner.0, key) {
            (IMAGES, Key::Image(id)) => Some(id.to_string()),
            (TASKS, Key::Task(id)) => Some(id.to_string()),
            _ => None,
        }
    }

    /// Loads all of this table's rows for the given images or tasks. Each row comes with a flag that is true if it is
    /// soft-deleted and no record represents it.
    async fn load(
        &self,
        db: &mut Connection,
        owners: impl Iterator<Item = &Key>,
    ) -> Result<BTreeMap<Key, Vec<(bool, Values)>>> {
        let ids = Vec::from_iter(owners.filter_map(|key| self.parent_id(key)));
        let mut all = BTreeMap::<_, Vec<_>>::new();
        if ids.is_empty() {
            return Ok(all);
        }
        let columns = self.columns.iter().map(|column| {
            if is_time_column(column) {
                format!("CAST(t.{column} AS CHAR)")
            } else {
                format!("t.{column}")
            }
        });
        let columns = Vec::from_iter(columns).join(", ");
        let (list, values) = db.id_in_clause(&ids);
        let name = self.name;
        let (owners, owner) = self.owner;
        let condition = self.condition;
        let is_served = match (db.dialect(), owners) {
            (Dialect::Sqlite, IMAGES) => NO_OLDER_COLLISION,
            _ => "1 = 1",
        };
        let sql = format!(
            "SELECT o.id, {condition}, {columns} FROM {owners} o JOIN {name} t ON t.{owner} = o.id WHERE o.id {list} AND {is_served}"
        );
        for mut row in db.query(&sql, &values).await? {
            if let Some(key) = self.parent_key(&row.text_or_empty()) {
                let found = (row.flag(), self.decode_row_values(row, db.cipher()));
                all.entry(key).or_default().push(found);
            }
        }
        Ok(all)
    }

    /// Returns `cipher` if `column` of this table is encrypted.
    fn column_cipher<'c>(&self, column: &str, cipher: Option<&'c Cipher>) -> Option<&'c Cipher> {
        if (self.name, column) == (LOCATIONS, "value") {
            cipher
        } else {
            None
        }
    }

    fn decode_row_values(&self, mut row: Row, cipher: Option<&Cipher>) -> Values {
        let value = |column: &&str| {
            let text = row.text()?;
            if is_time_column(column) {
                let time = times::parse_time_column(&text).unwrap_or_default();
                return Some(times::format_sql_timestamp(time, Dialect::MySql));
            }
            let cipher = self.column_cipher(column, cipher);
            let decrypted = cipher.and_then(|cipher| cipher.decrypt_url(&text));
            decrypted.filter(|url| is_url(url)).or(Some(text))
        };
        self.columns.iter().map(value).collect()
    }

    /// Returns true if the database's rows (`others`) show that `saved` has since been restored or deleted
    /// again.
    fn is_saved_row_outdated(&self, saved: &Values, others: &BTreeMap<Values, usize>) -> bool {
        let Some(identity) = self.identity_columns.and_then(|count| saved.get(..count)) else {
            return false;
        };
        let candidates = others.range(identity.to_vec()..).map(|(row, _)| row);
        candidates
            .take_while(|row| row.starts_with(identity))
            .any(|row| row.last_chunk::<2>() != saved.last_chunk())
    }
}

impl MissingRow<'_> {
    /// Returns the row's values for an SQL statement, followed by its parent's ID.
    fn to_sql_values(&self, db: &Connection) -> Vec<Cell> {
        let cell = |(column, value): (&&str, &Option<String>)| {
            let Some(text) = value else { return Cell::Null };
            let cipher = self.table.column_cipher(column, db.cipher());
            let cipher = if is_url(text) { cipher } else { None };
            match cipher {
                Some(cipher) => cipher.encrypt_url(text).into(),
                None if is_time_column(column) => {
                    db.timestamp_to_sql_value(times::parse_time_column(text).unwrap_or_default())
                }
                None => text.as_str().into(),
            }
        };
        let own = self.table.columns.iter().zip(self.values).map(cell);
        own.chain([self.table.parent_id(self.owner).into()])
            .collect()
    }
}

/// Loads the soft-deleted rows of the given images and tasks. Those without any are omitted.
pub(crate) async fn load_soft_deleted_rows(
    db: &mut Connection,
    owners: &[Key],
) -> Result<BTreeMap<Key, SoftDeletedRows>> {
    let mut all = BTreeMap::<_, SoftDeletedRows>::new();
    for table in TABLES {
        for (key, rows) in table.load(db, owners.iter()).await? {
            let rows = rows.into_iter();
            let mut rows =
                Vec::from_iter(rows.filter_map(|(is_saved, row)| is_saved.then_some(row)));
            rows.sort();
            if !rows.is_empty() {
                let remains = all.entry(key).or_default();
                remains.insert(table.name.to_owned(), rows);
            }
        }
    }
    Ok(all)
}

/// Returns the `saved` soft-deleted rows that the database lacks, table by table. Skips an image that has no row
/// at all, because the comparison of the records already reports it.
pub(crate) async fn find_missing_soft_deleted_rows<'r>(
    db: &mut Connection,
    saved: &'r [(Key, SoftDeletedRows)],
) -> Result<Vec<MissingRow<'r>>> {
    let mut saved = Vec::from_iter(saved);
    let mut missing = Vec::new();
    for table in TABLES {
        let mut existing = table.load(db, saved.iter().map(|row| &row.0)).await?;
        if table.name == IMAGES {
            saved.retain(|(key, _)| matches!(key, Key::Task(_)) || existing.contains_key(key));
        }
        for (owner, remains) in &saved {
            // Count duplicates, because two rows may differ only in their IDs.
            let mut others = BTreeMap::<Values, usize>::new();
            for (_, row) in existing.remove(owner).unwrap_or_default() {
                *others.entry(row).or_default() += 1;
            }
            let mut absent = Vec::new();
            for values in remains.get(table.name).into_iter().flatten() {
                match others.get_mut(values) {
                    None => absent.push(values),
                    Some(1) => drop(others.remove(values)),
                    Some(count) => *count -= 1,
                }
            }
            absent.retain(|saved| !table.is_saved_row_outdated(saved, &others));
            missing.extend(absent.into_iter().map(|values| MissingRow {
                owner,
                table,
                values,
            }));
        }
    }
    Ok(missing)
}

/// Writes the missing rows, parent tables first. Stops at the first error.
pub(crate) async fn write_missing_soft_deleted_rows(
    db: &mut Connection,
    missing: &[MissingRow<'_>],
) -> Result<()> {
    for table in TABLES {
        let mut own = Vec::from_iter(missing.iter().filter(|row| row.table.name == table.name));
        let mut suffix = String::new();
        if table.name == IMAGES {
            // Storing the image's record has already created a minimal row to reserve the ID, so update that row.
            let deleted = select_deleted_images(db, &own).await?;
            own.retain(|row| deleted.contains(row.owner));
            suffix = db.upsert_sql_suffix("id", table.columns);
        }

        let rows = Vec::from_iter(own.iter().map(|row| row.to_sql_values(db)));
        let (name, columns, owner) = (table.name, table.columns.join(", "), table.owner.1);
        let head = format!("INSERT INTO {name} ({columns}, {owner})");
        db.insert(&head, rows, &suffix).await?;
    }
    Ok(())
}

/// Returns the images of `rows` that the database has as deleted. The row of any other image must not be overwritten.
async fn select_deleted_images(
    db: &mut Connection,
    rows: &[&MissingRow<'_>],
) -> Result<BTreeSet<Key>> {
    if rows.is_empty() {
        return Ok(BTreeSet::new());
    }

    let ids = Vec::from_iter(
        rows.iter()
            .map(|row| Cell::from(row.table.parent_id(row.owner))),
    );
    let sql = format!(
        "SELECT id FROM images WHERE id IN ({}) AND status = 'deleted'",
        sql_placeholders(ids.len())
    );
    let found = db.query_text_column(&sql, &ids).await?;
    Ok(found
        .iter()
        .filter_map(|id| id.parse().ok().map(Key::Image))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Existing registries and backups store the values in this order.
    #[test]
    fn saved_soft_deleted_column_order_is_stable() {
        let end = "updated_at deleted_at deleted";
        let expected = [
            format!(
                "status name visibility protected os_hidden owner disk_format container_format min_disk min_ram size virtual_size checksum \
                 os_hash_algo os_hash_value created_at {end}"
            ),
            format!("name value created_at {end}"),
            format!("value created_at {end}"),
            format!("`member` status can_share created_at {end}"),
            format!("value created_at meta_data status {end}"),
            format!("type status owner image_id request_id user_id expires_at created_at {end}"),
            "input result message".to_owned(),
        ];
        assert_eq!(
            Vec::from_iter(TABLES.iter().map(|table| table.columns.join(" "))),
            expected
        );
    }
}
