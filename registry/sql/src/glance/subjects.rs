//! Selects the images, tasks and metadata definitions whose rows a transaction must load from Glance's tables.

use std::collections::HashSet;

use glimpse_registry::record::{Key, Record};

use crate::{ledger::InboxEntry, schema};

/// If more namespaces than this have changed, all are loaded.
const MAX_NAMED_NAMESPACES: usize = 100;

/// The images, tasks and metadata definitions whose rows are to be loaded.
#[derive(Default)]
pub(crate) struct Subjects {
    /// Image IDs as spelled in the database. New images get their registry row numbers in this order.
    pub(super) images: Vec<String>,
    pub(super) tasks: Vec<String>,
    pub(super) metadefs: bool,
    /// Limits `metadefs` to the resource types and to the namespaces with these names.
    pub(super) only_namespaces: Option<Vec<String>>,
    pub(super) lookup: ImageLookup,
}

/// How a MySQL server finds the rows of the images. SQLite always gets a list, which has each spelling of an ID.
#[derive(Default)]
pub(super) enum ImageLookup {
    /// By a list of the IDs.
    #[default]
    List,
    /// By one range scan from this ID to the last image, which is much cheaper than one lookup each.
    RangeFrom(String),
    /// By a join with the inbox entries from the first ID to the second. Planning a long list takes several times as
    /// long as searching a table that has few of the images.
    InboxJoin(i64, i64),
}

impl Subjects {
    /// Returns the images, tasks and metadata definitions whose changes these inbox entries report. With `joins_inbox`,
    /// the entries must be consecutive, and visible to the transaction that loads the rows.
    pub(crate) fn from_inbox(entries: &[InboxEntry], joins_inbox: bool) -> Self {
        let mut subjects =
            Self::from_kind_id_pairs(entries.iter().map(|entry| (&*entry.kind, &*entry.subject)));
        if joins_inbox && let [first, .., last] = entries {
            subjects.lookup = ImageLookup::InboxJoin(first.id, last.id);
        }
        subjects
    }

    /// Builds the set to load from pairs of kind (image, task or metadata definitions) and ID, skipping duplicates.
    fn from_kind_id_pairs<'n>(names: impl IntoIterator<Item = (&'n str, &'n str)>) -> Self {
        let mut subjects = Self::default();
        let mut seen = HashSet::new();
        for (kind, id) in names.into_iter().filter(|name| seen.insert(*name)) {
            match kind {
                schema::IMAGE => subjects.images.push(id.to_owned()),
                schema::TASK => subjects.tasks.push(id.to_owned()),
                _ => subjects.metadefs = true,
            }
        }
        subjects
    }

    /// Builds the set to load from IDs that are all of one kind, such as images.
    pub(crate) fn from_ids(kind: &str, ids: &[String]) -> Self {
        Self::from_kind_id_pairs(ids.iter().map(|id| (kind, id.as_str())))
    }

    /// Builds the set to load from one page of consecutive IDs, as produced by [`crate::id_scan::ScanOrder::ById`].
    /// The range starts at `previous`, the last ID of the previous page, so that no orphaned row lies between two
    /// pages.
    pub(crate) fn from_consecutive_ids(
        kind: &str,
        previous: Option<&String>,
        ids: &[String],
    ) -> Self {
        let start = previous.or(ids.first()).cloned();
        Self {
            lookup: start.map_or(ImageLookup::List, ImageLookup::RangeFrom),
            ..Self::from_ids(kind, ids)
        }
    }

    /// Returns the images, tasks and metadata definitions whose rows must be checked before `changes` are stored.
    ///
    /// New records are included only with `include_new`. They have no rows unless another writer created them first,
    /// and the database then reports a duplicate key.
    pub(crate) fn from_changes(changes: &[RecordChange], include_new: bool) -> Self {
        let mut subjects = Self::default();
        let mut namespaces = Vec::new();
        for change in changes {
            let namespace = change.before.as_ref().and_then(Record::namespace);
            namespaces.extend(namespace.map(|(namespace, _)| namespace.attributes.name.clone()));

            let is_known = include_new || change.before.is_some();
            match &change.key {
                Key::Image(id) if is_known && change.affects_image_rows() => {
                    subjects.images.push(id.to_string());
                }
                Key::Task(id) if is_known => subjects.tasks.push(id.to_string()),
                Key::Namespace(_) | Key::ResourceType(_) => subjects.metadefs = true,
                Key::Image(_) | Key::Task(_) | Key::Delete(_) | Key::Cluster | Key::Note(_) => {}
            }
        }
        if !include_new && namespaces.len() <= MAX_NAMED_NAMESPACES {
            subjects.only_namespaces = Some(namespaces);
        }
        subjects
    }
}

/// A record's key with its value before and after a change.
pub(crate) struct RecordChange {
    pub(crate) key: Key,
    pub(crate) before: Option<Record>,
    pub(crate) after: Option<Record>,
}

impl RecordChange {
    /// Returns true if this change of an image's record affects Glance's rows. A change of only the upload state does
    /// not, because Glance does not store it.
    pub(super) fn affects_image_rows(&self) -> bool {
        let [before, after] = [&self.before, &self.after].map(|record| {
            let record = record.as_ref().and_then(Record::image);
            record.map(|record| (&record.image, &record.members, record.deleted_at))
        });
        before != after
    }
}
