//! Compares a registry with another registry or with the rows of a database. The database does not need Glimpse's own
//! tables for this.
//!
//! To compare, the rows are applied to a scratch copy of the registry (a draft): every record that would change is a
//! difference. Data that rows cannot represent (versions, manifests, fractions of a second) therefore never counts as a
//! difference.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use glimpse_base::Timestamp;
use glimpse_model::image::Image;
use glimpse_registry::{
    View,
    mirror::{Draft, FLAW},
    record::{ImageRecord, Key, Record},
};
use glimpse_replication::Fault;

use crate::{
    Config,
    background::BackgroundWork,
    connection::Connection,
    error::Result,
    glance::{
        LoadedRows, RecordChange, Subjects,
        cache::{self, CACHE_NOTE_PREFIX, CacheNotes},
        soft_deleted::find_missing_soft_deleted_rows,
    },
    glance_schema::verify_glance_schema,
    id_range::IdRange,
    id_scan::{IdScan, ScanOrder, retain_ids_without_rows},
    ledger,
    migrate::{
        check_encryption_key, check_migration_finished_and_compatible, connect_existing_database,
    },
    schema::{GLANCE_TABLES, IMAGE, METADEFS, TASK},
    soft_deleted,
    target::Dialect,
    value::cells,
};

/// Maximum number of findings of one kind that are reported.
pub(crate) const MAX_FINDINGS: usize = 1000;

/// An inconsistency or a difference found by a check or comparison.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// The name of the affected row or record.
    pub subject: String,
    /// A description of the problem. It never includes a value, because locations may contain secrets.
    pub wrong: String,
}

impl Finding {
    /// Creates a finding from its subject and a description of the problem.
    pub fn new(subject: impl Into<String>, wrong: impl Into<String>) -> Self {
        Self {
            subject: subject.into(),
            wrong: wrong.into(),
        }
    }
}

/// A scan that compares all of Glance's rows with the registry's records, one ID range at a time.
pub(crate) struct RowScan<'c> {
    config: &'c Config,
    /// Number of images or tasks fetched per query.
    page_size: usize,
    now: Timestamp,
    /// Number of images and tasks compared so far.
    seen: AtomicU64,
}

impl<'c> RowScan<'c> {
    pub(crate) const fn new(config: &'c Config, page_size: usize, now: Timestamp) -> Self {
        Self {
            config,
            page_size,
            now,
            seen: AtomicU64::new(0),
        }
    }

    /// Calls `on_change` for each record of `view` in `range` that differs from Glance's rows. `db` must
    /// already be in a snapshot transaction.
    ///
    /// Returns the first and the last image ID if the scan has shown that no orphaned row lies between them.
    pub(crate) async fn diff_records_in_range(
        &self,
        range: &IdRange,
        db: &mut Connection,
        view: &View,
        mut on_change: impl FnMut(RecordChange),
    ) -> Result<Option<(String, String)>> {
        let now = self.now;
        let mut dry_run = BackgroundWork::spawn(|| Ok(Vec::new()));
        // Only range scans come across orphaned rows, and SQLite uses none.
        let mut may_have_orphans = db.dialect() == Dialect::Sqlite;
        let mut first_image: Option<String> = None;
        let mut last_image: Option<String> = None;

        let mut compare_rows = async |db: &mut Connection, subjects: Subjects| -> Result<()> {
            let rows = LoadedRows::load(db, subjects, false).await?;
            may_have_orphans |= rows.may_have_orphans;
            let view = view.clone();
            let next = BackgroundWork::spawn(move || diff_rows_against_records(&rows, &view, now));
            let changes = std::mem::replace(&mut dry_run, next).join().await?;
            changes.into_iter().for_each(&mut on_change);
            Ok(())
        };

        if range.is_first() {
            compare_rows(db, Subjects::from_ids(METADEFS, &[String::new()])).await?;
        }
        let mut scan = IdScan::new(ScanOrder::ById(range.clone()), self.page_size);
        let mut keys = view.keys().peekable();
        let mut is_last = false;
        while !is_last {
            let page = scan.next_page(db).await?;
            let mut compared = BTreeSet::new();
            is_last = page.is_none();
            if let Some((kind, ids)) = page {
                let subjects = Subjects::from_consecutive_ids(kind, last_image.as_ref(), &ids);
                compare_rows(db, subjects).await?;
                if kind == IMAGE {
                    first_image = first_image.or_else(|| ids.first().cloned());
                    last_image = ids.last().cloned();
                }
                for id in &ids {
                    compared.extend(record_key_from_lowercase_uuid(kind, id));
                }
                let more = ids.len() as u64;
                let total = self.seen.fetch_add(more, Relaxed) + more;
                (self.config.progress)("images and tasks compared", total);
            }

            // Find the records that have no row. Records and rows come in nearly the same order, so the page has the
            // rows of most records up to its end. The server is asked about all others, so any order is correct.
            let is_reached = |key: &Result<Key, Fault>| match key {
                Ok(key @ (Key::Image(_) | Key::Task(_))) => is_last || Some(key) <= compared.last(),
                Ok(_) | Err(_) => true,
            };
            while keys.peek().is_some_and(is_reached) {
                let mut images = Vec::new();
                let mut tasks = Vec::new();
                for key in std::iter::from_fn(|| keys.next_if(is_reached)).take(self.page_size) {
                    match key? {
                        key if compared.contains(&key) => {}
                        Key::Image(id) => {
                            images.extend(range.contains(&id.0).then(|| id.to_string()))
                        }
                        Key::Task(id) => {
                            tasks.extend(range.contains(&id.0).then(|| id.to_string()))
                        }
                        Key::Delete(_)
                        | Key::ResourceType(_)
                        | Key::Namespace(_)
                        | Key::Cluster
                        | Key::Note(_) => {}
                    }
                }
                for (kind, table, ids) in [(IMAGE, "images", images), (TASK, "tasks", tasks)] {
                    let ids = retain_ids_without_rows(db, table, ids).await?;
                    if !ids.is_empty() {
                        compare_rows(db, Subjects::from_ids(kind, &ids)).await?;
                    }
                }
                // Keys outside `range` need no query, and the scan of another range may be running on this thread.
                tokio::task::yield_now().await;
            }
        }

        dry_run.join().await?.into_iter().for_each(on_change);
        Ok(if may_have_orphans {
            None
        } else {
            first_image.zip(last_image)
        })
    }
}

/// Returns the key of the image or task whose row has this ID, if the ID is a UUID in lower case.
fn record_key_from_lowercase_uuid(kind: &str, id: &str) -> Option<Key> {
    match kind {
        _ if id.bytes().any(|byte| byte.is_ascii_uppercase()) => None,
        IMAGE => id.parse().ok().map(Key::Image),
        _ => id.parse().ok().map(Key::Task),
    }
}

/// Returns the records that would change if `rows` were applied to `view`.
fn diff_rows_against_records(
    rows: &LoadedRows,
    view: &View,
    now: Timestamp,
) -> Result<Vec<RecordChange>> {
    let mut draft = Draft::over(view)?;
    let mut keys = Vec::from_iter(rows.apply_to_draft(&mut draft, now)?.into_keys());
    keys.extend(rows.tasks_with_mismatched_status(&draft.view())?);
    let change = |key| {
        Ok(RecordChange {
            before: view.record_of(&key)?,
            after: draft.record(&key)?,
            key,
        })
    };
    keys.into_iter().map(change).collect()
}

/// Connects to a Glance database and starts a snapshot transaction. Also returns whether the database has Glimpse's own
/// tables.
pub(crate) async fn connect_and_begin_snapshot(config: &Config) -> Result<(Connection, bool)> {
    let mut db = connect_existing_database(config).await?;
    let tables = db.schema_object_names("table").await?;
    verify_glance_schema(&mut db, &tables).await?;
    db.begin_snapshot().await?;
    let is_migrated = tables.contains("glimpse_head");
    if is_migrated {
        check_migration_finished_and_compatible(
            &ledger::read_last_commit(&mut db, false).await?,
            config,
        )?
    } else {
        check_encryption_key(&mut db).await?
    }
    Ok((db, is_migrated))
}

/// Finds property, tag, member and location rows whose image has no row, as can happen if foreign keys are not
/// enforced. Skips the image IDs from the first to the second of `verified`, the result of [`RowScan::diff_records_in_range`].
pub(crate) async fn find_orphaned_rows(
    db: &mut Connection,
    range: &IdRange,
    verified: Option<(String, String)>,
) -> Result<Vec<Finding>> {
    let (unverified, values) = match verified {
        Some((first, last)) => (" AND (image_id < ? OR image_id > ?)", cells![first, last]),
        None => ("", Vec::new()),
    };
    let mut findings = Vec::new();
    let children = GLANCE_TABLES
        .iter()
        .filter(|table| table.inbox_subject == Some((IMAGE, Some("image_id"))));
    for table in children.map(|table| table.name) {
        for part in range.split() {
            let sql = format!(
                "SELECT c.id, image_id FROM {table} c LEFT JOIN images i ON i.id = image_id \
                 WHERE i.id IS NULL AND {}{unverified} LIMIT {}",
                part.sql_condition("image_id"),
                MAX_FINDINGS - findings.len(),
            );
            let rows = db.query(&sql, &values).await?.into_iter();
            findings.extend(rows.map(|mut row| Finding {
                subject: format!("{table}, id {}", row.text_or_empty()),
                wrong: format!("its image {:?} has no row", row.text_or_empty()),
            }));
        }
    }
    Ok(findings)
}

/// Returns the inconsistencies that were found in Glance's rows when they were loaded. The registry stores that list.
pub(crate) fn read_recorded_row_inconsistencies(view: &View) -> Result<Vec<Finding>> {
    let notes = view.notes_under(FLAW, MAX_FINDINGS)?.into_iter();
    Ok(notes.map(|(row, wrong)| Finding::new(row, wrong)).collect())
}

pub(crate) fn read_saved_glance_cache_rows(view: &View) -> Result<CacheNotes> {
    let notes = view.notes_under(CACHE_NOTE_PREFIX, usize::MAX)?;
    Ok(notes.into_iter().collect())
}

/// Returns the record changes that make the registry's saved copy of Glance's cache tables equal to `rows`.
pub(crate) fn diff_glance_cache_rows(
    view: &View,
    rows: &CacheNotes,
) -> Result<Vec<(Key, Option<Record>)>> {
    let known = read_saved_glance_cache_rows(view)?;
    let gone = known.keys().filter(|key| !rows.contains_key(*key));
    let changed = rows.keys().filter(|key| known.get(*key) != rows.get(*key));
    let record = |key| {
        let note = rows.get(key).cloned().map(Record::Note);
        (Key::Note(format!("{CACHE_NOTE_PREFIX}{key}")), note)
    };
    Ok(gone.chain(changed).map(record).collect())
}

/// Returns the differences between a registry and one snapshot of a database. `names` are the labels for the registry
/// and the database in the findings.
pub async fn compare(
    view: &View,
    config: &Config,
    names: [&str; 2],
    now: Timestamp,
) -> Result<Vec<Finding>> {
    let (mut db, _) = connect_and_begin_snapshot(config).await?;

    let mut findings = Vec::new();
    let mut flaws = BTreeMap::from_iter(view.notes_under(FLAW, MAX_FINDINGS)?);
    let on_change = |change: RecordChange| {
        change.add_difference_to_findings(names, &mut findings);
        change.update_inconsistency_map(&mut flaws);
    };
    RowScan::new(config, config.page, now)
        .diff_records_in_range(&IdRange::ALL, &mut db, view, on_change)
        .await?;

    // An inconsistent row is always a difference, because no registry can represent it exactly.
    for (row, wrong) in flaws {
        findings.push(Finding::new(row, format!("is invalid: {wrong}")));
    }

    for (key, after) in
        diff_glance_cache_rows(view, &cache::load_glance_cache_rows(&mut db).await?)?
    {
        let before = view.record_of(&key)?;
        RecordChange { key, before, after }.add_difference_to_findings(names, &mut findings);
    }

    // Report only the soft-deleted rows that the database lacks. Extra ones are normal, because a database keeps rows
    // for things of which a registry keeps nothing after a delete.
    let mut page = soft_deleted::read_saved_soft_deleted_page(view, None, config.page)?;
    while let Some((last, _)) = page.last() {
        let remaining = MAX_FINDINGS.saturating_sub(findings.len());
        let missing = find_missing_soft_deleted_rows(&mut db, &page).await?;
        for row in missing.iter().take(remaining) {
            findings.push(row.to_finding(names[1]));
        }
        page = soft_deleted::read_saved_soft_deleted_page(view, Some(last), config.page)?;
    }

    db.close().await;
    Ok(findings)
}

/// Returns the differences between two registries. `names` are their labels in the findings. Does blocking I/O.
pub fn differences([one, other]: [&View; 2], names: [&str; 2]) -> Result<Vec<Finding>, Fault> {
    let mut findings = Vec::new();
    let all = one.keys().map(|key| (key, true));
    for (key, is_from_first) in all.chain(other.keys().map(|key| (key, false))) {
        let key = key?;
        let before = one.record_of(&key)?;
        let after = other.record_of(&key)?;
        if before != after && (is_from_first || before.is_none()) {
            RecordChange { key, before, after }.add_difference_to_findings(names, &mut findings);
        }
    }
    findings.sort();
    findings.dedup();
    Ok(findings)
}

impl RecordChange {
    /// Returns a name for the record that an operator recognizes. A namespace is shown by name instead of by ID.
    pub(crate) fn subject(&self) -> String {
        let record = self.after.as_ref().or(self.before.as_ref());
        match record.and_then(Record::namespace) {
            Some((namespace, _)) => format!("namespace/{}", namespace.attributes.name),
            None => self.key.to_string(),
        }
    }

    /// Updates `flaws`, the inconsistencies by subject, if this change adds, replaces or removes a stored
    /// inconsistency.
    pub(crate) fn update_inconsistency_map(self, flaws: &mut BTreeMap<String, String>) {
        let Key::Note(key) = &self.key else { return };
        let Some(subject) = key.strip_prefix(FLAW) else {
            return;
        };
        flaws.remove(subject);
        if let Some(Record::Note(wrong)) = self.after
            && flaws.len() < MAX_FINDINGS
        {
            flaws.insert(subject.to_owned(), wrong);
        }
    }

    /// Adds this change to `findings`, unless the record is specific to one metadata backend: the cluster record, or an
    /// internal key-value record that does not describe Glance's caches.
    pub(crate) fn add_difference_to_findings(
        &self,
        [one, other]: [&str; 2],
        findings: &mut Vec<Finding>,
    ) {
        let is_own = self.key == Key::Cluster
            || matches!(&self.key, Key::Note(key) if !key.starts_with(CACHE_NOTE_PREFIX));
        let wrong = match (&self.before, &self.after) {
            _ if is_own || findings.len() >= MAX_FINDINGS => return,
            (None, _) => format!("only in {other}"),
            (_, None) => format!("only in {one}"),
            (Some(Record::Image(a)), Some(Record::Image(b))) => match (&a.image, &b.image) {
                (None, Some(_)) => format!("deleted in {one}"),
                (Some(_), None) => format!("deleted in {other}"),
                _ => format!("differs in {}", differing_image_fields(a, b).join(", ")),
            },
            _ => "differs".to_owned(),
        };
        findings.push(Finding::new(self.subject(), wrong));
    }
}

/// Returns the names of the fields in which two image records differ.
fn differing_image_fields(a: &ImageRecord, b: &ImageRecord) -> Vec<&'static str> {
    let mut fields = Vec::new();
    macro_rules! compare_fields {
        ($a:expr, $b:expr; $($field:ident)*) => {
            $(fields.extend(($a.$field != $b.$field).then_some(stringify!($field)));)*
        };
    }
    compare_fields!(a, b; deleted_at upload members);
    if let Some((a, b)) = Option::<&Image>::zip(a.image.as_ref(), b.image.as_ref()) {
        compare_fields!(a, b; status size virtual_size checksum os_hash_algo os_hash_value created_at updated_at locations import);
        compare_fields!(a.attributes, b.attributes;
            name visibility protected os_hidden owner disk_format container_format min_disk min_ram tags properties);
    }
    fields.extend(fields.is_empty().then_some("version or manifest"));
    fields
}
