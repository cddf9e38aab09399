//! The transactions of a node: one that catches up, one that adopts, and one that writes.

use std::{collections::BTreeSet, sync::Arc};

use glimpse_registry::{
    command::Envelope,
    image::Timestamp,
    mirror::{Draft, Halfway, Mark, Mirror},
    outcome::Outcome,
    record::Key,
};
use glimpse_replication::Clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Config,
    aside::Aside,
    connection::{Connection, Sees},
    error::{Error, Result},
    glance::{Changed, Loaded, Subjects},
    ledger::{self, Head, Place, Touch},
    reads,
};

/// How often commands are decided anew because rows were not as the mirror had them. Each time more of those are locked.
const MOST_DECISIONS: usize = 8;

/// Pages of the inbox in one transaction: each but the first is fetched while the one before is taken over.
const PAGES_AT_ONCE: usize = 6;

/// A mirror, and the connection that keeps it up to date.
pub(crate) struct Session {
    pub(crate) config: Config,
    pub(crate) db: Connection,
    pub(crate) mirror: Mirror,
    clock: Arc<dyn Clock>,
    /// Whose database it has to be.
    cluster_id: String,
    /// That of the mirror, for those who read.
    pub(crate) mark: Arc<Mutex<Mark>>,
    /// Records that are asked for at once: fewer after a connection was lost, since they may be too large to come in time.
    pub(crate) page: usize,
}

/// Commands on their way, over all tries.
pub(crate) struct Batch<'e> {
    commands: &'e [Envelope],
    /// See [`Subjects::of_changes`].
    thorough: bool,
    /// Commits that were asked for and not answered. One at most has happened.
    doubts: Vec<(Mark, Vec<Outcome>)>,
}

impl<'e> Batch<'e> {
    pub(crate) const fn new(commands: &'e [Envelope], thorough: bool) -> Self {
        Self {
            commands,
            thorough,
            doubts: Vec::new(),
        }
    }

    /// Whether it may have been committed.
    pub(crate) const fn is_in_doubt(&self) -> bool {
        !self.doubts.is_empty()
    }
}

impl Session {
    /// With the database of that cluster.
    pub(crate) fn new(
        config: &Config,
        cluster_id: &str,
        mirror: Mirror,
        clock: Arc<dyn Clock>,
    ) -> Result<Self> {
        Ok(Self {
            db: Connection::to(&config.target, config),
            mark: Arc::new(Mutex::new(mirror.mark()?)),
            config: config.clone(),
            mirror,
            clock,
            cluster_id: cluster_id.to_owned(),
            page: config.page,
        })
    }

    /// Ends a transaction that has failed.
    pub(crate) async fn recover(&mut self, error: &Error) {
        self.db.roll_back().await;
        if matches!(error, Error::Lost(_)) {
            self.page = self.page.div_ceil(4);
        }
    }

    /// Brings the mirror to what was committed before this call, by anybody. Takes no lock unless others have written.
    pub(crate) async fn refresh(&mut self, until: Option<Instant>) -> Result<()> {
        // This connection too may be to a primary that was demoted.
        reads::look(&mut self.db, false).await?;
        self.db.begin_snapshot().await?;
        let head = ledger::head(&mut self.db, false).await?;
        let is_touched = !ledger::inbox(&mut self.db, 1).await?.is_empty();
        self.follow(&head).await?;
        self.db.commit().await?;
        if is_touched {
            self.adopt(until).await?;
        }
        Ok(())
    }

    /// Takes over all that is in the inbox, some pages in each transaction. What is left at `until` is left to the next call.
    ///
    /// No row of Glance's is locked for it: Glance answers most deadlocks with 500.
    async fn adopt(&mut self, until: Option<Instant>) -> Result<()> {
        loop {
            self.db.begin(Sees::OneMoment).await?;
            // The moment is that of the first read behind this lock.
            let head = ledger::head(&mut self.db, true).await?;
            self.follow(&head).await?;
            // More than the history has would be too much for the nodes that follow.
            let most = (self.page * PAGES_AT_ONCE).min(self.page.max(self.config.history as usize));
            let touches = ledger::inbox(&mut self.db, most).await?;
            let is_last = touches.len() < most;
            let (draft, changed) = self.take_over(&touches).await?;
            let mark = self.advance(&head, &draft, &changed).await?;
            self.db.commit().await?;
            self.publish(draft, mark)?;
            if is_last {
                return Ok(());
            }
            if until.is_some_and(|until| until < Instant::now()) {
                return Err(Error::Busy);
            }
            (self.config.progress)("images taken over", self.mirror.view().image_count());
        }
    }

    /// A draft that has the rows of these as they are, and the keys of what that has changed. Takes them out of the inbox.
    async fn take_over(&mut self, touches: &[Touch]) -> Result<(Draft, BTreeSet<Key>)> {
        let draft = self.mirror.draft()?;
        let mut adopting = Aside::begin(|| Ok((draft, BTreeSet::new())));
        for page in touches.chunks(self.page) {
            let (rows, now) = (
                self.load(Subjects::of_inbox(page), false).await?,
                self.now(),
            );
            let (mut draft, mut changed) = adopting.end().await?;
            adopting = Aside::begin(move || {
                changed.extend(rows.adopt(&mut draft, now)?);
                Ok((draft, changed))
            });
            ledger::strike(&mut self.db, page).await?;
        }
        adopting.end().await
    }

    /// Applies commands behind all that was committed before this call, and gives their outcomes.
    pub(crate) async fn write(
        &mut self,
        batch: &mut Batch<'_>,
        until: Option<Instant>,
    ) -> Result<Vec<Outcome>> {
        let mut head = self.lock().await?;
        let mut last_touch = ledger::last_touch(&mut self.db).await?;
        // Once: what comes after that is no older than this call.
        if last_touch.is_some() && !batch.is_in_doubt() {
            self.db.roll_back().await;
            self.adopt(until).await?;
            head = self.lock().await?;
            last_touch = ledger::last_touch(&mut self.db).await?;
        }
        for (mark, outcomes) in &mut batch.doubts {
            if ledger::has(&mut self.db, *mark).await? {
                self.db.confirm().await?;
                self.db.roll_back().await;
                return Ok(std::mem::take(outcomes));
            }
        }
        let (mut draft, mut changed) = (self.mirror.draft()?, BTreeSet::new());
        let outcomes = self.decide(batch, &mut draft, &mut changed).await?;
        if !changed.is_empty() {
            ledger::strike_own(&mut self.db, last_touch).await?;
        }
        let mark = self.advance(&head, &draft, &changed).await?;
        if let Err(error) = self.db.commit().await {
            if matches!(error, Error::Lost(_) | Error::Refused(_)) && mark != head.mark {
                batch.doubts.push((mark, outcomes));
            }
            return Err(error);
        }
        self.publish(draft, mark)?;
        Ok(outcomes)
    }

    /// Begins a transaction in which this node is the one that writes, and has all that the others have.
    pub(crate) async fn lock(&mut self) -> Result<Head> {
        self.db.begin(Sees::EachCommit).await?;
        let head = ledger::head(&mut self.db, true).await?;
        self.follow(&head).await?;
        Ok(head)
    }

    /// Stores the records of a draft that have changed, if any have; the state that this is.
    async fn advance(
        &mut self,
        head: &Head,
        draft: &Draft,
        changed: &BTreeSet<Key>,
    ) -> Result<Mark> {
        if changed.is_empty() {
            return Ok(head.mark);
        }
        let mark = draft.mark(rand::random());
        let records = changed.iter().map(|key| Ok((key, draft.record(key)?)));
        let records = records.collect::<Result<Vec<_>>>()?;
        ledger::advance(&mut self.db, self.config.cipher.as_ref(), records, mark).await?;
        ledger::forget(&mut self.db, head, self.config.history).await?;
        Ok(mark)
    }

    /// Has the machine decide on rows that are locked, and stores what it has changed in Glance's tables.
    async fn decide(
        &mut self,
        batch: &Batch<'_>,
        draft: &mut Draft,
        changed: &mut BTreeSet<Key>,
    ) -> Result<Vec<Outcome>> {
        for _ in 0..MOST_DECISIONS {
            let (mut tried, mut outcomes, mut keys) = (draft.clone(), Vec::new(), BTreeSet::new());
            for command in batch.commands {
                let (outcome, touched) = tried.decide(command)?;
                outcomes.push(outcome);
                keys.extend(touched);
            }
            let change = |key: &Key| {
                Ok(Changed {
                    key: key.clone(),
                    before: draft.record(key)?,
                    after: tried.record(key)?,
                })
            };
            let changes = keys.iter().map(change).collect::<Result<Vec<_>>>()?;
            let rows = self
                .load(Subjects::of_changes(&changes, batch.thorough), true)
                .await?;
            // Somebody may have committed since the inbox was read.
            let newer = rows.adopt(draft, self.now())?;
            if !newer.is_empty() {
                changed.extend(newer);
                continue;
            }
            if !changes.is_empty() {
                let now = tried.view().time();
                rows.store(&mut self.db, &self.config, &changes, now)
                    .await?;
            }
            *draft = tried;
            changed.extend(keys);
            return Ok(outcomes);
        }
        Err(Error::Conflict("the rows keep changing".to_owned()))
    }

    pub(crate) async fn load(&mut self, subjects: Subjects, locked: bool) -> Result<Loaded> {
        Loaded::load(&mut self.db, self.config.cipher.as_ref(), subjects, locked).await
    }

    /// Brings the mirror to a head that stays as it is, by its lock or in a snapshot. Readers see all of that at once; the
    /// history bounds how much it is.
    pub(crate) async fn follow(&mut self, head: &Head) -> Result<()> {
        if head.cluster_id != self.cluster_id {
            let cause = "this is another database than the node began with";
            return Err(Error::Schema(cause.to_owned()));
        }
        crate::migrate::check_head(head, &self.config)?;
        let own = *self.mark.lock();
        if own.version == 0 && (self.mirror.applied() > 0 || head.mark.version > 0) {
            return self.fill(head).await;
        }
        if (own.version, own.stamp) == (head.mark.version, head.mark.stamp) {
            return Ok(());
        }
        self.may_go_on(head, own.version, own).await?;
        let (mut draft, mut place) = (self.mirror.draft()?, (own.version + 1, String::new()));
        // An export stores more records than it makes versions.
        let mut left = self.config.history.saturating_mul(2);
        while self.read_page(&mut draft, &mut place).await? {
            left = left.checked_sub(self.page as u64).ok_or(Error::Forgotten)?;
        }
        self.publish(draft, head.mark)
    }

    /// Reads all records into a mirror that had none, page by page, and goes on from there if it was broken off.
    async fn fill(&mut self, head: &Head) -> Result<()> {
        let (began, mut place) = match self.mirror.halfway()? {
            Some(Halfway { began, last, place }) => {
                self.may_go_on(head, began, last).await?;
                (began, place)
            }
            None => (head.mark.version, (0, String::new())),
        };
        loop {
            let mut draft = self.mirror.draft()?;
            if !self.read_page(&mut draft, &mut place).await? {
                return self.publish(draft, head.mark);
            }
            draft.pause(&Halfway {
                began,
                last: head.mark,
                place: place.clone(),
            })?;
            self.mirror.publish(draft)?;
            (self.config.progress)("images read", self.mirror.view().image_count());
        }
    }

    /// Whether the database still tells all that has happened `since` that version, and has the commit `seen`.
    async fn may_go_on(&mut self, head: &Head, since: u64, seen: Mark) -> Result<()> {
        if since < head.forgotten {
            return Err(Error::Forgotten);
        }
        if !ledger::has(&mut self.db, seen).await? {
            // The address may lead to the right server again.
            self.db.hang_up();
            let (has, seen) = (head.mark.version, seen.version);
            return Err(Error::WentBack { has, seen });
        }
        Ok(())
    }

    async fn read_page(&mut self, draft: &mut Draft, place: &mut Place) -> Result<bool> {
        let cipher = self.config.cipher.as_ref();
        let is_full = ledger::read_page(&mut self.db, cipher, draft, place, self.page).await?;
        self.db.confirm().await?;
        self.widen();
        Ok(is_full)
    }

    pub(crate) fn publish(&mut self, mut draft: Draft, mark: Mark) -> Result<()> {
        draft.reach(mark)?;
        self.mirror.publish(draft)?;
        *self.mark.lock() = mark;
        self.widen();
        Ok(())
    }

    /// After a page that has come in time.
    pub(crate) fn widen(&mut self) {
        self.page = (self.page + self.page.div_ceil(8)).min(self.config.page);
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp(0).plus(self.clock.wall())
    }
}
