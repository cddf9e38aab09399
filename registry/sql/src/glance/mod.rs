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
mod columns;
mod images;
mod metadefs;
pub(crate) mod soft_deleted;
mod subjects;
mod tasks;

use std::collections::BTreeMap;

use glimpse_base::Timestamp;
use glimpse_registry::{
    View,
    mirror::{Draft, FLAW},
    record::{Key, Record},
};

use self::columns::Inconsistencies;
pub(crate) use self::subjects::{RecordChange, Subjects};
use crate::{
    Config,
    connection::Connection,
    error::{Error, Result},
    galera,
    ledger::EncodedRecords,
    target::Dialect,
};

/// Maximum number of inconsistencies kept per record.
const MAX_INCONSISTENCIES: usize = 8;

/// The loaded rows of a set of images, tasks and metadata definitions.
pub(crate) struct LoadedRows {
    subjects: Subjects,
    dialect: Dialect,
    /// The rows of each image, keyed by [`images::normalize_image_id`].
    images: BTreeMap<String, images::ImageRows>,
    /// Whether a property, tag, member or location was found without an image of exactly its ID.
    pub(crate) may_have_orphans: bool,
    tasks: BTreeMap<String, tasks::TaskRow>,
    metadefs: Option<metadefs::MetadefRows>,
    /// Maximum size of an encoded record in bytes.
    max_record_bytes: usize,
}

impl LoadedRows {
    /// Loads the rows of `subjects`. With `locked`, image and task rows stay locked until the transaction ends.
    /// Otherwise the transaction must be a snapshot.
    pub(crate) async fn load(
        db: &mut Connection,
        subjects: Subjects,
        locked: bool,
    ) -> Result<Self> {
        let lock = if locked { db.row_lock_sql_suffix() } else { "" };
        let (images, may_have_orphans) = images::load_image_rows(db, &subjects, lock).await?;
        Ok(Self {
            images,
            may_have_orphans,
            tasks: tasks::load_task_rows(db, &subjects.tasks, lock).await?,
            metadefs: if subjects.metadefs {
                Some(metadefs::load_metadef_rows(db, subjects.only_namespaces.as_deref()).await?)
            } else {
                None
            },
            subjects,
            dialect: db.dialect(),
            max_record_bytes: db.max_packet() / 2,
        })
    }

    /// Updates the records in `draft` to match the rows, and records any inconsistencies in those rows. Returns the
    /// records that changed.
    pub(crate) fn apply_to_draft(
        &self,
        draft: &mut Draft,
        now: Timestamp,
    ) -> Result<EncodedRecords> {
        let mut adopter = Adopter {
            draft,
            now,
            max_record_bytes: self.max_record_bytes,
            changed: EncodedRecords::new(),
        };

        for id in &self.subjects.images {
            let name = images::normalize_image_id(self.dialect, id);
            let rows = self.images.get(&name);
            let key = name.parse().ok().map(Key::Image);
            let key = if name == id.to_ascii_lowercase() {
                key
            } else {
                None
            };
            adopter.update_record_from_row(
                ("images", &name),
                key,
                rows.is_some(),
                |before, flaws| {
                    let before = before.and_then(Record::image);
                    images::image_record_from_rows(rows, before, flaws).into_record()
                },
            )?;
        }

        for id in &self.subjects.tasks {
            let row = self.tasks.get(&id.to_ascii_lowercase());
            let key = id.parse().ok().map(Key::Task);
            adopter.update_record_from_row(
                ("tasks", id),
                key,
                row.is_some(),
                |before, flaws| {
                    let task =
                        tasks::task_record_from_row(row?, before.and_then(Record::task), flaws);
                    task.map(Box::new).map(Record::Task)
                },
            )?;
        }

        if let Some(rows) = &self.metadefs {
            let mut flaws = Inconsistencies::new();
            let only = self.subjects.only_namespaces.as_deref();
            for (key, mut record) in
                metadefs::build_metadef_records(rows, only, adopter.draft, &mut flaws)?
            {
                adopter.strip_oversized_record(&key, &mut record, &mut flaws);
                let before = adopter.draft.record(&key)?;
                adopter.put_record_if_changed(key, before, record)?;
            }
            // One record lists the inconsistencies of all namespaces, so some of the rows cannot replace it.
            if only.is_none() {
                adopter.record_inconsistencies("the metadef tables".to_owned(), flaws)?;
            }
        }
        Ok(adopter.changed)
    }

    /// Returns the Glimpse tasks whose row has a different status than their record. [`LoadedRows::apply_to_draft`]
    /// does not report these, because it keeps the record's status for a task that a node runs.
    pub(crate) fn tasks_with_mismatched_status(&self, view: &View) -> Result<Vec<Key>> {
        let mut mismatched = Vec::new();
        for (id, row) in &self.tasks {
            let Ok(id) = id.parse() else { continue };
            let own = view.task(id)?.filter(|task| !task.is_foreign());
            let differs = own.is_some_and(|task| task.status.as_str() != row.status);
            mismatched.extend(differs.then_some(Key::Task(id)));
        }
        Ok(mismatched)
    }

    /// Writes `changes` to Glance's tables. The previous value of each record must match these rows.
    pub(crate) async fn write_changes(
        &self,
        db: &mut Connection,
        config: &Config,
        changes: &[RecordChange],
        now: Timestamp,
    ) -> Result<()> {
        let mut writer = images::Writer::new(db, config, now);
        let mut new_tasks = tasks::NewTaskRows::default();
        for change in changes {
            let stored = self
                .write_change_to_tables(&mut writer, &mut new_tasks, change, now)
                .await;
            stored.map_err(|error| error.prefix_value_error_message(&change.key))?;
        }

        let mut flushed = writer.insert_buffered_rows().await;
        if flushed.is_ok() {
            flushed = new_tasks.insert(writer.db).await;
        }
        flushed.map_err(|error| match changes.first() {
            Some(first) => error.prefix_value_error_message(&first.key),
            None => error,
        })?;

        if changes.iter().any(|change| has_rows(&change.key)) {
            galera::require_loaded_tables(writer.db).await?;
        }
        Ok(())
    }

    async fn write_change_to_tables(
        &self,
        writer: &mut images::Writer<'_>,
        new_tasks: &mut tasks::NewTaskRows,
        change: &RecordChange,
        now: Timestamp,
    ) -> Result<()> {
        let (before, after) = (change.before.as_ref(), change.after.as_ref());
        let size = after.map_or(0, Record::encoded_size);
        if size > self.max_record_bytes {
            let cause = format!("{size} bytes are more than half of max_allowed_packet");
            return Err(Error::Unstorable(cause));
        }
        match &change.key {
            Key::Image(id) if change.affects_image_rows() => {
                let rows = self.images.get(&id.to_string());
                let [before, after] = [before, after].map(|record| record.and_then(Record::image));
                writer.write_image_change(*id, rows, before, after).await
            }
            Key::Task(id) => {
                let row = self.tasks.get(&id.to_string());
                let task = after.and_then(Record::task);
                tasks::write_task_rows(writer.db, new_tasks, row, task, now).await
            }
            Key::Namespace(_) | Key::ResourceType(_) => {
                metadefs::write_metadef_change(writer.db, before, after).await
            }
            Key::Image(_) | Key::Delete(_) | Key::Cluster | Key::Note(_) => Ok(()),
        }
    }
}

/// Returns true if records with such a key have rows in Glance's tables.
const fn has_rows(key: &Key) -> bool {
    match key {
        Key::Image(_) | Key::Task(_) | Key::Namespace(_) | Key::ResourceType(_) => true,
        Key::Delete(_) | Key::Cluster | Key::Note(_) => false,
    }
}

struct Adopter<'d> {
    draft: &'d mut Draft,
    now: Timestamp,
    max_record_bytes: usize,
    changed: EncodedRecords,
}

impl Adopter<'_> {
    /// Updates the record for the row with this table and ID. `key` is `None` if the ID is not valid; an existing row
    /// is then recorded as inconsistent.
    fn update_record_from_row(
        &mut self,
        (table, id): (&str, &str),
        key: Option<Key>,
        has_row: bool,
        record: impl FnOnce(Option<&Record>, &mut Inconsistencies) -> Option<Record>,
    ) -> Result<()> {
        let mut flaws = Inconsistencies::new();
        match key {
            Some(key) => {
                let before = self.draft.record(&key)?;
                let mut record = record(before.as_ref(), &mut flaws);
                self.strip_oversized_record(&key, &mut record, &mut flaws);
                self.put_record_if_changed(key, before, record)?;
            }
            None if has_row => flaws.push(
                "its id is not a lowercase or uppercase UUID, so it is not served".to_owned(),
            ),
            None => {}
        }
        self.record_inconsistencies(format!("{table}, id {id:?}"), flaws)
    }

    /// Strips properties, tags or definitions from a record that is too large to store.
    fn strip_oversized_record(
        &self,
        key: &Key,
        record: &mut Option<Record>,
        flaws: &mut Inconsistencies,
    ) {
        if let Some(large) = record
            && large.encoded_size() > self.max_record_bytes
        {
            flaws.push(format!(
                "{key} is larger than half of max_allowed_packet, and is served without its properties, tags or definitions"
            ));
            if let Record::Namespace(_, definitions) = large {
                definitions.clear();
            } else if let Record::Image(image_record) = large
                && let Some(image) = &mut image_record.image
            {
                image.attributes.properties.clear();
                image.attributes.tags.clear();
            }
        }
    }

    /// Replaces the draft's current record, `before`, unless it equals `record`.
    fn put_record_if_changed(
        &mut self,
        key: Key,
        before: Option<Record>,
        record: Option<Record>,
    ) -> Result<()> {
        if before != record {
            let encoded = self.draft.adopt_change(&key, before, record, self.now)?;
            self.changed.insert(key, encoded);
        }
        Ok(())
    }

    fn record_inconsistencies(
        &mut self,
        subject: String,
        mut flaws: Inconsistencies,
    ) -> Result<()> {
        flaws.truncate(MAX_INCONSISTENCIES);
        let key = Key::Note(format!("{FLAW}{subject}"));
        let wrong = flaws.join("; ");
        let note = (!flaws.is_empty()).then(|| Record::Note(wrong.clone()));
        let before = self.draft.record(&key)?;
        if note.is_some() && note != before {
            tracing::warn!(
                row = subject,
                wrong,
                "the database has an invalid row; run `glimpse registry check` and correct the row"
            );
        }
        self.put_record_if_changed(key, before, note)
    }
}
