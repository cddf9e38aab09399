//! The ids of all images and tasks, page by page: those that have rows, oldest first, then those that have only records.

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
    leg: usize,
    /// Time and id of the last one.
    after: (String, String),
}

impl Walk {
    pub(crate) fn new(page: usize) -> Self {
        Self {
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
                true => self.records(db, kind, table).await?,
            };
            if let Some(ids) = ids {
                return Ok(Some((kind, ids)));
            }
            *self = Self {
                leg: self.leg + 1,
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
        let mut ids: Vec<_> = names
            .filter_map(|mut row| Some(row.word().split_once('/')?.1.to_owned()))
            .collect();
        let Some(last) = ids.last() else {
            return Ok(None);
        };
        self.after.1.clone_from(last);
        let (list, values) = among(db, &ids);
        for mut row in db
            .query(&format!("SELECT id FROM {table} WHERE id {list}"), &values)
            .await?
        {
            let has_row = row.word();
            ids.retain(|id| !id.eq_ignore_ascii_case(&has_row));
        }
        Ok(Some(ids))
    }
}
