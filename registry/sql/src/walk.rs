//! The ids of all images and tasks, page by page: those that have rows, and on wish those that have only records.

use std::collections::BTreeSet;

use crate::{
    connection::Connection,
    error::Result,
    glance::among,
    schema::{IMAGE, TASK},
    share::Share,
    value::cells,
};

/// Kind, table, and whether it is the turn of the records.
const LEGS: [(&str, &str, bool); 4] = [
    (IMAGE, "images", false),
    (IMAGE, "images", true),
    (TASK, "tasks", false),
    (TASK, "tasks", true),
];

/// Before all times, as text and for MySQL.
const NEVER: &str = "0000-00-00 00:00:00";

/// Which ids, and in what order.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Way {
    /// Those of the rows in a share, as the server sorts them.
    ById(Share),
    /// Those of rows, as a registry is to get them.
    OldestFirst,
    /// The same, and then those of records without rows. Needs our tables.
    WithRecords,
}

pub(crate) struct Walk {
    way: Way,
    page: usize,
    leg: usize,
    /// Time and id of the last one.
    after: (String, String),
}

impl Walk {
    pub(crate) fn new(way: Way, page: usize) -> Self {
        Self {
            way,
            page,
            leg: 0,
            after: (NEVER.to_owned(), String::new()),
        }
    }

    /// A kind of the inbox, and some ids of it.
    pub(crate) async fn next(
        &mut self,
        db: &mut Connection,
    ) -> Result<Option<(&'static str, Vec<String>)>> {
        while let Some((kind, table, of_records)) = LEGS.get(self.leg) {
            let ids = match of_records {
                false => self.rows(db, table).await?,
                true if self.way == Way::WithRecords => self.records(db, kind, table).await?,
                true => None,
            };
            if let Some(ids) = ids {
                return Ok(Some((kind, ids)));
            }
            (self.leg, self.after) = (self.leg + 1, (NEVER.to_owned(), String::new()));
        }
        Ok(None)
    }

    async fn rows(&mut self, db: &mut Connection, table: &str) -> Result<Option<Vec<String>>> {
        let ((time, id), most) = (self.after.clone(), self.page as u64);
        let is_text = db.id_is_no_blob();
        let (sql, values) = match &self.way {
            Way::ById(share) => {
                // An empty id is one, too, and MySQL sorts some before that.
                let (behind, values) = match time == NEVER {
                    true => ("", cells![most]),
                    false => ("AND id > ?", cells![&*id, most]),
                };
                let within = share.of("id");
                let sql = format!(
                    "SELECT NULL, id FROM {table} WHERE {within} AND {is_text} {behind} ORDER BY id LIMIT ?"
                );
                (sql, values)
            }
            Way::OldestFirst | Way::WithRecords => (
                format!(
                    "SELECT CAST(created_at AS CHAR), id FROM {table} WHERE created_at >= ? AND (created_at > ? OR id > ?) \
                     AND {is_text} ORDER BY created_at, id LIMIT ?"
                ),
                cells![&*time, &*time, &*id, most],
            ),
        };
        let mut ids = Vec::new();
        for mut row in db.query(&sql, &values).await? {
            self.after = (row.word(), row.word());
            ids.push(self.after.1.clone());
        }
        // Text that is no UTF-8 may never be passed.
        Ok((self.after != (time, id)).then_some(ids))
    }

    async fn records(
        &mut self,
        db: &mut Connection,
        kind: &str,
        table: &str,
    ) -> Result<Option<Vec<String>>> {
        let sql = "SELECT name FROM glimpse_records WHERE name > ? AND name < ? AND record IS NOT NULL ORDER BY name LIMIT ?";
        // `0` follows `/`.
        let values = cells![
            format!("{kind}/{}", self.after.1),
            format!("{kind}0"),
            self.page as u64
        ];
        let names = db.query(sql, &values).await?.into_iter();
        let ids: Vec<_> = names
            .filter_map(|mut row| Some(row.word().split_once('/')?.1.to_owned()))
            .collect();
        let Some(last) = ids.last() else {
            return Ok(None);
        };
        self.after.1.clone_from(last);
        without_rows(db, table, ids).await.map(Some)
    }
}

/// Those of some ids that have no row in a table.
pub(crate) async fn without_rows(
    db: &mut Connection,
    table: &str,
    mut ids: Vec<String>,
) -> Result<Vec<String>> {
    if !ids.is_empty() {
        let (list, values) = among(db, &ids);
        let sql = format!("SELECT id FROM {table} WHERE id {list}");
        let rows = db.query(&sql, &values).await?.into_iter();
        let there = BTreeSet::from_iter(rows.map(|mut row| row.word().to_ascii_lowercase()));
        ids.retain(|id| !there.contains(id));
    }
    Ok(ids)
}
