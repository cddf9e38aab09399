//! Applies the log to the in-memory state and periodically checkpoints the changes to redb.
//!
//! Durability comes from the log. Applied entries are visible immediately (see `state`), without waiting for the
//! tables. A background thread writes all changes since the last checkpoint in one transaction. After a crash, the
//! tables hold the last checkpoint, and the log is replayed from its applied index.

mod checkpoint_thread;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, atomic::Ordering},
    thread::JoinHandle,
    time::Duration,
};

use glimpse_base::{ImageId, Timestamp, durable, formats::TABLE_FORMAT};
use glimpse_model::image::Image;
use glimpse_replication::{
    Committed, Fault, LogIndex, StateMachine, disk::Disk, planted::is_planted, transport::Snapshot,
};
use parking_lot::{Mutex, RwLock};
use redb::{
    Database, ReadableDatabase as _, ReadableTable as _, StorageBackend, WriteTransaction,
    backends::FileBackend,
};

pub use crate::dedup::Remember;
use crate::{
    OpenError,
    backend::{PacedBackend, Pacing, SimulatedBackend},
    base::Base,
    changed_keys::ChangedKeys,
    checkpoint,
    command::Envelope,
    dedup::DedupIndex,
    deferred_writes::DeferringBackend,
    disk_budget::DiskBudget,
    encoding::{encode_table_value, fault},
    events::{
        signals::EventSignals,
        stored::{Outbox, QUEUE_KEY, SPAN_KEYS},
    },
    layers::Value,
    machine::{Change, decide},
    member_counts::MemberCounts,
    outcome::Outcome,
    read_cache::ReadCache,
    snapshot,
    state::State,
    tables::{self, CLOSED, FORMAT_KEY, IDS, META, META_KEY, Meta, RECORDS},
    verified::{Damage, VerifyingBackend},
    view::View,
    writer::{self, MachineState},
};

/// The tables and the state machine that changes them. The Raft thread owns the store, and readers use a [`Reader`].
pub struct Store {
    shared: Arc<Shared>,
    dedup: DedupIndex,
    member_counts: MemberCounts,
    /// The checkpoint thread, until it is joined. After a checkpoint has failed, this holds the fault and no further
    /// checkpoint starts.
    checkpoint_thread: Result<Option<JoinHandle<Result<(), Fault>>>, Fault>,
    /// If true, checkpoints run synchronously, which keeps simulations deterministic.
    is_synchronous: bool,
    /// See [`Store::tolerate_full_disk`].
    tolerates_full_disk: bool,
    pacing: Arc<Pacing>,
    /// Size of the in-memory changes, in bytes, that triggers a checkpoint.
    checkpoint_threshold: usize,
    /// The path of the tables, if they are in a real file.
    path: Option<PathBuf>,
}

/// Maximum pause after a batch of commands while checkpoints cannot keep up. It is short enough that a throttled leader
/// still sends its heartbeats in time.
const MAX_THROTTLE_DELAY: Duration = Duration::from_millis(50);

/// A handle for reading the current state of the tables. Cheap to clone.
#[derive(Clone)]
pub struct Reader(Arc<Shared>);

struct Shared {
    /// The current state. It is declared before the database so that its transactions are dropped first.
    current: RwLock<State>,
    /// The keys of changed records, tracked only during a migration. Lock this only while holding `current`'s lock.
    changed_keys: Mutex<Option<ChangedKeys>>,
    event_signals: EventSignals,
    cache: Arc<ReadCache>,
    damage: Damage,
    /// Set if a log makes the changes durable, so that a checkpoint may wait for disk space.
    disk_budget: OnceLock<DiskBudget>,
    /// The file under `database`. While it has deferred writes, their checkpoint is unfinished and no other may begin.
    file: DeferringBackend,
    database: Database,
}

impl Shared {
    /// Returns the in-memory change to a row, and the checkpoint to read if there is none. The caller reads the
    /// checkpoint after the lock is released, because holding the lock would block the thread that applies commands.
    fn pending_row_and_checkpoint(
        &self,
        table: tables::TableSpec,
        key: &[u8],
    ) -> (Option<Option<Value>>, Arc<Base>) {
        let current = self.current.read();
        let row = current.uncheckpointed_row(table, key);
        (row, Arc::clone(current.checkpointed_tables()))
    }
}

impl Reader {
    /// Returns a view of everything applied so far.
    pub fn view(&self) -> View {
        View::new(self.0.current.read().clone())
    }

    /// Returns the state machine time.
    pub fn time(&self) -> Timestamp {
        self.0.current.read().meta.counters.time
    }

    /// Returns the index of the last applied log entry.
    pub fn applied_index(&self) -> LogIndex {
        self.0.current.read().meta.applied
    }

    /// Returns the reason if the registry is closed. See [`crate::Registry::closed`].
    pub(crate) fn close_reason(&self) -> Option<Arc<str>> {
        self.0.current.read().closed.clone()
    }

    /// Returns the current state of the event queue.
    pub(crate) fn outbox(&self) -> Outbox {
        self.0.current.read().outbox.clone()
    }

    pub(crate) fn event_signals(&self) -> &EventSignals {
        &self.0.event_signals
    }

    /// Returns a description of the damage, if a read has found any in the tables' file.
    pub(crate) fn damage(&self) -> Option<Arc<str>> {
        self.0.damage.get().cloned()
    }

    /// Takes a view and calls `visit` on the keys of the records that changed during a migration. No command is applied
    /// in between, so the view includes every change that those keys stand for.
    pub(crate) fn with_changed_keys<T>(
        &self,
        visit: impl FnOnce(&mut Option<ChangedKeys>) -> T,
    ) -> (View, T) {
        let current = self.0.current.read();
        let view = View::new(current.clone());
        (view, visit(&mut self.0.changed_keys.lock()))
    }

    /// Returns true if an internal key-value record exists under `key`. As cheap as [`Reader::image`].
    pub(crate) fn has_note(&self, key: &str) -> Result<bool, Fault> {
        let key = tables::note_key(key);
        Ok(match self.0.pending_row_and_checkpoint(META, &key) {
            (Some(note), _) => note.is_some(),
            (None, base) => base.row(META, &key)?.is_some(),
        })
    }

    /// Returns an image's current record. This is normally cheaper than taking a view, which forces the next write to
    /// copy parts of the in-memory changes.
    pub fn image(&self, id: ImageId) -> Result<Option<Arc<Image>>, crate::Error> {
        let row = match self.0.pending_row_and_checkpoint(IDS, &id.0) {
            (Some(row), _) => row
                .map(|row| tables::decode_id_index_row_number(&row))
                .transpose()?,
            (None, base) => base.find_row_number(id)?,
        };
        let Some(row) = row else {
            return Ok(None);
        };
        let image = match self
            .0
            .pending_row_and_checkpoint(RECORDS, &tables::row_key(row))
        {
            (Some(record), _) => record
                .as_deref()
                .map(tables::decode_image_record)
                .transpose()?,
            // The record is missing if the image was deleted after its row number was read.
            (None, base) => base.image_at_row(row)?,
        };
        match image {
            // The upload is in another table, so use a view to read both at the same moment.
            Some(image) if image.status.has_upload() => self.view().image(id),
            image => Ok(image),
        }
    }
}

impl Store {
    /// Opens or creates the tables at `path`. `memory_bytes` limits their memory use, and `remember` limits the
    /// deduplication history.
    ///
    /// New tables are renamed to `path` only once they are complete and durable, so a power cut during creation cannot
    /// break a later start.
    pub fn open(path: &Path, memory_bytes: usize, remember: Remember) -> Result<Self, OpenError> {
        let failed = OpenError::io(path);
        if !fs::exists(path).map_err(failed)? {
            let new = path.with_extension("new");
            match fs::remove_file(&new) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
                Err(_) | Ok(()) => {}
            }
            let database = Database::create(&new).map_err(OpenError::from_table_error)?;
            create_tables(&database).map_err(OpenError::from_table_error)?;
            drop(database);
            durable::rename(&new, path).map_err(failed)?;
        }

        let open = || {
            let mut options = fs::OpenOptions::new();
            let file = options.read(true).write(true).open(path).map_err(failed)?;
            let backend = FileBackend::new(file);
            let second_handle = options.open(path).map_err(failed)?;
            let pacing = Arc::new(Pacing::default());
            pacing.is_urgent.store(true, Ordering::Relaxed);
            let backend = PacedBackend::new(backend, second_handle, Arc::clone(&pacing));
            let mut store = Self::open_on_storage_backend(backend, memory_bytes, remember, false)?;
            store.path = Some(path.to_owned());
            store.pacing = pacing;
            Ok(store)
        };

        // Commit an empty transaction to save redb's allocator state, which the integrity check on opening invalidated.
        // Without that state, redb refuses to open a damaged file, and `rescue` could not read it.
        let store = open()?;
        if checkpoint::begin_write_transaction(&store.shared.database)
            .and_then(checkpoint::commit_durably)
            .is_ok()
        {
            return Ok(store);
        }
        // The commit failed, perhaps on a full disk, where a node must still start. Reopen the file, because redb
        // refuses all work after a failed commit.
        drop(store);
        open()
    }

    /// Opens or creates the tables in a file on the simulated disk that also holds the log.
    pub fn open_on(
        disk: &dyn Disk,
        name: &str,
        memory_bytes: usize,
        remember: Remember,
    ) -> Result<Self, OpenError> {
        let failed = OpenError::io(Path::new(name));
        let exists = disk.list().map_err(failed)?.iter().any(|n| n == name);
        let new = format!("{name}.new");
        let file = disk.open(if exists { name } else { &new }, !exists);
        let file = file.map_err(failed)?;
        if !exists {
            file.set_len(0).map_err(failed)?;
        }
        let store = Self::open_on_storage_backend(
            SimulatedBackend::new(file),
            memory_bytes,
            remember,
            true,
        )?;
        if !exists {
            disk.rename(&new, name).map_err(failed)?;
            disk.sync_dir().map_err(failed)?;
        }
        Ok(store)
    }

    /// Opens or creates the tables on any storage backend. If `is_synchronous`, checkpoints use no thread.
    pub(crate) fn open_on_storage_backend(
        backend: impl StorageBackend,
        memory_bytes: usize,
        remember: Remember,
        is_synchronous: bool,
    ) -> Result<Self, OpenError> {
        // redb's cache gets half of the budget. The rest is for changes, including those that arrive during a
        // checkpoint.
        let mut builder = Database::builder();
        builder.set_cache_size(memory_bytes / 2);
        // Verify the whole file: values have their own checksums, but a damaged key or B-tree branch would make a
        // record look absent.
        builder.set_check_integrity_on_open(true);

        let damage = Damage::default();
        let file = DeferringBackend::new(backend);
        let backend = VerifyingBackend::new(file.clone(), Arc::clone(&damage));
        let database = builder
            .create_with_backend(backend)
            .map_err(OpenError::from_table_error)?;

        match read_table_format_version(&database).map_err(OpenError::from_table_error)? {
            Some(TABLE_FORMAT) => {}
            Some(found) => {
                return Err(OpenError::Format {
                    found,
                    known: TABLE_FORMAT,
                });
            }
            None => create_tables(&database).map_err(OpenError::from_table_error)?,
        }

        let cache = Arc::new(ReadCache::for_memory_budget(memory_bytes));
        let base =
            Base::open_last_checkpoint(&database, &cache).map_err(OpenError::from_table_error)?;
        cache.advance_to_checkpoint(base.last_applied_index(), [], []);
        let mut state = load_state_from_checkpoint(base).map_err(OpenError::from_table_error)?;
        if is_planted("an entry is skipped after a restart") && state.meta.applied > 0 {
            state.meta.applied += 1;
        }
        let event_signals = EventSignals::default();
        event_signals.update(&state.outbox);

        Ok(Self {
            dedup: DedupIndex::load(&mut state, remember).map_err(OpenError::from_table_error)?,
            member_counts: MemberCounts::default(),
            shared: Arc::new(Shared {
                current: RwLock::new(state),
                changed_keys: Mutex::default(),
                event_signals,
                cache,
                damage,
                disk_budget: OnceLock::new(),
                file,
                database,
            }),
            checkpoint_thread: Ok(None),
            is_synchronous,
            tolerates_full_disk: false,
            pacing: Arc::default(),
            checkpoint_threshold: memory_bytes / 8 * 3,
            path: None,
        })
    }

    /// Returns a handle for reading these tables.
    pub fn reader(&self) -> Reader {
        Reader(Arc::clone(&self.shared))
    }

    /// Makes checkpoints wait while they may not fit on the disk. `segment_bytes` is the size of the log's segments.
    pub(crate) fn enable_disk_budget(&self, segment_bytes: u64) {
        if let Some(path) = self.path.clone() {
            let budget = DiskBudget::new(path, segment_bytes, &self.shared.database);
            self.shared.disk_budget.get_or_init(|| budget);
        }
    }

    /// Makes a checkpoint that runs out of disk space wait in memory instead of failing. The next checkpoint resumes it.
    /// Only for tables whose changes are durable elsewhere, in a log or a database.
    pub(crate) const fn tolerate_full_disk(&mut self) {
        self.tolerates_full_disk = true;
    }

    /// Lets checkpoints write as fast as the disk allows.
    pub(crate) fn stop_pacing(&self) {
        self.pacing.is_off.store(true, Ordering::Relaxed);
    }

    /// Adopts the changes made in a clone of the state. Nothing may have been applied or frozen since the clone was
    /// made.
    pub(crate) fn adopt_changes(&mut self, draft: State) {
        self.member_counts = MemberCounts::default();
        let previous = self.shared.current.write().adopt_changes(draft);
        drop(previous);
        self.wake_event_readers();
    }

    /// Wakes the readers of the event queue after the state has changed.
    fn wake_event_readers(&self) {
        let outbox = self.shared.current.read().outbox.clone();
        self.shared.event_signals.update(&outbox);
    }

    /// Skips row numbers, to simulate many deleted images.
    #[cfg(test)]
    pub(crate) fn skip_row_numbers(&mut self, rows: u32) {
        self.shared.current.write().meta.counters.next_row += rows;
    }

    /// Changes the tables directly, bypassing the state machine.
    #[cfg(test)]
    pub(crate) fn modify_state_directly(&mut self, change: impl FnOnce(&mut State)) {
        change(&mut self.shared.current.write());
    }

    /// Replaces all tables atomically and durably.
    pub(crate) fn replace_tables(
        &mut self,
        import: impl FnOnce(&WriteTransaction) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.finish_earlier_checkpoint()?;
        let require_no_deferred_writes = || {
            if self.shared.file.has_deferred_writes() {
                return Err(Fault::new("replacing the tables", "the disk is full"));
            }
            Ok(())
        };
        require_no_deferred_writes()?;

        let database = &self.shared.database;
        if is_planted("a snapshot is installed in two steps") {
            let transaction = checkpoint::begin_write_transaction(database)?;
            for table in tables::ALL {
                let deleted = transaction.delete_table(table.redb_definition());
                deleted.map_err(fault("replacing the tables"))?;
            }
            checkpoint::commit_durably(transaction)?;
        }

        let transaction = checkpoint::begin_write_transaction(database)?;
        import(&transaction)?;
        checkpoint::commit_durably(transaction)?;
        // redb's readers also write buffered pages. One of them may have deferred a write since the first check.
        require_no_deferred_writes()?;
        if let Some(budget) = self.shared.disk_budget.get() {
            budget.record_checkpoint(0);
        }

        let base = Base::open_last_checkpoint(database, &self.shared.cache)?;
        self.shared.cache.clear(base.last_applied_index());
        let mut state = load_state_from_checkpoint(base)?;
        self.dedup = DedupIndex::load(&mut state, self.dedup.limits)?;
        self.member_counts = MemberCounts::default();

        let mut current = self.shared.current.write();
        if let Some(tracked) = &mut *self.shared.changed_keys.lock() {
            tracked.keys = None;
        }
        let previous = std::mem::replace(&mut *current, state);
        drop(current);
        drop(previous);
        self.wake_event_readers();
        Ok(())
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // Let the checkpoint finish before the tables can be opened again. If it fails, the changes are still in the
        // log.
        let _ = self.wait_for_checkpoint();
    }
}

impl StateMachine for Store {
    type Outcome = Outcome;

    fn is_user_write(&self, command: &[u8]) -> bool {
        let decoded = Envelope::decode(command).ok();
        decoded.is_none_or(|envelope| envelope.command.is_user_write())
    }

    fn apply(&mut self, entries: &[Committed]) -> Result<Vec<Outcome>, Fault> {
        // Decode all entries before applying the first one.
        let mut last = self.applied_index();
        let mut commands = Vec::with_capacity(entries.len());
        for entry in entries {
            if entry.index <= last {
                return Err(fault("applying the log")(format!(
                    "entry {} comes after entry {last}",
                    entry.index
                )));
            }
            last = entry.index;
            let is_command = !entry.command.is_empty();
            let decoded = is_command.then(|| Envelope::decode(&entry.command));
            commands.push((last, decoded.transpose()?));
        }

        let mut outcomes = Vec::with_capacity(entries.len());
        // Readers are blocked only while a command's changes are applied, not between commands or during a command's
        // disk reads.
        let mut current = self.shared.current.upgradable_read();
        for (index, envelope) in commands {
            let mut changes = Vec::new();
            let mut outcome = Outcome::Done;
            if let Some(envelope) = envelope {
                let state = MachineState {
                    state: &current,
                    dedup: Some(&self.dedup),
                    member_counts: &self.member_counts,
                };
                (changes, outcome) = decide(&state, index, &envelope)?;
                current.remember_deleted_pagination_markers(&changes);
            }

            current.with_upgraded(|current| {
                if let Some(tracked) = &mut *self.shared.changed_keys.lock() {
                    tracked.record(changes.iter().filter_map(Change::key));
                }
                for change in changes {
                    self.member_counts.update(&change);
                    if let Change::Remember(id, outcome) = change {
                        self.dedup.record_outcome(current, index, (id, outcome))?;
                    } else {
                        writer::apply_change(current, change)?;
                    }
                }
                current.meta.applied = index;
                Ok(())
            })?;
            outcomes.push(outcome);
        }

        self.shared.event_signals.update(&current.outbox);
        Ok(outcomes)
    }

    fn settle(&mut self) -> Result<(), Fault> {
        let (frozen, changed) = self.shared.current.read().unwritten_bytes();
        let Some(excess) = changed.checked_sub(self.checkpoint_threshold) else {
            return Ok(());
        };
        if self.shared.file.has_deferred_writes() {
            // Throttling frees no disk space. The next periodic checkpoint tries again.
            return Ok(());
        }
        if frozen > 0 {
            self.pacing.is_urgent.store(true, Ordering::Relaxed);
            // Throttle in proportion to the backlog, and wait for the checkpoint once the backlog is 50% over the
            // threshold.
            let max_excess = self.checkpoint_threshold / 2;
            if excess < max_excess {
                std::thread::sleep(MAX_THROTTLE_DELAY.mul_f64(excess as f64 / max_excess as f64))
            } else {
                self.wait_for_checkpoint()?
            }
        }
        self.begin_checkpoint()
    }

    fn room(&self) -> u64 {
        let Some(budget) = self.shared.disk_budget.get() else {
            return 0;
        };
        let state = self.shared.current.read();
        let (frozen, changed) = state.unwritten_bytes();
        budget.estimate_checkpoint_bytes(frozen + changed, state.count_uncheckpointed_changes())
    }

    fn margin(&self) -> u64 {
        let budget = self.shared.disk_budget.get();
        budget.map_or(0, DiskBudget::required_free_bytes)
    }

    fn applied_index(&self) -> LogIndex {
        self.shared.current.read().meta.applied
    }

    fn durable_index(&self) -> LogIndex {
        let current = self.shared.current.read();
        current.checkpointed_tables().last_applied_index()
    }

    fn begin_checkpoint(&mut self) -> Result<(), Fault> {
        let writing = self.checkpoint_thread.as_ref().map_err(Fault::clone)?;
        if writing.as_ref().is_some_and(|thread| !thread.is_finished()) {
            // The log cannot be truncated until the running checkpoint ends, so stop pacing it.
            self.pacing.is_urgent.store(true, Ordering::Relaxed);
            return Ok(());
        }
        self.wait_for_checkpoint()?;
        if self.shared.file.has_deferred_writes() {
            return self.start_checkpoint_thread(Shared::resume_checkpoint);
        }
        let budget = self.shared.disk_budget.get();
        if budget.is_some_and(|budget| !budget.has_free_space(self.room())) {
            return Ok(());
        }
        let mut current = self.shared.current.write();
        // Check for unwritten rows too, because a database mirror can change without advancing the applied index.
        if current.meta.applied == current.checkpointed_tables().last_applied_index()
            && current.count_uncheckpointed_changes() == 0
        {
            return Ok(());
        }
        let changes = current.freeze_changes()?;
        drop(current);
        let may_defer = self.tolerates_full_disk;
        self.start_checkpoint_thread(move |shared| shared.write_checkpoint(&changes, may_defer))
    }

    fn checkpoint(&mut self) -> Result<LogIndex, Fault> {
        self.finish_earlier_checkpoint()?;
        if !self.shared.file.has_deferred_writes() {
            self.begin_checkpoint()?;
            self.wait_for_checkpoint()?;
        }
        Ok(self.durable_index())
    }

    fn snapshot(&mut self) -> Result<Arc<dyn Snapshot>, Fault> {
        Ok(Arc::new(self.reader().view()))
    }

    fn restore(&mut self, index: LogIndex, snapshot: &dyn Snapshot) -> Result<(), Fault> {
        let mut from = snapshot.read().map_err(fault("reading a snapshot"))?;
        self.replace_tables(|transaction| {
            snapshot::import_snapshot(transaction, Some(index), &mut *from)
        })
    }
}

fn load_state_from_checkpoint(base: Base) -> Result<State, Fault> {
    let mut state = State::new(Arc::new(base));
    let closed: Option<String> = state.decoded_row(META, &tables::note_key(CLOSED))?;
    state.closed = closed.map(Into::into);
    for key in SPAN_KEYS.into_iter().chain([QUEUE_KEY]) {
        let value: Option<String> = state.decoded_row(META, &tables::note_key(key))?;
        state
            .outbox
            .update_from_stored_record(key, value.as_deref())?;
    }
    Ok(state)
}

/// Returns the format version of the tables, or `None` if the database has no tables yet.
fn read_table_format_version(database: &Database) -> Result<Option<u32>, Fault> {
    const WHAT: &str = "reading the table format";
    let transaction = database.begin_read().map_err(fault(WHAT))?;
    let table = match transaction.open_table(META.redb_definition()) {
        Ok(table) => table,
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
        Err(error) => return Err(fault(WHAT)(error)),
    };
    let format = table.get(FORMAT_KEY).map_err(fault(WHAT))?;
    let format = format.ok_or_else(|| fault(WHAT)("the format version is missing"))?;
    tables::decode_row_number(format.value()).map(Some)
}

/// Creates empty tables and commits them durably.
fn create_tables(database: &Database) -> Result<(), Fault> {
    const WHAT: &str = "creating the tables";
    let transaction = checkpoint::begin_write_transaction(database)?;
    for table in tables::ALL {
        checkpoint::open_table_for_write(&transaction, table, WHAT)?;
    }
    let mut table = checkpoint::open_table_for_write(&transaction, META, WHAT)?;
    let format = TABLE_FORMAT.to_be_bytes();
    let meta = encode_table_value(&Meta::default())?;
    table.insert(FORMAT_KEY, &format[..]).map_err(fault(WHAT))?;
    table.insert(META_KEY, &meta[..]).map_err(fault(WHAT))?;
    drop(table);
    checkpoint::commit_durably(transaction)
}
