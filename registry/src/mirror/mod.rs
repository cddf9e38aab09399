//! The local tables of a node whose metadata backend is a database. They are a fully indexed copy that can be rebuilt
//! from the database.
//!
//! The backend applies changes to a [`Draft`], writes the changed records to the database, and publishes the draft once
//! the database has committed them. Dropping a draft discards its changes.

mod draft;
mod put;

use std::{fs, io, path::Path, sync::Arc};

use glimpse_base::{Timestamp, durable};
use glimpse_replication::{Fault, LogIndex, StateMachine as _, disk::RealDisk};
use serde::{Deserialize, Serialize};

pub use self::draft::Draft;
pub use crate::tables::FLAW;
use crate::{
    OpenError, View,
    machine::Change,
    snapshot,
    state::State,
    store::{Reader, Remember, Store},
    tables::{HALFWAY_KEY, MARK_KEY, META},
};

/// Identifies one state of the database. Also holds the time and counters that a node needs, besides the records, to
/// apply further commands to that state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The version of the last change, or 0 if there has been none.
    pub version: LogIndex,
    /// A random value that distinguishes this state from another with the same version, which can arise if the database
    /// loses commits.
    pub stamp: i64,
    /// The state machine time.
    pub time: Timestamp,
    /// The creation time of the newest image that is not marked as out of order.
    pub newest: Timestamp,
    /// The row number for the next new image.
    pub next_row: u32,
    /// The sequence number of the most recently queued delete.
    pub last_sequence: u64,
}

/// The progress of a new mirror's initial load.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Halfway {
    /// The database version when the load began. The mirror never held records that were removed before then.
    pub began: LogIndex,
    /// The database state from which the last page was read.
    pub last: Mark,
    /// The version and key of the last record loaded, after which the load resumes.
    pub place: (LogIndex, String),
}

/// The local copy of a database's records. Only the owner of this value can change the tables.
pub struct Mirror(Store);

impl Mirror {
    /// Opens the mirror, creating it if necessary. `memory_bytes` limits its memory use. Blocks.
    pub fn open(path: &Path, memory_bytes: usize) -> Result<Self, OpenError> {
        Store::open(path, memory_bytes, Remember::STANDARD).map(Self)
    }

    /// Lets checkpoints write as fast as the disk allows. They normally write small pieces one at a time, so that they
    /// do not delay the commits of a running node.
    pub fn stop_pacing(&self) {
        self.0.stop_pacing();
    }

    /// Makes checkpoints wait in memory while the disk is full, instead of failing. [`Mirror::durable`] then stops
    /// advancing, even if [`Mirror::checkpoint`] succeeds.
    pub const fn tolerate_full_disk(&mut self) {
        self.0.tolerate_full_disk();
    }

    /// Replaces the mirror's contents with a snapshot taken from either kind of backend. Blocks.
    pub fn load(&mut self, from: &mut dyn io::Read) -> Result<(), Fault> {
        (self.0).replace_tables(|transaction| snapshot::import_snapshot(transaction, None, from))
    }

    /// Converts the mirror into the registry of a new Raft group whose only voter is `raft_id`. Blocks.
    ///
    /// `from` is the mirror's file, and the log is created next to it. `id` is the log's id and may be any random
    /// number. An interrupted conversion can be repeated with the [`crate::TABLES`] file.
    pub fn convert_to_replicated(
        mut self,
        from: &Path,
        raft_id: u64,
        id: u64,
    ) -> Result<(), OpenError> {
        let failed = OpenError::io(from);
        self.checkpoint().map_err(OpenError::from_table_error)?;
        // Rename the file first, because it is no longer a valid mirror once it has been changed.
        fs::rename(from, from.with_file_name(crate::TABLES)).map_err(failed)?;
        let dir = from.parent().unwrap_or(from);
        durable::sync_directory(dir).map_err(failed)?;
        self.0
            .replace_tables(|transaction| snapshot::clear_backend_specific_state(transaction, true))
            .map_err(OpenError::from_table_error)?;
        let log = dir.join("log");
        if log.exists() {
            fs::remove_dir_all(&log).map_err(failed)?;
        }
        let log = Arc::new(RealDisk::new(log).map_err(failed)?);
        glimpse_replication::begin_at(log, raft_id, self.durable(), id)?;
        Ok(())
    }

    /// Returns a view of the published state.
    pub fn view(&self) -> View {
        self.reader().view()
    }

    /// Returns a handle for reading the published state.
    pub fn reader(&self) -> Reader {
        self.0.reader()
    }

    /// Returns the last database state that the mirror holds completely.
    pub fn mark(&self) -> Result<Mark, Fault> {
        Ok(self
            .view()
            .state()
            .mirrored_database_version()?
            .unwrap_or_default())
    }

    /// Returns the progress of the initial load, if it has started and not finished.
    pub fn halfway(&self) -> Result<Option<Halfway>, Fault> {
        self.view().state().decoded_row(META, HALFWAY_KEY)
    }

    /// Returns the version of the newest change that the mirror holds. During the initial load this is later than
    /// [`Mirror::mark`], because the mirror is not complete yet.
    pub fn applied(&self) -> LogIndex {
        self.0.applied_index()
    }

    /// Starts a draft on the published state.
    pub fn draft(&self) -> Result<Draft, Fault> {
        Draft::over(&self.view())
    }

    /// Makes a draft visible to readers. The draft must be based on the most recently published state. Blocks if
    /// checkpoints have fallen far behind.
    pub fn publish(&mut self, draft: Draft) -> Result<(), Fault> {
        self.0.adopt_changes(draft.state);
        self.0.settle()
    }

    /// Sets or removes internal key-value records that are local to this node. They are not written to the database and
    /// do not advance the version.
    pub fn put_own_notes(
        &mut self,
        notes: impl IntoIterator<Item = (String, Option<String>)>,
    ) -> Result<(), Fault> {
        let mut draft = self.draft()?;
        for (key, note) in notes {
            draft.apply_change(Change::PutNote(key, note))?;
        }
        self.publish(draft)
    }

    /// Starts writing the published state to disk. Anything lost before the checkpoint completes is fetched from the
    /// database again.
    pub fn begin_checkpoint(&mut self) -> Result<(), Fault> {
        self.0.begin_checkpoint()
    }

    /// Writes the published state to disk. Blocks.
    pub fn checkpoint(&mut self) -> Result<(), Fault> {
        self.0.checkpoint().map(drop)
    }

    /// Returns the version of the last change that is on disk.
    pub fn durable(&self) -> LogIndex {
        self.0.durable_index()
    }
}

impl View {
    /// Returns this view's version, time and counters.
    pub fn mark(&self) -> Mark {
        let meta = self.state().meta;
        Mark {
            version: meta.applied,
            stamp: 0,
            time: meta.counters.time,
            newest: meta.counters.time,
            next_row: meta.counters.next_row,
            last_sequence: meta.counters.last_sequence,
        }
    }
}

impl State {
    /// Returns the database state that these tables mirror, or `None` if they are not a mirror.
    pub(crate) fn mirrored_database_version(&self) -> Result<Option<Mark>, Fault> {
        self.decoded_row(META, MARK_KEY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirror_checkpoint_persists_local_key_value_records() {
        let folder = tempfile::tempdir().unwrap();
        let open = || Mirror::open(&folder.path().join("mirror"), 1 << 20).unwrap();
        let mut mirror = open();
        let note = Some("note".to_owned());

        mirror
            .put_own_notes([("key".to_owned(), note.clone())])
            .unwrap();
        mirror.checkpoint().unwrap();

        drop(mirror);
        assert_eq!(open().view().note("key").unwrap(), note);
    }
}
