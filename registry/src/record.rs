//! Represents the registry as self-contained records, the form in which a database stores it.
//!
//! Everything else in the tables (indexes, usage and counters) is derived from these records.

use std::{fmt, ops::Bound, str::FromStr};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Image, Member, PendingDelete},
    import::TaskId,
    metadef::{Definition, Kind, Namespace, NamespaceId, ResourceType},
    query::Direction,
};
use glimpse_replication::Fault;
use roaring::RoaringBitmap;
use serde::{Deserialize, Serialize};

use crate::{
    cluster::Cluster,
    encoding::{decode_table_value, encode_table_value, fault, table_value_size},
    machine::{Change, MetadefChange, MetadefView as _},
    recount,
    state::State,
    tables::{self, UploadState},
    task::Task,
};

/// Identifies a record. Its text form is `image/<id>`, `cluster`, and so on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Key {
    /// An image, or the reserved id of a deleted image.
    Image(ImageId),
    /// A task.
    Task(TaskId),
    /// A pending delete, by sequence number.
    Delete(u64),
    /// A resource type, by name.
    ResourceType(String),
    /// A namespace of metadata definitions.
    Namespace(NamespaceId),
    /// The cluster's nodes and singleton task leases.
    Cluster,
    /// An internal key-value record.
    Note(String),
}

/// The value stored under the [`Key`] variant of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// An image, or the reserved id of a deleted image.
    Image(Box<ImageRecord>),
    /// A task.
    Task(Box<Task>),
    /// Data that is queued for deletion.
    Delete(PendingDelete),
    /// A resource type.
    ResourceType(ResourceType),
    /// A namespace and its definitions, ordered by kind and name.
    Namespace(Box<Namespace>, Vec<(Kind, Definition)>),
    /// The cluster's nodes and singleton task leases.
    Cluster(Cluster),
    /// The value of an internal key-value record.
    Note(String),
}

/// Everything that is stored under one image id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// When the image was permanently deleted.
    pub deleted_at: Option<Timestamp>,
    /// The upload in progress, which may outlive the image.
    pub upload: Option<UploadState>,
    /// The image's members, ordered by member id.
    pub members: Vec<Member>,
    /// True if another service wrote a creation time that breaks the rule that row numbers follow creation order.
    pub out_of_order: bool,
    /// The image, without its upload. This field must stay last, because the encoding allows new fields of `Image` only
    /// at the very end of a record.
    pub image: Option<Image>,
}

impl ImageRecord {
    /// Wraps this in a record, or returns `None` if it is empty.
    pub fn into_record(self) -> Option<Record> {
        (self != Self::default()).then(|| Record::Image(Box::new(self)))
    }
}

impl Record {
    /// Encodes the record with a format version and a checksum.
    pub fn encode(&self) -> Result<Vec<u8>, Fault> {
        encode_table_value(self)
    }

    /// Returns the length of [`Record::encode`]'s result, in a fraction of its time.
    pub fn encoded_size(&self) -> usize {
        table_value_size(self)
    }

    /// Verifies and decodes an encoded record.
    pub fn decode(bytes: &[u8]) -> Result<Self, Fault> {
        decode_table_value("decoding a record", bytes)
    }

    /// Returns the contents of an image record, or `None` for any other kind.
    pub fn image(&self) -> Option<&ImageRecord> {
        let Self::Image(image) = self else {
            return None;
        };
        Some(image)
    }

    /// Returns the contents of a task record, or `None` for any other kind.
    pub fn task(&self) -> Option<&Task> {
        let Self::Task(task) = self else { return None };
        Some(task)
    }

    /// Returns the contents of a namespace record, or `None` for any other kind.
    pub fn namespace(&self) -> Option<(&Namespace, &[(Kind, Definition)])> {
        let Self::Namespace(namespace, definitions) = self else {
            return None;
        };
        Some((namespace, definitions))
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image(id) => write!(f, "image/{id}"),
            Self::Task(id) => write!(f, "task/{id}"),
            Self::Delete(sequence) => write!(f, "delete/{sequence}"),
            Self::ResourceType(name) => write!(f, "resource-type/{name}"),
            Self::Namespace(id) => write!(f, "namespace/{}", id.0),
            Self::Cluster => f.write_str("cluster"),
            Self::Note(key) => write!(f, "note/{key}"),
        }
    }
}

impl FromStr for Key {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        let key = match text.split_once('/') {
            Some(("image", id)) => id.parse().ok().map(Self::Image),
            Some(("task", id)) => id.parse().ok().map(Self::Task),
            Some(("delete", sequence)) => sequence.parse().ok().map(Self::Delete),
            Some(("resource-type", name)) => Some(Self::ResourceType(name.to_owned())),
            Some(("namespace", id)) => id.parse().ok().map(NamespaceId).map(Self::Namespace),
            Some(("note", key)) => Some(Self::Note(key.to_owned())),
            Some(_) | None => (text == "cluster").then_some(Self::Cluster),
        };
        key.ok_or_else(|| {
            fault("reading the key of a record")(format!("{text:?} is not a valid key"))
        })
    }
}

impl Change {
    /// Returns the key of the record that this change affects, or `None` if it affects only derived data.
    pub(crate) fn key(&self) -> Option<Key> {
        Some(match self {
            Self::PutImage { after: image, .. } | Self::RemoveImage { image, .. } => {
                Key::Image(image.id)
            }
            Self::PutMember { after: member, .. } | Self::RemoveMember { member, .. } => {
                Key::Image(member.image_id)
            }
            Self::PutUpload(id, _) | Self::RemoveUpload(id) | Self::RemoveTombstone(id) => {
                Key::Image(*id)
            }
            Self::PutTask { after: task, .. } | Self::RemoveTask(task) => Key::Task(task.id),
            Self::PutPendingDelete(pending) => Key::Delete(pending.sequence),
            Self::RemovePendingDelete(sequence) => Key::Delete(*sequence),
            Self::Metadef(
                MetadefChange::PutNamespace {
                    after: namespace, ..
                }
                | MetadefChange::RemoveNamespace(namespace),
            ) => Key::Namespace(namespace.id),
            Self::Metadef(
                MetadefChange::PutDefinition(id, ..) | MetadefChange::RemoveDefinition(id, ..),
            ) => Key::Namespace(*id),
            Self::Metadef(MetadefChange::PutResourceType(resource_type)) => {
                Key::ResourceType(resource_type.name.clone())
            }
            Self::PutCluster(_) => Key::Cluster,
            Self::PutNote(key, _) => Key::Note(key.clone()),
            Self::PutUsage(..)
            | Self::Reindex(..)
            | Self::Mend(..)
            | Self::PutCounters(_)
            | Self::Remember(..) => return None,
        })
    }
}

impl State {
    /// Assembles the record with this key from the tables.
    pub(crate) fn record(&self, key: &Key) -> Result<Option<Record>, Fault> {
        Ok(match key {
            Key::Image(id) => self.image_record(*id)?.into_record(),
            Key::Task(id) => tables::find_task(self, *id)?
                .map(Box::new)
                .map(Record::Task),
            Key::Delete(sequence) => {
                tables::read_pending_delete(self, *sequence)?.map(Record::Delete)
            }
            Key::ResourceType(name) => self.resource_type(name)?.map(Record::ResourceType),
            Key::Namespace(id) => {
                let mut all = Vec::new();
                for kind in Kind::ALL {
                    let definitions = self.definitions(*id, kind)?.into_iter();
                    all.extend(definitions.map(|one| (kind, one)));
                }
                let namespace = self.namespace(*id)?;
                namespace.map(|namespace| Record::Namespace(Box::new(namespace), all))
            }
            Key::Cluster => {
                (self.decoded_row(tables::META, tables::CLUSTER_KEY)?).map(Record::Cluster)
            }
            Key::Note(key) => {
                (self.decoded_row(tables::META, &tables::note_key(key))?).map(Record::Note)
            }
        })
    }

    fn image_record(&self, id: ImageId) -> Result<ImageRecord, Fault> {
        let mut record = ImageRecord {
            deleted_at: recount::read_image_deletion_time(self, id)?,
            upload: self.decoded_row(tables::UPLOADS, &id.0)?,
            ..ImageRecord::default()
        };
        if let Some(row) = tables::find_row_number(self, id)? {
            record.image = recount::read_image_uncached(self, row)?;
            record.members = tables::read_image_members(self, row)?;
            let note = self.row(tables::META, &tables::out_of_order_image_key(row))?;
            record.out_of_order = note.is_some();
        }
        Ok(record)
    }

    /// Returns the rows of the images that are [`ImageRecord::out_of_order`] and whose creation time satisfies
    /// `wanted`.
    pub(crate) fn out_of_order_rows(
        &self,
        wanted: impl Fn(Timestamp) -> bool,
    ) -> Result<RoaringBitmap, Fault> {
        let first = tables::out_of_order_image_key(0);
        let last = tables::out_of_order_image_key(u32::MAX);
        let span = (Bound::Included(&*first), Bound::Included(&*last));
        let mut rows = RoaringBitmap::new();
        for entry in self.rows(tables::META, span, Direction::Ascending)? {
            let (row, created_at): (u32, _) =
                decode_table_value(tables::META.read_context, &entry?.1)?;
            rows.extend(wanted(created_at).then_some(row));
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_size_is_the_length_of_the_encoding() {
        let record = Record::Note("long ".repeat(100));

        assert_eq!(record.encoded_size(), record.encode().unwrap().len());
    }
}
