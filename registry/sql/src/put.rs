//! Stores whole records past the machine: those of another registry, and the note that closes this one.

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
        Changed, Subjects,
        remains::{Lack, Remains},
    },
    ledger,
    migrate::again,
    remains,
    session::Session,
    target::Dialect,
    writes::insist,
};

/// A record under its key; `None`: there is to be none.
pub(crate) type Put = (Key, Option<Record>);

/// Says of the registry as it is under the lock whether it may be changed: another command may have taken it meanwhile.
pub(crate) type Guard<'g> = &'g dyn Fn(&View) -> Result<()>;

/// A note as a record.
pub(crate) fn note(key: &str, text: Option<&str>) -> Put {
    (
        Key::Note(key.to_owned()),
        text.map(str::to_owned).map(Record::Note),
    )
}

impl Session {
    /// Makes records and rows these, in one transaction; how many were others. `of`: the state of the registry that they are
    /// of, whose versions, rows and sequences this one goes on behind.
    pub(crate) async fn put(
        &mut self,
        records: &[Put],
        of: Mark,
        guard: Guard<'_>,
    ) -> Result<usize> {
        insist(self, None, async |it| it.try_put(records, of, guard).await).await
    }

    async fn try_put(&mut self, records: &[Put], of: Mark, guard: Guard<'_>) -> Result<usize> {
        let head = self.lock().await?;
        let (mut draft, mut changes) = (self.mirror.draft()?, Vec::new());
        for (key, after) in records {
            let (key, before, after) = (key.clone(), draft.record(key)?, after.clone());
            changes.extend((before != after).then_some(Changed { key, before, after }));
        }
        if changes.is_empty() {
            self.db.roll_back().await;
            return Ok(0);
        }
        guard(&draft.view())?;
        let own = head.mark;
        let mark = Mark {
            version: of.version.max(own.version + 1),
            stamp: rand::random(),
            time: of.time.max(own.time),
            newest: of.newest.max(own.newest),
            next_row: of.next_row.max(own.next_row),
            last_sequence: of.last_sequence.max(own.last_sequence),
        };
        let last_touch = self.pass_fence().await?;
        let rows = self
            .load(Subjects::of_changes(&changes, false), true)
            .await?;
        let cipher = self.config.cipher.as_ref();
        rows.store(&mut self.db, &self.config, &changes, mark.time)
            .await?;
        for change in &changes {
            draft.put(&change.key, change.after.clone(), mark.version)?;
        }
        // Nothing is forgotten here: versions jump, and a node that follows would seem far behind.
        let records = changes.iter().map(|it| (&it.key, it.after.clone()));
        ledger::advance(&mut self.db, cipher, records, mark).await?;
        self.leave_fence(last_touch, &draft.view()).await?;
        self.db.commit().await?;
        self.publish(draft, mark)?;
        Ok(changes.len())
    }

    /// Stores deleted rows, in one transaction; those that the database has not taken.
    pub(crate) async fn put_remains<'r>(
        &mut self,
        kept: &'r [(Key, Remains)],
        guard: Guard<'_>,
    ) -> Result<Vec<Lack<'r>>> {
        let put = async |it: &mut Self| {
            it.lock().await?;
            let view = it.mirror.view();
            guard(&view)?;
            let last_touch = it.pass_fence().await?;
            let left = remains::restore(&mut it.db, it.config.cipher.as_ref(), kept).await?;
            it.leave_fence(last_touch, &view).await?;
            it.db.commit().await.map(|()| left)
        };
        insist(self, None, put).await
    }

    /// Lets this transaction write Glance's tables, also in SQLite. Gives the last row of the inbox.
    async fn pass_fence(&mut self) -> Result<Option<i64>> {
        if self.db.dialect() == Dialect::Sqlite {
            fence::lower(&mut self.db).await?;
        }
        ledger::last_touch(&mut self.db).await
    }

    /// Leaves no trace of that, where the registry is now as `view` has it.
    async fn leave_fence(&mut self, last_touch: Option<i64>, view: &View) -> Result<()> {
        ledger::strike_own(&mut self.db, last_touch).await?;
        if self.db.dialect() == Dialect::Sqlite && view.note(CLOSED)?.is_some() {
            fence::raise(&mut self.db).await?;
        }
        Ok(())
    }

    /// Shuts Glance out. Once this returns, all that it has committed is in the inbox or adopted.
    pub(crate) async fn fence(&mut self) -> Result<()> {
        self.db.connect().await?;
        again(&mut self.db, &self.config, fence::raise).await
    }

    /// Lets the nodes in, and then Glance.
    pub(crate) async fn open(&mut self, of: Mark, guard: Guard<'_>) -> Result<()> {
        self.put(&[note(CLOSED, None)], of, guard).await?;
        again(&mut self.db, &self.config, fence::lower).await
    }

    /// Brings the mirror to what was committed before this call, however long that takes.
    pub(crate) async fn catch_up(&mut self) -> Result<()> {
        insist(self, None, async |it| it.refresh(None).await).await
    }
}
