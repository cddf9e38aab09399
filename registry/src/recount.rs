//! Recomputes derived data (usage, counters and index entries) from the records, for audits and repairs.

use std::collections::BTreeSet;

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{image::Image, query::Direction};
use glimpse_replication::Fault;
use roaring::RoaringBitmap;

use crate::{
    changes::ALL,
    encoding::fault,
    indexing,
    postings::{Posting, bitmap_chunk_of_row},
    state::State,
    tables::{self, Counters, TableSpec, UploadState, Usage},
    task::Task,
};

/// Reads the image in a row, if any. Bypasses the record cache, which is meant for client reads.
pub(crate) fn read_image_uncached(state: &State, row: u32) -> Result<Option<Image>, Fault> {
    state.decoded_row(tables::RECORDS, &tables::row_key(row))
}

/// Recomputes an owner's usage. Returns `None` if the owner has more than `limit` images.
pub(crate) fn recompute_usage(
    state: &State,
    owner: Option<&str>,
    limit: u64,
) -> Result<Option<Usage>, Fault> {
    let mut rows = RoaringBitmap::new();
    for chunk in state.bitmap_chunks(&Posting::owner(owner), 0..=u16::MAX, Direction::Ascending)? {
        rows |= chunk?.1.rows()?;
    }
    if rows.len() > limit {
        return Ok(None);
    }
    let mut usage = Usage::default();
    for row in rows {
        if let Some(image) = read_image_uncached(state, row)?
            && image.attributes.owner.as_deref() == owner
        {
            usage.add_image(&image);
        }
    }
    for upload in state.scan_prefix::<UploadState>(tables::UPLOADS, &[])? {
        if upload.owner.as_deref() == owner {
            usage.add_upload(&upload.upload);
        }
    }
    for sequence in open_task_sequence_numbers(state)? {
        if let Some(task) = state.decoded_row::<Task>(tables::TASKS, &sequence.to_be_bytes())?
            && task.run.owner.as_deref() == owner
        {
            usage.add_task(&task);
        }
    }
    Ok(Some(usage))
}

fn open_task_sequence_numbers(state: &State) -> Result<Vec<u64>, Fault> {
    state.scan_prefix(tables::TASK_INDEX, &[tables::TASK_OPEN])
}

/// Recomputes the global counters from the tables.
pub(crate) fn recompute_counters(state: &State) -> Result<Counters, Fault> {
    let stored = state.meta.counters;
    let last_row = last_table_key(state, tables::RECORDS)?.map(u32::from_be_bytes);
    let next_row = last_row.map_or(0, |row| row.saturating_add(1));
    let last_sequence =
        last_table_key(state, tables::PENDING_DELETES)?.map_or(0, u64::from_be_bytes);
    Ok(Counters {
        time: stored.time,
        next_row: stored.next_row.max(next_row),
        last_sequence: stored.last_sequence.max(last_sequence),
        images: state.count(tables::RECORDS)?,
        open_tasks: open_task_sequence_numbers(state)?.len() as u64,
    })
}

fn last_table_key<const N: usize>(
    state: &State,
    table: TableSpec,
) -> Result<Option<[u8; N]>, Fault> {
    let last = state.rows(table, ALL, Direction::Descending)?.next();
    let last = last.transpose()?.map(|(key, _)| <[u8; N]>::try_from(&*key));
    last.transpose().map_err(fault(table.read_context))
}

/// Returns the keys of the index bitmaps that should contain a row, based on its image and members.
pub(crate) fn expected_index_keys_for_row(
    state: &State,
    row: u32,
) -> Result<BTreeSet<Posting>, Fault> {
    let members = tables::read_image_members(state, row)?.into_iter();
    let members = members.map(|member| Posting::member(&member.member_id, member.status));
    let own = read_image_uncached(state, row)?.map(|image| indexing::all_image_index_keys(&image));
    Ok(own.into_iter().flatten().chain(members).collect())
}

/// Rebuilds a row's bitmap entries. See [`crate::upkeep::UpkeepCommand::Reindex`].
pub(crate) fn rebuild_image_index_entries(
    state: &mut State,
    row: u32,
    stale: Option<&[u8]>,
) -> Result<(), Fault> {
    let wanted = expected_index_keys_for_row(state, row)?;
    let stale = stale.and_then(Posting::from_key);
    for posting in wanted
        .iter()
        .chain(&stale)
        .filter(|one| !one.is_numeric_bit_index())
    {
        let belongs = wanted.contains(posting);
        // Record only real changes. Opposite changes to a bitmap cancel out in memory, so a redundant addition would
        // make the next removal have no effect.
        let rows = state.bitmap(posting, bitmap_chunk_of_row(row))?.rows()?;
        if rows.contains(row) != belongs {
            state
                .changes_mut()
                .set_row_in_index_bitmap(posting, row, belongs);
        }
    }
    for (kind, number) in
        indexing::indexed_numeric_attributes(read_image_uncached(state, row)?.as_ref())
    {
        state.changes_mut().put_numeric_attribute(kind, row, number);
    }
    Ok(())
}

/// Returns the time of deletion from an image's tombstone.
pub(crate) fn read_image_deletion_time(
    state: &State,
    id: ImageId,
) -> Result<Option<Timestamp>, Fault> {
    let at = state.row(tables::TOMBSTONES, &id.0)?;
    let at = at.and_then(|at| <[u8; 8]>::try_from(&*at).ok());
    Ok(at.map(|at| Timestamp(u64::from_be_bytes(at))))
}

/// Returns true if the image was deleted earlier than `before` and has left nothing that a new image with the same id
/// would inherit.
pub(crate) fn may_purge_deleted_image(
    state: &State,
    id: ImageId,
    before: Timestamp,
) -> Result<bool, Fault> {
    let tasks = [&[tables::TASK_BY_IMAGE], &id.0[..]].concat();
    Ok(
        read_image_deletion_time(state, id)?.is_some_and(|at| at < before)
            && tables::pending_delete_sequences(state, id)?.is_empty()
            && state.row(tables::UPLOADS, &id.0)?.is_none()
            && state
                .scan_prefix::<u64>(tables::TASK_INDEX, &tasks)?
                .is_empty(),
    )
}
