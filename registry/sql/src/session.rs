//! The three transactions of a node: one updates the mirror (the node's local copy of the records), one applies the
//! changes by other writers that `glimpse_inbox` lists, and one writes.
//!
//! Only the node that has locked the row of `glimpse_head` changes records. It makes the changes in a private copy of
//! the mirror (a draft), which it publishes after the commit.

use std::{collections::BTreeSet, sync::Arc};

use glimpse_base::{Timestamp, clock::Clock};
use glimpse_registry::{
    command::Envelope,
    mirror::{Draft, Halfway, Mark, Mirror},
    outcome::Outcome,
    record::{Key, Record},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Config,
    background::BackgroundWork,
    connection::{Connection, Isolation},
    error::{Error, Result},
    glance::{LoadedRows, RecordChange, Subjects},
    inbox::{self, BacklogReader},
    ledger::{self, EncodedRecords, Head, RecordCursor},
    migrate::check_migration_finished_and_compatible,
};

/// Maximum number of times that a batch of commands is evaluated. It is evaluated again when the rows that it affects
/// turn out to differ from the mirror, and each round locks more rows.
const MAX_EVALUATION_ROUNDS: usize = 8;

/// Number of pages of inbox entries or of a new mirror's records that go into one draft. A page is fetched while the
/// previous page is applied.
pub(crate) const PAGES_PER_DRAFT: usize = 6;

/// A node's local copy of the database's records (the mirror), and the connection that keeps it up to date.
pub(crate) struct Session {
    pub(crate) config: Config,
    pub(crate) db: Connection,
    pub(crate) mirror: Mirror,
    pub(crate) clock: Arc<dyn Clock>,
    /// The cluster that the database must belong to.
    pub(crate) cluster_id: String,
    /// The database version that the mirror has reached, shared with the thread that checks it for reads.
    pub(crate) mark: Arc<Mutex<Mark>>,
    /// Number of records fetched per query. It shrinks after a lost connection, because the records may be too large to
    /// arrive within the timeout.
    pub(crate) page_size: usize,
}

/// A batch of commands, with the state that is kept across retries.
pub(crate) struct Batch<'e> {
    commands: &'e [Envelope],
    /// Whether to look for existing rows of new records too. See [`Subjects::from_changes`].
    checks_new_rows: bool,
    /// Earlier attempts to commit this batch whose result is unknown, each with the outcomes of the commands. At most
    /// one of them has succeeded.
    uncertain_commits: Vec<(Mark, Vec<Outcome>)>,
    /// Whether the batch is known to have committed a change. Rejected commands, for example, make none.
    pub(crate) has_written: bool,
}

impl<'e> Batch<'e> {
    pub(crate) const fn new(commands: &'e [Envelope], checks_new_rows: bool) -> Self {
        Self {
            commands,
            checks_new_rows,
            uncertain_commits: Vec::new(),
            has_written: false,
        }
    }

    /// Returns true if an earlier attempt may have committed the batch.
    pub(crate) const fn may_have_committed(&self) -> bool {
        !self.uncertain_commits.is_empty()
    }
}

impl Session {
    /// Creates a session for the database of cluster `cluster_id`, without connecting.
    pub(crate) fn new(
        config: &Config,
        cluster_id: &str,
        mirror: Mirror,
        clock: Arc<dyn Clock>,
    ) -> Result<Self> {
        Ok(Self {
            db: Connection::new(&config.target, config),
            mark: Arc::new(Mutex::new(mirror.mark()?)),
            config: config.clone(),
            mirror,
            clock,
            cluster_id: cluster_id.to_owned(),
            page_size: config.page,
        })
    }

    /// Rolls back a failed transaction. After a lost connection, also reduces the page size.
    pub(crate) async fn roll_back_after_error(&mut self, error: &Error) {
        self.db.roll_back().await;
        if matches!(error, Error::Lost(_)) {
            self.page_size = self.page_size.div_ceil(4);
        }
    }

    /// Brings the mirror up to date with everything that any writer committed before this call. Takes no lock unless
    /// the inbox has entries.
    pub(crate) async fn refresh_mirror(&mut self, until: Option<Instant>) -> Result<()> {
        // Reconnect if this connection leads to a demoted primary.
        ledger::poll_database_version(&mut self.db, false).await?;
        self.db.begin_snapshot().await?;
        let head = ledger::read_last_commit(&mut self.db, false).await?;
        let has_inbox = !ledger::read_inbox(&mut self.db, 1).await?.is_empty();
        self.advance_mirror_to_commit(&head).await?;
        self.db.commit().await?;
        if has_inbox {
            self.apply_pending_external_changes(until).await?;
        }
        Ok(())
    }

    /// Applies all inbox entries to the records, several pages per transaction. Entries that remain at the deadline
    /// `until` are left for the next call.
    ///
    /// This normally locks none of Glance's rows, because a deadlock usually makes Glance respond with status 500.
    async fn apply_pending_external_changes(&mut self, until: Option<Instant>) -> Result<()> {
        let mut last_applied = None;
        let mut backlog_reader = BacklogReader::default();
        loop {
            self.db.begin(Isolation::RepeatableRead).await?;
            // The snapshot starts at the first read after this lock is taken.
            let head = ledger::read_last_commit(&mut self.db, true).await?;
            self.advance_mirror_to_commit(&head).await?;

            // Keep one commit within `registry.history` changes, or the other nodes would have to rebuild their
            // mirrors.
            let limit = (self.page_size * PAGES_PER_DRAFT)
                .min(self.page_size.max(self.config.history as usize));
            let entries = ledger::next_inbox_entries(&mut self.db, last_applied, limit).await?;
            last_applied = entries.last().map(|entry| entry.id);
            let is_last = entries.len() < limit;
            let reader = if is_last {
                None
            } else {
                backlog_reader
                    .begin_snapshot(&self.config, &mut self.db, &entries)
                    .await?
            };

            let draft = self.mirror.draft()?;
            let now = self.now();
            let applying = inbox::apply_inbox_entries(
                &mut self.db,
                reader,
                &entries,
                self.page_size,
                draft,
                now,
            );
            // Boxed, because this large future would be part of every read and write.
            let (mut draft, has_changes, lost) = Box::pin(applying).await?;
            Box::pin(self.restrict_reloaded_images(&mut draft, &entries, lost)).await?;

            let mark = self
                .record_commit_if_changed(&head, &draft, has_changes)
                .await?;
            self.db.commit().await?;
            self.publish_draft(draft, mark)?;

            if is_last || until.is_some_and(|until| until < Instant::now()) {
                backlog_reader.close().await;
                return if is_last { Ok(()) } else { Err(Error::Busy) };
            }
            (self.config.progress)("images loaded", self.mirror.view().image_count());
        }
    }

    /// Applies the batch after everything committed before this call, and returns the commands' outcomes.
    pub(crate) async fn commit_batch(
        &mut self,
        batch: &mut Batch<'_>,
        until: Option<Instant>,
    ) -> Result<Vec<Outcome>> {
        let mut head = self.begin_locked_transaction().await?;
        let mut last_inbox_id = ledger::last_inbox_id(&mut self.db).await?;
        // Apply the inbox only once. Entries that arrive later are concurrent with this write, which need not see them.
        if last_inbox_id.is_some() && !batch.may_have_committed() {
            self.db.roll_back().await;
            self.apply_pending_external_changes(until).await?;
            head = self.begin_locked_transaction().await?;
            last_inbox_id = ledger::last_inbox_id(&mut self.db).await?;
        }

        // An earlier attempt may have committed although it returned an error. If so, do not run the commands again.
        for (mark, outcomes) in &mut batch.uncertain_commits {
            if ledger::history_contains_commit(&mut self.db, *mark).await? {
                self.db.check_not_rolled_back().await?;
                self.db.roll_back().await;
                batch.has_written = true;
                return Ok(std::mem::take(outcomes));
            }
        }

        let mut draft = self.mirror.draft()?;
        let mut changed = BTreeSet::new();
        let outcomes = self
            .run_commands_and_write_rows(batch, &mut draft, &mut changed)
            .await?;
        if !changed.is_empty() {
            ledger::delete_own_inbox_entries(&mut self.db, last_inbox_id).await?;
        }

        let mut records = EncodedRecords::new();
        for key in changed {
            let record = draft.record(&key)?;
            records.insert(key, record.as_ref().map(Record::encode).transpose()?);
        }
        let has_changes = !records.is_empty();
        let version = draft.view().mark().version;
        ledger::upsert_encoded_records(&mut self.db, records, version).await?;
        let mark = self
            .record_commit_if_changed(&head, &draft, has_changes)
            .await?;

        if let Err(error) = self.db.commit().await {
            if matches!(error, Error::Lost(_) | Error::Refused(_)) && mark != head.mark {
                batch.uncertain_commits.push((mark, outcomes));
            }
            return Err(error);
        }
        batch.has_written = has_changes;
        self.publish_draft(draft, mark)?;
        Ok(outcomes)
    }

    /// Begins a write transaction, locks the head row so that no other node can write, and brings the mirror up to
    /// date.
    pub(crate) async fn begin_locked_transaction(&mut self) -> Result<Head> {
        self.db.begin(Isolation::ReadCommitted).await?;
        let head = ledger::read_last_commit(&mut self.db, true).await?;
        self.advance_mirror_to_commit(&head).await?;
        Ok(head)
    }

    /// Completes a commit whose records have been written, and returns the database's new version and counters. If
    /// nothing changed, returns those of `head`.
    pub(crate) async fn record_commit_if_changed(
        &mut self,
        head: &Head,
        draft: &Draft,
        has_changes: bool,
    ) -> Result<Mark> {
        if !has_changes {
            return Ok(head.mark);
        }
        let mark = draft.mark(rand::random());
        ledger::write_commit_metadata(&mut self.db, mark).await?;
        ledger::prune_commit_history(&mut self.db, head, self.config.history).await?;
        Ok(mark)
    }

    /// Runs the commands through the state machine, locks the affected rows, and writes the changes to Glance's tables.
    /// Starts over if the locked rows differ from the records.
    async fn run_commands_and_write_rows(
        &mut self,
        batch: &Batch<'_>,
        draft: &mut Draft,
        changed: &mut BTreeSet<Key>,
    ) -> Result<Vec<Outcome>> {
        for _ in 0..MAX_EVALUATION_ROUNDS {
            let mut trial = draft.clone();
            let mut outcomes = Vec::new();
            let mut keys = BTreeSet::new();
            for command in batch.commands {
                let (outcome, touched) = trial.decide(command)?;
                outcomes.push(outcome);
                keys.extend(touched);
            }

            let change = |key: &Key| {
                Ok(RecordChange {
                    key: key.clone(),
                    before: draft.record(key)?,
                    after: trial.record(key)?,
                })
            };
            let changes = keys.iter().map(change).collect::<Result<Vec<_>>>()?;
            let subjects = Subjects::from_changes(&changes, batch.checks_new_rows);
            let rows = LoadedRows::load(&mut self.db, subjects, true).await?;
            // Another writer may have changed these rows since the inbox was read. If so, take its changes and start
            // over.
            let newer = rows.apply_to_draft(draft, self.now())?;
            if !newer.is_empty() {
                changed.extend(newer.into_keys());
                continue;
            }

            if !changes.is_empty() {
                let now = trial.view().time();
                rows.write_changes(&mut self.db, &self.config, &changes, now)
                    .await?;
            }
            *draft = trial;
            changed.extend(keys);
            return Ok(outcomes);
        }
        Err(Error::Conflict("the rows keep changing".to_owned()))
    }

    /// Updates the mirror to the commit `head`. The caller must hold the head row's lock or be in a snapshot
    /// transaction. Readers see the whole update at once. `registry.history` limits its size.
    pub(crate) async fn advance_mirror_to_commit(&mut self, head: &Head) -> Result<()> {
        if head.cluster_id != self.cluster_id {
            let cause = "the database belongs to a different cluster than when this node started";
            return Err(Error::Schema(cause.to_owned()));
        }
        check_migration_finished_and_compatible(head, &self.config)?;
        let local = *self.mark.lock();
        if local.version == 0 && (self.mirror.applied() > 0 || head.mark.version > 0) {
            return self.load_all_records_into_mirror(head).await;
        }
        if (local.version, local.stamp) == (head.mark.version, head.mark.stamp) {
            return Ok(());
        }
        self.require_commit_in_history(head, local.version, local)
            .await?;
        let mut draft = self.mirror.draft()?;
        let mut cursor = (local.version + 1, String::new());
        // Limit the number of records as well as versions, because an export stores many records in one version.
        let mut left = self.config.history.saturating_mul(2);
        while self
            .read_record_page_into_draft(&mut draft, &mut cursor)
            .await?
        {
            left = left
                .checked_sub(self.page_size as u64)
                .ok_or(Error::Forgotten)?;
        }
        self.publish_draft(draft, head.mark)
    }

    /// Reads all records into an empty mirror, page by page. Resumes an earlier attempt that was interrupted.
    async fn load_all_records_into_mirror(&mut self, head: &Head) -> Result<()> {
        let (began, mut place) = match self.mirror.halfway()? {
            Some(Halfway { began, last, place }) => {
                self.require_commit_in_history(head, began, last).await?;
                (began, place)
            }
            None => (head.mark.version, (0, String::new())),
        };

        loop {
            // Read the first page separately, so that a failure without progress saves nothing.
            let mut page =
                ledger::read_record_page(&mut self.db, &mut place, self.page_size).await?;

            let mut draft = self.mirror.draft()?;
            let mut has_more = true;
            let mut failure = None;
            for number in 1..=PAGES_PER_DRAFT {
                has_more = page.len() == self.page_size;
                self.grow_page_size();
                let records = std::mem::take(&mut page);
                let applying = BackgroundWork::spawn(move || {
                    ledger::put_records_into_draft(&mut draft, records)?;
                    Ok(draft)
                });
                if has_more && number < PAGES_PER_DRAFT {
                    match ledger::read_record_page(&mut self.db, &mut place, self.page_size).await {
                        Ok(next) => page = next,
                        Err(error) => failure = Some(error),
                    }
                }
                draft = applying.join().await?;
                if !has_more || failure.is_some() {
                    break;
                }
            }

            if !has_more {
                return self.publish_draft(draft, head.mark);
            }
            draft.pause(&Halfway {
                began,
                last: head.mark,
                place: place.clone(),
            })?;
            self.mirror.publish(draft)?;
            // Fail only now, so that the next attempt resumes after the pages that did arrive.
            if let Some(error) = failure {
                return Err(error);
            }
            (self.config.progress)("images read", self.mirror.view().image_count());
        }
    }

    /// Fails unless the database's history reaches back to version `since` and contains the commit `seen`.
    async fn require_commit_in_history(
        &mut self,
        head: &Head,
        since: u64,
        seen: Mark,
    ) -> Result<()> {
        if since < head.history_start {
            return Err(Error::Forgotten);
        }
        // While a dump is being loaded, the head can be the dump's although the history is still the later one.
        if head.mark.version < seen.version
            || !ledger::history_contains_commit(&mut self.db, seen).await?
        {
            // The server lacks a commit that this node has seen. Disconnect, since a new connection may reach the right
            // one.
            self.db.disconnect();
            let has = head.mark.version;
            let seen = seen.version;
            return Err(Error::WentBack { has, seen });
        }
        Ok(())
    }

    async fn read_record_page_into_draft(
        &mut self,
        draft: &mut Draft,
        cursor: &mut RecordCursor,
    ) -> Result<bool> {
        let is_full =
            ledger::read_records_into_draft(&mut self.db, draft, cursor, self.page_size).await?;
        self.grow_page_size();
        Ok(is_full)
    }

    pub(crate) fn publish_draft(&mut self, mut draft: Draft, mark: Mark) -> Result<()> {
        draft.advance_to(mark)?;
        self.mirror.publish(draft)?;
        *self.mark.lock() = mark;
        self.grow_page_size();
        Ok(())
    }

    /// Grows the page size towards the configured value. Called after a page has arrived within the timeout.
    pub(crate) fn grow_page_size(&mut self) {
        self.page_size = (self.page_size + self.page_size.div_ceil(8)).min(self.config.page);
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp(0).plus(self.clock.wall())
    }
}
