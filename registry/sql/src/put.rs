//! Stores whole records past the machine: those of another registry, and the note that closes this one.

use glimpse_registry::{
    View,
    mirror::{Draft, Mark},
    moving::CLOSED,
    record::{Key, Record},
};

use crate::{
    error::Result,
    fence,
    glance::{Changed, Subjects},
    ledger,
    migrate::again,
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
        let is_sqlite = self.db.dialect() == Dialect::Sqlite;
        if is_sqlite {
            fence::lower(&mut self.db).await?;
        }
        let last_touch = ledger::last_touch(&mut self.db).await?;
        let rows = self
            .load(Subjects::of_changes(&changes, false), true)
            .await?;
        let cipher = self.config.cipher.as_ref();
        rows.store(&mut self.db, &self.config, &changes, mark.time)
            .await?;
        ledger::strike_own(&mut self.db, last_touch).await?;
        for change in &changes {
            draft.put(&change.key, change.after.clone(), mark.version)?;
        }
        // Nothing is forgotten here: versions jump, and a node that follows would seem far behind.
        let records = changes.iter().map(|it| (&it.key, it.after.clone()));
        ledger::advance(&mut self.db, cipher, records, mark).await?;
        if is_sqlite && is_closed(&draft)? {
            fence::raise(&mut self.db).await?;
        }
        self.db.commit().await?;
        self.publish(draft, mark)?;
        Ok(changes.len())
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

fn is_closed(draft: &Draft) -> Result<bool> {
    Ok(draft.view().note(CLOSED)?.is_some())
}
