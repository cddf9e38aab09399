//! The tables of a node whose registry is kept in a database: a copy, with all indexes, that can be made anew from there.
//!
//! Its home changes a [`Draft`], stores the records that have changed in it, and publishes it once the database has them.
//! A draft that is dropped leaves nothing.

mod draft;
mod put;

use std::{fs, io, path::Path, sync::Arc};

use glimpse_replication::{Fault, LogIndex, StateMachine as _, disk::RealDisk};
use serde::{Deserialize, Serialize};

pub use self::draft::Draft;
use crate::{
    OpenError, View,
    image::Timestamp,
    machine::Change,
    snapshot,
    state::State,
    store::{Reader, Remember, Store},
    tables::{HALFWAY_KEY, MARK_KEY, META},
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

/// How far a new mirror is filled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Halfway {
    /// The version of the database when that began: what was removed before, it never had.
    pub began: LogIndex,
    /// The state of which it has the last page.
    pub last: Mark,
    /// Version and name of the last record.
    pub place: (LogIndex, String),
}

/// The tables. Whoever has it is the only one to change them.
pub struct Mirror(Store);

impl Mirror {
    /// Opens or makes it. `memory_bytes` bounds what it takes in memory. Blocks.
    pub fn open(path: &Path, memory_bytes: usize) -> Result<Self, OpenError> {
        Store::open(path, memory_bytes, Remember::STANDARD).map(Self)
    }

    /// Makes it a copy of the tables in a snapshot, of whichever home. Blocks.
    pub fn load(&mut self, from: &mut dyn io::Read) -> Result<(), Fault> {
        (self.0).replace(|transaction| snapshot::import(transaction, None, from))
    }

    /// Makes it the registry of a new group, of which `raft_id` is the only voter so far; `id`: any random number. Its
    /// file is `from`, beside which the log is made. Where that is broken off, it can be done again with [`crate::TABLES`]. Blocks.
    pub fn stand_alone(mut self, from: &Path, raft_id: u64, id: u64) -> Result<(), OpenError> {
        let tables = |fault: Fault| OpenError::Tables(fault.to_string());
        let failed = |error| OpenError::Io {
            path: from.to_owned(),
            error,
        };
        self.checkpoint().map_err(tables)?;
        // Before it is changed: it is no mirror then.
        fs::rename(from, from.with_file_name(crate::TABLES)).map_err(failed)?;
        let dir = from.parent().unwrap_or(from);
        (fs::File::open(dir).and_then(|dir| dir.sync_all())).map_err(failed)?;
        (self
            .0
            .replace(|transaction| snapshot::leave_home(transaction, true)))
        .map_err(tables)?;
        let log = dir.join("log");
        if log.exists() {
            fs::remove_dir_all(&log).map_err(failed)?;
        }
        let log = Arc::new(RealDisk::new(log).map_err(failed)?);
        Ok(glimpse_replication::begin_at(
            log,
            raft_id,
            self.durable(),
            id,
        )?)
    }

    /// What is published.
    pub fn view(&self) -> View {
        self.reader().view()
    }

    /// A door to that.
    pub fn reader(&self) -> Reader {
        self.0.reader()
    }

    /// The last state that it has all of.
    pub fn mark(&self) -> Result<Mark, Fault> {
        Ok(self.view().state().mark()?.unwrap_or_default())
    }

    /// How far it is filled, if that was begun and has not ended.
    pub fn halfway(&self) -> Result<Option<Halfway>, Fault> {
        self.view().state().get(META, HALFWAY_KEY)
    }

    /// The last change that it has anything of: behind [`Mirror::mark`] while a new one is being filled.
    pub fn applied(&self) -> LogIndex {
        self.0.applied_index()
    }

    /// What is published, to be changed.
    pub fn draft(&self) -> Result<Draft, Fault> {
        Draft::over(&self.view())
    }

    /// Lets readers see a draft, which has to be one of what was published last. Blocks while the disk is far behind.
    pub fn publish(&mut self, draft: Draft) -> Result<(), Fault> {
        self.0.take_over(draft.into_state());
        self.0.settle()
    }

    /// Makes or removes notes that the database does not hear of. They take no version.
    pub fn put_own_notes(
        &mut self,
        notes: impl IntoIterator<Item = (String, Option<String>)>,
    ) -> Result<(), Fault> {
        let mut draft = self.draft()?;
        for (key, note) in notes {
            draft.carry_out(Change::PutNote(key, note))?;
        }
        self.publish(draft)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_writes_notes_that_took_no_version() {
        let folder = tempfile::tempdir().unwrap();
        let open = || Mirror::open(&folder.path().join("mirror"), 1 << 20).unwrap();
        let (mut mirror, note) = (open(), Some("note".to_owned()));

        mirror
            .put_own_notes([("key".to_owned(), note.clone())])
            .unwrap();
        mirror.checkpoint().unwrap();

        drop(mirror);
        assert_eq!(open().view().note("key").unwrap(), note);
    }
}
