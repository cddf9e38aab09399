//! Connects the pure state machine to the tables: gives it read access to the state, and applies the changes that it
//! produces.

use std::sync::Arc;

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Image, Member},
    import::TaskId,
};
use glimpse_replication::{Fault, LogIndex, planted::is_planted};

use crate::{
    View,
    cluster::Cluster,
    command::CommandId,
    dedup::DedupIndex,
    encoding::{append_checksum, encode_table_value, fault},
    machine::{Change, MetadefView, Outbox, StateView},
    member_counts::MemberCounts,
    outcome::Remembered,
    postings::Posting,
    recount,
    registry::membership,
    repair, rewind,
    state::State,
    tables::{self, CLOSED, Counters, UploadState, Usage},
    task::Task,
    totals::RunningTotals,
};

/// Applies one change to the tables.
pub(crate) fn apply_change(state: &mut State, change: Change) -> Result<(), Fault> {
    match change {
        Change::PutImage { before, after } => {
            let key = tables::row_key(after.row);
            state.put_encoded_row(tables::RECORDS, &key, &*after)?;
            RunningTotals::update(&mut state.totals, before.as_deref(), Some(&after));
            if before.is_none() {
                let entry = append_checksum(key.to_vec());
                state.put_row(tables::IDS, &after.id.0, Some(entry));
            }
            state
                .changes_mut()
                .update_indexes(before.as_deref(), Some(&after));
        }
        Change::RemoveImage { image, members, at } => {
            for member in &members {
                remove_member(state, image.row, member);
            }
            state.put_row(tables::RECORDS, &tables::row_key(image.row), None);
            RunningTotals::update(&mut state.totals, Some(&image), None);
            state.put_row(tables::IDS, &image.id.0, None);
            let at = at.0.to_be_bytes().to_vec();
            state.put_row(tables::TOMBSTONES, &image.id.0, Some(at));
            if !is_planted("indexes keep what was deleted") {
                state.changes_mut().update_indexes(Some(&image), None);
            }
        }

        Change::PutMember { row, before, after } => {
            if let Some(before) = before {
                let posting = Posting::member(&before.member_id, before.status);
                state
                    .changes_mut()
                    .set_row_in_index_bitmap(&posting, row, false);
            }
            let posting = Posting::member(&after.member_id, after.status);
            state
                .changes_mut()
                .set_row_in_index_bitmap(&posting, row, true);
            let key = tables::member_key(row, &after.member_id);
            state.put_encoded_row(tables::MEMBERS, &key, &after)?;
        }
        Change::RemoveMember { row, member } => remove_member(state, row, &member),

        Change::PutUpload(id, upload) => state.put_encoded_row(tables::UPLOADS, &id.0, &upload)?,
        Change::RemoveUpload(id) => state.put_row(tables::UPLOADS, &id.0, None),

        Change::PutTask { before, after } => {
            // Remove the old task first, because the new one may use the same keys.
            if let Some(before) = before {
                remove_task(state, &before);
            }
            let sequence = encode_table_value(&after.sequence)?;
            for key in tables::task_index_keys(&after) {
                state.put_row(tables::TASK_INDEX, &key, Some(sequence.clone()));
            }
            let key = after.sequence.to_be_bytes();
            state.put_encoded_row(tables::TASKS, &key, &after)?;
        }
        Change::RemoveTask(task) => remove_task(state, &task),

        Change::PutUsage(owner, usage) => {
            let value = (usage != Usage::default()).then(|| encode_table_value(&usage));
            let key = tables::owner_usage_table_key(owner.as_deref());
            state.put_row(tables::USAGE, &key, value.transpose()?);
        }

        Change::PutPendingDelete(pending) => {
            let key = tables::pending_delete_key(pending.image_id, pending.sequence);
            state.put_row(tables::DELETES_BY_IMAGE, &key, Some(Vec::new()));
            let key = pending.sequence.to_be_bytes();
            state.put_encoded_row(tables::PENDING_DELETES, &key, &pending)?;
        }
        Change::RemovePendingDelete(sequence) => {
            if let Some(pending) = tables::read_pending_delete(state, sequence)? {
                let key = tables::pending_delete_key(pending.image_id, sequence);
                state.put_row(tables::DELETES_BY_IMAGE, &key, None);
                state.put_row(tables::PENDING_DELETES, &sequence.to_be_bytes(), None);
            }
        }

        Change::Metadef(change) => state.apply_metadef_change(change)?,
        Change::PutCluster(cluster) => {
            state.put_encoded_row(tables::META, tables::CLUSTER_KEY, &cluster)?;
        }
        Change::PutNote(key, note) => {
            if key == CLOSED {
                state.closed = note.as_deref().map(Into::into);
            }
            state
                .outbox
                .update_from_stored_record(&key, note.as_deref())?;
            let note = note.as_ref().map(encode_table_value).transpose()?;
            state.put_row(tables::META, &tables::note_key(&key), note);
        }

        Change::Reindex(row, stale) => {
            recount::rebuild_image_index_entries(state, row, stale.as_deref())?
        }
        Change::Mend(table, key) => repair::reindex_or_drop_orphaned_row(state, table, &key)?,
        Change::RemoveTombstone(id) => state.put_row(tables::TOMBSTONES, &id.0, None),

        Change::PutCounters(counters) => state.meta.counters = counters,
        // Only `Store` has a deduplication history, and it records the outcome there itself.
        Change::Remember(..) => {}
    }

    Ok(())
}

fn remove_member(state: &mut State, row: u32, member: &Member) {
    let posting = Posting::member(&member.member_id, member.status);
    state
        .changes_mut()
        .set_row_in_index_bitmap(&posting, row, false);
    let key = tables::member_key(row, &member.member_id);
    state.put_row(tables::MEMBERS, &key, None);
}

fn remove_task(state: &mut State, task: &Task) {
    for key in tables::task_index_keys(task) {
        state.put_row(tables::TASK_INDEX, &key, None);
    }
    state.put_row(tables::TASKS, &task.sequence.to_be_bytes(), None);
}

/// Everything that the state machine reads: the tables and the deduplication history.
pub(crate) struct MachineState<'s> {
    pub(crate) state: &'s State,
    /// `None` for a database, which detects a repeated command by checking whether its transaction has committed.
    pub(crate) dedup: Option<&'s DedupIndex>,
    pub(crate) member_counts: &'s MemberCounts,
}

impl StateView for MachineState<'_> {
    fn counters(&self) -> Counters {
        self.state.meta.counters
    }

    fn rewind(&self, to: Timestamp, index: LogIndex) -> Result<(Vec<Change>, bool), Fault> {
        let view = View::new(self.state.clone());
        rewind::next_changes(&view, to, index).map_err(fault("rewinding the time"))
    }

    fn is_database(&self) -> bool {
        self.dedup.is_none()
    }

    fn closed(&self) -> Option<&str> {
        self.state.closed.as_deref()
    }

    fn remembered(&self, id: CommandId) -> Result<Option<Remembered>, Fault> {
        match self.dedup {
            Some(dedup) => dedup.find_outcome(self.state, id),
            None => Ok(membership::is_outdated(id, self)?.then_some(Remembered::Done)),
        }
    }

    fn image(&self, id: ImageId) -> Result<Option<Arc<Image>>, Fault> {
        let row = tables::find_row_number(self.state, id)?;
        row.map(|row| tables::record(self.state, row)).transpose()
    }

    fn deleted(&self, id: ImageId) -> Result<bool, Fault> {
        tables::has_tombstone(self.state, id)
    }

    fn member(&self, row: u32, member: &str) -> Result<Option<Member>, Fault> {
        tables::find_member(self.state, row, member)
    }

    fn members(&self, row: u32) -> Result<Vec<Member>, Fault> {
        tables::read_image_members(self.state, row)
    }

    fn member_count(&self, row: u32) -> Result<u64, Fault> {
        self.member_counts.get(self.state, row)
    }

    fn upload(&self, id: ImageId) -> Result<Option<UploadState>, Fault> {
        self.state.decoded_row(tables::UPLOADS, &id.0)
    }

    fn is_leaving(&self, id: ImageId, store: &str) -> Result<bool, Fault> {
        tables::has_pending_delete(self.state, id, store)
    }

    fn task(&self, id: TaskId) -> Result<Option<Task>, Fault> {
        tables::find_task(self.state, id)
    }

    fn usage(&self, owner: Option<&str>) -> Result<Usage, Fault> {
        tables::read_owner_usage(self.state, owner)
    }

    fn metadefs(&self) -> &dyn MetadefView {
        self.state
    }

    fn cluster(&self) -> Result<Cluster, Fault> {
        tables::read_cluster_record(self.state)
    }

    fn recounted_usage(&self, owner: Option<&str>, limit: u64) -> Result<Option<Usage>, Fault> {
        recount::recompute_usage(self.state, owner, limit)
    }

    fn recounted_totals(&self) -> Result<Counters, Fault> {
        recount::recompute_counters(self.state)
    }

    fn has_note(&self, key: &str) -> Result<bool, Fault> {
        let note = self.state.row(tables::META, &tables::note_key(key))?;
        Ok(note.is_some())
    }

    fn may_purge(&self, id: ImageId, before: Timestamp) -> Result<bool, Fault> {
        recount::may_purge_deleted_image(self.state, id, before)
    }

    fn outbox(&self) -> &Outbox {
        &self.state.outbox
    }

    fn note(&self, key: &str) -> Result<Option<String>, Fault> {
        self.state.decoded_row(tables::META, &tables::note_key(key))
    }
}
