//! Writes the in-memory changes to the tables. They are written in one transaction and in key order, so a page that
//! many changes affect is written only once.

use glimpse_replication::Fault;
use redb::{Database, ReadableTable as _, WriteTransaction};

use crate::{
    changes::{ALL, Changes},
    encoding::fault,
    postings::{decode_row_bitmap, encode_row_bitmap},
    tables::{self, POSTINGS, TableSpec},
};

const OPENING: &str = "opening a table";
const WRITING: &str = "writing the tables";

type Table<'t> = redb::Table<'t, &'static [u8], &'static [u8]>;

/// Writes `changes` to the tables. They are durable when this returns, unless the storage backend has deferred
/// writes. Returns by how many bytes the values grew.
pub(crate) fn write_changes_durably(database: &Database, changes: &Changes) -> Result<i64, Fault> {
    let transaction = begin_write_transaction(database)?;
    let mut growth = 0;
    for table in tables::ALL {
        let mut rows = changes.rows(table, ALL).peekable();
        if rows.peek().is_some() {
            let mut stored = open_table_for_write(&transaction, table, OPENING)?;
            for (key, value) in rows {
                growth += put_or_remove_row(&mut stored, key, value.as_deref())?;
            }
        }
    }
    let mut stored = open_table_for_write(&transaction, POSTINGS, OPENING)?;
    for (key, delta) in changes.with_numbers_as_bitmaps().deltas(ALL) {
        let before = stored.get(&**key).map_err(fault(WRITING))?;
        let before = before.map(|rows| decode_row_bitmap(rows.value()));
        let before = before.transpose()?.unwrap_or_default();
        let mut rows = before.clone();
        delta.apply(&mut rows);
        if rows != before {
            let rows = (!rows.is_empty())
                .then(|| encode_row_bitmap(rows))
                .transpose()?;
            growth += put_or_remove_row(&mut stored, key, rows.as_deref())?;
        }
    }
    drop(stored);
    commit_durably(transaction).map(|()| growth)
}

/// Opens a table for writing. `what` describes the operation in a fault.
pub(crate) fn open_table_for_write<'t>(
    transaction: &'t WriteTransaction,
    table: TableSpec,
    what: &'static str,
) -> Result<Table<'t>, Fault> {
    let stored = transaction.open_table(table.redb_definition());
    stored.map_err(fault(what))
}

/// Writes or removes a row, and returns by how many bytes its value grew.
fn put_or_remove_row(
    stored: &mut Table<'_>,
    key: &[u8],
    value: Option<&[u8]>,
) -> Result<i64, Fault> {
    let before = match value {
        Some(value) => stored.insert(key, value),
        None => stored.remove(key),
    };
    let before = before
        .map_err(fault(WRITING))?
        .map_or(0, |stored| stored.value().len());
    Ok(value.map_or(0, <[u8]>::len) as i64 - before as i64)
}

/// Begins a write transaction.
pub(crate) fn begin_write_transaction(database: &Database) -> Result<WriteTransaction, Fault> {
    database
        .begin_write()
        .map_err(fault("beginning a transaction"))
}

/// Commits durably, with redb's quick repair enabled so that the next start takes only milliseconds.
pub(crate) fn commit_durably(mut transaction: WriteTransaction) -> Result<(), Fault> {
    transaction.set_quick_repair(true);
    transaction.commit().map_err(fault("checkpointing"))
}
