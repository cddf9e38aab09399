//! What a registry needs to move to another home while it is in use: all its records, those that change meanwhile, and an end.
//!
//! The end is a note. With it the registry is *closed*: the machine refuses every command but the one that opens it again, and no
//! read is confirmed. So the home that goes on is the only one that answers, whichever node is asked and however late.

use std::{collections::BTreeSet, sync::Arc};

use glimpse_replication::{Fault, Unavailable};
use serde::{Deserialize, Serialize};

use crate::{
    Registry, Result, View,
    changes::ALL,
    cluster::{CLOSING, ClusterCommand},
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
    tables::{self, Definition},
    task::TaskId,
};

/// Key of the note that closes a registry; it says why, for people.
pub const CLOSED: &str = "closed";

/// What the keys of notes begin with that hold the deleted rows of a database, for the way back. The rest is a [`Key`].
pub const REMAINS: &str = "remains/";

/// Key of that note of an image or a task. An image's goes when its id is freed.
pub fn remains_of(owner: &Key) -> String {
    format!("{REMAINS}{owner}")
}

const FOLLOWING: &str = "following the registry";

/// Records as they are at one moment; `None`: there is none any more.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Records {
    /// Each key once.
    pub records: Vec<(Key, Option<Record>)>,
    /// That moment.
    pub mark: Mark,
    /// Others had changed by then as well.
    pub more: bool,
}

impl Records {
    /// As bytes, with a format and a checksum.
    pub fn encode(&self) -> Result<Vec<u8>, Fault> {
        encode(self)
    }

    /// Of those bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, Fault> {
        decode(FOLLOWING, bytes)
    }
}

/// The keys of the records that have changed since somebody has asked last.
pub(crate) struct Touched {
    /// `None`: they have become too many, or all tables were replaced.
    pub(crate) keys: Option<BTreeSet<Key>>,
    most: usize,
}

impl Touched {
    pub(crate) fn note(&mut self, keys: impl Iterator<Item = Key>) {
        if let Some(all) = &mut self.keys {
            all.extend(keys);
        }
        self.keys.take_if(|all| all.len() > self.most);
    }

    /// `most` of them, and all of metadata definitions: names pass from one of those to another.
    fn take(&mut self, most: usize) -> Option<(BTreeSet<Key>, bool)> {
        let all = self.keys.as_mut()?;
        let mut some = all.split_off(&Key::ResourceType(String::new()));
        some.extend(std::iter::from_fn(|| all.pop_first()).take(most));
        Some((some, !all.is_empty()))
    }
}

/// Follows what the machine changes on this node, for as long as it lives.
pub struct Follower(Reader);

impl Follower {
    /// About `most` of the records that have changed since it began, and were not told since.
    ///
    /// # Errors
    /// It is too far behind, for good.
    pub fn next(&self, most: usize) -> Result<Records, Fault> {
        let (view, taken) = self.0.touched(|touched| touched.as_mut()?.take(most));
        let (keys, more) = taken.ok_or_else(|| fault(FOLLOWING)("too much has changed"))?;
        Ok(Records {
            more,
            ..view.records(keys)?
        })
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.0.touched(Option::take);
    }
}

impl Registry {
    /// Why it is closed, as far as this node knows.
    pub fn closed(&self) -> Option<Arc<str>> {
        self.reader.closed()
    }

    /// Closes it for that reason; `None` opens it again. Refused where it is closed for another one; `NodeTooOld`
    /// while a node of the cluster would go on all the same.
    pub async fn set_closed(&self, why: Option<String>) -> Result<()> {
        if !self.all_know(CLOSING, &self.read_last().await?.cluster()?) {
            return Err(Rejection::NodeTooOld.into());
        }
        let note = ClusterCommand::PutNote {
            key: CLOSED.to_owned(),
            note: why,
        };
        self.propose(Command::Cluster(note)).await.map(drop)
    }

    /// As [`Registry::read`], but of one that is closed too.
    pub async fn read_last(&self) -> Result<View> {
        self.home.read_index().await?;
        Ok(self.reader.view())
    }

    /// Begins to follow a replicated one, `most` records behind at worst. `None`: somebody else does.
    pub fn follow(&self, most: usize) -> Option<Follower> {
        let (_, is_free) = self.reader.touched(|touched| {
            let is_free = touched.is_none();
            let keys = Some(BTreeSet::new());
            touched.get_or_insert(Touched { keys, most });
            is_free
        });
        is_free.then(|| Follower(self.reader.clone()))
    }
}

/// What callers of a closed registry are told.
pub(crate) fn refusal(why: Option<Arc<str>>) -> Unavailable {
    Unavailable::Away(why.unwrap_or_else(|| Rejection::Closed.to_string().into()))
}

impl View {
    /// The state that it is.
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

    /// How many it has of what.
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

    /// The record under a key.
    pub fn record_of(&self, key: &Key) -> Result<Option<Record>, Fault> {
        self.state().record(key)
    }

    /// Those under these keys.
    pub fn records(&self, keys: BTreeSet<Key>) -> Result<Records, Fault> {
        let record = |key| self.record_of(&key).map(|record| (key, record));
        Ok(Records {
            records: keys.into_iter().map(record).collect::<Result<_, _>>()?,
            mark: self.mark(),
            more: false,
        })
    }

    /// The keys of all records. That of an image with an upload comes twice.
    pub fn keys(&self) -> impl Iterator<Item = Result<Key, Fault>> + '_ {
        type Naming = fn(&[u8]) -> Option<Key>;
        let image: Naming = |key| Some(Key::Image(ImageId(key.try_into().ok()?)));
        let tables: [(Definition, Naming); 8] = [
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
