//! Defines the redb tables and the layout of their keys and values.
//!
//! All keys and values are plain bytes, so a snapshot is a single loop over the tables. Numbers in keys are big-endian,
//! so byte order matches numeric order. Values use the format of [`crate::encoding`] unless stated otherwise.

use std::{ops::Bound, sync::Arc};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Image, Member, PendingDelete, Upload},
    import::TaskId,
    query::Direction,
};
use glimpse_replication::{Fault, LogIndex};
use redb::TableDefinition;
use serde::{Deserialize, Serialize};

use crate::{
    cluster::Cluster,
    encoding::{decode_table_value, fault, verify_checksum},
    state::State,
    task::Task,
};

/// Identifies a table that maps byte keys to byte values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TableSpec {
    /// The table's position in [`ALL`].
    pub(crate) number: usize,
    pub(crate) name: &'static str,
    /// A description of reading this table, for fault messages.
    pub(crate) read_context: &'static str,
}

impl TableSpec {
    const fn new(number: usize, name: &'static str, read_context: &'static str) -> Self {
        Self {
            number,
            name,
            read_context,
        }
    }

    /// Returns the redb definition of the table.
    pub(crate) const fn redb_definition(
        self,
    ) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
        TableDefinition::new(self.name)
    }
}

/// Holds miscellaneous state:
/// - [`FORMAT_KEY`] → [`glimpse_base::formats::TABLE_FORMAT`], 4 bytes
/// - [`META_KEY`] → [`Meta`]
/// - [`CLUSTER_KEY`] → [`Cluster`]
/// - [`note_key`] → text
///
/// A mirror also has [`MARK_KEY`] or [`HALFWAY_KEY`], and [`out_of_order_image_key`] → the row number and its creation time.
pub(crate) const META: TableSpec = TableSpec::new(0, "meta", "reading the state");
/// Image id → row number (4 bytes) and a checksum.
pub(crate) const IDS: TableSpec = TableSpec::new(1, "ids", "reading an image id");
/// Row number → [`Image`], without its upload.
pub(crate) const RECORDS: TableSpec = TableSpec::new(2, "records", "reading an image record");
/// Row number, member id → [`Member`].
pub(crate) const MEMBERS: TableSpec = TableSpec::new(3, "members", "reading members");
/// Image id → [`UploadState`]. If the image is deleted, the entry remains until the upload is aborted.
pub(crate) const UPLOADS: TableSpec = TableSpec::new(4, "uploads", "reading uploads");
/// The queue of data to delete from the stores: sequence number → [`PendingDelete`].
pub(crate) const PENDING_DELETES: TableSpec =
    TableSpec::new(5, "pending_deletes", "reading the deletion queue");
/// Image id, sequence number → empty value. Indexes the pending deletes by image.
pub(crate) const DELETES_BY_IMAGE: TableSpec = TableSpec::new(
    16,
    "deletes_by_image",
    "reading the pending deletions of an image",
);
/// Id of a deleted image → time of deletion (8 bytes). The id stays reserved until it is purged.
pub(crate) const TOMBSTONES: TableSpec = TableSpec::new(6, "tombstones", "reading a tombstone");
/// [`owner_usage_table_key`] → [`Usage`]. An owner whose counters are all zero has no row.
pub(crate) const USAGE: TableSpec = TableSpec::new(7, "usage", "reading usage");
/// The deduplication history: log index divided by [`crate::dedup::ENTRIES_PER_GROUP`] → the commands of those entries.
pub(crate) const DEDUP_HISTORY: TableSpec = TableSpec::new(
    8,
    "remembered",
    "accessing the command deduplication history",
);
/// Posting key ([`crate::postings`]) → serialized roaring bitmap of row numbers and a checksum.
pub(crate) const POSTINGS: TableSpec = TableSpec::new(9, "postings", "reading an index");

const READING_METADEFS: &str = "reading metadata definitions";

/// Namespace name → namespace id (16 bytes) and a checksum.
pub(crate) const NAMES: TableSpec = TableSpec::new(10, "metadef_names", READING_METADEFS);
/// The metadata definition namespaces: namespace id → [`glimpse_model::metadef::Namespace`].
pub(crate) const NAMESPACES: TableSpec = TableSpec::new(11, "metadef_namespaces", READING_METADEFS);
/// Namespace id, kind, name → [`glimpse_model::metadef::Definition`].
pub(crate) const DEFINITIONS: TableSpec =
    TableSpec::new(12, "metadef_definitions", READING_METADEFS);
/// Resource type name → [`glimpse_model::metadef::ResourceType`].
pub(crate) const RESOURCE_TYPES: TableSpec =
    TableSpec::new(13, "metadef_resource_types", READING_METADEFS);

/// The task records: sequence number → [`Task`].
pub(crate) const TASKS: TableSpec = TableSpec::new(14, "tasks", "reading tasks");
/// [`task_index_keys`] → the task's sequence number.
pub(crate) const TASK_INDEX: TableSpec = TableSpec::new(15, "task_index", "reading tasks");

/// The number of tables.
pub(crate) const TABLE_COUNT: usize = 17;

/// All tables, in the order in which a snapshot stores them.
pub(crate) const ALL: [TableSpec; TABLE_COUNT] = [
    META,
    IDS,
    RECORDS,
    MEMBERS,
    UPLOADS,
    PENDING_DELETES,
    TOMBSTONES,
    USAGE,
    DEDUP_HISTORY,
    POSTINGS,
    NAMES,
    NAMESPACES,
    DEFINITIONS,
    RESOURCE_TYPES,
    TASKS,
    TASK_INDEX,
    DELETES_BY_IMAGE,
];

/// Key of the table format.
pub(crate) const FORMAT_KEY: &[u8] = b"format";
/// Key of the row that holds the registry's log position and counters ([`Meta`]).
pub(crate) const META_KEY: &[u8] = b"state";
/// Key of the [`Cluster`]. A node that has always been standalone has no such row.
pub(crate) const CLUSTER_KEY: &[u8] = b"cluster";

/// Key of the row that identifies which state of the database is mirrored ([`crate::mirror::Mark`]).
pub(crate) const MARK_KEY: &[u8] = b"mark";

/// Key of the row that holds the progress of a new mirror's initial load ([`crate::mirror::Halfway`]).
pub(crate) const HALFWAY_KEY: &[u8] = b"halfway";

/// Key of the internal record that closes a registry. Its value is a human-readable reason.
pub const CLOSED: &str = "closed";

/// Key prefix of the internal records that describe invalid database rows. The rest of the key identifies the rows.
pub const FLAW: &str = "flaw/";

/// Returns the key that marks an image row as [`crate::record::ImageRecord::out_of_order`].
pub(crate) fn out_of_order_image_key(row: u32) -> Vec<u8> {
    [&b"out-of-order/"[..], &row_key(row)].concat()
}

/// Returns the table key of an internal key-value record.
pub(crate) fn note_key(key: &str) -> Vec<u8> {
    [b"note/", key.as_bytes()].concat()
}

/// The registry's bookkeeping: its log position, counters and deduplication totals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Meta {
    /// The index of the last applied log entry.
    pub applied: LogIndex,
    /// The state machine's global counters.
    pub counters: Counters,
    /// Number of commands in [`DEDUP_HISTORY`], excluding its last row.
    pub remembered: u64,
    /// Size of the deduplication history in bytes, excluding its last row.
    pub remembered_bytes: u64,
}

/// The state machine's global counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// State machine time: the largest time seen in the log. Every command advances it by at least one microsecond.
    pub time: Timestamp,
    /// The row number for the next new image.
    pub next_row: u32,
    /// The sequence number of the most recently queued delete. The first is 1.
    pub last_sequence: u64,
    /// Number of images.
    pub images: u64,
    /// Number of tasks that have not ended.
    pub open_tasks: u64,
}

/// The usage counters of one owner.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Bytes of stored image data, counted once per location.
    pub live: u64,
    /// Bytes reserved by uploads, staged data and tasks.
    pub reserved: u64,
    /// Number of images.
    pub images: u64,
    /// Number of images that are receiving data ([`glimpse_model::status::Status::transfers`]) or being copied.
    pub transfers: u64,
    /// Bytes of images that are uploading, importing or being copied, plus the bytes reserved by uploads to staging.
    pub staged: u64,
}

impl Usage {
    /// Returns the bytes that count against the owner's storage quota.
    pub fn used(self) -> u64 {
        self.live.saturating_add(self.reserved)
    }
}

/// An upload in progress and the owner whose quota it counts against.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadState {
    /// The upload's process, reservation and lease.
    pub upload: Upload,
    /// The image's owner, or its last owner if the image has been deleted.
    pub owner: Option<String>,
}

pub(crate) fn row_key(row: u32) -> [u8; 4] {
    row.to_be_bytes()
}

pub(crate) fn member_key(row: u32, member: &str) -> Vec<u8> {
    [&row_key(row), member.as_bytes()].concat()
}

/// Extracts the image's row number from a key of [`MEMBERS`].
pub(crate) fn row_from_member_key(key: &[u8]) -> Result<u32, Fault> {
    decode_row_number(key.get(..size_of::<u32>()).unwrap_or(key))
}

/// Returns the key of an owner's row in the usage table. `None` and an empty owner name get different keys.
pub(crate) fn owner_usage_table_key(owner: Option<&str>) -> Vec<u8> {
    owner.map_or_else(Vec::new, |owner| [&[1], owner.as_bytes()].concat())
}

/// Prefix of the [`TASK_INDEX`] keys that consist of a task's id.
pub(crate) const TASK_BY_ID: u8 = b'i';
/// Prefix of the task index keys that consist of a task's image id and sequence number.
pub(crate) const TASK_BY_IMAGE: u8 = b'm';
/// Prefix of the task index keys that consist of an open task's sequence number.
pub(crate) const TASK_OPEN: u8 = b'o';
/// Prefix of the task index keys that consist of an ended task's expiry time and sequence number.
pub(crate) const TASK_EXPIRY: u8 = b'x';

pub(crate) fn task_id_key(id: TaskId) -> Vec<u8> {
    [&[TASK_BY_ID], &id.0[..]].concat()
}

/// Returns a task's three keys in the task index.
pub(crate) fn task_index_keys(task: &Task) -> [Vec<u8>; 3] {
    let sequence = task.sequence.to_be_bytes();
    // Another service's task may stay open forever and is not ours to run, so index it as never expiring instead of as
    // open.
    let never = task.is_foreign().then_some(Timestamp(u64::MAX));
    let state = match task.expires_at.or(never) {
        Some(at) => [&[TASK_EXPIRY], &at.0.to_be_bytes()[..], &sequence].concat(),
        None => [&[TASK_OPEN], &sequence[..]].concat(),
    };
    [
        task_id_key(task.id),
        [&[TASK_BY_IMAGE], &task.image.0[..], &sequence].concat(),
        state,
    ]
}

/// Returns the task with this id.
pub(crate) fn find_task(state: &State, id: TaskId) -> Result<Option<Task>, Fault> {
    match state.decoded_row::<u64>(TASK_INDEX, &task_id_key(id))? {
        Some(sequence) => state.decoded_row(TASKS, &sequence.to_be_bytes()),
        None => Ok(None),
    }
}

pub(crate) fn pending_delete_key(id: ImageId, sequence: u64) -> Vec<u8> {
    [&id.0[..], &sequence.to_be_bytes()].concat()
}

/// Returns the cluster's nodes and singleton task leases.
pub(crate) fn read_cluster_record(state: &State) -> Result<Cluster, Fault> {
    Ok(state.decoded_row(META, CLUSTER_KEY)?.unwrap_or_default())
}

pub(crate) fn read_owner_usage(state: &State, owner: Option<&str>) -> Result<Usage, Fault> {
    let usage = state.decoded_row(USAGE, &owner_usage_table_key(owner))?;
    Ok(usage.unwrap_or_default())
}

/// Returns true if the id is still reserved for a deleted image.
pub(crate) fn has_tombstone(state: &State, id: ImageId) -> Result<bool, Fault> {
    Ok(state.row(TOMBSTONES, &id.0)?.is_some())
}

/// Returns an image's row number.
pub(crate) fn find_row_number(state: &State, id: ImageId) -> Result<Option<u32>, Fault> {
    match state.uncheckpointed_row(IDS, &id.0) {
        Some(row) => row.map(|row| decode_id_index_row_number(&row)).transpose(),
        None => state.checkpointed_tables().find_row_number(id),
    }
}

/// Decodes the row number in a value of [`IDS`].
pub(crate) fn decode_id_index_row_number(value: &[u8]) -> Result<u32, Fault> {
    decode_row_number(verify_checksum(IDS.read_context, value)?)
}

/// Decodes a row number as it is stored in keys.
pub(crate) fn decode_row_number(bytes: &[u8]) -> Result<u32, Fault> {
    bytes
        .try_into()
        .map(u32::from_be_bytes)
        .map_err(fault("reading a row number"))
}

/// Decodes a value of [`RECORDS`].
pub(crate) fn decode_image_record(record: &[u8]) -> Result<Arc<Image>, Fault> {
    decode_table_value(RECORDS.read_context, record).map(Arc::new)
}

/// Returns the image in a row, without its upload. The row must exist.
pub(crate) fn record(state: &State, row: u32) -> Result<Arc<Image>, Fault> {
    let base = state.checkpointed_tables();
    let found = match state.uncheckpointed_row(RECORDS, &row_key(row)) {
        Some(record) => record.map(|record| base.decode_uncheckpointed_image(row, &record)),
        None => base.image_at_row(row).transpose(),
    };
    // If an index points to a row that has no record, the tables are damaged.
    found.ok_or_else(|| fault(RECORDS.read_context)(format!("row {row} has no record")))?
}

pub(crate) fn find_member(state: &State, row: u32, member: &str) -> Result<Option<Member>, Fault> {
    state.decoded_row(MEMBERS, &member_key(row, member))
}

/// Returns all members of the image in a row, ordered by member id.
pub(crate) fn read_image_members(state: &State, row: u32) -> Result<Vec<Member>, Fault> {
    state.scan_prefix(MEMBERS, &row_key(row))
}

/// Returns the sequence numbers of an image's pending deletes.
pub(crate) fn pending_delete_sequences(state: &State, id: ImageId) -> Result<Vec<u64>, Fault> {
    let (first, last) = (pending_delete_key(id, 0), pending_delete_key(id, u64::MAX));
    let span = (Bound::Included(&*first), Bound::Included(&*last));
    let rows = state.rows(DELETES_BY_IMAGE, span, Direction::Ascending)?;
    rows.map(|entry| {
        let (key, _) = entry?;
        let sequence = key.last_chunk().copied().map(u64::from_be_bytes);
        sequence.ok_or_else(|| fault(DELETES_BY_IMAGE.read_context)("a key is too short"))
    })
    .collect()
}

pub(crate) fn read_pending_delete(
    state: &State,
    sequence: u64,
) -> Result<Option<PendingDelete>, Fault> {
    state.decoded_row(PENDING_DELETES, &sequence.to_be_bytes())
}

/// Returns true if data of the image is still queued for deletion from `store`.
pub(crate) fn has_pending_delete(state: &State, id: ImageId, store: &str) -> Result<bool, Fault> {
    for sequence in pending_delete_sequences(state, id)? {
        let pending = read_pending_delete(state, sequence)?;
        if pending.is_some_and(|pending| pending.location.store == store) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::{ALL, TABLE_COUNT};

    #[test]
    fn table_numbers_match_positions() {
        assert!(ALL.iter().map(|table| table.number).eq(0..TABLE_COUNT));
    }
}
