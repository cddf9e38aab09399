//! Supports migrating a running registry to another metadata backend: listing all records, following changes during the
//! copy, and closing the source.
//!
//! The source is *closed* by setting an internal key-value record. The state machine then rejects every command except
//! one that reopens it, and reads that must be up to date fail. From then on, even a delayed request on any node can be
//! served only by the new backend.

use std::collections::BTreeSet;

use glimpse_base::ImageId;
use glimpse_model::{import::TaskId, metadef::NamespaceId, query::Direction};
use glimpse_replication::Fault;
use serde::{Deserialize, Serialize};

pub use crate::tables::CLOSED;
use crate::{
    Registry, Result, View,
    changed_keys::ChangedKeys,
    changes::ALL,
    encoding::{decode_table_value, encode_table_value, fault},
    mirror::Mark,
    record::{Key, Record},
    store::Reader,
    tables::{self, DEFINITIONS, NAMESPACES, RESOURCE_TYPES, TableSpec},
};

/// Key of the internal key-value record that names the import that closed a database. The imported registry keeps the
/// record, and uses it to recognize its original database.
pub const IMPORTED_BY: &str = "imported-by";

/// Key prefix of the internal records that keep the soft-deleted rows of a Glance database, so that a migration back to
/// a database can restore them. The rest of the key is a [`Key`].
pub const REMAINS: &str = "remains/";

/// Returns the key of the internal record that keeps the soft-deleted database rows of an image or task. For an image,
/// that internal record is removed when the image's id is purged.
pub fn remains_of(owner: &Key) -> String {
    format!("{REMAINS}{owner}")
}

const FOLLOWING: &str = "following the registry";

/// A batch of records, all read from the same state of the registry.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Records {
    /// The records, with each key at most once. `None` means that the record no longer exists.
    pub records: Vec<(Key, Option<Record>)>,
    /// The version, time and counters of the registry when the records were read.
    pub mark: Mark,
    /// True if more changed records were waiting than this batch includes.
    pub more: bool,
}

impl Records {
    /// Encodes the batch with a format version and a checksum.
    pub fn encode(&self) -> Result<Vec<u8>, Fault> {
        encode_table_value(self)
    }

    /// Verifies and decodes an encoded batch.
    pub fn decode(bytes: &[u8]) -> Result<Self, Fault> {
        decode_table_value(FOLLOWING, bytes)
    }
}

/// Tracks which records change on this node, so that a migration can copy them again. Dropping it ends the tracking.
pub struct Follower(Reader);

impl Follower {
    /// Returns about `limit` of the records that have changed since tracking began or since they were last returned.
    ///
    /// # Errors
    /// Fails, now and on every later call, once more changed records have accumulated than `Registry::follow` allowed.
    pub fn next(&self, limit: usize) -> Result<Records, Fault> {
        let (view, taken) = self
            .0
            .with_changed_keys(|changed| changed.as_mut()?.take(limit));
        let (keys, more) =
            taken.ok_or_else(|| fault(FOLLOWING)("too many changes have accumulated"))?;
        Ok(Records {
            more,
            ..view.records(keys)?
        })
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.0.with_changed_keys(Option::take);
    }
}

impl Registry {
    /// Closes the registry with the given reason, or reopens it if that is `None`. Fails if it is already closed for a
    /// different reason.
    pub async fn set_closed(&self, reason: Option<String>) -> Result<()> {
        // Without a quorum, fail before proposing: a command that timed out could close the registry later.
        self.backend.read_index().await?;
        self.put_note(CLOSED, reason).await
    }

    /// Returns a view with every acknowledged write. Unlike [`Registry::read`], this works on a closed registry too.
    pub async fn read_last(&self) -> Result<View> {
        self.backend.read_index().await?;
        Ok(self.reader.view())
    }

    /// Starts tracking which records of a replicated registry change. The returned `Follower` fails once more than
    /// `limit` changed records are waiting to be fetched. Returns `None` if another `Follower` exists.
    pub fn follow(&self, limit: usize) -> Option<Follower> {
        let (_, is_free) = self.reader.with_changed_keys(|changed| {
            let is_free = changed.is_none();
            changed.get_or_insert(ChangedKeys::new(limit));
            is_free
        });
        is_free.then(|| Follower(self.reader.clone()))
    }
}

impl View {
    /// Returns the number of items of each kind, such as images, members and tasks.
    pub fn counts(&self) -> Result<Vec<(&'static str, u64)>, Fault> {
        let tables = [
            ("images", tables::RECORDS),
            ("deleted_images", tables::TOMBSTONES),
            ("members", tables::MEMBERS),
            ("tasks", tables::TASKS),
            ("namespaces", NAMESPACES),
            ("definitions", DEFINITIONS),
            ("resource_types", RESOURCE_TYPES),
            ("uploads", tables::UPLOADS),
            ("queued_deletes", tables::PENDING_DELETES),
        ];
        let count = |(name, table)| Ok((name, self.state().count(table)?));
        tables.into_iter().map(count).collect()
    }

    /// Returns the record with this key.
    pub fn record_of(&self, key: &Key) -> Result<Option<Record>, Fault> {
        self.state().record(key)
    }

    /// Returns the records with these keys as one batch.
    pub fn records(&self, keys: BTreeSet<Key>) -> Result<Records, Fault> {
        let record = |key| self.record_of(&key).map(|record| (key, record));
        Ok(Records {
            records: keys.into_iter().map(record).collect::<Result<_, _>>()?,
            mark: self.mark(),
            more: false,
        })
    }

    /// Iterates over the keys of all records. The key of an image that has an upload appears twice.
    pub fn keys(&self) -> impl Iterator<Item = Result<Key, Fault>> + '_ {
        type KeyParser = fn(&[u8]) -> Option<Key>;
        let image: KeyParser = |key| Some(Key::Image(ImageId(key.try_into().ok()?)));
        let tables: [(TableSpec, KeyParser); 8] = [
            (RESOURCE_TYPES, |key| {
                Some(Key::ResourceType(lossy_string(key)))
            }),
            (NAMESPACES, |key| {
                let id = u128::from_be_bytes(key.try_into().ok()?);
                Some(Key::Namespace(NamespaceId(id)))
            }),
            (tables::IDS, image),
            (tables::TOMBSTONES, image),
            (tables::UPLOADS, image),
            (tables::TASK_INDEX, |key| {
                let id = key.strip_prefix(&[tables::TASK_BY_ID])?;
                Some(Key::Task(TaskId(id.try_into().ok()?)))
            }),
            (tables::PENDING_DELETES, |key| {
                Some(Key::Delete(u64::from_be_bytes(key.try_into().ok()?)))
            }),
            (tables::META, |key| {
                let note = key.strip_prefix(&*tables::note_key(""));
                let cluster = (key == tables::CLUSTER_KEY).then_some(Key::Cluster);
                note.map(lossy_string).map(Key::Note).or(cluster)
            }),
        ];
        tables.into_iter().flat_map(|(table, parse_key)| {
            let (rows, failed) = match self.state().rows(table, ALL, Direction::Ascending) {
                Ok(rows) => (Some(rows), None),
                Err(fault) => (None, Some(Err(fault))),
            };
            let rows = rows.into_iter().flatten().chain(failed);
            rows.filter_map(move |row| row.map(|(key, _)| parse_key(&key)).transpose())
        })
    }
}

fn lossy_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
