//! Collects changes to a mirror, a node's local copy of the database. Readers see them once the draft is published.

use std::time::Duration;

use glimpse_base::Timestamp;
use glimpse_replication::{Fault, LogIndex};

use super::{Halfway, Mark};
use crate::{
    View,
    command::{Command, Envelope},
    encoding::fault,
    machine::{Change, decide},
    member_counts::MemberCounts,
    outcome::Outcome,
    postings::whole_seconds,
    record::{ImageRecord, Key, Record},
    state::State,
    tables::{Counters, HALFWAY_KEY, MARK_KEY, META},
    writer::{self, MachineState},
};

/// The clock skew tolerated from another service. An image created at most this far in the future advances state
/// machine time to its creation time.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);

/// A command on the event queue skips one version for this many changed records. The database keeps the rows of removed
/// records for a fixed number of versions, so it would otherwise keep thousands of rows for each.
const EVENT_RECORDS_PER_VERSION: u64 = 4;

/// A private copy of the tables with unpublished changes on top. Cheap to clone.
#[derive(Clone)]
pub struct Draft {
    pub(super) state: State,
    /// The creation time of the newest image that is not marked as out of order. See [`Mark::newest`].
    newest: Timestamp,
}

impl Draft {
    /// Starts a draft on any view. Only a draft of a mirror's view can be published.
    pub fn over(view: &View) -> Result<Self, Fault> {
        let state = view.state().clone();
        Ok(Self {
            newest: state
                .mirrored_database_version()?
                .unwrap_or_default()
                .newest,
            state,
        })
    }

    /// Returns a view that includes the draft's changes.
    pub fn view(&self) -> View {
        View::new(self.state.clone())
    }

    /// Returns the record with this key.
    pub fn record(&self, key: &Key) -> Result<Option<Record>, Fault> {
        self.state.record(key)
    }

    /// Applies a command to the draft, under the next version number. Returns the outcome and the keys of the changed
    /// records.
    pub fn decide(&mut self, envelope: &Envelope) -> Result<(Outcome, Vec<Key>), Fault> {
        let version = self.state.meta.applied + 1;
        let state = MachineState {
            state: &self.state,
            dedup: None,
            // A draft may be discarded, so it keeps no counts between commands.
            member_counts: &MemberCounts::default(),
        };
        let (changes, outcome) = decide(&state, version, envelope)?;
        self.state.remember_deleted_pagination_markers(&changes);
        let keys: Vec<Key> = changes.iter().filter_map(Change::key).collect();
        for change in changes {
            if let Change::PutImage {
                before: None,
                after,
            } = &change
            {
                self.newest = after.created_at;
            }
            self.apply_change(change)?;
        }
        // Only a rewind lowers the time.
        self.newest = self.newest.min(self.state.meta.counters.time);
        if !keys.is_empty() {
            let skipped = if matches!(envelope.command, Command::Events(_)) {
                keys.len() as u64 / EVENT_RECORDS_PER_VERSION
            } else {
                0
            };
            self.state.meta.applied = version + skipped;
        }
        Ok((outcome, keys))
    }

    pub(super) fn apply_change(&mut self, change: Change) -> Result<(), Fault> {
        writer::apply_change(&mut self.state, change)
    }

    /// Applies a change that another service, such as Glance, made to a record in the database, and gives it the next
    /// version number. Returns false if the record is unchanged.
    ///
    /// Row numbers, sequence numbers and versions in `record` must be those of the existing record; for a new record
    /// they are arbitrary. `now` is this node's wall-clock time.
    pub fn adopt(
        &mut self,
        key: &Key,
        record: Option<Record>,
        now: Timestamp,
    ) -> Result<bool, Fault> {
        let before = self.record(key)?;
        if before == record {
            return Ok(false);
        }
        self.adopt_change(key, before, record, now).map(|_| true)
    }

    /// Does the work of [`Draft::adopt`] for a caller that has read the current record, `before`, and found that it
    /// differs. Returns the new record with its version, encoded as by [`Record::encode`].
    pub fn adopt_change(
        &mut self,
        key: &Key,
        before: Option<Record>,
        mut record: Option<Record>,
        now: Timestamp,
    ) -> Result<Option<Vec<u8>>, Fault> {
        debug_assert!(before == self.record(key)?, "`before` is out of date");
        let version = self.state.meta.applied + 1;
        match &mut record {
            Some(Record::Image(after)) => {
                let before = before.as_ref().and_then(Record::image);
                self.assign_row_and_version(before, after, version, now)?;
            }
            Some(Record::Task(task)) if before.is_none() => task.sequence = version,
            Some(Record::Namespace(namespace, definitions)) => {
                namespace.version = version;
                let known = before.as_ref().and_then(Record::namespace);
                let known = known.map_or(&[][..], |(_, definitions)| definitions);
                for one in definitions.iter_mut().filter(|one| !known.contains(one)) {
                    one.1.version = version;
                }
            }
            Some(_) | None => {}
        }
        let encoded = record.as_ref().map(Record::encode).transpose()?;
        self.replace(key, before, record, version)?;
        Ok(encoded)
    }

    /// Assigns a version to an image that another service wrote, and a row number if the image is new. Rows are
    /// normally in creation order, so an image whose creation time breaks that order is marked as out of order.
    fn assign_row_and_version(
        &mut self,
        before: Option<&ImageRecord>,
        after: &mut ImageRecord,
        version: LogIndex,
        now: Timestamp,
    ) -> Result<(), Fault> {
        let Some(image) = &mut after.image else {
            return Ok(());
        };
        if let Some(known) = before.and_then(|before| before.image.as_ref()) {
            after.out_of_order |=
                whole_seconds(known.created_at) != whole_seconds(image.created_at);
            if known != image {
                image.version = version;
            }
            return Ok(());
        }
        let counters = &mut self.state.meta.counters;
        (image.row, image.version) = (counters.next_row, version);
        let next_row = image.row.checked_add(1);
        counters.next_row =
            next_row.ok_or_else(|| fault("loading an image from the database")("out of rows"))?;
        after.out_of_order = whole_seconds(image.created_at) < whole_seconds(self.newest)
            || image.created_at > now.plus(MAX_CLOCK_SKEW);
        if !after.out_of_order {
            self.newest = self.newest.max(image.created_at);
            counters.time = counters.time.max(image.created_at);
        }
        Ok(())
    }

    /// Returns the version, time and counters of the draft's current state as a `Mark` with the random value `stamp`.
    pub fn mark(&self, stamp: i64) -> Mark {
        Mark {
            stamp,
            newest: self.newest,
            ..self.view().mark()
        }
    }

    /// Saves the progress of a new mirror's initial load.
    pub fn pause(&mut self, halfway: &Halfway) -> Result<(), Fault> {
        self.state.put_encoded_row(META, HALFWAY_KEY, halfway)
    }

    /// Records that the draft has all records of the database state `mark`.
    pub fn advance_to(&mut self, mark: Mark) -> Result<(), Fault> {
        // Commands that changed no record have advanced only this mirror's time. Keep that, except after a rewind.
        let previous = self.state.mirrored_database_version()?.unwrap_or_default();
        let time = if mark.time < previous.time {
            mark.time
        } else {
            self.state.meta.counters.time.max(mark.time)
        };

        let meta = &mut self.state.meta;
        meta.applied = mark.version;
        meta.counters = Counters {
            time,
            next_row: mark.next_row,
            last_sequence: mark.last_sequence,
            ..meta.counters
        };
        self.newest = mark.newest;
        if self.state.row(META, MARK_KEY)?.is_none() {
            self.state.put_row(META, HALFWAY_KEY, None);
        }
        self.state.put_encoded_row(META, MARK_KEY, &mark)
    }
}
