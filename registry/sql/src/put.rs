//! Stores whole records in the database directly, bypassing the state machine. An export stores another registry's
//! records this way. Imports and exports also use it for the record that closes the database to writes.

use glimpse_registry::{
    View,
    mirror::Mark,
    moving::CLOSED,
    record::{Key, Record},
};

use crate::{
    error::Result,
    fence,
    glance::{
        LoadedRows, RecordChange, Subjects,
        soft_deleted::{MissingRow, SoftDeletedRows},
    },
    ledger::{self, EncodedRecords},
    migrate::retry_on_conflict,
    session::Session,
    soft_deleted,
    target::Dialect,
    writes::retry_transaction,
};

/// A key and the record to store under it. `None` deletes the record.
pub(crate) type Put = (Key, Option<Record>);

/// A check that runs while `glimpse_head` is locked, and fails if the registry must not be changed, as when another
/// import or export has taken the database over.
pub(crate) type Guard<'g> = &'g dyn Fn(&View) -> Result<()>;

/// Builds the [`Put`] that sets an internal key-value record, or deletes it if `text` is `None`.
pub(crate) fn build_key_value_record(key: &str, text: Option<&str>) -> Put {
    let record = text.map(str::to_owned).map(Record::Note);
    (Key::Note(key.to_owned()), record)
}

impl Session {
    /// Stores `records` and updates their rows in one transaction. Returns the number of records that changed.
    ///
    /// `source` holds the version and counters of the registry that the records come from. This registry's version, row
    /// numbers and sequence numbers continue from there.
    pub(crate) async fn put_records(
        &mut self,
        records: &[Put],
        source: Mark,
        guard: Guard<'_>,
    ) -> Result<usize> {
        retry_transaction(self, None, async |session| {
            session.write_records_once(records, source, guard).await
        })
        .await
    }

    async fn write_records_once(
        &mut self,
        records: &[Put],
        source: Mark,
        guard: Guard<'_>,
    ) -> Result<usize> {
        let head = self.begin_locked_transaction().await?;
        let mut draft = self.mirror.draft()?;
        let mut changes = Vec::new();
        for (key, after) in records {
            let (key, before, after) = (key.clone(), draft.record(key)?, after.clone());
            changes.extend((before != after).then_some(RecordChange { key, before, after }));
        }
        if changes.is_empty() {
            self.db.roll_back().await;
            return Ok(0);
        }
        guard(&draft.view())?;

        let own = head.mark;
        let mark = Mark {
            version: source.version.max(own.version + 1),
            stamp: rand::random(),
            time: source.time.max(own.time),
            newest: source.newest.max(own.newest),
            next_row: source.next_row.max(own.next_row),
            last_sequence: source.last_sequence.max(own.last_sequence),
        };

        let last_inbox_id = self.suspend_write_blocking_trigger().await?;
        let subjects = Subjects::from_changes(&changes, false);
        let rows = LoadedRows::load(&mut self.db, subjects, true).await?;
        rows.write_changes(&mut self.db, &self.config, &changes, mark.time)
            .await?;

        let mut records = EncodedRecords::new();
        for change in &changes {
            let encoded = change.after.as_ref().map(Record::encode).transpose()?;
            records.insert(change.key.clone(), encoded);
            draft.put(&change.key, change.after.clone(), mark.version)?;
        }
        // Do not prune the history here. The version can jump by a large step, so pruning would make a node that is
        // following the database appear too far behind.
        ledger::upsert_encoded_records(&mut self.db, records, mark.version).await?;
        ledger::write_commit_metadata(&mut self.db, mark).await?;

        self.restore_write_blocking_trigger(last_inbox_id, &draft.view())
            .await?;
        self.db.commit().await?;
        self.publish_draft(draft, mark)?;
        Ok(changes.len())
    }

    /// Stores soft-deleted rows in one transaction. Returns the rows that the database has rejected.
    pub(crate) async fn write_soft_deleted_rows<'r>(
        &mut self,
        saved: &'r [(Key, SoftDeletedRows)],
        guard: Guard<'_>,
    ) -> Result<Vec<MissingRow<'r>>> {
        let put = async |session: &mut Self| {
            session.begin_locked_transaction().await?;
            let view = session.mirror.view();
            guard(&view)?;
            let last_inbox_id = session.suspend_write_blocking_trigger().await?;
            let rejected = soft_deleted::restore_soft_deleted_rows(&mut session.db, saved).await?;
            session
                .restore_write_blocking_trigger(last_inbox_id, &view)
                .await?;
            session.db.commit().await.map(|()| rejected)
        };
        retry_transaction(self, None, put).await
    }

    /// Lets this transaction write Glance's tables, which in SQLite requires dropping the fence trigger. Returns the
    /// highest ID in the inbox.
    pub(crate) async fn suspend_write_blocking_trigger(&mut self) -> Result<Option<i64>> {
        if self.db.dialect() == Dialect::Sqlite {
            fence::drop_write_blocking_trigger(&mut self.db).await?;
        }
        ledger::last_inbox_id(&mut self.db).await
    }

    /// Removes this transaction's own inbox entries, and restores the fence trigger in SQLite if `view` shows the
    /// registry as closed.
    pub(crate) async fn restore_write_blocking_trigger(
        &mut self,
        last_inbox_id: Option<i64>,
        view: &View,
    ) -> Result<()> {
        ledger::delete_own_inbox_entries(&mut self.db, last_inbox_id).await?;
        if self.db.dialect() == Dialect::Sqlite && view.note(CLOSED)?.is_some() {
            fence::create_write_blocking_trigger(&mut self.db).await?;
        }
        Ok(())
    }

    /// Blocks Glance's writes. After this returns, everything that Glance has committed is either in the inbox or
    /// already in the records.
    pub(crate) async fn block_glance_writes(&mut self) -> Result<()> {
        retry_on_conflict(
            &mut self.db,
            &self.config,
            fence::create_write_blocking_trigger,
        )
        .await
    }

    /// Reopens the database, first to the nodes and then to Glance.
    pub(crate) async fn reopen_for_writes(&mut self, source: Mark, guard: Guard<'_>) -> Result<()> {
        self.put_records(&[build_key_value_record(CLOSED, None)], source, guard)
            .await?;
        retry_on_conflict(
            &mut self.db,
            &self.config,
            fence::drop_write_blocking_trigger,
        )
        .await
    }

    /// Brings the mirror up to date with everything committed before this call. There is no deadline.
    pub(crate) async fn catch_up(&mut self) -> Result<()> {
        retry_transaction(self, None, async |session| {
            session.refresh_mirror(None).await
        })
        .await
    }
}
