//! Pages through the IDs of the images and tasks in Glance's tables, and optionally those only in `glimpse_records`.

use std::collections::BTreeSet;

use crate::{
    connection::Connection,
    error::Result,
    id_range::IdRange,
    schema::{IMAGE, TASK},
    value::cells,
};

/// The phases of the scan, in order. Each has the kind of ID that it returns, Glance's table for that kind, and whether
/// it reads `glimpse_records` instead of that table.
const PHASES: [(&str, &str, bool); 4] = [
    (IMAGE, "images", false),
    (IMAGE, "images", true),
    (TASK, "tasks", false),
    (TASK, "tasks", true),
];

/// A cursor value that sorts before every time, both as text and as a MySQL date.
const MIN_TIME_CURSOR: &str = "0000-00-00 00:00:00";

/// Which IDs a scan returns, and in what order.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum ScanOrder {
    /// The IDs of the rows in one ID range, in the server's sort order.
    ById(IdRange),
    /// The IDs of all rows by creation time, which is the order in which a registry must receive them.
    OldestFirst,
    /// The IDs of all rows by creation time, followed by those of records that have no row. Requires Glimpse's own
    /// tables.
    WithRecords,
}

pub(crate) struct IdScan {
    order: ScanOrder,
    page_size: usize,
    phase: usize,
    /// The cursor: creation time and ID of the last item returned.
    after: (String, String),
}

impl IdScan {
    pub(crate) fn new(order: ScanOrder, page_size: usize) -> Self {
        Self {
            order,
            page_size,
            phase: 0,
            after: (MIN_TIME_CURSOR.to_owned(), String::new()),
        }
    }

    /// Returns the next page of IDs with their kind (`image` or `task`), or `None` at the end.
    pub(crate) async fn next_page(
        &mut self,
        db: &mut Connection,
    ) -> Result<Option<(&'static str, Vec<String>)>> {
        while let Some((kind, table, reads_records)) = PHASES.get(self.phase) {
            let ids = match reads_records {
                false => self.next_row_ids(db, table).await?,
                true if self.order == ScanOrder::WithRecords => {
                    self.next_record_ids_lacking_rows(db, kind, table).await?
                }
                true => None,
            };
            if let Some(ids) = ids {
                return Ok(Some((kind, ids)));
            }
            (self.phase, self.after) =
                (self.phase + 1, (MIN_TIME_CURSOR.to_owned(), String::new()));
        }
        Ok(None)
    }

    async fn next_row_ids(
        &mut self,
        db: &mut Connection,
        table: &str,
    ) -> Result<Option<Vec<String>>> {
        let (time, id) = self.after.clone();
        let limit = self.page_size as u64;
        let is_text = db.non_blob_id_condition();
        let (sql, values) = match &self.order {
            ScanOrder::ById(range) => {
                // The first page has no lower bound: an ID may be empty, and MySQL sorts some strings before the empty
                // one.
                let (lower_bound, values) = if time == MIN_TIME_CURSOR {
                    ("", cells![limit])
                } else {
                    ("AND id > ?", cells![&*id, limit])
                };
                let within = range.sql_condition("id");
                let sql = format!(
                    "SELECT NULL, id FROM {table} WHERE {within} AND {is_text} {lower_bound} ORDER BY id LIMIT ?"
                );
                (sql, values)
            }
            ScanOrder::OldestFirst | ScanOrder::WithRecords => (
                format!(
                    "SELECT CAST(created_at AS CHAR), id FROM {table} WHERE created_at >= ? AND (created_at > ? OR id > ?) \
                     AND {is_text} ORDER BY created_at, id LIMIT ?"
                ),
                cells![&*time, &*time, &*id, limit],
            ),
        };
        let mut ids = Vec::new();
        for mut row in db.query(&sql, &values).await? {
            self.after = (row.text_or_empty(), row.text_or_empty());
            ids.push(self.after.1.clone());
        }
        // Stop if the cursor has not moved, or the scan could loop forever on a value that is not valid UTF-8.
        Ok((self.after != (time, id)).then_some(ids))
    }

    async fn next_record_ids_lacking_rows(
        &mut self,
        db: &mut Connection,
        kind: &str,
        table: &str,
    ) -> Result<Option<Vec<String>>> {
        let sql = "SELECT name FROM glimpse_records WHERE name > ? AND name < ? AND record IS NOT NULL ORDER BY name LIMIT ?";
        // `0` is the character after `/`, so this range covers all names with the prefix.
        let after = format!("{kind}/{}", self.after.1);
        let end = format!("{kind}0");
        let values = cells![after, end, self.page_size as u64];
        let names = db.query_text_column(sql, &values).await?;
        let id = |name: &String| Some(name.split_once('/')?.1.to_owned());
        let ids: Vec<_> = names.iter().filter_map(id).collect();
        let Some(last) = ids.last() else {
            return Ok(None);
        };
        self.after.1.clone_from(last);
        retain_ids_without_rows(db, table, ids).await.map(Some)
    }
}

/// Returns those of `ids` that have no row in `table`.
pub(crate) async fn retain_ids_without_rows(
    db: &mut Connection,
    table: &str,
    mut ids: Vec<String>,
) -> Result<Vec<String>> {
    if !ids.is_empty() {
        let (list, values) = db.id_in_clause(&ids);
        let sql = format!("SELECT id FROM {table} WHERE id {list}");
        let found = db.query_text_column(&sql, &values).await?;
        let found = BTreeSet::from_iter(found.iter().map(|id| id.to_ascii_lowercase()));
        ids.retain(|id| !found.contains(id));
    }
    Ok(ids)
}
