//! Copies the intact rows of damaged tables into new tables, for a node that has neither peers nor a backup.
//!
//! A value is intact if its own checksum matches. Keys have no checksum, so a key is recomputed from its value where
//! possible. The indexes and the projects' usage are not read but rebuilt from the copied rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use glimpse_base::ImageId;
use glimpse_model::{
    image::{Image, Member, PendingDelete},
    query::Direction,
};
use glimpse_replication::Fault;
use redb::{Database, ReadableDatabase as _, ReadableTable as _, ReadableTableMetadata as _};

use crate::{
    changes::ALL,
    checkpoint,
    encoding::{append_checksum, decode_table_value, encode_table_value, fault, verify_checksum},
    postings::Posting,
    recount, repair,
    state::State,
    store::Store,
    tables::{
        self, DELETES_BY_IMAGE, FORMAT_KEY, IDS, MEMBERS, META, META_KEY, PENDING_DELETES,
        POSTINGS, RECORDS, TASK_INDEX, TASKS, TOMBSTONES, TableSpec, UPLOADS, USAGE, UploadState,
    },
    task::Task,
};

const FAULT_CONTEXT: &str = "copying the intact rows";

/// The tables that are rebuilt from the others.
const DERIVED_TABLES: [TableSpec; 5] = [IDS, POSTINGS, USAGE, TASK_INDEX, DELETES_BY_IMAGE];

/// The keys and values read from a table. This is not a map, because a damaged key may equal another key.
type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// What a rescue could not copy.
#[derive(Debug, Default)]
pub struct RescueLosses {
    /// The images that appear in the id index but have no intact record.
    pub images: Vec<ImageId>,
    /// The tables that lost rows, each with the number of rows lost. `None` means that the table could not be opened.
    pub tables: Vec<(&'static str, Option<u64>)>,
}

/// Fills the empty `store` from the tables at `damaged`. Opening that file may change it, so it must be a copy. Blocks,
/// and holds one table at a time in memory.
///
/// The ids of lost images stay reserved until [`release_lost_image_ids`]. Otherwise, replaying the log could accept a
/// command for such an id, such as a create, that was originally rejected.
pub(crate) fn copy_intact_rows(damaged: &Path, store: &mut Store) -> Result<RescueLosses, Fault> {
    let open = || {
        Database::builder()
            .set_check_integrity_on_open(false)
            .open(damaged)
    };
    let database = catch_panic(open)
        .ok_or_else(|| fault(FAULT_CONTEXT)("the file cannot be opened"))?
        .map_err(fault(FAULT_CONTEXT))?;

    let mut losses = RescueLosses::default();
    let copied = store.replace_tables(|transaction| {
        let mut rows_by_id = BTreeMap::new();
        for table in tables::ALL
            .into_iter()
            .filter(|table| !DERIVED_TABLES.contains(table))
        {
            let (rows, expected) = read_intact_rows(&database, table);
            if table == META && !rows.iter().any(|(key, _)| key == META_KEY) {
                return Err(fault(FAULT_CONTEXT)(
                    "the record of the last applied log entry is also damaged",
                ));
            }
            let mut stored = checkpoint::open_table_for_write(transaction, table, FAULT_CONTEXT)?;
            for (key, value) in rows {
                if let Some(key) = derive_table_key_from_value(table, key, &value, &mut rows_by_id)
                {
                    stored
                        .insert(&*key, &*value)
                        .map_err(fault(FAULT_CONTEXT))?;
                }
            }
            let found = stored.len().map_err(fault(FAULT_CONTEXT))?;
            let lost = expected.map(|expected| expected.saturating_sub(found));
            losses
                .tables
                .extend((lost != Some(0)).then_some((table.name, lost)));
        }

        let (ids, _) = read_intact_rows(&database, IDS);
        let copied = BTreeSet::from_iter(rows_by_id.into_values());
        let is_lost = |row: &[u8]| {
            tables::decode_id_index_row_number(row).is_ok_and(|row| !copied.contains(&row))
        };
        let lost = ids.into_iter().filter(|(_, row)| is_lost(row));
        losses.images = Vec::from_iter(lost.filter_map(|(id, _)| id.try_into().ok().map(ImageId)));
        Ok(())
    });

    catch_panic(|| drop(database));
    copied?;

    let view = store.reader().view();
    let mut rebuilt = view.state().clone();
    rebuild_derived_tables(view.state(), &mut rebuilt)?;
    drop(view);

    for id in &losses.images {
        rebuilt.put_row(TOMBSTONES, &id.0, Some(u64::MAX.to_be_bytes().into()));
    }
    store.adopt_changes(rebuilt);
    Ok(losses)
}

/// Frees the ids of the lost images, so that the operator can create them again and the reaper leaves their objects
/// alone.
pub(crate) fn release_lost_image_ids(store: &mut Store, losses: &RescueLosses) {
    let mut state = store.reader().view().state().clone();
    for id in &losses.images {
        state.put_row(TOMBSTONES, &id.0, None);
    }
    store.adopt_changes(state);
}

/// Runs `call` and returns `None` if it panics. redb may panic on a damaged page that it has not verified.
fn catch_panic<T>(call: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(call)).ok()
}

/// Returns the rows with an intact value, and how many rows the table should have. Iteration stops at a damaged page,
/// so in that case the table is also read backwards from its end.
fn read_intact_rows(database: &Database, table: TableSpec) -> (Rows, Option<u64>) {
    let mut rows = Rows::new();
    let mut expected = None;
    for is_backwards in [false, true] {
        let pass = || -> Result<bool, redb::Error> {
            let stored = database.begin_read()?.open_table(table.redb_definition())?;
            let count = *expected.insert(stored.len()?);
            let mut entries = stored.iter()?;
            for _ in 0..count {
                let entry = if is_backwards {
                    entries.next_back()
                } else {
                    entries.next()
                };
                let Some((key, value)) = entry.transpose()? else {
                    return Ok(false);
                };
                let key = key.value();
                let value = value.value();
                // Tombstones have no checksum. The format row is skipped because the new tables already have one.
                let is_format = table == META && key == FORMAT_KEY;
                if table == TOMBSTONES
                    || (!is_format && verify_checksum(FAULT_CONTEXT, value).is_ok())
                {
                    rows.push((key.to_vec(), value.to_vec()));
                }
            }
            Ok(true)
        };
        if matches!(catch_panic(pass), Some(Ok(true))) {
            break;
        }
    }
    (rows, expected)
}

/// Returns the key that `value` belongs under, or `None` if it does not decode or belongs to a lost image.
fn derive_table_key_from_value(
    table: TableSpec,
    key: Vec<u8>,
    value: &[u8],
    rows_by_id: &mut BTreeMap<ImageId, u32>,
) -> Option<Vec<u8>> {
    Some(match table {
        RECORDS => {
            let image: Image = decode_table_value(FAULT_CONTEXT, value).ok()?;
            rows_by_id.insert(image.id, image.row);
            tables::row_key(image.row).into()
        }
        MEMBERS => {
            let member: Member = decode_table_value(FAULT_CONTEXT, value).ok()?;
            tables::member_key(*rows_by_id.get(&member.image_id)?, &member.member_id)
        }
        PENDING_DELETES => {
            let pending: PendingDelete = decode_table_value(FAULT_CONTEXT, value).ok()?;
            pending.sequence.to_be_bytes().into()
        }
        TASKS => {
            let task: Task = decode_table_value(FAULT_CONTEXT, value).ok()?;
            task.sequence.to_be_bytes().into()
        }
        _ => key,
    })
}

/// Rebuilds the [`DERIVED_TABLES`] in `state` from the rescued rows in `copied`, and recomputes the global counters.
fn rebuild_derived_tables(copied: &State, state: &mut State) -> Result<(), Fault> {
    let mut owners = BTreeSet::new();
    for table in [RECORDS, MEMBERS, UPLOADS, PENDING_DELETES, TASKS] {
        for entry in copied.rows(table, ALL, Direction::Ascending)? {
            let (key, value) = entry?;
            for (index, key, value) in repair::missing_index_entries(state, table, &key, &value)? {
                state.put_row(index, &key, Some(value));
            }

            match table {
                RECORDS => {
                    let image: Image = decode_table_value(FAULT_CONTEXT, &value)?;
                    state.put_row(IDS, &image.id.0, Some(append_checksum(key.to_vec())));
                    // An intact record takes precedence over a tombstone, which has no checksum.
                    state.put_row(TOMBSTONES, &image.id.0, None);
                    state.changes_mut().update_indexes(None, Some(&image));
                    owners.insert(image.attributes.owner);
                }
                MEMBERS => {
                    let member: Member = decode_table_value(FAULT_CONTEXT, &value)?;
                    let set = Posting::member(&member.member_id, member.status);
                    let row = tables::row_from_member_key(&key)?;
                    state.changes_mut().set_row_in_index_bitmap(&set, row, true);
                }
                UPLOADS => {
                    let upload: UploadState = decode_table_value(FAULT_CONTEXT, &value)?;
                    owners.insert(upload.owner);
                }
                TASKS => {
                    let task: Task = decode_table_value(FAULT_CONTEXT, &value)?;
                    owners.insert(task.run.owner);
                }
                _ => {}
            }
        }
    }

    for owner in owners {
        let usage = recount::recompute_usage(state, owner.as_deref(), u64::MAX)?;
        let usage = usage.filter(|usage| *usage != tables::Usage::default());
        let value = usage.map(|usage| encode_table_value(&usage)).transpose()?;
        state.put_row(
            USAGE,
            &tables::owner_usage_table_key(owner.as_deref()),
            value,
        );
    }

    state.meta.counters = recount::recompute_counters(state)?;
    Ok(())
}
