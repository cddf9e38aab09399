//! Changes of a mirror that nobody sees yet.

use std::time::Duration;

use glimpse_replication::{Fault, LogIndex};

use super::{Halfway, Mark};
use crate::{
    View,
    command::Envelope,
    encoding::{encode, fault},
    image::Timestamp,
    machine::{Change, decide},
    memory::Memory,
    outcome::Outcome,
    postings::seconds,
    record::{ImageRecord, Key, Record},
    state::State,
    tables::{Counters, HALFWAY_KEY, MARK_KEY, META},
    writer::{self, Present},
};

/// An image that another service has made so far in the future at most moves the machine's time there.
const CLOCKS_DIFFER: Duration = Duration::from_secs(5);

/// The tables with changes over them; cheap to clone.
#[derive(Clone)]
pub struct Draft {
    pub(super) state: State,
    /// Stays empty: a database can be asked whether it has committed.
    memory: Memory,
    /// See [`Mark::newest`].
    newest: Timestamp,
}

impl Draft {
    /// One over any tables. Only that of a mirror can be published.
    pub fn over(view: &View) -> Result<Self, Fault> {
        let state = view.state().clone();
        Ok(Self {
            memory: Memory::empty(),
            newest: state.mark()?.unwrap_or_default().newest,
            state,
        })
    }

    pub(super) fn into_state(self) -> State {
        self.state
    }

    /// As it is now.
    pub fn view(&self) -> View {
        View::new(self.state.clone())
    }

    /// The record under a key.
    pub fn record(&self, key: &Key) -> Result<Option<Record>, Fault> {
        self.state.record(key)
    }

    /// Has the machine decide on a command, as the next version. Gives the keys of the records that it has changed.
    pub fn decide(&mut self, envelope: &Envelope) -> Result<(Outcome, Vec<Key>), Fault> {
        let version = self.state.meta().applied + 1;
        let present = Present {
            state: &self.state,
            memory: &self.memory,
        };
        let (changes, outcome) = decide(&present, version, envelope)?;
        let keys: Vec<Key> = changes.iter().filter_map(Change::key).collect();
        for change in changes {
            if let Change::PutImage {
                before: None,
                after,
            } = &change
            {
                self.newest = after.created_at;
            }
            self.carry_out(change)?;
        }
        if !keys.is_empty() {
            self.state.meta_mut().applied = version;
        }
        Ok((outcome, keys))
    }

    pub(super) fn carry_out(&mut self, change: Change) -> Result<(), Fault> {
        match matches!(change, Change::Remember(..)) {
            true => Ok(()),
            false => writer::carry_out(&mut self.state, &mut self.memory, 0, change),
        }
    }

    /// Takes over what another service has made of a record, as the next version; whether that is a change. Rows,
    /// sequences and versions in `record` are those of before, or anything where there was none. `now`: by this node's clock.
    pub fn adopt(
        &mut self,
        key: &Key,
        mut record: Option<Record>,
        now: Timestamp,
    ) -> Result<bool, Fault> {
        let before = self.record(key)?;
        if before == record {
            return Ok(false);
        }
        let version = self.state.meta().applied + 1;
        match &mut record {
            Some(Record::Image(after)) => {
                let before = before.as_ref().and_then(Record::image);
                self.place(before, after, version, now)?;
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
        self.put(key, record, version)?;
        Ok(true)
    }

    /// Gives an image its version, and its row if it is new.
    fn place(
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
            after.out_of_order |= seconds(known.created_at) != seconds(image.created_at);
            if known != image {
                image.version = version;
            }
            return Ok(());
        }
        let counters = &mut self.state.meta_mut().counters;
        (image.row, image.version) = (counters.next_row, version);
        let next_row = image.row.checked_add(1);
        counters.next_row = next_row.ok_or_else(|| fault("adopting an image")("out of rows"))?;
        after.out_of_order = seconds(image.created_at) < seconds(self.newest)
            || image.created_at > now.plus(CLOCKS_DIFFER);
        if !after.out_of_order {
            self.newest = self.newest.max(image.created_at);
            counters.time = counters.time.max(image.created_at);
        }
        Ok(())
    }

    /// The state that it is, under that stamp.
    pub fn mark(&self, stamp: i64) -> Mark {
        Mark {
            stamp,
            newest: self.newest,
            ..self.view().mark()
        }
    }

    /// Notes how far it is filled.
    pub fn pause(&mut self, halfway: &Halfway) -> Result<(), Fault> {
        self.state.put(META, HALFWAY_KEY, Some(encode(halfway)?));
        Ok(())
    }

    /// Notes that it has all records of that state.
    pub fn reach(&mut self, mark: Mark) -> Result<(), Fault> {
        let meta = self.state.meta_mut();
        meta.applied = mark.version;
        meta.counters = Counters {
            time: meta.counters.time.max(mark.time),
            next_row: mark.next_row,
            last_sequence: mark.last_sequence,
            ..meta.counters
        };
        self.newest = mark.newest;
        if self.state.row(META, MARK_KEY)?.is_none() {
            self.state.put(META, HALFWAY_KEY, None);
        }
        self.state.put(META, MARK_KEY, Some(encode(&mark)?));
        Ok(())
    }
}
