//! Carries soft-deleted rows (`glance::soft_deleted`) out of a database during an import, and back during an export.
//!
//! An imported registry keeps them in one internal key-value record per image or task. These records are never stored
//! in a database, which has the rows themselves.

use std::collections::BTreeSet;

use glimpse_registry::{
    View,
    mirror::Mirror,
    moving::{REMAINS, remains_of},
    record::Key,
};
use glimpse_replication::Fault;

use crate::{
    Config, Finding, Progress,
    connection::Connection,
    error::Result,
    glance::soft_deleted::{self, MissingRow, START_CURSOR, SoftDeletedRows, TABLES},
    ledger::{self, RecordCursor},
};

/// The label under which the number of soft-deleted rows is reported.
pub(crate) const COUNT_LABEL: &str = "deleted_rows";

/// A page of saved soft-deleted rows ends once it exceeds this many bytes. It takes effect before the `registry.page`
/// limit only when rows are huge.
const PAGE_BYTES: usize = 4 << 20;

/// Returns the registry's object counts by kind, plus the number of preserved soft-deleted rows. Reads all of those
/// rows.
pub fn counts(view: &View) -> Result<Vec<(&'static str, u64)>> {
    Ok([
        view.counts()?,
        vec![(COUNT_LABEL, count_saved_soft_deleted_rows(view)?)],
    ]
    .concat())
}

fn count_saved_soft_deleted_rows(view: &View) -> Result<u64> {
    let notes = view.notes(REMAINS, "")?;
    notes
        .map(|note| {
            Ok(sum_table_row_counts(&decode_saved_soft_deleted_rows(
                &note?.1,
            )?))
        })
        .sum()
}

fn sum_table_row_counts(remains: &SoftDeletedRows) -> u64 {
    remains.values().map(|rows| rows.len() as u64).sum()
}

fn decode_saved_soft_deleted_rows(note: &str) -> Result<SoftDeletedRows, Fault> {
    // Discard the parser's message, because it may quote stored values.
    serde_json::from_str(note).map_err(|_| {
        Fault::new(
            "reading deleted rows",
            "their internal record has an unknown format",
        )
    })
}

/// Returns the preserved soft-deleted rows of up to `limit` images or tasks after the key `after`. The result is empty
/// at the end.
pub(crate) fn read_saved_soft_deleted_page(
    view: &View,
    after: Option<&Key>,
    limit: usize,
) -> Result<Vec<(Key, SoftDeletedRows)>> {
    let from = after.map(|key| format!("{key}\0")).unwrap_or_default();
    let mut page = Vec::new();
    let mut bytes = 0;
    for note in view.notes(REMAINS, &from)?.take(limit) {
        let (owner, note) = note?;
        page.push((owner.parse()?, decode_saved_soft_deleted_rows(&note)?));
        bytes += note.len();
        if bytes > PAGE_BYTES {
            break;
        }
    }
    Ok(page)
}

/// The position of a full scan of the soft-deleted rows.
#[derive(Clone)]
pub(crate) enum ScanPosition {
    /// First phase: comparing the rows that the mirror has saved with the database, after the image or task with this
    /// key.
    Notes(Option<Key>),
    /// Second phase: searching the database for soft-deleted rows of images and tasks that have none saved yet. Holds
    /// an index into [`TABLES`] and the last row ID seen.
    Rows(usize, String),
}

impl ScanPosition {
    pub(crate) const START: Option<Self> = Some(Self::Notes(None));

    fn start_of_table(number: usize) -> Self {
        Self::Rows(number, START_CURSOR.to_owned())
    }
}

/// Keeps a mirror's copy of the soft-deleted rows in sync with the database. Every call can be retried after an error.
pub(crate) struct SoftDeletedTracker {
    progress: Progress,
    /// The position in `glimpse_records` up to which the soft-deleted rows of changed records have been copied.
    pub(crate) cursor: RecordCursor,
    /// Total number of soft-deleted rows saved in the mirror.
    pub(crate) rows: u64,
    /// Number of images and tasks that full scans have visited.
    seen: u64,
}

impl SoftDeletedTracker {
    /// Creates a tracker that follows changes after the mirror's current version.
    pub(crate) fn new(mirror: &Mirror, config: &Config) -> Result<Self> {
        Ok(Self {
            progress: config.progress.clone(),
            cursor: (mirror.applied() + 1, String::new()),
            rows: count_saved_soft_deleted_rows(&mirror.view())?,
            seen: 0,
        })
    }

    /// Updates the soft-deleted rows of every record that has changed, up to the mirror's version.
    ///
    /// This finds everything that nodes delete. Glance can also purge rows, or create and delete a row between two
    /// reads of the inbox. Only a full scan finds those changes.
    pub(crate) async fn copy_changed_rows(
        &mut self,
        db: &mut Connection,
        mirror: &mut Mirror,
        limit: usize,
    ) -> Result<()> {
        while self.cursor.0 <= mirror.applied() {
            let mut cursor = self.cursor.clone();
            let keys = ledger::changed_keys(db, &mut cursor, limit).await?;
            self.copy_rows_into_mirror(db, mirror, &keys).await?;
            self.cursor = cursor;
            if keys.len() < limit {
                break;
            }
        }
        Ok(())
    }

    /// Processes one page of a full scan, which does not need Glimpse's own tables. Returns the next position, or
    /// `None` when the scan is complete.
    pub(crate) async fn scan_page(
        &mut self,
        db: &mut Connection,
        mirror: &mut Mirror,
        at: &ScanPosition,
        limit: usize,
    ) -> Result<Option<ScanPosition>> {
        let view = mirror.view();
        let mut owners = Vec::new();
        let next = match at.clone() {
            ScanPosition::Notes(after) => {
                let preserved = read_saved_soft_deleted_page(&view, after.as_ref(), limit)?;
                owners.extend(preserved.into_iter().map(|(owner, _)| owner));
                match owners.last() {
                    Some(last) => ScanPosition::Notes(Some(Key::clone(last))),
                    None => ScanPosition::start_of_table(0),
                }
            }
            ScanPosition::Rows(number, mut after) => {
                let Some(table) = TABLES.get(number) else {
                    return Ok(None);
                };
                let Some(found) = table.scan_parent_keys(db, &mut after, limit).await? else {
                    return Ok(Some(ScanPosition::start_of_table(number + 1)));
                };
                for owner in BTreeSet::from_iter(found) {
                    let is_new = view.note(&remains_of(&owner))?.is_none();
                    owners.extend(is_new.then_some(owner));
                }
                ScanPosition::Rows(number, after)
            }
        };
        self.copy_rows_into_mirror(db, mirror, &owners).await?;
        self.seen += owners.len() as u64;
        (self.progress)("images and tasks with soft-deleted rows checked", self.seen);
        Ok(Some(next))
    }

    /// Updates the mirror's copy of the soft-deleted rows of the given images and tasks.
    async fn copy_rows_into_mirror(
        &mut self,
        db: &mut Connection,
        mirror: &mut Mirror,
        owners: &[Key],
    ) -> Result<()> {
        let found = soft_deleted::load_soft_deleted_rows(db, owners).await?;
        let view = mirror.view();
        let mut notes = Vec::new();
        for owner in owners {
            let key = remains_of(owner);
            let after = found.get(owner);
            let saved = view.note(&key)?;
            let before = saved
                .as_deref()
                .map(decode_saved_soft_deleted_rows)
                .transpose()?;
            if before.as_ref() != after {
                self.rows += after.map_or(0, sum_table_row_counts);
                self.rows -= before.as_ref().map_or(0, sum_table_row_counts);
                notes.push((key, after.map(|rows| serde_json::json!(rows).to_string())));
            }
        }
        Ok(mirror.put_own_notes(notes)?)
    }
}

/// Writes the `saved` rows that the database lacks, and returns those still missing afterwards. A rejected row is not
/// an error, because the operator has no way to change it.
pub(crate) async fn restore_soft_deleted_rows<'r>(
    db: &mut Connection,
    saved: &'r [(Key, SoftDeletedRows)],
) -> Result<Vec<MissingRow<'r>>> {
    let missing = soft_deleted::find_missing_soft_deleted_rows(db, saved).await?;
    if missing.is_empty() {
        return Ok(missing);
    }
    if !try_write_missing_rows(db, &missing).await? {
        // If a task's row is rejected, skip its `task_info` row, which depends on it.
        let mut refused_tasks = BTreeSet::<&Key>::new();
        for row in soft_deleted::find_missing_soft_deleted_rows(db, saved).await? {
            let owner = row.owner;
            if !refused_tasks.contains(owner) && !try_write_missing_rows(db, &[row]).await? {
                refused_tasks.extend(matches!(owner, Key::Task(_)).then_some(owner));
            }
        }
    }
    soft_deleted::find_missing_soft_deleted_rows(db, saved).await
}

async fn try_write_missing_rows(db: &mut Connection, rows: &[MissingRow<'_>]) -> Result<bool> {
    match soft_deleted::write_missing_soft_deleted_rows(db, rows).await {
        Err(error) if error.is_caused_by_values() => Ok(false),
        stored => stored.map(|()| true),
    }
}

impl MissingRow<'_> {
    /// Describes the missing row for the operator. `database` is the label of the database that lacks it.
    pub(crate) fn to_finding(&self, database: &str) -> Finding {
        let wrong = format!(
            "a deleted row of {} is missing or differs in {database}",
            self.table.name
        );
        Finding::new(self.owner.to_string(), wrong)
    }
}
