//! The ids of all images and tasks, page by page: those that have rows, oldest first, and on wish those that have only records.

use std::collections::BTreeSet;

use crate::{
    connection::Connection,
    error::Result,
    glance::among,
    schema::{IMAGE, TASK},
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

pub(crate) struct Walk {
    page: usize,
    with_records: bool,
    leg: usize,
    /// Time and id of the last one.
    after: (String, String),
}

impl Walk {
    /// Needs our tables.
    pub(crate) fn with_records(page: usize) -> Self {
        Self {
            with_records: true,
            ..Self::new(page)
        }
    }

    pub(crate) fn new(page: usize) -> Self {
        Self {
            page,
            with_records: false,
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
                true if self.with_records => self.records(db, kind, table).await?,
                true => None,
            };
            if let Some(ids) = ids {
                return Ok(Some((kind, ids)));
            }
            *self = Self {
                leg: self.leg + 1,
                with_records: self.with_records,
                ..Self::new(self.page)
            };
        }
        Ok(None)
    }

    async fn rows(&mut self, db: &mut Connection, table: &str) -> Result<Option<Vec<String>>> {
        let sql = format!(
            "SELECT CAST(created_at AS CHAR), id FROM {table} WHERE created_at >= ? AND (created_at > ? OR id > ?) \
             ORDER BY created_at, id LIMIT ?"
        );
        let ((time, id), mut ids) = (self.after.clone(), Vec::new());
        for mut row in db
            .query(&sql, &cells![&*time, &*time, id, self.page as u64])
            .await?
        {
            self.after = (row.word(), row.word());
            ids.push(self.after.1.clone());
        }
        Ok((!ids.is_empty()).then_some(ids))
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
