//! Serializes the whole state as a snapshot, for a node that has fallen too far behind and for backups.
//!
//! ```text
//! magic 8 bytes | snapshot format u32 | table format u32
//! pieces:  length u32, CRC-32 u32, bytes; one without bytes is the end
//! in the pieces, per table:  length u8, name | rows u64 | per row: key length u32, value length u32, key, value
//! ```
//!
//! Numbers are little-endian, and a row never spans two pieces. All tables are included, in the order of `tables::ALL`.
//! That includes derived tables, because copying them is faster than rebuilding them.

use std::{io, ops::Bound, os::unix::fs::OpenOptionsExt as _, path::Path, sync::Arc};

use glimpse_base::{Timestamp, formats::TABLE_FORMAT};
use glimpse_model::{
    image::{Location, PendingDelete},
    query::Direction,
};
use glimpse_replication::{
    Fault, LogIndex, StartError, StateMachine as _, disk::RealDisk, transport::Snapshot,
};
use redb::{ReadableTable as _, WriteTransaction};

pub use crate::rescue::RescueLosses;
use crate::{
    OpenError, checkpoint,
    cluster::{Cluster, DIVERGED},
    encoding::{decode_table_value, encode_table_value, fault},
    rescue,
    state::State,
    store::{Remember, Store},
    tables::{
        ALL, CLOSED, CLUSTER_KEY, DELETES_BY_IMAGE, FLAW, MARK_KEY, META, META_KEY, Meta,
        PENDING_DELETES, TableSpec, note_key,
    },
    view::View,
};

const MAGIC: &[u8; 8] = b"glimpseS";
/// The version of the snapshot layout. The tables have their own format version.
const SNAPSHOT_FORMAT: u32 = 1;
const EXPORT: &str = "creating a snapshot";
const IMPORT: &str = "reading a snapshot";
/// Target size in bytes of a piece, the checksummed unit of a snapshot. A piece may exceed it by one row.
const PIECE_BYTES: usize = 1 << 20;
/// Size in bytes of the header (length and CRC-32) before each piece of a snapshot.
const PIECE_HEADER_BYTES: usize = 8;

impl Snapshot for View {
    fn read(&self) -> io::Result<Box<dyn io::Read + Send + '_>> {
        let mut out = MAGIC.to_vec();
        out.extend(SNAPSHOT_FORMAT.to_le_bytes());
        out.extend(TABLE_FORMAT.to_le_bytes());
        Ok(Box::new(Export {
            state: self
                .state()
                .with_pending_changes_as_rows()
                .map_err(io::Error::other)?,
            tables: ALL.iter(),
            next: None,
            out,
            at: 0,
            is_finished: false,
        }))
    }
}

/// A table and the key of the last row exported from it.
type ExportCursor = (TableSpec, Bound<Vec<u8>>);

/// An `io::Read` that serializes the tables as a snapshot, one checksummed piece at a time.
struct Export {
    state: State,
    tables: std::slice::Iter<'static, TableSpec>,
    next: Option<ExportCursor>,
    out: Vec<u8>,
    at: usize,
    is_finished: bool,
}

impl Export {
    fn encode_next_snapshot_piece(&mut self) -> Result<(), Fault> {
        self.out.clear();
        self.out.extend([0; PIECE_HEADER_BYTES]);
        while self.out.len() < PIECE_BYTES && !self.is_finished {
            match self.next.take() {
                Some((table, after)) => self.next = self.append_rows_to_buffer(table, after)?,
                None => match self.tables.next() {
                    Some(table) => {
                        let name = table.name.as_bytes();
                        self.out
                            .push(u8::try_from(name.len()).map_err(fault(EXPORT))?);
                        self.out.extend_from_slice(name);
                        self.out.extend(self.state.count(*table)?.to_le_bytes());
                        self.next = Some((*table, Bound::Unbounded));
                    }
                    None => self.is_finished = true,
                },
            }
        }
        let out = &mut self.out;
        let content = out.get(PIECE_HEADER_BYTES..).unwrap_or_default();
        let length = u32::try_from(content.len()).map_err(fault(EXPORT))?;
        let sum = crc32fast::hash(content);
        let head = [length.to_le_bytes(), sum.to_le_bytes()].concat();
        out[..PIECE_HEADER_BYTES].copy_from_slice(&head);
        if self.is_finished && length > 0 {
            out.extend([0; PIECE_HEADER_BYTES]);
        }
        Ok(())
    }

    /// Appends a table's rows after the given key until the piece is full. Returns the position to resume from, or
    /// `None` at the end of the table.
    fn append_rows_to_buffer(
        &mut self,
        table: TableSpec,
        after: Bound<Vec<u8>>,
    ) -> Result<Option<ExportCursor>, Fault> {
        let span = (after.as_ref().map(Vec::as_slice), Bound::Unbounded);
        for entry in self.state.rows(table, span, Direction::Ascending)? {
            let (key, value) = entry?;
            for part in [&key, &value] {
                let length = u32::try_from(part.len()).map_err(fault(EXPORT))?;
                self.out.extend(length.to_le_bytes());
            }
            self.out.extend_from_slice(&key);
            self.out.extend_from_slice(&value);
            if self.out.len() >= PIECE_BYTES {
                return Ok(Some((table, Bound::Excluded(key.to_vec()))));
            }
        }
        Ok(None)
    }
}

impl io::Read for Export {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.at == self.out.len() {
            if self.is_finished {
                return Ok(0);
            }
            self.at = 0;
            self.encode_next_snapshot_piece()
                .map_err(io::Error::other)?;
        }
        let mut rest = self.out.get(self.at..).unwrap_or_default();
        let count = io::Read::read(&mut rest, into)?;
        self.at += count;
        Ok(count)
    }
}

/// Reads a snapshot one piece at a time and verifies each piece's checksum.
struct PieceReader<'r> {
    from: &'r mut dyn io::Read,
    piece: Vec<u8>,
    at: usize,
}

impl<'r> PieceReader<'r> {
    /// Reads and validates the snapshot's header.
    fn new(from: &'r mut dyn io::Read) -> Result<Self, Fault> {
        let mut head = [0; 16];
        from.read_exact(&mut head).map_err(fault(IMPORT))?;
        let [magic, formats] = [&head[..8], &head[8..]];
        if magic != MAGIC {
            return Err(fault(IMPORT)("the data is not a snapshot"));
        }
        let known = [SNAPSHOT_FORMAT.to_le_bytes(), TABLE_FORMAT.to_le_bytes()].concat();
        if formats != known {
            return Err(fault(IMPORT)(format!(
                "its formats {formats:?} are not supported (this build supports {known:?})"
            )));
        }
        Ok(Self {
            from,
            piece: Vec::new(),
            at: 0,
        })
    }

    /// Reads the next piece. Returns false at the end marker.
    fn read_piece(&mut self) -> Result<bool, Fault> {
        let mut word = || {
            let mut word = [0; 4];
            self.from.read_exact(&mut word).map_err(fault(IMPORT))?;
            Ok::<_, Fault>(u32::from_le_bytes(word))
        };
        let (length, sum) = (word()?, word()?);
        self.piece.clear();
        self.at = 0;
        // Allocate for the bytes that actually arrive, not for the declared length.
        let mut rest = io::Read::take(&mut *self.from, u64::from(length));
        let read = io::Read::read_to_end(&mut rest, &mut self.piece).map_err(fault(IMPORT))?;
        if read as u64 != u64::from(length) {
            return Err(fault(IMPORT)("it is truncated"));
        }
        if crc32fast::hash(&self.piece) == sum {
            Ok(length > 0)
        } else {
            Err(fault(IMPORT)("it is damaged"))
        }
    }

    fn read_bytes(&mut self, count: usize) -> Result<&[u8], Fault> {
        if self.at == self.piece.len() && !self.read_piece()? {
            return Err(fault(IMPORT)("it is truncated"));
        }
        let end = self.at.saturating_add(count);
        let taken = self.piece.get(self.at..end);
        self.at = end;
        taken.ok_or_else(|| fault(IMPORT)("a row is truncated"))
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], Fault> {
        self.read_bytes(N)?.try_into().map_err(fault(IMPORT))
    }

    /// Reads the next table's header, which must match `definition`, and returns its row count.
    fn read_table_header(&mut self, definition: &TableSpec) -> Result<u64, Fault> {
        let [length] = self.read_array()?;
        if self.read_bytes(usize::from(length))? != definition.name.as_bytes() {
            return Err(fault(IMPORT)(format!(
                "table {} is missing",
                definition.name
            )));
        }
        Ok(u64::from_le_bytes(self.read_array()?))
    }

    /// Reads the key and value of the next row.
    fn read_row(&mut self) -> Result<(&[u8], &[u8]), Fault> {
        let lengths = [self.read_array()?, self.read_array()?].map(u32::from_le_bytes);
        let [key, value] = lengths.map(|length| usize::try_from(length).unwrap_or(usize::MAX));
        let row = self.read_bytes(key.saturating_add(value))?;
        row.split_at_checked(key)
            .ok_or_else(|| fault(IMPORT)("a row is truncated"))
    }

    /// Verifies that no data follows the last table.
    fn expect_end(mut self) -> Result<(), Fault> {
        if self.at < self.piece.len() || self.read_piece()? {
            Err(fault(IMPORT)("it has unexpected data after the tables"))
        } else {
            Ok(())
        }
    }
}

/// Replaces all tables with those of a snapshot. The applied index becomes `index`, or the snapshot's own if that is
/// `None`. Nothing is committed here, so a snapshot that turns out to be damaged changes nothing.
pub(crate) fn import_snapshot(
    transaction: &WriteTransaction,
    index: Option<LogIndex>,
    from: &mut dyn io::Read,
) -> Result<(), Fault> {
    let mut pieces = PieceReader::new(from)?;
    for definition in ALL {
        let rows = pieces.read_table_header(&definition)?;
        let stored = definition.redb_definition();
        transaction.delete_table(stored).map_err(fault(IMPORT))?;
        let mut table = transaction.open_table(stored).map_err(fault(IMPORT))?;
        // Rows arrive in key order, so appending builds each page only once.
        let end = table.upper_bound_mut(Bound::<&[u8]>::Unbounded);
        let mut end = end.map_err(fault(IMPORT))?;
        for _ in 0..rows {
            let (key, value) = pieces.read_row()?;
            end.insert_before(key, value).map_err(fault(IMPORT))?;
        }
        end.close().map_err(fault(IMPORT))?;
    }
    pieces.expect_end()?;

    let mut table = checkpoint::open_table_for_write(transaction, META, IMPORT)?;
    let mut meta: Meta = {
        let value = table.get(META_KEY).map_err(fault(IMPORT))?;
        let value = value.ok_or_else(|| fault(IMPORT)("its state record is missing"))?;
        decode_table_value(IMPORT, value.value())?
    };

    let index = index.unwrap_or(meta.applied);
    if meta.applied > index {
        return Err(fault(IMPORT)(format!(
            "it contains entry {}, which is later than its index {index}",
            meta.applied
        )));
    }
    meta.applied = index;
    table
        .insert(META_KEY, encode_table_value(&meta)?.as_slice())
        .map_err(fault(IMPORT))?;
    Ok(())
}

/// Removes the state that ties a registry to its previous backend: a mirror's database position and reports of invalid
/// rows, the record that closes the registry, and all singleton task leases. Without `keep_nodes`, also marks all
/// nodes as removed and forgets which of them have diverged.
pub(crate) fn clear_backend_specific_state(
    transaction: &WriteTransaction,
    keep_nodes: bool,
) -> Result<(), Fault> {
    let mut table = checkpoint::open_table_for_write(transaction, META, IMPORT)?;
    let mut cluster: Cluster = match table.get(CLUSTER_KEY).map_err(fault(IMPORT))? {
        Some(value) => decode_table_value(IMPORT, value.value())?,
        None => Cluster::default(),
    };
    for key in [MARK_KEY, &note_key(CLOSED)] {
        table.remove(key).map_err(fault(IMPORT))?;
    }
    // UTF-8 never contains 0xff, so this range covers every key with the prefix.
    let first = note_key(FLAW);
    let last = [note_key(FLAW), vec![0xff]].concat();
    (table.retain_in(&*first..&*last, |_, _| false)).map_err(fault(IMPORT))?;
    if !keep_nodes {
        // A restore has its own confirmation, which the operator may already have given.
        let first = note_key(DIVERGED);
        let last = [note_key(DIVERGED), vec![0xff]].concat();
        (table.retain_in(&*first..&*last, |_, _| false)).map_err(fault(IMPORT))?;
    }
    cluster.duties.clear();
    for node in &mut cluster.nodes {
        node.removed |= !keep_nodes;
    }
    table
        .insert(CLUSTER_KEY, encode_table_value(&cluster)?.as_slice())
        .map_err(fault(IMPORT))?;
    Ok(())
}

/// Empties the queue of pending deletes and returns them. After a restore they must not be carried out: the old cluster
/// kept running after the snapshot was taken, so these locations may hold new data by now.
fn take_pending_deletes(transaction: &WriteTransaction) -> Result<Vec<PendingDelete>, Fault> {
    let open = |table| checkpoint::open_table_for_write(transaction, table, IMPORT);
    open(DELETES_BY_IMAGE)?
        .retain(|_, _| false)
        .map_err(fault(IMPORT))?;
    let mut queue = open(PENDING_DELETES)?;
    let mut taken = Vec::new();
    while let Some((_, pending)) = queue.pop_first().map_err(fault(IMPORT))? {
        taken.push(decode_table_value(IMPORT, pending.value())?);
    }
    Ok(taken)
}

/// A summary of a snapshot's contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// The index of the last log entry in the snapshot.
    pub applied: LogIndex,
    /// The state machine time of the last entry.
    pub time: Timestamp,
    /// The name and row count of each table.
    pub tables: Vec<(&'static str, u64)>,
}

/// Reads and verifies a whole snapshot, and returns its summary. Blocks.
pub fn inspect(from: &mut dyn io::Read) -> Result<Summary, Fault> {
    let mut pieces = PieceReader::new(from)?;
    let mut meta = None;
    let mut tables = Vec::new();
    for definition in &ALL {
        let rows = pieces.read_table_header(definition)?;
        for _ in 0..rows {
            let (key, value) = pieces.read_row()?;
            if definition.name == META.name && key == META_KEY {
                meta = Some(decode_table_value::<Meta>(IMPORT, value)?);
            }
        }
        tables.push((definition.name, rows));
    }
    pieces.expect_end()?;
    if from.read(&mut [0]).map_err(fault(IMPORT))? != 0 {
        return Err(fault(IMPORT)("it has unexpected trailing data"));
    }
    let meta = meta.ok_or_else(|| fault(IMPORT)("its state record is missing"))?;
    Ok(Summary {
        applied: meta.applied,
        time: meta.counters.time,
        tables,
    })
}

/// Number of images read per batch.
const IMAGES_PER_BATCH: usize = 1000;

/// Memory budget in bytes for tables that are created or read offline.
const OFFLINE_CACHE_BYTES: usize = 64 << 20;

/// Restores a snapshot into `dir` as the registry of a new cluster whose only node is `raft_id`. Blocks.
///
/// `id` is the log's id and may be any random number. `visit` is called for every image location. Returns the pending
/// deletes, which are dropped from the queue. `mark` receives the record [`crate::restoring::UNCONFIRMED`] and returns
/// its new value, which is written in the same transaction. `now` is the time of the restore.
///
/// # Errors
/// Fails if `dir` already holds a registry, the snapshot is damaged, or the disk fails. The caller must then remove any
/// files that were created.
pub fn restore(
    dir: &Path,
    raft_id: u64,
    id: u64,
    now: glimpse_base::Timestamp,
    from: &mut dyn io::Read,
    visit: &mut dyn FnMut(&Location),
    mark: &mut dyn FnMut(Option<String>) -> Option<String>,
) -> Result<Vec<PendingDelete>, OpenError> {
    let failed = OpenError::io(dir);
    let path = dir.join(crate::TABLES);
    if path.exists() {
        return Err(failed(io::ErrorKind::AlreadyExists.into()));
    }
    std::fs::create_dir_all(dir).map_err(failed)?;
    let mut store = Store::open(&path, OFFLINE_CACHE_BYTES, Remember::STANDARD)?;
    let mut deletes = Vec::new();
    let replaced = store.replace_tables(|transaction| {
        import_snapshot(transaction, None, from)?;
        deletes = take_pending_deletes(transaction)?;
        crate::restoring::mark_restored(transaction, now, mark)?;
        clear_backend_specific_state(transaction, false)
    });
    replaced.map_err(OpenError::from_table_error)?;
    let index = store.durable_index();
    for page in store.reader().view().pages(IMAGES_PER_BATCH) {
        for image in page.map_err(OpenError::from_table_error)? {
            image.locations.iter().for_each(&mut *visit);
        }
    }
    drop(store);
    let log = RealDisk::new(dir.join("log")).map_err(failed)?;
    glimpse_replication::begin_at(Arc::new(log), raft_id, index, id)?;
    Ok(deletes)
}

/// Recovers the state of a stopped node by copying its tables to `copy` and replaying its log there. The node's own
/// files are only read. Blocks.
///
/// The whole log is replayed, because after a loss of quorum there is no way to tell whether its last entries were
/// acknowledged.
pub fn salvage(dir: &Path, copy: &Path) -> Result<Salvaged, OpenError> {
    copy_tables_file(dir, copy)?;
    let mut store = Store::open(copy, OFFLINE_CACHE_BYTES, Remember::STANDARD)?;
    replay_log(dir, &mut store)?;
    Salvaged::new(store)
}

/// Recovers a stopped node's state as [`salvage`] does, but accepts damaged tables and leaves out the rows that are not
/// intact. `scratch` is an empty private directory for two copies of the tables. Blocks.
pub fn salvage_damaged(dir: &Path, scratch: &Path) -> Result<(Salvaged, RescueLosses), OpenError> {
    let damaged = scratch.join("damaged");
    copy_tables_file(dir, &damaged)?;
    let path = scratch.join(crate::TABLES);
    let mut store = Store::open(&path, OFFLINE_CACHE_BYTES, Remember::STANDARD)?;
    let losses =
        rescue::copy_intact_rows(&damaged, &mut store).map_err(OpenError::from_table_error)?;
    replay_log(dir, &mut store)?;
    rescue::release_lost_image_ids(&mut store, &losses);
    Ok((Salvaged::new(store)?, losses))
}

fn copy_tables_file(dir: &Path, copy: &Path) -> Result<(), OpenError> {
    let path = dir.join(crate::TABLES);
    let mut tables = std::fs::File::open(&path).map_err(OpenError::io(&path))?;
    let mut options = std::fs::OpenOptions::new();
    // Restrict the file to its owner, because locations may contain secrets.
    let file = options.write(true).create_new(true).mode(0o600).open(copy);
    let copied = file.and_then(|mut file| io::copy(&mut tables, &mut file));
    copied.map(drop).map_err(OpenError::io(copy))
}

/// Applies to `store` the entries of the log in `dir` that it lacks.
fn replay_log(dir: &Path, store: &mut Store) -> Result<(), OpenError> {
    let path = dir.join("log");
    let log = RealDisk::new(&path).map_err(|error| OpenError::Io { path, error })?;
    glimpse_replication::salvage(&log, store)?;
    store.checkpoint().map_err(StartError::from)?;
    Ok(())
}

/// The state recovered from a stopped node, readable as a snapshot.
pub struct Salvaged {
    view: View,
    /// Keeps the tables open for as long as the view is read.
    _store: Store,
}

impl Salvaged {
    fn new(mut store: Store) -> Result<Self, OpenError> {
        store.checkpoint().map_err(StartError::from)?;
        Ok(Self {
            view: store.reader().view(),
            _store: store,
        })
    }

    /// Returns the recovered records.
    pub fn view(&self) -> &View {
        &self.view
    }
}

impl Snapshot for Salvaged {
    fn read(&self) -> io::Result<Box<dyn io::Read + Send + '_>> {
        self.view.read()
    }
}
