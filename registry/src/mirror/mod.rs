//! The tables of a node whose registry is kept in a database: a copy, with all indexes, that can be made anew from there.
//!
//! Its home changes a [`Draft`], stores the records that have changed in it, and publishes it once the database has them.
//! A draft that is dropped leaves nothing.

mod draft;
mod put;

use std::path::Path;

use glimpse_replication::{Fault, LogIndex, StateMachine as _};
use serde::{Deserialize, Serialize};

pub use self::draft::Draft;
use crate::{
    OpenError,
    image::Timestamp,
    state::State,
    store::{Reader, Remember, Store},
    tables::{MARK_KEY, META},
};

/// What the keys of notes begin with that say what is wrong with rows of the database. The rest names those.
pub const FLAW: &str = "flaw/";

/// One state of the database: what a node needs beside the records to go on from there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Of the last change; 0: there was none.
    pub version: LogIndex,
    /// Random: tells this state from another one of that version, after the database has lost commits.
    pub stamp: i64,
    /// The machine's time.
    pub time: Timestamp,
    /// When the last image was made that is in order.
    pub newest: Timestamp,
    /// Row of the next image.
    pub next_row: u32,
    /// Of the last delete that was queued.
    pub last_sequence: u64,
}

/// The tables. Whoever has it is the only one to change them.
pub struct Mirror(Store);

impl Mirror {
    /// Opens or makes it. `memory_bytes` bounds what it takes in memory. Blocks.
    pub fn open(path: &Path, memory_bytes: usize) -> Result<Self, OpenError> {
        Store::open(path, memory_bytes, Remember::STANDARD).map(Self)
    }

    /// A door to what is published.
    pub fn reader(&self) -> Reader {
        self.0.reader()
    }

    /// The last state that it has all of.
    pub fn mark(&self) -> Result<Mark, Fault> {
        Ok(self.reader().view().state().mark()?.unwrap_or_default())
    }

    /// The last change that it has anything of: behind [`Mirror::mark`] while a new one is being filled.
    pub fn applied(&self) -> LogIndex {
        self.0.applied_index()
    }

    /// What is published, to be changed.
    pub fn draft(&self) -> Result<Draft, Fault> {
        Draft::of(self.reader().view().state().clone())
    }

    /// Lets readers see a draft, which has to be one of what was published last. Blocks while the disk is far behind.
    pub fn publish(&mut self, draft: Draft) -> Result<(), Fault> {
        self.0.take_over(draft.into_state());
        self.0.settle()
    }

    /// Begins to write what is published to the disk. What is lost before is fetched again.
    pub fn begin_checkpoint(&mut self) -> Result<(), Fault> {
        self.0.begin_checkpoint()
    }

    /// Writes it. Blocks.
    pub fn checkpoint(&mut self) -> Result<(), Fault> {
        self.0.checkpoint().map(drop)
    }

    /// The last change that is on the disk.
    pub fn durable(&self) -> LogIndex {
        self.0.durable_index()
    }
}

impl State {
    /// `None`: these tables are no mirror.
    pub(crate) fn mark(&self) -> Result<Option<Mark>, Fault> {
        self.get(META, MARK_KEY)
    }
}
