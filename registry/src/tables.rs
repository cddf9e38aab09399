//! The redb tables: what lies under which key.
//!
//! All keys and values are bytes, so that a snapshot is one loop over tables. Numbers in keys are
//! big-endian, so that byte order is their order. Values are as [`crate::encoding`] writes them,
//! unless said otherwise here.

use std::{ops::Bound, sync::Arc};

use glimpse_replication::{Fault, LogIndex};
use redb::TableDefinition;
use serde::{Deserialize, Serialize};

use crate::{
    cluster::Cluster,
    encoding::{decode, fault, unsealed},
    image::{Image, ImageId, Member, Timestamp, Upload},
    metadef_tables::{DEFINITIONS, NAMES, NAMESPACES, RESOURCE_TYPES},
    query::Direction,
    state::State,
    task::{Task, TaskId},
};

/// A table of bytes by bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Definition {
    /// Its place in [`ALL`].
    number: u8,
    name: &'static str,
    reading: &'static str,
}

impl Definition {
    pub(crate) const fn new(number: u8, name: &'static str, reading: &'static str) -> Self {
        Self {
            number,
            name,
            reading,
        }
    }

    pub(crate) const fn name(self) -> &'static str {
        self.name
    }

    /// What is done when it is read, for faults.
    pub(crate) const fn reading(self) -> &'static str {
        self.reading
    }

    pub(crate) const fn number(self) -> usize {
        self.number as usize
    }

    /// The table on the disk.
    pub(crate) const fn stored(self) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
        TableDefinition::new(self.name)
    }
}

/// The version of this page. Another one is refused at open.
pub const TABLE_FORMAT: u32 = 2;

/// [`FORMAT_KEY`] → [`TABLE_FORMAT`], 4 bytes; [`META_KEY`] → [`Meta`]; [`CLUSTER_KEY`] → [`Cluster`];
/// [`note_key`] → text. In a mirror also [`MARK_KEY`] or [`HALFWAY_KEY`], and [`out_of_order_key`] → the row and its time of creation.
pub(crate) const META: Definition = Definition::new(0, "meta", "reading the state");
/// Image id → row, 4 bytes, and its checksum.
pub(crate) const IDS: Definition = Definition::new(1, "ids", "reading an image id");
/// Row → [`Image`], without its upload.
pub(crate) const RECORDS: Definition = Definition::new(2, "records", "reading an image record");
/// Row, member id → [`Member`].
pub(crate) const MEMBERS: Definition = Definition::new(3, "members", "reading members");
/// Image id → [`UploadState`]; outlives the image's deletion until the upload is aborted.
pub(crate) const UPLOADS: Definition = Definition::new(4, "uploads", "reading uploads");
/// Sequence → [`crate::image::PendingDelete`].
pub(crate) const PENDING_DELETES: Definition =
    Definition::new(5, "pending_deletes", "reading the queue of deletes");
/// Image id, sequence → nothing: the pending deletes of one image.
pub(crate) const DELETES_BY_IMAGE: Definition =
    Definition::new(16, "deletes_by_image", "reading the deletes of an image");
/// Id of a deleted image → time of deletion, 8 bytes. The id stays taken until it is purged.
pub(crate) const TOMBSTONES: Definition = Definition::new(6, "tombstones", "reading a tombstone");
/// [`owner_key`] → [`Usage`]; no row when all is zero.
pub(crate) const USAGE: Definition = Definition::new(7, "usage", "reading usage");
/// Log index divided by [`crate::memory::GROUP`] → the commands of those entries.
pub(crate) const REMEMBERED: Definition = Definition::new(8, "remembered", "remembering commands");
/// Posting key ([`crate::postings`]) → serialized roaring bitmap of the rows, and its checksum.
pub(crate) const POSTINGS: Definition = Definition::new(9, "postings", "reading an index");

/// Sequence → [`Task`].
pub(crate) const TASKS: Definition = Definition::new(14, "tasks", "reading tasks");
/// [`task_keys`] → sequence.
pub(crate) const TASK_INDEX: Definition = Definition::new(15, "task_index", "reading tasks");

/// How many tables there are.
pub(crate) const TABLES: usize = 17;

/// All tables, in the order of a snapshot.
pub(crate) const ALL: [Definition; TABLES] = [
    META,
    IDS,
    RECORDS,
    MEMBERS,
    UPLOADS,
    PENDING_DELETES,
    TOMBSTONES,
    USAGE,
    REMEMBERED,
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
/// Key of [`Meta`].
pub(crate) const META_KEY: &[u8] = b"state";
/// Key of the [`Cluster`]; a node that was always alone has none.
pub(crate) const CLUSTER_KEY: &[u8] = b"cluster";

/// Key of the [`crate::mirror::Mark`].
pub(crate) const MARK_KEY: &[u8] = b"mark";

/// Key of the [`crate::mirror::Halfway`].
pub(crate) const HALFWAY_KEY: &[u8] = b"halfway";

/// Key that says of a row that it is [`crate::record::ImageRecord::out_of_order`].
pub(crate) fn out_of_order_key(row: u32) -> Vec<u8> {
    [&b"out-of-order/"[..], &row_key(row)].concat()
}

/// Key of a worker's note.
pub(crate) fn note_key(key: &str) -> Vec<u8> {
    [b"note/", key.as_bytes()].concat()
}

/// What the registry knows of itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Meta {
    /// The last entry applied.
    pub applied: LogIndex,
    /// What the machine counts.
    pub counters: Counters,
    /// Commands in [`REMEMBERED`], but for those of the last row.
    pub remembered: u64,
    /// Bytes of those rows.
    pub remembered_bytes: u64,
}

/// What the machine counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The largest time in the log, and one microsecond more per command at least.
    pub time: Timestamp,
    /// Row of the next image.
    pub next_row: u32,
    /// Sequence of the next pending delete, less one: the first is 1.
    pub last_sequence: u64,
    /// Images there are.
    pub images: u64,
    /// Tasks that have not ended.
    pub open_tasks: u64,
}

/// What one owner has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Of images, over all their locations.
    pub live: u64,
    /// Reserved by uploads.
    pub reserved: u64,
    /// Images.
    pub images: u64,
    /// Those of them that take data in ([`crate::status::Status::transfers`]) or are copied.
    pub transfers: u64,
    /// Bytes of images that are uploading or importing, or are copied, and what uploads to staging
    /// have reserved.
    pub staged: u64,
}

impl Usage {
    /// Bytes that count against its quota.
    pub fn used(self) -> u64 {
        self.live.saturating_add(self.reserved)
    }
}

/// An upload in progress and whose quota it burdens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadState {
    /// The upload.
    pub upload: Upload,
    /// The image's owner, or its last one if the image is gone.
    pub owner: Option<String>,
}

pub(crate) fn row_key(row: u32) -> [u8; 4] {
    row.to_be_bytes()
}

pub(crate) fn member_key(row: u32, member: &str) -> Vec<u8> {
    [&row_key(row), member.as_bytes()].concat()
}

/// The row in a key of [`MEMBERS`].
pub(crate) fn member_row(key: &[u8]) -> Result<u32, Fault> {
    decode_row(key.get(..size_of::<u32>()).unwrap_or(key))
}

/// An owner that is none differs from every owner that is one, also from the empty one.
pub(crate) fn owner_key(owner: Option<&str>) -> Vec<u8> {
    owner.map_or_else(Vec::new, |owner| [&[1], owner.as_bytes()].concat())
}

/// Beginnings of keys of [`TASK_INDEX`]: a task's id;
pub(crate) const TASK_BY_ID: u8 = b'i';
/// its image and sequence;
pub(crate) const TASK_BY_IMAGE: u8 = b'm';
/// its sequence, while it is open;
pub(crate) const TASK_OPEN: u8 = b'o';
/// the time it expires, and its sequence, once it has ended.
pub(crate) const TASK_EXPIRY: u8 = b'x';

pub(crate) fn task_id_key(id: TaskId) -> Vec<u8> {
    [&[TASK_BY_ID], &id.0[..]].concat()
}

/// The keys under which a task is found.
pub(crate) fn task_keys(task: &Task) -> [Vec<u8>; 3] {
    let sequence = task.sequence.to_be_bytes();
    // What another service has left open may stay so for ever, and is no work here.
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

/// A task by its id.
pub(crate) fn task(state: &State, id: TaskId) -> Result<Option<Task>, Fault> {
    match state.get::<u64>(TASK_INDEX, &task_id_key(id))? {
        Some(sequence) => state.get(TASKS, &sequence.to_be_bytes()),
        None => Ok(None),
    }
}

pub(crate) fn delete_key(id: ImageId, sequence: u64) -> Vec<u8> {
    [&id.0[..], &sequence.to_be_bytes()].concat()
}

/// Nodes and duties.
pub(crate) fn cluster(state: &State) -> Result<Cluster, Fault> {
    Ok(state.get(META, CLUSTER_KEY)?.unwrap_or_default())
}

/// Row of an image.
pub(crate) fn row_of(state: &State, id: ImageId) -> Result<Option<u32>, Fault> {
    match state.changed(IDS, &id.0) {
        Some(row) => row.map(|row| row_in(&row)).transpose(),
        None => state.base().row_of(id),
    }
}

/// The row in a value of [`IDS`].
pub(crate) fn row_in(value: &[u8]) -> Result<u32, Fault> {
    decode_row(unsealed(IDS.reading(), value)?)
}

/// A row as keys hold it.
pub(crate) fn decode_row(bytes: &[u8]) -> Result<u32, Fault> {
    bytes
        .try_into()
        .map(u32::from_be_bytes)
        .map_err(fault("reading a row number"))
}

/// A value of [`RECORDS`].
pub(crate) fn decode_record(record: &[u8]) -> Result<Arc<Image>, Fault> {
    decode(RECORDS.reading(), record).map(Arc::new)
}

/// The record of a row, without its upload.
pub(crate) fn record(state: &State, row: u32) -> Result<Arc<Image>, Fault> {
    let found = match state.changed(RECORDS, &row_key(row)) {
        Some(record) => record.map(|record| state.base().changed_record(row, &record)),
        None => state.base().record(row).transpose(),
    };
    // An index names a row that has no record: the tables are damaged.
    found.ok_or_else(|| fault(RECORDS.reading())(format!("row {row} has no record")))?
}

/// All members of a row, by member id.
pub(crate) fn members(state: &State, row: u32) -> Result<Vec<Member>, Fault> {
    state.beginning(MEMBERS, &row_key(row))
}

/// Sequences of the pending deletes of an image.
pub(crate) fn deletes_of(state: &State, id: ImageId) -> Result<Vec<u64>, Fault> {
    let (first, last) = (delete_key(id, 0), delete_key(id, u64::MAX));
    let span = (Bound::Included(&*first), Bound::Included(&*last));
    let rows = state.rows(DELETES_BY_IMAGE, span, Direction::Ascending)?;
    rows.map(|entry| {
        let (key, _) = entry?;
        let sequence = key.last_chunk().copied().map(u64::from_be_bytes);
        sequence.ok_or_else(|| fault(DELETES_BY_IMAGE.reading())("a key is too short"))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::{ALL, TABLES};

    #[test]
    fn the_number_of_a_table_is_its_place() {
        assert!(ALL.iter().map(|table| table.number()).eq(0..TABLES));
    }
}
