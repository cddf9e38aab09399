//! Maps between Glance's tables and registry records: rows are read as records, and changes to records are written as
//! changes to rows.
//!
//! Each kind of record has three functions:
//! - `load` reads the rows.
//! - `record` is pure. It builds a record from the rows and the previous record, and returns the same record again
//!   unless an external writer has changed the rows.
//! - `store` writes only what differs.
//!
//! An inconsistent row is therefore served as well as possible and left unchanged.

pub(crate) mod cache;
mod images;
mod metadefs;
pub(crate) mod soft_deleted;
mod tasks;

use std::collections::{BTreeMap, HashSet};

use glimpse_registry::{
    View,
    image::Timestamp,
    mirror::{Draft, FLAW},
    record::{Key, Record},
};
use serde_json::Value;

use crate::{
    Config,
    cipher::Cipher,
    connection::Connection,
    error::{Error, Result},
    ledger::Touch,
    schema,
    target::Dialect,
    value::{Cell, marks},
};

/// Descriptions of the inconsistencies in the rows of one record. A child row is identified by its table and ID.
type Flaws = Vec<String>;

/// Maximum number of inconsistencies kept per record.
const MOST_FLAWS: usize = 8;

/// The images, tasks and metadata definitions whose rows are to be loaded.
#[derive(Default)]
pub(crate) struct Subjects {
    /// Image IDs as spelled in the database. New images get their registry row numbers in this order.
    images: Vec<String>,
    tasks: Vec<String>,
    metadefs: bool,
    /// Whether the image IDs are consecutive in the table. One range scan then finds them, which is much cheaper than
    /// one lookup each.
    are_neighbours: bool,
}

impl Subjects {
    /// Returns the subjects that these inbox entries name.
    pub(crate) fn of_inbox(touches: &[Touch]) -> Self {
        Self::named(touches.iter().map(|it| (&*it.kind, &*it.subject)))
    }

    /// Collects subjects from pairs of kind and ID, skipping duplicates.
    fn named<'n>(names: impl IntoIterator<Item = (&'n str, &'n str)>) -> Self {
        let (mut subjects, mut seen) = (Self::default(), HashSet::new());
        for (kind, id) in names.into_iter().filter(|name| seen.insert(*name)) {
            match kind {
                schema::IMAGE => subjects.images.push(id.to_owned()),
                schema::TASK => subjects.tasks.push(id.to_owned()),
                _ => subjects.metadefs = true,
            }
        }
        subjects
    }

    /// Returns the subjects with these IDs, all of one kind.
    pub(crate) fn of_kind(kind: &str, ids: &[String]) -> Self {
        Self::named(ids.iter().map(|id| (kind, id.as_str())))
    }

    /// Returns the subjects for one page of consecutive IDs, as produced by [`crate::id_scan::Way::ById`].
    pub(crate) fn neighbours(kind: &str, ids: &[String]) -> Self {
        Self {
            are_neighbours: true,
            ..Self::of_kind(kind, ids)
        }
    }

    /// Returns the subjects whose rows must be checked before `changes` are stored.
    ///
    /// New records are included only if `thorough` is set. They have no rows unless another writer created them first,
    /// and the database then reports a duplicate key.
    pub(crate) fn of_changes(changes: &[Changed], thorough: bool) -> Self {
        let mut subjects = Self::default();
        for change in changes {
            let is_known = thorough || change.before.is_some();
            match &change.key {
                Key::Image(id) if is_known && images::concerns_rows(change) => {
                    subjects.images.push(id.to_string());
                }
                Key::Task(id) if is_known => subjects.tasks.push(id.to_string()),
                Key::Namespace(_) | Key::ResourceType(_) => subjects.metadefs = true,
                Key::Image(_) | Key::Task(_) | Key::Delete(_) | Key::Cluster | Key::Note(_) => {}
            }
        }
        subjects
    }
}

/// A record's key with its value before and after a change.
pub(crate) struct Changed {
    pub(crate) key: Key,
    pub(crate) before: Option<Record>,
    pub(crate) after: Option<Record>,
}

/// The loaded rows of a set of images, tasks and metadata definitions.
pub(crate) struct Loaded {
    subjects: Subjects,
    dialect: Dialect,
    /// The rows of each image, keyed by [`images::name`].
    images: BTreeMap<String, images::Rows>,
    tasks: BTreeMap<String, tasks::Row>,
    metadefs: Option<metadefs::Rows>,
    /// Maximum size of an encoded record in bytes.
    room: usize,
}

impl Loaded {
    /// Loads the rows of `subjects`. With `locked`, image and task rows stay locked until the transaction ends.
    /// Otherwise the transaction must be a snapshot.
    pub(crate) async fn load(
        db: &mut Connection,
        cipher: Option<&Cipher>,
        subjects: Subjects,
        locked: bool,
    ) -> Result<Self> {
        let lock = if locked { db.for_update() } else { "" };
        Ok(Self {
            images: images::load(db, cipher, &subjects, lock).await?,
            tasks: tasks::load(db, &subjects.tasks, lock).await?,
            metadefs: match subjects.metadefs {
                true => Some(metadefs::load(db).await?),
                false => None,
            },
            subjects,
            dialect: db.dialect(),
            room: db.packet() / 2,
        })
    }

    /// Updates the records in `draft` to match the rows, and records any inconsistencies in those rows. Returns the
    /// keys of the records that changed.
    pub(crate) fn adopt(&self, draft: &mut Draft, now: Timestamp) -> Result<Vec<Key>> {
        let mut adopter = Adopter {
            draft,
            now,
            room: self.room,
            changed: Vec::new(),
        };
        for id in &self.subjects.images {
            let name = images::name(self.dialect, id);
            let rows = self.images.get(&name);
            let key = name
                .parse()
                .ok()
                .map(Key::Image)
                .filter(|_| name == id.to_ascii_lowercase());
            adopter.one(("images", &name), key, rows.is_some(), |before, flaws| {
                let before = before.and_then(Record::image);
                images::record(rows, before, flaws).into_record()
            })?;
        }
        for id in &self.subjects.tasks {
            let row = self.tasks.get(&id.to_ascii_lowercase());
            let key = id.parse().ok().map(Key::Task);
            adopter.one(("tasks", id), key, row.is_some(), |before, flaws| {
                let task = tasks::record(row?, before.and_then(Record::task), flaws);
                task.map(Box::new).map(Record::Task)
            })?;
        }
        if let Some(rows) = &self.metadefs {
            let mut flaws = Flaws::new();
            for (key, mut record) in metadefs::records(rows, adopter.draft, &mut flaws)? {
                adopter.fit(&key, &mut record, &mut flaws);
                adopter.take(key, record)?;
            }
            adopter.note("the metadef tables".to_owned(), flaws)?;
        }
        Ok(adopter.changed)
    }

    /// Returns the tasks whose status in the row differs from that in the record. [`Loaded::adopt`] ignores this
    /// difference for tasks that a node runs.
    pub(crate) fn astray(&self, view: &View) -> Result<Vec<Key>> {
        let mut astray = Vec::new();
        for (id, row) in &self.tasks {
            let Ok(id) = id.parse() else { continue };
            let own = view.task(id)?.filter(|task| !task.is_foreign());
            let differs = own.is_some_and(|task| task.status.as_str() != row.status);
            astray.extend(differs.then_some(Key::Task(id)));
        }
        Ok(astray)
    }

    /// Writes `changes` to Glance's tables. The previous value of each record must match these rows.
    pub(crate) async fn store(
        &self,
        db: &mut Connection,
        config: &Config,
        changes: &[Changed],
        now: Timestamp,
    ) -> Result<()> {
        let mut writer = images::Writer::new(db.time(now), config);
        for change in changes {
            let stored = self.store_one(db, &mut writer, change, now).await;
            stored.map_err(|error| error.about(&change.key))?;
        }
        let flushed = writer.flush(db).await;
        flushed.map_err(|error| match changes.first() {
            Some(first) => error.about(&first.key),
            None => error,
        })
    }

    async fn store_one(
        &self,
        db: &mut Connection,
        writer: &mut images::Writer<'_>,
        change: &Changed,
        now: Timestamp,
    ) -> Result<()> {
        let (before, after) = (change.before.as_ref(), change.after.as_ref());
        if let Some(size) = after.map(size).filter(|size| *size > self.room) {
            let cause = format!("{size} bytes are more than half of max_allowed_packet");
            return Err(Error::Unstorable(cause));
        }
        match &change.key {
            Key::Image(id) if images::concerns_rows(change) => {
                let rows = self.images.get(&id.to_string());
                let [before, after] = [before, after].map(|it| it.and_then(Record::image));
                writer.store(db, *id, rows, before, after).await
            }
            Key::Task(id) => {
                let row = self.tasks.get(&id.to_string());
                tasks::store(db, row, after.and_then(Record::task), now).await
            }
            Key::Namespace(_) | Key::ResourceType(_) => metadefs::store(db, before, after).await,
            Key::Image(_) | Key::Delete(_) | Key::Cluster | Key::Note(_) => Ok(()),
        }
    }
}

fn size(record: &Record) -> usize {
    record.encode().map_or(0, |bytes| bytes.len())
}

struct Adopter<'d> {
    draft: &'d mut Draft,
    now: Timestamp,
    room: usize,
    changed: Vec<Key>,
}

impl Adopter<'_> {
    /// Updates the record for the row with this table and ID. `key` is `None` if the ID is not valid; an existing row
    /// is then recorded as inconsistent.
    fn one(
        &mut self,
        (table, id): (&str, &str),
        key: Option<Key>,
        is_there: bool,
        record: impl FnOnce(Option<&Record>, &mut Flaws) -> Option<Record>,
    ) -> Result<()> {
        let mut flaws = Flaws::new();
        match key {
            Some(key) => {
                let before = self.draft.record(&key)?;
                let mut record = record(before.as_ref(), &mut flaws);
                self.fit(&key, &mut record, &mut flaws);
                if record != before {
                    self.take(key, record)?;
                }
            }
            None if is_there => {
                flaws.push("its id is no UUID in one case, so it is not served".to_owned())
            }
            None => {}
        }
        self.note(format!("{table}, id {id:?}"), flaws)
    }

    /// Strips properties, tags or definitions from a record that is too large to store.
    fn fit(&self, key: &Key, record: &mut Option<Record>, flaws: &mut Flaws) {
        if let Some(large) = record.as_mut().filter(|it| size(it) > self.room) {
            flaws.push(format!(
                "{key} is larger than half of max_allowed_packet, and is served without its properties, tags or definitions"
            ));
            if let Record::Namespace(_, definitions) = large {
                definitions.clear();
            } else if let Record::Image(whole) = large
                && let Some(image) = &mut whole.image
            {
                image.attributes.properties.clear();
                image.attributes.tags.clear();
            }
        }
    }

    fn take(&mut self, key: Key, record: Option<Record>) -> Result<()> {
        if self.draft.adopt(&key, record, self.now)? {
            self.changed.push(key);
        }
        Ok(())
    }

    fn note(&mut self, subject: String, mut flaws: Flaws) -> Result<()> {
        flaws.truncate(MOST_FLAWS);
        let (key, wrong) = (Key::Note(format!("{FLAW}{subject}")), flaws.join("; "));
        let note = (!flaws.is_empty()).then(|| Record::Note(wrong.clone()));
        if self.draft.adopt(&key, note, self.now)? {
            if !flaws.is_empty() {
                tracing::warn!(
                    row = subject,
                    wrong,
                    "a row of the database breaks the rules"
                );
            }
            self.changed.push(key);
        }
        Ok(())
    }
}

/// Returns an `IN (?, ...)` clause and its values that match `ids` as given, in lower case and in upper case. MySQL
/// ignores case, so it needs no extra values.
pub(crate) fn among(db: &Connection, ids: &[String]) -> (String, Vec<Cell>) {
    let mut all = ids.to_vec();
    if db.dialect() == Dialect::Sqlite {
        all.extend(
            ids.iter()
                .flat_map(|id| [id.to_ascii_lowercase(), id.to_ascii_uppercase()]),
        );
        all.sort_unstable();
        all.dedup();
    }
    let list = format!("IN ({})", marks(all.len()));
    (list, all.into_iter().map(Cell::from).collect())
}

/// Escapes the non-ASCII characters in JSON text, as Python does. The result fits MySQL's three-byte UTF-8 columns.
fn ascii(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for character in json.chars() {
        match character.is_ascii() {
            true => text.push(character),
            false => {
                for unit in character.encode_utf16(&mut [0; 2]) {
                    text += &format!("\\u{unit:04x}");
                }
            }
        }
    }
    text
}

/// Parses a JSON object, treating `null` as empty. Returns `None` for any other text.
fn object(text: &str) -> Option<serde_json::Map<String, Value>> {
    serde_json::from_str::<Option<_>>(text)
        .ok()
        .map(Option::unwrap_or_default)
}
