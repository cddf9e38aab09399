//! The persistent index that tells the next start which slot holds which chunk. It is a redb table, written in the
//! background.
//!
//! Correctness never depends on the index. Every chunk is verified on its first read, so an entry that is missing or
//! stale after a crash only costs a miss. The index is therefore written lazily, with one row per group of slots, and a
//! corrupt index is discarded.
//!
//! After one failed write, as on a full disk, redb refuses all further work. The file is then closed, and the next
//! write opens it again and brings it up to date. The cache works meanwhile, because only a start needs the index.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use redb::{
    Builder, Database, ReadableDatabase as _, ReadableTable as _, StorageBackend as _,
    TableDefinition, backends::InMemoryBackend,
};

use crate::{
    chunk::{CHUNK_SIZE, ChunkName},
    errors::{Error, is_disk_full, is_transient_io_error, none_if_not_found},
};

/// The index's rows. Each covers a group of [`SLOTS_PER_GROUP`] consecutive slots, and holds for each slot its chunk's
/// digest and length (u32, little-endian; 0 means an empty slot).
const GROUPS: TableDefinition<u32, &[u8]> = TableDefinition::new("groups");
/// Whether the last process to write the index shut down cleanly. A missing value means that it did not.
const CLEAN_SHUTDOWN: TableDefinition<(), bool> = TableDefinition::new("clean");
/// The eviction priority ([`IndexEntry::priority`]) of each slot's chunk at the last clean shutdown, indexed by slot number.
const PRIORITIES: TableDefinition<(), &[u8]> = TableDefinition::new("worths");
/// Number of slots per row of the index.
pub(super) const SLOTS_PER_GROUP: u32 = 64;
const ENTRY_BYTES: usize = 32 + 4;
/// How long changes are batched before they are written. A crash can lose this window's changes, which costs misses.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// The delay after a failed write. It is longer because opening the file again reads all of it.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Size of redb's own cache, in bytes.
const REDB_CACHE: usize = 2 << 20;

/// The digest and length of the chunk that a slot is recorded to hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SlotContents {
    pub(super) name: ChunkName,
    pub(super) len: u32,
}

impl SlotContents {
    /// Describes the chunk with digest `name` that is made of `pieces`.
    pub(super) fn from_pieces(name: ChunkName, pieces: &[Bytes]) -> Self {
        let len = pieces.iter().map(Bytes::len).sum::<usize>();
        let len = u32::try_from(len).unwrap_or(u32::MAX);
        Self { name, len }
    }
}

/// The index entry of an occupied slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct IndexEntry {
    pub(super) contents: SlotContents,
    /// The chunk's read count, or [`PINNED_PRIORITY`] if it is pinned. After a crash, this may belong to the slot's previous
    /// chunk.
    pub(super) priority: u8,
}

/// The eviction priority that marks a pinned chunk.
pub(super) const PINNED_PRIORITY: u8 = u8::MAX;

/// The index file, and which of its rows (groups of slots) have changed since it was last written.
pub(super) struct Index {
    path: PathBuf,
    slots: u32,
    /// The open file, or `None` if it could not be written. The lock is held during a write.
    db: Mutex<Option<Database>>,
    changes: Mutex<Changes>,
    changed: Condvar,
    was_clean: bool,
    failed_writes: AtomicU64,
}

#[derive(Default)]
struct Changes {
    groups: BTreeSet<u32>,
    stop: bool,
}

impl Index {
    /// Opens the index and reads all of it. Also returns the recorded contents of at most the first `slots` slots.
    pub(super) fn open(path: &Path, slots: u32) -> Result<(Self, Vec<Option<IndexEntry>>), Error> {
        let mut opened = open_and_load_index(path, slots);
        match &opened {
            Ok(_) | Err(redb::Error::PreviousIo) => {}
            Err(redb::Error::DatabaseAlreadyOpen) => return Err(Error::InUse),
            Err(redb::Error::Io(error)) if is_transient_io_error(error) => {}
            Err(error) => opened = replace_unreadable_index(path, slots, error),
        }
        let (db, entries, was_clean) = match opened {
            Ok((db, entries, was_clean)) => (Some(db), entries, was_clean),
            Err(error) if may_be_disk_full(&error) => {
                let (entries, was_clean) = load_copy_of_index(path, slots).unwrap_or_default();
                (None, entries, was_clean)
            }
            Err(redb::Error::Io(error)) => return Err(Error::from_disk_error("index", &error)),
            Err(error) => return Err(Error::Disk(error.to_string())),
        };
        let index = Self {
            path: path.to_owned(),
            slots,
            db: Mutex::new(db),
            changes: Mutex::default(),
            changed: Condvar::new(),
            was_clean,
            failed_writes: AtomicU64::new(0),
        };
        Ok((index, entries))
    }

    /// Returns true if the previous process shut down cleanly, in which case the index is up to date for every slot.
    pub(super) fn was_shut_down_cleanly(&self) -> bool {
        self.was_clean
    }

    /// Returns the number of failed index writes.
    pub(super) fn failed_writes(&self) -> u64 {
        self.failed_writes.load(Ordering::Relaxed)
    }

    /// Marks a slot as changed, so that its row is written again.
    pub(super) fn mark_dirty(&self, slot: u32) {
        if self.changes.lock().groups.insert(slot / SLOTS_PER_GROUP) {
            self.changed.notify_one();
        }
    }

    /// Writes the changed rows durably. `contents` returns a slot's current contents.
    pub(super) fn write(
        &self,
        contents: impl Fn(u32) -> Option<SlotContents>,
    ) -> Result<(), Error> {
        self.write_dirty_rows(contents, None)
    }

    /// Writes the changed rows like [`Index::write`]. The final write passes `priorities`, which also stores them
    /// and marks the shutdown as clean.
    fn write_dirty_rows(
        &self,
        contents: impl Fn(u32) -> Option<SlotContents>,
        priorities: Option<&[u8]>,
    ) -> Result<(), Error> {
        let mut open = self.db.lock();
        let mut groups = std::mem::take(&mut self.changes.lock().groups);
        if groups.is_empty() && priorities.is_none() {
            return Ok(());
        }

        let db = match open.take() {
            Some(db) => Ok(db),
            None => self.reopen(&contents, &mut groups),
        };
        let written = db.and_then(|db| {
            commit_slot_groups(&db, &groups, &contents, priorities)?;
            Ok(db)
        });
        match written {
            Ok(db) => {
                *open = Some(db);
                Ok(())
            }
            Err(error) => {
                self.failed_writes.fetch_add(1, Ordering::Relaxed);
                self.changes.lock().groups.extend(groups);
                Err(Error::Disk(error.to_string()))
            }
        }
    }

    /// Opens the file again, and adds every row that differs from `contents` to `groups`. The failure may have cost the
    /// file more than its last write.
    fn reopen(
        &self,
        contents: impl Fn(u32) -> Option<SlotContents>,
        groups: &mut BTreeSet<u32>,
    ) -> Result<Database, redb::Error> {
        let (db, entries, _) = match open_and_load_index(&self.path, self.slots) {
            Err(error) if is_corruption(&error) => {
                replace_unreadable_index(&self.path, self.slots, &error)?
            }
            opened => opened?,
        };
        for slot in 0..self.slots {
            let stored = entries.get(slot as usize).copied().flatten();
            if stored.map(|entry| entry.contents) != contents(slot) {
                groups.insert(slot / SLOTS_PER_GROUP);
            }
        }
        Ok(db)
    }

    /// Writes changes in batches until [`Index::stop`] is called. `priorities` returns the eviction priority of each
    /// slot's chunk.
    pub(super) fn run_writer_loop(
        &self,
        contents: impl Fn(u32) -> Option<SlotContents>,
        priorities: impl Fn() -> Vec<u8>,
    ) {
        let mut is_failing = false;
        loop {
            let delay = if is_failing { RETRY_DELAY } else { BATCH_DELAY };
            let mut changes = self.changes.lock();
            self.changed
                .wait_while(&mut changes, |c| c.groups.is_empty() && !c.stop);
            self.changed
                .wait_while_for(&mut changes, |c| !c.stop, delay);
            let stop = changes.stop;
            drop(changes);

            let priorities = stop.then(&priorities);
            let written = self.write_dirty_rows(&contents, priorities.as_deref());
            match &written {
                Err(error) if !is_failing => {
                    tracing::warn!(%error, "the cache's index could not be written");
                }
                Ok(()) if is_failing => tracing::info!("the cache's index can be written again"),
                Ok(()) | Err(_) => {}
            }
            is_failing = written.is_err();
            if stop {
                return;
            }
        }
    }

    /// Makes [`Index::run_writer_loop`] return after a final write.
    pub(super) fn stop(&self) {
        self.changes.lock().stop = true;
        self.changed.notify_all();
    }
}

fn commit_slot_groups(
    db: &Database,
    groups: &BTreeSet<u32>,
    contents: impl Fn(u32) -> Option<SlotContents>,
    priorities: Option<&[u8]>,
) -> Result<(), redb::Error> {
    let mut transaction = db.begin_write()?;
    transaction.set_quick_repair(true);
    if let Some(priorities) = priorities {
        let mut table = transaction.open_table(PRIORITIES)?;
        let mut all = priorities.to_vec();
        // A pool that is still shrinking has slots beyond the end of `priorities`. Keep their stored priorities.
        if let Some(before) = table.get(())? {
            all.extend(before.value().iter().skip(priorities.len()));
        }
        table.insert((), all.as_slice())?;
        transaction.open_table(CLEAN_SHUTDOWN)?.insert((), true)?;
    }
    {
        let mut table = transaction.open_table(GROUPS)?;
        let mut row = Vec::with_capacity(SLOTS_PER_GROUP as usize * ENTRY_BYTES);
        for group in groups {
            row.clear();
            let first = group.saturating_mul(SLOTS_PER_GROUP);
            for slot in first..first.saturating_add(SLOTS_PER_GROUP) {
                let SlotContents { name, len } = contents(slot).unwrap_or(SlotContents {
                    name: ChunkName([0; 32]),
                    len: 0,
                });
                row.extend(name.0);
                row.extend(len.to_le_bytes());
            }
            table.insert(group, row.as_slice())?;
        }
    }
    Ok(transaction.commit()?)
}

type Loaded = (Database, Vec<Option<IndexEntry>>, bool);

fn database_builder() -> Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(REDB_CACHE);
    // Report a corrupt file as an error when it is opened, instead of panicking later.
    builder.set_check_integrity_on_open(true);
    builder
}

fn open_and_load_index(path: &Path, slots: u32) -> Result<Loaded, redb::Error> {
    let db = database_builder().create(path)?;
    let (entries, was_clean) = load_index_entries(&db, slots)?;
    // Clear the clean-shutdown flag. After a crash it is already clear, so startup need not wait for a disk write.
    if was_clean {
        let mut transaction = db.begin_write()?;
        transaction.set_quick_repair(true);
        transaction.open_table(CLEAN_SHUTDOWN)?.insert((), false)?;
        transaction.commit()?;
    }
    Ok((db, entries, was_clean))
}

/// Replaces an index that failed to open with `error` by an empty one.
fn replace_unreadable_index(
    path: &Path,
    slots: u32,
    error: &redb::Error,
) -> Result<Loaded, redb::Error> {
    tracing::warn!(%error, "the cache's index is unreadable; starting with an empty one");
    none_if_not_found(fs::remove_file(path)).map_err(redb::Error::Io)?;
    open_and_load_index(path, slots)
}

/// Reads an index on a full disk. redb writes to a file when it verifies it, so it gets a copy in memory.
fn load_copy_of_index(path: &Path, slots: u32) -> Option<(Vec<Option<IndexEntry>>, bool)> {
    let bytes = fs::read(path).ok()?;
    let copy = InMemoryBackend::new();
    copy.set_len(bytes.len() as u64).ok()?;
    redb::StorageBackend::write(&copy, 0, &bytes).ok()?;
    drop(bytes);
    let db = database_builder().create_with_backend(copy).ok()?;
    load_index_entries(&db, slots).ok()
}

fn load_index_entries(
    db: &Database,
    slots: u32,
) -> Result<(Vec<Option<IndexEntry>>, bool), redb::Error> {
    let transaction = db.begin_read()?;
    let priorities = match table_if_exists(transaction.open_table(PRIORITIES))? {
        Some(table) => table.get(())?.map(|priorities| priorities.value().to_vec()),
        None => None,
    };
    let priorities = priorities.unwrap_or_default();
    let slots = slots as usize;
    let mut entries = Vec::new();
    if let Some(table) = table_if_exists(transaction.open_table(GROUPS))? {
        for row in table.iter()? {
            let (group, row) = row?;
            let first = group.value().saturating_mul(SLOTS_PER_GROUP) as usize;
            let end = first.saturating_add(SLOTS_PER_GROUP as usize).min(slots);
            // Rows arrive in slot order, so extend the list to cover this row's slots.
            entries.resize(end.max(entries.len()), None);
            let (encoded, _) = row.value().as_chunks::<ENTRY_BYTES>();
            let slots = entries.iter_mut().enumerate().skip(first);
            for ((number, slot), entry) in slots.zip(encoded) {
                let priority = priorities.get(number).copied().unwrap_or(0);
                *slot = parse_index_entry(entry).map(|contents| IndexEntry { contents, priority });
            }
        }
    }
    let was_clean = match table_if_exists(transaction.open_table(CLEAN_SHUTDOWN))? {
        Some(table) => table.get(())?.is_some_and(|clean| clean.value()),
        None => false,
    };
    Ok((entries, was_clean))
}

/// Maps a missing table, as in a new index, to `None`.
fn table_if_exists<T>(opened: Result<T, redb::TableError>) -> Result<Option<T>, redb::Error> {
    match opened {
        Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
        other => Ok(Some(other?)),
    }
}

fn parse_index_entry(entry: &[u8; ENTRY_BYTES]) -> Option<SlotContents> {
    let name = ChunkName(*entry.first_chunk()?);
    let len = u32::from_le_bytes(*entry.last_chunk()?);
    (1..=CHUNK_SIZE)
        .contains(&len)
        .then_some(SlotContents { name, len })
}

/// Returns true for a full disk, and for a failed write whose cause redb no longer tells.
fn may_be_disk_full(error: &redb::Error) -> bool {
    if let redb::Error::Io(error) = error {
        return is_disk_full(error);
    }
    matches!(error, redb::Error::PreviousIo)
}

/// Returns true if the file's content is at fault, rather than a system call.
fn is_corruption(error: &redb::Error) -> bool {
    if let redb::Error::Io(error) = error {
        return error.raw_os_error().is_none();
    }
    !matches!(
        error,
        redb::Error::PreviousIo | redb::Error::DatabaseAlreadyOpen
    )
}
