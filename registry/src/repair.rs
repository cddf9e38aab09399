//! Detects and repairs missing lookup index entries for images, tasks and pending deletes, and rows whose parent record
//! is gone.
//!
//! The audit and the repair use the same checks, so a repair does nothing if the problem has disappeared since the
//! audit.

use glimpse_model::image::{Image, Member, PendingDelete};
use glimpse_replication::Fault;

use crate::{
    encoding::{append_checksum, decode_table_value, encode_table_value},
    postings::{Posting, bitmap_chunk_of_row},
    recount,
    state::State,
    tables::{
        self, DELETES_BY_IMAGE, IDS, MEMBERS, PENDING_DELETES, RECORDS, TASK_INDEX, TASKS,
        TOMBSTONES, TableSpec,
    },
    task::Task,
};

/// An index entry: the index table, the key and the value.
type IndexEntry = (TableSpec, Vec<u8>, Vec<u8>);

/// Returns the entry to add to the id index if it has none for this image. Returns `None` if the id points to another
/// row or has a tombstone, because there is no way to tell whether the record or the index is right.
pub(crate) fn missing_image_id_index_entry(
    state: &State,
    key: &[u8],
    image: &Image,
) -> Result<Option<IndexEntry>, Fault> {
    let id = image.id.0;
    let is_missing = key == tables::row_key(image.row)
        && state.row(IDS, &id)?.is_none()
        && state.row(TOMBSTONES, &id)?.is_none();
    Ok(is_missing.then(|| (IDS, id.to_vec(), append_checksum(key.to_vec()))))
}

/// Returns the index entries that should point to a row but are missing or wrong.
pub(crate) fn missing_index_entries(
    state: &State,
    table: TableSpec,
    key: &[u8],
    value: &[u8],
) -> Result<Vec<IndexEntry>, Fault> {
    let what = table.read_context;
    let wanted = match table {
        RECORDS => {
            let image: Image = decode_table_value(what, value)?;
            Vec::from_iter(missing_image_id_index_entry(state, key, &image)?)
        }
        TASKS => {
            let task: Task = decode_table_value(what, value)?;
            let sequence = encode_table_value(&task.sequence)?;
            let entry = |key| (TASK_INDEX, key, sequence.clone());
            tables::task_index_keys(&task).map(entry).into()
        }
        PENDING_DELETES => {
            let pending: PendingDelete = decode_table_value(what, value)?;
            let key = tables::pending_delete_key(pending.image_id, pending.sequence);
            vec![(DELETES_BY_IMAGE, key, Vec::new())]
        }
        _ => Vec::new(),
    };
    let mut missing = Vec::new();
    for (index, key, value) in wanted {
        if state.row(index, &key)?.as_deref() != Some(&*value) {
            missing.push((index, key, value));
        }
    }
    Ok(missing)
}

/// Returns true if an index entry or member row refers to a record that no longer exists. An image counts as gone only
/// if it has a tombstone; without one, its record may have been lost to damage.
pub(crate) fn is_orphaned(
    state: &State,
    table: TableSpec,
    key: &[u8],
    value: &[u8],
) -> Result<bool, Fault> {
    let what = table.read_context;
    let is_deleted = |id: &[u8], row| {
        Ok::<_, Fault>(
            state.row(TOMBSTONES, id)?.is_some()
                && recount::read_image_uncached(state, row)?.is_none_or(|image| image.id.0 != *id),
        )
    };
    Ok(match table {
        IDS => is_deleted(key, tables::decode_id_index_row_number(value)?)?,
        MEMBERS => {
            let member: Member = decode_table_value(what, value)?;
            is_deleted(&member.image_id.0, tables::row_from_member_key(key)?)?
        }
        TASK_INDEX => {
            let sequence: u64 = decode_table_value(what, value)?;
            let task: Option<Task> = state.decoded_row(TASKS, &sequence.to_be_bytes())?;
            task.is_none_or(|task| !tables::task_index_keys(&task).iter().any(|own| own == key))
        }
        DELETES_BY_IMAGE => {
            let sequence = key.last_chunk().copied().unwrap_or([0; 8]);
            let pending: Option<PendingDelete> = state.decoded_row(PENDING_DELETES, &sequence)?;
            pending.is_none_or(|delete| {
                tables::pending_delete_key(delete.image_id, delete.sequence) != key
            })
        }
        _ => false,
    })
}

/// Repairs one table row. See [`crate::upkeep::UpkeepCommand::Mend`].
pub(crate) fn reindex_or_drop_orphaned_row(
    state: &mut State,
    table: usize,
    key: &[u8],
) -> Result<(), Fault> {
    let Some(&table) = tables::ALL.get(table) else {
        return Ok(());
    };
    let Some(value) = state.row(table, key)? else {
        return Ok(());
    };
    for (index, key, value) in missing_index_entries(state, table, key, &value)? {
        state.put_row(index, &key, Some(value));
    }
    if is_orphaned(state, table, key, &value)? {
        state.put_row(table, key, None);
        if table == MEMBERS {
            let member: Member = decode_table_value(table.read_context, &value)?;
            let row = tables::row_from_member_key(key)?;
            let set = Posting::member(&member.member_id, member.status)
                .bitmap_chunk_table_key(bitmap_chunk_of_row(row));
            recount::rebuild_image_index_entries(state, row, Some(&set))?;
        }
    }
    Ok(())
}
