//! Supports migrating a running registry to another metadata backend: listing all records, following changes during the
//! copy, and closing the source.
//!
//! The source is *closed* by setting an internal key-value record. The state machine then rejects every command except
//! one that reopens it, and no read is confirmed. After that, only the new backend serves requests, whichever node
//! receives them and however late.

use std::{collections::BTreeSet, sync::Arc};

use glimpse_replication::{Fault, Unavailable};
use serde::{Deserialize, Serialize};

use crate::{
    Registry, Result, View,
    changes::ALL,
    cluster::{ClusterCommand, LEVEL_CLOSING},
    command::Command,
    encoding::{decode, encode, fault},
    image::ImageId,
    metadef::NamespaceId,
    metadef_tables::{DEFINITIONS, NAMESPACES, RESOURCE_TYPES},
    mirror::Mark,
    outcome::Rejection,
    query::Direction,
    record::{Key, Record},
    store::Reader,
    tables::{self, TableSpec},
    task::TaskId,
};

/// Key of the internal record that closes a registry. Its value is a human-readable reason.
pub const CLOSED: &str = "closed";

/// Key prefix of the internal records that preserve a database's soft-deleted rows for a migration back. The rest of
/// the key is a [`Key`].
pub const REMAINS: &str = "remains/";

/// Returns the key of the record that preserves the soft-deleted rows of an image or task. An image's record is removed
/// when its id is purged.
pub fn remains_of(owner: &Key) -> String {
    format!("{REMAINS}{owner}")
}

const FOLLOWING: &str = "following the registry";

/// A batch of records as of one moment.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Records {
    /// The records, with each key at most once. `None` means that the record no longer exists.
    pub records: Vec<(Key, Option<Record>)>,
    /// The state from which the records were read.
    pub mark: Mark,
    /// True if more records had changed by then than this batch includes.
    pub more: bool,
}

impl Records {
    /// Encodes the batch with a format version and a checksum.
    pub fn encode(&self) -> Result<Vec<u8>, Fault> {
        encode(self)
    }

    /// Verifies and decodes an encoded batch.
    pub fn decode(bytes: &[u8]) -> Result<Self, Fault> {
        decode(FOLLOWING, bytes)
    }
}

/// Tracks the records that have changed and have not been fetched by the follower yet.
pub(crate) struct ChangedKeys {
    /// The changed keys, or `None` if there were too many or all tables were replaced.
    pub(crate) keys: Option<BTreeSet<Key>>,
    max_keys: usize,
}

impl ChangedKeys {
    pub(crate) fn record(&mut self, keys: impl Iterator<Item = Key>) {
        if let Some(all) = &mut self.keys {
            all.extend(keys);
        }
        self.keys.take_if(|all| all.len() > self.max_keys);
    }

    /// Takes up to `most` keys, and returns whether more remain. Keys of metadata definitions are always taken all at
    /// once, because a name can move from one namespace to another.
    fn take(&mut self, most: usize) -> Option<(BTreeSet<Key>, bool)> {
        let all = self.keys.as_mut()?;
        let mut some = all.split_off(&Key::ResourceType(String::new()));
        some.extend(std::iter::from_fn(|| all.pop_first()).take(most));
        Some((some, !all.is_empty()))
    }
}

/// Tracks the records that the state machine changes on this node, until it is dropped.
pub struct Follower(Reader);

impl Follower {
    /// Returns about `most` of the records that have changed since tracking began or since they were last returned.
    ///
    /// # Errors
    /// Fails permanently once the follower has fallen too far behind.
    pub fn next(&self, most: usize) -> Result<Records, Fault> {
        let (view, taken) = self
            .0
            .with_changed_keys(|touched| touched.as_mut()?.take(most));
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
    /// Returns the reason if the registry is closed, according to this node's local state.
    pub fn closed(&self) -> Option<Arc<str>> {
        self.reader.closed()
    }

    /// Closes the registry with the given reason, or reopens it if `why` is `None`. Fails if it is already closed for a
    /// different reason. Fails with `NodeTooOld` while any node is too old to honor the closure.
    pub async fn set_closed(&self, why: Option<String>) -> Result<()> {
        if !self.all_nodes_support(LEVEL_CLOSING, &self.read_last().await?.cluster()?) {
            return Err(Rejection::NodeTooOld.into());
        }
        let note = ClusterCommand::PutNote {
            key: CLOSED.to_owned(),
            note: why,
        };
        self.propose(Command::Cluster(note)).await.map(drop)
    }

    /// Like [`Registry::read`], but also works when the registry is closed.
    pub async fn read_last(&self) -> Result<View> {
        self.backend.read_index().await?;
        Ok(self.reader.view())
    }

    /// Starts tracking changes to a replicated registry. The follower may fall at most `most` records behind. Returns
    /// `None` if there is already a follower.
    pub fn follow(&self, most: usize) -> Option<Follower> {
        let (_, is_free) = self.reader.with_changed_keys(|touched| {
            let is_free = touched.is_none();
            let keys = Some(BTreeSet::new());
            touched.get_or_insert(ChangedKeys {
                keys,
                max_keys: most,
            });
            is_free
        });
        is_free.then(|| Follower(self.reader.clone()))
    }
}

/// Returns the error that callers of a closed registry receive.
pub(crate) fn closed_error(why: Option<Arc<str>>) -> Unavailable {
    Unavailable::Away(why.unwrap_or_else(|| Rejection::Closed.to_string().into()))
}

impl View {
    /// Returns the mark that describes this view's state.
    pub fn mark(&self) -> Mark {
        let meta = self.state().meta();
        Mark {
            version: meta.applied,
            stamp: 0,
            time: meta.counters.time,
            newest: meta.counters.time,
            next_row: meta.counters.next_row,
            last_sequence: meta.counters.last_sequence,
        }
    }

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
        type Naming = fn(&[u8]) -> Option<Key>;
        let image: Naming = |key| Some(Key::Image(ImageId(key.try_into().ok()?)));
        let tables: [(TableSpec, Naming); 8] = [
            (RESOURCE_TYPES, |key| Some(Key::ResourceType(text(key)))),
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
                note.map(text).map(Key::Note).or(cluster)
            }),
        ];
        tables.into_iter().flat_map(|(table, naming)| {
            let (rows, failed) = match self.state().rows(table, ALL, Direction::Ascending) {
                Ok(rows) => (Some(rows), None),
                Err(fault) => (None, Some(Err(fault))),
            };
            let rows = rows.into_iter().flatten().chain(failed);
            rows.filter_map(move |row| row.map(|(key, _)| naming(&key)).transpose())
        })
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
